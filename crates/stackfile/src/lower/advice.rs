//! Pure. Warnings about valid stacks that behave differently on several hosts.

use stack_model::StackSpec;
use stack_model::shipping::Shipment;
use stack_model::spec::{MountSource, PublishMode, ServiceSpec, UpdateOrder, VolumeSpec};

use super::pre_start::KEY as PRE_START;
use super::read::Fields;
use super::releases::CANARY;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

fn is_per_replica(volume: &VolumeSpec) -> bool {
    volume.per_replica || volume.name.as_ref().is_some_and(|name| name.contains(".Task.Slot"))
}

/// Warns about volumes that would not follow a task to another host, and about update orders that cannot be honored.
pub(super) fn advise(spec: &StackSpec, top: &Fields<'_>, journal: &mut Journal) {
    data_on_one_host(spec, top, journal);
    let services = top.fields("services");
    for (name, service) in &spec.services {
        canary_shares_volume(spec, service, &services.fields(name.as_str()), journal);
        steps_miss_anonymous_volume(service, &services.fields(name.as_str()), journal);
        super::one_host::advise(spec, service, &services.fields(name.as_str()), journal);
        if service.update.order != UpdateOrder::StartFirst {
            continue;
        }
        let Some(reason) = never_starts_first(service).or_else(|| one_writer(spec, service)) else { continue };
        let fields = services.fields(name.as_str());
        let deploy = fields.fields("deploy");
        let update = deploy.fields("update_config");
        journal.push(
            Problem::new(
                Code::NeverStartsFirst,
                update.key_place("order"),
                &update.path.key("order"),
                format!("`order: start-first` is not possible: {reason}"),
            )
            .hint(
                "the old task is stopped once the new one is prepared; use `order: stop-first` to make that explicit",
            ),
        );
    }
}

/// Replicas that each had their host's copy to themselves have not shown that their program can share it.
fn canary_shares_volume(spec: &StackSpec, service: &ServiceSpec, fields: &Fields<'_>, journal: &mut Journal) {
    if service.canary.is_none() || stack_model::validation::canary(spec, service).is_err() {
        return;
    }
    for mount in service.container.mounts.iter().filter(|mount| !mount.read_only) {
        let MountSource::Volume { name: Some(key), .. } = &mount.source else { continue };
        let is_local = spec.volumes.get(key).is_some_and(|one| one.driver_options.is_empty() && !one.start_empty);
        if is_local && service.mode.slots().is_none_or(|slots| slots == 1) {
            let message = format!("a canary cannot start while an old task can write to {}", mount.target);
            journal.push(
                Problem::new(Code::NeverStartsFirst, fields.key_place(CANARY), &fields.path.key(CANARY), message)
                    .hint("mount it with `:ro`, or remove the key"),
            );
        } else if is_local && !has_shipped_files(service, key) {
            let message = format!("a canary and an old task both write to the files in {} on their host", mount.target);
            journal.push(
                Problem::new(Code::DataOnOneHost, fields.key_place(CANARY), &fields.path.key(CANARY), message)
                    .hint("remove the key if the program must have its files to itself, as a database must"),
            );
        }
    }
}

fn steps_miss_anonymous_volume(service: &ServiceSpec, fields: &Fields<'_>, journal: &mut Journal) {
    let mut mounts = service.container.mounts.iter().filter(|_| !fields.items(PRE_START).is_empty());
    if let Some(mount) = mounts.find(|mount| matches!(mount.source, MountSource::Volume { name: None, .. })) {
        let message =
            format!("the service will not see what a step writes to the anonymous volume at {}", mount.target);
        journal.push(
            Problem::new(Code::DataOnOneHost, fields.key_place(PRE_START), &fields.path.key(PRE_START), message)
                .hint("mount a named volume there if they have to share it"),
        );
    }
}

/// Why the old and new task of a slot can never run on the same host.
fn never_starts_first(service: &ServiceSpec) -> Option<&'static str> {
    if service.ports.iter().any(|port| port.mode == PublishMode::Host) {
        return Some("two tasks cannot bind the same host port (`mode: host`)");
    }
    let is_one_per_host = service.mode.slots().is_none() && service.placement.max_replicas_per_node == Some(1);
    is_one_per_host
        .then_some("`mode: global` with `max_replicas_per_node: 1` leaves no room for a second task on a host")
}

/// Returns a reason if the service uses a single-writer volume, which makes the new task wait for the old one to stop.
fn one_writer(spec: &StackSpec, service: &ServiceSpec) -> Option<&'static str> {
    let is_alone = service.mode.slots() == Some(1);
    let has_one = |name: &String| {
        spec.volumes.get(name).is_some_and(|volume| {
            (is_alone || is_per_replica(volume)) && volume.driver_options.is_empty() && !volume.start_empty
        })
    };
    let mut written = service.container.mounts.iter().filter(|mount| !mount.read_only);
    let found =
        written.any(|mount| matches!(&mount.source, MountSource::Volume { name: Some(name), .. } if has_one(name)));
    found.then_some("two tasks would write to the same volume, unless you mount it with `:ro`")
}

/// Whether the user has constrained the service to specific hosts.
pub(super) fn is_pinned(service: &ServiceSpec) -> bool {
    service.mode.slots().is_none()
        || service.placement.constraints.iter().any(|constraint| {
            let attribute = constraint.attribute.as_str();
            constraint.equal
                && (matches!(attribute, "node.id" | "node.hostname" | "node.ip")
                    || attribute.starts_with("node.labels.")
                    || attribute.starts_with("engine.labels."))
        })
}

fn has_shipped_files(service: &ServiceSpec, volume: &str) -> bool {
    service.container.relative_mounts.get(volume).is_some_and(|mount| mount.files != Shipment::Missing)
}

/// Whether another service mounts the volume too, so that all replicas run on one host with it.
fn is_grouped(spec: &StackSpec, name: &stack_model::ServiceName, service: &ServiceSpec, volume: &str) -> bool {
    let mounts_it = |other: &ServiceSpec| {
        let mut sources = other.container.mounts.iter().map(|mount| &mount.source);
        sources.any(|source| matches!(source, MountSource::Volume { name: Some(key), .. } if key == volume))
    };
    let is_peer =
        |other: &ServiceSpec| other.mode.slots().is_some() && other.container.sidecar.is_none() && !other.is_spread();
    !service.is_spread()
        && spec.services.iter().any(|(other_name, other)| other_name != name && is_peer(other) && mounts_it(other))
}

/// Warns when several replicas write to the same volume, because each host has a separate copy. A single replica is
/// fine, because it is scheduled on the host that has its volume.
fn data_on_one_host(spec: &StackSpec, top: &Fields<'_>, journal: &mut Journal) {
    let volumes = top.fields("volumes");
    let is_spread = |service: &ServiceSpec| service.mode.slots().is_some_and(|slots| slots > 1) && !is_pinned(service);
    for (name, service) in spec.services.iter().filter(|(_, service)| is_spread(service)) {
        for mount in service.container.mounts.iter().filter(|mount| !mount.read_only) {
            let MountSource::Volume { name: Some(key), .. } = &mount.source else { continue };
            // Only the cluster knows whether a mount with shipped files has data, and warns then.
            let Some(volume) = spec.volumes.get(key).filter(|_| !has_shipped_files(service, key)) else { continue };
            if is_grouped(spec, name, service, key) {
                continue;
            }
            if volume.driver_options.is_empty() && !volume.start_empty && !is_per_replica(volume) {
                let source = service.container.relative_mounts.get(key).map(|mount| format!("`{}`", mount.source));
                let what = source.unwrap_or_else(|| format!("volume `{key}`"));
                let message = format!("the replicas of `{name}` do not share {what}: each host has its own data");
                journal.push(
                    Problem::new(Code::DataOnOneHost, volumes.key_place(key), &volumes.path.key(key), message).hint(
                        "use one volume per replica (`x-stack-per-replica: true`), mount shared storage with \
                     `driver_opts`, or mark a cache with `x-stack-when-lost: start-empty`",
                    ),
                );
            }
        }
    }
}
