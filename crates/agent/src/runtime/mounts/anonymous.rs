//! Anonymous volumes, such as an image's `VOLUME`. As in Compose, a slot's next container inherits them. They are
//! removed with the last container that uses them.

use stack_engine::Engine;
use stack_engine::container::{
    Container, ContainerConfig, ContainerId, ContainerMount, ContainerMountSource, ContainerState, ContainerVolume,
    volumes,
};
use stack_engine::volume::VolumeError;

use crate::reconcile::host::StepFailure;
use crate::runtime::translate::{TASK_LABEL, slot_of};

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

/// Gives a new container the anonymous volumes that its slot's previous containers have at the same paths.
pub(crate) fn inherit(engine: &Engine, id: &ContainerId, config: &mut ContainerConfig) -> Result<(), StepFailure> {
    config.labels.remove(INHERITED);
    let mut own = volumes(id, config, &super::image_of(engine, config)?.1);
    own.retain(|volume| volume.anonymous);
    if own.is_empty() {
        return Ok(());
    }
    let slot = slot_of(&config.labels);
    let mut previous = engine.list();
    previous.retain(|container| container.labels.contains_key(TASK_LABEL) && slot_of(&container.labels) == slot);
    // A leader on an earlier release starts the new task before stopping the old one, and two running databases must
    // never share their files.
    if previous.iter().any(|container| matches!(container.state, ContainerState::Running { .. })) {
        return Ok(());
    }
    previous.sort_by_key(|container| std::cmp::Reverse(container.created_at));
    let previous: Vec<ContainerVolume> = previous.iter().flat_map(|container| in_use(engine, container)).collect();
    let mut inherited = Vec::new();
    for ContainerVolume { target, .. } in own {
        let is_same = |volume: &&ContainerVolume| volume.target.trim_end_matches('/') == target.trim_end_matches('/');
        let exists = |volume: &&ContainerVolume| engine.volumes().inspect(&volume.name).is_ok();
        let Some(ContainerVolume { name, .. }) = previous.iter().filter(is_same).find(exists) else { continue };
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

/// Removes a removed container's anonymous volumes, unless another container uses them. Blocks.
pub(crate) fn release(engine: &Engine, volumes: &[ContainerVolume]) {
    for volume in volumes {
        match engine.remove_volume(&volume.name) {
            Ok(()) | Err(VolumeError::Missing { .. } | VolumeError::InUse { .. }) => {}
            Err(error) => tracing::warn!(volume = volume.name, %error, "cannot remove an anonymous volume"),
        }
    }
}
