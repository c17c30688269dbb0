//! The fence: a container whose lease has ended is frozen, whatever has become of the engine.
//!
//! While a container has a lease, only its shim thaws it. So no thaw can overtake the expiry.

use std::io::{self, Write as _};
use std::time::Duration;

use stack_shim::protocol::{Freezer, Response};

/// The timeout of `poll` does not count the time in which the host is suspended.
const MAX_SLEEP: Duration = Duration::from_millis(200);

/// Times are those of [`stack_shim::protocol::boot_time`].
#[derive(Default)]
pub struct Lease {
    until: Option<(u64, Freezer)>,
    is_fenced: bool,
}

fn write(freezer: &Freezer, content: &str) -> bool {
    let written = std::fs::write(&freezer.file, content);
    if let Err(error) = &written {
        // The caller tries again.
        let _ = writeln!(io::stderr(), "stack-shim: cannot write to {}: {error}", freezer.file.display());
    }
    written.is_ok()
}

impl Lease {
    pub fn set(&mut self, freezer: Freezer, until: Option<u64>) {
        self.until = until.map(|until| (until, freezer));
    }

    pub const fn describe(&self) -> Response {
        Response::Lease { has_deadline: self.until.is_some(), is_fenced: self.is_fenced }
    }

    fn has_expired(&self, now: u64) -> bool {
        self.until.as_ref().is_some_and(|(until, _)| now >= *until)
    }

    /// The time until the next call of [`Self::enforce`].
    pub fn next_check(&self, now: u64) -> Option<Duration> {
        let (until, _) = self.until.as_ref().filter(|_| !self.is_fenced)?;
        Some(if now < *until { Duration::from_millis(until - now).min(MAX_SLEEP) } else { MAX_SLEEP })
    }

    pub fn enforce(&mut self, now: u64) {
        if let Some((_, freezer)) = self.until.as_ref().filter(|_| !self.is_fenced && self.has_expired(now)) {
            self.is_fenced = write(freezer, &freezer.frozen);
        }
    }

    pub fn thaw(&mut self, freezer: &Freezer, now: u64) {
        self.is_fenced =
            if self.has_expired(now) { write(freezer, &freezer.frozen) } else { !write(freezer, &freezer.thawed) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_and_a_thaw_together_end_the_fence() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let freezer = Freezer { file: file.path().to_owned(), frozen: "1".to_owned(), thawed: "0".to_owned() };
        let (mut lease, content) = (Lease::default(), || std::fs::read_to_string(file.path()).unwrap());
        lease.set(freezer.clone(), Some(5000));
        lease.enforce(4999);
        assert_eq!((&*content(), lease.next_check(4999)), ("", Some(Duration::from_millis(1))));
        lease.enforce(5000);
        lease.thaw(&freezer, 5001);
        assert_eq!((&*content(), lease.is_fenced), ("1", true));
        lease.set(freezer.clone(), Some(9000));
        assert_eq!((&*content(), lease.is_fenced), ("1", true), "a user may have paused it too");
        lease.thaw(&freezer, 6000);
        assert_eq!((&*content(), lease.is_fenced), ("0", false));
        lease.set(freezer, None);
        lease.enforce(10_000);
        assert_eq!((&*content(), lease.next_check(10_000)), ("0", None));
    }
}
