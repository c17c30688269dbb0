//! Pure. Applies a client's service spec to the specification of its stack.
//!
//! Only fields that differ from the current service's document are applied, so settings that Swarm's documents cannot
//! express are preserved.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use stack_model::constraint::normalize_attribute;
use stack_model::spec::{
    AppArmorProfile, Constraint, ContainerSpec, EndpointMode, FailureAction, Healthcheck, Image, Logging, Mount,
    MountSource, NetworkAttachment, NetworkMode, NetworkSpec, PublishMode, PublishedPort, RestartCondition,
    SeccompProfile, SelinuxOptions, ServiceMode, ServiceSpec, UpdateOrder, UpdatePolicy, VolumeSpec,
};
use stack_model::swarm::Platform;
use stack_model::validation::rules::{self, Rule};
use stack_model::{FileKind, FileReference, Milliseconds, ServiceKey, ServiceName, SharedFile, StackSpec};
use stack_oci::{Protocol, Reference, Ulimit};
use stack_planner::State;

use super::files;
use super::names::{ALONE, IMAGE, NAMESPACE, OWN_NAME};
use super::previous::{is_rolled_back, restore_references};
use super::types as docker;
use super::{as_sent, describe};
use crate::SwarmError;
use stack_docker_api::encode::network::overlay_id;
use stack_docker_api::encode::text::identifier;

type Outcome<T> = Result<T, SwarmError>;

/// Runs the block if a field differs from the current service.
macro_rules! changed {
    ($old:expr, $new:expr, $field:ident => $action:expr) => {
        if $old.$field != $new.$field {
            $action
        }
    };
}

fn span(field: &str, nanoseconds: i64) -> Outcome<Milliseconds> {
    let nanoseconds = u64::try_from(nanoseconds).map_err(|_| SwarmError::of(field, "a duration cannot be negative"))?;
    Ok(Milliseconds(nanoseconds.div_ceil(1_000_000)))
}

/// Converts a duration in nanoseconds. Zero means unset.
fn some_span(field: &str, nanoseconds: i64) -> Outcome<Option<Milliseconds>> {
    Ok(Some(span(field, nanoseconds)?).filter(|span| span.0 > 0))
}

fn number<T: TryFrom<u64>>(field: &str, value: impl TryInto<u64>) -> Outcome<T> {
    let value = value.try_into().ok().and_then(|value| T::try_from(value).ok());
    value.ok_or_else(|| SwarmError::of(field, "the number is out of range"))
}

fn text(value: &str) -> Option<String> {
    Some(value.to_owned()).filter(|value| !value.is_empty())
}

fn unsupported(is_given: bool, what: &str) -> Outcome<()> {
    if is_given { Err(SwarmError::NotSupported(format!("{what} is not supported by this cluster"))) } else { Ok(()) }
}

/// Parses an image reference. Swarm writes a pinned image as `NAME:TAG@DIGEST`.
fn image(text: &str) -> Outcome<Image> {
    let reference: Reference = text.parse().map_err(|error| SwarmError::of("Image", error))?;
    Ok(match text.rsplit_once('@').filter(|_| reference.tag().is_some()) {
        Some((name, digest)) => Image { reference: name.to_owned(), digest: digest.parse().ok() },
        None => Image { reference: text.to_owned(), digest: None },
    })
}

/// A service with only an image and default settings.
fn blank(image: &str) -> Outcome<ServiceSpec> {
    let minimal = serde_json::json!({
        "container": {"image": {"reference": image}},
        "mode": {"replicated": {"replicas": 1}},
    });
    serde_json::from_value(minimal).map_err(|error| SwarmError::Invalid(error.to_string()))
}

/// Puts a service into its stack. Returns whether to force replacing its tasks even if nothing else changed.
pub fn put(state: &State, stack: &mut StackSpec, name: &ServiceName, new: &docker::ServiceSpec) -> Outcome<bool> {
    let key = ServiceKey { stack: stack.name.clone(), service: name.clone() };
    let present = state.services.get(&key).filter(|service| !service.removing);
    let old = present.map(|service| describe::service(&key, &service.spec, &service.task_spec)).unwrap_or_default();
    let template = &new.task_template;
    unsupported(template.plugin_spec.is_some() || !matches!(template.runtime.as_str(), "" | "container"), "a plugin")?;
    unsupported(template.network_attachment_spec.is_some(), "NetworkAttachmentSpec")?;
    let container = template.container_spec.clone().unwrap_or_default();
    if container.image.is_empty() {
        return Err(SwarmError::Invalid("ContainerSpec: image reference must be provided".to_owned()));
    }
    let mut spec = match (present, stack.services.get(name).cloned()) {
        // The stack still has the failed version, but the client based its update on the running one.
        (Some(present), Some(requested)) if is_rolled_back(present, &requested) => {
            restore_references(state, stack, &present.spec, &present.task_spec)?;
            (*present.spec).clone()
        }
        (_, Some(requested)) => requested,
        (_, None) => blank(&container.image)?,
    };
    let mut putting = ServiceUpdate { state, stack };
    putting.container(&mut spec, &old.task_template.container_spec.clone().unwrap_or_default(), &container)?;
    putting.template(&mut spec, &key, &old.task_template, template)?;
    changed!(old, new, labels => {
        // Marker labels are hidden, so clients do not send them back.
        let is_mark = |label: &String| label == OWN_NAME || label == ALONE;
        let image = &spec.container.image.reference;
        let is_derived = |label: &String, value: &String| label == NAMESPACE || (label == IMAGE && value == image);
        spec.labels.retain(|label, _| is_mark(label));
        let given = new.labels.iter().filter(|(label, value)| !is_mark(label) && !is_derived(label, value));
        spec.labels.extend(given.map(|(label, value)| (label.clone(), value.clone())));
    });
    changed!(old, new, mode => {
        // Swarm has no value for an unlimited concurrency. To set one would make a release of the scaling that stops a job.
        let limit = |mode: &docker::Mode| mode.replicated_job.as_ref().map(|job| job.max_concurrent);
        let requested = mode(&new.mode)?;
        let stops_job = requested.slots() == Some(0) && requested.is_job() && limit(&old.mode) == limit(&new.mode);
        spec.mode = spec.mode.with_slots(0).filter(|_| stops_job).unwrap_or(requested);
    });
    // Clients send the default restart condition for services, even for jobs.
    if spec.mode.is_job() && spec.restart.condition == RestartCondition::Any {
        spec.restart.condition = RestartCondition::OnFailure;
    }
    changed!(old, new, update_config => {
        spec.update = new.update_config.as_ref().map(update).transpose()?.unwrap_or_default();
    });
    changed!(old, new, rollback_config => spec.rollback = new.rollback_config.as_ref().map(update).transpose()?);
    let (before, after) = (old.endpoint_spec.unwrap_or_default(), new.endpoint_spec.clone().unwrap_or_default());
    changed!(before, after, mode => spec.endpoint_mode = match after.mode.as_str() {
        "" | "vip" => EndpointMode::Vip,
        "dnsrr" => EndpointMode::Dnsrr,
        other => return Err(SwarmError::of("EndpointSpec.Mode", format_args!("expected `vip` or `dnsrr`, not `{other}`"))),
    });
    changed!(before, after, ports => {
        let ports = after.ports.iter().map(|requested| {
            let same = spec.ports.iter().find(|present| describe::port(present) == *requested);
            same.map_or_else(|| port(requested), |present| Ok(present.clone()))
        });
        spec.ports = ports.collect::<Outcome<_>>()?;
    });
    as_sent::record(new, &mut spec.labels);
    stack.services.insert(name.clone(), spec);
    Ok(old.task_template.force_update != template.force_update && present.is_some())
}

/// Drops external networks, secrets and configs that no service in the stack uses any more.
pub fn forget_unused(stack: &mut StackSpec) {
    let services: Vec<&ServiceSpec> = stack.services.values().collect();
    // A stack file chooses its own keys. Entries added through this API use the full name as the key.
    let is_ours = |key: &String, name: &Option<String>| name.as_ref() == Some(key);
    let network = |key: &String| services.iter().any(|service| service.networks.contains_key(key));
    stack.networks.retain(|key, one| !one.external || !is_ours(key, &one.name) || network(key));
    let used: BTreeSet<(FileKind, String)> = [FileKind::Secret, FileKind::Config]
        .into_iter()
        .flat_map(|kind| {
            services.iter().flat_map(move |service| service.file_keys(kind)).map(move |key| (kind, key.clone()))
        })
        .chain(
            stack
                .volumes
                .values()
                .filter_map(|volume| Some((FileKind::Secret, volume.backup.as_ref()?.credentials.clone()?))),
        )
        .collect();
    for kind in [FileKind::Secret, FileKind::Config] {
        stack
            .files_mut(kind)
            .retain(|key, one| !one.external || !is_ours(key, &one.name) || used.contains(&(kind, key.clone())));
    }
}

fn constraint(text: &str) -> Outcome<Constraint> {
    text.parse().map_err(|rule: Rule| {
        SwarmError::of("Placement.Constraints", format_args!("`{text}` {} ({})", rule.problem, rule.hint))
    })
}

fn mode(mode: &docker::Mode) -> Outcome<ServiceMode> {
    let given =
        [mode.replicated.is_some(), mode.global.is_some(), mode.replicated_job.is_some(), mode.global_job.is_some()];
    if given.into_iter().filter(|given| *given).count() > 1 {
        return Err(SwarmError::of("Mode", "must specify only one service mode"));
    }
    if mode.global.is_some() {
        return Ok(ServiceMode::Global);
    }
    if mode.global_job.is_some() {
        return Ok(ServiceMode::GlobalJob);
    }
    if let Some(job) = &mode.replicated_job {
        let at_once = job.max_concurrent.unwrap_or(1);
        return Ok(ServiceMode::ReplicatedJob {
            total_completions: number("TotalCompletions", job.total_completions.unwrap_or(at_once))?,
            max_concurrent: number("MaxConcurrent", at_once)?,
        });
    }
    let replicas = mode.replicated.as_ref().and_then(|mode| mode.replicas).unwrap_or(1);
    Ok(ServiceMode::Replicated { replicas: number("Mode.Replicated.Replicas", replicas)? })
}

fn update(config: &docker::UpdateConfig) -> Outcome<UpdatePolicy> {
    let usual = UpdatePolicy::default();
    let ratio = config.max_failure_ratio;
    if !(0.0..=1.0).contains(&ratio) {
        return Err(SwarmError::of("MaxFailureRatio", "expected a number from 0 to 1"));
    }
    Ok(UpdatePolicy {
        parallelism: number("Parallelism", config.parallelism)?,
        delay: span("Delay", config.delay)?,
        order: match config.order.as_str() {
            "" | "stop-first" => UpdateOrder::StopFirst,
            "start-first" => UpdateOrder::StartFirst,
            other => {
                return Err(SwarmError::of(
                    "Order",
                    format_args!("expected `stop-first` or `start-first`, not `{other}`"),
                ));
            }
        },
        failure_action: match config.failure_action.as_str() {
            "" | "pause" => FailureAction::Pause,
            "continue" => FailureAction::Continue,
            "rollback" => FailureAction::Rollback,
            other => {
                let problem = format!("expected `pause`, `continue` or `rollback`, not `{other}`");
                return Err(SwarmError::of("FailureAction", problem));
            }
        },
        monitor: some_span("Monitor", config.monitor)?.unwrap_or(usual.monitor),
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "expected a value from 0 to 1000")]
        max_failure_ratio_permille: (ratio * 1000.0).round() as u32,
    })
}

fn port(port: &docker::Port) -> Outcome<PublishedPort> {
    Ok(PublishedPort {
        target: number("TargetPort", port.target_port)?,
        published: Some(number("PublishedPort", port.published_port)?).filter(|published| *published > 0),
        published_within: None,
        protocol: match port.protocol.as_str() {
            "" => Protocol::default(),
            "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            "sctp" => Protocol::Sctp,
            other => return Err(SwarmError::of("Protocol", format_args!("unknown value `{other}`"))),
        },
        mode: match port.publish_mode.as_str() {
            "" | "ingress" => PublishMode::Ingress,
            "host" => PublishMode::Host,
            other => {
                return Err(SwarmError::of("PublishMode", format_args!("expected `ingress` or `host`, not `{other}`")));
            }
        },
        host_ip: None,
        proxy_protocol: false,
    })
}

struct ServiceUpdate<'a> {
    state: &'a State,
    stack: &'a mut StackSpec,
}

impl ServiceUpdate<'_> {
    fn template(
        &mut self,
        spec: &mut ServiceSpec,
        key: &ServiceKey,
        old: &docker::TaskSpec,
        new: &docker::TaskSpec,
    ) -> Outcome<()> {
        changed!(old, new, resources => resources(spec, &new.resources.clone().unwrap_or_default())?);
        changed!(old, new, restart_policy => {
            let (before, after) =
                (old.restart_policy.clone().unwrap_or_default(), new.restart_policy.clone().unwrap_or_default());
            restart(spec, &before, &after)?;
        });
        let (before, after) = (old.placement.clone().unwrap_or_default(), new.placement.clone().unwrap_or_default());
        changed!(before, after, constraints => {
            let constraints = after.constraints.iter().map(|text| constraint(text));
            spec.placement.constraints = constraints.collect::<Outcome<_>>()?;
        });
        changed!(before, after, preferences => {
            let spread = after.preferences.iter().filter_map(|preference| preference.spread.as_ref());
            spec.placement.spread = spread.map(|spread| normalize_attribute(&spread.spread_descriptor)).collect();
        });
        changed!(before, after, platforms => {
            let platform = |one: &docker::Platform| Platform { os: one.os.clone(), architecture: one.architecture.clone() };
            spec.placement.platforms = after.platforms.iter().map(platform).collect();
        });
        changed!(before, after, max_replicas => {
            let max = number("Placement.MaxReplicas", after.max_replicas)?;
            spec.placement.max_replicas_per_node = Some(max).filter(|max| *max > 0);
        });
        changed!(old, new, log_driver => {
            let driver = new.log_driver.clone().unwrap_or_default();
            spec.container.logging = Logging { driver: text(&driver.name), options: driver.options };
        });
        changed!(old, new, networks => self.networks(spec, key, &new.networks)?);
        Ok(())
    }

    fn networks(
        &mut self,
        spec: &mut ServiceSpec,
        key: &ServiceKey,
        requested: &[docker::NetworkAttachment],
    ) -> Outcome<()> {
        let is = |target: &str, name: &str| target == name || target == identifier("network", name);
        if let [only] = requested {
            for (name, mode) in [("host", NetworkMode::Host), ("none", NetworkMode::None)] {
                if is(&only.target, name) {
                    spec.container.network_mode = mode;
                    spec.networks.clear();
                    return Ok(());
                }
            }
        }
        spec.container.network_mode = NetworkMode::Networks;
        let before = std::mem::take(&mut spec.networks);
        for one in requested {
            unsupported(!one.driver_opts.is_empty(), "DriverOpts of a network")?;
            unsupported(is(&one.target, "bridge"), "a service on the network `bridge`")?;
            let missing = || SwarmError::NotFound { kind: "network", name: one.target.clone() };
            let known = self.state.networks.keys().find(|name| **name == one.target || overlay_id(name) == one.target);
            let full = |key: &str, given: &Option<String>| self.stack.name.full_name(given.as_ref(), key);
            let is_declared =
                self.stack.networks.iter().any(|(key, own)| !own.external && full(key, &own.name) == one.target);
            let name = known.or(is_declared.then_some(&one.target)).ok_or_else(missing)?;
            let of_stack = self.stack.networks.iter().find(|(key, network)| full(key, &network.name) == *name);
            let network = match of_stack {
                Some((key, _)) => key.clone(),
                // The default network is implicit and not stored.
                None if *name == format!("{}_default", self.stack.name)
                    && self.state.networks.get(name).is_some_and(|network| network.stack.is_some()) =>
                {
                    "default".to_owned()
                }
                None => {
                    let network = NetworkSpec { name: Some(name.clone()), external: true, ..NetworkSpec::default() };
                    self.stack.networks.insert(name.clone(), network);
                    name.clone()
                }
            };
            let own = |alias: &&String| alias.as_str() != key.service.as_str();
            let aliases = one.aliases.iter().filter(own).cloned().collect();
            let present = before.get(&network).cloned().unwrap_or_default();
            spec.networks.insert(network, NetworkAttachment { aliases, ..present });
        }
        Ok(())
    }

    fn container(
        &mut self,
        service: &mut ServiceSpec,
        old: &docker::ContainerSpec,
        new: &docker::ContainerSpec,
    ) -> Outcome<()> {
        let spec = &mut service.container;
        unsupported(!matches!(new.isolation.as_str(), "" | "default"), "Isolation")?;
        changed!(old, new, image => spec.image = image(&new.image)?);
        changed!(old, new, labels => {
            let name = spec.labels.remove_entry(OWN_NAME);
            spec.labels = new.labels.clone();
            spec.labels.retain(|label, _| label != NAMESPACE && label != OWN_NAME);
            spec.labels.extend(name);
        });
        changed!(old, new, command => spec.entrypoint = Some(new.command.clone()).filter(|words| !words.is_empty()));
        changed!(old, new, args => spec.command = Some(new.args.clone()).filter(|words| !words.is_empty()));
        changed!(old, new, hostname => spec.hostname = text(&new.hostname));
        changed!(old, new, env => {
            let (given, removed): (Vec<_>, Vec<_>) = new.env.iter().partition(|line| line.contains('='));
            let pairs = given.into_iter().filter_map(|line| line.split_once('='));
            spec.environment = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            spec.environment_removed = removed.into_iter().cloned().collect();
        });
        changed!(old, new, dir => spec.working_dir = text(&new.dir));
        changed!(old, new, user => spec.user = text(&new.user));
        changed!(old, new, groups => spec.group_add = new.groups.clone());
        changed!(old, new, init => spec.init = new.init);
        changed!(old, new, stop_signal => spec.stop_signal = text(&new.stop_signal));
        changed!(old, new, tty => spec.tty = new.tty);
        changed!(old, new, open_stdin => spec.stdin_open = new.open_stdin);
        changed!(old, new, read_only => spec.read_only = new.read_only);
        changed!(old, new, stop_grace_period => {
            spec.stop_grace_period = new.stop_grace_period.map(|grace| span("StopGracePeriod", grace)).transpose()?;
        });
        changed!(old, new, healthcheck => spec.healthcheck = new.healthcheck.as_ref().map(healthcheck).transpose()?);
        changed!(old, new, hosts => {
            spec.extra_hosts = new.hosts.iter().map(|line| hosts(line)).collect::<Outcome<Vec<_>>>()?.concat();
        });
        changed!(old, new, dns_config => {
            let dns = new.dns_config.clone().unwrap_or_default();
            let address = |text: &String| {
                text.parse::<IpAddr>().map_err(|_| SwarmError::of("DNSConfig", format_args!("`{text}` is not an IP address")))
            };
            spec.dns = dns.nameservers.iter().map(address).collect::<Outcome<_>>()?;
            (spec.dns_search, spec.dns_options) = (dns.search, dns.options);
        });
        changed!(old, new, sysctls => spec.sysctls = new.sysctls.clone());
        let capability = |name: &String| name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
        changed!(old, new, capability_add => spec.cap_add = new.capability_add.iter().map(capability).collect());
        changed!(old, new, capability_drop => spec.cap_drop = new.capability_drop.iter().map(capability).collect());
        changed!(old, new, ulimits => {
            let limit = |one: &docker::Ulimit| (one.name.clone(), Ulimit { soft: one.soft, hard: one.hard });
            spec.ulimits = new.ulimits.iter().map(limit).collect();
        });
        changed!(old, new, oom_score_adj => {
            spec.oom_score_adj = Some(i32::try_from(new.oom_score_adj).map_err(|_| SwarmError::of("OomScoreAdj", "the number is out of range"))?);
        });
        changed!(old, new, privileges => {
            privileges(spec, &old.privileges.clone().unwrap_or_default(), &new.privileges.clone().unwrap_or_default())?;
        });
        changed!(old, new, mounts => {
            let before: BTreeMap<String, Mount> = old.mounts.iter().map(|mount| mount.target.clone())
                .zip(spec.mounts.iter().cloned()).collect();
            let mounts = new.mounts.iter().map(|mount| match before.get(&mount.target) {
                Some(present) if old.mounts.contains(mount) => Ok(present.clone()),
                _ => self.mount(mount),
            });
            spec.mounts = mounts.collect::<Outcome<_>>()?;
        });
        changed!(old, new, secrets => {
            let requested = new.secrets.iter().map(|one| (one.secret_id.as_str(), one.secret_name.as_str(), one.file.as_ref()));
            spec.secrets = self.files(FileKind::Secret, requested)?;
        });
        changed!(old, new, configs => {
            unsupported(new.configs.iter().any(|config| config.runtime.is_some()), "Runtime of a config")?;
            let requested = new.configs.iter().map(|one| (one.config_id.as_str(), one.config_name.as_str(), one.file.as_ref()));
            spec.configs = self.files(FileKind::Config, requested)?;
        });
        Ok(())
    }

    fn mount(&mut self, mount: &docker::Mount) -> Outcome<Mount> {
        unsupported(mount.cluster_options.is_some(), "a mount of type `cluster`")?;
        let source = match mount.r#type.as_str() {
            "bind" => {
                let options = mount.bind_options.clone().unwrap_or_default();
                MountSource::Bind {
                    path: mount.source.clone(),
                    create_host_path: options.create_mountpoint,
                    propagation: text(&options.propagation),
                    non_recursive: options.non_recursive,
                    writable_below: options.read_only_non_recursive,
                    relabel: None,
                }
            }
            "" | "volume" => {
                let options = mount.volume_options.clone().unwrap_or_default();
                // No driver is stored for an existing or anonymous volume, so stack validation would miss this one.
                let driver = options.driver_config.as_ref().map_or("", |driver| &driver.name);
                let unsupported =
                    |rule: Rule| SwarmError::of("Mounts", format_args!("`{driver}` {} ({})", rule.problem, rule.hint));
                rules::volume_driver(driver).map_err(unsupported)?;
                let name = text(&mount.source);
                let labels = if name.is_none() { options.labels.clone() } else { BTreeMap::new() };
                let name = name.map(|name| self.volume(&name, &options));
                MountSource::Volume { name, no_copy: options.no_copy, subpath: text(&options.subpath), labels }
            }
            "tmpfs" => {
                let options = mount.tmpfs_options.clone().unwrap_or_default();
                MountSource::Tmpfs {
                    size: Some(number("TmpfsOptions.SizeBytes", options.size_bytes)?).filter(|size| *size > 0),
                    mode: Some(options.mode).filter(|mode| *mode > 0),
                    options: options.options.iter().map(|words| words.join("=")).collect(),
                }
            }
            "image" => MountSource::Image {
                image: image(&mount.source)?,
                subpath: mount.image_options.as_ref().and_then(|options| text(&options.subpath)),
            },
            other => {
                let problem = format!("unknown type `{other}`: expected `bind`, `volume`, `tmpfs` or `image`");
                return Err(SwarmError::of("Mounts", problem));
            }
        };
        Ok(Mount { target: mount.target.clone(), read_only: mount.read_only, source })
    }

    /// The key of a volume in the stack.
    fn volume(&mut self, name: &str, options: &docker::VolumeOptions) -> String {
        let StackSpec { name: stack, volumes, .. } = &mut *self.stack;
        let driver = options.driver_config.clone().unwrap_or_default();
        let is_meant = |(key, volume): &(&String, &mut VolumeSpec)| stack.full_name(volume.name.as_ref(), key) == name;
        if let Some((key, volume)) = volumes.iter_mut().find(is_meant) {
            // Validation rejects the change if a host has the volume. A mount without options only refers to it.
            if !driver.options.is_empty() && !volume.external {
                volume.driver_options = driver.options;
            }
            return key.clone();
        }
        let mut labels = options.labels.clone();
        labels.remove(NAMESPACE);
        let volume = VolumeSpec {
            name: Some(name.to_owned()),
            driver: text(&driver.name).filter(|driver| driver != "local"),
            driver_options: driver.options,
            labels,
            ..VolumeSpec::default()
        };
        self.stack.volumes.insert(name.to_owned(), volume);
        name.to_owned()
    }

    fn files<'a>(
        &mut self,
        kind: FileKind,
        requested: impl Iterator<Item = (&'a str, &'a str, Option<&'a docker::FileTarget>)>,
    ) -> Outcome<Vec<FileReference>> {
        let mut references = Vec::new();
        for (id, name, target) in requested {
            let file = files::find(self.state, kind, if id.is_empty() { name } else { id })?;
            let full = |key: &str, given: &Option<String>| self.stack.name.full_name(given.as_ref(), key);
            let present = self.stack.files(kind).iter().find(|(key, present)| full(key, &present.name) == file.name);
            let source = match present {
                Some((key, _)) => key.clone(),
                None if file.stack.is_some() => {
                    let message = format!(
                        "{kind} {} belongs to another stack: to share it, create it outside of any stack",
                        file.name
                    );
                    return Err(SwarmError::Conflict(message));
                }
                None => {
                    let shared = SharedFile {
                        name: Some(file.name.clone()),
                        external: true,
                        template: file.template,
                        ..SharedFile::default()
                    };
                    self.stack.files_mut(kind).insert(file.name.clone(), shared);
                    file.name.clone()
                }
            };
            let target = target.cloned().unwrap_or_default();
            let place = if target.name.is_empty() { &file.name } else { &target.name };
            let owner = |field: &str, text: &str| match text {
                "" => Ok(0),
                text => {
                    text.parse::<u32>().map_err(|_| SwarmError::of(field, format_args!("`{text}` is not a number")))
                }
            };
            references.push(FileReference {
                source,
                target: match kind {
                    _ if place.starts_with('/') => place.clone(),
                    FileKind::Secret => format!("{}{place}", describe::SECRETS),
                    FileKind::Config => format!("/{place}"),
                },
                uid: owner("UID", &target.uid)?,
                gid: owner("GID", &target.gid)?,
                mode: if target.mode == 0 { 0o444 } else { target.mode & 0o7777 },
            });
        }
        Ok(references)
    }
}

fn resources(spec: &mut ServiceSpec, resources: &docker::Resources) -> Outcome<()> {
    let (limits, kept) =
        (resources.limits.clone().unwrap_or_default(), resources.reservations.clone().unwrap_or_default());
    unsupported(!limits.generic_resources.is_empty(), "a limit of a generic resource")?;
    spec.container.generic_resources = super::generic_resources::accept(&kept.generic_resources)?;
    let millis =
        |field: &str, billionths: i64| -> Outcome<u64> { Ok(number::<u64>(field, billionths)?.div_ceil(1_000_000)) };
    let some = |value: u64| Some(value).filter(|value| *value > 0);
    spec.resources.cpu_limit_millis = some(millis("Limits.NanoCPUs", limits.nano_cpus)?);
    spec.resources.memory_limit_bytes = some(number("Limits.MemoryBytes", limits.memory_bytes)?);
    spec.resources.pids_limit = some(number("Limits.Pids", if limits.pids == -1 { 0 } else { limits.pids })?);
    spec.resources.cpu_reservation_millis = millis("Reservations.NanoCPUs", kept.nano_cpus)?;
    spec.resources.memory_reservation_bytes = number("Reservations.MemoryBytes", kept.memory_bytes)?;
    spec.container.limits.memory_and_swap_bytes = match (resources.swap_bytes, spec.resources.memory_limit_bytes) {
        (None, _) => None,
        (Some(-1), _) => Some(u64::MAX),
        (Some(swap), Some(memory)) => Some(memory.saturating_add(number("SwapBytes", swap)?)),
        (Some(_), None) => return Err(SwarmError::of("SwapBytes", "it needs `Limits.MemoryBytes`")),
    };
    let swappiness = resources.memory_swappiness.filter(|value| *value != -1);
    spec.container.limits.swappiness = swappiness.map(|value| number("MemorySwappiness", value)).transpose()?;
    Ok(())
}

fn restart(spec: &mut ServiceSpec, old: &docker::RestartPolicy, new: &docker::RestartPolicy) -> Outcome<()> {
    let policy = &mut spec.restart;
    changed!(old, new, condition => policy.condition = match new.condition.as_str() {
        "" | "any" => RestartCondition::Any,
        "on-failure" => RestartCondition::OnFailure,
        "none" => RestartCondition::None,
        other => {
            let problem = format!("expected `none`, `on-failure` or `any`, not `{other}`");
            return Err(SwarmError::of("RestartPolicy.Condition", problem));
        }
    });
    changed!(old, new, delay => {
        policy.delay = new.delay.map(|delay| span("RestartPolicy.Delay", delay)).transpose()?;
    });
    changed!(old, new, max_attempts => {
        let max = new.max_attempts.filter(|max| *max > 0);
        policy.max_attempts = max.map(|max| number("RestartPolicy.MaxAttempts", max)).transpose()?;
    });
    changed!(old, new, window => policy.window = some_span("RestartPolicy.Window", new.window.unwrap_or_default())?);
    Ok(())
}

fn privileges(spec: &mut ContainerSpec, old: &docker::Privileges, new: &docker::Privileges) -> Outcome<()> {
    use base64::Engine as _;
    unsupported(new.credential_spec.is_some(), "a Windows credential spec")?;
    changed!(old, new, no_new_privileges => spec.no_new_privileges = new.no_new_privileges);
    changed!(old, new, selinux_context => {
        let context = new.selinux_context.clone().unwrap_or_default();
        spec.selinux = SelinuxOptions {
            disabled: context.disable,
            user: text(&context.user),
            role: text(&context.role),
            kind: text(&context.r#type),
            level: text(&context.level),
            file_kind: spec.selinux.file_kind.take(),
        };
    });
    changed!(old, new, seccomp => {
        let seccomp = new.seccomp.clone().unwrap_or_default();
        spec.seccomp = match seccomp.mode.as_str() {
            "" | "default" => SeccompProfile::Default,
            "unconfined" => SeccompProfile::Unconfined,
            "custom" => {
                let bytes = base64::engine::general_purpose::STANDARD.decode(&seccomp.profile).ok();
                let profile = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
                SeccompProfile::Custom(profile.ok_or_else(|| SwarmError::of("Seccomp.Profile", "it is not base64"))?)
            }
            other => return Err(SwarmError::of("Seccomp.Mode", format_args!("unknown value `{other}`"))),
        };
    });
    changed!(old, new, app_armor => {
        let mode = new.app_armor.clone().unwrap_or_default().mode;
        spec.apparmor = match mode.as_str() {
            "" | "default" => AppArmorProfile::Default,
            "disabled" => AppArmorProfile::Unconfined,
            other => return Err(SwarmError::of("AppArmor.Mode", format_args!("unknown value `{other}`"))),
        };
    });
    Ok(())
}

fn healthcheck(check: &docker::Healthcheck) -> Outcome<Healthcheck> {
    Ok(Healthcheck {
        test: check.test.clone(),
        interval: some_span("Healthcheck.Interval", check.interval)?,
        timeout: some_span("Healthcheck.Timeout", check.timeout)?,
        retries: Some(number("Healthcheck.Retries", check.retries)?).filter(|retries| *retries > 0),
        start_period: some_span("Healthcheck.StartPeriod", check.start_period)?,
        start_interval: some_span("Healthcheck.StartInterval", check.start_interval)?,
    })
}

/// Parses `ADDRESS NAME…`, or `NAME:ADDRESS` from old clients.
fn hosts(line: &str) -> Outcome<Vec<(String, String)>> {
    let found =
        line.split_once(char::is_whitespace).map(|(address, names)| (names, address)).or_else(|| line.split_once(':'));
    let found = found.filter(|(_, address)| *address == "host-gateway" || address.parse::<IpAddr>().is_ok());
    let (names, address) =
        found.ok_or_else(|| SwarmError::of("Hosts", format_args!("expected `ADDRESS NAME`, not `{line}`")))?;
    Ok(names.split_whitespace().map(|name| (name.to_owned(), address.to_owned())).collect())
}

/// A client before API 1.52 drops the swap settings from the document that it sends back.
pub fn keep_swap(key: &ServiceKey, service: &stack_planner::Service, new: &mut docker::ServiceSpec) {
    let old = describe::service(key, &service.spec, &service.task_spec).task_template.resources.unwrap_or_default();
    if old.swap_bytes.or(old.memory_swappiness).is_some() {
        let resources = new.task_template.resources.get_or_insert_default();
        let has_limit = resources.limits.as_ref().is_some_and(|limits| limits.memory_bytes > 0);
        resources.swap_bytes = resources.swap_bytes.or(old.swap_bytes.filter(|swap| has_limit || *swap == -1));
        resources.memory_swappiness = resources.memory_swappiness.or(old.memory_swappiness);
    }
}
