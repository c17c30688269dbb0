//! Gives the shims the deadlines of the leased volumes. A shim freezes its container at the deadline, and is the only one to thaw it.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stack_shim::protocol::{Freezer, Request, Response, boot_time};

use super::{Engine, Slot};
use crate::cgroup;
use crate::container::{ContainerState, Record, Shim};

/// A shim that takes longer is stopped, or waits for a disk.
const SHIM_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fence {
    #[default]
    None,
    /// The shim may have a deadline.
    Leased,
    /// Also, the container may be frozen for another reason than a pause.
    Closed,
}

impl Engine {
    /// `Unsupported` means a shim of an earlier release, or a host without a freezer.
    async fn ask_shim(&self, record: &Record, request: impl FnOnce(Freezer) -> Request) -> io::Result<Fence> {
        let freezer = cgroup::describe_freezer(&record.cgroups).ok_or(io::ErrorKind::Unsupported)?;
        let ask =
            async { Shim::connect(&self.inner.launcher.run_directory(&record.id)).await?.ask(&request(freezer)).await };
        match tokio::time::timeout(SHIM_TIMEOUT, ask).await?? {
            Some(Response::Lease { is_fenced: true, .. }) => Ok(Fence::Closed),
            Some(Response::Lease { has_deadline, .. }) => Ok(if has_deadline { Fence::Leased } else { Fence::None }),
            Some(_) => Err(io::ErrorKind::Unsupported.into()),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// The fence of a container that an earlier daemon has started.
    pub(super) async fn find_fence(&self, record: &Record) -> Fence {
        let is_leased = self.volumes().lease_of(&self.inner.launcher.leasable_volumes(record)).is_some();
        match self.ask_shim(record, |_| Request::DescribeLease).await {
            Ok(fence) => fence,
            Err(error) if is_leased && error.kind() != io::ErrorKind::Unsupported => Fence::Leased,
            Err(_) => Fence::None,
        }
    }

    /// Thaws a container with a lease. If that has expired, a later [`Self::enforce_leases`] does.
    pub(super) async fn thaw_leased(&self, slot: &Slot) {
        let fence = self.ask_shim(&slot.record(), |freezer| Request::Thaw { freezer }).await;
        slot.data.lock().fence = fence.unwrap_or(Fence::Closed);
    }

    /// Whether a running container has a deadline.
    #[must_use]
    pub fn has_fences(&self) -> bool {
        let slots: Vec<_> = self.inner.containers.lock().values().cloned().collect();
        slots.iter().any(|slot| slot.data.lock().fence != Fence::None)
    }

    /// Applies [`crate::volume::Volumes::set_leases`] to the running containers. Returns the volumes with a container that may lack
    /// its deadline, and whether the end of a lease has yet to reach a container.
    pub async fn enforce_leases(&self) -> (BTreeSet<String>, bool) {
        let slots: Vec<_> = self.inner.containers.lock().values().cloned().collect();
        let failed = futures::future::join_all(slots.iter().map(|slot| self.enforce_lease(slot))).await;
        let is_pending = failed.iter().any(Option::is_some);
        (failed.into_iter().flatten().flatten().collect(), is_pending)
    }

    /// Returns the container's volumes if it is not as it should be.
    async fn enforce_lease(&self, slot: &Slot) -> Option<Vec<String>> {
        let (record, state) = (slot.record(), slot.current());
        if !matches!(state, ContainerState::Running { .. } | ContainerState::Starting) {
            return None;
        }
        let names = self.inner.launcher.leasable_volumes(&record);
        let fence = slot.data.lock().fence;
        let until = match (self.volumes().lease_of(&names), fence) {
            // Filling a volume from the image can take minutes, and must not delay the protection of the volume.
            _ if state == ContainerState::Starting && slot.awaits_lease.load(Ordering::SeqCst) => return None,
            // It may be getting a lease that has ended since.
            _ if state == ContainerState::Starting => return Some(names),
            (None, Fence::None) => return None,
            // The shim keeps the deadline that it has.
            (Some(None), _) => return Some(names),
            (until, _) => until.flatten(),
        };
        let has_expired = until.is_some_and(|until| boot_time() >= until);
        let response = self.ask_shim(&record, |freezer| Request::SetLease { freezer, until }).await;
        let is_closed = slot.data.lock().fence == Fence::Closed;
        match response {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return until.map(|_| names),
            // The second fence, for a shim that hangs.
            Err(_) if has_expired && !is_closed => {
                let freezer = cgroup::describe_freezer(&record.cgroups)?;
                if std::fs::write(freezer.file, freezer.frozen).is_ok() {
                    slot.data.lock().fence = Fence::Closed;
                }
                return Some(names);
            }
            Err(_) => return Some(names),
            Ok(_) if is_closed => {}
            Ok(fence) => slot.data.lock().fence = fence,
        }
        // A pause has the turn while it begins, and its end thaws.
        let turn = slot.turn.try_lock().ok().filter(|_| {
            let data = slot.data.lock();
            !has_expired && data.fence == Fence::Closed && data.pause.is_none()
        });
        if turn.is_some() {
            self.thaw_leased(slot).await;
        }
        (until.is_none() && slot.data.lock().fence == Fence::Closed).then_some(names)
    }

    /// Sends SIGKILL to all processes with a volume, without thawing one first. It does not wait for their exit. Blocks.
    pub fn kill_users_of(&self, volume: &str) {
        for slot in self.volume_data().running_with(volume).iter().filter_map(|id| self.slot(id)) {
            tracing::warn!(container = %slot.record().id, volume, "killing a container whose volume is no longer usable here");
            cgroup::kill_all(&slot.record().cgroups);
        }
    }
}
