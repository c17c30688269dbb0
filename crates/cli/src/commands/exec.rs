//! `stack exec` and `stack attach`.

use std::collections::BTreeMap;

use stack_api::routes;
use stack_api::tasks::{AttachRequest, AttachedView, ExecRequest, Frame};

use crate::arguments::{AttachArguments, ExecArguments};
use crate::commands::names::{Choice, NameResolver};
use crate::commands::streams::{StreamOptions, check_terminal, connect, exit, terminal_size};
use crate::failure::{ExitCode, Failure};
use crate::request::Session;

/// Pure. Parses `NAME=VALUE`, or `NAME` to use the local value.
pub fn environment(
    given: &[String],
    here: impl Fn(&str) -> Option<String>,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut variables = BTreeMap::new();
    for word in given {
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (word.as_str(), here(word)),
        };
        if name.is_empty() {
            return Err(Failure::new(ExitCode::Usage, format!("`{word}` has no variable name: use NAME=VALUE")));
        }
        // A variable that is unset locally stays unset in the container.
        variables.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(variables)
}

pub async fn exec(session: &Session, arguments: ExecArguments) -> Result<ExitCode, Failure> {
    let (tty, input) = (arguments.tty, arguments.interactive && !arguments.detach);
    check_terminal(tty, input)?;
    let request = ExecRequest {
        command: arguments.command,
        environment: environment(&arguments.env, |name| std::env::var(name).ok())?,
        user: arguments.user,
        working_dir: arguments.workdir,
        privileged: arguments.privileged,
        tty,
        input,
        detach: arguments.detach,
        size: terminal_size().filter(|_| tty),
    };
    let known = NameResolver::of(&session.reader()?).await?;
    let task = known.task(&arguments.task, Choice::Running)?.id.to_string();
    let conversation = session.client()?.converse(routes::TASK_EXEC, &[&task], &request).await?;
    let requested = StreamOptions { input, tty, keys: Some(arguments.detach_keys), signals: true };
    let code = connect(conversation, requested).await?;
    exit(session, code)
}

pub async fn attach(session: &Session, arguments: AttachArguments) -> Result<ExitCode, Failure> {
    let known = NameResolver::of(&session.reader()?).await?;
    let task = known.task(&arguments.task, Choice::Running)?.id.to_string();
    let request = AttachRequest { input: !arguments.no_stdin, size: terminal_size() };
    let mut conversation = session.client()?.converse(routes::TASK_ATTACH, &[&task], &request).await?;
    let unexpected = || Failure::new(ExitCode::Failed, "the host's response does not describe the attached process");
    let Ok(Some(Frame::Begin(view))) = conversation.reader.next().await else { return Err(unexpected()) };
    let AttachedView { tty, input } = serde_json::from_slice(&view).map_err(|_| unexpected())?;
    let tty = tty && std::io::IsTerminal::is_terminal(&std::io::stdin());
    let requested = StreamOptions { input, tty, keys: Some(arguments.detach_keys), signals: arguments.sig_proxy };
    let code = connect(conversation, requested).await?;
    exit(session, code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_take_the_given_or_the_local_value() {
        let here = |name: &str| (name == "HOME").then(|| "/root".to_owned());
        let words = ["A=1", "B=x=y", "HOME", "MISSING", "EMPTY="].map(str::to_owned);
        let variables = environment(&words, here).unwrap();
        let expected = [("A", "1"), ("B", "x=y"), ("EMPTY", ""), ("HOME", "/root")];
        assert_eq!(variables, expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        assert_eq!(environment(&["=1".to_owned()], here).unwrap_err().code, ExitCode::Usage);
    }
}
