//! `stack status`: what is wrong now, and why.

use stack_api::alerts::{ProblemView, ReleaseInProgress, StatusView};
use stack_api::routes;

use crate::arguments::StatusArguments;
use crate::failure::{ExitCode, Failure};
use crate::lookup;
use crate::output::{self, Format};
use crate::request::{QUICK, Session};

/// Only the hosts know their listeners, so these show after a release has begun.
pub(super) async fn warn_of_port_conflicts(client: &stack_api::Client, stack: &stack_model::StackName) {
    let view: Option<StatusView> = client.invoke(routes::STATUS, &[], QUICK).await.ok();
    for problem in view.iter().flat_map(|view| &view.problems).map(|one| &one.problem) {
        if problem.key.starts_with(stack_model::alert::PORT_CONFLICT_KEY) && problem.stack.as_ref() == Some(stack) {
            output::warning(&format!("{}: {}", problem.summary, problem.details.join("; ")));
        }
    }
}

pub async fn run(session: &Session, arguments: &StatusArguments) -> Result<ExitCode, Failure> {
    let (sender, stale) = std::sync::mpsc::channel();
    let client = session.client()?.with_stale_reads(move |read| drop(sender.send(read.clone())));
    let view: StatusView = client.invoke(routes::STATUS, &[], QUICK).await?;
    let stale = stale.try_recv().ok().map(|read| crate::request::stale_read_note(&read));
    match arguments.format {
        Format::Json => {
            stale.iter().for_each(|note| output::progress(note));
            output::json(&view)?;
        }
        Format::Table => text(&view, stale.as_deref()).iter().for_each(|line| output::data(line)),
    }
    if view.receivers == 0 && arguments.format == Format::Table {
        output::hint("nobody is told of problems: `stack alert add --help` shows how to add a receiver");
    }
    let has_problems = view.problem_count > 0 || stale.is_some() || !view.failing_receivers.is_empty();
    Ok(if arguments.exit_code && has_problems { ExitCode::NotConverged } else { ExitCode::Done })
}

/// Prints the services that run apart from their data, after a command that may have caused that.
pub async fn warn_about_data(client: &stack_api::Client, stack: Option<&str>) {
    let status = client.invoke(routes::STATUS, &[], QUICK).await;
    let Some(StatusView { problems, .. }) = lookup::for_warnings(status) else { return };
    let is_meant = |key: &str, of: Option<&stack_model::StackName>| {
        key.starts_with(stack_model::alert::DATA_KEY)
            && stack.is_none_or(|stack| of.is_some_and(|of| of.as_str() == stack))
    };
    for ProblemView { problem, .. } in &problems {
        if is_meant(&problem.key, problem.stack.as_ref()) {
            output::data_warning(&problem.summary);
            output::hint(&problem.hint);
        }
        let consequences = problem.consequences.iter().filter(|one| is_meant(&one.key, one.stack.as_ref()));
        consequences.for_each(|one| output::data_warning(&one.summary));
    }
}

/// Pure.
fn text(view: &StatusView, stale: Option<&str>) -> Vec<String> {
    let StatusView { nodes, controllers, replicas, .. } = view;
    let mut lines = vec![format!(
        "{}hosts {}/{}, controllers {}/{}, replicas {}/{}, stacks {}, services {}",
        if stale.is_some() { "last known: " } else { "" },
        nodes.ready,
        nodes.total,
        controllers.ready,
        controllers.total,
        replicas.ready,
        replicas.total,
        view.stacks,
        view.services
    )];
    if let Some(note) = stale {
        lines.extend([String::new(), format!("critical: {note}")]);
        lines.push("  hint: ask another controller, because this one may be cut off or removed".to_owned());
        lines.push("  hint: start those that are down; if they are lost for good, run `stack cluster recover` on one that is left".to_owned());
    }
    for ProblemView { problem, silenced_until, alerted_at } in &view.problems {
        let since = problem
            .since
            .into_iter()
            .chain(*alerted_at)
            .min()
            .map(|since| format!(" (for {})", output::ago(since, view.time)));
        let silenced = silenced_until.map(|until| format!(" (silenced for {})", output::ago(view.time, until)));
        let notes = since.unwrap_or_default() + &silenced.unwrap_or_default();
        lines.extend([String::new(), format!("{}: {}{notes}", problem.severity, problem.summary)]);
        lines.extend(problem.explanation().chain([format!("hint: {}", problem.hint)]).map(|line| format!("  {line}")));
    }
    match (view.problem_count as usize).saturating_sub(view.problems.len()) {
        0 if view.problems.is_empty() && stale.is_none() && view.failing_receivers.is_empty() => {
            lines.push("no problems".to_owned());
        }
        0 => {}
        more => lines.extend([String::new(), format!("and {more} more problems")]),
    }
    for receiver in &view.failing_receivers {
        let error = receiver.error.as_deref().unwrap_or_default();
        lines.extend([String::new(), format!("warning: the receiver {} cannot be reached: {error}", receiver.name)]);
    }
    for ReleaseInProgress { stack, release } in &view.releases {
        let age = output::ago(release.started_at, view.time);
        lines.extend([String::new(), format!("in progress: release {} of {stack} (for {age})", release.revision)]);
        lines.extend(release.waiting.iter().map(|reason| format!("  {}", reason.replace(char::is_control, " "))));
    }
    lines
}
