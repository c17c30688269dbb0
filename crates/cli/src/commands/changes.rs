//! Commands that change running services.

use crate::arguments::{ChangeCommand, WaitArguments};
use crate::commands::{deploy, events, history, restart, rollout, stop};
use crate::failure::{ExitCode, Failure};
use crate::request::Session;

pub async fn run(session: &Session, command: ChangeCommand) -> Result<ExitCode, Failure> {
    match command {
        ChangeCommand::Scale { replicas, detach, timeout } => deploy::scale(session, &replicas, detach, timeout).await,
        ChangeCommand::Restart { names, detach, timeout } => restart::restart(session, &names, detach, timeout).await,
        ChangeCommand::Rebalance { names, dry_run, detach, timeout, format } => {
            super::rebalance::rebalance(session, &names, dry_run, (!detach).then_some(timeout), format).await
        }
        ChangeCommand::Stop { names, detach, timeout } => stop::stop(session, &names, detach, timeout).await,
        ChangeCommand::Start { names, detach, timeout } => stop::start(session, &names, detach, timeout).await,
        ChangeCommand::History { stack, format } => history::list(session, &stack, format).await,
        ChangeCommand::Diff { stack, from, to, format } => history::diff(session, &stack, (from, to), format).await,
        ChangeCommand::Lock { stack, message } => rollout::lock(session, &stack, message).await,
        ChangeCommand::Unlock { stack } => rollout::unlock(session, &stack).await,
        ChangeCommand::Rollback { name, to, run_jobs, detach, timeout } => {
            history::rollback(session, &name, to, run_jobs, WaitArguments { detach, timeout }).await
        }
        ChangeCommand::Events { stack, follow, since, format } => {
            events::show(session, stack, follow, since, format).await
        }
    }
}
