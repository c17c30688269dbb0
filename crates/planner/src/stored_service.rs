//! Pure. The stored form of a [`Service`]. It has the fields of the first formats, which spread a [`Rollout`] over four of them.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stack_model::{Digest, RequestId, ServiceSpec, TaskId, TaskSpec};

use crate::rollout::machine::{Rollout, Update};
use crate::rollout::runs::Runs;
use crate::rollout::stable::StableVersion;
use crate::rollout::task_moves::TaskMove;
use crate::state::{PreviousVersion, Service, ServiceRecord, Unplaced};

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredService {
    spec: Arc<ServiceSpec>,
    task_spec: Arc<TaskSpec>,
    version: u64,
    previous: Option<Arc<ServiceSpec>>,
    #[serde(default)]
    previous_task_spec: Option<Arc<TaskSpec>>,
    update: Option<Update>,
    removing: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stopped: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stop_is_temporary: bool,
    #[serde(default)]
    waits: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    request: Option<RequestId>,
    unplaced: Option<Unplaced>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    record: Option<ServiceRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stable: Option<StableVersion>,
    #[serde(default, skip_serializing_if = "RolloutFlags::is_default")]
    rollout: RolloutFlags,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    runs: Option<Runs>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    rolled_back_digests: Vec<Digest>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    moves: BTreeMap<TaskId, TaskMove>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    oldest_startable: Option<NonZeroU64>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct RolloutFlags {
    paused: bool,
    canary: bool,
    rollback: bool,
    skipped: bool,
}

impl RolloutFlags {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl From<StoredService> for Service {
    fn from(stored: StoredService) -> Self {
        let (mut rollout, flags) = (Rollout::Complete, stored.rollout);
        if flags.skipped {
            rollout = Rollout::Skipped;
        } else {
            rollout.release(flags.rollback);
            rollout.set_gated(stored.waits);
            rollout.set_update(stored.update);
            rollout.set_paused(flags.paused);
            rollout.set_canaries(flags.canary);
            rollout.set_stable(stored.stable);
            rollout.end_entry();
        }
        Self {
            spec: stored.spec,
            task_spec: stored.task_spec,
            version: stored.version,
            previous: stored
                .previous
                .zip(stored.previous_task_spec)
                .map(|(spec, task_spec)| PreviousVersion { spec, task_spec }),
            rollout,
            removing: stored.removing,
            stopped: stored.stopped,
            stop_is_temporary: stored.stop_is_temporary,
            request: stored.request,
            unplaced: stored.unplaced,
            record: stored.record,
            runs: stored.runs,
            rolled_back_digests: stored.rolled_back_digests,
            moves: stored.moves,
            oldest_startable: stored.oldest_startable.map_or(0, NonZeroU64::get),
        }
    }
}

impl From<Service> for StoredService {
    fn from(service: Service) -> Self {
        let rollout = service.rollout;
        let (previous, previous_task_spec) =
            service.previous.map(|previous| (previous.spec, previous.task_spec)).unzip();
        Self {
            spec: service.spec,
            task_spec: service.task_spec,
            version: service.version,
            previous,
            previous_task_spec,
            update: rollout.update(),
            removing: service.removing,
            stopped: service.stopped,
            stop_is_temporary: service.stop_is_temporary,
            waits: rollout.is_gated(),
            request: service.request,
            unplaced: service.unplaced,
            record: service.record,
            stable: rollout.stable().cloned(),
            rollout: RolloutFlags {
                paused: rollout.is_paused(),
                canary: rollout.has_canaries(),
                rollback: rollout.is_requested_rollback(),
                skipped: rollout.is_skipped(),
            },
            runs: service.runs,
            rolled_back_digests: service.rolled_back_digests,
            moves: service.moves,
            oldest_startable: NonZeroU64::new(service.oldest_startable),
        }
    }
}
