//! Coordinates operations on volume data with container starts. A start cancels a consistent backup, and is rejected
//! while the data is being replaced or moved.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

/// The claims on all volumes of a host.
#[derive(Debug, Default)]
pub(super) struct Claims(Mutex<HashMap<String, Claimed>>);

#[derive(Debug, Default)]
struct Claimed {
    /// Readers that need the volume to stay unchanged, by reader id.
    readers: BTreeMap<u64, CancellationToken>,
    /// The id of the next reader.
    next: u64,
    /// The data is being replaced or moved.
    alone: bool,
}

/// A claim for a consistent read of a volume.
#[derive(Debug)]
pub(crate) struct ReadClaim {
    claims: Arc<Claims>,
    volume: String,
    number: u64,
    /// Cancelled when a container that uses the volume starts.
    pub ended: CancellationToken,
}

/// An exclusive claim: no container that uses the volume can start.
#[derive(Debug)]
pub struct ExclusiveClaim {
    claims: Arc<Claims>,
    volume: String,
}

impl Claims {
    fn all(&self) -> MutexGuard<'_, HashMap<String, Claimed>> {
        self.0.lock()
    }

    /// Returns `None` if the volume has an exclusive claim.
    pub fn read(self: &Arc<Self>, volume: &str) -> Option<ReadClaim> {
        let mut all = self.all();
        let claimed = all.entry(volume.to_owned()).or_default();
        if claimed.alone {
            return None;
        }
        let ended = CancellationToken::new();
        let number = claimed.next;
        claimed.next += 1;
        claimed.readers.insert(number, ended.clone());
        Some(ReadClaim { claims: Arc::clone(self), volume: volume.to_owned(), number, ended })
    }

    /// Returns `None` if the volume has any other claim.
    pub fn alone(self: &Arc<Self>, volume: &str) -> Option<ExclusiveClaim> {
        let mut all = self.all();
        let claimed = all.entry(volume.to_owned()).or_default();
        if claimed.alone || !claimed.readers.is_empty() {
            return None;
        }
        claimed.alone = true;
        Some(ExclusiveClaim { claims: Arc::clone(self), volume: volume.to_owned() })
    }

    /// Called when a container that uses the volume starts. Returns false if it must not start now.
    pub fn start(&self, volume: &str) -> bool {
        let all = self.all();
        let Some(claimed) = all.get(volume) else { return true };
        claimed.readers.values().for_each(CancellationToken::cancel);
        !claimed.alone
    }

    fn release(&self, volume: &str, change: impl FnOnce(&mut Claimed)) {
        let mut all = self.all();
        let Some(claimed) = all.get_mut(volume) else { return };
        change(claimed);
        if claimed.readers.is_empty() && !claimed.alone {
            all.remove(volume);
        }
    }
}

impl Drop for ReadClaim {
    fn drop(&mut self) {
        // Do not cancel: the last chunks of a complete archive may still be in flight.
        self.claims.release(&self.volume, |claimed| drop(claimed.readers.remove(&self.number)));
    }
}

impl Drop for ExclusiveClaim {
    fn drop(&mut self) {
        self.claims.release(&self.volume, |claimed| claimed.alone = false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_cancels_readers_and_is_blocked_by_an_exclusive_claim() {
        let claims = Arc::new(Claims::default());
        let (one, other) = (claims.read("rows").unwrap(), claims.read("rows").unwrap());
        assert!(claims.alone("rows").is_none());
        assert!(claims.start("cols") && !one.ended.is_cancelled());
        assert!(claims.start("rows"));
        assert!(one.ended.is_cancelled() && other.ended.is_cancelled());
        drop((one, other));
        let alone = claims.alone("rows").unwrap();
        assert!(!claims.start("rows") && claims.read("rows").is_none() && claims.alone("rows").is_none());
        drop(alone);
        assert!(claims.start("rows"));
        assert!(claims.all().is_empty());
    }
}
