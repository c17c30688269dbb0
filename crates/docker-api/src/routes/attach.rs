//! `/containers/{id}/attach`, over an upgraded connection or WebSocket, and `/containers/{id}/resize`.

use std::io;
use std::time::Duration;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures::{SinkExt as _, StreamExt as _};
use stack_engine::Engine;
use stack_engine::container::{
    Attach, AttachedInput, AttachedOutput, Attachment, Container, ContainerState, ExecId, TerminalSize,
};
use stack_engine::logs::{LogQuery, Source};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::Name;
use super::hijack::{Hijack, take_rest};
use crate::Daemon;
use crate::decode::{DecodeError, Parameters};
use crate::detach::DetachKeys;
use crate::error::ApiError;
use crate::frame::{Channel, Framing, frame};
use crate::version::ApiVersion;

/// A client that reads nothing for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for a process to exit after its streams have closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The client's attach options.
struct AttachRequest {
    logs: bool,
    stream: bool,
    wanted: Attach,
    keys: DetachKeys,
}

impl AttachRequest {
    fn decode(parameters: &Parameters, container: &Container) -> Result<Self, ApiError> {
        let logs = parameters.flag("logs");
        let requested = Attach {
            input: parameters.flag("stdin") && container.config.stdin_open,
            output: parameters.flag("stdout"),
            error: parameters.flag("stderr"),
            replay: logs,
        };
        let keys = DetachKeys::decode(parameters.text("detachKeys").unwrap_or_default())?;
        Ok(Self { logs, stream: parameters.flag("stream"), wanted: requested, keys })
    }
}

/// How a client's input is handled.
pub(super) struct InputRules {
    /// Whether the input is forwarded to the process.
    pub wanted: bool,
    /// Whether EOF from the client closes the process's stdin.
    pub ends: bool,
    /// The detach keys, if there is a TTY.
    pub keys: Option<DetachKeys>,
}

/// How an attach session ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AttachEnd {
    /// The process exited or the client disconnected.
    Ended,
    /// The client pressed its detach keys.
    Detached,
}

/// Proxies the streams until the process exits or the client leaves. Clients request the exit status as soon as they
/// see EOF, so EOF is delayed until `ended` completes.
pub(super) async fn carry(
    mut reader: impl AsyncRead + Send + Unpin + 'static,
    mut writer: impl AsyncWrite + Unpin,
    attachment: Attachment,
    framing: Framing,
    rules: InputRules,
    ended: impl Future<Output = ()>,
) -> AttachEnd {
    let Attachment { input, output, .. } = attachment;
    let left = tokio::select! {
        left = carry_input(&mut reader, input, rules) => left,
        result = carry_output(output, &mut writer, framing) => {
            if let Err(error) = result {
                tracing::debug!(%error, "a client's attach streams failed");
            }
            AttachEnd::Ended
        }
    };
    // A process whose streams were closed may keep running, so do not wait forever.
    if left == AttachEnd::Ended && tokio::time::timeout(EXIT_TIMEOUT, ended).await.is_err() {
        tracing::debug!("a process closed its streams before exiting");
    }
    // The client may have disconnected.
    let _ = writer.shutdown().await;
    take_rest(reader);
    left
}

/// Waits until a container has exited or been removed.
async fn container_ended(engine: &Engine, container: &Container) {
    // A removed container has also exited.
    let _ = engine.wait(&container.id).await;
}

async fn carry_output(
    mut output: AttachedOutput,
    writer: &mut (impl AsyncWrite + Unpin),
    framing: Framing,
) -> io::Result<()> {
    while let Some(chunk) = output.next().await? {
        let channel = match chunk.source {
            Source::Stdout => Channel::Output,
            Source::Stderr => Channel::Error,
        };
        write(writer, &frame(framing, channel, &[&chunk.bytes])).await?;
    }
    Ok(())
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let written = tokio::time::timeout(WRITE_TIMEOUT, async {
        writer.write_all(bytes).await?;
        writer.flush().await
    });
    written.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Forwards the client's input. Returns when the client sends the detach keys or closes its side of the connection,
/// unless the close only signals EOF on stdin.
async fn carry_input(
    reader: &mut (impl AsyncRead + Unpin),
    mut input: AttachedInput,
    mut rules: InputRules,
) -> AttachEnd {
    let mut buffer = vec![0; 32 * 1024];
    loop {
        match reader.read(&mut buffer).await {
            Ok(0) => break,
            Err(error) => {
                tracing::debug!(%error, "a client disconnected");
                if rules.wanted && rules.ends {
                    // Close stdin, so that the process does not wait for a disconnected client.
                    let _ = input.end().await;
                }
                return AttachEnd::Ended;
            }
            Ok(_) if !rules.wanted => {}
            Ok(length) => {
                let (passed, detached) = match &mut rules.keys {
                    Some(keys) => keys.pass(&buffer[..length]),
                    None => (buffer[..length].to_vec(), false),
                };
                if input.write(&passed).await.is_err() {
                    // The process closed its stdin, but its output is still needed.
                    rules.wanted = false;
                }
                if detached {
                    return AttachEnd::Detached;
                }
            }
        }
    }
    if rules.wanted && rules.ends {
        // The process may have exited.
        let _ = input.end().await;
    } else if rules.wanted {
        return AttachEnd::Ended;
    }
    // Keep forwarding the output.
    std::future::pending().await
}

/// Replays the log up to `at`.
async fn write_log(
    engine: &Engine,
    container: &Container,
    at: Option<u64>,
    requested: Attach,
    framing: Framing,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let logging = &container.config.logging;
    if logging.driver.as_deref() == Some("none") || !logging.is_readable() {
        return Ok(());
    }
    let mut records = engine.logs(&container.id, LogQuery { until: at, ..LogQuery::default() });
    while let Some(record) = records.next().await {
        let record = record.map_err(io::Error::other)?;
        let (is_wanted, channel) = match record.source {
            Source::Stdout => (requested.output, Channel::Output),
            Source::Stderr => (requested.error, Channel::Error),
        };
        if is_wanted {
            write(writer, &frame(framing, channel, &[&record.output])).await?;
        }
    }
    Ok(())
}

/// `POST /containers/{id}/attach`.
pub async fn attach(
    State(daemon): State<Daemon>,
    Extension(version): Extension<ApiVersion>,
    Name(name): Name,
    parameters: Parameters,
    mut request: Request,
) -> Result<Response, ApiError> {
    let container = daemon.container(&name)?;
    let asked = AttachRequest::decode(&parameters, &container)?;
    let tty = container.config.tty;
    let framing = if tty { Framing::Raw } else { Framing::Multiplexed };
    let attachment =
        if asked.stream { Some(daemon.engine.streams().attach(&container.id, asked.wanted).await?) } else { None };
    let hijack = Hijack::of(&mut request);
    let rules = InputRules {
        // A client can send input only on a hijacked connection.
        wanted: asked.wanted.input && hijack.has_connection(),
        ends: container.config.stdin_once && !tty,
        keys: tty.then_some(asked.keys),
    };
    let engine = daemon.engine.clone();
    Ok(hijack.serve(framing, version, move |reader, mut writer| {
        Box::pin(async move {
            if asked.logs {
                let at = attachment.as_ref().and_then(|attachment| attachment.at);
                let written = write_log(&engine, &container, at, asked.wanted, framing, &mut writer).await;
                if let Err(error) = written {
                    tracing::debug!(%error, "could not replay a log to its end");
                    return;
                }
            }
            match attachment {
                Some(attachment) => {
                    let ended = container_ended(&engine, &container);
                    if carry(reader, writer, attachment, framing, rules, ended).await == AttachEnd::Detached {
                        engine.streams().emit_detached(&container.id);
                    }
                }
                None => {
                    // The client may have disconnected.
                    let _ = writer.shutdown().await;
                }
            }
        })
    }))
}

/// `GET /containers/{id}/attach/ws`: binary messages in both directions, with all streams merged.
pub async fn attach_socket(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let upgrade = upgrade.map_err(|rejected| ApiError::WebSocket { problem: rejected.body_text() })?;
    let container = daemon.container(&name)?;
    let asked = AttachRequest::decode(&parameters, &container)?;
    let attachment =
        if asked.stream { Some(daemon.engine.streams().attach(&container.id, asked.wanted).await?) } else { None };
    let tty = container.config.tty;
    let rules = InputRules {
        wanted: asked.wanted.input,
        ends: container.config.stdin_once && !tty,
        keys: tty.then(|| asked.keys.clone()),
    };
    let engine = daemon.engine.clone();
    Ok(upgrade.on_upgrade(move |socket| async move {
        // Reuse the regular stream handling, and translate to WebSocket messages at the edge.
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        let (reader, mut writer) = tokio::io::split(ours);
        let messages = stack_spawn::spawn(carry_messages(socket, theirs));
        let mut left = AttachEnd::Ended;
        let at = attachment.as_ref().and_then(|attachment| attachment.at);
        let logged = if asked.logs {
            write_log(&engine, &container, at, asked.wanted, Framing::Raw, &mut writer).await.is_ok()
        } else {
            true
        };
        if let Some(attachment) = attachment.filter(|_| logged) {
            let ended = container_ended(&engine, &container);
            left = carry(reader, writer, attachment, Framing::Raw, rules, ended).await;
        } else {
            let _ = writer.shutdown().await;
        }
        if left == AttachEnd::Detached {
            engine.streams().emit_detached(&container.id);
        }
        if let Err(error) = messages.await {
            tracing::debug!(%error, "a client's WebSocket failed");
        }
    }))
}

/// Converts between bytes and messages until either side closes.
async fn carry_messages(socket: WebSocket, streams: tokio::io::DuplexStream) {
    let (mut to, mut from) = socket.split();
    let (mut reader, mut writer) = tokio::io::split(streams);
    let incoming = async {
        while let Some(Ok(message)) = from.next().await {
            let bytes = match message {
                Message::Binary(bytes) => bytes,
                Message::Text(text) => Bytes::from(text),
                Message::Close(_) => break,
                Message::Ping(_) | Message::Pong(_) => continue,
            };
            if writer.write_all(&bytes).await.is_err() {
                break;
            }
        }
        // The reader may already be gone.
        let _ = writer.shutdown().await;
        std::future::pending::<()>().await;
    };
    let outgoing = async {
        let mut buffer = vec![0; 32 * 1024];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            let message = Message::Binary(Bytes::copy_from_slice(&buffer[..length]));
            match tokio::time::timeout(WRITE_TIMEOUT, to.send(message)).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
        // The client may have disconnected.
        let _ = to.send(Message::Close(None)).await;
    };
    tokio::select! {
        () = incoming => {}
        () = outgoing => {}
    }
}

/// The parameters `h` and `w`.
pub(super) fn size(parameters: &Parameters) -> Result<TerminalSize, ApiError> {
    let side = |name: &str, side: &'static str| {
        let text = parameters.text(name).unwrap_or_default();
        match text.parse::<u32>() {
            // Clamp to the kernel's maximum.
            Ok(number) => Ok(u16::try_from(number).unwrap_or(u16::MAX)),
            Err(_) => Err(DecodeError::Size { side, value: text.chars().take(80).collect() }),
        }
    };
    Ok(TerminalSize { rows: side("h", "height")?, columns: side("w", "width")? })
}

/// `POST /containers/{id}/resize`.
pub async fn resize(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let size = size(&parameters)?;
    let container = daemon.container(&name)?;
    if !matches!(container.state, ContainerState::Running { .. }) {
        return Err(ApiError::NotRunning { name: container.id.to_string() });
    }
    daemon.engine.streams().resize(&container.id, size).await?;
    Ok(StatusCode::OK)
}

/// Parses the exec id in a path.
pub(super) fn exec_id(text: &str) -> Result<ExecId, ApiError> {
    text.parse().map_err(|_| ApiError::NoSuchExec { id: text.chars().take(80).collect() })
}
