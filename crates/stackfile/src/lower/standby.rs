//! Pure. Standby copies of volumes.

use stack_model::spec::{MountSource, ServiceSpec, StandbySpec, VolumeSpec};
use stack_model::{Milliseconds, StackSpec};

use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

const KEY: &str = "x-stack-standby";
const MIN_INTERVAL: Milliseconds = Milliseconds::from_seconds(1);
/// For the other volumes of a task with a synchronous one.
const DEFAULT_INTERVAL: Milliseconds = Milliseconds::from_seconds(60);
const DEFAULT_MAX_PAUSE: Milliseconds = Milliseconds::from_seconds(10);

/// `x-stack-standby` of a volume.
pub(super) fn standby(volume: &Fields<'_>, journal: &mut Journal) -> Option<StandbySpec> {
    volume.node(KEY)?;
    let fields = volume.fields(KEY);
    let is =
        |key: &str, value: &str, journal: &mut Journal| fields.text(key, journal).is_some_and(|text| text == value);
    let (auto_failover, is_sync) = (is("failover", "auto", journal), is("mode", "sync", journal));
    let (max_loss, sync_size) = (fields.duration("max_loss", journal), fields.size("size", journal));
    let has = |key: &str| fields.node(key).is_some();
    let mut reject = |key: &str, message: &str, hint: &str| {
        let (place, path) = if has(key) {
            (fields.key_place(key), fields.path.key(key))
        } else {
            (volume.key_place(KEY), volume.path.key(KEY))
        };
        journal.push(Problem::new(Code::BadValue, place, &path, message.to_owned()).hint(hint));
    };
    match (is_sync, auto_failover) {
        (true, _) if !has("size") => {
            reject("mode", "`mode: sync` needs a `size`", "both hosts reserve it, and it can grow later: `size: 20G`")
        }
        (false, _) if has("size") => {
            reject("size", "only a synchronous volume has a `size`", "add `mode: sync`, or remove `size`")
        }
        (_, false) if has("max_loss") => reject(
            "max_loss",
            "`max_loss` limits only an automatic failover",
            "add `failover: auto`, or remove `max_loss`",
        ),
        (false, true) if !has("max_loss") => reject(
            "failover",
            "`failover: auto` needs a `max_loss`, because a round lacks the last writes",
            "add `max_loss: 2m`, or use `mode: sync`",
        ),
        (false, false) if !has("every") => {
            reject("every", "a standby copy needs `every`", "add `every: 1m`, or use `mode: sync`")
        }
        (true | false, true | false) => {}
    }
    let default = max_loss.map_or(DEFAULT_INTERVAL, |max_loss| Milliseconds(max_loss.0 / 4).max(MIN_INTERVAL));
    let every = fields.duration("every", journal).unwrap_or(default);
    let max_pause = fields.duration("max_pause", journal).unwrap_or(DEFAULT_MAX_PAUSE);
    for (key, value, min) in [("every", every, MIN_INTERVAL), ("max_pause", max_pause, Milliseconds(1))] {
        if value < min {
            let message = format!("`{key}` must be at least {min}");
            journal.push(Problem::new(Code::BadValue, fields.key_place(key), &fields.path.key(key), message));
        }
    }
    Some(StandbySpec { every, max_pause, auto_failover, max_loss, sync_size: sync_size.filter(|_| is_sync) })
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
        let lossy = lossy_sibling(spec, key)
            .filter(|_| volume.standby.is_some_and(|one| one.auto_failover && one.max_loss.is_none()));
        if let Some(sibling) = lossy {
            let (fields, message) = (
                volumes.fields(key),
                format!("volume `{key}` fails over together with `{sibling}`, which is not synchronous"),
            );
            let hint =
                format!("give `{sibling}` `mode: sync` too, or accept the loss of its last writes with `max_loss`");
            journal
                .push(Problem::new(Code::BadValue, fields.key_place(KEY), &fields.path.key(KEY), message).hint(hint));
        }
        if volume.standby.is_some_and(|one| one.auto_failover && one.sync_size.is_some() && one.max_loss.is_none()) {
            let mut mounts =
                spec.services.values().filter(mounts_it).flat_map(|one| one.container.relative_mounts.values());
            if let Some(mount) = mounts.find(|mount| mount.writable) {
                let (fields, source) = (volumes.fields(key), &mount.source);
                let message = format!("volume `{key}` fails over only as long as nothing has written to `{source}`");
                let hint = "mount that with `:ro`, or accept the loss of its last writes with `max_loss`";
                journal.push(
                    Problem::new(Code::Differs, fields.key_place(KEY), &fields.path.key(KEY), message).hint(hint),
                );
            }
        }
        let mut constraints = spec.services.values().filter(mounts_it).flat_map(|one| &one.placement.constraints);
        let pin = constraints.find(|one| one.equal && matches!(&*one.attribute, "node.hostname" | "node.id"));
        if let Some(pin) = pin.filter(|_| volume.standby.is_some_and(|one| one.auto_failover)) {
            let fields = volumes.fields(key);
            let message = format!("volume `{key}` cannot fail over: a constraint admits only the host `{}`", pin.value);
            let hint = "remove the constraint, because the volume keeps its services on its host anyway";
            journal.push(Problem::new(Code::Differs, fields.key_place(KEY), &fields.path.key(KEY), message).hint(hint));
        }
        let (reason, hint) = if replicas.is_empty() {
            (
                "no service of this stack mounts it",
                "mount it by this name, also in place of a relative path; or set this in the stack whose service mounts it",
            )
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

/// A named volume that a service writes beside the synchronous volume `key`, and whose rounds no `max_loss` accepts.
fn lossy_sibling<'a>(spec: &'a StackSpec, key: &str) -> Option<&'a String> {
    let named = |service: &'a ServiceSpec| {
        service.container.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { name: Some(name), .. } if !service.container.relative_mounts.contains_key(name) => {
                Some(name)
            }
            _ => None,
        })
    };
    spec.volumes.get(key)?.standby?.sync_size?;
    let siblings = spec.services.values().filter(|service| named(service).any(|name| name == key)).flat_map(named);
    let siblings: Vec<_> = siblings.filter_map(|name| spec.volumes.get_key_value(name)).collect();
    if siblings.iter().any(|(_, volume)| volume.standby.is_some_and(|standby| standby.max_loss.is_some())) {
        return None;
    }
    let is_lossy = |volume: &VolumeSpec| {
        !volume.start_empty
            && !volume.driver_options.contains_key("device")
            && volume.standby.is_none_or(|standby| standby.sync_size.is_none())
    };
    siblings.into_iter().find(|(_, volume)| is_lossy(volume)).map(|(name, _)| name)
}
