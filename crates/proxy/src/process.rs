//! Starts, replaces and configures the proxy process of a host.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use crate::protocol::{MAX_LINE, ProtocolProbe, Request, RequestCounts, Response, Status, Update};

/// The user and group of the proxy.
pub const NOBODY: u32 = 65534;
/// Loading thousands of certificates takes seconds.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    #[error("could not start {}", program.display())]
    Start { program: PathBuf, source: io::Error },
    #[error("stack-proxy does not respond")]
    Control(#[from] io::Error),
    #[error("{0}")]
    Failed(String),
}

/// The proxy of a host, which need not be running.
#[derive(Debug, Clone)]
pub struct Process {
    pub program: PathBuf,
    /// Holds the control socket.
    pub run_directory: PathBuf,
    pub log_directory: PathBuf,
    pub http: SocketAddr,
    pub https: SocketAddr,
}

impl Process {
    fn socket(&self) -> PathBuf {
        self.run_directory.join("proxy.sock")
    }

    /// The [`Status::build`] of a process that is started now.
    pub fn build(&self) -> Result<String, ProcessError> {
        let file = self.program.metadata().map_err(|source| self.start_error(source))?;
        Ok(format!("{} {} {} {} {}", file.ino(), file.len(), file.mtime(), self.http, self.https))
    }

    fn start_error(&self, source: io::Error) -> ProcessError {
        ProcessError::Start { program: self.program.clone(), source }
    }

    /// `None` if no proxy is running.
    pub async fn status(&self) -> Result<Option<Status>, ProcessError> {
        call(&self.socket(), &Request::Status).await?.map(status_of).transpose()
    }

    /// The metrics in OpenMetrics text, without the end marker. Empty if no proxy is running.
    pub async fn metrics(&self) -> Result<String, ProcessError> {
        match call(&self.socket(), &Request::Metrics).await? {
            Some(Response::Metrics(text)) => Ok(text),
            Some(Response::Failed(reason)) => Err(ProcessError::Failed(reason)),
            Some(
                Response::Status(_) | Response::RequestCounts(_) | Response::Mismatches(_) | Response::Mismatch(_),
            )
            | None => Ok(String::new()),
        }
    }

    /// The requests of each service since the last call.
    pub async fn take_request_counts(&self) -> Result<BTreeMap<String, RequestCounts>, ProcessError> {
        match call(&self.socket(), &Request::TakeRequestCounts).await? {
            Some(Response::RequestCounts(counts)) => Ok(counts),
            Some(Response::Failed(reason)) => Err(ProcessError::Failed(reason)),
            Some(Response::Status(_) | Response::Metrics(_) | Response::Mismatches(_) | Response::Mismatch(_))
            | None => Ok(BTreeMap::new()),
        }
    }

    /// Those of these upstreams whose tasks speak another protocol than a route.
    pub async fn protocol_mismatches(&self, upstreams: BTreeSet<String>) -> Result<BTreeSet<String>, ProcessError> {
        let response = call(&self.socket(), &Request::ProbeProtocols(upstreams)).await?;
        Ok(if let Some(Response::Mismatches(failures)) = response { failures } else { BTreeSet::new() })
    }

    /// Whether a task speaks another protocol. `None` if it does not react. Without a proxy, there is no proof of that.
    pub async fn is_mismatch(&self, address: SocketAddr, probe: ProtocolProbe) -> Option<bool> {
        let response = call(&self.socket(), &Request::ProbeTask(address, probe)).await;
        if let Ok(Some(Response::Mismatch(result))) = response { result } else { Some(false) }
    }

    pub async fn update(&self, update: Update) -> Result<Status, ProcessError> {
        send_update(&self.socket(), update).await
    }

    /// Starts a proxy, which takes the sockets of a running one. If it fails, that one continues.
    pub async fn start(&self, update: Update) -> Result<Status, ProcessError> {
        self.recover().await?;
        self.spawn().map_err(|source| self.start_error(source))?;
        let status = send_update(&self.next_socket(), update).await?;
        std::fs::rename(self.next_socket(), self.socket())?;
        Ok(status)
    }

    /// The proxy closes its ports now, and exits after its last connection.
    pub async fn stop(&self) -> Result<(), ProcessError> {
        self.recover().await?;
        call(&self.socket(), &Request::Stop).await?;
        Ok(remove(&self.socket())?)
    }

    /// The control socket of a proxy that is starting.
    fn next_socket(&self) -> PathBuf {
        self.run_directory.join("next.sock")
    }

    /// Completes or undoes a start that was interrupted.
    async fn recover(&self) -> io::Result<()> {
        let next = self.next_socket();
        if let Some(Response::Status(Status { generation: Some(_), .. })) = call(&next, &Request::Status).await? {
            return std::fs::rename(next, self.socket());
        }
        call(&next, &Request::Stop).await?;
        remove(&next)
    }

    fn spawn(&self) -> io::Result<()> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.run_directory)?;
        let listener = OwnedFd::from(UnixListener::bind(self.next_socket())?);
        let mut command = Command::new(&self.program);
        command.args([self.http.to_string(), self.https.to_string()]).arg(self.socket()).arg(&self.log_directory);
        command.arg(self.build().map_err(io::Error::other)?);
        command.stdin(Stdio::from(listener)).stdout(Stdio::null()).env_clear().current_dir("/");
        // Its own process group, so that it outlives a daemon that is interrupted.
        let mut child = command.process_group(0).spawn()?;
        std::thread::Builder::new().name("proxy".to_owned()).spawn(move || child.wait())?;
        Ok(())
    }
}

fn remove(path: &Path) -> io::Result<()> {
    std::fs::remove_file(path)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn status_of(response: Response) -> Result<Status, ProcessError> {
    match response {
        Response::Status(status) => Ok(status),
        Response::Failed(reason) => Err(ProcessError::Failed(reason)),
        Response::Metrics(_) | Response::RequestCounts(_) | Response::Mismatches(_) | Response::Mismatch(_) => {
            Err(ProcessError::Failed("stack-proxy sent an unexpected response".to_owned()))
        }
    }
}

async fn send_update(socket: &Path, update: Update) -> Result<Status, ProcessError> {
    let response = call(socket, &Request::Update(Box::new(update))).await?;
    status_of(response.ok_or_else(|| ProcessError::Failed("stack-proxy has exited".to_owned()))?)
}

/// `None` if no process listens on the socket.
async fn call(socket: &Path, request: &Request) -> io::Result<Option<Response>> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        stream.write_all(&line).await?;
        let mut response = String::new();
        BufReader::new(stream).take(MAX_LINE).read_line(&mut response).await?;
        if response.is_empty() { Ok(None) } else { Ok::<_, io::Error>(Some(serde_json::from_str(&response)?)) }
    };
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, TimedOut};
    match tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| Err(TimedOut.into())) {
        Err(error) if matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset | BrokenPipe) => Ok(None),
        result => result,
    }
}
