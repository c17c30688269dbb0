//! The process that serves an image to its loop device, and decides when a flush is complete.
//!
//! Once the replica of an epoch has caught up, every flush waits for it until the daemon names another epoch, or none. The daemon does
//! that only after the cluster has recorded it. A new process cannot know how far its predecessor was, so it waits from the start.

use std::collections::VecDeque;
use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::bitmap::Bitmap;
use crate::control::{self, Mode, Request, Status};
use crate::disk::Disk;
use crate::fuse::{BUFFER_BYTES, Client, Operation};
use crate::session::{Failure, Progress, Session};

const TICK_MILLISECONDS: u8 = 250;
/// A replica that is still catching up may hold up writes for this long.
const MAX_BLOCKED: Duration = Duration::from_secs(3);
/// A new connection is then more promising.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// For flushes that wait while no daemon asks. A daemon cannot exit while one of its threads waits for the volume, and only its
/// successor could end that wait.
const MAX_ORPHANED: Duration = Duration::from_secs(20);

struct PendingFlush {
    id: u64,
    number: u64,
    since: Instant,
}

pub(crate) struct Primary<C> {
    client: C,
    disk: Disk,
    bitmap: Bitmap,
    /// `None` until the daemon has named one.
    epoch: Option<Option<u64>>,
    must_wait: bool,
    /// Set while flushes must wait for a replica that has not caught up.
    incomplete_since: Option<Instant>,
    session: Option<Session>,
    has_written: bool,
    flushes: u64,
    pending: VecDeque<PendingFlush>,
    progress: Progress,
    failure: Option<String>,
    read_buffer: Vec<u8>,
    last_order: Instant,
}

impl<C: Client> Primary<C> {
    pub(crate) fn open(directory: &Path, disk: Disk, client: C) -> io::Result<Self> {
        Ok(Self {
            client,
            bitmap: Bitmap::open(directory, disk.size)?,
            disk,
            epoch: None,
            must_wait: true,
            incomplete_since: Some(Instant::now()),
            session: None,
            has_written: false,
            flushes: 0,
            pending: VecDeque::new(),
            progress: Progress::default(),
            failure: None,
            read_buffer: Vec::new(),
            last_order: Instant::now(),
        })
    }

    /// Returns when the device is released. After an error of the disk, the page cache no longer tells what is stored.
    pub(crate) fn run(mut self, control: &UnixDatagram) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let [has_request, has_order, has_response] = self.poll(control)?;
            if has_response && let Some(session) = &mut self.session {
                let result = session.receive((&self.disk, &mut self.bitmap), self.must_wait, &mut self.progress);
                self.check(result)?;
            }
            if has_order {
                self.last_order = Instant::now();
                control::serve(control, |request, stream| self.obey(request, stream));
            }
            if has_request {
                match self.client.next(&mut buffer) {
                    Ok(Some((id, operation))) => self.execute(id, operation)?,
                    Ok(None) => {}
                    Err(error) if error.kind() == io::ErrorKind::NotConnected => return self.disk.file.sync_data(),
                    Err(error) => return Err(error),
                }
            }
            self.advance()?;
            self.complete_flushes()?;
            if self.pending.front().is_some_and(|flush| flush.since.max(self.last_order).elapsed() > MAX_ORPHANED) {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "neither the replica nor stackd has responded"));
            }
        }
    }

    fn poll(&self, control: &UnixDatagram) -> io::Result<[bool; 3]> {
        let input = |is_wanted: bool| if is_wanted { PollFlags::POLLIN } else { PollFlags::empty() };
        let device = PollFd::new(self.client.as_fd(), input(!self.session.as_ref().is_some_and(Session::is_full)));
        let link = self.session.as_ref().map_or(PollFd::new(control.as_fd(), input(false)), |session| {
            let output = if session.has_backlog() { PollFlags::POLLOUT } else { PollFlags::empty() };
            PollFd::new(session.stream.as_fd(), PollFlags::POLLIN | output)
        });
        let mut polled = [device, PollFd::new(control.as_fd(), PollFlags::POLLIN), link];
        let has_deadline = self.session.is_some() || !self.pending.is_empty();
        let timeout = if has_deadline { PollTimeout::from(TICK_MILLISECONDS) } else { PollTimeout::NONE };
        match poll(&mut polled, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(polled.map(|one| one.any().unwrap_or(true))),
            Err(error) => Err(error.into()),
        }
    }

    fn execute(&mut self, id: u64, operation: Operation<'_>) -> io::Result<()> {
        match operation {
            Operation::Read { offset, length } => {
                self.read_buffer.resize(length.max(self.read_buffer.len()), 0);
                // udev probes the end of the device.
                let stored = self.disk.size.saturating_sub(offset).min(length as u64) as usize;
                self.read_buffer[stored..length].fill(0);
                match self.disk.file.read_exact_at(&mut self.read_buffer[..stored], offset) {
                    Ok(()) => self.client.complete(id, &self.read_buffer[..length]),
                    Err(_) => self.client.reject(id, libc::EIO),
                }
            }
            Operation::Write { offset, bytes } if self.disk.check_range(offset, bytes.len()).is_err() => {
                self.client.reject(id, libc::ENOSPC)
            }
            Operation::Write { offset, bytes } => {
                self.has_written = true;
                self.bitmap.mark(offset, bytes.len())?;
                self.disk.write(offset, bytes)?;
                self.client.complete_write(id, bytes.len())?;
                let result = self.session.as_mut().map_or(Ok(()), |session| session.write(offset, bytes));
                self.check(result)
            }
            // The kernel flushes while it attaches a loop device, and holds a lock that other users of loop devices need.
            Operation::Flush if !self.has_written => self.client.complete(id, &[]),
            Operation::Flush => {
                self.flushes += 1;
                self.pending.push_back(PendingFlush { id, number: self.flushes, since: Instant::now() });
                // Both disks work at the same time.
                let result = self.session.as_mut().map_or(Ok(()), |session| session.flush(self.flushes));
                self.check(result)?;
                self.disk.file.sync_data()
            }
        }
    }

    fn advance(&mut self) -> io::Result<()> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let limit = if session.is_full() && !self.must_wait { MAX_BLOCKED } else { MAX_SILENCE };
        let result = if session.silence() > limit {
            Err(Failure::Link(io::Error::new(io::ErrorKind::TimedOut, "the replica does not respond")))
        } else {
            session.advance(&mut self.bitmap, self.flushes)
        };
        self.must_wait |= session.is_streaming();
        if session.is_complete {
            (self.incomplete_since, self.failure) = (None, None);
        } else if self.must_wait {
            self.incomplete_since.get_or_insert_with(Instant::now);
        }
        self.check(result)
    }

    /// The one place where a flush of writes succeeds.
    fn complete_flushes(&mut self) -> io::Result<()> {
        let (must_wait, flushed) = (self.must_wait, self.progress.flushed);
        while let Some(flush) = self.pending.pop_front_if(|flush| !must_wait || flush.number <= flushed) {
            if flush.number > flushed {
                self.bitmap.diverge()?;
            }
            self.client.complete(flush.id, &[])?;
        }
        Ok(())
    }

    fn check(&mut self, result: Result<(), Failure>) -> io::Result<()> {
        match result {
            Ok(()) => {}
            Err(Failure::Disk(error)) => return Err(error),
            Err(Failure::Link(error)) => {
                self.failure = Some(error.to_string());
                self.replace_session(None);
            }
        }
        Ok(())
    }

    fn replace_session(&mut self, session: Option<Session>) {
        self.session = session;
        self.incomplete_since = self.must_wait.then(|| self.incomplete_since.unwrap_or_else(Instant::now));
    }

    fn obey(&mut self, request: Request, stream: Option<TcpStream>) -> Status {
        match (request, stream) {
            (Request::SetEpoch(epoch), _) if self.epoch != Some(epoch) => {
                self.must_wait = self.epoch.replace(epoch).is_none() && epoch.is_some();
                self.replace_session(None);
            }
            (Request::Connect { epoch, keys }, Some(stream)) if self.epoch == Some(Some(epoch)) => {
                let session = Session::new(stream, &keys).inspect_err(|error| self.failure = Some(error.to_string()));
                self.replace_session(session.ok());
            }
            (Request::Status | Request::SetEpoch(_) | Request::Connect { .. }, _) => {}
        }
        let silence = self.session.as_ref().filter(|_| self.must_wait).map(Session::silence);
        let waits = [self.incomplete_since, self.pending.front().filter(|_| self.must_wait).map(|flush| flush.since)];
        Status {
            epoch: self.epoch.flatten(),
            mode: match (self.must_wait, self.incomplete_since) {
                (false, _) => Mode::Alone,
                (true, Some(_)) => Mode::Waiting,
                (true, None) => Mode::Mirrored,
            },
            is_connected: self.session.is_some(),
            stalled_for: waits
                .into_iter()
                .flatten()
                .map(|since| since.elapsed())
                .chain(silence)
                .max()
                .unwrap_or_default(),
            size: self.disk.size,
            lineage: self.bitmap.lineage(),
            resent_bytes: self.progress.resent_bytes,
            failure: self.failure.clone(),
        }
    }
}
