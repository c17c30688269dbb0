//! Supervises a process: holds its streams, writes its log, serves clients and records its exit.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use stack_shim::launch::OomCounter;
use stack_shim::log_record::Stream;
use stack_shim::protocol::{Attach, ExitRecord, Failure, Request, Response, State, TerminalSize, boot_time};

use crate::connection::{Backpressure, Connection, ConnectionId, Incoming};
use crate::lease::Lease;
use crate::log_writer::LogWriter;
use crate::pauses::Pauses;
use crate::syscalls;

/// Maximum buffered input. Beyond it, the sender blocks.
const INPUT_FULL: usize = 64 * 1024;
/// How long to wait for the start request.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Nanoseconds since the Unix epoch.
pub fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|since| u64::try_from(since.as_nanos()).ok())
        .unwrap_or(0)
}

/// The shim's ends of a process's streams.
#[derive(Default)]
pub struct HeldStreams {
    outputs: Vec<Output>,
    input: Option<Input>,
    terminal: Option<OwnedFd>,
}

struct Output {
    file: File,
    stream: Stream,
    pending: Vec<u8>,
}

struct Input {
    file: File,
    pending: Vec<u8>,
    ended: bool,
}

fn nonblocking(fd: OwnedFd) -> io::Result<File> {
    fcntl(fd.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(fd.into())
}

impl HeldStreams {
    /// Adds an output stream.
    pub fn add_output(&mut self, fd: OwnedFd, stream: Stream) -> io::Result<()> {
        self.outputs.push(Output { file: nonblocking(fd)?, stream, pending: Vec::new() });
        Ok(())
    }

    /// Sets the stdin pipe. The program sees no EOF while it is held.
    pub fn set_input(&mut self, fd: OwnedFd) -> io::Result<()> {
        self.input = Some(Input { file: nonblocking(fd)?, pending: Vec::new(), ended: false });
        Ok(())
    }

    /// Sets the PTY master, which carries the output and, if stdin is open, the input.
    pub fn set_terminal(&mut self, fd: OwnedFd, input: bool, size: Option<TerminalSize>) -> io::Result<()> {
        if let Some(size) = size {
            syscalls::set_terminal_size(fd.as_fd(), size.rows, size.columns)?;
        }
        if input {
            self.set_input(fd.try_clone()?)?;
        }
        self.terminal = Some(fd.try_clone()?);
        self.add_output(fd, Stream::Stdout)
    }
}

/// A process that a shim supervises.
pub trait Program {
    /// Starts the process. Returns its pid and streams if they were not known before.
    fn start(&mut self) -> Result<Option<(Pid, HeldStreams)>, Failure>;
    /// Whether to abandon the process if it is not started in time.
    fn is_abandonable(&self) -> bool;
}

/// Where and how the exit is recorded.
pub struct ExitRecording {
    /// The container's start count.
    pub attempt: u64,
    /// The path of the exit record.
    pub exit_file: PathBuf,
    /// Whether anything reads the exit record after a reboot.
    pub is_durable: bool,
    /// Counts OOM kills.
    pub oom: Option<OomCounter>,
}

/// How a process exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ended {
    code: i32,
    signal: Option<i32>,
}

/// A process and the clients connected to its shim.
pub struct Supervisor<P> {
    program: P,
    recorded: ExitRecording,
    listener: UnixListener,
    connections: Vec<Connection>,
    pid: Option<Pid>,
    asked_to_start: bool,
    held: HeldStreams,
    log: LogWriter,
    started_at: Option<u64>,
    failure: Option<Failure>,
    /// File descriptors held for the engine, so that they survive its restart.
    kept: Vec<OwnedFd>,
    pauses: Pauses,
    lease: Lease,
}

/// The owner of a polled file descriptor.
#[derive(Clone, Copy)]
enum PollSource {
    Signals,
    Listener,
    Output(usize),
    Input,
    Connection(usize),
}

impl<P: Program> Supervisor<P> {
    /// `pid` and `held` belong to a process that already exists and is waiting to start.
    pub fn new(
        program: P,
        recorded: ExitRecording,
        listener: UnixListener,
        log: LogWriter,
        made: Option<(Pid, HeldStreams)>,
    ) -> Self {
        let (pid, held) = made.map_or_else(|| (None, HeldStreams::default()), |(pid, held)| (Some(pid), held));
        Self {
            program,
            recorded,
            listener,
            connections: Vec::new(),
            pid,
            asked_to_start: false,
            held,
            log,
            started_at: None,
            failure: None,
            kept: Vec::new(),
            pauses: Pauses::default(),
            lease: Lease::default(),
        }
    }

    /// Serves clients until the process exits.
    pub fn serve(&mut self, signals: &SigSet) -> io::Result<Ended> {
        let signals = SignalFd::with_flags(signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let began = Instant::now();
        loop {
            let stalled = self.connections.iter().filter_map(Connection::stalled_until).min();
            let forgotten = (!self.asked_to_start && self.program.is_abandonable()).then(|| began + START_TIMEOUT);
            let lease = self.lease.next_check(boot_time()).map(|delay| Instant::now() + delay);
            let deadlines = [stalled, forgotten, self.pauses.next_deadline(), lease];
            let ready = self.wait(&signals, deadlines.into_iter().flatten().min())?;
            if forgotten.is_some_and(|until| Instant::now() >= until) {
                return Ok(Ended { code: 128, signal: None });
            }
            self.connections.retain(|connection| connection.stalled_until().is_none_or(|until| Instant::now() < until));
            let is_ready = |index: usize, which: fn(usize) -> PollSource| {
                ready.iter().any(|whose| match (*whose, which(index)) {
                    (PollSource::Output(one), PollSource::Output(other))
                    | (PollSource::Connection(one), PollSource::Connection(other)) => one == other,
                    _ => false,
                })
            };
            let outputs: Vec<bool> =
                (0..self.held.outputs.len()).map(|index| is_ready(index, PollSource::Output)).collect();
            let connections: Vec<bool> =
                (0..self.connections.len()).map(|index| is_ready(index, PollSource::Connection)).collect();
            self.serve_connections(&connections);
            let is_open = |id| self.connections.iter().any(|connection| connection.id == id);
            if let Some(freezer) = self.pauses.enforce(Instant::now(), is_open) {
                self.lease.thaw(freezer, boot_time());
            }
            // The start would wait for a frozen process.
            if self.started_at.is_some() {
                self.lease.enforce(boot_time());
            }
            self.read_outputs(&outputs);
            if ready.iter().any(|whose| matches!(whose, PollSource::Input)) {
                self.write_input();
            }
            if ready.iter().any(|whose| matches!(whose, PollSource::Listener)) {
                self.accept();
            }
            if self.pid.is_none() && self.failure.is_some() {
                return Ok(Ended { code: 128, signal: None });
            }
            if ready.iter().any(|whose| matches!(whose, PollSource::Signals)) {
                while let Ok(Some(_)) = signals.read_signal() {}
                if let Some(ended) = self.reap() {
                    return Ok(ended);
                }
            }
        }
    }

    /// Polls for events.
    fn wait(&self, signals: &SignalFd, until: Option<Instant>) -> io::Result<Vec<PollSource>> {
        let mut fds = vec![
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
        ];
        let mut whose = vec![PollSource::Signals, PollSource::Listener];
        // Backpressure: while any attached client's buffer is full, output stays in its pipe.
        if !self.connections.iter().any(Connection::is_full) {
            for (index, output) in self.held.outputs.iter().enumerate() {
                fds.push(PollFd::new(output.file.as_fd(), PollFlags::POLLIN));
                whose.push(PollSource::Output(index));
            }
        }
        let input = self.held.input.as_ref();
        if let Some(input) = input.filter(|input| !input.pending.is_empty()) {
            fds.push(PollFd::new(input.file.as_fd(), PollFlags::POLLOUT));
            whose.push(PollSource::Input);
        }
        let takes_input = input.is_none_or(|input| input.pending.len() < INPUT_FULL);
        for (index, connection) in self.connections.iter().enumerate() {
            let interest = connection.interest(takes_input);
            if !interest.is_empty() {
                fds.push(PollFd::new(connection.fd(), interest));
                whose.push(PollSource::Connection(index));
            }
        }
        let timeout = until.map_or(PollTimeout::NONE, |until| {
            // Round up, so that the deadline has passed when poll returns.
            let left = until.saturating_duration_since(Instant::now()).as_millis() + 1;
            u16::try_from(left).map_or(PollTimeout::from(u16::MAX), PollTimeout::from)
        });
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let ready = fds.iter().zip(whose).filter(|(fd, _)| fd.any().unwrap_or(true));
        Ok(ready.map(|(_, whose)| whose).collect())
    }

    /// Reads once from each ready stream, and drops streams at EOF.
    fn read_outputs(&mut self, ready: &[bool]) {
        let mut buffer = [0; 16 * 1024];
        let mut index = 0;
        let (log, connections) = (&mut self.log, &mut self.connections);
        self.held.outputs.retain_mut(|output| {
            let is_ready = ready.get(index).copied().unwrap_or(false);
            index += 1;
            if !is_ready {
                return true;
            }
            match output.file.read(&mut buffer) {
                Ok(length) if length > 0 => {
                    connections.retain_mut(|connection| connection.give(output.stream, &buffer[..length]));
                    output.pending.extend_from_slice(&buffer[..length]);
                    log.take(output.stream, &mut output.pending, false, now());
                    true
                }
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => true,
                // EOF; a PTY reports it as EIO.
                Ok(_) | Err(_) => {
                    log.take(output.stream, &mut output.pending, true, now());
                    false
                }
            }
        });
    }

    fn write_input(&mut self) {
        let Some(input) = &mut self.held.input else { return };
        let mut written = 0;
        let is_open = loop {
            match input.file.write(&input.pending[written..]) {
                Ok(0) => break true,
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break true,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The reader closed its end.
                Err(_) => break false,
            }
        };
        input.pending.drain(..written);
        if !is_open || (input.ended && input.pending.is_empty()) {
            self.held.input = None;
        }
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if let Ok(connection) = Connection::new(stream) {
                self.connections.push(connection);
            }
        }
    }

    fn serve_connections(&mut self, ready: &[bool]) {
        let mut connections = std::mem::take(&mut self.connections);
        let mut index = 0;
        connections.retain_mut(|connection| {
            let is_ready = ready.get(index).copied().unwrap_or(false);
            index += 1;
            !is_ready || (connection.flush() && self.serve_connection(connection))
        });
        self.connections = connections;
    }

    /// Handles a connection's requests or input. Returns false if it is closed.
    fn serve_connection(&mut self, connection: &mut Connection) -> bool {
        let has_room = self.held.input.as_ref().is_none_or(|input| input.pending.len() < INPUT_FULL);
        if connection.is_source() && !has_room {
            return true;
        }
        let is_open = connection.receive(INPUT_FULL);
        loop {
            match connection.next() {
                Ok(None) => return is_open,
                Err(_) => return false,
                Ok(Some(Incoming::Input(bytes))) => {
                    // Discard the input if stdin is not open.
                    if let Some(input) = self.held.input.as_mut().filter(|input| !input.ended) {
                        input.pending.extend(bytes);
                        self.write_input();
                    }
                }
                Ok(Some(Incoming::EndOfInput)) => {
                    // Keep a terminal open, since another client may attach.
                    if self.held.terminal.is_none()
                        && let Some(input) = &mut self.held.input
                    {
                        input.ended = true;
                        self.write_input();
                    }
                }
                Ok(Some(Incoming::Request(Ok(Request::Wait)))) => connection.waits = true,
                Ok(Some(Incoming::Request(Ok(Request::Attach(requested))))) => {
                    if !self.attach(connection, requested, Backpressure::Short) {
                        return false;
                    }
                }
                Ok(Some(Incoming::Request(Ok(Request::AttachPatiently(requested))))) => {
                    if !self.attach(connection, requested, Backpressure::Endless) {
                        return false;
                    }
                }
                Ok(Some(Incoming::Request(Ok(Request::Keep)))) => {
                    self.kept = connection.take_descriptors();
                    if !connection.respond(&Response::Done) {
                        return false;
                    }
                }
                Ok(Some(Incoming::Request(Ok(Request::Kept)))) => {
                    if !connection.answer_with(&Response::Kept { count: self.kept.len() }, &self.kept) {
                        return false;
                    }
                }
                Ok(Some(Incoming::Request(request))) => {
                    let response = match request {
                        Ok(request) => self.respond(connection.id, &request),
                        Err(reason) => Response::BadRequest { reason },
                    };
                    if !connection.respond(&response) {
                        return false;
                    }
                }
            }
        }
    }

    fn attach(&self, connection: &mut Connection, requested: Attach, backpressure: Backpressure) -> bool {
        if !connection.respond(&Response::Attached { at: now() }) {
            return false;
        }
        connection.attach(requested, backpressure);
        let under_way = self.held.outputs.iter().filter(|_| requested.replay);
        under_way.into_iter().all(|output| connection.give(output.stream, &output.pending))
    }

    fn state(&self) -> State {
        let pid = self.pid.map_or(0, Pid::as_raw);
        match self.started_at {
            Some(started_at) => State::Running { pid, started_at },
            None => State::Created { pid },
        }
    }

    fn respond(&mut self, connection: ConnectionId, request: &Request) -> Response {
        match request {
            // All of these requests except the first are handled earlier.
            Request::Describe
            | Request::Wait
            | Request::Attach(_)
            | Request::AttachPatiently(_)
            | Request::Keep
            | Request::Kept => Response::State(self.state()),
            Request::Signal { number } => {
                let Some(pid) = self.pid else { return Response::NotRunning };
                // The pid cannot be reused until we reap it. SAFETY: no pointers.
                if unsafe { libc::kill(pid.as_raw(), *number) } == 0 {
                    return Response::Done;
                }
                match io::Error::last_os_error() {
                    error if error.raw_os_error() == Some(libc::EINVAL) => {
                        Response::BadRequest { reason: format!("invalid signal {number}") }
                    }
                    _ => Response::NotRunning,
                }
            }
            Request::Resize(size) => match &self.held.terminal {
                // Clients send their terminal size without checking whether the process has a terminal.
                None => Response::Done,
                Some(terminal) => match syscalls::set_terminal_size(terminal.as_fd(), size.rows, size.columns) {
                    Ok(()) => Response::Done,
                    Err(error) => Response::BadRequest { reason: error.to_string() },
                },
            },
            Request::BeginPause { freezer, timeout_ms } => {
                self.pauses.begin(connection, freezer.clone(), *timeout_ms);
                Response::Done
            }
            Request::ExtendPause { timeout_ms } => {
                if self.pauses.extend(connection, *timeout_ms) {
                    Response::Done
                } else {
                    Response::PauseTimedOut
                }
            }
            Request::EndPause => {
                self.pauses.end(connection);
                Response::Done
            }
            Request::SetLease { freezer, until } => {
                self.lease.set(freezer.clone(), *until);
                self.lease.describe()
            }
            Request::Thaw { freezer } => {
                self.lease.thaw(freezer, boot_time());
                self.lease.describe()
            }
            Request::DescribeLease => self.lease.describe(),
            Request::Start if self.asked_to_start => Response::State(self.state()),
            Request::Start => self.start(),
        }
    }

    fn start(&mut self) -> Response {
        self.asked_to_start = true;
        match self.program.start() {
            Ok(made) => {
                if let Some((pid, held)) = made {
                    self.pid = Some(pid);
                    self.held = held;
                }
                self.started_at = Some(now());
                Response::State(self.state())
            }
            Err(failure) => {
                self.failure = Some(failure.clone());
                Response::Failed(failure)
            }
        }
    }

    fn reap(&self) -> Option<Ended> {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) if Some(pid) == self.pid => {
                    return Some(Ended { code, signal: None });
                }
                Ok(WaitStatus::Signaled(pid, signal, _)) if Some(pid) == self.pid => {
                    return Some(Ended { code: 128 + signal as i32, signal: Some(signal as i32) });
                }
                Ok(WaitStatus::StillAlive) | Err(nix::errno::Errno::ECHILD) => return None,
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Drains the remaining output, saves the exit status and notifies waiting clients.
    pub fn finish(mut self, ended: Ended) -> io::Result<()> {
        // All the container's processes are gone, so their output is already in the pipes. In the host's pid namespace,
        // other processes may keep writing, but that is not the container's output.
        for round in 0..64 {
            let outputs = &self.held.outputs;
            let ready: Vec<bool> = outputs.iter().map(|output| is_readable(output.file.as_fd())).collect();
            if round > 0 && !ready.contains(&true) {
                break;
            }
            self.read_outputs(&ready);
        }
        for output in &mut self.held.outputs {
            self.log.take(output.stream, &mut output.pending, true, now());
        }
        let log_bytes_lost = self.log.settle();
        let failure = self.failure.take();
        let record = ExitRecord {
            attempt: self.recorded.attempt,
            code: failure.as_ref().map_or(ended.code, |failure| failure.kind.exit_code()),
            signal: ended.signal,
            oom: self.recorded.oom.as_ref().is_some_and(was_oom_killed),
            started_at: self.started_at,
            finished_at: now(),
            failure,
            log_bytes_lost,
        };
        let written = write_record(&self.recorded, &record);
        self.accept();
        self.started_at.get_or_insert(record.finished_at);
        let all = vec![true; self.connections.len()];
        self.serve_connections(&all);
        for connection in self.connections.iter_mut().filter(|connection| connection.waits) {
            // A client that misses this reads the exit record instead.
            let _ = connection.respond(&Response::State(State::Exited(record.clone())));
        }
        for connection in &mut self.connections {
            connection.flush_remaining();
        }
        // Attached clients wait for the end of their streams.
        self.connections.clear();
        let file = written?;
        // Fsync after notifying, since a busy disk can be slow. A power loss that drops the record has also killed the
        // container.
        if self.recorded.is_durable {
            file.sync_all()?;
        }
        self.log.sync();
        Ok(())
    }
}

fn is_readable(fd: BorrowedFd<'_>) -> bool {
    let mut waited = [PollFd::new(fd, PollFlags::POLLIN)];
    matches!(poll(&mut waited, PollTimeout::ZERO), Ok(count) if count > 0)
}

fn was_oom_killed(counter: &OomCounter) -> bool {
    fs::read_to_string(&counter.path).is_ok_and(|text| {
        text.lines().any(|line| line.strip_prefix("oom_kill ").is_some_and(|count| count.trim() != "0"))
    })
}

/// Writes the exit record, replacing any existing one. The returned file is not fsynced yet.
pub fn write_record(recorded: &ExitRecording, record: &ExitRecord) -> io::Result<File> {
    stack_durable::Replacement::new(&recorded.exit_file, stack_durable::PUBLIC)?
        .with(&serde_json::to_vec(record)?)?
        .rename()
}
