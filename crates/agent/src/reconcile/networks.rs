//! This host's overlay networks: the desired state, the applied state, and the loop that reconciles them.
//!
//! The assignment contains the networks and the host's own addresses; the documents contain all other members. Both are
//! persisted, for operation without a controller.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stack_model::{AssignedNetwork, NetworkDocument, NodeId, TaskId};
use stack_network::encryption::OwnKey;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::reconcile::backends::Backends;
use crate::reconcile::host::{Host, StepFailure};
use crate::reconcile::lingering::Lingering;
use crate::reconcile::overdue::Overdue;

/// The interval for repairing external changes and retrying failures.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum time that a stop waits for its task to be removed from load balancing.
const BACKEND_REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The desired state of the host's networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostNetworks {
    /// The host's networks from its assignment, by full name.
    #[serde(default)]
    pub assigned: BTreeMap<String, AssignedNetwork>,
    /// The network documents from the leader, by full name.
    #[serde(default)]
    pub documents: BTreeMap<String, NetworkDocument>,
    /// This host's serving tasks, as observed locally. It is fresher than the documents, and works without a
    /// controller.
    #[serde(skip)]
    pub ready: BTreeSet<TaskId>,
    /// Whether [`HostNetworks::ready`] has been observed since this daemon started.
    #[serde(skip)]
    pub observed: bool,
    /// The state revision that the documents were read from; 0 for those loaded from a previous run.
    #[serde(skip)]
    pub revision: u64,
    /// The host's keys for encrypted networks, with the sending key first. Stored separately.
    #[serde(skip)]
    pub keys: Vec<OwnKey>,
}

impl HostNetworks {
    /// The host's underlay address, according to its documents.
    #[must_use]
    pub fn underlay(&self, node: NodeId) -> Option<IpAddr> {
        self.documents.values().find_map(|document| document.hosts.get(&node)).map(|host| host.underlay)
    }

    /// A network's assignment and document. `None` if either is missing, or they refer to different networks of the
    /// same name.
    #[must_use]
    pub fn whole(&self, name: &str) -> Option<(&AssignedNetwork, &NetworkDocument)> {
        let assigned = self.assigned.get(name)?;
        let document = self.documents.get(name)?;
        (assigned.id == document.id).then_some((assigned, document))
    }
}

/// The applied state of the host's networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedNetworks {
    /// The networks that are fully applied, including all members, by full name.
    pub networks: BTreeMap<String, AssignedNetwork>,
    /// The generations of the applied documents, by full name.
    pub generations: BTreeMap<String, u64>,
    /// Everything up to this revision has been applied.
    pub revision: u64,
    /// The error that prevents applying the rest.
    pub failure: Option<StepFailure>,
}

/// Shared by the session that receives the state, the loop that applies it, and the steps that wait for it.
#[derive(Debug, Clone)]
pub struct Networks {
    wanted: watch::Sender<HostNetworks>,
    in_force: watch::Sender<AppliedNetworks>,
    backends: watch::Sender<Backends>,
    /// The state that the kernel was last given, even if a part of it failed.
    applied: watch::Sender<Option<Arc<HostNetworks>>>,
    /// The highest revision whose draining tasks have no requests from this host's proxy.
    drained: watch::Sender<u64>,
    /// The highest revision that is acknowledged because its deadline has passed.
    overdue: watch::Sender<u64>,
}

impl Networks {
    /// Starts from the persisted state.
    #[must_use]
    pub fn new(known: HostNetworks) -> Self {
        Self {
            backends: watch::Sender::new(Backends::inherited(&known.documents)),
            wanted: watch::Sender::new(known),
            in_force: watch::Sender::new(AppliedNetworks::default()),
            applied: watch::Sender::new(None),
            drained: watch::Sender::new(u64::MAX),
            overdue: watch::Sender::new(0),
        }
    }

    /// The current desired state.
    #[must_use]
    pub fn wanted(&self) -> HostNetworks {
        self.wanted.borrow().clone()
    }

    /// Reads the desired state without a copy.
    pub(crate) fn with_wanted<T>(&self, read: impl FnOnce(&HostNetworks) -> T) -> T {
        read(&self.wanted.borrow())
    }

    /// Applies a new assignment's networks.
    pub fn assign(&self, assigned: &BTreeMap<String, AssignedNetwork>) {
        self.wanted.send_if_modified(|desired| {
            let is_changed = desired.assigned != *assigned;
            if is_changed {
                desired.assigned.clone_from(assigned);
            }
            is_changed
        });
    }

    /// Updates the set of serving tasks.
    pub fn observe(&self, ready: BTreeSet<TaskId>) {
        self.wanted.send_if_modified(|desired| {
            let is_changed = desired.ready != ready || !desired.observed;
            desired.ready = ready;
            desired.observed = true;
            is_changed
        });
    }

    /// Updates the host's keys for encrypted networks.
    pub fn set_keys(&self, keys: Vec<OwnKey>) {
        self.wanted.send_if_modified(|desired| {
            let is_changed = desired.keys != keys;
            desired.keys = keys;
            is_changed
        });
    }

    /// Applies a membership update from the leader.
    pub fn hear(&self, networks: &BTreeMap<String, u64>, documents: Vec<NetworkDocument>, revision: u64) {
        self.wanted.send_modify(|desired| {
            desired.documents.retain(|name, _| networks.contains_key(name));
            desired.documents.extend(documents.into_iter().map(|document| (document.name.clone(), document)));
            desired.revision = revision;
        });
    }

    /// Subscribes to the applied state.
    #[must_use]
    pub fn in_force(&self) -> watch::Receiver<AppliedNetworks> {
        self.in_force.subscribe()
    }

    /// Subscribes to the state that the kernel was last given.
    pub(crate) fn applied(&self) -> watch::Receiver<Option<Arc<HostNetworks>>> {
        self.applied.subscribe()
    }

    /// Holds back the acknowledgement of later revisions, and with it the stop of the tasks that they drain.
    pub(crate) fn limit_acknowledgement(&self, revision: u64) {
        self.drained.send_if_modified(|limit| std::mem::replace(limit, revision) != revision);
    }

    /// The revision up to which this host sends nothing new to draining tasks.
    pub(crate) fn acknowledged(&self) -> u64 {
        let applied = self.in_force.borrow().revision;
        applied.min(*self.drained.borrow()).max(*self.overdue.borrow())
    }

    /// Waits until [`Self::acknowledged`] exceeds a revision.
    pub(crate) async fn acknowledged_after(&self, revision: u64) {
        // The senders live as long as `self`.
        let drained = async {
            let _ = self.in_force.subscribe().wait_for(|state| state.revision > revision).await;
            let _ = self.drained.subscribe().wait_for(|limit| *limit > revision).await;
        };
        let mut overdue = self.overdue.subscribe();
        tokio::select! {
            () = drained => {}
            _ = overdue.wait_for(|overdue| *overdue > revision) => {}
        }
    }

    /// Waits until all these networks are applied, each with the subnets of these addresses.
    ///
    /// # Errors
    /// On timeout, reports which networks are not ready and why.
    pub async fn wait_for<'a>(
        &self,
        networks: impl Iterator<Item = (&'a String, &'a Vec<IpAddr>)> + Clone + Send,
        longest: Duration,
    ) -> Result<(), StepFailure> {
        let is_there = |state: &AppliedNetworks, name: &String, addresses: &[IpAddr]| {
            state.networks.get(name).is_some_and(|applied| {
                self.wanted.borrow().assigned.get(name).is_some_and(|desired| desired.id == applied.id)
                    && addresses.iter().all(|address| applied.with_prefix_length(*address).is_some())
            })
        };
        let mut in_force = self.in_force.subscribe();
        let all_there =
            in_force.wait_for(|state| networks.clone().all(|(name, addresses)| is_there(state, name, addresses)));
        if let Ok(Ok(_)) = tokio::time::timeout(longest, all_there).await {
            return Ok(());
        }
        let state = self.in_force.borrow().clone();
        let missing: Vec<String> = networks
            .filter(|(name, addresses)| !is_there(&state, name, addresses))
            .map(|(name, _)| format!("`{name}`"))
            .collect();
        let why = match state.failure {
            Some(failure) => failure.message,
            None => "no controller has sent its member list yet".to_owned(),
        };
        let (noun, verb) = if missing.len() == 1 { ("network", "is") } else { ("networks", "are") };
        Err(StepFailure {
            message: format!("{noun} {} {verb} not ready on this host: {why}", missing.join(", ")),
            may_heal: true,
        })
    }

    /// Waits until a task that is no longer ready can stop without failing connections from this host.
    pub async fn wait_until_drained(&self, task: TaskId) {
        let mut backends = self.backends.subscribe();
        let removed = async { backends.wait_for(|backends| !backends.contains(task)).await.ok()?.stop_at(task) };
        match tokio::time::timeout(BACKEND_REMOVAL_TIMEOUT, removed).await {
            Ok(Some(at)) => tokio::time::sleep_until(at).await,
            Ok(None) => {}
            Err(_) => tracing::warn!(%task, "timed out removing a task from load balancing; stopping it anyway"),
        }
    }

    /// Reconciles the host's networks until `stop`.
    pub async fn run<H: Host>(&self, host: Arc<H>, stop: CancellationToken) {
        let mut desired = self.wanted.subscribe();
        // Wait for the first observation, so that a starting agent does not remove its own tasks from load balancing.
        tokio::select! {
            () = stop.cancelled() => return,
            seen = desired.wait_for(|desired| desired.observed) => if seen.is_err() { return },
        }
        let (mut lingering, mut overdue) = (Lingering::default(), Overdue::default());
        loop {
            let target = desired.borrow_and_update().clone();
            let mut extended = target.clone();
            lingering.extend(&mut extended.documents, tokio::time::Instant::now());
            self.backends.send_modify(|backends| backends.applying(&target.documents, &target.ready));
            let outcome = tokio::select! {
                () = stop.cancelled() => return,
                outcome = host.apply_networks(&extended) => outcome,
            };
            // Also after a failure: a broken network must not delay every stop.
            let now = tokio::time::Instant::now();
            self.backends.send_modify(|backends| backends.applied(&target.documents, &target.ready, now));
            let next_pass = lingering.applied(extended.documents, now).unwrap_or(now + RECONCILE_INTERVAL);
            // An acknowledgement also tells peers that this host has their new keys.
            if outcome.is_ok() || !target.assigned.values().any(|network| network.encrypted) {
                overdue.begin(target.revision, now);
            }
            self.take_outcome(&target, outcome);
            if let Some(revision) = overdue.take(self.acknowledged(), now) {
                self.overdue.send_replace(revision);
            }
            let next_pass = overdue.next_deadline().map_or(next_pass, |deadline| deadline.min(next_pass));
            self.applied.send_if_modified(|applied| {
                let is_changed = applied.as_deref() != Some(&target);
                if is_changed {
                    *applied = Some(Arc::new(target));
                }
                is_changed
            });
            tokio::select! {
                () = stop.cancelled() => return,
                changed = desired.changed() => if changed.is_err() { return },
                () = host.networks_outdated() => {}
                () = tokio::time::sleep_until(next_pass) => {}
            }
        }
    }

    fn take_outcome(&self, target: &HostNetworks, outcome: Result<(), StepFailure>) {
        self.in_force.send_if_modified(|state| {
            let next = match outcome {
                Ok(()) => AppliedNetworks {
                    networks: target
                        .assigned
                        .keys()
                        .filter_map(|name| target.whole(name))
                        .map(|(assigned, document)| (document.name.clone(), assigned.clone()))
                        .collect(),
                    generations: target
                        .assigned
                        .keys()
                        .filter_map(|name| target.whole(name))
                        // A conversion arrives in two parts.
                        .filter(|(assigned, document)| {
                            document.hosts.values().any(|host| !host.keys.is_empty()) == assigned.encrypted
                        })
                        .map(|(_, document)| (document.name.clone(), document.generation))
                        .collect(),
                    revision: target.revision,
                    failure: None,
                },
                Err(failure) => {
                    if state.failure.as_ref() != Some(&failure) {
                        tracing::warn!("could not reconcile the host's networks: {failure}");
                    }
                    AppliedNetworks { failure: Some(failure), ..state.clone() }
                }
            };
            if state.failure.is_some() && next.failure.is_none() {
                tracing::info!("the host's networks have recovered");
            }
            let is_changed = *state != next;
            *state = next;
            is_changed
        });
    }
}
