//! Temporary files and directories that are also removed when a signal ends the program, which runs no destructors.

use std::io::{self, PipeReader, Read as _};
use std::os::fd::IntoRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, Ordering};

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};
use parking_lot::{Mutex, MutexGuard};

const SIGNALS: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];

/// The pipe to the thread that cleans up, which a signal handler must not do. Negative until that thread exists.
static WAKE: AtomicI32 = AtomicI32::new(-1);
static PENDING: Mutex<Pending> = Mutex::new(Pending { paths: Vec::new(), caught: Vec::new() });

struct Pending {
    paths: Vec<PathBuf>,
    /// The signals that have our handler. It is installed only while there are paths: commands have handlers of their own.
    caught: Vec<Signal>,
}

fn pending() -> MutexGuard<'static, Pending> {
    PENDING.lock()
}

/// A path that is removed on drop, and on SIGINT, SIGTERM and SIGHUP.
pub struct Temporary(PathBuf);

impl Temporary {
    /// `create` returns a path that it has created, and any other result.
    pub fn new<T>(create: impl FnOnce() -> io::Result<(PathBuf, T)>) -> io::Result<(Self, T)> {
        // A signal waits for the lock, so it cannot come between the creation and the record.
        let mut pending = pending();
        let created = pending.catch_signals().and_then(|()| create());
        pending.paths.extend(created.iter().map(|(path, _)| path.clone()));
        pending.release_signals();
        created.map(|(path, result)| (Self(path), result))
    }

    /// A new directory that only its owner can open.
    pub fn directory() -> io::Result<Self> {
        use std::os::unix::fs::PermissionsExt as _;

        let private = std::fs::Permissions::from_mode(0o700);
        let create = || Ok((tempfile::Builder::new().permissions(private).tempdir()?.keep(), ()));
        Self::new(create).map(|(directory, ())| directory)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let mut pending = pending();
        remove(&self.0);
        pending.paths.retain(|path| *path != self.0);
        pending.release_signals();
    }
}

/// A file that was renamed is gone already, and other errors have no remedy.
fn remove(path: &Path) {
    let _ = std::fs::remove_file(path).or_else(|_| std::fs::remove_dir_all(path));
}

impl Pending {
    fn catch_signals(&mut self) -> io::Result<()> {
        if WAKE.load(Ordering::SeqCst) < 0 {
            let (reader, writer) = io::pipe()?;
            std::thread::Builder::new().spawn(move || clean_up_after_signal(reader))?;
            WAKE.store(writer.into_raw_fd(), Ordering::SeqCst);
        }
        let ours = SigAction::new(SigHandler::Handler(wake), SaFlags::SA_RESTART, SigSet::empty());
        for signal in SIGNALS {
            // SAFETY: the handler only writes to a pipe.
            let before = unsafe { sigaction(signal, &ours) }?;
            if matches!(before.handler(), SigHandler::SigDfl) {
                self.caught.push(signal);
            } else {
                // It is ignored, as under `nohup`, or handled already.
                // SAFETY: this restores what the kernel has returned.
                unsafe { sigaction(signal, &before) }?;
            }
        }
        Ok(())
    }

    /// Does nothing while there are paths.
    fn release_signals(&mut self) {
        if self.paths.is_empty() {
            for signal in self.caught.drain(..) {
                // SAFETY: the default action runs no code of ours.
                let _ = unsafe { nix::sys::signal::signal(signal, SigHandler::SigDfl) };
            }
        }
    }
}

extern "C" fn wake(signal: libc::c_int) {
    let (number, errno) = ([u8::try_from(signal).unwrap_or(0)], nix::errno::Errno::last_raw());
    // SAFETY: `write` is async-signal-safe, the buffer has this length, and the pipe is never closed.
    unsafe { libc::write(WAKE.load(Ordering::SeqCst), number.as_ptr().cast(), 1) };
    nix::errno::Errno::set_raw(errno);
}

/// Ends the program with the signal itself, so that a shell also stops the loop or script that runs it.
fn clean_up_after_signal(mut signals: PipeReader) {
    let mut number = [0];
    while signals.read_exact(&mut number).is_ok() {
        let mut pending = pending();
        pending.paths.drain(..).for_each(|path| remove(&path));
        pending.release_signals();
        let _ = Signal::try_from(i32::from(number[0])).and_then(raise);
    }
}
