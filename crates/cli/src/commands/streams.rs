//! Connects this command's stdio to a process in a task.

use std::io::{IsTerminal as _, Read as _};
use std::os::fd::AsFd;

use nix::sys::signal::Signal;
use nix::sys::termios::{self, SetArg, Termios};
use stack_api::client::Conversation;
use stack_api::tasks::detach_keys::DetachKeys;
use stack_api::tasks::frames::PIECE;
use stack_api::tasks::{Ended, Frame, WindowSize};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::Sender;

use crate::failure::{ExitCode, Failure, chain};
use crate::request::Session;

/// Signals forwarded to the process. Receiving the same one twice in a row exits this command.
const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT, Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2];

nix::ioctl_read_bad!(
    /// The size of a terminal.
    window_size,
    nix::libc::TIOCGWINSZ,
    nix::libc::winsize
);

/// The size of this command's terminal, if it has one.
pub fn terminal_size() -> Option<WindowSize> {
    use std::os::fd::AsRawFd as _;

    let mut size = nix::libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the descriptor is open, and the ioctl writes one struct of this type.
    unsafe { window_size(std::io::stdout().as_raw_fd(), &raw mut size) }
        // SAFETY: as above.
        .or_else(|_| unsafe { window_size(std::io::stdin().as_raw_fd(), &raw mut size) })
        .ok()
        .filter(|_| size.ws_row > 0 && size.ws_col > 0)
        .map(|_| WindowSize { rows: size.ws_row, columns: size.ws_col })
}

/// Which streams are connected, and how.
pub struct StreamOptions {
    /// Forward stdin.
    pub input: bool,
    /// The process has a TTY, so keystrokes are forwarded raw.
    pub tty: bool,
    /// The key sequence that detaches from the process.
    pub keys: Option<DetachKeys>,
    /// Forward signals to the process instead of exiting on them.
    pub signals: bool,
}

/// The original terminal settings, restored on drop.
struct Raw(Termios);

impl Raw {
    /// Puts the terminal into raw mode.
    fn set() -> std::io::Result<Self> {
        let stdin = std::io::stdin();
        let before = termios::tcgetattr(stdin.as_fd())?;
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(stdin.as_fd(), SetArg::TCSANOW, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // Fails only if the terminal is gone.
        let _ = termios::tcsetattr(std::io::stdin().as_fd(), SetArg::TCSANOW, &self.0);
    }
}

/// Rejects a TTY with stdin forwarding if stdin is not a terminal.
pub fn check_terminal(tty: bool, input: bool) -> Result<(), Failure> {
    if tty && input && !std::io::stdin().is_terminal() {
        let failure = Failure::new(ExitCode::Usage, "standard input is not a terminal, which `-t` requires");
        return Err(failure.with_hint("omit `-t`: `-i` alone forwards standard input"));
    }
    Ok(())
}

/// Exits with the remote process's exit code, which may be outside the range of [`ExitCode`].
pub fn exit(session: &Session, code: i32) -> ! {
    session.learn();
    std::process::exit(code)
}

/// Relays the streams until the process exits or the user detaches. Returns the exit code.
pub async fn connect(conversation: Conversation, requested: StreamOptions) -> Result<i32, Failure> {
    let Conversation { sender, mut reader } = conversation;
    let raw = if requested.tty && requested.input { Some(Raw::set()?) } else { None };
    let is_terminal = raw.is_some();
    if is_terminal {
        follow_size(sender.clone())?;
    }
    let signalled = follow_signals(sender.clone(), requested.signals && !is_terminal)?;
    if requested.input {
        // Use a plain thread: a runtime thread blocked on stdin would delay exit until the next keypress.
        let keys = requested.keys.filter(|_| is_terminal);
        std::thread::Builder::new().spawn(move || send_input(&sender, keys))?;
    }
    let (mut output, mut error) = (file(std::io::stdout())?, file(std::io::stderr())?);
    let receiving = async {
        loop {
            match reader.next().await {
                Ok(Some(Frame::Output(bytes))) => write(&mut output, &bytes).await?,
                Ok(Some(Frame::Error(bytes))) => write(&mut error, &bytes).await?,
                Ok(Some(Frame::End(content))) => {
                    return serde_json::from_slice::<Ended>(&content).map_err(|error| {
                        Failure::new(ExitCode::Failed, format!("cannot parse the final frame of the stream: {error}"))
                    });
                }
                Ok(Some(_)) => {}
                Ok(None) => return Err(Failure::new(ExitCode::Unreachable, "the controller closed the connection")),
                Err(error) => {
                    let message = format!("the connection to the controller was lost: {}", chain(&error));
                    let hint =
                        "the revocation or expiry of a credential also ends its streams: see `stack user whoami`";
                    return Err(Failure::new(ExitCode::Unreachable, message).with_hint(hint));
                }
            }
        }
    };
    let ended = tokio::select! {
        ended = receiving => ended,
        Ok(number) = signalled => return Ok(128 + number),
    };
    drop(raw);
    match ended {
        Ok(Ended { exit_code, error: None }) => Ok(exit_code.unwrap_or(0)),
        Ok(Ended { exit_code, error: Some(error) }) => {
            let failure = Failure::from(stack_api::ClientError::Refused(error));
            match exit_code {
                Some(code) => {
                    crate::output::failure(&failure);
                    Ok(code)
                }
                None => Err(failure),
            }
        }
        // The reader closed the pipe (`| head`).
        Err(failure) if failure.message.is_empty() => Ok(128 + Signal::SIGPIPE as i32),
        Err(failure) => Err(failure),
    }
}

/// Wraps a stdio stream as an async file. Blocking I/O runs on another thread.
fn file(stream: impl AsFd) -> std::io::Result<tokio::fs::File> {
    Ok(tokio::fs::File::from_std(stream.as_fd().try_clone_to_owned()?.into()))
}

async fn write(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), Failure> {
    let written = async {
        to.write_all(bytes).await?;
        to.flush().await
    };
    written.await.map_err(|error| match error.kind() {
        std::io::ErrorKind::BrokenPipe => Failure::new(ExitCode::Failed, ""),
        _ => Failure::new(ExitCode::Failed, format!("cannot print the output: {error}")),
    })
}

fn send_input(to: &Sender<Frame>, mut keys: Option<DetachKeys>) {
    let mut buffer = vec![0; PIECE];
    while let Ok(length @ 1..) = std::io::stdin().read(&mut buffer) {
        let (bytes, leaves) = match &mut keys {
            Some(keys) => keys.filter(&buffer[..length]),
            None => (buffer[..length].to_vec(), false),
        };
        let frame = (!bytes.is_empty()).then(|| Frame::Input(bytes.into()));
        for frame in frame.into_iter().chain(leaves.then_some(Frame::Detach)) {
            // The process has exited.
            if to.blocking_send(frame).is_err() {
                return;
            }
        }
    }
    let _ = to.blocking_send(Frame::EndOfInput);
}

fn follow_size(to: Sender<Frame>) -> Result<(), Failure> {
    let mut changes = signal(SignalKind::window_change())?;
    stack_spawn::spawn(async move {
        while changes.recv().await.is_some() {
            let Some(size) = terminal_size() else { continue };
            if to.send(Frame::Resize(size)).await.is_err() {
                return;
            }
        }
    });
    Ok(())
}

/// Handles incoming signals. The returned receiver yields a signal number when this command should exit.
fn follow_signals(to: Sender<Frame>, pass_on: bool) -> Result<tokio::sync::oneshot::Receiver<i32>, Failure> {
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    for which in FORWARDED_SIGNALS {
        let mut signals = signal(SignalKind::from_raw(which as i32))?;
        let sender = sender.clone();
        stack_spawn::spawn(async move {
            while signals.recv().await.is_some() && sender.send(which as i32).await.is_ok() {}
        });
    }
    let (end, ended) = tokio::sync::oneshot::channel();
    stack_spawn::spawn(async move {
        let mut receiver = receiver;
        let mut last = None;
        while let Some(number) = receiver.recv().await {
            let frame = u8::try_from(number).map(Frame::Signal);
            // The signal frame can get stuck behind input that the process has not read, so a repeated signal exits
            // this command instead.
            let is_sent = pass_on && last != Some(number) && frame.is_ok_and(|frame| to.try_send(frame).is_ok());
            if !is_sent {
                let _ = end.send(number);
                return;
            }
            last = Some(number);
        }
    });
    Ok(ended)
}
