//! The optional init process of a container. It forwards signals and reaps orphans, and runs with the container's user
//! and seccomp filter.

use std::io;

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use stack_shim::protocol::{Failure, FailureKind};

use crate::failure::failure;
use crate::process::{self, Prepared};
use crate::syscalls;

/// Forks. The child execs the program and returns only on failure; the parent never returns.
pub fn run(mut prepared: Prepared) -> Failure {
    // Init never execs, so it must switch its label now. Its children inherit it.
    if let Err(failure) = process::take_label(&mut prepared) {
        return failure;
    }
    // Block signals before forking, or pid 1 would miss the SIGCHLD of a child that exits immediately, and an early
    // SIGTERM. This cannot fail with a valid set.
    let _ = SigSet::all().thread_block();
    match syscalls::fork() {
        Ok(None) => {
            // SAFETY: no pointers. Creates a process group for the terminal; failure is harmless.
            let _ = unsafe { libc::setpgid(0, 0) };
            // SAFETY: no pointers. Makes that group the terminal's foreground group, if there is a terminal; SIGTTOU is
            // blocked.
            let _ = unsafe { libc::tcsetpgrp(0, libc::getpid()) };
            let _ = SigSet::empty().thread_set_mask();
            process::execute(&prepared)
        }
        Ok(Some(child)) => supervise(Pid::from_raw(child)),
        Err(error) => failure(FailureKind::HostExhausted, "start the command under init", error.to_string()),
    }
}

fn supervise(child: Pid) -> ! {
    syscalls::set_name(c"init");
    let all = SigSet::all();
    // Cannot fail with a valid range. This also closes the shim's socket, which tells the shim that the program is
    // running.
    let _ = syscalls::close_from(3);
    loop {
        let Ok(signal) = all.wait() else { continue };
        if signal == Signal::SIGCHLD {
            reap(child);
        } else {
            // If the child has just exited, SIGCHLD arrives next.
            let _ = kill(child, signal);
        }
    }
}

fn reap(child: Pid) {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => exit(code),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => exit(128 + signal as i32),
            Ok(WaitStatus::StillAlive) => return,
            Ok(_) => {}
            Err(nix::errno::Errno::EINTR) => {}
            Err(_) => return,
        }
    }
}

fn exit(code: i32) -> ! {
    // This process has no buffered output.
    let _ = io::Write::flush(&mut io::stdout());
    // SAFETY: exits this process, which ends the container's pid namespace.
    unsafe { libc::_exit(code) }
}
