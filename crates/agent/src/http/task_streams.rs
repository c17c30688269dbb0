//! Connects a client to a process: input, output, signals and terminal size, until either side ends. Nothing is
//! buffered here. A slow client applies backpressure to an exec, but is disconnected from a container.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use futures::StreamExt as _;
use serde::de::DeserializeOwned;
use stack_api::tasks::frames::PIECE;
use stack_api::tasks::{Ended, Frame, FrameReader, ReadFrameError, WindowSize};
use stack_api::{ErrorBody, ErrorCode};
use stack_engine::Engine;
use stack_engine::container::{AttachedInput, AttachedOutput, Attachment, ContainerId, ExecId, TerminalSize};
use stack_engine::logs::Source;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::error::Rejection;

/// Maximum number of frames queued for the connection.
const AHEAD: usize = 4;
/// How long a command may run after its client disconnects before it is killed.
const GRACE: Duration = Duration::from_secs(10);

/// Frames from the client.
pub(crate) type Incoming = FrameReader<BodyDataStream>;
/// Frames to the client.
pub(crate) type Outgoing = mpsc::Sender<Frame>;

/// Parses the client's request from the first frame of a body.
pub(crate) async fn begin<T: DeserializeOwned>(body: Body) -> Result<(T, Incoming), Rejection> {
    let reject = |reason: String| Rejection::new(ErrorCode::BadRequest, reason);
    let mut incoming = FrameReader::new(body.into_data_stream());
    match incoming.next().await {
        Ok(Some(Frame::Begin(content))) => {
            let desired =
                serde_json::from_slice(&content).map_err(|error| reject(format!("invalid first frame: {error}")))?;
            Ok((desired, incoming))
        }
        Ok(_) => Err(reject("the first frame is not a request".to_owned())),
        Err(error) => Err(Rejection::of(ErrorCode::BadRequest, &error)),
    }
}

/// A frame sender, and the response body that carries its frames.
pub(crate) fn outgoing() -> (Outgoing, Body) {
    let (sender, receiver) = mpsc::channel::<Frame>(AHEAD);
    let frames = futures::stream::unfold(receiver, async |mut receiver| Some((receiver.recv().await?, receiver)));
    (sender, Body::from_stream(frames.map(|frame| Ok::<Bytes, std::convert::Infallible>(frame.encode()))))
}

pub(crate) const fn terminal_size(size: WindowSize) -> TerminalSize {
    TerminalSize { rows: size.rows, columns: size.columns }
}

/// The process that a client is connected to.
#[derive(Debug, Clone)]
pub(crate) enum Process {
    /// An exec, which is terminated when its client disconnects.
    Command(ExecId),
    /// A container's first process, which outlives its clients.
    Container(ContainerId),
    /// The first process of a one-off container, which is terminated when its client disconnects.
    OneOff(ContainerId),
}

impl Process {
    pub(crate) async fn resize(&self, engine: &Engine, size: TerminalSize) {
        let failure = match self {
            Self::Command(id) => engine.execs().resize(id, size).await.err().map(|error| error.to_string()),
            Self::Container(id) | Self::OneOff(id) => {
                engine.streams().resize(id, size).await.err().map(|error| error.to_string())
            }
        };
        if let Some(failure) = failure {
            tracing::debug!(failure, "could not resize a terminal");
        }
    }

    async fn signal(&self, engine: &Engine, number: i32) {
        let failure = match self {
            Self::Command(id) => engine.execs().signal(id, number).await.err().map(|error| error.to_string()),
            Self::Container(id) | Self::OneOff(id) => {
                engine.kill(id, number).await.err().map(|error| error.to_string())
            }
        };
        if let Some(failure) = failure {
            tracing::debug!(failure, number, "could not deliver a signal");
        }
    }

    /// Waits for the exit. `None` if the exit code is unknown.
    async fn ended(&self, engine: &Engine) -> Option<i32> {
        match self {
            Self::Command(id) => engine.execs().wait(id).await.ok().flatten(),
            Self::Container(id) | Self::OneOff(id) => engine.wait(id).await.ok().map(|status| status.code),
        }
    }

    fn emit_detach_event(&self, engine: &Engine) {
        match self {
            Self::Command(id) => engine.execs().emit_detached(id),
            Self::Container(id) | Self::OneOff(id) => engine.streams().emit_detached(id),
        }
    }
}

/// How a session ends.
#[derive(Debug, PartialEq, Eq)]
enum Left {
    /// There is no more output.
    Finished,
    /// The client detached, leaving the process running.
    Detached,
    /// The client disconnected.
    Gone,
}

/// Relays the streams until the process exits or the client leaves.
pub(crate) async fn carry(
    engine: Engine,
    process: Process,
    attachment: Attachment,
    mut incoming: Incoming,
    outgoing: Outgoing,
) {
    let Attachment { input, output, .. } = attachment;
    let left = tokio::select! {
        left = carry_input(&engine, &process, &mut incoming, input) => left,
        // Detects a disconnect even while the process is not reading its input.
        () = outgoing.closed() => Left::Gone,
        left = carry_output(output, &outgoing) => left,
    };
    match left {
        Left::Finished => {
            let ended = tokio::select! {
                code = process.ended(&engine) => Ended { error: code.is_none().then(unknown), exit_code: code },
                () = outgoing.closed() => return end(&engine, &process).await,
            };
            // The client may be gone.
            let _ = outgoing.send(Frame::end(&ended)).await;
        }
        Left::Detached => {
            process.emit_detach_event(&engine);
            let _ = outgoing.send(Frame::end(&Ended::default())).await;
        }
        Left::Gone => end(&engine, &process).await,
    }
}

fn unknown() -> ErrorBody {
    ErrorBody::new(ErrorCode::Internal, "the process has exited with an unknown exit code")
}

/// Stops a process that is tied to a disconnected client.
async fn end(engine: &Engine, process: &Process) {
    match process {
        Process::Command(id) => {
            tracing::info!(exec = %id, "the client of an exec disconnected; stopping the command");
            process.signal(engine, nix::libc::SIGHUP).await;
            if tokio::time::timeout(GRACE, engine.execs().wait(id)).await.is_err() {
                process.signal(engine, nix::libc::SIGKILL).await;
            }
        }
        Process::OneOff(id) => {
            tracing::info!(container = %id, "the client of a container disconnected; stopping the container");
            if let Err(error) = engine.stop(id, None).await {
                tracing::warn!(container = %id, error = stack_faults::full_text(&error), "could not stop a container");
            }
        }
        Process::Container(_) => {}
    }
}

async fn carry_input(engine: &Engine, process: &Process, incoming: &mut Incoming, mut input: AttachedInput) -> Left {
    // A container's stdin stays open for its next client.
    let ends = !matches!(process, Process::Container(_));
    loop {
        let frame = match incoming.next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Left::Gone,
            Err(error) => {
                if let ReadFrameError::Frame(error) = error {
                    tracing::warn!(error = stack_faults::full_text(&error), "a client violated the protocol");
                }
                return Left::Gone;
            }
        };
        match frame {
            // A process without an open stdin may still produce output.
            Frame::Input(bytes) => drop(input.write(&bytes).await),
            Frame::EndOfInput if ends => drop(input.end().await),
            Frame::EndOfInput => {}
            Frame::Resize(size) => process.resize(engine, terminal_size(size)).await,
            Frame::Signal(number) => process.signal(engine, number.into()).await,
            Frame::Detach => return Left::Detached,
            Frame::Begin(_) | Frame::Output(_) | Frame::Error(_) | Frame::End(_) => return Left::Gone,
        }
    }
}

async fn carry_output(mut output: AttachedOutput, outgoing: &Outgoing) -> Left {
    loop {
        let chunk = match output.next().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return Left::Finished,
            Err(error) => {
                tracing::debug!(%error, "the I/O streams of a process failed");
                return Left::Finished;
            }
        };
        let frame = match chunk.source {
            Source::Stdout => Frame::Output(chunk.bytes),
            Source::Stderr => Frame::Error(chunk.bytes),
        };
        if outgoing.send(frame).await.is_err() {
            return Left::Gone;
        }
    }
}

/// Relays a client's connection to a port until both directions are closed or one side is gone.
pub(crate) async fn relay(connection: TcpStream, mut incoming: Incoming, outgoing: Outgoing) {
    let (from, mut to) = connection.into_split();
    let sending = async {
        loop {
            match incoming.next().await {
                Ok(Some(Frame::Input(bytes))) => to.write_all(&bytes).await?,
                Ok(Some(Frame::EndOfInput)) => return to.shutdown().await,
                _ => return Err(std::io::ErrorKind::ConnectionAborted.into()),
            }
        }
    };
    let receiving = async {
        loop {
            // Wait before allocating, so that an idle connection needs no buffer.
            from.readable().await?;
            let mut buffer = Vec::with_capacity(PIECE);
            let frame = match from.try_read_buf(&mut buffer) {
                Ok(0) => Frame::EndOfInput,
                Ok(_) => Frame::Output(buffer.into()),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error),
            };
            let is_end = frame == Frame::EndOfInput;
            outgoing.send(frame).await.map_err(|_| std::io::ErrorKind::ConnectionAborted)?;
            if is_end {
                return Ok(());
            }
        }
    };
    let carried = tokio::select! {
        carried = async { tokio::try_join!(sending, receiving) } => carried,
        () = outgoing.closed() => return,
    };
    let error =
        carried.err().map(|error| ErrorBody::new(ErrorCode::Upstream, format!("the connection was lost: {error}")));
    // The client may be gone.
    let _ = outgoing.send(Frame::end(&Ended { exit_code: None, error })).await;
}
