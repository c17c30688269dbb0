//! A wall clock for `stackd` that tests can set, to avoid waiting for a schedule.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::SystemTime;

use stack_testenv::namespaced::programs;

const DAY: u64 = 24 * 60 * 60;

pub struct Clock(tempfile::TempDir);

impl Clock {
    /// Starts at the real time, because the client would reject a certificate from the future.
    pub fn new() -> Self {
        let clock = Self(tempfile::tempdir().unwrap());
        clock.set_offset(0);
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD='{}' FAKETIME=$(cat \"${{0%/*}}/offset\") \\\n\
             DONT_FAKE_MONOTONIC=1 exec '{}' \"$@\"\n",
            stack_testenv::libfaketime().display(),
            programs().join("stackd").display()
        );
        std::os::unix::fs::symlink(programs().join("stack-shim"), clock.0.path().join("stack-shim")).unwrap();
        fs::write(clock.stackd(), script).unwrap();
        fs::set_permissions(clock.stackd(), fs::Permissions::from_mode(0o755)).unwrap();
        clock
    }

    /// The program for `stack dev up --stackd`.
    pub fn stackd(&self) -> String {
        self.0.path().join("stackd").display().to_string()
    }

    /// Sets the clock to three seconds before the next UTC midnight, plus `days`. Takes effect when the daemon next
    /// starts.
    pub fn set_before_midnight(&self, days: u64) {
        let today = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() % DAY;
        self.set_offset((days * DAY + DAY - today).saturating_sub(3));
    }

    fn set_offset(&self, seconds: u64) {
        fs::write(self.0.path().join("offset"), format!("+{seconds}")).unwrap();
    }
}
