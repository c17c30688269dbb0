//! Netlink errors.

use std::fmt;
use std::io;

use nix::errno::Errno;

/// A request that the kernel rejected or that could not be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error(Box<Rejection>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Rejection {
    errno: Errno,
    /// The kernel's extended error message, if any.
    reason: String,
}

impl Error {
    pub(crate) fn new(errno: Errno, reason: impl Into<String>) -> Self {
        Self(Box::new(Rejection { errno, reason: reason.into() }))
    }

    /// Adds the position of the failed request.
    pub(crate) fn at(self, place: String) -> Self {
        let reason = if self.0.reason.is_empty() { place } else { format!("{place}: {}", self.0.reason) };
        Self::new(self.0.errno, reason)
    }

    #[must_use]
    pub fn errno(&self) -> Errno {
        self.0.errno
    }

    /// The object of the request does not exist.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        matches!(self.errno(), Errno::ENOENT | Errno::ENODEV | Errno::ESRCH | Errno::EADDRNOTAVAIL)
    }

    /// An object with this name already exists.
    #[must_use]
    pub fn is_present(&self) -> bool {
        self.errno() == Errno::EEXIST
    }

    /// The kernel was built without this feature.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        self.errno() == Errno::EOPNOTSUPP
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", io::Error::from(self.0.errno))?;
        if self.0.reason.is_empty() { Ok(()) } else { write!(formatter, ": {}", self.0.reason) }
    }
}

impl std::error::Error for Error {}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Self::new(errno, "")
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(number) => Errno::from_raw(number).into(),
            None => Self::new(Errno::EIO, error.to_string()),
        }
    }
}

/// Treats a missing object as success. Returns whether it existed.
pub(crate) fn ignore_absent(done: Result<(), Error>) -> Result<bool, Error> {
    match done {
        Ok(()) => Ok(true),
        Err(error) if error.is_absent() => Ok(false),
        Err(error) => Err(error),
    }
}
