//! Pure. Sidecars: services whose containers join namespaces of another service's containers.
//!
//! The task specification of the partner contains those of its sidecars, so they are versioned, placed and replaced as one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::TaskId;
use crate::lifecycle::Dependency;
use crate::name::ServiceName;
use crate::task::TaskSpec;

/// Makes a service the sidecar of another one: each task of the partner gets one task of it on the same host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Sidecar {
    /// A service of the same stack.
    pub partner: ServiceName,
    /// Joins the partner's network namespace. The container's `network_mode` is then `none`.
    #[serde(default)]
    pub network: bool,
    /// Joins the partner's PID namespace.
    #[serde(default)]
    pub pid: bool,
    /// Joins the partner's IPC namespace and its `/dev/shm`.
    #[serde(default)]
    pub ipc: bool,
    /// What the partner and its other sidecars must reach before each start. The partner must always be running.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub starts_after: BTreeMap<ServiceName, Dependency>,
}

impl Sidecar {
    /// The key of a stack file that names the partner.
    #[must_use]
    pub const fn key(&self) -> &'static str {
        match (self.network, self.pid) {
            (true, _) => "network_mode",
            (false, true) => "pid",
            (false, false) => "ipc",
        }
    }
}

impl TaskId {
    /// Maps the id of a partner's task to that of its sidecar, and back. Stored tasks depend on this function.
    #[must_use]
    pub fn paired(self, sidecar: &ServiceName) -> Self {
        // 128-bit FNV-1a. The padding carries the last bytes of the name into the high bits, which tables show.
        const OFFSET_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        const PRIME: u128 = 0x0100_0000_0000_0000_0000_013b;
        let bytes = sidecar.as_str().bytes().chain([0; 8]);
        Self::from_bits(
            self.bits() ^ bytes.fold(OFFSET_BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME)),
        )
    }
}

impl TaskSpec {
    /// This specification, then those of its sidecars.
    pub fn with_sidecars(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.sidecars.values().map(|sidecar| &**sidecar))
    }

    /// The partner's task, if this is the specification of `task`, a sidecar of the service `name`.
    #[must_use]
    pub fn partner_task(&self, task: TaskId, name: &ServiceName) -> Option<TaskId> {
        self.container.sidecar.as_ref().map(|_| task.paired(name))
    }

    /// The sidecars' tasks, if this is the specification of `task`.
    pub fn sidecar_tasks(&self, task: TaskId) -> impl Iterator<Item = TaskId> {
        self.sidecars.keys().map(move |name| task.paired(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paired_ids_are_stable_reversible_and_differ_in_their_short_form() {
        let partner = TaskId::from_bits(1);
        let [one, other] = ["app1", "app2"].map(|name| name.parse::<ServiceName>().unwrap());
        assert_eq!(partner.paired(&one).bits(), 0x1656_27ae_5147_1615_22d3_84b2_174d_2ab6);
        assert_eq!(partner.paired(&one).paired(&one), partner);
        assert_ne!(partner.paired(&one).short(), partner.paired(&other).short());
    }
}
