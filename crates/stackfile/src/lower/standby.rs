//! Pure. Standby copies of volumes.

use stack_model::spec::{MountSource, ServiceSpec, StandbySpec};
use stack_model::{Milliseconds, StackSpec};

use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

const KEY: &str = "x-stack-standby";
const MIN_INTERVAL: Milliseconds = Milliseconds::from_seconds(1);
const DEFAULT_MAX_PAUSE: Milliseconds = Milliseconds::from_seconds(10);

/// `x-stack-standby` of a volume.
pub(super) fn standby(volume: &Fields<'_>, journal: &mut Journal) -> Option<StandbySpec> {
    volume.node(KEY)?;
    let fields = volume.fields(KEY);
    let every = fields.duration("every", journal)?;
    let max_pause = fields.duration("max_pause", journal).unwrap_or(DEFAULT_MAX_PAUSE);
    for (key, value, min) in [("every", every, MIN_INTERVAL), ("max_pause", max_pause, Milliseconds(1))] {
        if value < min {
            let message = format!("`{key}` must be at least {min}");
            journal.push(Problem::new(Code::BadValue, fields.key_place(key), &fields.path.key(key), message));
        }
    }
    Some(StandbySpec { every, max_pause })
}

/// Rejects standby settings that could never produce a copy. An unused volume is only a warning, because it may be
/// unused due to a disabled profile.
pub(super) fn check(spec: &StackSpec, top: &Fields<'_>, journal: &mut Journal) {
    let volumes = top.fields("volumes");
    for (key, volume) in spec.volumes.iter().filter(|(_, volume)| volume.standby.is_some()) {
        let is_it =
            |source: &MountSource| matches!(source, MountSource::Volume { name: Some(name), .. } if name == key);
        let mounts_it = |service: &&ServiceSpec| service.container.mounts.iter().any(|mount| is_it(&mount.source));
        let replicas: Vec<_> = spec.services.values().filter(mounts_it).map(|service| service.mode.slots()).collect();
        // A storage group runs on one host. If constraints split it, the cluster reports the missing copy.
        let is_group = replicas.len() > 1 && !spec.services.values().filter(mounts_it).any(ServiceSpec::is_spread);
        let code = if replicas.is_empty() { Code::NoBackups } else { Code::BadValue };
        let (reason, hint) = if replicas.is_empty() {
            ("no service of this stack mounts it", "set it in the stack whose service mounts the volume")
        } else if volume.driver_options.contains_key("device") {
            ("its data is on external storage", "use that storage system's backup tools")
        } else if volume.start_empty {
            ("it starts empty on another host", "remove `x-stack-when-lost`")
        } else if replicas.contains(&None) {
            ("a global service has different data on every host", "use a replicated service")
        } else if !(volume.per_replica || is_group) && replicas.iter().any(|count| *count > Some(1)) {
            ("its replicas have different data on each host", "add `x-stack-per-replica: true`")
        } else {
            continue;
        };
        let fields = volumes.fields(key);
        let message = format!("volume `{key}` cannot have a standby copy: {reason}");
        journal.push(Problem::new(code, fields.key_place(KEY), &fields.path.key(KEY), message).hint(hint));
    }
}
