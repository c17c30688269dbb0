//! Commands for tasks.

use crate::arguments::TaskCommand;
use crate::commands::{copy, exec, logs, port_forward, run as one_off, top};
use crate::failure::{ExitCode, Failure};
use crate::request::Session;

pub async fn run(session: &Session, command: TaskCommand) -> Result<ExitCode, Failure> {
    match command {
        TaskCommand::Logs(arguments) => logs::run(session, arguments).await,
        TaskCommand::Exec(arguments) => exec::exec(session, arguments).await,
        TaskCommand::Cp(arguments) => copy::copy(session, arguments).await,
        TaskCommand::PortForward(arguments) => port_forward::port_forward(session, arguments).await,
        TaskCommand::Run(arguments) => one_off::run(session, arguments).await,
        TaskCommand::Top(arguments) => top::top(session, arguments).await,
        TaskCommand::Attach(arguments) => exec::attach(session, arguments).await,
    }
}
