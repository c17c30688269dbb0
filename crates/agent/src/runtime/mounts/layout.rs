//! Pure. A container's relative mounts. They are stored in a label, so restarts and cleanup need no assignment.

use std::path::Path;

use serde::{Deserialize, Serialize};
use stack_engine::container::{ContainerConfig, ContainerMount, ContainerMountSource};
use stack_model::shipping::{RelativeMount, SINGLE_FILE};
use stack_shipping::{FILES, Mountpoint};

const LABEL: &str = "stack.relative-mounts";

/// The volume of a relative mount.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Backing {
    /// Its name on the host.
    pub volume: String,
    pub mount: RelativeMount,
    /// The container's user and group. New files are owned by them, just as a checkout is owned by the user who runs
    /// Compose.
    pub owner: (u32, u32),
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mountpoints: Vec<Mountpoint>,
    /// The generation that the volume gets at its first write: that of the task's claim.
    #[serde(default)]
    pub generation: u64,
}

/// Reads the container's own label, never that of its image, and only for volumes that it mounts.
pub(super) fn read(config: &ContainerConfig) -> Vec<Backing> {
    let label = config.labels.get(LABEL);
    let mut backings: Vec<Backing> = label.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    backings.retain(|backing| config.mounts.iter().any(|mount| is_of(mount, &backing.volume)));
    backings
}

pub(super) fn write(config: &mut ContainerConfig, backings: &[Backing]) {
    config.labels.remove(LABEL);
    if let Some(text) = serde_json::to_string(backings).ok().filter(|_| !backings.is_empty()) {
        config.labels.insert(LABEL.to_owned(), text);
    }
}

fn is_of(mount: &ContainerMount, volume: &str) -> bool {
    matches!(&mount.source, ContainerMountSource::Volume { name: Some(name), .. } if name == volume)
}

fn subpath(mount: &ContainerMount) -> Option<&str> {
    let ContainerMountSource::Volume { subpath, .. } = &mount.source else { return None };
    subpath.as_deref()
}

fn is_plain(path: &str) -> bool {
    path.split('/').all(|name| !matches!(name, "" | "." | ".."))
}

/// The parts of a volume that are mounted by themselves, as `./data/up` is in the volume of `./data`.
pub(super) fn subdirectories(config: &ContainerConfig, volume: &str, owner: (u32, u32)) -> Vec<Mountpoint> {
    let paths = config.mounts.iter().filter(|mount| is_of(mount, volume)).filter_map(subpath);
    let directories = paths.filter(|path| is_plain(path) && *path != SINGLE_FILE);
    directories.map(|path| Mountpoint { path: path.to_owned(), is_file: false, owner: Some(owner) }).collect()
}

/// The paths under a volume's mounts, relative to the volume, with their values.
pub(super) fn nested<'a, T>(
    config: &ContainerConfig,
    volume: &str,
    targets: &'a [(String, T)],
) -> Vec<(String, &'a T)> {
    let below = |outer: &ContainerMount, (target, value): &'a (String, T)| {
        let path = Path::new(target).strip_prefix(&outer.target).ok()?.to_str()?;
        let path = subpath(outer).map_or_else(|| path.to_owned(), |subpath| format!("{subpath}/{path}"));
        is_plain(&path).then_some((path, value))
    };
    let outer = config.mounts.iter().filter(|mount| is_of(mount, volume));
    outer.flat_map(|outer| targets.iter().filter_map(move |target| below(outer, target))).collect()
}

/// Mounts the image of the shipped files instead of the volume.
pub(super) fn mount_image(config: &mut ContainerConfig, volume: &str, image: &str, is_file: bool) {
    let subpath = if is_file { format!("{FILES}/{SINGLE_FILE}") } else { FILES.to_owned() };
    for mount in config.mounts.iter_mut().filter(|mount| is_of(mount, volume)) {
        mount.source = ContainerMountSource::Image { reference: image.to_owned(), subpath: Some(subpath.clone()) };
    }
}

/// Shipped files hide those of the image, as a bind mount does.
pub(super) fn mount_volume(config: &mut ContainerConfig, backing: &Backing, is_file: bool) {
    for mount in config.mounts.iter_mut().filter(|mount| is_of(mount, &backing.volume)) {
        if let ContainerMountSource::Volume { no_copy, subpath, .. } = &mut mount.source {
            *no_copy = backing.mount.shipped().is_some() || !backing.mount.writable;
            if is_file {
                *subpath = Some(SINGLE_FILE.to_owned());
            }
        }
    }
}

pub(super) fn is_read_only(config: &ContainerConfig, volume: &str) -> bool {
    config.mounts.iter().filter(|mount| is_of(mount, volume)).all(|mount| mount.read_only)
}
