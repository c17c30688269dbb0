//! Pure. Converts a task to the engine's types.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use stack_engine::container::{
    AppArmorChoice, BlkioLimit, BlkioThrottle, BlkioWeight, ContainerConfig, ContainerId, ContainerMount,
    ContainerMountSource, Healthcheck, Logging, NamespaceMode, NetworkMode, Resources, SeccompChoice,
    UserNamespaceMode,
};
use stack_engine::selinux::{Relabel, SelinuxOptions};
use stack_model::limits::{BlockLimitKind, FineLimits};
use stack_model::sidecar::Sidecar;
use stack_model::spec::{self, MountSource, PublishMode};
use stack_model::swarm::{NAMESPACE, OWN_NAME, service_name};
use stack_model::{AssignedNetwork, AssignedTask, NodeId, Placeholders, Slot, TaskId};
use stack_network::PortBinding;

use crate::labels::TASK_LABEL;
use crate::network::overlay;
use crate::secrets;

/// The host that a task runs on.
#[derive(Debug, Clone, Copy)]
pub struct TaskHost<'a> {
    pub node: NodeId,
    pub node_name: &'a str,
    /// The host's networks.
    pub networks: &'a BTreeMap<String, AssignedNetwork>,
    /// The directory of the task files.
    pub files: &'a Path,
}

/// The values for the placeholders in a task's specification.
fn placeholders<'a>(task: TaskId, assigned: &'a AssignedTask, place: TaskHost<'a>) -> Placeholders<'a> {
    let AssignedTask { service, slot, .. } = assigned;
    Placeholders {
        task,
        service,
        labels: &assigned.spec.container.labels,
        slot: *slot,
        node: place.node,
        node_name: place.node_name,
    }
}

/// The content of a secret or config with its templates expanded.
#[must_use]
pub fn filled(text: &str, task: TaskId, assigned: &AssignedTask, place: TaskHost<'_>) -> String {
    placeholders(task, assigned, place).fill_file(text, &assigned.spec.container.environment)
}

/// Tells a task its generic resources as Swarm does: the names of its units, or else the amount.
fn resource_variables(assigned: &AssignedTask) -> impl Iterator<Item = (String, String)> {
    assigned.spec.container.generic_resources.iter().map(|(kind, amount)| {
        let names = assigned.resources.get(kind).map(|names| names.iter().cloned().collect::<Vec<_>>().join(","));
        (format!("DOCKER_RESOURCE_{}", kind.to_ascii_uppercase()), names.unwrap_or_else(|| amount.to_string()))
    })
}

fn assigned_devices(assigned: &AssignedTask) -> impl Iterator<Item = String> {
    let kinds = assigned.resources.iter().filter(|(kind, _)| stack_model::capacity::is_cdi_kind(kind));
    kinds.flat_map(|(kind, names)| names.iter().map(move |name| format!("{kind}={name}")))
}

/// A task's container configuration. The image is referenced by the task's pinned digest.
#[must_use]
pub fn container_config(task: TaskId, assigned: &AssignedTask, place: TaskHost<'_>) -> ContainerConfig {
    let container = &assigned.spec.container;
    let placeholders = placeholders(task, assigned, place);
    let fill = |text: &String| placeholders.fill(text);
    let image = pinned(&container.image);
    let mut labels: BTreeMap<String, String> =
        container.labels.iter().map(|(key, value)| (key.clone(), fill(value))).collect();
    for (label, value) in swarm_labels(task, assigned, place) {
        labels.entry(label.to_owned()).or_insert(value);
    }
    labels.extend(own_labels(task, assigned));
    let variables = container.environment.iter().map(|(key, value)| (key.clone(), fill(value)));
    ContainerConfig {
        image,
        name: Some(placeholders.task_name()),
        entrypoint: container.entrypoint.clone(),
        command: container.command.clone(),
        environment: variables.chain(resource_variables(assigned)).collect(),
        environment_removed: container.environment_removed.clone(),
        labels,
        user: container.user.clone(),
        group_add: container.group_add.clone(),
        working_dir: container.working_dir.clone(),
        hostname: container.hostname.as_ref().map(fill),
        domainname: container.domainname.clone(),
        extra_hosts: container.extra_hosts.clone(),
        dns: container.dns.clone(),
        dns_search: container.dns_search.clone(),
        dns_options: container.dns_options.clone(),
        mounts: container
            .mounts
            .iter()
            .map(|mount| container_mount(mount, &assigned.spec.volumes, &fill))
            .chain(file_mounts(task, assigned, place))
            .collect(),
        read_only: container.read_only,
        storage_size: container.storage_size,
        init: container.init.unwrap_or(false),
        runtime: container.runtime.clone(),
        tty: container.tty,
        stdin_open: container.stdin_open,
        stop_signal: container.stop_signal.clone(),
        stop_grace: container.stop_grace_period.map(stack_model::Milliseconds::to_duration),
        healthcheck: container.healthcheck.as_ref().map(healthcheck),
        cap_add: container.cap_add.clone(),
        cap_drop: container.cap_drop.clone(),
        privileged: container.privileged,
        no_new_privileges: container.no_new_privileges,
        seccomp: match &container.seccomp {
            spec::SeccompProfile::Default => SeccompChoice::Default,
            spec::SeccompProfile::Unconfined => SeccompChoice::Unconfined,
            spec::SeccompProfile::Custom(profile) => SeccompChoice::Custom(profile.clone()),
        },
        apparmor: match &container.apparmor {
            spec::AppArmorProfile::Default => AppArmorChoice::Default,
            spec::AppArmorProfile::Unconfined => AppArmorChoice::Unconfined,
            spec::AppArmorProfile::Named(name) => AppArmorChoice::Profile(name.clone()),
        },
        selinux: SelinuxOptions {
            disabled: container.selinux.disabled,
            user: container.selinux.user.clone(),
            role: container.selinux.role.clone(),
            kind: container.selinux.kind.clone(),
            level: container.selinux.level.clone(),
            file_kind: container.selinux.file_kind.clone(),
        },
        devices: container.devices.clone(),
        cdi_devices: container.cdi_devices.iter().cloned().chain(assigned_devices(assigned)).collect(),
        device_cgroup_rules: container.device_cgroup_rules.clone(),
        masked_paths: container.system_paths_unconfined.then(Vec::new),
        read_only_paths: container.system_paths_unconfined.then(Vec::new),
        ulimits: container.ulimits.clone(),
        sysctls: container.sysctls.clone(),
        shm_size: container.shm_size,
        oom_score_adj: container.oom_score_adj,
        network_mode: match container.network_mode {
            spec::NetworkMode::Networks => NetworkMode::Networks,
            spec::NetworkMode::None => NetworkMode::None,
            spec::NetworkMode::Host => NetworkMode::Host,
        },
        networks: Vec::new(),
        name_scope: Some(assigned.service.stack.to_string()),
        overlays: overlay::endpoints(assigned, place.networks),
        ports: assigned.spec.ports.iter().map(port_binding).collect(),
        pid_mode: namespace_mode(container.pid_mode),
        ipc_mode: namespace_mode(container.ipc_mode),
        uts_mode: namespace_mode(container.uts_mode),
        cgroup_mode: namespace_mode(container.cgroup_mode),
        user_namespace: match container.user_namespace {
            spec::UserNamespaceMode::Default => UserNamespaceMode::Default,
            spec::UserNamespaceMode::Host => UserNamespaceMode::Host,
            spec::UserNamespaceMode::Private => UserNamespaceMode::Private,
        },
        annotations: container.annotations.clone(),
        logging: Logging {
            driver: container.logging.driver.clone(),
            options: container.logging.options.clone(),
            image_name: container.image.digest.is_some().then(|| container.image.reference.clone()),
        },
        resources: resources(&assigned.spec.resources, &container.limits),
        ..ContainerConfig::default()
    }
}

/// Makes a sidecar's container join the namespaces of its partner's container.
pub(crate) fn join_partner(config: &mut ContainerConfig, sidecar: &Sidecar, partner: &ContainerId) {
    if sidecar.network {
        config.network_mode = NetworkMode::Container(partner.clone());
    }
    for (mode, is_shared) in [(&mut config.pid_mode, sidecar.pid), (&mut config.ipc_mode, sidecar.ipc)] {
        if is_shared {
            *mode = NamespaceMode::Container(partner.clone());
        }
    }
}

/// The names on this host of the task's external volumes, which must already exist.
#[must_use]
pub fn external_volumes(task: TaskId, assigned: &AssignedTask, place: TaskHost<'_>) -> BTreeSet<String> {
    let placeholders = placeholders(task, assigned, place);
    let volumes = assigned.spec.volumes.iter().filter(|(_, volume)| volume.external);
    volumes.map(|(key, volume)| placeholders.fill(volume.name.as_ref().unwrap_or(key))).collect()
}

/// A volume with labels or options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DescribedVolume {
    pub labels: BTreeMap<String, String>,
    /// The options of Docker's local driver. If empty, the volume is a host directory.
    pub options: BTreeMap<String, String>,
}

/// The task's volumes that have labels or options, by volume name on the host. They are created before the container.
#[must_use]
pub fn described_volumes(
    task: TaskId,
    assigned: &AssignedTask,
    place: TaskHost<'_>,
) -> BTreeMap<String, DescribedVolume> {
    let placeholders = placeholders(task, assigned, place);
    let mut volumes = BTreeMap::new();
    for mount in &assigned.spec.container.mounts {
        let MountSource::Volume { name: Some(key), labels, .. } = &mount.source else { continue };
        let Some(volume) = assigned.spec.volumes.get(key).filter(|volume| !volume.external) else { continue };
        let mut described = DescribedVolume { labels: volume.labels.clone(), options: volume.driver_options.clone() };
        described.labels.extend(labels.clone());
        if described != DescribedVolume::default() {
            volumes.insert(placeholders.fill(volume.name.as_ref().unwrap_or(key)), described);
        }
    }
    volumes
}

/// An image's reference on the host, using its pinned digest.
fn pinned(image: &spec::Image) -> String {
    image.digest.as_ref().map_or_else(|| image.reference.clone(), ToString::to_string)
}

fn own_labels(task: TaskId, assigned: &AssignedTask) -> BTreeMap<String, String> {
    let key = &assigned.service;
    BTreeMap::from([
        (TASK_LABEL.to_owned(), task.to_string()),
        ("stack.stack".to_owned(), key.stack.to_string()),
        ("stack.service".to_owned(), key.service.to_string()),
        ("stack.slot".to_owned(), assigned.slot.to_string()),
    ])
}

/// Docker Swarm's container labels, which tools on the host use to find a container's service.
fn swarm_labels(task: TaskId, assigned: &AssignedTask, place: TaskHost<'_>) -> Vec<(&'static str, String)> {
    let key = &assigned.service;
    let given = assigned.spec.container.labels.get(OWN_NAME);
    let service = service_name(key, &assigned.spec.container.labels);
    let slot = match assigned.slot {
        Slot::Replica(number) => number.to_string(),
        Slot::Node(node) => node.to_string(),
    };
    let labels = [
        ("com.docker.swarm.node.id", place.node.to_string()),
        ("com.docker.swarm.service.id", key.docker_id()),
        ("com.docker.swarm.task", String::new()),
        ("com.docker.swarm.task.id", task.to_string()),
        ("com.docker.swarm.task.name", format!("{service}.{slot}.{task}")),
        ("com.docker.swarm.service.name", service),
    ];
    // To Docker clients, a service with an explicit name belongs to no stack.
    labels.into_iter().chain(given.is_none().then(|| (NAMESPACE, key.stack.to_string()))).collect()
}

/// One mount for each secret and config.
fn file_mounts(task: TaskId, assigned: &AssignedTask, place: TaskHost<'_>) -> impl Iterator<Item = ContainerMount> {
    assigned.spec.files.iter().enumerate().map(move |(index, file)| ContainerMount {
        // No other container needs access to this file.
        relabel: Some(Relabel::Private),
        target: file.reference.target.clone(),
        read_only: true,
        source: ContainerMountSource::Bind {
            path: secrets::path(place.files, task, index),
            create_host_path: false,
            propagation: None,
            non_recursive: false,
            writable_below: false,
            mapped: true,
        },
    })
}

fn container_mount(
    mount: &spec::Mount,
    volumes: &BTreeMap<String, spec::VolumeSpec>,
    fill: &dyn Fn(&String) -> String,
) -> ContainerMount {
    let relabel = match &mount.source {
        MountSource::Bind { relabel: Some(spec::Relabel::Shared), .. } => Some(Relabel::Shared),
        MountSource::Bind { relabel: Some(spec::Relabel::Private), .. } => Some(Relabel::Private),
        MountSource::Bind { relabel: None, .. }
        | MountSource::Volume { .. }
        | MountSource::Image { .. }
        | MountSource::Tmpfs { .. } => None,
    };
    let source = match &mount.source {
        MountSource::Bind { path, create_host_path, propagation, non_recursive, writable_below, relabel: _ } => {
            ContainerMountSource::Bind {
                // Resolved lexically, as Docker does.
                path: stack_units::path::clean(&fill(path)).into(),
                create_host_path: *create_host_path,
                propagation: propagation.clone(),
                non_recursive: *non_recursive,
                writable_below: *writable_below,
                mapped: false,
            }
        }
        MountSource::Volume { name, no_copy, subpath, labels: _ } => ContainerMountSource::Volume {
            // The planner wrote the full name of every named volume into the task.
            name: name
                .as_ref()
                .map(|key| fill(volumes.get(key).and_then(|volume| volume.name.as_ref()).unwrap_or(key))),
            no_copy: *no_copy,
            subpath: subpath.clone(),
        },
        MountSource::Image { image, subpath } => {
            ContainerMountSource::Image { reference: pinned(image), subpath: subpath.clone() }
        }
        MountSource::Tmpfs { size, mode, options } => {
            ContainerMountSource::Tmpfs { size: *size, mode: *mode, options: options.clone() }
        }
    };
    ContainerMount { relabel, target: mount.target.clone(), read_only: mount.read_only, source }
}

fn resources(planned: &spec::Resources, limits: &FineLimits) -> Resources {
    Resources {
        cpu_limit_millis: planned.cpu_limit_millis,
        memory_bytes: planned.memory_limit_bytes,
        memory_reservation_bytes: Some(planned.memory_reservation_bytes).filter(|bytes| *bytes > 0),
        pids: planned.pids_limit,
        cpu_shares: limits.cpu_shares,
        cpuset_cpus: limits.cpuset.clone(),
        memory_and_swap_bytes: limits.memory_and_swap_bytes,
        swappiness: limits.swappiness,
        blkio_weight: limits.block_weight,
        blkio_device_weights: limits
            .block_device_weights
            .iter()
            .map(|own| BlkioWeight { device: own.path.clone(), weight: own.weight })
            .collect(),
        blkio_throttles: limits
            .block_device_limits
            .iter()
            .map(|limit| BlkioThrottle {
                device: limit.path.clone(),
                what: match limit.kind {
                    BlockLimitKind::ReadBytes => BlkioLimit::ReadBytes,
                    BlockLimitKind::WriteBytes => BlkioLimit::WriteBytes,
                    BlockLimitKind::ReadOperations => BlkioLimit::ReadOperations,
                    BlockLimitKind::WriteOperations => BlkioLimit::WriteOperations,
                },
                rate: limit.rate,
            })
            .collect(),
        ..Resources::default()
    }
}

fn healthcheck(check: &spec::Healthcheck) -> Healthcheck {
    Healthcheck {
        test: check.test.clone(),
        interval: check.interval.map(stack_model::Milliseconds::to_duration),
        timeout: check.timeout.map(stack_model::Milliseconds::to_duration),
        retries: check.retries,
        start_period: check.start_period.map(stack_model::Milliseconds::to_duration),
        start_interval: check.start_interval.map(stack_model::Milliseconds::to_duration),
    }
}

fn port_binding(port: &spec::PublishedPort) -> PortBinding {
    PortBinding {
        host_ip: port.host_ip,
        host_port: port.published.unwrap_or(0),
        host_port_last: None,
        container_port: port.target,
        protocol: port.protocol,
        shared: port.mode == PublishMode::Ingress,
    }
}

const fn namespace_mode(mode: spec::NamespaceMode) -> NamespaceMode {
    match mode {
        spec::NamespaceMode::Private => NamespaceMode::Private,
        spec::NamespaceMode::Host => NamespaceMode::Host,
    }
}

#[cfg(test)]
#[path = "translate_tests.rs"]
mod tests;
