//! References to container processes that are safe against pid reuse.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::sched::{CloneFlags, setns};
use stack_shim::launch::{Joined, Peer};
use stack_shim::protocol::{Failure, FailureKind};

use crate::failure::{During, failure};

/// Opens a pidfd for the process.
pub fn open(peer: Peer, step: impl Fn() -> String + Copy) -> Result<OwnedFd, Failure> {
    let opened = open_process(peer.pid).during(step)?;
    // Check the start time after opening the pidfd, so that it cannot refer to another process.
    if started(peer.pid).during(step)? != peer.started {
        return Err(failure(FailureKind::Setting, step(), "it has exited"));
    }
    Ok(opened)
}

/// The first processes of the containers whose namespaces are joined. They are opened before cloning, because their
/// pids differ in another pid namespace.
#[derive(Default)]
pub struct Peers(Vec<(Peer, OwnedFd)>);

impl Peers {
    /// Opens a pidfd for each peer.
    pub fn open(joined: &Joined) -> Result<Self, Failure> {
        let all = [joined.pid, joined.network, joined.ipc].into_iter().flatten();
        let opened = all.map(|peer| Ok((peer, open(peer, || "find the other container".to_owned())?)));
        opened.collect::<Result<_, _>>().map(Self)
    }

    /// The pidfd of a peer.
    pub fn get(&self, peer: Peer) -> Result<BorrowedFd<'_>, Failure> {
        let found = self.0.iter().find(|(other, _)| *other == peer).map(|(_, process)| process.as_fd());
        found.ok_or_else(|| {
            failure(FailureKind::Setting, "find the other container", "no namespace to join was specified")
        })
    }

    /// Joins one kind of namespace.
    pub fn join(&self, peer: Option<Peer>, kind: CloneFlags, name: &'static str) -> Result<(), Failure> {
        let Some(peer) = peer else { return Ok(()) };
        setns(self.get(peer)?, kind).during(|| format!("join the other container's {name} namespace"))
    }
}

/// Restores the shim's own pid namespace for new children. Otherwise the kernel refuses to create threads.
pub fn leave_pid_namespace() -> Result<(), Failure> {
    let step = || "return to the host's PID namespace".to_owned();
    let own = std::fs::File::open("/proc/self/ns/pid").during(step)?;
    setns(own, CloneFlags::CLONE_NEWPID).during(step)
}

/// A process's start time: field 22 of /proc/PID/stat (proc(5)).
fn started(pid: i32) -> io::Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The second field is in parentheses and may contain anything, so count from its end.
    let rest = text.rsplit_once(')').map_or("", |(_, rest)| rest);
    rest.split_whitespace()
        .nth(19)
        .and_then(|field| field.parse().ok())
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "unknown format"))
}

/// Opens a pidfd.
pub fn open_process(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: no pointers.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    let fd = RawFd::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: the kernel just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
