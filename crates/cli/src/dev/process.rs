//! Identifies a process by its id and start time, because ids are reused.

use std::fs;
use std::io;
use std::path::Path;

/// A process identity that is safe against pid reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub pid: i32,
    /// Start time in clock ticks since boot (field 22 of proc_pid_stat(5)).
    pub started: u64,
}

impl Identity {
    /// The process that currently has this pid.
    pub fn of(pid: i32) -> io::Result<Self> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let started = started(&text).ok_or_else(|| io::Error::other(format!("cannot parse /proc/{pid}/stat")))?;
        Ok(Self { pid, started })
    }

    /// Writes the identity to a file atomically.
    pub fn write(self, path: &Path) -> io::Result<()> {
        stack_durable::write_unsynced(
            path,
            stack_durable::PUBLIC,
            format!("{} {}\n", self.pid, self.started).as_bytes(),
        )
    }

    /// The process recorded in a file, if it is still alive.
    #[must_use]
    pub fn read(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        let (pid, started) = text.trim().split_once(' ')?;
        let named = Self { pid: pid.parse().ok()?, started: started.parse().ok()? };
        Some(named).filter(|named| named.is_alive())
    }

    /// Whether the process is alive. Zombies count as dead.
    #[must_use]
    pub fn is_alive(self) -> bool {
        fs::read_to_string(format!("/proc/{}/stat", self.pid))
            .is_ok_and(|text| started(&text) == Some(self.started) && !matches!(state(&text), Some("Z" | "X")))
    }
}

/// The fields after the command name, which is in parentheses and can contain any character.
fn fields(stat: &str) -> impl Iterator<Item = &str> {
    stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace()
}

fn state(stat: &str) -> Option<&str> {
    fields(stat).next()
}

fn started(stat: &str) -> Option<u64> {
    // The first field here is the state (field 3), and the start time is field 22.
    fields(stat).nth(19).and_then(|field| field.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_identified_by_its_start_time() {
        let own = Identity::of(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(own.is_alive());
        assert!(!Identity { started: own.started + 1, ..own }.is_alive());
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("pid");
        own.write(&file).unwrap();
        assert_eq!(Identity::read(&file), Some(own));
        fs::write(&file, "1 not-a-number").unwrap();
        assert_eq!(Identity::read(&file), None);
    }

    #[test]
    fn a_command_may_look_like_fields() {
        let stat = "7 (a) S 1) Z 1 7 7 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 4242 0 0";
        assert_eq!((state(stat), started(stat)), (Some("Z"), Some(4242)));
    }
}
