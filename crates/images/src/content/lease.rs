//! Leases protect content from garbage collection before a record refers to it. They exist only in memory, because interrupted
//! downloads have no owner.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use stack_oci::Digest;

/// The set of active leases. Cheap to clone; clones share the same state.
#[derive(Clone, Default)]
pub struct Leases {
    counts: Arc<Mutex<HashMap<Digest, usize>>>,
}

/// Protects digests from garbage collection until dropped.
#[must_use = "without the lease, garbage collection may remove the content"]
pub struct Lease {
    leases: Leases,
    digests: BTreeSet<Digest>,
}

impl Leases {
    /// Creates an empty lease.
    pub fn lease(&self) -> Lease {
        Lease { leases: self.clone(), digests: BTreeSet::new() }
    }

    /// Runs `collect` with the leased digests and blocks new leases until it returns, so that content cannot be
    /// collected right after a caller has found it.
    pub fn while_held<T>(&self, collect: impl FnOnce(&BTreeSet<Digest>) -> T) -> T {
        let counts = self.lock();
        let leased = counts.keys().cloned().collect();
        collect(&leased)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Digest, usize>> {
        self.counts.lock()
    }
}

impl Lease {
    /// Adds a digest to the lease. Blocks while a collection is running, so check for the content only afterwards.
    pub fn add(&mut self, digest: &Digest) {
        if self.digests.insert(digest.clone()) {
            *self.leases.lock().entry(digest.clone()).or_default() += 1;
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut counts = self.leases.lock();
        for digest in &self.digests {
            if let Some(count) = counts.get_mut(digest) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(digest);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_stays_leased_until_both_leases_are_dropped() {
        let leases = Leases::default();
        let digest = Digest::of(b"a");
        let mut first = leases.lease();
        first.add(&digest);
        first.add(&digest);
        let mut second = leases.lease();
        second.add(&digest);
        drop(first);
        assert!(leases.while_held(|leased| leased.contains(&digest)));
        drop(second);
        assert!(leases.while_held(BTreeSet::is_empty));
    }
}
