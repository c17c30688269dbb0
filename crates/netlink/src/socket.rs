//! A netlink socket, with request and response handling.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;
use zeroize::Zeroize;

use crate::error::Error;
use crate::message::{self, Message, Received, flag};
use crate::namespace::within;

/// Message types common to all protocols (linux/netlink.h).
const ERROR: u16 = 2;
const DONE: u16 = 3;
/// The dump was interrupted by a concurrent change.
const INTERRUPTED: u16 = 0x10;
/// The attribute type of an error's message, and the offset of the attributes after the error number and the request
/// header.
const REASON: u16 = 1;
const AFTER_REQUEST: usize = 20;

/// The receive buffer size: twice the largest datagram that the kernel sends.
const BUFFER: usize = 64 * 1024;
/// Receive timeout. The kernel responds before the send returns, so this only guards against a response that never
/// comes.
const TIMEOUT: i64 = 30;
/// Attempts to get an uninterrupted dump.
const ATTEMPTS: usize = 8;

/// Enables a netlink socket option.
fn enable_option(socket: &OwnedFd, option: libc::c_int) -> Result<(), Error> {
    let on: libc::c_int = 1;
    let length = libc::socklen_t::try_from(size_of_val(&on)).unwrap_or_default();
    // SAFETY: the option takes an integer, which outlives the call.
    let set = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_NETLINK, option, std::ptr::from_ref(&on).cast(), length)
    };
    Ok(Errno::result(set).map(drop)?)
}

/// A socket for one netlink protocol.
#[derive(Debug)]
pub struct Socket {
    descriptor: OwnedFd,
    /// The last sequence number. The lock also gives exclusive use of the socket.
    last: Mutex<u32>,
}

impl Socket {
    /// Opens a socket in `netns`, or in the calling thread's namespace if `None`.
    pub fn open(protocol: SockProtocol, netns: Option<BorrowedFd<'_>>) -> Result<Self, Error> {
        let open = || socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol);
        let descriptor = match netns {
            Some(netns) => within(netns, || Ok(open()?))?,
            None => open()?,
        };
        // Errors should include the kernel's message but not echo the whole request.
        enable_option(&descriptor, libc::NETLINK_EXT_ACK)?;
        enable_option(&descriptor, libc::NETLINK_CAP_ACK)?;
        setsockopt(&descriptor, sockopt::ReceiveTimeout, &TimeVal::new(TIMEOUT, 0))?;
        Ok(Self { descriptor, last: Mutex::new(0) })
    }

    fn lock(&self) -> MutexGuard<'_, u32> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, bytes: &[u8]) -> Result<(), Error> {
        send_on(self.as_fd(), bytes)
    }

    /// Passes received messages to `take` until it reports completion. Returns `false` if a non-blocking receive runs
    /// out of messages first.
    fn receive(&self, flags: MsgFlags, take: &mut dyn FnMut(Received<'_>) -> bool) -> Result<bool, Error> {
        let mut buffer = vec![0; BUFFER];
        loop {
            // With `MSG_TRUNC`, the result is the full length of the datagram.
            let length = match recv(self.descriptor.as_raw_fd(), &mut buffer, flags | MsgFlags::MSG_TRUNC) {
                Ok(length) => length,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) if flags.contains(MsgFlags::MSG_DONTWAIT) => return Ok(false),
                Err(Errno::EAGAIN) => return Err(Error::new(Errno::ETIMEDOUT, "the kernel did not respond")),
                Err(errno) => return Err(errno.into()),
            };
            let datagram =
                buffer.get(..length).ok_or_else(|| Error::new(Errno::EMSGSIZE, "the response was truncated"))?;
            let mut is_over = false;
            for message in message::messages(datagram) {
                is_over |= take(message);
            }
            if is_over {
                return Ok(true);
            }
        }
    }

    /// Sends a request whose only response is an acknowledgement.
    pub fn request(&self, message: &Message) -> Result<(), Error> {
        self.ask(message, &mut |_| {}).map(drop)
    }

    /// Sends a request, and returns when the kernel announces the change, which may be long before it acknowledges the
    /// request. The kernel works in the sending thread, so a thread of its own sends and outlives the call. A kernel that
    /// does not echo this request only acknowledges it.
    pub fn request_until_echo(&self, message: &Message) -> Result<(), Error> {
        // The echo of a veth's peer goes to the socket with the same port number in the peer's namespace, which may be one of
        // ours. It must not pass for a response there, so these sequence numbers are unique in the process.
        static ECHOED: AtomicU32 = AtomicU32::new(0);
        let sequence = ECHOED.fetch_add(1, Ordering::Relaxed) | 1 << 31;
        let _turn = self.lock();
        let mut bytes = Vec::new();
        message.write(flag::ACKNOWLEDGE | flag::ECHO, sequence, &mut bytes);
        match self.send_in_background(bytes.clone()) {
            Ok((sender, ended)) => {
                let mut awaited = [self.as_fd(), ended.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
                loop {
                    // The acknowledgement of an earlier request may come first.
                    if let Some(outcome) = self.first_response(sequence, MsgFlags::MSG_DONTWAIT)? {
                        return outcome;
                    }
                    match poll(&mut awaited, PollTimeout::NONE) {
                        Ok(_) if awaited[1].any().unwrap_or(true) => break,
                        Ok(_) | Err(Errno::EINTR) => {}
                        Err(errno) => return Err(errno.into()),
                    }
                }
                sender.join().map_err(|_| io::Error::other("the sending thread panicked"))??;
            }
            // Without a thread or a file descriptor to spare, it only takes longer.
            Err(_) => self.send(&bytes)?,
        }
        self.first_response(sequence, MsgFlags::empty())?.unwrap_or(Ok(()))
    }

    /// Returns the sending thread, and a pipe that closes when it ends.
    fn send_in_background(&self, bytes: Vec<u8>) -> io::Result<(JoinHandle<Result<(), Error>>, io::PipeReader)> {
        let (socket, (ended, alive)) = (self.descriptor.try_clone()?, io::pipe()?);
        let sender = std::thread::Builder::new().name("netlink".to_owned()).spawn(move || {
            let _alive = alive;
            send_on(socket.as_fd(), &bytes)
        })?;
        Ok((sender, ended))
    }

    /// The outcome of a request by its echo or acknowledgement. `None` if a non-blocking receive finds neither.
    fn first_response(&self, sequence: u32, flags: MsgFlags) -> Result<Option<Result<(), Error>>, Error> {
        let mut outcome = None;
        self.receive(flags, &mut |response| {
            if response.sequence == sequence && outcome.is_none() {
                outcome = Some(if response.kind == ERROR { outcome_of(response) } else { Ok(()) });
            }
            outcome.is_some()
        })?;
        Ok(outcome)
    }

    /// Sends a request and passes each response to `take`. Returns whether the dump was consistent.
    fn ask(&self, message: &Message, take: &mut dyn FnMut(&[u8])) -> Result<bool, Error> {
        let mut last = self.lock();
        *last = last.wrapping_add(1);
        let mut bytes = Vec::new();
        message.write(flag::ACKNOWLEDGE, *last, &mut bytes);
        let sent = self.send(&bytes);
        // The request may contain a private key.
        bytes.zeroize();
        sent?;
        let (mut outcome, mut is_consistent) = (Ok(()), true);
        self.receive(MsgFlags::empty(), &mut |response| {
            if response.sequence != *last {
                return false;
            }
            is_consistent &= response.flags & INTERRUPTED == 0;
            match response.kind {
                ERROR | DONE => {
                    outcome = outcome_of(response);
                    true
                }
                _ => {
                    take(response.body);
                    false
                }
            }
        })?;
        outcome.map(|()| is_consistent)
    }

    /// Requests a single object.
    pub fn get<T>(&self, message: &Message, read: impl Fn(&[u8]) -> Option<T>) -> Result<Option<T>, Error> {
        let mut found = None;
        match self.ask(message, &mut |body| found = read(body)) {
            Err(error) if !error.is_absent() => Err(error),
            _ => Ok(found),
        }
    }

    /// Requests a dump of objects.
    pub fn list<T>(&self, message: &Message, read: impl Fn(&[u8]) -> Option<T>) -> Result<Vec<T>, Error> {
        let mut found = Vec::new();
        for _attempt in 0..ATTEMPTS {
            found.clear();
            if self.ask(message, &mut |body| found.extend(read(body)))? {
                break;
            }
        }
        Ok(found)
    }

    /// Sends several requests in one datagram and returns the result of each.
    pub fn request_all(&self, messages: &[Message]) -> Result<Vec<Result<(), Error>>, Error> {
        let mut outcomes = vec![Ok(()); messages.len()];
        if messages.is_empty() {
            return Ok(outcomes);
        }
        let mut last = self.lock();
        let first = last.wrapping_add(1);
        let mut bytes = Vec::new();
        for message in messages {
            *last = last.wrapping_add(1);
            message.write(flag::ACKNOWLEDGE, *last, &mut bytes);
        }
        self.send(&bytes)?;
        let mut left = messages.len();
        self.receive(MsgFlags::empty(), &mut |response| {
            let place = usize::try_from(response.sequence.wrapping_sub(first)).unwrap_or(usize::MAX);
            if let Some(outcome) = outcomes.get_mut(place).filter(|_| response.kind == ERROR) {
                *outcome = outcome_of(response);
                left -= 1;
            }
            left == 0
        })?;
        Ok(outcomes)
    }

    /// Sends an atomic batch, which must include the protocol's begin and end messages. An error names the position of
    /// the first rejected request.
    pub fn transact(&self, messages: &[Message]) -> Result<(), Error> {
        let mut last = self.lock();
        let first = last.wrapping_add(1);
        let mut bytes = Vec::new();
        for message in messages {
            *last = last.wrapping_add(1);
            message.write(0, *last, &mut bytes);
        }
        self.send(&bytes)?;
        let mut outcome = Ok(());
        // The kernel only responds to failed requests.
        self.receive(MsgFlags::MSG_DONTWAIT, &mut |response| {
            let place = response.sequence.wrapping_sub(first);
            if response.kind == ERROR
                && outcome.is_ok()
                && usize::try_from(place).is_ok_and(|place| place < messages.len())
            {
                outcome = outcome_of(response).map_err(|error| error.at(format!("step {place} of {}", messages.len())));
            }
            false
        })?;
        outcome
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

fn send_on(socket: BorrowedFd<'_>, bytes: &[u8]) -> Result<(), Error> {
    loop {
        match send(socket.as_raw_fd(), bytes, MsgFlags::empty()) {
            Err(Errno::EINTR) => {}
            sent => return Ok(sent.map(drop)?),
        }
    }
}

fn outcome_of(response: Received<'_>) -> Result<(), Error> {
    // A negative errno. It may be missing at the end of a dump.
    let number = message::at(response.body, 0).map_or(0, i32::from_ne_bytes);
    if number == 0 {
        return Ok(());
    }
    let reason = response.body.get(AFTER_REQUEST..).and_then(|rest| message::find(rest, REASON));
    Err(Error::new(Errno::from_raw(number.saturating_neg()), reason.map(message::text_of).unwrap_or_default()))
}
