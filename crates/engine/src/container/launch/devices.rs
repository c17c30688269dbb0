//! Looks up host devices for a container. Has no side effects.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use stack_shim::launch::{DeviceKind, DeviceNode};

use crate::cdi::{self, HostNode, Injection};
use crate::config::{BlkioThrottle, BlkioWeight, ContainerConfig, ContainerId, Resources};
use crate::confinement::ResolvedDevice;
use crate::container::errors::StartError;
use crate::container::record::Record;

/// The devices that a container requests, or all host devices if it is privileged.
pub(super) fn find_devices(id: &ContainerId, config: &ContainerConfig) -> Result<Vec<ResolvedDevice>, StartError> {
    let mut all = Vec::new();
    if config.privileged {
        // Scan /dev and its subdirectories, except for terminals and shared memory, which are private to the container.
        let mut directories = vec![PathBuf::from("/dev")];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(&directory).into_iter().flatten().filter_map(Result::ok) {
                let path = entry.path();
                let Some(text) = path.to_str() else { continue };
                let Ok(kind) = entry.file_type() else { continue };
                if kind.is_dir() && !["/dev/pts", "/dev/shm", "/dev/mqueue", "/dev/hugepages"].contains(&text) {
                    directories.push(path);
                } else if (kind.is_char_device() || kind.is_block_device())
                    && !["/dev/console", "/dev/ptmx"].contains(&text)
                    && let Ok(Some(device)) = found_device(&path, text, "rwm")
                {
                    all.push(device);
                }
            }
        }
    }
    for device in &config.devices {
        let reject = |cause| StartError::Device { id: id.clone(), path: device.source.clone(), cause };
        let found = found_device(Path::new(&device.source), &device.target, &device.permissions)
            .map_err(|error| reject(Some(error)))?
            .ok_or_else(|| reject(None))?;
        all.push(found);
    }
    Ok(all)
}

/// Reads the CDI specs and computes the edits for a container's devices.
pub(super) fn injection(directories: &[PathBuf], record: &Record) -> Result<Injection, StartError> {
    let config = &record.config;
    if config.cdi_devices.is_empty() {
        return Ok(Injection::default());
    }
    // Nodes without an owner get the container's user if it is numeric. Names can only be resolved in the image.
    let user = config.user.as_ref().unwrap_or(&record.image.user);
    let (user, group) = user.split_once(':').unwrap_or((user, ""));
    let number = |text: &str| text.parse().unwrap_or(0);
    let look = |path: &Path| {
        let found = found_device(path, "", "")?;
        Ok(found.map(|ResolvedDevice { node, .. }| HostNode {
            kind: node.kind,
            major: node.major,
            minor: node.minor,
            mode: node.mode,
        }))
    };
    cdi::read(directories)
        .inject(&config.cdi_devices, (number(user), number(group)), &look)
        .map_err(|source| StartError::Cdi { id: record.id.clone(), source })
}

/// Puts a zero for each earlier limit of a device before the new ones, because a cgroup keeps a rule until it is reset.
pub(super) fn with_resets(before: &Resources, resources: &Resources) -> Resources {
    let mut all = resources.clone();
    let throttles = before.blkio_throttles.iter().filter(|old| !resources.blkio_throttles.contains(old));
    let throttles = throttles.filter(|old| Path::new(&old.device).exists());
    all.blkio_throttles.splice(0..0, throttles.map(|old| BlkioThrottle { rate: 0, ..old.clone() }));
    let weights = before.blkio_device_weights.iter().filter(|old| !resources.blkio_device_weights.contains(old));
    let weights = weights.filter(|old| Path::new(&old.device).exists());
    all.blkio_device_weights.splice(0..0, weights.map(|old| BlkioWeight { weight: 0, ..old.clone() }));
    all
}

/// Converts the block device paths in limits to the device numbers that the kernel needs.
pub(super) fn with_device_numbers(id: &ContainerId, resources: &Resources) -> Result<Resources, StartError> {
    let mut resources = resources.clone();
    let throttled = resources.blkio_throttles.iter_mut().map(|throttle| &mut throttle.device);
    let weighed = resources.blkio_device_weights.iter_mut().map(|weight| &mut weight.device);
    for device in throttled.chain(weighed) {
        let reject = |cause| StartError::Device { id: id.clone(), path: device.clone(), cause };
        let metadata = fs::metadata(&*device).map_err(|error| reject(Some(error)))?;
        if !metadata.file_type().is_block_device() {
            return Err(reject(None));
        }
        *device = format!("{}:{}", libc::major(metadata.rdev()), libc::minor(metadata.rdev()));
    }
    Ok(resources)
}

fn found_device(source: &Path, target: &str, access: &str) -> io::Result<Option<ResolvedDevice>> {
    let metadata = fs::metadata(source)?;
    let kind = match metadata.file_type() {
        kind if kind.is_char_device() => DeviceKind::Character,
        kind if kind.is_block_device() => DeviceKind::Block,
        _ => return Ok(None),
    };
    let (major, minor) = (libc::major(metadata.rdev()), libc::minor(metadata.rdev()));
    Ok(Some(ResolvedDevice {
        node: DeviceNode {
            path: target.to_owned(),
            kind,
            major: major.into(),
            minor: minor.into(),
            mode: metadata.mode() & 0o777,
            uid: metadata.uid(),
            gid: metadata.gid(),
        },
        access: access.to_owned(),
    }))
}
