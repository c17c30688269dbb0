//! Pure. Converts a system call error to a [`Failure`] that names the failed operation.

use std::io;

use stack_shim::protocol::{Failure, FailureKind};

/// Adds the failed operation to an error.
pub trait During<T> {
    /// `step` describes the operation: `mount a proc at /proc`.
    fn during(self, step: impl FnOnce() -> String) -> Result<T, Failure>;
}

impl<T, E: Into<io::Error>> During<T> for Result<T, E> {
    fn during(self, step: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| failing(&error.into(), step()))
    }
}

/// A failure from a system call error and the failed operation.
pub fn failing(error: &io::Error, step: String) -> Failure {
    Failure { step, reason: error.to_string(), kind: kind(error) }
}

/// A failure with an explicit kind.
pub fn failure(kind: FailureKind, step: impl Into<String>, reason: impl Into<String>) -> Failure {
    Failure { step: step.into(), reason: reason.into(), kind }
}

fn kind(error: &io::Error) -> FailureKind {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT | libc::ENOMEM | libc::EMFILE | libc::ENFILE | libc::EAGAIN | libc::EIO) => {
            FailureKind::HostExhausted
        }
        _ if matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::OutOfMemory | io::ErrorKind::QuotaExceeded
        ) =>
        {
            FailureKind::HostExhausted
        }
        _ => FailureKind::Kernel,
    }
}
