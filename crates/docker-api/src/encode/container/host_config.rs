//! Pure. The `HostConfig` of a container.

use super::{Subject, port_map};
use crate::decode::create::Asked;
use crate::encode::text::signed;
use bollard_stubs::models::{
    DeviceMapping, DeviceRequest, HostConfig, HostConfigCgroupnsModeEnum, HostConfigLogConfig,
    ResourcesBlkioWeightDevice, ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum, ThrottleDevice,
};
use stack_engine::container::{
    AppArmorChoice, BlkioLimit, ContainerConfig as EngineConfig, ContainerMountSource, DEFAULT_MASKED_PATHS,
    DEFAULT_READ_ONLY_PATHS, NamespaceMode, SeccompChoice, UserNamespaceMode,
};
use std::collections::HashMap;

fn restart_policy(policy: stack_engine::container::RestartPolicy) -> RestartPolicy {
    use stack_engine::container::RestartPolicy as Policy;
    let (name, max) = match policy {
        Policy::No => (RestartPolicyNameEnum::NO, 0),
        Policy::OnFailure { most: max } => (RestartPolicyNameEnum::ON_FAILURE, max),
        Policy::Always => (RestartPolicyNameEnum::ALWAYS, 0),
        Policy::UnlessStopped => (RestartPolicyNameEnum::UNLESS_STOPPED, 0),
    };
    RestartPolicy { name: Some(name), maximum_retry_count: Some(i64::from(max)) }
}

fn default_paths(privileged: bool, paths: &[impl ToString]) -> Option<Vec<String>> {
    (!privileged).then(|| paths.iter().map(ToString::to_string).collect())
}

/// `/db:/web/database`: the linked container and its alias in this one.
fn links(subject: &Subject) -> Vec<String> {
    let own = &subject.container.name;
    let pairs = subject.linked.iter().zip(&subject.container.config.links);
    pairs.map(|(other, (_, alias))| format!("/{other}:/{own}/{alias}")).collect()
}

/// The `HostConfig` of the create request, with the daemon's defaults and later updates.
pub fn host_config(subject: &Subject) -> HostConfig {
    let found = found_host_config(subject);
    let Some(Asked { host_config: asked, .. }) = subject.asked() else { return found };
    // A negative quota means unlimited. Return the value that the client sent.
    let no_quota = asked.cpu_quota.filter(|quota| *quota < 0 && found.cpu_quota == Some(0));
    HostConfig {
        annotations: asked.annotations,
        binds: asked.binds,
        blkio_device_read_bps: asked.blkio_device_read_bps,
        blkio_device_read_iops: asked.blkio_device_read_iops,
        blkio_device_write_bps: asked.blkio_device_write_bps,
        blkio_device_write_iops: asked.blkio_device_write_iops,
        blkio_weight_device: asked.blkio_weight_device,
        cap_add: asked.cap_add,
        cap_drop: asked.cap_drop,
        container_id_file: asked.container_id_file,
        cpu_quota: no_quota.or(found.cpu_quota),
        device_cgroup_rules: asked.device_cgroup_rules,
        device_requests: asked.device_requests,
        devices: asked.devices,
        dns: asked.dns,
        dns_options: asked.dns_options,
        dns_search: asked.dns_search,
        extra_hosts: asked.extra_hosts,
        group_add: asked.group_add,
        init: asked.init,
        ipc_mode: asked.ipc_mode.filter(|mode| mode == "shareable").or(found.ipc_mode),
        isolation: asked.isolation,
        mounts: asked.mounts.filter(|mounts| !mounts.is_empty()),
        // The network mode is preserved even after the container disconnects from that network.
        network_mode: asked
            .network_mode
            .filter(|mode| !["", "default"].contains(&mode.as_str()) && !mode.starts_with("container:"))
            .or(found.network_mode),
        // Zero if an update removed the limit.
        pids_limit: found.pids_limit.or(asked.pids_limit.filter(|limit| *limit == 0)),
        port_bindings: asked.port_bindings,
        publish_all_ports: Some(asked.publish_all_ports.unwrap_or(false)),
        runtime: asked.runtime.filter(|runtime| !runtime.is_empty()).or(found.runtime),
        security_opt: asked.security_opt,
        storage_opt: asked.storage_opt.filter(|options| !options.is_empty()),
        sysctls: asked.sysctls.filter(|sysctls| !sysctls.is_empty()),
        tmpfs: asked.tmpfs.filter(|tmpfs| !tmpfs.is_empty()),
        ulimits: asked.ulimits,
        volume_driver: asked.volume_driver,
        volumes_from: asked.volumes_from,
        ..found
    }
}

fn found_host_config(subject: &Subject) -> HostConfig {
    let config = &subject.container.config;
    let resources = &config.resources;
    let mode = |mode: &NamespaceMode, private: &str| match mode {
        NamespaceMode::Private => private.to_owned(),
        NamespaceMode::Host => "host".to_owned(),
        NamespaceMode::Container(other) => format!("container:{other}"),
    };
    let mut security = Vec::new();
    if config.no_new_privileges {
        security.push("no-new-privileges".to_owned());
    }
    match &config.seccomp {
        SeccompChoice::Default => {}
        SeccompChoice::Unconfined => security.push("seccomp=unconfined".to_owned()),
        SeccompChoice::Custom(profile) => security.push(format!("seccomp={profile}")),
    }
    match &config.apparmor {
        AppArmorChoice::Default => {}
        AppArmorChoice::Unconfined => security.push("apparmor=unconfined".to_owned()),
        AppArmorChoice::Profile(name) => security.push(format!("apparmor={name}")),
    }
    security.extend(config.selinux.texts().into_iter().map(|option| format!("label={option}")));
    let devices = config.devices.iter().map(|device| DeviceMapping {
        path_on_host: Some(device.source.clone()),
        path_in_container: Some(device.target.clone()),
        cgroup_permissions: Some(device.permissions.clone()),
    });
    let named = (!config.cdi_devices.is_empty()).then(|| {
        let ids = Some(config.cdi_devices.clone());
        vec![DeviceRequest { driver: Some("cdi".to_owned()), device_ids: ids, ..DeviceRequest::default() }]
    });
    let ulimits = config.ulimits.iter().map(|(name, limit)| ResourcesUlimits {
        name: Some(name.clone()),
        soft: Some(limit.soft),
        hard: Some(limit.hard),
    });
    let swap = |limit: u64| if limit == u64::MAX { -1 } else { signed(limit) };
    HostConfig {
        network_mode: Some(subject.network_mode()),
        port_bindings: Some(port_map(&config.ports, true)),
        log_config: Some(HostConfigLogConfig {
            typ: Some(config.logging.driver.clone().unwrap_or_else(|| "json-file".to_owned())),
            config: Some(config.logging.options.clone().into_iter().collect()),
        }),
        restart_policy: Some(restart_policy(config.restart)),
        auto_remove: Some(config.auto_remove),
        cap_add: Some(config.cap_add.clone()),
        cap_drop: Some(config.cap_drop.clone()),
        dns: Some(config.dns.iter().map(ToString::to_string).collect()),
        dns_options: Some(config.dns_options.clone()),
        dns_search: Some(config.dns_search.clone()),
        extra_hosts: Some(config.extra_hosts.iter().map(|(name, address)| format!("{name}:{address}")).collect()),
        group_add: Some(config.group_add.clone()),
        ipc_mode: Some(if config.without_shm { "none".to_owned() } else { mode(&config.ipc_mode, "private") }),
        pid_mode: Some(mode(&config.pid_mode, "")),
        oom_score_adj: Some(i64::from(config.oom_score_adj.unwrap_or(0))),
        umask: config.umask,
        privileged: Some(config.privileged),
        publish_all_ports: Some(false),
        readonly_rootfs: Some(config.read_only),
        security_opt: Some(security),
        shm_size: Some(config.shm_size.map_or(64 << 20, signed)),
        sysctls: Some(config.sysctls.clone().into_iter().collect()),
        init: Some(config.init),
        devices: Some(devices.collect()),
        device_requests: named,
        ulimits: Some(ulimits.collect()),
        nano_cpus: Some(resources.cpu_limit_millis.map_or(0, |millis| signed(millis.saturating_mul(1_000_000)))),
        cpu_shares: Some(resources.cpu_shares.map_or(0, signed)),
        cpuset_cpus: Some(resources.cpuset_cpus.clone().unwrap_or_default()),
        cpuset_mems: Some(resources.cpuset_mems.clone().unwrap_or_default()),
        memory: Some(resources.memory_bytes.map_or(0, signed)),
        memory_reservation: Some(resources.memory_reservation_bytes.map_or(0, signed)),
        memory_swap: Some(
            resources
                .memory_and_swap_bytes
                .or(resources.memory_bytes.map(|bytes| bytes.saturating_mul(2)))
                .map_or(0, swap),
        ),
        pids_limit: resources.pids.map(signed),
        binds: Some(binds(config)).filter(|binds| !binds.is_empty()),
        uts_mode: Some(mode(&config.uts_mode, "")),
        userns_mode: Some(
            match config.user_namespace {
                UserNamespaceMode::Default => "",
                UserNamespaceMode::Host => "host",
                UserNamespaceMode::Private => "private",
            }
            .to_owned(),
        ),
        cgroupns_mode: Some(match config.cgroup_mode {
            NamespaceMode::Host => HostConfigCgroupnsModeEnum::HOST,
            NamespaceMode::Private | NamespaceMode::Container(_) => HostConfigCgroupnsModeEnum::PRIVATE,
        }),
        masked_paths: config.masked_paths.clone().or_else(|| default_paths(config.privileged, &DEFAULT_MASKED_PATHS)),
        readonly_paths: config
            .read_only_paths
            .clone()
            .or_else(|| default_paths(config.privileged, &DEFAULT_READ_ONLY_PATHS)),
        device_cgroup_rules: Some(config.device_cgroup_rules.clone()),
        links: Some(links(subject)).filter(|links| !links.is_empty()),
        annotations: Some(config.annotations.clone().into_iter().collect::<HashMap<_, _>>())
            .filter(|annotations| !annotations.is_empty()),
        console_size: Some(
            config
                .terminal_size
                .map_or_else(|| vec![0, 0], |size| vec![usize::from(size.rows), usize::from(size.columns)]),
        ),
        runtime: Some(config.runtime.clone().unwrap_or_else(|| subject.default_runtime.to_owned())),
        cpu_quota: Some(resources.cpu_quota_us.map_or(0, signed)),
        cgroup_parent: Some(config.cgroup_parent.clone().unwrap_or_default()),
        cpu_realtime_runtime: Some(resources.cpu_realtime_runtime_us.map_or(0, signed)),
        cpu_realtime_period: Some(resources.cpu_realtime_period_us.map_or(0, signed)),
        storage_opt: config.storage_size.map(|size| HashMap::from([("size".to_owned(), size.to_string())])),
        cpu_period: Some(resources.cpu_period_us.map_or(0, signed)),
        memory_swappiness: resources.swappiness.map(signed),
        oom_kill_disable: Some(resources.oom_kill_disable),
        blkio_weight: Some(resources.blkio_weight.unwrap_or(0)),
        blkio_weight_device: Some(device_weights(config)).filter(|all| !all.is_empty()),
        blkio_device_read_bps: throttles(config, BlkioLimit::ReadBytes),
        blkio_device_write_bps: throttles(config, BlkioLimit::WriteBytes),
        blkio_device_read_iops: throttles(config, BlkioLimit::ReadOperations),
        blkio_device_write_iops: throttles(config, BlkioLimit::WriteOperations),
        ..HostConfig::default()
    }
}

fn device_weights(config: &EngineConfig) -> Vec<ResourcesBlkioWeightDevice> {
    let one = |own: &stack_engine::container::BlkioWeight| ResourcesBlkioWeightDevice {
        path: Some(own.device.clone()),
        weight: Some(usize::from(own.weight)),
    };
    config.resources.blkio_device_weights.iter().map(one).collect()
}

fn throttles(config: &EngineConfig, what: BlkioLimit) -> Option<Vec<ThrottleDevice>> {
    let all = config.resources.blkio_throttles.iter().filter(|throttle| throttle.what == what);
    let all: Vec<_> = all
        .map(|throttle| ThrottleDevice { path: Some(throttle.device.clone()), rate: Some(signed(throttle.rate)) })
        .collect();
    (!all.is_empty()).then_some(all)
}

/// The mounts that can be expressed in Docker's short form.
fn binds(config: &EngineConfig) -> Vec<String> {
    let short = |mount: &stack_engine::container::ContainerMount| {
        let source = match &mount.source {
            ContainerMountSource::Bind { path, .. } => path.display().to_string(),
            ContainerMountSource::Volume { name: Some(name), .. } => name.clone(),
            ContainerMountSource::Volume { name: None, .. }
            | ContainerMountSource::Tmpfs { .. }
            | ContainerMountSource::Image { .. } => return None,
        };
        let mode = if mount.read_only { "ro" } else { "rw" };
        let label = mount.relabel.map(|how| format!(",{}", how.letter())).unwrap_or_default();
        Some(format!("{source}:{}:{mode}{label}", mount.target))
    };
    config.mounts.iter().filter_map(short).collect()
}
