//! Pure. Validation of specifications. `stack check` runs it on the parsed stack file, and a controller before it proposes a stack,
//! whichever API the request came from.
//!
//! It rejects values that no host can apply, or that would be ignored silently. Deserialization and `apply` do not validate, so
//! a stored specification stays loadable when a rule is added.

mod ingress;
mod placement;
mod releases;
pub mod rules;
mod sidecars;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

pub use self::ingress::{InvalidRoute, invalid_routes};
pub use self::placement::{affinity, resource_kind};
pub use self::releases::{canary, cron, refresh, time_zone};
use self::rules::{Checked, OUT_OF_RANGE, Rule, require};
use crate::lifecycle::Hook;
use crate::schedule::Schedule;
use crate::spec::{
    ContainerSpec, Mount, MountSource, NetworkSpec, Placement, Protocol, PublishedPort, ServiceSpec, StackSpec,
    VolumeSpec,
};
use crate::time::Milliseconds;

/// The problem of a reference to another service that does not exist.
pub const NOT_A_SERVICE: &str = "is not a service of this stack";
/// Longer values are truncated in messages.
const MAX_VALUE_CHARS: usize = 80;
/// The kernel's `HOST_NAME_MAX`.
const MAX_HOSTNAME_BYTES: usize = 64;

/// An invalid value of a specification.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// `services`, `networks` or `volumes`.
    pub section: &'static str,
    /// The key within the section.
    pub name: String,
    /// The key as written in a stack file, such as `deploy.placement.constraints`.
    pub key: &'static str,
    /// The invalid value. `None` if it may be secret.
    pub value: Option<String>,
    pub rule: Rule,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}.{}: ", self.section, self.name, self.key)?;
        match &self.value {
            Some(value) => write!(formatter, "`{}` {}", value.escape_debug(), self.rule.problem),
            None => write!(formatter, "the value {}", self.rule.problem),
        }
    }
}

/// All invalid values of a stack.
#[must_use]
pub fn validate(spec: &StackSpec) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (name, service) in &spec.services {
        let mut validator = Validator { section: "services", name: name.as_str(), violations: &mut violations };
        validator.service(service);
        validator.releases(spec, service);
        validator.affinities(spec, name, service);
        validator.generic_resources(service);
        validator.sidecar(spec, name, service);
    }
    ingress::validate(spec, &mut violations);
    for (name, network) in &spec.networks {
        violations.extend(validate_network(name, network));
    }
    for (name, volume) in &spec.volumes {
        Validator { section: "volumes", name, violations: &mut violations }.volume(volume);
    }
    violations
}

/// All invalid values of a network, which need not belong to a stack.
#[must_use]
pub fn validate_network(name: &str, network: &NetworkSpec) -> Vec<Violation> {
    let mut violations = Vec::new();
    if let Some(mtu) = network.mtu {
        Validator { section: "networks", name, violations: &mut violations }.check("driver_opts", mtu, rules::mtu(mtu));
    }
    violations
}

struct Validator<'a> {
    section: &'static str,
    name: &'a str,
    violations: &'a mut Vec<Violation>,
}

impl Validator<'_> {
    fn check(&mut self, key: &'static str, value: impl fmt::Display, checked: Checked) {
        if let Err(rule) = checked {
            self.push(key, Some(value.to_string().chars().take(MAX_VALUE_CHARS).collect()), rule);
        }
    }

    /// Checks a value without including it in the message. Used for commands and variables, which may contain secrets.
    fn check_hidden(&mut self, key: &'static str, checked: Checked) {
        if let Err(rule) = checked {
            self.push(key, None, rule);
        }
    }

    fn check_each<'v>(
        &mut self,
        key: &'static str,
        values: impl IntoIterator<Item = &'v String>,
        rule: fn(&str) -> Checked,
    ) {
        values.into_iter().for_each(|value| self.check(key, value, rule(value)));
    }

    fn push(&mut self, key: &'static str, value: Option<String>, rule: Rule) {
        self.violations.push(Violation { section: self.section, name: self.name.to_owned(), key, value, rule });
    }

    fn service(&mut self, service: &ServiceSpec) {
        self.process(&service.container);
        self.isolation(&service.container);
        self.mounts(&service.container);
        self.placement(&service.placement);
        service.ports.iter().for_each(|port| self.port(port));
        self.duplicate_ports(&service.ports);
        let interfaces = service.networks.values().filter_map(|attachment| attachment.interface_name.as_ref());
        self.check_each("networks", interfaces, rules::interface_name);
        if let Some(bytes) = service.resources.memory_limit_bytes.filter(|bytes| *bytes > 0) {
            self.check("deploy.resources.limits.memory", bytes, rules::memory_limit(bytes));
        }
        for (key, policy) in
            [("deploy.update_config", Some(service.update)), ("deploy.rollback_config", service.rollback)]
        {
            let permille = policy.map_or(0, |policy| policy.max_failure_ratio_permille);
            let checked = require(permille <= 1000, OUT_OF_RANGE, "`max_failure_ratio` must be between 0 and 1");
            self.check(key, f64::from(permille) / 1000.0, checked);
        }
    }

    fn process(&mut self, container: &ContainerSpec) {
        self.no_nul("entrypoint", container.entrypoint.iter().flatten());
        self.no_nul("command", container.command.iter().flatten());
        self.no_nul("environment", container.environment.iter().flat_map(|(name, value)| [name, value]));
        self.no_nul("user", container.user.iter().chain(&container.group_add));
        self.no_nul("working_dir", &container.working_dir);
        self.no_nul("hostname", &container.hostname);
        for name in container.environment.keys().chain(&container.environment_removed) {
            let is_valid = !name.is_empty() && !name.contains('=');
            self.check_hidden(
                "environment",
                require(is_valid, "has an invalid variable name", "a name must not be empty or contain `=`"),
            );
        }
        self.check_each(
            "working_dir",
            container.working_dir.iter().filter(|path| !path.is_empty()),
            rules::absolute_path,
        );
        // Skip templates, whose expanded length is not known yet.
        self.check_each("hostname", container.hostname.iter().filter(|name| !name.contains("{{")), |name| {
            require(name.len() <= MAX_HOSTNAME_BYTES, "is too long", "a hostname is limited to 64 characters")
        });
        self.check_each("extra_hosts", container.extra_hosts.iter().map(|(_, address)| address), rules::host_address);
        self.check_each("stop_signal", &container.stop_signal, rules::signal);
        self.check_each("logging.driver", &container.logging.driver, rules::log_driver);
        if let Some(healthcheck) = &container.healthcheck {
            self.check_hidden("healthcheck.test", rules::healthcheck_test(&healthcheck.test));
        }
        self.hooks("post_start", &container.post_start);
        self.hooks("pre_stop", &container.pre_stop);
    }

    fn no_nul<'v>(&mut self, key: &'static str, values: impl IntoIterator<Item = &'v String>) {
        let has_nul = values.into_iter().any(|value| value.contains('\0'));
        self.check_hidden(
            key,
            require(!has_nul, "contains a NUL character", "remove it: the kernel would truncate the string there"),
        );
    }

    fn hooks(&mut self, key: &'static str, hooks: &[Hook]) {
        for hook in hooks {
            self.check_hidden(key, require(!hook.command.is_empty(), "has no command", "add `command`"));
            self.no_nul(key, &hook.command);
            self.check_each(key, &hook.working_dir, rules::absolute_path);
        }
    }

    fn isolation(&mut self, container: &ContainerSpec) {
        self.check_each("cap_add", &container.cap_add, rules::capability);
        self.check_each("cap_drop", &container.cap_drop, rules::capability);
        self.check_each("sysctls", container.sysctls.keys(), rules::sysctl);
        self.check_each("device_cgroup_rules", &container.device_cgroup_rules, rules::device_cgroup_rule);
        self.check_each("cpuset", container.limits.cpuset.iter().filter(|set| !set.is_empty()), rules::cpuset);
        for device in &container.devices {
            self.check_each("devices", [&device.source, &device.target], rules::absolute_path);
            self.check_each("devices", [&device.permissions], rules::device_permissions);
        }
        for (name, limit) in &container.ulimits {
            self.check("ulimits", name, rules::ulimit_name(name).and(rules::ulimit(*limit)));
        }
        if let Some(score) = container.oom_score_adj {
            let is_valid = rules::OOM_SCORE_RANGE.contains(&score);
            self.check(
                "oom_score_adj",
                score,
                require(is_valid, OUT_OF_RANGE, "`oom_score_adj` must be between -1000 and 1000"),
            );
        }
        if let Some(value) = container.limits.swappiness {
            self.check(
                "mem_swappiness",
                value,
                require(value <= 100, OUT_OF_RANGE, "`mem_swappiness` must be between 0 and 100"),
            );
        }
    }

    fn mounts(&mut self, container: &ContainerSpec) {
        let mut targets = BTreeSet::new();
        for Mount { target, source, .. } in &container.mounts {
            let is_first = targets.insert(target.trim_end_matches('/'));
            self.no_nul("volumes", [target]);
            self.check_each("volumes", [target], rules::mount_target);
            self.check(
                "volumes",
                target,
                require(is_first, "is a duplicate mount point", "remove one of the two mounts"),
            );
            match source {
                MountSource::Bind { path, propagation, .. } => {
                    self.no_nul("volumes", [path]);
                    self.check_each("volumes", [path], rules::absolute_path);
                    self.check_each("volumes", propagation, |mode| {
                        let hint = "use `private`, `shared` or `slave`, or their recursive forms such as `rshared`";
                        require(rules::PROPAGATIONS.contains(&mode), "is not a propagation mode", hint)
                    });
                }
                MountSource::Volume { name, subpath, .. } => {
                    self.no_nul("volumes", name);
                    self.check_each("volumes", subpath, rules::subpath);
                }
                MountSource::Image { subpath, .. } => self.check_each("volumes", subpath, rules::subpath),
                MountSource::Tmpfs { .. } => {}
            }
        }
        self.check_each("secrets", container.secrets.iter().map(|file| &file.target), rules::mount_target);
        self.check_each("configs", container.configs.iter().map(|file| &file.target), rules::mount_target);
    }

    fn placement(&mut self, placement: &Placement) {
        for constraint in &placement.constraints {
            let checked = rules::node_attribute(&constraint.attribute).map_err(|_| rules::CONSTRAINT);
            let operator = if constraint.equal { "==" } else { "!=" };
            let text = format_args!("{} {operator} {}", constraint.attribute, constraint.value);
            self.check("deploy.placement.constraints", text, checked);
        }
        self.check_each("deploy.placement.preferences", &placement.spread, rules::node_attribute);
    }

    fn port(&mut self, port: &PublishedPort) {
        for number in [port.target].into_iter().chain(port.published) {
            self.check("ports", number, require(number != 0, OUT_OF_RANGE, "a port must be between 1 and 65535"));
        }
        if let Some((first, last)) = port.published_within {
            let checked = require((1..=last).contains(&first), "is not a port range", "put the lower port first");
            self.check("ports", format_args!("{first}-{last}"), checked);
        }
        let is_supported = !port.proxy_protocol || port.protocol == Protocol::Tcp;
        let checked = require(is_supported, "cannot use the PROXY protocol", "the PROXY protocol requires TCP");
        self.check("ports", format_args!("{}/{}", port.target, port.protocol.as_str()), checked);
    }

    fn duplicate_ports(&mut self, ports: &[PublishedPort]) {
        // `None` stands for all addresses of the host.
        let mut bound: BTreeMap<(u16, Protocol), BTreeSet<Option<IpAddr>>> = BTreeMap::new();
        for port in ports {
            let Some(number) = port.published else { continue };
            let others = bound.entry((number, port.protocol)).or_default();
            let overlaps = others.contains(&None)
                || others.contains(&port.host_ip)
                || (port.host_ip.is_none() && !others.is_empty());
            others.insert(port.host_ip);
            let checked = require(!overlaps, "is published twice", "choose another host port for one of the two");
            self.check("ports", format_args!("{number}/{}", port.protocol.as_str()), checked);
        }
    }

    fn volume(&mut self, volume: &VolumeSpec) {
        // The planner treats any other driver as shared storage, so a moved task would start with an empty local
        // volume.
        self.check_each("driver", &volume.driver, rules::volume_driver);
        self.check_each("driver_opts", volume.driver_options.keys(), |key| {
            require(
                rules::VOLUME_OPTIONS.contains(&key),
                "is not a volume option",
                "the options are `type`, `device` and `o`, as for mount(8)",
            )
        });
        if let Some(backup) = &volume.backup {
            self.check_each("x-stack-backup.schedule", [&backup.schedule], |pattern| {
                require(
                    pattern.parse::<Schedule>().is_ok(),
                    "is not a cron expression",
                    "use five fields, such as `0 3 * * *`",
                )
            });
            self.check(
                "x-stack-backup.keep",
                backup.keep,
                require(backup.keep > 0, OUT_OF_RANGE, "keep at least one backup"),
            );
            self.check_each("x-stack-backup.to", [&backup.to], |to| {
                let is_valid = to.starts_with('/') || to.starts_with("s3://");
                require(
                    is_valid,
                    "is neither an absolute path nor a bucket",
                    "use `/srv/backups` or `s3://BUCKET/PREFIX`",
                )
            });
        }
        if let Some(standby) = volume.standby {
            let checked =
                require(standby.every >= Milliseconds::from_seconds(1), OUT_OF_RANGE, "`every` must be at least 1s");
            self.check("x-stack-standby.every", standby.every, checked);
            let checked = require(standby.max_pause.0 > 0, OUT_OF_RANGE, "`max_pause` must be at least 1ms");
            self.check("x-stack-standby.max_pause", standby.max_pause, checked);
            if let Some(max_loss) = standby.max_loss {
                let is_valid = max_loss.0 >= standby.every.0.saturating_add(crate::failover::FAILOVER_TIME.0);
                let checked = require(is_valid, OUT_OF_RANGE, "`max_loss` must exceed `every` by at least 10s");
                self.check("x-stack-standby.max_loss", max_loss, checked);
            }
            if standby.auto_failover {
                let is_valid = standby.max_loss.is_some() || standby.sync_size.is_some();
                let checked = require(is_valid, "would never promote a copy", "add `max_loss`, or `mode: sync`");
                self.check("x-stack-standby.failover", "auto", checked);
            }
            if let Some(size) = standby.sync_size {
                let is_valid = (crate::failover::MIN_IMAGE_BYTES..=crate::failover::MAX_IMAGE_BYTES).contains(&size);
                self.check("x-stack-standby.size", size, require(is_valid, OUT_OF_RANGE, "use 128M to 15T"));
                let is_own = volume.driver_options.is_empty() && !volume.start_empty && !volume.external;
                let remedy = "a synchronous volume is not external, and has no `driver_opts` or `x-stack-when-lost`";
                self.check("x-stack-standby.mode", "sync", require(is_own, "is not possible for this volume", remedy));
            }
        }
    }
}
