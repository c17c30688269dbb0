//! Forwards clients' SSH agents to builds on this host. A message for an agent is sent to the client as a line of build
//! output, and the response comes back as a request. The keys never leave the client.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use parking_lot::Mutex;
use stack_api::ErrorCode;
use stack_api::builds::{AgentAnswer, AgentMessage, BuildLine};
use stack_build::{Agent, Agents};
use stack_model::Content;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{mpsc, oneshot};

use crate::error::Rejection;
use crate::http::builds::{Builds, written};

/// Maximum message size, as in OpenSSH.
const MAX_MESSAGE_BYTES: usize = 256 << 10;
/// The response timeout. An agent may ask its user for confirmation.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The messages that await a client's response. Cheap to clone.
#[derive(Clone, Default)]
pub struct Waiting(Arc<Mutex<HashMap<String, oneshot::Sender<Vec<u8>>>>>);

impl Waiting {
    fn take(&self, id: &str) -> Option<oneshot::Sender<Vec<u8>>> {
        self.0.lock().remove(id)
    }

    /// Registers a message, and returns its id.
    fn add(&self, response: oneshot::Sender<Vec<u8>>) -> String {
        // The id is unguessable, so only this build's client can respond.
        let id = format!("{:032x}", rand::random::<u128>());
        self.0.lock().insert(id.clone(), response);
        id
    }
}

/// The SSH agents of one build's client.
pub struct ClientAgents {
    pub names: BTreeSet<String>,
    /// The build's output stream to the client.
    pub lines: mpsc::Sender<io::Result<Bytes>>,
    /// The pending messages of all builds.
    pub waiting: Waiting,
    /// The number of connections so far.
    pub connections: AtomicU64,
}

impl Agents for ClientAgents {
    fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    fn connect(&self, name: &str) -> Agent {
        let (near, far) = tokio::io::duplex(MAX_MESSAGE_BYTES);
        let connection = Connection {
            agent: name.to_owned(),
            number: self.connections.fetch_add(1, Ordering::Relaxed),
            lines: self.lines.clone(),
            waiting: self.waiting.clone(),
        };
        stack_spawn::spawn(async move {
            if let Err(error) = connection.serve(far).await {
                tracing::debug!(%error, "a connection to a client's SSH agent ended");
            }
        });
        Box::pin(near)
    }
}

struct Connection {
    agent: String,
    number: u64,
    lines: mpsc::Sender<io::Result<Bytes>>,
    waiting: Waiting,
}

impl Connection {
    async fn serve(&self, mut program: DuplexStream) -> io::Result<()> {
        loop {
            let length = match program.read_u32().await {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                length => usize::try_from(length?).unwrap_or(usize::MAX),
            };
            if length > MAX_MESSAGE_BYTES {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too long"));
            }
            let mut message = vec![0; length];
            program.read_exact(&mut message).await?;
            let response = self.ask(message).await?;
            program.write_u32(u32::try_from(response.len()).map_err(io::Error::other)?).await?;
            program.write_all(&response).await?;
        }
    }

    async fn ask(&self, message: Vec<u8>) -> io::Result<Vec<u8>> {
        let (sender, response) = oneshot::channel();
        let id = self.waiting.add(sender);
        let line = BuildLine::Agent(AgentMessage {
            id: id.clone(),
            agent: self.agent.clone(),
            connection: self.number,
            message: Content(message),
        });
        let sent = self.lines.send(written(&line)).await;
        let response = async {
            sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
            let answered =
                tokio::time::timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| io::ErrorKind::TimedOut)?;
            answered.map_err(|_| io::ErrorKind::BrokenPipe)
        };
        let response: Result<_, io::ErrorKind> = response.await;
        self.waiting.take(&id);
        Ok(response?)
    }
}

/// Receives an SSH agent's response from the client.
pub async fn respond(State(builds): State<Builds>, Json(response): Json<AgentAnswer>) -> Result<Json<()>, Rejection> {
    let waits = builds.waiting.take(&response.id);
    let given = waits.is_some_and(|waits| waits.send(response.message.0).is_ok());
    if given {
        Ok(Json(()))
    } else {
        Err(Rejection::new(ErrorCode::Conflict, "no build is waiting for this response".to_owned()))
    }
}
