//! This host's part in the pairings of volumes: leases, mirrors and replicas. `crates/mirror/README.md` has the design.

pub mod leases;
mod links;
mod mirrors;
mod renewals;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use stack_api::standby::{RenewRequest, RenewResponse};
use stack_engine::Engine;
use stack_engine::boot_time;
use stack_engine::volume::VolumeError;
use stack_model::NodeId;
use stack_model::failover::{Pairing, PairingStatus, Pairings};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::leases::Leases;
pub use self::links::{Link, OpenLink};
use self::mirrors::MirrorState;
pub(crate) use self::mirrors::flush;
pub(crate) use self::renewals::grant;
use crate::reconcile::host::StepFailure;
use crate::session::Session;
use crate::volumes::locks::NamedLocks;

const FILE: &str = "pairings.json";
const STORE_RETRY: Duration = Duration::from_secs(1);
/// A mount or a first grant takes less. After this time, the step fails with the reason.
const USABLE_TIMEOUT: Duration = Duration::from_secs(10);
const USABLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Asks a standby host for leases.
pub type RenewAt =
    Arc<dyn Fn((NodeId, SocketAddr), RenewRequest) -> BoxFuture<'static, io::Result<RenewResponse>> + Send + Sync>;

/// The ways to other hosts. `stackd` provides the authentication.
#[derive(Clone)]
pub struct Connections {
    pub renew: RenewAt,
    pub link: OpenLink,
}

#[derive(Default)]
struct Shared {
    /// `None` outside of a cluster.
    member: Option<(Leases, Connections)>,
    /// Until the pairings are known, no image is mounted.
    is_known: bool,
    mirrors: BTreeMap<String, MirrorState>,
}

impl Shared {
    /// Until the pairings are known, the engine keeps the leases that it has stored.
    fn publish_deadlines(&self, engine: &Engine) -> Option<leases::Deadlines> {
        let deadlines = self.member.as_ref().filter(|_| self.is_known)?.0.deadlines();
        if !stack_faults::is_switched_off("lease") {
            engine.volumes().set_leases(deadlines.by_volume.clone());
        }
        Some(deadlines)
    }
}

struct Inner {
    engine: Engine,
    /// The program of the mirror processes.
    program: PathBuf,
    shared: Mutex<Shared>,
    /// The pairings, or the state of a mirror, have changed.
    changes: watch::Sender<()>,
    enforcing: tokio::sync::Mutex<()>,
    /// By the name of a standby copy.
    copy_locks: NamedLocks,
}

/// It lives as long as the daemon, because a host that has left its cluster still has its images. Cheap to clone.
#[derive(Clone)]
pub struct Failover(Arc<Inner>);

impl Failover {
    /// `program` must call [`stack_mirror::process::run_if_requested`].
    #[must_use]
    pub fn new(engine: Engine, program: PathBuf) -> Self {
        let (shared, changes, enforcing, copy_locks) = Default::default();
        Self(Arc::new(Inner { engine, program, shared, changes, enforcing, copy_locks }))
    }

    pub(crate) fn copy_locks(&self) -> &NamedLocks {
        &self.0.copy_locks
    }

    fn with_leases<T>(&self, work: impl FnOnce(&mut Leases) -> T) -> Option<T> {
        self.0.shared.lock().member.as_mut().map(|(leases, _)| work(leases))
    }

    fn connections(&self) -> Option<Connections> {
        self.0.shared.lock().member.as_ref().map(|(_, connections)| connections.clone())
    }

    pub(crate) fn pairing(&self, name: &str) -> Option<Pairing> {
        self.with_leases(|leases| leases.pairings().get(name).cloned())?
    }

    /// Whether a pairing makes this host the standby host of a volume.
    #[must_use]
    pub fn is_standby_of(&self, name: &str) -> bool {
        self.pairing(name)
            .is_some_and(|pairing| self.with_leases(|leases| leases.node()) == Some(pairing.terms.standby))
    }

    /// The pairing of a volume that this host must mirror.
    fn mirrored(&self, name: &str) -> Option<Pairing> {
        self.with_leases(|leases| {
            leases.own().find(|(own, one)| *own == name && one.terms.mirrored).map(|(_, one)| one.clone())
        })?
    }

    fn statuses(&self) -> BTreeMap<String, PairingStatus> {
        let shared = self.0.shared.lock();
        let Some((leases, _)) = &shared.member else { return BTreeMap::new() };
        let mut statuses = leases.statuses(boot_time());
        for (name, _) in leases.own().filter(|(_, pairing)| pairing.terms.mirrored) {
            if let Some(status) = statuses.get_mut(name) {
                shared.mirrors.get(name).unwrap_or(&MirrorState::default()).correct(status);
            }
        }
        statuses
    }

    /// Continues with the stored pairings. `assigned` are those of the stored assignment, if there is one.
    pub fn join(
        &self,
        node: NodeId,
        directory: &std::path::Path,
        assigned: Option<&Pairings>,
        connections: Connections,
    ) {
        let stored = std::fs::read(directory.join(FILE)).ok().and_then(|stored| serde_json::from_slice(&stored).ok());
        let is_known = stored.is_some() || assigned.is_some();
        let mut leases = Leases::new(node, stored.clone().unwrap_or_default(), boot_time());
        leases.recall(self.0.engine.volumes().leased());
        if let Some(assigned) = assigned.filter(|_| stored.is_none()) {
            leases.accept(assigned);
        }
        let mut shared = self.0.shared.lock();
        (shared.member, shared.is_known) = (Some((leases, connections)), is_known);
        shared.publish_deadlines(&self.0.engine);
        self.0.changes.send_replace(());
    }

    /// For a host in no cluster: its volumes need no lease, and no replica.
    pub async fn stand_alone(&self) {
        {
            let mut shared = self.0.shared.lock();
            (shared.member, shared.is_known) = (None, true);
        }
        self.0.engine.volumes().set_leases(BTreeMap::new());
        self.0.engine.enforce_leases().await;
        if let Err(error) = self.0.engine.volumes().store_leases() {
            tracing::warn!(%error, "could not record that no volume has a lease");
        }
        self.0.changes.send_replace(());
    }

    /// Follows the assignments of a member, until `stop`.
    pub async fn run(self, session: Arc<Session>, directory: PathBuf, stop: CancellationToken) {
        let (mut assignments, mut renewals) = (session.pairings(), None);
        assignments.mark_changed();
        let follow = async {
            loop {
                let assigned = assignments.borrow_and_update().clone();
                if let Some(assigned) = assigned {
                    self.accept(&assigned).await;
                }
                let is_paired = self.with_leases(|leases| !leases.pairings().is_empty()) == Some(true);
                // A shim may still have the deadline of a lease that ended while the last daemon did.
                if renewals.is_none() && (is_paired || self.0.engine.has_fences()) {
                    renewals = Some(self.start_renewals(Arc::clone(&session)));
                }
                let is_stored = self.store(directory.join(FILE)).await;
                self.0.changes.send_replace(());
                tokio::select! {
                    _ = assignments.changed() => {}
                    () = tokio::time::sleep(STORE_RETRY), if !is_stored => {}
                }
            }
        };
        stop.run_until_cancelled(futures::future::join(follow, self.watch_replicas())).await;
    }

    async fn accept(&self, assigned: &Pairings) {
        for name in self.with_leases(|leases| leases.superseded(assigned)).unwrap_or_default() {
            let engine = self.0.engine.clone();
            // It only fails if the runtime shuts down.
            let _ = stack_spawn::spawn_blocking(move || engine.kill_users_of(&name)).await;
        }
        let mut shared = self.0.shared.lock();
        let Some((leases, _)) = &mut shared.member else { return };
        leases.accept(assigned);
        shared.is_known |= !assigned.are_unknown;
        shared.publish_deadlines(&self.0.engine);
        self.0.changes.send_replace(());
    }

    /// Returns whether the disk has the pairings.
    async fn store(&self, path: PathBuf) -> bool {
        let (this, unstored) = (self.clone(), self.with_leases(|leases| leases.unstored()).flatten());
        let work = move || {
            this.0.engine.volumes().store_leases()?;
            if let Some(pairings) = unstored {
                stack_durable::write(&path, stack_durable::PRIVATE, &serde_json::to_vec(&pairings)?)?;
                this.with_leases(|leases| leases.note_stored(pairings));
            }
            io::Result::Ok(())
        };
        let stored = stack_spawn::spawn_blocking(work).await.map_err(io::Error::other).flatten();
        stored.inspect_err(|error| tracing::debug!(%error, "could not store the pairings of the volumes")).is_ok()
    }

    /// Whether other hosts take over a volume of this one if it stops.
    #[must_use]
    pub fn holds_leases(&self) -> bool {
        self.with_leases(|leases| leases.own().any(|(_, pairing)| pairing.terms.leased)) == Some(true)
    }

    /// At a shutdown of the host: waits while the leader moves the leased volumes away.
    pub async fn until_handed_over(&self) {
        let mut changes = self.0.changes.subscribe();
        while self.holds_leases() && changes.changed().await.is_ok() {}
    }

    /// Waits until a container may start with these volumes.
    pub(crate) async fn until_usable(&self, names: &[String]) -> Result<(), StepFailure> {
        let (volumes, deadline) = (self.0.engine.volumes(), tokio::time::Instant::now() + USABLE_TIMEOUT);
        let obstacle = |name: &String| match volumes.check_usable(name) {
            // The cluster would promote the replica, and say that nothing is lost.
            Ok(()) if self.mirrored(name).is_some() && volumes.image(name).is_none() => {
                Some(format!("the cluster has not yet recorded that volume `{name}` is no longer mirrored"))
            }
            Err(VolumeError::NotMounted { .. }) => {
                let failure = self.0.shared.lock().mirrors.get(name).and_then(|mirror| mirror.mount_failure.clone());
                let reason = failure.unwrap_or_else(|| {
                    "it waits for its standby host, or for the leader's record that it is lost".to_owned()
                });
                Some(format!("the image of volume `{name}` is not mounted: {reason}"))
            }
            usable => usable.err().map(|error| error.to_string()),
        };
        while let Some(message) = names.iter().find_map(obstacle) {
            if tokio::time::Instant::now() >= deadline {
                return Err(StepFailure { message, may_heal: true });
            }
            tokio::time::sleep(USABLE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// For a promotion by a user, which the leader does not delay: waits until this host's grants have ended.
    pub(crate) async fn outlast_grants(&self, names: impl Iterator<Item = &String>) {
        for name in names {
            while let Some(remaining) =
                self.with_leases(|leases| leases.remaining_grant(name, boot_time())).flatten().filter(|time| time.0 > 0)
            {
                tokio::time::sleep(remaining.to_duration()).await;
            }
        }
    }
}
