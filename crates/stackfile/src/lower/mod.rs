//! Pure. Converts the canonical tree to a [`StackSpec`]. The `schema` tables have already rejected unsupported keys;
//! unsupported values are rejected here.

mod advice;
mod affinity;
mod backups;
pub(crate) mod build;
mod container;
mod devices;
mod docker_socket;
mod files;
mod ingress;
mod isolation;
mod lifecycle;
mod limits;
mod links;
mod mounts;
mod one_host;
mod own_name;
mod pre_start;
pub(crate) mod read;
mod releases;
mod service;
mod sidecars;
mod standby;
mod templates;

use std::collections::BTreeMap;

use ipnet::IpNet;
use stack_model::spec::{NetworkSpec, PublishMode, ServiceSpec, VolumeSpec};
use stack_model::validation::{Violation, rules, validate};
use stack_model::{FileContents, FileKind, ServiceName, StackName, StackSpec};

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Problem, did_you_mean};
use crate::tree::{Entry, Node};
use read::Fields;
use service::TakenPorts;

/// The inputs to lowering other than the tree.
pub(crate) struct Context<'a> {
    /// The base for relative paths: absolute, or empty if the caller has no directory.
    pub directory: &'a str,
    /// Reads a file (a seccomp profile) by its path as written.
    pub read_file: &'a dyn Fn(&str) -> Result<String, String>,
    /// Reads the file of a secret or config, which need not be text.
    pub read_bytes: &'a dyn Fn(&str) -> Result<Vec<u8>, String>,
    /// Looks up an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
}

/// Lowers the whole stack. Returns `None` on errors, which are reported in the journal.
pub(crate) fn lower(
    root: &Node,
    name: Option<StackName>,
    mounted_paths: &[crate::MountedPath],
    context: &Context<'_>,
    journal: &mut Journal,
) -> Option<(StackSpec, FileContents)> {
    let top = Fields::new(root, Path::Root);
    let mut services = BTreeMap::new();
    let mut taken = TakenPorts::new();
    let service_fields = top.fields("services");
    for (key, entry) in service_fields.mapping.into_iter().flatten() {
        let path = service_fields.path.key(key);
        let service_name: Option<ServiceName> = match key.parse() {
            Ok(name) => Some(name),
            Err(error) => {
                journal.push(
                    Problem::new(Code::BadName, entry.key_place, &path, format!("{error}"))
                        .hint("names consist of at most 63 letters, digits, `.`, `_` and `-`"),
                );
                None
            }
        };
        let spec = service::service(entry, path, context, journal);
        if let (Some(name), Some(mut spec)) = (service_name, spec) {
            own_name::resolve_locally(key, &mut spec, &service_fields.fields(key), journal);
            shared_ports(&name, &spec, &mut taken, entry, &path, journal);
            services.insert(name, spec);
        }
    }
    lifecycle::settle_completion(&service_fields, &mut services, journal);
    links::order(&service_fields, &mut services);
    links::aliases(&service_fields, &mut services);
    sidecars::join(&service_fields, &mut services, journal);
    let network_fields = top.fields("networks");
    let mut networks = BTreeMap::new();
    for (key, entry) in network_fields.mapping.into_iter().flatten() {
        let fields = Fields::new(&entry.node, network_fields.path.key(key));
        networks.insert(key.clone(), network(&fields, journal));
    }
    let volumes = top.fields("volumes");
    let volumes: BTreeMap<String, VolumeSpec> = volumes
        .mapping
        .into_iter()
        .flatten()
        .map(|(key, entry)| (key.clone(), volume(&Fields::new(&entry.node, volumes.path.key(key)), journal)))
        .collect();
    let mut contents = FileContents::default();
    let secrets = files::files(&top, FileKind::Secret, context, &mut contents, journal);
    let configs = files::files(&top, FileKind::Config, context, &mut contents, journal);
    let steps = pre_start::steps(&service_fields, journal);
    backups::check_secrets(&volumes, &secrets, &top, journal);
    if journal.has_errors() {
        return None;
    }
    let mut spec = StackSpec { name: name?, services, networks, volumes, secrets, configs };
    crate::relative::mark(&mut spec, mounted_paths);
    advice::advise(&spec, &top, journal);
    backups::advise(&spec, &top, journal);
    standby::check(&spec, &top, journal);
    releases::check_canaries(&spec, &top, journal);
    ingress::check(&spec, &top, journal);
    affinity::check(&spec, &top, journal);
    affinity::mirror(&mut spec);
    pre_start::add_jobs(&mut spec, steps);
    if !journal.has_errors() {
        validate(&spec).iter().for_each(|violation| report(violation, &top, journal));
    }
    Some((spec, contents))
}

/// Reports a violation that a controller would reject. Most rules were already checked with the exact position of the
/// value. At this stage only the key is known.
fn report(violation: &Violation, top: &Fields<'_>, journal: &mut Journal) {
    let section = top.fields(violation.section);
    let item = section.fields(&violation.name);
    let key = violation.key.split('.').next().unwrap_or_default();
    let problem = Problem::new(Code::BadValue, item.key_place(key), &item.path.key(key), violation.to_string());
    journal.push(problem.hint(violation.rule.hint));
}

/// Checks that each ingress port belongs to only one service.
fn shared_ports(
    name: &ServiceName,
    spec: &ServiceSpec,
    taken: &mut TakenPorts<ServiceName>,
    entry: &Entry,
    path: &Path<'_>,
    journal: &mut Journal,
) {
    for port in spec.ports.iter().filter(|port| port.mode == PublishMode::Ingress) {
        let Some(other) = taken.take(port, name.clone()).filter(|other| other != name) else { continue };
        let ports = entry.node.as_mapping().and_then(|service| service.get("ports"));
        journal.push(
            Problem::new(
                Code::Conflict,
                ports.map_or(entry.key_place, |ports| ports.key_place),
                &path.key("ports"),
                format!(
                    "`{other}` and `{name}` both publish host port {}/{}",
                    port.published.unwrap_or_default(),
                    port.protocol.as_str()
                ),
            )
            .hint("a published port can belong to only one service: choose another port for one of the two, or give the one that you do not run `profiles: [other]`"),
        );
    }
}

/// Docker's driver option for the MTU.
const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// Docker's driver option for encrypting an overlay network.
const ENCRYPTED_OPTION: &str = "encrypted";
/// The stack file key that is equivalent to [`ENCRYPTED_OPTION`].
const ENCRYPTED_KEY: &str = "x-stack-encrypted";

fn network(fields: &Fields<'_>, journal: &mut Journal) -> NetworkSpec {
    match fields.text("driver", journal).as_deref() {
        None | Some("" | "bridge" | "overlay" | "default") => {}
        Some(driver) => {
            let hint = match did_you_mean(driver, ["overlay", "bridge"]) {
                Some(meant) => format!("did you mean `{meant}`?"),
                None if driver == "host" || driver == "none" => format!("set `network_mode: {driver}` on the service"),
                None if driver == "macvlan" || driver == "ipvlan" => {
                    "omit it: stack networks span all hosts; create networks on a host interface with `docker \
                     network create` on that host"
                        .to_owned()
                }
                None => "omit it: a stack network spans all hosts that run its tasks".to_owned(),
            };
            unknown_driver(fields, "network", hint, journal);
        }
    }
    let subnets = subnets(fields, journal);
    let (without_ipv4, ipv6) = families(fields, &subnets, journal);
    let external = fields.boolean("external", journal).unwrap_or(false);
    let name = match (fields.text("name", journal).filter(|name| !name.is_empty()), &fields.path) {
        (None, Path::Key(_, key)) if external => Some((*key).to_owned()),
        (name, _) => name,
    };
    NetworkSpec {
        name,
        labels: fields.pairs("labels", journal),
        external,
        internal: fields.boolean("internal", journal).unwrap_or(false),
        attachable: fields.boolean("attachable", journal).unwrap_or(false),
        encrypted: encryption(fields, journal),
        without_ipv4,
        ipv6,
        mtu: network_options(fields, journal),
        subnets,
    }
}

/// Returns whether IPv4 is disabled and whether IPv6 is enabled.
fn families(fields: &Fields<'_>, subnets: &[IpNet], journal: &mut Journal) -> (bool, bool) {
    let without_ipv4 = fields.boolean("enable_ipv4", journal) == Some(false);
    let ipv6 = fields.boolean("enable_ipv6", journal).unwrap_or(false);
    let mut conflict = |problem: String, hint: &'static str| {
        let path = fields.path.key("enable_ipv4");
        journal.push(Problem::new(Code::Conflict, fields.key_place("enable_ipv4"), &path, problem).hint(hint));
    };
    if without_ipv4 && !ipv6 {
        conflict(
            "a network without IPv4 needs IPv6: `enable_ipv4: false` requires `enable_ipv6: true`".to_owned(),
            "add `enable_ipv6: true`, or remove `enable_ipv4`",
        );
    }
    if let Some(subnet) = subnets.iter().find(|subnet| without_ipv4 && subnet.addr().is_ipv4()) {
        conflict(
            format!("`enable_ipv4: false` and the subnet {subnet} contradict each other"),
            "remove one of the two",
        );
    }
    (without_ipv4, ipv6)
}

/// Whether traffic between hosts is encrypted, from `x-stack-encrypted` or Docker's overlay option, whose mere presence
/// enables it. `None` means the cluster's default.
fn encryption(fields: &Fields<'_>, journal: &mut Journal) -> Option<bool> {
    let own = fields.boolean(ENCRYPTED_KEY, journal);
    let options = fields.fields("driver_opts");
    let Some(node) = options.node(ENCRYPTED_OPTION) else { return own };
    let option = match node.as_text() {
        Some("") => Some(true),
        _ => options.boolean(ENCRYPTED_OPTION, journal),
    };
    if let (Some(own), Some(option)) = (own, option)
        && own != option
    {
        let path = options.path.key(ENCRYPTED_OPTION);
        journal.push(
            Problem::new(
                Code::Conflict,
                node.place,
                &path,
                format!("`{path}` is `{option}`, but `{ENCRYPTED_KEY}` is `{own}`"),
            )
            .hint("keep one of the two"),
        );
    }
    own.or(option)
}

/// Docker driver options that are accepted only with the values that every stack network already has.
const FIXED_OPTIONS: [(&str, &[&str]); 7] = [
    // IPv6 is enabled with the `enable_ipv6` key instead.
    ("com.docker.network.enable_ipv6", &["false", "0"]),
    ("com.docker.network.bridge.enable_icc", &["true", "1"]),
    ("com.docker.network.bridge.enable_ip_masquerade", &["true", "1"]),
    ("com.docker.network.bridge.host_binding_ipv4", &["0.0.0.0", ""]),
    ("com.docker.network.bridge.gateway_mode_ipv4", &["nat", ""]),
    ("com.docker.network.bridge.gateway_mode_ipv6", &["nat", ""]),
    ("com.docker.network.bridge.default_bridge", &["false", "0"]),
];

/// Options that do not apply to overlay networks, each with a hint.
const INAPPLICABLE_OPTIONS: [(&str, &str); 3] = [
    (
        "parent",
        "omit it: it applies to macvlan and ipvlan networks, which are created on one host with `docker network \
         create`",
    ),
    (
        "macvlan_mode",
        "omit it: it applies to macvlan networks, which are created on one host with `docker network create`",
    ),
    (
        "ipvlan_mode",
        "omit it: it applies to ipvlan networks, which are created on one host with `docker network create`",
    ),
];

/// Checks any other driver option. It is accepted only if it matches the fixed behavior of stack networks.
fn other_option(key: &str, entry: &Entry, path: &Path<'_>, journal: &mut Journal) {
    let holding = FIXED_OPTIONS.iter().find(|(name, _)| *name == key);
    let text = entry.node.scalar_text().unwrap_or_default();
    if holding.is_some_and(|(_, values)| values.contains(&&*text)) {
        return;
    }
    let reject = |code, problem| Problem::new(code, entry.key_place, path, problem);
    let rejected = || format!("the network option `{key}` does not apply to an overlay network");
    journal.push(if key == "com.docker.network.bridge.name" {
        reject(Code::Differs, format!("`{key}` has no effect: hosts choose the names of their bridges"))
            .hint("host firewall rules that refer to this interface do not apply")
    } else if let Some((_, reason)) = INAPPLICABLE_OPTIONS.iter().find(|(name, _)| *name == key) {
        reject(Code::Refused, rejected()).hint(*reason)
    } else if let Some((_, values)) = holding {
        let value = values.first().copied().unwrap_or_default();
        reject(
            Code::NotSupportedYet,
            format!("the network option `{key}` with {} is not supported yet", entry.node.quoted()),
        )
        .hint(format!("omit it, which means `{value}`; or use `internal: true` to restrict external access"))
    } else {
        let problem = reject(Code::NotSupportedYet, format!("the network option `{key}` is not supported yet"));
        match did_you_mean(key, [MTU_OPTION, ENCRYPTED_OPTION]) {
            Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
            None => problem.hint(format!("omit it; the supported options are `{MTU_OPTION}` and `{ENCRYPTED_OPTION}`")),
        }
    });
}

/// Parses the driver options and returns the MTU, the only option besides encryption that affects an overlay network.
fn network_options(fields: &Fields<'_>, journal: &mut Journal) -> Option<u32> {
    let options = fields.fields("driver_opts");
    let known = |key: &str| key == MTU_OPTION || key == ENCRYPTED_OPTION;
    for (key, entry) in options.mapping.into_iter().flatten().filter(|(key, _)| !known(key)) {
        other_option(key, entry, &options.path.key(key), journal);
    }
    let mtu: Option<u32> = options.parsed(MTU_OPTION, "a number of bytes such as `1450`", journal);
    if let Err(rule) = rules::mtu(mtu?) {
        journal.push(read::violation(Code::OutOfRange, options.node(MTU_OPTION)?, &options.path.key(MTU_OPTION), rule));
        return None;
    }
    mtu
}

/// Parses the subnets, at most one per address family.
fn subnets(fields: &Fields<'_>, journal: &mut Journal) -> Vec<IpNet> {
    let ipam = fields.fields("ipam");
    if let Some(driver) = ipam.text("driver", journal).filter(|driver| !driver.is_empty() && driver != "default") {
        journal.push(
            Problem::new(
                Code::NotSupportedYet,
                ipam.key_place("driver"),
                &ipam.path.key("driver"),
                format!("the IPAM driver `{driver}` is not supported yet"),
            )
            .hint("omit it: the cluster allocates addresses"),
        );
    }
    let mut subnets: Vec<IpNet> = Vec::new();
    let list = ipam.path.key("config");
    for (index, item) in ipam.items("config").iter().enumerate() {
        let config = Fields::new(item, list.index(index));
        let Some(subnet) = config.parsed::<IpNet>("subnet", "a subnet such as `10.5.0.0/16`", journal) else {
            continue;
        };
        if subnets.iter().any(|other| other.addr().is_ipv4() == subnet.addr().is_ipv4()) {
            journal.push(
                Problem::new(
                    Code::NotSupportedYet,
                    config.key_place("subnet"),
                    &config.path.key("subnet"),
                    "a second subnet of the same address family is not supported yet",
                )
                .hint("use one larger subnet instead"),
            );
            continue;
        }
        subnets.push(subnet.trunc());
    }
    subnets
}

fn unknown_driver(fields: &Fields<'_>, noun: &str, hint: String, journal: &mut Journal) {
    let node = fields.node("driver");
    journal.push(
        Problem::new(
            Code::NotSupportedYet,
            node.map_or(fields.place, |node| node.place),
            &fields.path.key("driver"),
            format!("{} is not a supported {noun} driver", node.map(Node::quoted).unwrap_or_default()),
        )
        .hint(hint),
    );
}

fn volume(fields: &Fields<'_>, journal: &mut Journal) -> VolumeSpec {
    let external = fields.boolean("external", journal).unwrap_or(false);
    let name = fields.text("name", journal).filter(|name| !name.is_empty());
    // An external volume's name defaults to its key, not to STACK_KEY.
    let name = match (name, &fields.path) {
        (None, Path::Key(_, key)) if external => Some((*key).to_owned()),
        (name, _) => name,
    };
    let driver = fields.text("driver", journal).filter(|driver| !driver.is_empty());
    let plugin = driver.as_deref().filter(|driver| rules::volume_driver(driver).is_err());
    if let Some(driver) = plugin {
        let hint = match did_you_mean(driver, ["local"]) {
            Some(meant) => format!("did you mean `{meant}`?"),
            None => "remove `driver` and `driver_opts`, and add `x-stack-standby: {failover: auto, mode: sync, size: 10G}` if the \
                     data must survive its host. Or mount the storage on the hosts, and use its path: `/mnt/data:/data`"
                .to_owned(),
        };
        unknown_driver(fields, "volume", hint, journal);
    }
    VolumeSpec {
        name,
        // The options of a plugin would only add follow-up errors.
        driver_options: if plugin.is_some() { BTreeMap::new() } else { volume_options(fields, journal) },
        driver,
        labels: fields.pairs("labels", journal),
        external,
        start_empty: service::is_chosen(fields, "x-stack-when-lost", ["wait", "start-empty"], journal),
        per_replica: fields.boolean("x-stack-per-replica", journal).unwrap_or(false),
        backup: backups::backup(fields, journal),
        standby: standby::standby(fields, journal),
    }
}

/// Parses the mount options of Docker's `local` driver, which replace the default host directory.
fn volume_options(fields: &Fields<'_>, journal: &mut Journal) -> BTreeMap<String, String> {
    let options = fields.pairs("driver_opts", journal);
    let written = fields.fields("driver_opts");
    let mut reject = |key: &str, code: Code, problem: String, hint: String| {
        journal.push(Problem::new(code, written.key_place(key), &written.path.key(key), problem).hint(hint));
    };
    for key in options.keys().filter(|key| !rules::VOLUME_OPTIONS.contains(&key.as_str())) {
        let named = crate::tree::shortened(key);
        match key.as_str() {
            "size" => reject(
                key,
                Code::Refused,
                "the option `size` is not supported: a host directory has no size limit".to_owned(),
                "remove it; for a limit use `type: tmpfs` with `o: size=64m`, or mount storage of that size on the hosts".to_owned(),
            ),
            _ => reject(
                key,
                Code::NotAllowed,
                format!("`{named}` is not a valid volume option"),
                did_you_mean(key, rules::VOLUME_OPTIONS).map_or_else(
                    || "valid options are `type`, `device` and `o`, as in mount(8)".to_owned(),
                    |meant| format!("did you mean `{meant}`?"),
                ),
            ),
        }
    }
    if options.is_empty() {
        return options;
    }
    let text = |key: &str| options.get(key).map_or("", String::as_str);
    let binds = text("o").split(',').any(|word| matches!(word, "bind" | "rbind"));
    for key in if binds { &["device"][..] } else { &["type", "device"][..] } {
        if text(key).is_empty() && options.keys().any(|key| rules::VOLUME_OPTIONS.contains(&key.as_str())) {
            reject(
                key,
                Code::MissingKey,
                format!("these options require `{key}`"),
                "example: `{type: nfs, device: \":/srv/data\", o: \"addr=192.0.2.7\"}`".to_owned(),
            );
        }
    }
    if binds && !text("device").is_empty() && !text("device").starts_with('/') {
        reject(
            "device",
            Code::NotAbsolute,
            "the device of a bind mount must be an absolute path".to_owned(),
            format!(
                "mount it in the service instead, as `{}:/PATH`, or use a path that exists on every host",
                text("device")
            ),
        );
    }
    options
}
