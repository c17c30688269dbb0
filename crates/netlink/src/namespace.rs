//! Work inside another network namespace.

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;

use nix::sched::{CloneFlags, setns};
use nix::unistd::{getpid, gettid};

/// Runs `work` inside a network namespace. Afterwards the calling thread is in its own again, also after a panic.
///
/// On a busy host a new thread waits milliseconds for a CPU, and a start of a container needs several visits. So the
/// calling thread does the work if it can.
///
/// # Errors
/// Fails if the namespace cannot be entered, or if `work` fails.
pub fn within<T: Send>(netns: BorrowedFd<'_>, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let visit = move || {
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    if let Some(_home) = Home::of_this_thread() {
        return visit();
    }
    std::thread::scope(|scope| {
        let worker = std::thread::Builder::new().name("in-netns".to_owned()).spawn_scoped(scope, visit)?;
        worker.join().unwrap_or_else(|_| Err(io::Error::other("the thread in the network namespace panicked")))
    })
}

/// The namespace that a thread returns to when this is dropped.
struct Home(File);

impl Home {
    /// `None` if the thread must not leave: it has no right to return, or it is the main thread, whose namespace
    /// `/proc/self` shows to all others.
    fn of_this_thread() -> Option<Self> {
        if gettid() == getpid() {
            return None;
        }
        let own = File::open("/proc/thread-self/ns/net").ok()?;
        setns(&own, CloneFlags::CLONE_NEWNET).ok()?;
        Some(Self(own))
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        // The same call has just succeeded. Going on would do the host's work in a container's network.
        if setns(&self.0, CloneFlags::CLONE_NEWNET).is_err() {
            std::process::abort();
        }
    }
}
