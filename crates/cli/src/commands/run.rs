//! `stack run`: runs one command in a new container with a service's configuration.

use stack_api::routes;
use stack_api::tasks::RunRequest;

use crate::arguments::RunArguments;
use crate::commands::exec::environment;
use crate::commands::names::NameResolver;
use crate::commands::streams::{StreamOptions, check_terminal, connect, exit, terminal_size};
use crate::failure::{ExitCode, Failure};
use crate::request::Session;

pub async fn run(session: &Session, arguments: RunArguments) -> Result<ExitCode, Failure> {
    let (input, tty) = (arguments.interactive, arguments.tty);
    check_terminal(tty, input)?;
    let client = session.client()?;
    let service = NameResolver::of(&client).await?.service(&arguments.service)?;
    let request = RunRequest {
        service: service.service.clone(),
        command: arguments.command,
        entrypoint: arguments.entrypoint,
        environment: environment(&arguments.env, |name| std::env::var(name).ok())?,
        user: arguments.user,
        working_dir: arguments.workdir,
        node: arguments.node,
        tty,
        input,
        size: terminal_size().filter(|_| tty),
    };
    let conversation = client.converse(routes::RUN, &[service.stack.as_str()], &request).await?;
    // No detach keys: nothing would stop the container after the client detached.
    let requested = StreamOptions { input, tty, keys: None, signals: true };
    let code = connect(conversation, requested).await?;
    exit(session, code)
}
