//! Pure. Converts cluster specifications to Swarm documents.

use std::collections::BTreeMap;

use stack_model::spec::{AppArmorProfile, Constraint, Placement};
use stack_model::spec::{
    ContainerSpec, EndpointMode, FailureAction, Healthcheck, Image, MountSource, NetworkMode, PublishMode,
    PublishedPort, RestartCondition, RestartPolicy, SeccompProfile, ServiceMode, ServiceSpec, UpdateOrder,
    UpdatePolicy,
};
use stack_model::swarm::AS_SENT;
use stack_model::{FileKind, Milliseconds, ServiceKey, TaskFile, TaskSpec};

use super::as_sent;
use super::names::{ALONE, IMAGE, NAMESPACE, OWN_NAME, file_id, service_name};
use super::types as docker;
use stack_docker_api::encode::network::overlay_id;
use stack_docker_api::encode::text::{identifier, signed};

/// The default directory for secret files.
pub const SECRETS: &str = "/run/secrets/";

/// Converts a duration to nanoseconds.
pub fn nanoseconds(span: Milliseconds) -> i64 {
    signed(span.0.saturating_mul(1_000_000))
}

/// An image with its tag and digest, as Swarm pins it.
pub fn image(image: &Image) -> String {
    match &image.digest {
        Some(digest) if !image.reference.contains('@') => {
            let has_tag = image.reference.rsplit('/').next().is_some_and(|name| name.contains(':'));
            format!("{}{}@{digest}", image.reference, if has_tag { "" } else { ":latest" })
        }
        _ => image.reference.clone(),
    }
}

/// The labels of a service, including its stack labels.
pub fn labels(key: &ServiceKey, spec: &ServiceSpec) -> BTreeMap<String, String> {
    let mut labels = spec.labels.clone();
    labels.remove(OWN_NAME);
    labels.remove(AS_SENT);
    if labels.remove(ALONE).is_none() {
        labels.insert(NAMESPACE.to_owned(), key.stack.to_string());
        labels.entry(IMAGE.to_owned()).or_insert_with(|| spec.container.image.reference.clone());
    }
    labels
}

/// The desired state of a service.
pub fn service(key: &ServiceKey, spec: &ServiceSpec, task_spec: &TaskSpec) -> docker::ServiceSpec {
    let alone = spec.labels.contains_key(ALONE);
    let mut task_template = task(task_spec, key, alone);
    task_template.placement = Some(placement(&spec.placement));
    task_template.runtime = "container".to_owned();
    let mode = match spec.mode {
        ServiceMode::Replicated { replicas } => docker::Mode {
            replicated: Some(docker::Replicated { replicas: Some(replicas.into()) }),
            ..docker::Mode::default()
        },
        ServiceMode::Global => docker::Mode { global: Some(docker::Nothing {}), ..docker::Mode::default() },
        ServiceMode::ReplicatedJob { total_completions, max_concurrent } => docker::Mode {
            replicated_job: Some(docker::ReplicatedJob {
                // Swarm has no value for "unlimited".
                max_concurrent: Some(if max_concurrent == 0 { total_completions } else { max_concurrent }.into()),
                total_completions: Some(total_completions.into()),
            }),
            ..docker::Mode::default()
        },
        ServiceMode::GlobalJob => docker::Mode { global_job: Some(docker::Nothing {}), ..docker::Mode::default() },
    };
    let normal = docker::ServiceSpec {
        name: service_name(key, &spec.labels),
        labels: labels(key, spec),
        task_template,
        mode,
        update_config: Some(update(&spec.update)),
        rollback_config: spec.rollback.as_ref().map(update),
        networks: Vec::new(),
        endpoint_spec: Some(endpoint(spec)),
    };
    as_sent::restore(&normal, &spec.labels).unwrap_or(normal)
}

/// The service's endpoint mode and published ports.
pub fn endpoint(spec: &ServiceSpec) -> docker::EndpointSpec {
    let mode = match spec.endpoint_mode {
        EndpointMode::Vip => "vip",
        EndpointMode::Dnsrr => "dnsrr",
    };
    docker::EndpointSpec { mode: mode.to_owned(), ports: spec.ports.iter().map(port).collect() }
}

/// A published port.
pub fn port(port: &PublishedPort) -> docker::Port {
    let mode = match port.mode {
        PublishMode::Ingress => "ingress",
        PublishMode::Host => "host",
    };
    docker::Port {
        name: String::new(),
        protocol: port.protocol.as_str().to_owned(),
        target_port: port.target.into(),
        published_port: port.published.unwrap_or_default().into(),
        publish_mode: mode.to_owned(),
    }
}

fn update(policy: &UpdatePolicy) -> docker::UpdateConfig {
    let action = match policy.failure_action {
        FailureAction::Pause => "pause",
        FailureAction::Continue => "continue",
        FailureAction::Rollback => "rollback",
    };
    let order = match policy.order {
        UpdateOrder::StopFirst => "stop-first",
        UpdateOrder::StartFirst => "start-first",
    };
    docker::UpdateConfig {
        parallelism: policy.parallelism.into(),
        delay: nanoseconds(policy.delay),
        failure_action: action.to_owned(),
        monitor: nanoseconds(policy.monitor),
        max_failure_ratio: f64::from(policy.max_failure_ratio_permille) / 1000.0,
        order: order.to_owned(),
    }
}

/// Where tasks may run.
pub fn placement(placement: &Placement) -> docker::Placement {
    let spread = |descriptor: &String| docker::Preference {
        spread: Some(docker::Spread { spread_descriptor: descriptor.clone() }),
    };
    docker::Placement {
        constraints: placement.constraints.iter().map(constraint).collect(),
        preferences: placement.spread.iter().map(spread).collect(),
        max_replicas: placement.max_replicas_per_node.unwrap_or_default().into(),
        platforms: placement
            .platforms
            .iter()
            .map(|one| docker::Platform { architecture: one.architecture.clone(), os: one.os.clone() })
            .collect(),
    }
}

/// Formats a node constraint in Swarm's syntax.
pub fn constraint(constraint: &Constraint) -> String {
    let sign = if constraint.equal { "==" } else { "!=" };
    let value = match (constraint.attribute.as_str(), constraint.value.as_str()) {
        ("node.role", "controller") => "manager",
        (_, value) => value,
    };
    format!("{}{sign}{value}", constraint.attribute)
}

/// The task template. `alone` means that clients see the service as having no stack.
pub fn task(spec: &TaskSpec, key: &ServiceKey, alone: bool) -> docker::TaskSpec {
    let networks = spec.networks.iter().map(|(name, attachment)| {
        // The service's own name is not an alias.
        let own = |alias: &&String| ***alias != *key.service.as_str();
        docker::NetworkAttachment {
            target: overlay_id(name),
            aliases: attachment.aliases.iter().filter(own).cloned().collect(),
            driver_opts: BTreeMap::new(),
        }
    });
    let logging = &spec.container.logging;
    docker::TaskSpec {
        container_spec: Some(container(spec, (!alone).then_some(key))),
        resources: Some(resources(spec)),
        restart_policy: Some(restart(&spec.restart)),
        networks: match spec.container.network_mode {
            NetworkMode::Networks => networks.collect(),
            NetworkMode::None => vec![network_of_host("none")],
            NetworkMode::Host => vec![network_of_host("host")],
        },
        log_driver: logging
            .driver
            .as_ref()
            .map(|driver| docker::Driver { name: driver.clone(), options: logging.options.clone() }),
        ..docker::TaskSpec::default()
    }
}

/// A predefined network that exists on every host.
fn network_of_host(name: &str) -> docker::NetworkAttachment {
    docker::NetworkAttachment { target: identifier("network", name), ..docker::NetworkAttachment::default() }
}

fn restart(policy: &RestartPolicy) -> docker::RestartPolicy {
    let condition = match policy.condition {
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Any => "any",
    };
    docker::RestartPolicy {
        condition: condition.to_owned(),
        delay: policy.delay.map(nanoseconds),
        max_attempts: Some(policy.max_attempts.unwrap_or_default().into()),
        window: policy.window.map(nanoseconds),
    }
}

fn resources(spec: &TaskSpec) -> docker::Resources {
    let resources = &spec.resources;
    let billionths = |millis: u64| signed(millis.saturating_mul(1_000_000));
    let limits = docker::Amounts {
        nano_cpus: resources.cpu_limit_millis.map(billionths).unwrap_or_default(),
        memory_bytes: resources.memory_limit_bytes.map(signed).unwrap_or_default(),
        pids: resources.pids_limit.map(signed).unwrap_or_default(),
        generic_resources: Vec::new(),
    };
    let reservations = docker::Amounts {
        nano_cpus: billionths(resources.cpu_reservation_millis),
        memory_bytes: signed(resources.memory_reservation_bytes),
        generic_resources: super::generic_resources::reserved(&spec.container.generic_resources),
        ..docker::Amounts::default()
    };
    let some = |amounts: docker::Amounts| Some(amounts).filter(|amounts| *amounts != docker::Amounts::default());
    let swap = |total: u64| match total {
        u64::MAX => Some(-1),
        _ => total.checked_sub(resources.memory_limit_bytes?).map(signed),
    };
    docker::Resources {
        limits: some(limits),
        reservations: some(reservations),
        swap_bytes: spec.container.limits.memory_and_swap_bytes.and_then(swap),
        memory_swappiness: spec.container.limits.swappiness.map(signed),
    }
}

fn container(spec: &TaskSpec, stack: Option<&ServiceKey>) -> docker::ContainerSpec {
    let container = &spec.container;
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let environment = container.environment.iter().map(|(name, value)| format!("{name}={value}"));
    let mut labels = container.labels.clone();
    labels.remove(OWN_NAME);
    labels.extend(stack.map(|key| (NAMESPACE.to_owned(), key.stack.to_string())));
    let capability = |name: &String| if name == "ALL" { name.clone() } else { format!("CAP_{name}") };
    let dns = docker::DnsConfig {
        nameservers: container.dns.iter().map(ToString::to_string).collect(),
        search: container.dns_search.clone(),
        options: container.dns_options.clone(),
    };
    let ulimit = |(name, limit): (&String, &stack_oci::Ulimit)| docker::Ulimit {
        name: name.clone(),
        soft: limit.soft,
        hard: limit.hard,
    };
    docker::ContainerSpec {
        image: image(&container.image),
        labels,
        command: container.entrypoint.clone().unwrap_or_default(),
        args: container.command.clone().unwrap_or_default(),
        hostname: text(&container.hostname),
        env: environment.chain(container.environment_removed.iter().cloned()).collect(),
        dir: text(&container.working_dir),
        user: text(&container.user),
        groups: container.group_add.clone(),
        privileges: Some(privileges(container)),
        init: container.init,
        stop_signal: text(&container.stop_signal),
        tty: container.tty,
        open_stdin: container.stdin_open,
        read_only: container.read_only,
        mounts: container.mounts.iter().map(|one| mount(one, spec)).collect(),
        stop_grace_period: container.stop_grace_period.map(nanoseconds),
        healthcheck: container.healthcheck.as_ref().map(healthcheck),
        hosts: container.extra_hosts.iter().map(|(name, address)| format!("{address} {name}")).collect(),
        dns_config: Some(dns).filter(|dns| *dns != docker::DnsConfig::default()),
        secrets: spec.files.iter().filter(|file| file.kind == FileKind::Secret).map(secret).collect(),
        configs: spec.files.iter().filter(|file| file.kind == FileKind::Config).map(config).collect(),
        isolation: "default".to_owned(),
        sysctls: container.sysctls.clone(),
        capability_add: container.cap_add.iter().map(capability).collect(),
        capability_drop: container.cap_drop.iter().map(capability).collect(),
        ulimits: container.ulimits.iter().map(ulimit).collect(),
        oom_score_adj: container.oom_score_adj.unwrap_or_default().into(),
    }
}

fn privileges(container: &ContainerSpec) -> docker::Privileges {
    use base64::Engine as _;
    let selinux = &container.selinux;
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let context = docker::SelinuxContext {
        disable: selinux.disabled,
        user: text(&selinux.user),
        role: text(&selinux.role),
        r#type: text(&selinux.kind),
        level: text(&selinux.level),
    };
    let seccomp = |mode: &str, profile: &str| docker::Seccomp {
        mode: mode.to_owned(),
        profile: base64::engine::general_purpose::STANDARD.encode(profile),
    };
    docker::Privileges {
        credential_spec: None,
        selinux_context: Some(context).filter(|context| *context != docker::SelinuxContext::default()),
        seccomp: match &container.seccomp {
            SeccompProfile::Default => None,
            SeccompProfile::Unconfined => Some(seccomp("unconfined", "")),
            SeccompProfile::Custom(profile) => Some(seccomp("custom", profile)),
        },
        app_armor: match &container.apparmor {
            AppArmorProfile::Default | AppArmorProfile::Named(_) => None,
            AppArmorProfile::Unconfined => Some(docker::AppArmor { mode: "disabled".to_owned() }),
        },
        no_new_privileges: container.no_new_privileges,
    }
}

fn healthcheck(check: &Healthcheck) -> docker::Healthcheck {
    let span = |span: Option<Milliseconds>| span.map(nanoseconds).unwrap_or_default();
    docker::Healthcheck {
        test: check.test.clone(),
        interval: span(check.interval),
        timeout: span(check.timeout),
        start_period: span(check.start_period),
        start_interval: span(check.start_interval),
        retries: check.retries.unwrap_or_default().into(),
    }
}

fn mount(mount: &stack_model::spec::Mount, spec: &TaskSpec) -> docker::Mount {
    let base = docker::Mount { target: mount.target.clone(), read_only: mount.read_only, ..docker::Mount::default() };
    match &mount.source {
        MountSource::Bind { path, create_host_path, propagation, non_recursive, writable_below, .. } => {
            let options = docker::BindOptions {
                propagation: propagation.clone().unwrap_or_default(),
                create_mountpoint: *create_host_path,
                non_recursive: *non_recursive,
                read_only_non_recursive: *writable_below,
                ..docker::BindOptions::default()
            };
            docker::Mount {
                r#type: "bind".to_owned(),
                source: path.clone(),
                bind_options: Some(options).filter(|options| *options != docker::BindOptions::default()),
                ..base
            }
        }
        MountSource::Volume { name, no_copy, subpath, labels } => {
            let volume = name.as_ref().and_then(|name| spec.volumes.get(name));
            let driver = volume.filter(|volume| volume.driver.is_some() || !volume.driver_options.is_empty());
            let options = docker::VolumeOptions {
                no_copy: *no_copy,
                labels: volume.map_or_else(|| labels.clone(), |volume| volume.labels.clone()),
                subpath: subpath.clone().unwrap_or_default(),
                driver_config: driver.map(|volume| docker::Driver {
                    name: volume.driver.clone().unwrap_or_else(|| "local".to_owned()),
                    options: volume.driver_options.clone(),
                }),
            };
            docker::Mount {
                r#type: "volume".to_owned(),
                source: volume.and_then(|volume| volume.name.clone()).or_else(|| name.clone()).unwrap_or_default(),
                volume_options: Some(options).filter(|options| *options != docker::VolumeOptions::default()),
                ..base
            }
        }
        MountSource::Image { image: mounted, subpath } => docker::Mount {
            r#type: "image".to_owned(),
            source: image(mounted),
            image_options: subpath.clone().map(|subpath| docker::ImageOptions { subpath }),
            ..base
        },
        MountSource::Tmpfs { size, mode, options } => {
            let options = docker::TmpfsOptions {
                size_bytes: size.map(signed).unwrap_or_default(),
                mode: mode.unwrap_or_default(),
                options: options.iter().map(|option| option.splitn(2, '=').map(str::to_owned).collect()).collect(),
            };
            docker::Mount {
                r#type: "tmpfs".to_owned(),
                tmpfs_options: Some(options).filter(|options| *options != docker::TmpfsOptions::default()),
                ..base
            }
        }
    }
}

fn target(file: &TaskFile) -> docker::FileTarget {
    let path = &file.reference.target;
    let name = if file.kind == FileKind::Secret { path.strip_prefix(SECRETS).unwrap_or(path) } else { path };
    docker::FileTarget {
        name: name.to_owned(),
        uid: file.reference.uid.to_string(),
        gid: file.reference.gid.to_string(),
        mode: file.reference.mode,
    }
}

fn secret(file: &TaskFile) -> docker::SecretReference {
    docker::SecretReference {
        file: Some(target(file)),
        secret_id: file_id(file.kind, &file.name, &file.content),
        secret_name: file.name.clone(),
    }
}

fn config(file: &TaskFile) -> docker::ConfigReference {
    docker::ConfigReference {
        file: Some(target(file)),
        runtime: None,
        config_id: file_id(file.kind, &file.name, &file.content),
        config_name: file.name.clone(),
    }
}
