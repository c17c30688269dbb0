//! Access to a build's client over its session: files, secrets, SSH agents and credentials.

use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bollard_buildkit_proto::moby::buildkit::secrets::v1::GetSecretRequest;
use bollard_buildkit_proto::moby::buildkit::secrets::v1::secrets_client::SecretsClient;
use bollard_buildkit_proto::moby::buildkit::v1::{StatusResponse, Vertex, VertexLog, VertexStatus};
use bollard_buildkit_proto::moby::filesync::v1::CredentialsRequest;
use bollard_buildkit_proto::moby::filesync::v1::auth_client::AuthClient;
use bollard_buildkit_proto::moby::sshforward::v1::ssh_client::SshClient;
use bollard_buildkit_proto::moby::sshforward::v1::{BytesMessage as AgentBytes, CheckAgentRequest};
use bollard_buildkit_proto::moby::upload::v1::BytesMessage as UploadBytes;
use bollard_buildkit_proto::moby::upload::v1::upload_client::UploadClient;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use stack_build::{Agent, BuildError, Builder, Client, Context, Texts, Wanted};
use stack_images::Credentials;
use stack_oci::Digest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::io::StreamReader;
use tonic::{Code, Request, Status};

use crate::attributes::{ContextSource, SourceLocations};
use crate::content;
use crate::job::Job;
use crate::progress::{DEFINITION, internal_vertex, stamp};
use crate::receive::{self, Selection};
use crate::session::Session;

/// Interval between transfer progress updates.
const INTERVAL: Duration = Duration::from_millis(200);
/// The key for Docker Hub in client credential stores.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

pub struct Remote {
    builder: Builder,
    session: Arc<Session>,
    job: Arc<Job>,
    places: SourceLocations,
    /// The Dockerfile, cached after the first read.
    texts: Mutex<Option<Texts>>,
    /// The main context, if it was sent as an archive.
    archive: tokio::sync::OnceCell<Arc<Context>>,
}

fn failed(what: &str, status: &Status) -> BuildError {
    BuildError::Client { problem: format!("{what}: {}", status.message()) }
}

impl Remote {
    pub fn new(builder: Builder, session: Arc<Session>, job: Arc<Job>, places: SourceLocations) -> Self {
        Self { builder, session, job, places, texts: Mutex::default(), archive: tokio::sync::OnceCell::new() }
    }

    /// The Dockerfile, if the client has sent it.
    pub fn dockerfile(&self) -> Option<Texts> {
        self.texts.lock().clone()
    }

    /// Reports an internal build phase (one that is not a Dockerfile step) to the client, with its transfer progress.
    async fn internal<T>(
        &self,
        (id, name): (&str, &str),
        size: &AtomicU64,
        work: impl Future<Output = Result<T, BuildError>>,
    ) -> Result<T, BuildError> {
        let vertex = internal_vertex(id);
        let started = Some(stamp(jiff::Timestamp::now()));
        let mut step = Vertex { digest: vertex.clone(), name: name.to_owned(), started, ..Vertex::default() };
        let message = |step: &Vertex| StatusResponse { vertexes: vec![step.clone()], ..StatusResponse::default() };
        self.job.emit(message(&step)).await;
        let transferred = |is_done: bool| {
            let at = Some(stamp(jiff::Timestamp::now()));
            let status = VertexStatus {
                id: format!("transferring {id}:"),
                vertex: vertex.clone(),
                current: i64::try_from(size.load(Ordering::Relaxed)).unwrap_or(i64::MAX),
                timestamp: at,
                started,
                completed: at.filter(|_| is_done),
                ..VertexStatus::default()
            };
            StatusResponse { statuses: vec![status], ..StatusResponse::default() }
        };
        let mut work = std::pin::pin!(work);
        let outcome = loop {
            tokio::select! {
                outcome = &mut work => break outcome,
                () = tokio::time::sleep(INTERVAL) => self.job.emit(transferred(false)).await,
            }
        };
        self.job.emit(transferred(true)).await;
        step.completed = Some(stamp(jiff::Timestamp::now()));
        step.error = outcome.as_ref().err().map(|error| stack_faults::full_text(error)).unwrap_or_default();
        self.job.emit(message(&step)).await;
        outcome
    }

    /// Sends log lines for an internal build phase.
    async fn log(&self, id: &str, text: String) {
        if !text.is_empty() {
            let timestamp = Some(stamp(jiff::Timestamp::now()));
            let log = VertexLog { vertex: internal_vertex(id), timestamp, stream: 2, msg: text.into_bytes() };
            self.job.emit(StatusResponse { logs: vec![log], ..StatusResponse::default() }).await;
        }
    }

    /// Receives a directory from the client. If it has a name, the files are cached for the next build.
    async fn directory(
        &self,
        directory: &str,
        selection: Selection,
        is_kept: bool,
        size: &Arc<AtomicU64>,
    ) -> Result<Arc<Context>, BuildError> {
        let name = format!("{}\n{directory}", self.session.key);
        let name = (is_kept && !self.session.key.is_empty()).then_some(name.as_str());
        let context = self.builder.context(name).await?;
        let place = (context.path(), self.builder.room());
        receive::receive(&self.session, directory, selection, place, size).await?;
        Ok(Arc::new(context))
    }

    /// Gets the main context from an archive, either uploaded by the client or fetched from a URL.
    async fn archive(&self, url: &str) -> Result<Arc<Context>, BuildError> {
        let fetch = async || {
            let size = AtomicU64::new(0);
            let work = async {
                let Some(upload) = url.strip_prefix("http://buildkit-session/") else {
                    if stack_dockerfile::is_url(url) || stack_dockerfile::repository(url).is_some() {
                        let mut notes = String::new();
                        let fetched = self.builder.fetch(url, Some(self), |text| notes = text).await;
                        self.log("context", notes).await;
                        return fetched.map(Arc::new);
                    }
                    let what = format!(
                        "remote build context {url} is not supported: download it and build from the directory"
                    );
                    return Err(BuildError::NotSupported { line: 0, what });
                };
                let mut request = Request::new(futures::stream::empty::<UploadBytes>());
                let header = |text: String| text.parse().map_err(|_| BuildError::Interrupted);
                request.metadata_mut().insert("urlpath", header(format!("/{upload}"))?);
                request.metadata_mut().insert("urlhost", header("buildkit-session".to_owned())?);
                let mut client = UploadClient::new(self.session.channel.clone());
                let response = client.pull(request).await;
                let pieces = response.map_err(|status| failed("cannot read the context", &status))?.into_inner();
                let bytes = pieces.map_ok(|message| {
                    size.fetch_add(message.data.len() as u64, Ordering::Relaxed);
                    bytes::Bytes::from(message.data)
                });
                let reader = StreamReader::new(bytes.map_err(std::io::Error::other));
                self.builder.receive(std::pin::pin!(reader)).await.map(Arc::new)
            };
            self.internal(("context", "[internal] load remote build context"), &size, work).await
        };
        self.archive.get_or_try_init(fetch).await.cloned()
    }

    /// Reads the `.dockerignore` file from a directory on the client.
    async fn ignore_file(&self, directory: &str) -> Result<Option<Vec<u8>>, BuildError> {
        let size = Arc::new(AtomicU64::new(0));
        let selection = Selection { follow: vec![".dockerignore".to_owned()], exclude: Vec::new() };
        let work = self.directory(directory, selection, false, &size);
        self.internal((".dockerignore", "[internal] load .dockerignore"), &size, work).await?.text(".dockerignore")
    }

    async fn read_texts(&self) -> Result<Texts, BuildError> {
        let file = self.places.file.clone();
        let size = Arc::new(AtomicU64::new(0));
        let is_in_context = !self.places.has_own_dockerfile;
        let beside = match &self.places.archive {
            Some(url) if is_in_context => self.archive(url).await?,
            _ => {
                let own = format!("{file}.dockerignore");
                let selection = Selection { follow: vec![file.clone(), own, file.to_lowercase()], exclude: Vec::new() };
                let work = self.directory(&self.places.dockerfile, selection, false, &size);
                self.internal((DEFINITION, &format!("[internal] {DEFINITION} from {file}")), &size, work).await?
            }
        };
        let mut dockerfile = beside.text(&file)?;
        if dockerfile.is_none() {
            dockerfile = beside.text(&file.to_lowercase())?;
        }
        let dockerfile = dockerfile.ok_or_else(|| BuildError::Client {
            problem: format!("failed to read dockerfile: open {file}: no such file or directory"),
        })?;
        let ignore = match beside.text(&format!("{file}.dockerignore"))? {
            Some(own) => Some(own),
            None => match &self.places.archive {
                Some(url) => self.archive(url).await?.text(".dockerignore")?,
                None => self.ignore_file(&self.places.context).await?,
            },
        };
        Ok(Texts { name: file, dockerfile, ignore })
    }

    async fn read_files(&self, name: &str, requested: Wanted) -> Result<Arc<Context>, BuildError> {
        let size = Arc::new(AtomicU64::new(0));
        let directory = match (name, &self.places.archive) {
            ("context", Some(url)) => {
                let context = self.archive(url).await?;
                if let Some((_, ignore)) = &requested.ignore {
                    context.exclude(ignore)?;
                }
                return Ok(context);
            }
            ("context", None) => self.places.context.clone(),
            _ => match self.places.named.get(name) {
                Some(ContextSource::Directory(directory)) => directory.clone(),
                None => {
                    let problem = format!("the client has no files for the context `{name}`");
                    return Err(BuildError::Client { problem });
                }
            },
        };
        let is_whole = requested.paths.iter().any(|path| path.trim_matches('/').is_empty());
        let follow = if is_whole {
            Vec::new()
        } else {
            requested.paths.iter().map(|path| path.trim_matches('/').to_owned()).collect()
        };
        let ignore = match requested.ignore {
            Some((text, _)) => Some(text),
            None if name == "context" => None,
            None => self.ignore_file(&directory).await?,
        };
        let exclude = ignore.map(|text| receive::patterns(&text)).unwrap_or_default();
        let work = self.directory(&directory, Selection { follow, exclude }, true, &size);
        let (id, title) = match name {
            "context" => ("context".to_owned(), "[internal] load build context".to_owned()),
            name => (format!("context {name}"), format!("[context {name}] load from client")),
        };
        self.internal((&id, &title), &size, work).await
    }
}

impl Client for Remote {
    fn texts(&self) -> BoxFuture<'_, Result<Texts, BuildError>> {
        Box::pin(async {
            let texts = self.read_texts().await?;
            *self.texts.lock() = Some(texts.clone());
            Ok(texts)
        })
    }

    fn files<'a>(&'a self, name: &'a str, requested: Wanted) -> BoxFuture<'a, Result<Arc<Context>, BuildError>> {
        Box::pin(self.read_files(name, requested))
    }

    fn secret<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, BuildError>> {
        Box::pin(async move {
            if !self.session.has("/moby.buildkit.secrets.v1.Secrets/GetSecret") {
                return Ok(None);
            }
            let request = GetSecretRequest { id: id.to_owned(), annotations: std::collections::HashMap::new() };
            match SecretsClient::new(self.session.channel.clone()).get_secret(request).await {
                Ok(response) => Ok(Some(response.into_inner().data)),
                Err(status) if status.code() == Code::NotFound => Ok(None),
                Err(status) => Err(failed(&format!("cannot read the secret `{id}`"), &status)),
            }
        })
    }

    fn has_agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<bool, BuildError>> {
        Box::pin(async move {
            if !self.session.has("/moby.sshforward.v1.SSH/CheckAgent") {
                return Ok(false);
            }
            let request = CheckAgentRequest { id: id.to_owned() };
            Ok(SshClient::new(self.session.channel.clone()).check_agent(request).await.is_ok())
        })
    }

    fn agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Agent, BuildError>> {
        Box::pin(async move {
            let (ours, theirs) = tokio::io::duplex(64 << 10);
            let (mut from_step, mut to_step) = tokio::io::split(ours);
            let (sender, receiver) = tokio::sync::mpsc::channel(8);
            stack_spawn::spawn(async move {
                let mut piece = vec![0; 32 << 10];
                while let Ok(count @ 1..) = from_step.read(&mut piece).await {
                    let data = piece.get(..count).unwrap_or_default().to_vec();
                    if sender.send(AgentBytes { data }).await.is_err() {
                        return;
                    }
                }
            });
            let mut request = Request::new(tokio_stream::wrappers::ReceiverStream::new(receiver));
            let name = id
                .parse()
                .map_err(|_| BuildError::Client { problem: format!("`{id}` is not a valid SSH agent id") })?;
            request.metadata_mut().insert("buildkit.ssh.id", name);
            let mut client = SshClient::new(self.session.channel.clone());
            stack_spawn::spawn(async move {
                // The client sends its response only after the build step has sent its first agent request.
                let mut responses = match client.forward_agent(request).await {
                    Ok(responses) => responses.into_inner(),
                    Err(status) => {
                        tracing::warn!(error = status.message(), "cannot reach the SSH agent of a build");
                        return;
                    }
                };
                while let Some(Ok(message)) = responses.next().await {
                    if to_step.write_all(&message.data).await.is_err() {
                        return;
                    }
                }
                // The step may have exited.
                let _ = to_step.shutdown().await;
            });
            Ok(Box::pin(theirs) as Agent)
        })
    }

    fn read_content<'a>(
        &'a self,
        store: &'a str,
        digest: &'a Digest,
        to: &'a mut (dyn Write + Send),
    ) -> BoxFuture<'a, Result<(), BuildError>> {
        Box::pin(content::read(&self.session, store, digest, to))
    }

    fn write_content<'a>(
        &'a self,
        store: &'a str,
        digest: &'a Digest,
        from: File,
    ) -> BoxFuture<'a, Result<(), BuildError>> {
        Box::pin(content::write(&self.session, store, digest, from))
    }

    fn credentials<'a>(&'a self, registry: &'a str) -> BoxFuture<'a, Option<Credentials>> {
        Box::pin(credentials(&self.session, registry))
    }
}

/// The client's credentials for a registry.
pub async fn credentials(session: &Session, registry: &str) -> Option<Credentials> {
    if !session.has("/moby.filesync.v1.Auth/Credentials") {
        return None;
    }
    let host = if registry == "docker.io" { DOCKER_HUB } else { registry }.to_owned();
    let response = AuthClient::new(session.channel.clone()).credentials(CredentialsRequest { host }).await;
    let found = response.ok()?.into_inner();
    if found.secret.is_empty() {
        return None;
    }
    // Without a username, the secret is an identity token.
    let username = Some(found.username).filter(|name| !name.is_empty());
    let username = username.unwrap_or_else(|| Credentials::IDENTITY_TOKEN.to_owned());
    Some(Credentials { username, password: found.secret })
}
