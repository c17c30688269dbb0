//! Anonymous volumes, such as an image's `VOLUME`. As in Compose, a slot's next container inherits them. Once a program has had one,
//! it is a volume of the cluster, and stays after its containers unless it is empty.

use std::collections::BTreeMap;

use stack_engine::Engine;
use stack_engine::container::{
    Container, ContainerConfig, ContainerId, ContainerMount, ContainerMountSource, ContainerState, ContainerVolume,
    volumes,
};
use stack_engine::volume::VolumeError;
use stack_model::inventory::{AnonymousMount, VolumeClaim};
use stack_model::{NodeId, ServiceKey, Slot};

use crate::labels::{TASK_LABEL, slot_of};
use crate::reconcile::host::StepFailure;

/// The label that lists a container's inherited volumes, comma-separated.
const INHERITED: &str = "stack.inherited-volumes";

/// A container's own and inherited anonymous volumes.
pub(crate) fn of(engine: &Engine, container: &Container) -> Vec<ContainerVolume> {
    let inherited = container.config.labels.get(INHERITED).map_or("", String::as_str);
    let mut all = engine.files().volumes_of(&container.id);
    all.retain(|volume| volume.anonymous || inherited.split(',').any(|name| name == volume.name));
    all
}

/// Like `of`, but excludes volumes that no program has used yet. Such volumes must not pin a task to a host that cannot
/// start it.
pub(crate) fn in_use(engine: &Engine, container: &Container) -> Vec<ContainerVolume> {
    let has_run = match &container.state {
        ContainerState::Running { .. } | ContainerState::Removing => true,
        ContainerState::Exited(status) => !status.is_failed_start() || container.starts > 1,
        ContainerState::Created | ContainerState::Starting => container.starts > 1,
    };
    let mut volumes = of(engine, container);
    volumes.retain(|volume| has_run || !volume.anonymous);
    volumes
}

/// The mounts of [`in_use`], by the name of the volume.
pub(crate) fn mounts(engine: &Engine, container: &Container, node: NodeId) -> BTreeMap<String, AnonymousMount> {
    let mount = |volume: ContainerVolume| {
        let label = |name: &str| container.labels.get(name);
        let service =
            ServiceKey { stack: label("stack.stack")?.parse().ok()?, service: label("stack.service")?.parse().ok()? };
        let slot = label("stack.slot")?;
        let slot = if *slot == node.short() { Slot::Node(node) } else { Slot::Replica(slot.parse().ok()?) };
        Some((volume.name, AnonymousMount { service, slot, path: volume.target }))
    };
    in_use(engine, container).into_iter().filter_map(mount).collect()
}

/// Gives a new container the anonymous volumes that its claim names. For other paths it gets those of its slot's previous containers,
/// which the controllers may not know yet.
pub(crate) fn inherit(
    engine: &Engine,
    id: &ContainerId,
    claim: Option<&VolumeClaim>,
    config: &mut ContainerConfig,
) -> Result<(), StepFailure> {
    config.labels.remove(INHERITED);
    let mut own = volumes(id, config, &super::image_of(engine, config)?.1);
    own.retain(|volume| volume.anonymous);
    if own.is_empty() {
        return Ok(());
    }
    let slot = slot_of(&config.labels);
    let mut previous = engine.list();
    previous.retain(|container| container.labels.contains_key(TASK_LABEL) && slot_of(&container.labels) == slot);
    // A canary runs beside the old task, and two running databases must never share their files.
    if previous.iter().any(|container| matches!(container.state, ContainerState::Running { .. })) {
        return Ok(());
    }
    previous.sort_by_key(|container| std::cmp::Reverse(container.created_at));
    let of_containers =
        previous.iter().flat_map(|container| in_use(engine, container)).map(|volume| (volume.target, volume.name));
    let is_stale = |name: &String| claim.is_some_and(|claim| claim.stale.contains_key(name));
    let claimed = claim.map(|claim| claim.anonymous.clone()).unwrap_or_default();
    let previous: Vec<(String, String)> =
        claimed.into_iter().chain(of_containers.filter(|(_, name)| !is_stale(name))).collect();
    let mut inherited = Vec::new();
    for ContainerVolume { target, .. } in own {
        let is_same = |(path, _): &&(String, String)| path.trim_end_matches('/') == target.trim_end_matches('/');
        let exists = |(_, name): &&(String, String)| engine.volumes().inspect(name).is_ok();
        let Some((_, name)) = previous.iter().filter(is_same).find(exists) else { continue };
        inherited.push(name.as_str());
        let present = config.mounts.iter_mut().find(|mount| mount.target == target);
        if let Some(ContainerMount { source: ContainerMountSource::Volume { name: unnamed, .. }, .. }) = present {
            *unnamed = Some(name.clone());
        } else {
            let source = ContainerMountSource::Volume { name: Some(name.clone()), no_copy: false, subpath: None };
            config.mounts.push(ContainerMount { relabel: None, target, read_only: false, source });
        }
    }
    if !inherited.is_empty() {
        config.labels.insert(INHERITED.to_owned(), inherited.join(","));
    }
    Ok(())
}

/// Removes those anonymous volumes of a removed container that have no data, unless a container or a service still has them. `used`
/// are the ones that a program has had. Blocks.
pub(crate) fn release(engine: &Engine, volumes: &[ContainerVolume], used: &BTreeMap<String, AnonymousMount>) {
    for ContainerVolume { name, .. } in volumes {
        let Ok(volume) = engine.volumes().inspect(name) else { continue };
        let is_used = used.contains_key(name) || volume.attachment.is_some();
        if is_used && (engine.volumes().is_kept(name) || !engine.volumes().is_empty(&volume)) {
            continue;
        }
        match engine.remove_volume(name) {
            Ok(()) | Err(VolumeError::Missing { .. } | VolumeError::InUse { .. }) => {}
            Err(error) => tracing::warn!(
                volume = name,
                error = stack_faults::full_text(&error),
                "cannot remove an anonymous volume"
            ),
        }
    }
}
