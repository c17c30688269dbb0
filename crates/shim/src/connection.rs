//! One connection to the shim's socket: requests and responses, or the streams of an attached client.
//!
//! A slow client uses at most a bounded buffer. When that is full, output stays in its pipe, and after [`STALL`] the
//! client is disconnected. The client of an exec is never disconnected: the command blocks instead.

use std::io::{self, IoSlice, IoSliceMut, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::cmsg_space;
use nix::poll::PollFlags;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, UnixAddr, recvmsg, sendmsg};
use stack_shim::log_record::Stream;
use stack_shim::protocol::{Attach, MAX_DESCRIPTORS, Request, Response, announced_length, encode};
use stack_shim::stream::{HEADER, MAX_PACKET, Packet, header, read_header};

/// High-water mark of a connection's buffer, at which output pauses.
const HIGH_WATER: usize = 256 * 1024;
/// Low-water mark, at which output resumes.
const LOW_WATER: usize = 128 * 1024;
/// How long a full connection may block the container before it is dropped.
pub const STALL: Duration = Duration::from_secs(2);
/// Timeout for flushing the remaining output after the container has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long output blocks on a connection whose buffer is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backpressure {
    /// Up to [`STALL`], so that one reader cannot block a container.
    Short,
    /// As long as the connection is open.
    Endless,
}

/// A message received on a connection.
pub enum Incoming {
    Request(Result<Request, String>),
    /// Data for stdin.
    Input(Vec<u8>),
    /// EOF on stdin.
    EndOfInput,
}

/// Never reused, unlike a file descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

impl ConnectionId {
    pub fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

pub struct Connection {
    pub id: ConnectionId,
    stream: UnixStream,
    received: Vec<u8>,
    /// File descriptors received with the data.
    descriptors: Vec<OwnedFd>,
    /// The client is waiting for the process to exit.
    pub waits: bool,
    attached: Option<Attached>,
}

struct Attached {
    wanted: Attach,
    backpressure: Backpressure,
    outgoing: Outgoing,
    /// When the buffer became full.
    stalled: Option<Instant>,
}

/// Bytes not yet written to the socket.
#[derive(Default)]
struct Outgoing {
    bytes: Vec<u8>,
    sent: usize,
}

impl Outgoing {
    fn len(&self) -> usize {
        self.bytes.len() - self.sent
    }

    /// Writes as much as the socket accepts. Returns false if the connection is broken.
    fn flush(&mut self, stream: &mut UnixStream) -> bool {
        while self.len() > 0 {
            match stream.write(&self.bytes[self.sent..]) {
                Ok(0) => return false,
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return false,
            }
        }
        if self.len() == 0 {
            *self = Self::default();
        } else if self.sent >= LOW_WATER {
            self.bytes.drain(..self.sent);
            self.sent = 0;
        }
        true
    }
}

impl Connection {
    /// Wraps a newly accepted connection.
    pub fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let id = ConnectionId::next();
        Ok(Self { id, stream, received: Vec::new(), descriptors: Vec::new(), waits: false, attached: None })
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// The events to poll for. `takes_input` is whether stdin has room.
    pub fn interest(&self, takes_input: bool) -> PollFlags {
        let mut flags = PollFlags::empty();
        let is_source = self.attached.as_ref().is_some_and(|attached| attached.wanted.input);
        flags.set(PollFlags::POLLIN, !is_source || takes_input);
        flags.set(PollFlags::POLLOUT, self.attached.as_ref().is_some_and(|attached| attached.outgoing.len() > 0));
        flags
    }

    /// Whether this connection is blocking output.
    pub fn is_full(&self) -> bool {
        self.attached.as_ref().is_some_and(|attached| attached.stalled.is_some())
    }

    /// The deadline for a full connection, if it has one.
    pub fn stalled_until(&self) -> Option<Instant> {
        let attached = self.attached.as_ref().filter(|attached| attached.backpressure == Backpressure::Short);
        attached.and_then(|attached| attached.stalled).map(|since| since + STALL)
    }

    /// Starts streaming output to this connection.
    pub fn attach(&mut self, requested: Attach, backpressure: Backpressure) {
        self.attached =
            Some(Attached { wanted: requested, backpressure, outgoing: Outgoing::default(), stalled: None });
    }

    /// Queues output if the client subscribed to the stream. Returns false if the connection is broken.
    pub fn give(&mut self, stream: Stream, output: &[u8]) -> bool {
        let Some(attached) = &mut self.attached else { return true };
        let (is_wanted, packet) = match stream {
            Stream::Stdout => (attached.wanted.output, Packet::Output),
            Stream::Stderr => (attached.wanted.error, Packet::Error),
        };
        if !is_wanted {
            return true;
        }
        for part in output.chunks(MAX_PACKET) {
            let Ok(header) = header(packet, part.len()) else { return false };
            attached.outgoing.bytes.extend_from_slice(&header);
            attached.outgoing.bytes.extend_from_slice(part);
        }
        self.flush()
    }

    /// Writes as much as the socket accepts. Returns false if the connection is broken.
    pub fn flush(&mut self) -> bool {
        let Some(attached) = &mut self.attached else { return true };
        let fine = attached.outgoing.flush(&mut self.stream);
        let kept = attached.outgoing.len();
        if kept >= HIGH_WATER {
            attached.stalled.get_or_insert_with(Instant::now);
        } else if kept <= LOW_WATER {
            attached.stalled = None;
        }
        fine
    }

    /// Flushes the remaining output after the process has exited.
    pub fn flush_remaining(&mut self) {
        let Some(attached) = &mut self.attached else { return };
        let began = Instant::now();
        // A client that does not read in time loses the rest.
        let _ = self.stream.set_nonblocking(false);
        let is_patient = attached.backpressure == Backpressure::Endless;
        while attached.outgoing.len() > 0 && (is_patient || began.elapsed() < FLUSH_TIMEOUT) {
            let _ = self.stream.set_write_timeout(Some(FLUSH_TIMEOUT));
            if !attached.outgoing.flush(&mut self.stream) {
                return;
            }
        }
    }

    /// Sends a response. Returns false if the connection is broken.
    pub fn respond(&mut self, response: &Response) -> bool {
        let Ok(frame) = encode(response) else { return false };
        // Responses are smaller than the socket buffer. A client that let it fill up is disconnected.
        self.stream.write_all(&frame).is_ok()
    }

    /// Sends a response with file descriptors. Returns false if the connection is broken.
    pub fn answer_with(&mut self, response: &Response, descriptors: &[OwnedFd]) -> bool {
        let Ok(frame) = encode(response) else { return false };
        let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&numbers)];
        let beside = if numbers.is_empty() { &[][..] } else { &rights[..] };
        let sent =
            sendmsg::<UnixAddr>(self.stream.as_raw_fd(), &[IoSlice::new(&frame)], beside, MsgFlags::empty(), None);
        // A frame this short is never partially sent.
        sent.is_ok_and(|length| length == frame.len())
    }

    /// Takes the file descriptors received since the last call.
    pub fn take_descriptors(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.descriptors)
    }

    fn read_with_descriptors(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut beside = cmsg_space!([RawFd; MAX_DESCRIPTORS]);
        let mut parts = [IoSliceMut::new(buffer)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<UnixAddr>(self.stream.as_raw_fd(), &mut parts, Some(&mut beside), flags)?;
        for control in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(numbers) = control {
                // SAFETY: the kernel just created these descriptors, and nothing else owns them.
                self.descriptors.extend(numbers.into_iter().map(|number| unsafe { OwnedFd::from_raw_fd(number) }));
            }
        }
        // If a client sends more descriptors than any frame carries, drop the oldest.
        let excess = self.descriptors.len().saturating_sub(MAX_DESCRIPTORS);
        self.descriptors.drain(..excess);
        Ok(message.bytes)
    }

    /// Reads up to `limit` available bytes. Returns false if the connection is closed.
    pub fn receive(&mut self, limit: usize) -> bool {
        let mut buffer = [0; 4096];
        let mut count = 0;
        while count < limit {
            match self.read_with_descriptors(&mut buffer) {
                Ok(0) => return false,
                Ok(length) => {
                    self.received.extend_from_slice(&buffer[..length]);
                    count += length;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return false,
            }
        }
        true
    }

    /// Parses the next received message. Returns `None` if it is incomplete, and an error if it violates the protocol.
    pub fn next(&mut self) -> io::Result<Option<Incoming>> {
        let unknown = || io::Error::from(io::ErrorKind::InvalidData);
        if self.attached.is_some() {
            let Some(prefix) = self.received.first_chunk::<HEADER>() else { return Ok(None) };
            let (packet, length) = read_header(*prefix)?;
            let Some(content) = self.received.get(HEADER..HEADER + length) else { return Ok(None) };
            let incoming = match packet {
                Packet::Input => Incoming::Input(content.to_vec()),
                Packet::EndOfInput => Incoming::EndOfInput,
                Packet::Output | Packet::Error => return Err(unknown()),
            };
            self.received.drain(..HEADER + length);
            return Ok(Some(incoming));
        }
        let Some(prefix) = self.received.first_chunk::<4>() else { return Ok(None) };
        // The engine's requests are small, so reject anything larger.
        let length = announced_length(*prefix).ok().filter(|&length| length <= 65_536).ok_or_else(unknown)?;
        let Some(body) = self.received.get(4..4 + length) else { return Ok(None) };
        let request = serde_json::from_slice(body).map_err(|error| error.to_string());
        self.received.drain(..4 + length);
        Ok(Some(Incoming::Request(request)))
    }

    /// Whether the client may send input.
    pub fn is_source(&self) -> bool {
        self.attached.as_ref().is_some_and(|attached| attached.wanted.input)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn attached(backpressure: Backpressure) -> (Connection, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(ours).unwrap();
        connection.attach(Attach { input: true, output: true, error: false, replay: false }, backpressure);
        (connection, theirs)
    }

    #[test]
    fn idle_client_fills_up_and_reading_client_gets_everything() {
        let (mut connection, mut reader) = attached(Backpressure::Short);
        let chunk = [b'x'; 16 * 1024];
        let mut given = 0usize;
        while connection.stalled_until().is_none() {
            assert!(connection.give(Stream::Stdout, &chunk));
            given += chunk.len();
            assert!(given < 8 << 20, "the buffer is bounded");
        }
        assert!(connection.give(Stream::Stderr, b"not wanted"));
        let taker = std::thread::spawn(move || {
            let mut taken = 0;
            while taken < given {
                let mut prefix = [0; HEADER];
                reader.read_exact(&mut prefix).unwrap();
                let (packet, length) = read_header(prefix).unwrap();
                assert_eq!(packet, Packet::Output);
                let mut content = vec![0; length];
                reader.read_exact(&mut content).unwrap();
                assert!(content.iter().all(|&byte| byte == b'x'));
                taken += length;
            }
            taken
        });
        connection.flush_remaining();
        assert!(connection.flush());
        assert_eq!(taker.join().unwrap(), given);
        assert!(connection.stalled_until().is_none());
    }

    #[test]
    fn exec_waits_for_its_client_while_it_is_connected() {
        let (mut connection, reader) = attached(Backpressure::Endless);
        while !connection.is_full() {
            assert!(connection.give(Stream::Stdout, &[b'x'; 16 * 1024]));
        }
        assert!(connection.stalled_until().is_none(), "nobody cuts it off");
        drop(reader);
        assert!(!connection.flush(), "it is gone");
        connection.flush_remaining();
    }

    #[test]
    fn input_packets_are_reassembled_from_any_split() {
        let (mut connection, mut writer) = attached(Backpressure::Short);
        let mut bytes = header(Packet::Input, 5).unwrap().to_vec();
        bytes.extend_from_slice(b"hello");
        bytes.extend_from_slice(&header(Packet::EndOfInput, 0).unwrap());
        let mut all = Vec::new();
        for byte in bytes {
            writer.write_all(&[byte]).unwrap();
            assert!(connection.receive(1 << 16));
            while let Some(incoming) = connection.next().unwrap() {
                match incoming {
                    Incoming::Input(input) => all.extend(input),
                    Incoming::EndOfInput => all.push(b'!'),
                    Incoming::Request(_) => panic!("it is attached"),
                }
            }
        }
        assert_eq!(all, b"hello!");
        writer.write_all(&header(Packet::Output, 0).unwrap()).unwrap();
        assert!(connection.receive(1 << 16) && connection.next().is_err());
        drop(writer);
        assert!(!connection.receive(1 << 16));
    }
}
