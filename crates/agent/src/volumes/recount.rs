//! Raises the mount counts of volumes while tasks write to them. Without that, a disk that is rolled back to a snapshot from after the
//! start of a task looks like a reboot.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_engine::volume::{VolumeError, Volumes};

/// Long enough for the controllers to see the counts that the disk had at the boot.
const FIRST_DELAY: Duration = Duration::from_secs(30);
/// Each round costs an entry of the Raft log.
const INTERVAL: Duration = Duration::from_secs(600);

/// The time of the next round. `None` until a task writes to a volume.
#[derive(Debug, Default)]
pub(crate) struct Recount(Mutex<Option<Instant>>);

impl Recount {
    /// Starts a round if one is due. It syncs a file for each volume, so the caller does not wait for it.
    pub(crate) fn tick(&self, volumes: &Volumes, written: BTreeSet<String>) {
        if !written.is_empty() && self.take_turn(Instant::now()) {
            let volumes = volumes.clone();
            drop(stack_spawn::spawn_blocking(move || written.iter().for_each(|name| raise(&volumes, name))));
        }
    }

    fn take_turn(&self, now: Instant) -> bool {
        let mut next = self.0.lock();
        let is_due = now >= *next.get_or_insert(now + FIRST_DELAY);
        if is_due {
            *next = Some(now + INTERVAL);
        }
        is_due
    }
}

fn raise(volumes: &Volumes, volume: &str) {
    match volumes.count_mount(volume) {
        Ok(()) | Err(VolumeError::Missing { .. } | VolumeError::Busy { .. }) => {}
        Err(error) => tracing::warn!(volume, error = stack_faults::full_text(&error), "cannot raise a mount count"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_round_is_early_and_the_others_keep_the_interval() {
        let (recount, start) = (Recount::default(), Instant::now());
        let rounds = (0..1500).filter(|second| recount.take_turn(start + Duration::from_secs(*second)));
        assert_eq!(rounds.collect::<Vec<_>>(), [30, 630, 1230]);
    }
}
