//! `stack port-forward`: forwards local ports to a task.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use stack_api::access::CallerView;
use stack_api::client::Conversation;
use stack_api::tasks::frames::PIECE;
use stack_api::tasks::{Ended, ForwardRequest, Frame};
use stack_api::{Client, ClientError, ErrorCode, routes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::arguments::{Forwarding, PortForwardArguments};
use crate::commands::names::{Choice, NameResolver};
use crate::failure::{ExitCode, Failure, chain};
use crate::output;
use crate::request::{QUICK, Session};

const CREDENTIAL_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// The forwarding target. A service's tasks change when it is updated.
struct Target {
    client: Client,
    written: String,
    task: Mutex<String>,
}

impl Target {
    fn task(&self) -> String {
        self.task.lock().clone()
    }

    async fn connect(&self, port: u16) -> Result<Conversation, Failure> {
        let task = self.task();
        let request = ForwardRequest { port };
        let connect = async |task: &str| self.client.converse(routes::TASK_FORWARD, &[task], &request).await;
        let error = match connect(&task).await {
            Ok(conversation) => return Ok(conversation),
            Err(error) => error,
        };
        let is_over = |body: &stack_api::ErrorBody| matches!(body.code, ErrorCode::NotFound | ErrorCode::Conflict);
        if !error.refused().is_some_and(is_over) {
            return Err(error.into());
        }
        let next = NameResolver::of(&self.client).await?.task(&self.written, Choice::Running)?.id.to_string();
        if next == task {
            return Err(error.into());
        }
        self.task.lock().clone_from(&next);
        Ok(connect(&next).await?)
    }
}

pub async fn port_forward(session: &Session, arguments: PortForwardArguments) -> Result<ExitCode, Failure> {
    let task = NameResolver::of(&session.reader()?).await?.task(&arguments.task, Choice::Running)?.id.to_string();
    let target = Arc::new(Target { client: session.client()?, written: arguments.task, task: Mutex::new(task) });
    let mut listeners = JoinSet::new();
    for Forwarding { at, port } in arguments.ports {
        let failed = |error: io::Error| {
            let failure = Failure::new(ExitCode::Failed, format!("cannot listen on {at}: {error}"));
            failure.with_hint(format!("use port 0 to pick a free port: 0:{port}"))
        };
        let listener = TcpListener::bind(at).await.map_err(failed)?;
        let at = listener.local_addr()?;
        output::data(&format!("{at} forwards to port {port} of {}", target.written));
        listeners.spawn(listen(listener, port, Arc::clone(&target)));
    }
    session.learn();
    Err(revocation(&target.client).await.into())
}

/// Completes once the cluster rejects the credential. Without a connection, nothing else would notice that.
async fn revocation(client: &Client) -> ClientError {
    loop {
        tokio::time::sleep(CREDENTIAL_CHECK_INTERVAL).await;
        if let Err(error) = client.invoke::<CallerView>(routes::CALLER, &[], QUICK).await
            && error.refused().is_some_and(|body| body.code == ErrorCode::Unauthenticated)
        {
            return error;
        }
    }
}

async fn listen(listener: TcpListener, port: u16, target: Arc<Target>) {
    loop {
        let Ok((connection, _)) = listener.accept().await else {
            // Out of file descriptors; retry after some have been closed.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            continue;
        };
        let target = Arc::clone(&target);
        stack_spawn::spawn(async move {
            let carried = match target.connect(port).await {
                Ok(conversation) => carry(connection, conversation).await,
                Err(failure) => {
                    reset(&connection);
                    Err(failure)
                }
            };
            if let Err(failure) = carried {
                output::progress(&format!("port {port}: {}", failure.message));
            }
        });
    }
}

/// Resets the connection so that the client does not mistake a failure for a clean EOF.
fn reset(connection: &TcpStream) {
    // Fails only if the connection is already closed.
    let _ = connection.set_zero_linger();
}

async fn carry(mut connection: TcpStream, conversation: Conversation) -> Result<(), Failure> {
    let Conversation { sender, mut reader } = conversation;
    let (mut from, mut to) = connection.split();
    let sending = async {
        let mut buffer = vec![0; PIECE];
        loop {
            let frame = match from.read(&mut buffer).await? {
                0 => Frame::EndOfInput,
                length => Frame::Input(buffer[..length].to_vec().into()),
            };
            let is_end = frame == Frame::EndOfInput;
            if sender.send(frame).await.is_err() || is_end {
                // Never complete: the opposite direction of the connection determines the result.
                return std::future::pending::<io::Result<Ended>>().await;
            }
        }
    };
    let receiving = async {
        loop {
            match reader.next().await {
                Ok(Some(Frame::Output(bytes))) => to.write_all(&bytes).await?,
                Ok(Some(Frame::EndOfInput)) => to.shutdown().await?,
                Ok(Some(Frame::End(content))) => return serde_json::from_slice(&content).map_err(io::Error::other),
                Ok(Some(_)) => {}
                Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) => return Err(io::Error::other(chain(&error))),
            }
        }
    };
    let ended = tokio::select! {
        ended = sending => ended,
        ended = receiving => ended,
    };
    match ended {
        Ok(Ended { error: None, .. }) => Ok(()),
        Ok(Ended { error: Some(error), .. }) => {
            reset(&connection);
            Err(ClientError::Refused(error).into())
        }
        Err(error) => {
            reset(&connection);
            Err(error.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_mappings_are_parsed() {
        let parsed = |text: &str| text.parse::<Forwarding>().map(|found| (found.at.to_string(), found.port));
        for (text, at, port) in [
            ("8080", "127.0.0.1:8080", 8080),
            ("8080:80", "127.0.0.1:8080", 80),
            ("0:80", "127.0.0.1:0", 80),
            ("0.0.0.0:8080", "0.0.0.0:8080", 8080),
            ("localhost:8080:80", "127.0.0.1:8080", 80),
            ("[::1]:8080:80", "[::1]:8080", 80),
        ] {
            assert_eq!(parsed(text), Ok((at.to_owned(), port)), "{text}");
        }
        for wrong in ["", "http", "80:http", "0", "8080:0", "99999", "1:2:3", "[::1]", "example.org:80:80"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
