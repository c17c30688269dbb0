//! Commands that change running services.

use crate::arguments::ChangeCommand;
use crate::commands::{deploy, events, history, restart, stop};
use crate::failure::{ExitCode, Failure};
use crate::request::Session;

pub async fn run(session: &Session, command: ChangeCommand) -> Result<ExitCode, Failure> {
    match command {
        ChangeCommand::Scale { replicas, detach, timeout } => deploy::scale(session, &replicas, detach, timeout).await,
        ChangeCommand::Restart { names, detach, timeout } => restart::restart(session, &names, detach, timeout).await,
        ChangeCommand::Stop { names, detach, timeout } => stop::stop(session, &names, detach, timeout).await,
        ChangeCommand::Start { names, detach, timeout } => stop::start(session, &names, detach, timeout).await,
        ChangeCommand::History { stack, format } => history::list(session, &stack, format).await,
        ChangeCommand::Rollback { name, to, detach, timeout } => {
            history::rollback(session, &name, to, detach, timeout).await
        }
        ChangeCommand::Events { stack, follow, since, format } => {
            events::show(session, stack, follow, since, format).await
        }
    }
}
