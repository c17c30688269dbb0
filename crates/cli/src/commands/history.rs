//! `stack history` and `stack rollback`.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::changes::{RollbackRequest, RollbackResponse, VersionView};
use stack_api::routes;
use stack_model::Milliseconds;

use crate::commands::deploy::wait_until_running;
use crate::commands::names::{NameResolver, NameTarget, suggest_stack};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session, Timeouts};

pub async fn list(session: &Session, stack: &str, format: Format) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let mut versions: Vec<VersionView> = match client.invoke(routes::STACK_HISTORY, &[stack], QUICK).await {
        Ok(versions) => versions,
        Err(error) => return Err(suggest_stack(&client, error.into(), stack).await),
    };
    // Newest first.
    versions.reverse();
    let now = output::now();
    output::listing(format, &versions, &["REVISION", "CHANGED", "BY", "REQUEST", "CHANGES"], |version| {
        let text = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let changes = if version.changes.is_empty() { "-".to_owned() } else { version.changes.join("; ") };
        vec![
            version.revision.to_string(),
            format!("{} ago", output::ago(version.time, now)),
            text(version.by.clone()),
            text(version.request.as_ref().map(ToString::to_string)),
            if version.present { format!("{changes} (present)") } else { changes },
        ]
    })?;
    Ok(ExitCode::Done)
}

pub async fn rollback(
    session: &Session,
    name: &str,
    to: Option<u64>,
    detach: bool,
    timeout: Duration,
) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    let meant = NameResolver::of(&client).await?.find(name)?;
    let service = match &meant {
        NameTarget::Stack(_) => None,
        NameTarget::Service(key) if to.is_none() => Some(key.clone()),
        NameTarget::Service(key) => {
            return Err(Failure::new(ExitCode::Usage, "`--to` applies only to whole stacks").with_hint(format!(
                "`stack rollback {}` rolls back the whole stack to a revision; `stack rollback {key}` rolls back \
                 the service to its previous version",
                key.stack
            )));
        }
        NameTarget::Replica(key, _) | NameTarget::Task(key, _) => {
            return Err(Failure::new(ExitCode::Usage, format!("`{name}` is one task of {key}"))
                .with_hint(format!("`stack rollback {key}` rolls back all its tasks")));
        }
    };
    let stack = meant.stack().as_str();
    let request = RollbackRequest { to, service: service.as_ref().map(|key| key.service.clone()) };
    let done: RollbackResponse =
        client.call(routes::ROLLBACK, &[stack], None::<&()>, Some(&request), timeouts.quick()).await?;
    let what = service.as_ref().map_or_else(|| format!("stack {stack}"), |key| format!("service {key}"));
    output::progress(&format!("{what} is rolled back to revision {}", done.to));
    if !detach {
        let asked: Option<BTreeSet<_>> = service.map(|key| [key].into());
        wait_until_running(&client, stack, asked.as_ref(), Milliseconds(0), timeouts).await?;
    }
    Ok(ExitCode::Done)
}
