//! Network namespaces for tests.
#![allow(dead_code, reason = "not every test needs all of it")]
#![expect(clippy::unwrap_used, reason = "only tests call these; what fails here fails the test")]

use std::fs::File;
use std::os::fd::AsFd as _;

use nix::sched::{CloneFlags, setns, unshare};

/// Creates a namespace. It is destroyed with its last handle and socket.
pub fn make() -> File {
    let made = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        File::open("/proc/thread-self/ns/net").unwrap()
    });
    made.join().unwrap()
}

/// Moves the calling thread into a namespace.
pub fn enter(netns: &File) {
    setns(netns.as_fd(), CloneFlags::CLONE_NEWNET).unwrap();
}

/// Runs `work` on a thread inside a namespace, propagating panics.
pub fn run<T: Send>(netns: &File, work: impl FnOnce() -> T + Send) -> T {
    let inside = || {
        enter(netns);
        work()
    };
    match std::thread::scope(|scope| scope.spawn(inside).join()) {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}
