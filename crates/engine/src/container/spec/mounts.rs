//! Pure. Mounts of a container: the standard ones and the requested ones.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::mount_options::mount_attribute;
use crate::volume::{VolumeDescription, check_name};
use stack_shim::launch::{Joined, Mount, MountSource, Propagation};

use super::{Host, SpecError, absolute};
use crate::cgroup::Hierarchies;
use crate::config::{ContainerConfig, ContainerId, ContainerMountSource, NamespaceMode};
use stack_oci::{Digest, ImageDefaults};

/// The default size of `/dev/shm`, in bytes.
const DEFAULT_SHM: u64 = 64 << 20;

fn filesystem(target: &str, kind: &str, attributes: u64, options: &[(&str, Option<String>)]) -> Mount {
    Mount {
        target: target.to_owned(),
        source: MountSource::Filesystem {
            kind: kind.to_owned(),
            source: kind.to_owned(),
            options: options.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect(),
            strict_target: true,
        },
        attributes,
        topmost_only: false,
        executable: false,
        propagation: Propagation::Private,
    }
}

const CLOSED: u64 = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;

/// The file systems that every container has.
pub(super) fn system_mounts(config: &ContainerConfig, hierarchies: &Hierarchies, joined: &Joined) -> Vec<Mount> {
    let some = |text: &str| Some(text.to_owned());
    let protected = if config.privileged { 0 } else { libc::MOUNT_ATTR_RDONLY };
    let protected_groups = if config.writable_cgroups { 0 } else { protected };
    let mut all = vec![
        filesystem("/proc", "proc", CLOSED, &[]),
        filesystem(
            "/dev",
            "tmpfs",
            libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_STRICTATIME,
            &[("mode", some("755")), ("size", some("65536k"))],
        ),
        filesystem(
            "/dev/pts",
            "devpts",
            libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NOEXEC,
            &[("newinstance", None), ("ptmxmode", some("0666")), ("mode", some("0620")), ("gid", some("5"))],
        ),
        filesystem("/sys", "sysfs", CLOSED | protected, &[]),
    ];
    if hierarchies.legacy.is_empty() {
        if hierarchies.unified.is_some() {
            all.push(filesystem("/sys/fs/cgroup", "cgroup2", CLOSED | protected_groups, &[]));
        }
    } else {
        // Keep it writable: systemd creates directories here for missing hierarchies.
        all.push(filesystem("/sys/fs/cgroup", "tmpfs", CLOSED, &[("mode", some("755"))]));
        for legacy in &hierarchies.legacy {
            let target = format!("/sys/fs/cgroup/{}", legacy.controllers.join(",").trim_start_matches("name="));
            let options: Vec<(&str, Option<String>)> = legacy
                .controllers
                .iter()
                .map(|name| name.split_once('=').map_or((name.as_str(), None), |(key, value)| (key, some(value))))
                .collect();
            all.push(filesystem(&target, "cgroup", CLOSED | protected_groups, &options));
        }
    }
    // mqueue shows the queues of the IPC namespace that it is mounted in, even a shared one.
    all.push(filesystem("/dev/mqueue", "mqueue", CLOSED, &[]));
    match (&config.ipc_mode, joined.ipc) {
        _ if config.without_shm => {}
        (NamespaceMode::Private, _) => {
            let shm = config.shm_size.unwrap_or(DEFAULT_SHM).to_string();
            let mut mount = filesystem("/dev/shm", "tmpfs", CLOSED, &[("mode", some("1777")), ("size", Some(shm))]);
            if let MountSource::Filesystem { source, .. } = &mut mount.source {
                // The source name that `df` shows in a Docker container.
                "shm".clone_into(source);
            }
            all.push(mount);
        }
        (NamespaceMode::Container(_), Some(peer)) => all.push(Mount {
            target: "/dev/shm".to_owned(),
            source: MountSource::OfPeer { peer, path: "/dev/shm".to_owned() },
            attributes: 0,
            topmost_only: false,
            executable: false,
            propagation: Propagation::Private,
        }),
        (NamespaceMode::Host | NamespaceMode::Container(_), _) => {
            all.push(bind("/dev/shm", PathBuf::from("/dev/shm"), 0, Propagation::Private));
        }
    }
    all
}

/// Sets the SELinux label of a file system that is private to the container. Other file systems have their own labels
/// or labelling mechanism.
pub(super) fn label_files(mount: &mut Mount, label: &str) {
    if let MountSource::Filesystem { kind, options, .. } = &mut mount.source
        && ["tmpfs", "devpts"].contains(&kind.as_str())
    {
        options.push(("context".to_owned(), Some(label.to_owned())));
    }
}

/// A bind mount of a host path.
pub(super) fn bind(target: &str, path: PathBuf, attributes: u64, propagation: Propagation) -> Mount {
    Mount {
        target: target.to_owned(),
        source: MountSource::Bind { path, subpath: None, recursive: true, copy_up: false, mapped: false },
        attributes,
        topmost_only: false,
        executable: false,
        propagation,
    }
}

/// Makes a bind mount idmapped, so that files keep their host owners in a user namespace.
pub(super) fn mapped(mut mount: Mount) -> Mount {
    if let MountSource::Bind { mapped, .. } = &mut mount.source {
        *mapped = true;
    }
    mount
}

/// A container's volumes. Anonymous volumes are named after its id, so the same configuration always yields the same
/// volume.
#[must_use]
pub fn volumes(id: &ContainerId, config: &ContainerConfig, image: &ImageDefaults) -> Vec<ContainerVolume> {
    let own = |target: &str| {
        if config.hashed_volumes.iter().any(|hashed| hashed == target) {
            return format!("{id}.own-{:.32}", Digest::of(target.as_bytes()).hex());
        }
        let plain: String =
            target.chars().map(|character| if character.is_ascii_alphanumeric() { character } else { '_' }).collect();
        format!("{id}.own{plain}")
    };
    let mut all = Vec::new();
    for mount in &config.mounts {
        if let ContainerMountSource::Volume { name, .. } = &mount.source {
            all.push(ContainerVolume {
                target: mount.target.clone(),
                name: name.clone().unwrap_or_else(|| own(&mount.target)),
                anonymous: name.is_none(),
                description: config.own_volumes.get(&mount.target).cloned().unwrap_or_default(),
            });
        }
    }
    for target in &image.volumes {
        if !config.mounts.iter().any(|mount| mount.target.trim_end_matches('/') == target.trim_end_matches('/')) {
            all.push(ContainerVolume {
                target: target.clone(),
                name: own(target),
                anonymous: true,
                description: VolumeDescription::default(),
            });
        }
    }
    all
}

/// Hashes the names of the anonymous volumes that would be too long, or equal, as those of `/a/b` and `/a-b`. Only for a new
/// container, because an existing one must keep its volumes.
pub(crate) fn disambiguate_volumes(id: &ContainerId, config: &mut ContainerConfig, image: &ImageDefaults) {
    config.hashed_volumes.clear();
    let mut names = BTreeSet::new();
    for ContainerVolume { name, target, .. } in volumes(id, config, image).into_iter().filter(|one| one.anonymous) {
        if check_name(&name).is_err() || !names.insert(name) {
            config.hashed_volumes.push(target);
        }
    }
}

/// A volume that a container uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerVolume {
    pub target: String,
    pub name: String,
    /// The volume is anonymous and belongs to this container alone.
    pub anonymous: bool,
    /// The settings for creating it if it is missing.
    pub description: VolumeDescription,
}

/// Parses a propagation mode.
pub(super) fn propagation(target: &str, text: Option<&str>) -> Result<Propagation, SpecError> {
    match text.unwrap_or("rprivate") {
        "private" | "rprivate" | "" => Ok(Propagation::Private),
        "slave" | "rslave" => Ok(Propagation::Slave),
        "shared" | "rshared" => Ok(Propagation::Shared),
        other => Err(SpecError::Propagation { target: target.to_owned(), propagation: other.to_owned() }),
    }
}

/// The mounts that the configuration and the image request.
pub(super) fn chosen_mounts(
    id: &ContainerId,
    config: &ContainerConfig,
    image: &ImageDefaults,
    host: &Host<'_>,
) -> Result<Vec<Mount>, SpecError> {
    let mut all = Vec::new();
    for mount in &config.mounts {
        let target = absolute("the mount target", &mount.target)?;
        let attributes = if mount.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
        let made = match &mount.source {
            ContainerMountSource::Bind { path, propagation: text, non_recursive, writable_below, mapped, .. } => {
                let mut made = bind(&target, path.clone(), attributes, propagation(&target, text.as_deref())?);
                if let MountSource::Bind { recursive, mapped: is_mapped, .. } = &mut made.source {
                    (*recursive, *is_mapped) = (!non_recursive, *mapped);
                }
                made.topmost_only = *writable_below;
                // Configs and secrets are under /run, which many hosts mount with `noexec`.
                made.executable = *mapped;
                made
            }
            ContainerMountSource::Tmpfs { size, mode, options: given } => {
                let mode = mode.or((!config.tmpfs_inherits_mode).then_some(0o1777));
                let mut options = Vec::from_iter(mode.map(|mode| ("mode", Some(format!("{:o}", mode & 0o7777)))));
                if let Some(size) = size {
                    options.push(("size", Some(size.to_string())));
                }
                let chosen = tmpfs_options(&target, given)?;
                options.retain(|(key, _)| !chosen.values.iter().any(|(name, _)| name == key));
                options.extend(chosen.values.iter().map(|(key, value)| (key.as_str(), Some(value.clone()))));
                let mut made = filesystem(&target, "tmpfs", chosen.attributes | attributes, &options);
                if let MountSource::Filesystem { strict_target, .. } = &mut made.source {
                    *strict_target = false;
                }
                made
            }
            ContainerMountSource::Image { subpath, .. } => Mount {
                target,
                source: MountSource::Image {
                    lower: host.images.get(&mount.target).cloned().unwrap_or_default(),
                    subpath: subpath.clone(),
                },
                // The mount is unwritable anyway, but /proc/mounts and statvfs(3) should report it as read-only.
                attributes: libc::MOUNT_ATTR_RDONLY,
                topmost_only: false,
                executable: false,
                propagation: Propagation::Private,
            },
            ContainerMountSource::Volume { no_copy, subpath, .. } => Mount {
                target,
                source: MountSource::Bind {
                    path: host.volumes.get(&mount.target).cloned().unwrap_or_default(),
                    subpath: subpath.clone(),
                    recursive: false,
                    copy_up: !no_copy,
                    mapped: true,
                },
                attributes,
                topmost_only: false,
                executable: false,
                propagation: Propagation::Private,
            },
        };
        all.push(made);
    }
    let configured = config.mounts.len();
    for volume in volumes(id, config, image)
        .into_iter()
        .skip(config.mounts.iter().filter(|mount| matches!(mount.source, ContainerMountSource::Volume { .. })).count())
    {
        all.push(Mount {
            target: absolute("an image volume", &volume.target)?,
            source: MountSource::Bind {
                path: host.volumes.get(&volume.target).cloned().unwrap_or_default(),
                subpath: None,
                recursive: false,
                copy_up: true,
                mapped: true,
            },
            attributes: 0,
            topmost_only: false,
            executable: false,
            propagation: Propagation::Private,
        });
    }
    debug_assert!(all.len() >= configured, "every configured mount has been converted");
    // Mount parents first, or they would hide their children.
    all.sort_by_key(|mount| mount.target.matches('/').count());
    let mut targets: Vec<&str> = all.iter().map(|mount| mount.target.as_str()).collect();
    targets.sort_unstable();
    if let Some(two) = targets.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(SpecError::TwoMounts { target: two[0].to_owned() });
    }
    Ok(all)
}

/// The files in /proc that may be overmounted, so that tools like lxcfs can provide per-container values.
const PROC_OVERMOUNTS: [&str; 8] = [
    "/proc/cpuinfo",
    "/proc/diskstats",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/slabinfo",
    "/proc/stat",
    "/proc/swaps",
    "/proc/uptime",
];

/// Rejects mounts over /proc, because a container's confinement is read and set through it.
pub(super) fn outside_proc(target: &str, source: Option<&ContainerMountSource>) -> Result<(), SpecError> {
    let target = absolute("the mount target", target)?;
    let is_hosts_own =
        matches!(source, Some(ContainerMountSource::Bind { path, .. }) if path == std::path::Path::new("/proc"));
    let is_shown = PROC_OVERMOUNTS.contains(&target.as_str()) && source.is_some();
    let is_in_proc = target == "/proc" || target.starts_with("/proc/");
    if is_in_proc && !is_shown && !(is_hosts_own && target == "/proc") {
        return Err(SpecError::Proc { target });
    }
    Ok(())
}

/// Options of a tmpfs: `MOUNT_ATTR_*` bits, and values for the file system itself.
pub(super) struct TmpfsOptions {
    attributes: u64,
    values: Vec<(String, String)>,
}

/// Parses options in mount(8) syntax.
pub(super) fn tmpfs_options(target: &str, options: &[String]) -> Result<TmpfsOptions, SpecError> {
    let mut chosen = TmpfsOptions { attributes: CLOSED, values: Vec::new() };
    for option in options.iter().map(|option| option.trim()).filter(|option| !option.is_empty()) {
        let reject = || SpecError::TmpfsOption { target: target.to_owned(), option: option.to_owned() };
        if let Some((key, value)) = option.split_once('=') {
            let fits = match key {
                "mode" => u32::from_str_radix(value, 8).is_ok(),
                "uid" | "gid" => value.parse::<u32>().is_ok(),
                "size" | "nr_blocks" | "nr_inodes" => {
                    let digits = value.trim_end_matches(['k', 'K', 'm', 'M', 'g', 'G', '%']);
                    digits.len() + 1 >= value.len() && digits.parse::<u64>().is_ok()
                }
                _ => false,
            };
            if !fits {
                return Err(reject());
            }
            chosen.values.retain(|(name, _)| name != key);
            chosen.values.push((key.to_owned(), value.to_owned()));
            continue;
        }
        let (attribute, is_set) = match option {
            "strictatime" => (libc::MOUNT_ATTR_STRICTATIME, true),
            "async" => (0, true),
            option => mount_attribute(option).ok_or_else(reject)?,
        };
        if is_set {
            chosen.attributes |= attribute;
        } else {
            chosen.attributes &= !attribute;
        }
    }
    Ok(chosen)
}
