//! The agent's interface to a host: observe it, execute a step. The engine and the simulated host implement it, and both pass the
//! same conformance test.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stack_model::ingress::BackendProtocol;
use stack_model::inventory::Inventory;
use stack_model::report::Port;
use stack_model::{Health, TaskId, Timestamp};

use crate::reconcile::networks::HostNetworks;
use crate::reconcile::plan::Step;

/// The cluster-owned state of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// The containers, by task.
    pub containers: BTreeMap<TaskId, ObservedContainer>,
    /// The volumes, read after the containers.
    pub inventory: Inventory,
    /// The sizes of the volumes that are images.
    pub image_sizes: BTreeMap<String, u64>,
    /// The daemon's limit of open files.
    pub open_files: Option<u64>,
    /// For each task, the worst fault of its awaited ports. The reconcile loop adds them.
    pub port_faults: BTreeMap<TaskId, (PortFault, u16)>,
    /// See [`stack_model::TaskStatus::listening_ports`]. The reconcile loop adds them.
    pub listening_ports: BTreeMap<TaskId, BTreeSet<Port>>,
}

/// The worst comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortFault {
    /// It accepts the connection, and does not respond in time.
    Silent,
    /// It speaks another protocol, or fails the TLS handshake.
    Mismatch,
    Refused,
}

/// A task's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedContainer {
    /// The engine's container id.
    pub id: String,
    pub state: ObservedState,
    /// The host ports that the container holds while running, as (number, protocol name).
    pub ports: Vec<(u16, &'static str)>,
    /// The output of the latest health check, if that check made the container unhealthy.
    pub complaint: Option<String>,
    /// Frozen by `docker pause`.
    pub is_paused: bool,
    /// Its latest run was told to stop, as by `docker stop`.
    pub was_stopped: bool,
    pub volumes: ObservedVolumes,
}

/// A container's data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedVolumes {
    /// The volumes of relative mounts that a container has written to.
    pub written: BTreeSet<String>,
    /// The paths with an anonymous volume.
    pub anonymous: BTreeSet<String>,
    /// The slot whose next container inherits the anonymous volumes, as `STACK/SERVICE.SLOT`. `None` if there are no
    /// such volumes.
    pub heir: Option<String>,
    /// The named volumes and the host paths that it can write to.
    pub writes: BTreeSet<String>,
    /// See [`stack_model::TaskStatus::host_paths`].
    pub host_paths: BTreeMap<String, bool>,
}

/// The state of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObservedState {
    /// Created but never started.
    Created,
    Running {
        /// The pid of its first process.
        pid: u32,
        /// When it was started.
        since: Timestamp,
        /// `None` if it has no health check.
        health: Option<Health>,
    },
    Exited {
        /// 128 plus the signal number if a signal killed it.
        code: i32,
        /// It was OOM-killed.
        out_of_memory: bool,
        /// When it was started.
        started: Timestamp,
        finished: Timestamp,
    },
}

/// A failed step.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct StepFailure {
    /// A user-facing description of the problem and its remedy.
    pub message: String,
    /// Whether a retry may succeed, e.g. if the registry is down, the disk is full or a port is taken.
    pub may_heal: bool,
}

impl StepFailure {
    pub(crate) fn retryable(error: &(dyn std::error::Error + 'static)) -> Self {
        Self { message: stack_api::error::full_text(error), may_heal: true }
    }
}

/// The agent's view of a host.
pub trait Host: Send + Sync + 'static {
    /// Everything on the host that belongs to a task, read from the host rather than a cache.
    fn observe(&self) -> impl Future<Output = Observed> + Send;

    /// Protects the volumes of services from pruning, and records the mounts of anonymous volumes that have arrived.
    fn keep_volumes(&self, assignment: &stack_model::Assignment);

    /// Whether a pull for this task has nothing to download.
    fn has_images(&self, _task: &stack_model::AssignedTask) -> bool {
        false
    }

    /// Connects to a task on this host.
    fn probe(
        &self,
        address: SocketAddr,
        protocol: Option<&BackendProtocol>,
    ) -> impl Future<Output = Option<PortFault>> + Send;

    /// By pid, the TCP and UDP ports with a listener in its network namespace, except on loopback. Each result may have the given age.
    fn listening_ports(
        &self,
        _max_ages: BTreeMap<u32, Duration>,
    ) -> impl Future<Output = BTreeMap<u32, BTreeSet<Port>>> + Send {
        std::future::ready(BTreeMap::new())
    }

    /// Executes one step. Idempotent.
    fn execute(&self, step: &Step) -> impl Future<Output = Result<(), StepFailure>> + Send;

    /// Reconciles all of the host's networks with the given state. Idempotent.
    fn apply_networks(&self, networks: &HostNetworks) -> impl Future<Output = Result<(), StepFailure>> + Send;

    /// Completes when the networks must be applied again, although their desired state is the same. Cancel safe.
    fn networks_outdated(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}
