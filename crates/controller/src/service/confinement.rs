//! Pure. What a deployer's specification must not have, because it would reach the host or another stack.
//!
//! The patterns name all fields, without `..`, so a new field does not compile until it is classified here.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use stack_api::ErrorCode;
use stack_impact::dns_names;
use stack_model::access::{Exception, ExceptionKind as Kind, ObjectKind, Principal, Right};
use stack_model::ingress::{IngressRoute, RouteOptions};
use stack_model::lifecycle::Hook;
use stack_model::limits::FineLimits;
use stack_model::linux::is_all_capabilities;
use stack_model::spec::{
    AppArmorProfile, BackupSpec, ContainerSpec, Logging, Mount, MountSource, NamespaceMode, NetworkAttachment,
    NetworkMode, NetworkSpec, PublishedPort, Resources, SeccompProfile, SelinuxOptions, UserNamespaceMode, VolumeSpec,
};
use stack_model::swarm::{NAMESPACE, READ_ONLY_SOCKET};
use stack_model::{
    Contents, FileKind, ServiceKey, ServiceName, ServiceSpec, SharedFile, StackName, StackSpec, TaskSpec,
};
use stack_planner::access::{owners, volume_names};
use stack_planner::{State, partners};

use super::{Failure, image_access};

pub const DEFAULT_MAX_REPLICAS: u32 = 50;
pub const DEFAULT_MAX_MEMORY_BYTES: u64 = 4 << 30;
/// The range that the cluster allocates from. These ports can take nothing away from a host.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;
/// Docker's defaults without `NET_RAW`, with which a container can spoof its neighbours.
const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// These affect only the container's own namespaces.
const SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_syncookies",
    "net.ipv6.conf.all.disable_ipv6",
];
/// The other drivers make the daemon connect to an address, or write to the host's own log.
const LOG_DRIVERS: [&str; 3] = ["local", "json-file", "none"];
const TMPFS_OPTIONS: [&str; 16] = [
    "ro",
    "rw",
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "nodev",
    "atime",
    "noatime",
    "relatime",
    "noswap",
    "uid",
    "gid",
    "mode",
    "size",
    "nr_inodes",
];
/// A denial lists this many places.
const MAX_LISTED: usize = 5;

/// A place in a specification, and the exception that it needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub place: String,
    pub needs: Exception,
}

/// Collects the violations of one service or object.
struct Found {
    place: String,
    violations: Vec<Violation>,
}

impl Found {
    const fn at(place: String) -> Self {
        Self { place, violations: Vec::new() }
    }

    fn add(&mut self, key: &str, needed: impl IntoIterator<Item = Exception>) {
        let place = format!("{}{key}", self.place);
        self.violations.extend(needed.into_iter().map(|needs| Violation { place: place.clone(), needs }));
    }

    fn add_if(&mut self, condition: bool, key: &str, kind: Kind, value: Option<&str>) {
        self.add(key, condition.then(|| Exception { kind, value: value.map(str::to_owned) }));
    }
}

/// `None` is unlimited.
pub(super) fn max_memory_bytes<'a>(exceptions: impl Iterator<Item = &'a Exception>) -> Option<u64> {
    let mut granted = exceptions.filter(|exception| exception.kind == Kind::Memory);
    granted.try_fold(DEFAULT_MAX_MEMORY_BYTES, |max, exception| Some(max.max(exception.limit()?)))
}

fn capability(name: &str) -> String {
    let upper = name.to_ascii_uppercase();
    upper.strip_prefix("CAP_").unwrap_or(&upper).to_owned()
}

/// A path with a placeholder is known only on the host.
fn path_exception(kind: Kind, path: &str) -> Exception {
    if path.contains("{{") { Exception::any(kind) } else { Exception::of(kind, path) }
}

fn has_privileged(hooks: &[Hook]) -> bool {
    hooks.iter().any(|Hook { privileged, command: _, user: _, working_dir: _, environment: _ }| *privileged)
}

pub(super) fn drops_net_raw(container: &ContainerSpec) -> bool {
    container.cap_drop.iter().any(|name| is_all_capabilities(name) || capability(name) == "NET_RAW")
}

/// The limits of one user on one stack.
pub(super) struct Limits<'a> {
    pub state: &'a State,
    pub principal: &'a Principal,
    pub stack: &'a StackName,
}

impl Limits<'_> {
    fn exceptions(&self) -> impl Iterator<Item = &Exception> {
        self.principal.grants_for(Some(self.stack.as_str())).flat_map(|grant| &grant.allow)
    }

    pub fn allows(&self, needed: &Exception) -> bool {
        self.exceptions().any(|granted| granted.covers(needed))
    }

    /// Denies the violations that have no exception.
    pub fn check(&self, mut violations: Vec<Violation>) -> Result<(), Failure> {
        violations.retain(|violation| !self.allows(&violation.needs));
        if violations.is_empty() {
            return Ok(());
        }
        let listed = violations.iter().take(MAX_LISTED);
        let mut places: Vec<String> = listed.map(|one| format!("{} needs `{}`", one.place, one.needs)).collect();
        places.extend((violations.len() > MAX_LISTED).then(|| format!("and {} more", violations.len() - MAX_LISTED)));
        let (principal, stack) = (self.principal, self.stack);
        let message = format!("{principal} lacks exceptions on stack `{stack}`: {}", places.join("; "));
        let pattern =
            principal.grants_for(Some(stack.as_str())).max_by_key(|grant| grant.role).map(|grant| &grant.stack);
        let pattern = pattern.map_or_else(|| stack.to_string(), ToString::to_string);
        let flags: BTreeSet<String> = violations
            .iter()
            .map(|one| format!(" --allow '{}'", one.needs.to_string().replace('\'', r"'\''")))
            .collect();
        let flags: String = flags.into_iter().collect();
        Err(Failure::new(ErrorCode::Forbidden, message).with_hint(format!(
"an admin can grant them: `stack user grant {} --stack '{pattern}'{flags}`. Many exceptions give root on the hosts: \
             see docs/secure/access.md",
            principal.name
        )))
    }

    /// `None` is unlimited.
    fn max_memory_bytes(&self) -> Option<u64> {
        max_memory_bytes(self.exceptions())
    }

    /// Applies the two limits that nearly every stack file would violate by omission. Returns the memory limit, if it set one.
    pub fn harden(&self, service: &mut ServiceSpec) -> Option<u64> {
        let container = &mut service.container;
        if !drops_net_raw(container)
            && !container.privileged
            && !self.allows(&Exception::of(Kind::Capability, "NET_RAW"))
        {
            container.cap_drop.push("NET_RAW".to_owned());
        }
        let limit = &mut service.resources.memory_limit_bytes;
        let default = self.max_memory_bytes().filter(|_| limit.is_none_or(|bytes| bytes == 0))?;
        Some(*limit.insert(default))
    }

    /// The whole stack is checked, also unchanged services: they share networks, volumes and files with the changed ones.
    pub fn of_stack(&self, spec: &StackSpec) -> Vec<Violation> {
        let StackSpec { name, services, networks, volumes, secrets, configs } = spec;
        let mut all = Vec::new();
        for (service, one) in services {
            all.extend(self.of_service(spec, service, one));
        }
        for (key, network) in networks {
            let full_name = name.full_name(network.name.as_ref(), key);
            let mut found = Found::at(format!("networks.{key}"));
            found.add("", self.object(ObjectKind::Network, &full_name, network.external));
            all.extend(found.violations);
            all.extend(self.of_network(&format!("networks.{key}"), network));
        }
        for (key, volume) in volumes {
            let mut found = Found::at(format!("volumes.{key}"));
            self.volume(&mut found, &name.full_name(volume.name.as_ref(), key), volume);
            all.extend(found.violations);
        }
        for (kind, files) in [(ObjectKind::Secret, secrets), (ObjectKind::Config, configs)] {
            for (key, SharedFile { name: given, external, labels, template: _, content: _ }) in files {
                let full_name =
                    if *external { given.as_ref().unwrap_or(key).clone() } else { name.full_name(given.as_ref(), key) };
                let mut found = Found::at(format!("{kind}s.{key}"));
                found.add("", self.object(kind, &full_name, *external));
                self.labels(&mut found, labels);
                all.extend(found.violations);
            }
        }
        all
    }

    /// What a process in a container of this task could reach. That includes the containers with which it shares a namespace.
    pub fn of_task(&self, key: &ServiceKey, spec: &TaskSpec) -> Vec<Violation> {
        let mut groups = vec![(key, spec)];
        if let Some((key, partner)) = partners::partner(self.state, key, &spec.container) {
            let running = self.state.tasks_of(key).filter(|task| task.holds_its_node()).map(|task| &task.spec);
            groups.extend(running.chain([&partner.task_spec]).map(|spec| (key, &**spec)));
        }
        let mut all = Vec::new();
        for (key, spec) in groups {
            let sidecars = spec.sidecars.iter().map(|(name, sidecar)| (name, &**sidecar));
            for violation in
                sidecars.chain([(&key.service, spec)]).flat_map(|(name, spec)| self.of_container(name, spec))
            {
                if !all.contains(&violation) {
                    all.push(violation);
                }
            }
        }
        all
    }

    fn of_container(&self, service: &ServiceName, spec: &TaskSpec) -> Vec<Violation> {
        let mut found = Found::at(format!("services.{service}"));
        container(&mut found, &spec.container);
        for (key, volume) in &spec.volumes {
            self.volume(&mut found, volume.name.as_ref().unwrap_or(key), volume);
        }
        found.add(".networks", spec.networks.keys().filter_map(|name| self.object(ObjectKind::Network, name, true)));
        let manual = spec.files.iter().filter(|file| self.state.files(file.kind).contains_key(&file.name));
        found.add("", manual.filter_map(|file| self.object(file.kind.into(), &file.name, true)));
        found.violations
    }

    pub fn of_replicas(service: &ServiceName, count: u32, is_more: bool) -> Vec<Violation> {
        let mut found = Found::at(format!("services.{service}"));
        found.add(
            ".deploy.replicas",
            (is_more && count > DEFAULT_MAX_REPLICAS).then(|| Exception::of(Kind::Replicas, count)),
        );
        found.violations
    }

    pub fn of_labels(&self, place: &str, labels: &BTreeMap<String, String>) -> Vec<Violation> {
        let mut found = Found::at(place.to_owned());
        self.labels(&mut found, labels);
        found.violations
    }

    pub fn of_network(&self, place: &str, network: &NetworkSpec) -> Vec<Violation> {
        let NetworkSpec {
            labels,
            subnets,
            name: _,
            external: _,
            internal: _,
            attachable: _,
            encrypted: _,
            without_ipv4: _,
            ipv6: _,
            mtu: _,
        } = network;
        let mut found = Found::at(place.to_owned());
        self.labels(&mut found, labels);
        found.add(".ipam", subnets.iter().map(|subnet| Exception::of(Kind::Subnet, subnet)));
        found.violations
    }

    /// The exception that using an object needs. `None` for one of the caller's stacks, and for a free name of this stack.
    fn object(&self, kind: ObjectKind, name: &str, is_external: bool) -> Option<Exception> {
        // A volume may have placeholders after a dot. `volume` checks the names that they can give.
        let start = name.split_once("{{").map(|(start, _)| start);
        if start.is_some_and(|start| {
            kind != ObjectKind::Volume
                || !start.contains('.')
                || super::free_names::has_unowned_volume(self.state, start)
        }) {
            return Some(Exception::any(kind.exception()));
        }
        let is_permitted = match owners::owner(self.state, kind, name) {
            Some(owner) => owner == self.stack || self.principal.may(Right::Deploy, Some(owner.as_str())),
            None if owners::exists(self.state, kind, name) => false,
            // A missing external object fails later, with a better message. Only a volume may exist without being known.
            None if is_external => kind != ObjectKind::Volume,
            None => {
                name.starts_with(&format!("{}_", self.stack))
                    || super::free_names::claimants(self.state, kind, name).contains(self.stack)
            }
        };
        (!is_permitted).then(|| Exception::of(kind.exception(), name))
    }

    /// Hosts and the Swarm API take names, owners and volumes from these labels.
    fn labels(&self, found: &mut Found, labels: &BTreeMap<String, String>) {
        let is_own = |key: &str, value: &str| {
            key == ServiceSpec::PRE_START_LABEL || (key == NAMESPACE && value == self.stack.as_str())
        };
        let is_reserved =
            |key: &str| key == NAMESPACE || key.starts_with("stack.") || key.starts_with("com.docker.swarm.");
        let reserved = labels.iter().filter(|(key, value)| is_reserved(key) && !is_own(key, value));
        found.add(".labels", reserved.map(|(key, _)| Exception::of(Kind::Label, key)));
    }

    fn volume(&self, found: &mut Found, name: &str, volume: &VolumeSpec) {
        let VolumeSpec {
            external,
            labels,
            backup,
            name: _,
            driver: _,
            driver_options: _,
            start_empty: _,
            per_replica,
            standby: _,
        } = volume;
        let names = || std::iter::once(name).chain(volume_names::reachable(self.state, name, *per_replica));
        found.add("", names().filter_map(|name| self.object(ObjectKind::Volume, name, *external)));
        let had_options = names().any(|name| owners::had_options(self.state, name));
        found.add_if(had_options || owners::has_options(volume), ".driver_opts", Kind::VolumeOptions, None);
        self.labels(found, labels);
        if let Some(BackupSpec {
            to,
            endpoint,
            before,
            after,
            schedule: _,
            keep: _,
            region,
            credentials: _,
            recipients: _,
            service: _,
        }) = backup
        {
            // The region is part of the default endpoint.
            let region =
                region.iter().filter(|region| !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'));
            let places = std::iter::once(to).chain(endpoint).chain(region);
            found.add(".x-stack-backup", places.map(|place| Exception::of(Kind::Backup, place)));
            found.add_if(has_privileged(before) || has_privileged(after), ".x-stack-backup", Kind::Privileged, None);
        }
    }

    /// To ask a service of another stack is to reach it past the access rules of its routes, as its network would.
    fn route_options(&self, options: &RouteOptions) -> Option<Exception> {
        let RouteOptions {
            forward_auth,
            protocol: _,
            backend_ca: _,
            backend_name: _,
            proxy_protocol: _,
            request_headers: _,
            response_headers: _,
            cors: _,
            compress: _,
            max_body_bytes: _,
            rate_limit: _,
            redirects: _,
            rewrites: _,
        } = options;
        let key = forward_auth.as_ref()?.key(self.stack)?;
        let network = self.state.ingress.services.get(&key).and_then(|routed| routed.networks.first().cloned());
        let needed = Exception::of(
            ObjectKind::Network.exception(),
            network.unwrap_or_else(|| key.stack.full_name(None, "default")),
        );
        (!self.principal.may(Right::Deploy, Some(key.stack.as_str()))).then_some(needed)
    }

    /// The violations of a return to `restored`. What an admin has deployed may stay, but no changing service may use it.
    pub fn of_return(&self, present: &StackSpec, restored: &StackSpec) -> Vec<Violation> {
        let mut changing = restored.clone();
        changing.services.retain(|name, service| present.services.get(name) != Some(service));
        let StackSpec { services, networks, volumes, secrets, configs, name: _ } = &mut changing;
        let is_mounted = |key: &String, mount: &Mount| matches!(&mount.source, MountSource::Volume { name, .. } if name.as_ref() == Some(key));
        networks.retain(|key, _| {
            services.values().any(|one| one.networks.contains_key(key) || (one.networks.is_empty() && key == "default"))
        });
        volumes.retain(|key, _| {
            services.values().flat_map(|one| &one.container.mounts).any(|mount| is_mounted(key, mount))
        });
        configs
            .retain(|key, _| services.values().flat_map(|one| &one.container.configs).any(|file| file.source == *key));
        secrets.retain(|key, _| {
            let of_routes = services.values().flat_map(|one| &one.ingress).flat_map(IngressRoute::secrets);
            services
                .values()
                .flat_map(|one| &one.container.secrets)
                .map(|file| &file.source)
                .chain(of_routes)
                .any(|used| used == key)
        });
        let (tolerated, used) = (self.of_stack(present), self.of_stack(&changing));
        self.of_stack(restored).into_iter().filter(|one| used.contains(one) || !tolerated.contains(one)).collect()
    }

    fn of_service(&self, spec: &StackSpec, name: &ServiceName, service: &ServiceSpec) -> Vec<Violation> {
        let ServiceSpec {
            container: own,
            mode,
            resources,
            ports,
            networks,
            labels,
            ingress,
            canary,
            placement: _,
            restart: _,
            update: _,
            rollback: _,
            depends_on: _,
            endpoint_mode: _,
            sticky: _,
            schedule: _,
            refresh: _,
        } = service;
        let mut found = Found::at(format!("services.{name}"));
        container(&mut found, own);
        let of_mounts = own.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { labels, .. } => Some(labels),
            MountSource::Bind { .. } | MountSource::Image { .. } | MountSource::Tmpfs { .. } => None,
        });
        [labels, &own.labels].into_iter().chain(of_mounts).for_each(|labels| self.labels(&mut found, labels));
        found.add(".image", own.images().filter_map(|image| image_access::needed_for_name(self, &image.reference)));
        found.add(".ports", ports.iter().filter_map(port));
        for IngressRoute {
            host,
            path: _,
            port: _,
            redirect: _,
            tls: _,
            strip_path: _,
            sticky: _,
            allow: _,
            basic_auth: _,
            hold: _,
            timeout: _,
            options,
        } in ingress
        {
            found.add(".x-stack-ingress", [Exception::of(Kind::Host, host)]);
            found.add(".x-stack-ingress.forward_auth", self.route_options(options));
        }
        let implicit = networks.is_empty().then(|| ("default".to_owned(), NetworkAttachment::default()));
        for (key, attachment) in networks.iter().chain(implicit.iter().map(|(key, attachment)| (key, attachment))) {
            let network = spec.name.full_name(spec.networks.get(key).and_then(|network| network.name.as_ref()), key);
            self.attachment(&mut found, (spec, name), &network, attachment);
        }
        // What an admin has deployed may stay as it is: these limits protect resources, and isolate nothing.
        let stored = self.state.stacks.get(self.stack).and_then(|stack| stack.spec.services.get(name));
        if stored != Some(service) {
            found.add_if(!drops_net_raw(own) && !own.privileged, ".cap_drop", Kind::Capability, Some("NET_RAW"));
            memory(&mut found, resources, &own.limits);
            let count = mode.slots().unwrap_or(1).max(canary.unwrap_or(0));
            found.violations.extend(Self::of_replicas(name, count, true));
        }
        found.violations
    }

    /// On a shared network, a name or an address could attract the connections of another stack.
    fn attachment(
        &self,
        found: &mut Found,
        (spec, service): (&StackSpec, &ServiceName),
        network: &str,
        attachment: &NetworkAttachment,
    ) {
        let NetworkAttachment { aliases, address, ipv6_address, interface_name: _, priority: _, gateway_priority: _ } =
            attachment;
        if self.object(ObjectKind::Network, network, true).is_none() {
            return;
        }
        let contested = dns_names::contested(self.state, spec, service, network);
        let names = aliases.iter().chain(&contested);
        found.add(".networks.aliases", names.map(|name| Exception::of(Kind::Alias, name)));
        let addresses = address.iter().map(ToString::to_string).chain(ipv6_address.iter().map(ToString::to_string));
        found.add(".networks", addresses.map(|address| Exception::of(Kind::Subnet, address)));
    }

    /// Rejects references to content that the caller has not sent and that this stack never had. A viewer of another stack can see
    /// the ids of its secrets and shipped files.
    pub fn check_possession(&self, spec: &StackSpec, contents: &Contents, is_preview: bool) -> Result<(), Failure> {
        let deny = |what: String| {
            let message = format!("{} refers to the content of {what} without sending it", self.principal);
            Err(Failure::new(ErrorCode::Forbidden, message).with_hint("deploy with `stack deploy`"))
        };
        for kind in [FileKind::Secret, FileKind::Config] {
            for (key, file) in spec.files(kind).iter().filter(|(_, file)| !file.external) {
                let was_own =
                    |old: &StackSpec| old.files(kind).values().any(|old| !old.external && old.content == file.content);
                if file.content.as_ref().is_some_and(|id| !contents.contains_key(id)) && !self.versions().any(was_own) {
                    return deny(format!("{kind} `{key}`"));
                }
            }
        }
        for (_, mount) in spec.relative_mounts().filter(|_| !is_preview) {
            let Some(files) = mount.shipped() else { continue };
            let has_image = |(_, old): (_, &stack_model::shipping::RelativeMount)| {
                old.shipped().is_some_and(|old| old.image == files.image)
            };
            let uploaders = self.state.access.uploads.get(&files.image);
            if !uploaders.is_some_and(|users| users.contains_key(&self.principal.name))
                && !self.versions().any(|old| old.relative_mounts().any(has_image))
            {
                return deny(format!("`{}`", mount.source));
            }
        }
        Ok(())
    }

    /// The stored versions of the stack.
    pub fn versions(&self) -> impl Iterator<Item = &StackSpec> {
        let stack = self.state.stacks.get(self.stack).into_iter();
        stack
            .flat_map(|stack| stack.versions.iter().filter_map(|version| version.spec.as_ref()).chain([&stack.spec]))
            .map(|spec| &**spec)
    }
}

fn port(port: &PublishedPort) -> Option<Exception> {
    let PublishedPort { published, published_within, target: _, protocol: _, mode: _, host_ip: _, proxy_protocol: _ } =
        port;
    let (first, last) = published.map(|port| (port, port)).or(*published_within)?;
    let range = if first == last { first.to_string() } else { format!("{first}-{last}") };
    (!DYNAMIC_PORTS.contains(&first) || !DYNAMIC_PORTS.contains(&last)).then(|| Exception::of(Kind::Port, range))
}

fn memory(found: &mut Found, resources: &Resources, limits: &FineLimits) {
    let Resources {
        memory_limit_bytes,
        memory_reservation_bytes,
        cpu_limit_millis: _,
        pids_limit: _,
        cpu_reservation_millis: _,
    } = resources;
    let FineLimits {
        memory_and_swap_bytes,
        cpu_shares: _,
        cpuset: _,
        swappiness: _,
        block_weight: _,
        block_device_weights: _,
        block_device_limits: _,
    } = limits;
    // By default a container may swap as much as its limit.
    let needed = memory_limit_bytes
        .filter(|bytes| *bytes > 0 && *memory_and_swap_bytes != Some(u64::MAX))
        .map(|bytes| bytes.max(*memory_reservation_bytes).max(memory_and_swap_bytes.unwrap_or(0) / 2));
    let needs = needed.map_or(Some(Exception::any(Kind::Memory)), |bytes| {
        (bytes > DEFAULT_MAX_MEMORY_BYTES).then(|| Exception::of(Kind::Memory, format!("{}m", bytes.div_ceil(1 << 20))))
    });
    found.add(".deploy.resources.limits.memory", needs);
}

fn container(found: &mut Found, spec: &ContainerSpec) {
    let ContainerSpec {
        privileged,
        post_start,
        pre_stop,
        cap_add,
        devices,
        cdi_devices,
        generic_resources,
        device_cgroup_rules,
        runtime,
        seccomp,
        apparmor,
        selinux,
        system_paths_unconfined,
        sysctls,
        oom_score_adj,
        ulimits,
        network_mode,
        // The partner is in the same stack, and `of_task` covers it.
        sidecar: _,
        pid_mode,
        ipc_mode,
        uts_mode,
        cgroup_mode,
        user_namespace,
        mounts,
        logging: Logging { driver, options: _ },
        // Checked with the service or the stack.
        image: _,
        labels: _,
        relative_mounts: _,
        secrets: _,
        configs: _,
        limits: _,
        cap_drop: _,
        // Without effect outside of the container.
        entrypoint: _,
        command: _,
        environment: _,
        environment_removed: _,
        user: _,
        group_add: _,
        working_dir: _,
        hostname: _,
        domainname: _,
        extra_hosts: _,
        dns: _,
        dns_search: _,
        dns_options: _,
        read_only: _,
        storage_size: _,
        init: _,
        tty: _,
        stdin_open: _,
        stop_signal: _,
        stop_grace_period: _,
        healthcheck: _,
        no_new_privileges: _,
        shm_size: _,
        annotations: _,
        pull_policy: _,
    } = spec;
    found.add_if(*privileged, ".privileged", Kind::Privileged, None);
    found.add_if(has_privileged(post_start), ".post_start", Kind::Privileged, None);
    found.add_if(has_privileged(pre_stop), ".pre_stop", Kind::Privileged, None);
    let added = cap_add.iter().map(|name| capability(name)).filter(|name| !CAPABILITIES.contains(&name.as_str()));
    found.add(".cap_add", added.map(|name| Exception::of(Kind::Capability, name)));
    let nodes = devices.iter().map(|device| &device.source);
    let device = |name: &String| {
        if name.contains("..") { Exception::any(Kind::Device) } else { path_exception(Kind::Device, name) }
    };
    found.add(".devices", nodes.chain(cdi_devices).map(device));
    // The scheduler may choose any device of the kind.
    let kinds = generic_resources.keys().filter(|kind| stack_model::capacity::is_cdi_kind(kind));
    found.add(".deploy.resources.reservations.generic_resources", kinds.map(|kind| device(&format!("{kind}=all"))));
    found.add_if(!device_cgroup_rules.is_empty(), ".device_cgroup_rules", Kind::Device, None);
    found.add(".runtime", runtime.iter().map(|name| Exception::of(Kind::Runtime, name)));
    for (is_changed, option) in [
        (*seccomp != SeccompProfile::Default, "seccomp"),
        (*apparmor != AppArmorProfile::Default, "apparmor"),
        (*selinux != SelinuxOptions::default(), "label"),
        (*system_paths_unconfined, "systempaths"),
    ] {
        found.add_if(is_changed, ".security_opt", Kind::SecurityOption, Some(option));
    }
    let unlisted = sysctls.keys().filter(|name| !SYSCTLS.contains(&name.as_str()));
    found.add(".sysctls", unlisted.map(|name| Exception::of(Kind::Sysctl, name)));
    found.add_if(oom_score_adj.is_some_and(|score| score < 0), ".oom_score_adj", Kind::Priority, None);
    found.add_if(
        ulimits.keys().any(|name| ["rtprio", "nice"].contains(&name.as_str())),
        ".ulimits",
        Kind::Priority,
        None,
    );
    for (is_host, key, namespace) in [
        (*network_mode == NetworkMode::Host, ".network_mode", "network"),
        (*pid_mode == NamespaceMode::Host, ".pid", "pid"),
        (*ipc_mode == NamespaceMode::Host, ".ipc", "ipc"),
        (*uts_mode == NamespaceMode::Host, ".uts", "uts"),
        (*cgroup_mode == NamespaceMode::Host, ".cgroup", "cgroup"),
        (*user_namespace == UserNamespaceMode::Host, ".userns_mode", "user"),
    ] {
        found.add_if(is_host, key, Kind::HostNamespace, Some(namespace));
    }
    mounts.iter().for_each(|one| mount(found, one));
    let remote = driver.iter().filter(|driver| !LOG_DRIVERS.contains(&driver.as_str()));
    found.add(".logging.driver", remote.map(|driver| Exception::of(Kind::LogDriver, driver)));
}

fn mount(found: &mut Found, Mount { source, read_only, target: _ }: &Mount) {
    match source {
        MountSource::Bind { path, propagation, writable_below, relabel, create_host_path: _, non_recursive: _ } => {
            // A read-only mount does not restrict a socket.
            let is_socket = Path::new(path).extension().is_some_and(|end| end == "sock") && path != READ_ONLY_SOCKET;
            let is_read_only = *read_only && !writable_below && relabel.is_none() && !is_socket;
            found.add(".volumes", [path_exception(if is_read_only { Kind::ReadOnlyBind } else { Kind::Bind }, path)]);
            found.add_if(
                propagation.as_deref().is_some_and(|mode| mode.ends_with("shared")),
                ".volumes",
                Kind::Privileged,
                None,
            );
        }
        MountSource::Tmpfs { options, size: _, mode: _ } => {
            let is_known = |option: &String| {
                !option.contains(',')
                    && TMPFS_OPTIONS.contains(&option.split_once('=').map_or(option.as_str(), |(name, _)| name))
            };
            found.add_if(!options.iter().all(is_known), ".tmpfs", Kind::Privileged, None);
        }
        // Checked with the service or the stack.
        MountSource::Volume { name: _, no_copy: _, subpath: _, labels: _ }
        | MountSource::Image { image: _, subpath: _ } => {}
    }
}
