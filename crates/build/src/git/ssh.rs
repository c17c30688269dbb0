//! Git over SSH, authenticated through the client's SSH agent.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use russh::client::{self, AuthResult, Handle, Msg};
use russh::keys::PublicKeyOrCertificate;
use russh::keys::agent::AgentIdentity;
use russh::keys::agent::client::AgentClient;
use russh::{AgentAuthError, AlgorithmKind, Channel, ChannelMsg};
use ssh_key::HashAlg;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::address::SshAddress;
use super::known_hosts::{HostKeyStatus, check_host_key};
use super::wire::{self, Name, WireError};
use super::{Access, GitError};
use crate::client::Agent;

/// The id of the SSH agent used for repositories.
const AGENT: &str = "default";
/// Timeout for connecting and for receiving the host key.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for authentication. The agent may prompt its user.
const AUTH_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle timeout for the server.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a failed command's error message, in bytes.
const MAX_MESSAGE_BYTES: usize = 4 << 10;

#[derive(Debug, thiserror::Error)]
pub enum SshError {
    #[error(
        "{0} needs an SSH key, but the build has no SSH agent: use `docker build --ssh default`, or `ssh: \
         [default]` under `build` in a stack file"
    )]
    NoAgent(String),
    #[error("the client's SSH agent is not responding")]
    Agent(#[source] russh::keys::Error),
    #[error("the client's SSH agent has no keys: add one with `ssh-add`")]
    NoKeys,
    #[error("{server} rejected all SSH agent keys for user `{user}`; `ssh-add -l` lists the agent's {keys}")]
    Refused { server: String, user: String, keys: usize },
    #[error("cannot reach the SSH server {0}")]
    Unreachable(String, #[source] io::Error),
    #[error("the SSH server {server} did not respond for {} seconds", timeout.as_secs())]
    Silent { server: String, timeout: Duration },
    #[error("cannot read {}", .0.display())]
    KnownHosts(PathBuf, #[source] io::Error),
    /// The host key does not match the known one.
    #[error(
        "{server} has the host key {key}, but {} on the build host lists a different one. If the new key is \
         correct, replace that line with the output of `ssh-keyscan`",
        list.display()
    )]
    Changed {
        server: String,
        /// The key type and fingerprint.
        key: String,
        list: PathBuf,
    },
    #[error("{server} has the host key {key}, which is revoked in {} on the build host", list.display())]
    Revoked {
        server: String,
        /// The key type and fingerprint.
        key: String,
        list: PathBuf,
    },
    #[error("the SSH server needs a host key of type ssh-ed25519; it has {0}")]
    KeyTypes(String),
    /// The server violated the protocol or closed the connection.
    #[error("the SSH connection failed")]
    Protocol(#[source] russh::Error),
    /// The server refused to run `git-upload-pack`.
    #[error("{0} does not allow this user to run commands")]
    NoCommand(String),
}

impl From<russh::Error> for SshError {
    fn from(error: russh::Error) -> Self {
        match error {
            russh::Error::NoCommonAlgo { kind: AlgorithmKind::Key, theirs, .. } => Self::KeyTypes(theirs.join(", ")),
            error => Self::Protocol(error),
        }
    }
}

/// Verifies the host key against known_hosts.
struct HostKeyVerifier {
    server: String,
    list: PathBuf,
    /// The contents of known_hosts.
    known: String,
    /// The host key, if the server is not in known_hosts.
    new: Arc<Mutex<Option<String>>>,
}

impl client::Handler for HostKeyVerifier {
    type Error = SshError;

    async fn check_server_key(&mut self, sent: &PublicKeyOrCertificate) -> Result<bool, SshError> {
        let PublicKeyOrCertificate::PublicKey { key, .. } = sent else { return Ok(false) };
        let text = key.to_openssh().map_err(russh::Error::from)?;
        let shown = format!("{} {}", key.algorithm(), key.fingerprint(HashAlg::Sha256));
        let (server, list) = (self.server.clone(), self.list.clone());
        match check_host_key(&self.known, &server, text.split(' ').nth(1).unwrap_or_default()) {
            HostKeyStatus::Known => {}
            HostKeyStatus::New => *self.new.lock() = Some(shown),
            HostKeyStatus::Other => return Err(SshError::Changed { server, key: shown, list }),
            HostKeyStatus::Revoked => return Err(SshError::Revoked { server, key: shown, list }),
        }
        Ok(true)
    }
}

fn read_list(path: &Path) -> Result<String, SshError> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(SshError::KnownHosts(path.to_owned(), error)),
    }
}

/// A repository on an SSH server.
pub struct SshServer {
    server: String,
    /// Keeps the connection open.
    _session: Handle<HostKeyVerifier>,
    channel: Channel<Msg>,
    /// Unconsumed output of the command.
    received: BytesMut,
    /// The command's error output.
    message: Vec<u8>,
    /// The refs advertised by a server that lacks Git protocol version 2.
    old: Option<Vec<Name>>,
}

impl SshServer {
    pub async fn open(access: &Access<'_>, address: &SshAddress) -> Result<Self, GitError> {
        let server = address.server();
        let client = match access.client {
            Some(client) if client.has_agent(AGENT).await? => client,
            _ => return Err(SshError::NoAgent(server).into()),
        };
        let silent = |patience| SshError::Silent { server: server.clone(), timeout: patience };
        let new = Arc::default();
        let checked = HostKeyVerifier {
            server: server.clone(),
            list: access.known_hosts.to_owned(),
            known: read_list(access.known_hosts)?,
            new: Arc::clone(&new),
        };
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((address.host.as_str(), address.port))).await;
        let stream = connected.map_err(|_| silent(CONNECT_TIMEOUT))?;
        let stream = stream.map_err(|error| SshError::Unreachable(server.clone(), error))?;
        let session = client::connect_stream(Arc::new(client::Config::default()), stream, checked);
        let mut session = timeout(CONNECT_TIMEOUT, session).await.map_err(|_| silent(CONNECT_TIMEOUT))??;
        let key = new.lock().take();
        if let Some(key) = key {
            let list = access.known_hosts.display();
            access.note(format!("warning: {list} has no entry for {server}. Its host key is {key}"));
        }
        let agent = client.agent(AGENT).await?;
        timeout(AUTH_TIMEOUT, authenticate(&mut session, agent, address)).await.map_err(|_| silent(AUTH_TIMEOUT))??;
        let started = timeout(IDLE_TIMEOUT, start(&session, address)).await.map_err(|_| silent(IDLE_TIMEOUT))?;
        let channel = started.map_err(SshError::from)?.ok_or_else(|| SshError::NoCommand(server.clone()))?;
        let mut opened =
            Self { server, _session: session, channel, received: BytesMut::new(), message: Vec::new(), old: None };
        let mut first = Vec::new();
        opened.part(&mut first).await?;
        if !wire::has_version_2(&first)? {
            // Many servers do not accept the environment variable that selects version 2.
            opened.old = Some(wire::advertised(&first)?);
        }
        Ok(opened)
    }

    pub async fn names(&mut self) -> Result<Vec<Name>, GitError> {
        if let Some(names) = &self.old {
            return Ok(names.clone());
        }
        let mut response = Vec::new();
        self.send(wire::ls_refs()).await?;
        self.part(&mut response).await?;
        Ok(wire::names(&response)?)
    }

    /// Fetches an object and writes it in the version 2 response format.
    pub async fn fetch(&mut self, object: &str, to: &mut (impl Write + Send)) -> Result<(), GitError> {
        if self.old.is_none() {
            self.send(wire::fetch(object)).await?;
            return self.part(to).await;
        }
        let (request, done) = wire::old_fetch(object);
        self.send(request).await?;
        // Skip the shallow boundary section.
        self.part(&mut io::sink()).await?;
        self.send(done).await?;
        let response = self.line().await?;
        wire::line(&mut &*response)?;
        to.write_all(wire::PACK_FOLLOWS)?;
        self.part(to).await
    }

    async fn send(&self, bytes: Vec<u8>) -> Result<(), SshError> {
        self.channel.data_bytes(bytes).await.map_err(SshError::from)
    }

    /// Copies pkt-lines up to the end of a section.
    async fn part(&mut self, to: &mut (impl Write + Send)) -> Result<(), GitError> {
        loop {
            let line = self.line().await?;
            to.write_all(&line)?;
            if *line == *b"0000" {
                return Ok(());
            }
        }
    }

    /// The next pkt-line, including its length prefix.
    async fn line(&mut self) -> Result<Bytes, GitError> {
        loop {
            if let Some(length) = wire::length(&self.received)?
                && length <= self.received.len()
            {
                return Ok(self.received.split_to(length).freeze());
            }
            let silent = |_| SshError::Silent { server: self.server.clone(), timeout: IDLE_TIMEOUT };
            match timeout(IDLE_TIMEOUT, self.channel.wait()).await.map_err(silent)? {
                Some(ChannelMsg::Data { data }) => self.received.extend_from_slice(&data),
                Some(ChannelMsg::ExtendedData { data, .. }) => {
                    let room = MAX_MESSAGE_BYTES.saturating_sub(self.message.len());
                    self.message.extend(data.iter().take(room));
                }
                Some(ChannelMsg::Close) | None => {
                    let text = String::from_utf8_lossy(&self.message).replace(|letter: char| letter.is_control(), " ");
                    return Err(match text.trim() {
                        "" => WireError::Malformed,
                        text => WireError::Refused(text.to_owned()),
                    }
                    .into());
                }
                Some(_) => {}
            }
        }
    }
}

/// Starts `git-upload-pack`. `None` if the server refuses to run it.
async fn start(session: &Handle<HostKeyVerifier>, address: &SshAddress) -> Result<Option<Channel<Msg>>, russh::Error> {
    let mut channel = session.channel_open_session().await?;
    channel.set_env(false, "GIT_PROTOCOL", "version=2").await?;
    channel.exec(true, address.command()).await?;
    loop {
        match channel.wait().await {
            Some(ChannelMsg::Success) => return Ok(Some(channel)),
            Some(ChannelMsg::Failure | ChannelMsg::Close) | None => return Ok(None),
            Some(_) => {}
        }
    }
}

/// Tries each of the agent's keys, as `ssh` does.
async fn authenticate(
    session: &mut Handle<HostKeyVerifier>,
    agent: Agent,
    address: &SshAddress,
) -> Result<(), SshError> {
    let mut agent = AgentClient::connect(agent);
    let identities = agent.request_identities().await.map_err(SshError::Agent)?;
    if identities.is_empty() {
        return Err(SshError::NoKeys);
    }
    let (keys, user) = (identities.len(), address.user.as_str());
    let mut failure = None;
    for identity in identities {
        // The server disconnects after too many attempts.
        if session.is_closed() {
            break;
        }
        let hash = if identity.public_key().algorithm().is_rsa() {
            session.best_supported_rsa_hash().await?.unwrap_or(Some(HashAlg::Sha512))
        } else {
            None
        };
        let tried = match identity {
            AgentIdentity::PublicKey { key, .. } => {
                session.authenticate_publickey_with(user, key, hash, &mut agent).await
            }
            AgentIdentity::Certificate { certificate, .. } => {
                session.authenticate_certificate_with(user, certificate, hash, &mut agent).await
            }
        };
        match tried {
            Ok(AuthResult::Success) => return Ok(()),
            Ok(AuthResult::Failure { .. }) | Err(AgentAuthError::Send(_)) => {}
            Err(AgentAuthError::Key(error)) => failure = Some(error),
        }
    }
    let rejected = || SshError::Refused { server: address.server(), user: user.to_owned(), keys };
    Err(failure.map_or_else(rejected, SshError::Agent))
}
