//! The names that users have just given to images. In a cluster, a deploy resolves a name from the cluster's record, so the call that
//! gives a name waits until the agent has registered it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use stack_oci::Digest;
use tokio::sync::Notify;

use super::store::ImageStore;

/// Without a leader the call returns after this time, and the agent keeps trying.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewName {
    pub manifest: Digest,
    /// Distinguishes two assignments of the same manifest.
    serial: u64,
}

#[derive(Debug, Default)]
struct Pending {
    names: BTreeMap<String, NewName>,
    serial: u64,
    registrars: usize,
}

#[derive(Debug, Default)]
pub(super) struct NewNames {
    pending: Mutex<Pending>,
    added: Notify,
    registered: Condvar,
}

impl NewNames {
    /// Call it after the records have the names. Blocks while a [`Registrar`] exists.
    pub(super) fn announce<'a>(&self, given: impl IntoIterator<Item = (&'a String, &'a Digest)>) {
        let mut pending = self.pending.lock();
        if pending.registrars == 0 {
            return;
        }
        pending.serial += 1;
        let (serial, deadline) = (pending.serial, Instant::now() + REGISTER_TIMEOUT);
        let new = |(name, manifest): (&String, &Digest)| (name.clone(), NewName { manifest: manifest.clone(), serial });
        pending.names.extend(given.into_iter().map(new));
        self.added.notify_one();
        let is_waiting = |pending: &mut Pending| pending.names.values().any(|name| name.serial == serial);
        if self.registered.wait_while_until(&mut pending, is_waiting, deadline).timed_out() {
            tracing::warn!("the new name of an image is not registered with the cluster yet");
        }
    }
}

/// The agent's end. Without one, as outside of a cluster, no name is kept and no call waits.
#[derive(Debug)]
pub struct Registrar(Arc<NewNames>);

impl ImageStore {
    #[must_use]
    pub fn registrar(&self) -> Registrar {
        self.inner.new_names.pending.lock().registrars += 1;
        Registrar(Arc::clone(&self.inner.new_names))
    }
}

impl Registrar {
    #[must_use]
    pub fn pending(&self) -> BTreeMap<String, NewName> {
        self.0.pending.lock().names.clone()
    }

    /// Waits for names that were added since the last call.
    pub async fn added(&self) {
        self.0.added.notified().await;
    }

    /// Names that were given again meanwhile stay pending.
    pub fn confirm(&self, names: &BTreeMap<String, NewName>) {
        self.0.pending.lock().names.retain(|name, new| names.get(name) != Some(new));
        self.0.registered.notify_all();
    }
}

impl Drop for Registrar {
    fn drop(&mut self) {
        let mut pending = self.0.pending.lock();
        pending.registrars -= 1;
        if pending.registrars == 0 {
            pending.names.clear();
            self.0.registered.notify_all();
        }
    }
}
