//! Pure. One service.

use std::collections::BTreeMap;
use std::net::IpAddr;

use stack_model::constraint::ATTRIBUTES;
use stack_model::spec::{
    Constraint, EndpointMode, FailureAction, NetworkAttachment, NetworkMode, Placement, Protocol, PublishMode,
    PublishedPort, Resources, RestartCondition, RestartPolicy, ServiceMode, ServiceSpec, UpdateOrder, UpdatePolicy,
};
use stack_model::swarm::oci_architecture;
use stack_model::validation::rules;

use super::Context;
use super::affinity;
use super::container;
use super::docker_socket;
use super::lifecycle;
use super::read::{self, Fields};
use super::releases;
use crate::code::Code;
use crate::diagnostic::{Journal, Path, Problem, did_you_mean};
use crate::short::port;
use crate::tree::{Entry, Node};

/// Lowers one service. Returns `None` on errors, which are reported in the journal.
pub(super) fn service(
    entry: &Entry,
    path: Path<'_>,
    context: &Context<'_>,
    journal: &mut Journal,
) -> Option<ServiceSpec> {
    let fields = Fields { mapping: entry.node.as_mapping(), path, place: entry.key_place };
    let deploy = fields.fields("deploy");
    let schedule = releases::schedule(&fields, journal);
    let mut mode = mode(&fields, &deploy, journal);
    let placement = placement(&fields, &deploy.fields("placement"), journal);
    let resources = resources(&fields, &deploy.fields("resources"), journal);
    let mut restart = restart(&fields, &deploy, journal);
    if schedule.is_some() {
        releases::make_job(&fields, &deploy, &mut mode, &mut restart, journal);
    }
    job(&fields, &deploy, mode, &mut restart, journal);
    let update = policy(&deploy.fields("update_config"), &["pause", "continue", "rollback"], journal);
    let rollback = deploy
        .node("rollback_config")
        .map(|_| policy(&deploy.fields("rollback_config"), &["pause", "continue"], journal));
    let depends_on = lifecycle::dependencies(&fields, journal);
    let container = container::container(&fields, context, journal);
    let mut ports = ports(&fields, journal);
    let networks = networks(&fields, journal);
    let endpoint_mode = endpoint_mode(&deploy, journal);
    let sticky = is_chosen(&deploy, "x-stack-session-affinity", ["none", "client-ip"], journal);
    let labels = deploy.pairs("labels", journal);
    let ingress = super::ingress::routes(&fields, journal);
    let canary = fields.count(releases::CANARY, journal).filter(|count| *count > 0);
    let refresh = releases::refresh(&fields, journal);
    let mut container = container?;
    docker_socket::give(&fields, &mut container.mounts, journal);
    if container.network_mode != NetworkMode::Networks && container.sidecar.is_none() {
        without_networks(&fields, container.network_mode, &mut ports, journal);
    }
    Some(ServiceSpec {
        container,
        mode,
        placement,
        resources,
        restart,
        update,
        rollback,
        depends_on,
        ports,
        networks,
        endpoint_mode,
        sticky,
        labels,
        ingress,
        canary,
        schedule,
        refresh,
    })
}

/// Checks the published ports of a container with `network_mode: host` or `none`.
fn without_networks(fields: &Fields<'_>, mode: NetworkMode, ports: &mut Vec<PublishedPort>, journal: &mut Journal) {
    if ports.is_empty() {
        return;
    }
    ports.clear();
    let (place, path) = (fields.key_place("ports"), fields.path.key("ports"));
    journal.push(if mode == NetworkMode::Host {
        let text = "`ports` has no effect with `network_mode: host`: the container uses its host's ports directly";
        Problem::new(Code::Noted, place, &path, text)
    } else {
        let text = "`ports` cannot be used together with `network_mode: none`";
        Problem::new(Code::Conflict, place, &path, text).hint("remove one of the two")
    });
}

/// Reports a value that is not one of the choices, and suggests the closest one.
pub(super) fn not_allowed(node: &Node, path: &Path<'_>, choices: &[&str], journal: &mut Journal) {
    let problem = Problem::new(
        Code::NotAllowed,
        node.place,
        path,
        format!("{} is not allowed here: expected one of `{}`", node.quoted(), choices.join("`, `")),
    );
    let meant =
        node.as_text().filter(|_| !node.interpolated).and_then(|text| did_you_mean(text, choices.iter().copied()));
    journal.push(match meant {
        Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
        None => problem,
    });
}

fn endpoint_mode(deploy: &Fields<'_>, journal: &mut Journal) -> EndpointMode {
    if let Some(node) = deploy.node("endpoint_mode") {
        match node.as_text() {
            Some("vip") => {}
            Some("dnsrr") => return EndpointMode::Dnsrr,
            _ => not_allowed(node, &deploy.path.key("endpoint_mode"), &["vip", "dnsrr"], journal),
        }
    }
    EndpointMode::Vip
}

/// For a key with two allowed values, returns whether it is set to the second. The first is the default.
pub(super) fn is_chosen(fields: &Fields<'_>, key: &str, values: [&str; 2], journal: &mut Journal) -> bool {
    let Some(node) = fields.node(key) else { return false };
    let chosen = values.iter().position(|value| node.as_text() == Some(*value));
    if chosen.is_none() {
        not_allowed(node, &fields.path.key(key), &values, journal);
    }
    chosen == Some(1)
}

fn mode(fields: &Fields<'_>, deploy: &Fields<'_>, journal: &mut Journal) -> ServiceMode {
    let mut count = |fields: &Fields<'_>, key: &str| {
        let count = fields.integer(key, 0, i64::from(ServiceMode::MAX_REPLICAS), journal);
        count.and_then(|count| u32::try_from(count).ok())
    };
    let (replicas, scale) = (count(deploy, "replicas"), count(fields, "scale"));
    if let (Some(replicas), Some(scale)) = (replicas, scale)
        && replicas != scale
    {
        journal.push(
            Problem::new(
                Code::Conflict,
                fields.key_place("scale"),
                &fields.path.key("scale"),
                format!("`scale` is {scale} and `deploy.replicas` is {replicas}"),
            )
            .hint("keep only `deploy.replicas`"),
        );
    }
    let replicated = ServiceMode::Replicated { replicas: replicas.or(scale).unwrap_or(1) };
    let Some(node) = deploy.node("mode") else { return replicated };
    let path = deploy.path.key("mode");
    match node.as_text() {
        Some("replicated") => replicated,
        Some(global @ ("global" | "global-job")) => {
            for (holder, key) in [(deploy, "replicas"), (fields, "scale")] {
                if holder.node(key).is_some() {
                    journal.push(
                        Problem::new(
                            Code::Conflict,
                            holder.key_place(key),
                            &holder.path.key(key),
                            format!(
                                "`{key}` cannot be used together with `mode: {global}`, which has one task on each host"
                            ),
                        )
                        .hint(format!("remove `{key}`, or `mode: {global}`")),
                    );
                }
            }
            if global == "global" { ServiceMode::Global } else { ServiceMode::GlobalJob }
        }
        Some("replicated-job") => {
            let max_concurrent = deploy.count(MAX_CONCURRENT, journal).unwrap_or(0);
            ServiceMode::ReplicatedJob { total_completions: replicated.slots().unwrap_or(1), max_concurrent }
        }
        _ => {
            not_allowed(node, &path, &["replicated", "global", "replicated-job", "global-job"], journal);
            replicated
        }
    }
}

/// The key that limits a job's concurrent tasks. The Compose Specification has no equivalent.
const MAX_CONCURRENT: &str = "x-stack-max-concurrent";

/// Applies the rules for jobs, whose tasks exit and get no rolling update.
fn job(
    service: &Fields<'_>,
    deploy: &Fields<'_>,
    mode: ServiceMode,
    restart: &mut RestartPolicy,
    journal: &mut Journal,
) {
    if !matches!(mode, ServiceMode::ReplicatedJob { .. }) && deploy.node(MAX_CONCURRENT).is_some() {
        let text = format!("`{MAX_CONCURRENT}` needs `mode: replicated-job`");
        let problem =
            Problem::new(Code::Conflict, deploy.key_place(MAX_CONCURRENT), &deploy.path.key(MAX_CONCURRENT), text);
        journal.push(problem.hint("remove one of the two"));
    }
    if !mode.is_job() {
        return;
    }
    for key in ["update_config", "rollback_config"] {
        if deploy.node(key).is_some() {
            let text = format!("`{key}` has no effect on a job: a new version replaces all tasks at once");
            journal.push(Problem::new(Code::Noted, deploy.key_place(key), &deploy.path.key(key), text));
        }
    }
    if restart.condition != RestartCondition::Any {
        return;
    }
    restart.condition = RestartCondition::OnFailure;
    let policy = deploy.fields("restart_policy");
    let (holder, key, once) =
        if policy.mapping.is_some() { (&policy, "condition", "none") } else { (service, "restart", "\"no\"") };
    if let Some(node) = holder.given(key) {
        let text = format!("a job must finish, but {} would restart it forever", node.quoted());
        let problem = Problem::new(Code::Conflict, node.place, &holder.path.key(key), text);
        journal.push(problem.hint(format!("use `on-failure`, or `{once}` for a single attempt")));
    }
}

fn placement(service: &Fields<'_>, fields: &Fields<'_>, journal: &mut Journal) -> Placement {
    let mut constraints = Vec::new();
    let list = fields.path.key("constraints");
    for (index, node) in fields.items("constraints").iter().enumerate() {
        let path = list.index(index);
        let Some(text) = read::text(node, &path, journal) else { continue };
        match text.parse() {
            Ok(constraint) => constraints.push(constraint),
            Err(rule) => {
                let problem = read::violation(Code::BadConstraint, node, &path, rule);
                let attribute = text.split(['=', '!']).next().unwrap_or_default().trim().to_owned();
                journal.push(match did_you_mean(&attribute, ATTRIBUTES).filter(|_| !node.interpolated) {
                    Some(meant) if meant != attribute => problem.hint(format!("did you mean `{meant}`?")),
                    _ => problem,
                });
            }
        }
    }
    if let Some(node) = service.given("platform")
        && let Some(text) = service.text("platform", journal)
    {
        match platform(&text) {
            Some(more) => constraints.extend(more),
            None => journal.push(
                Problem::new(
                    Code::BadValue,
                    node.place,
                    &service.path.key("platform"),
                    format!("{} is not a supported platform", node.quoted()),
                )
                .hint("use `linux/amd64` or `linux/arm64`"),
            ),
        }
    }
    let preferences = fields.path.key("preferences");
    let mut spread = Vec::new();
    for (index, node) in fields.items("preferences").iter().enumerate() {
        let preference = Fields::new(node, preferences.index(index));
        if let Some(attribute) = preference.text("spread", journal) {
            match rules::node_attribute(&attribute) {
                Ok(()) => spread.push(attribute),
                Err(rule) => {
                    let node = preference.node("spread").unwrap_or(node);
                    journal.push(read::violation(Code::BadConstraint, node, &preference.path.key("spread"), rule));
                }
            }
        }
    }
    // 0 means unlimited, as in Swarm.
    let max = fields.count("max_replicas_per_node", journal).filter(|most| *most > 0);
    let [affinity, anti_affinity] =
        [affinity::AFFINITY, affinity::ANTI_AFFINITY].map(|key| affinity::services(fields, key, journal));
    Placement { constraints, spread, max_replicas_per_node: max, platforms: Vec::new(), affinity, anti_affinity }
}

fn platform(text: &str) -> Option<Vec<Constraint>> {
    let mut parts = text.split('/');
    let system = parts.next().filter(|system| *system == "linux")?;
    let mut constraints = vec![equal("node.platform.os", system)];
    if let Some(name) = parts.next() {
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return None;
        }
        constraints.push(equal("node.platform.arch", oci_architecture(name)));
    }
    Some(constraints)
}

fn equal(attribute: &str, value: &str) -> Constraint {
    Constraint { attribute: attribute.to_owned(), equal: true, value: value.to_owned() }
}

fn resources(service: &Fields<'_>, fields: &Fields<'_>, journal: &mut Journal) -> Resources {
    let limits = fields.fields("limits");
    let reservations = fields.fields("reservations");
    let quota = quota(service, journal);
    let cpu = either(
        (cpus(&limits, "cpus", journal), &limits, "cpus"),
        (cpus(service, "cpus", journal).or(quota), service, if quota.is_some() { "cpu_quota" } else { "cpus" }),
        journal,
    );
    let memory = either(
        (limits.size("memory", journal), &limits, "memory"),
        (service.size("mem_limit", journal), service, "mem_limit"),
        journal,
    )
    .filter(|bytes| *bytes > 0);
    if let Some(Err(rule)) = memory.map(rules::memory_limit) {
        let (holder, key) = if limits.node("memory").is_some() { (&limits, "memory") } else { (service, "mem_limit") };
        journal.push(
            Problem::new(
                Code::OutOfRange,
                holder.key_place(key),
                &holder.path.key(key),
                format!("the memory limit {}", rule.problem),
            )
            .hint(rule.hint),
        );
    }
    let pids = |fields: &Fields<'_>, key: &str, journal: &mut Journal| {
        fields
            .integer(key, -1, i64::MAX, journal)
            .and_then(|count| u64::try_from(count).ok())
            .filter(|count| *count > 0)
    };
    let pids_limit = either(
        (pids(&limits, "pids", journal), &limits, "pids"),
        (pids(service, "pids_limit", journal), service, "pids_limit"),
        journal,
    );
    let reserved = either(
        (reservations.size("memory", journal), &reservations, "memory"),
        (service.size("mem_reservation", journal), service, "mem_reservation"),
        journal,
    )
    .unwrap_or(0);
    let cpu_reserved = cpus(&reservations, "cpus", journal).unwrap_or(0);
    let exceeds = [
        ("cpus", cpu.filter(|limit| *limit > 0 && *limit < cpu_reserved).is_some()),
        ("memory", memory.filter(|limit| *limit < reserved).is_some()),
    ];
    for (key, exceeds) in exceeds {
        if exceeds {
            let (holder, key) = if key == "memory" && reservations.node("memory").is_none() {
                (service, "mem_reservation")
            } else {
                (&reservations, key)
            };
            journal.push(
                Problem::new(
                    Code::Conflict,
                    holder.key_place(key),
                    &holder.path.key(key),
                    format!("the `{key}` reservation exceeds the limit"),
                )
                .hint("lower the reservation or raise the limit"),
            );
        }
    }
    Resources {
        cpu_limit_millis: cpu.filter(|millis| *millis > 0),
        memory_limit_bytes: memory,
        pids_limit,
        cpu_reservation_millis: cpu_reserved,
        memory_reservation_bytes: reserved,
    }
}

/// Reads one of two equivalent keys. Both may be set if they agree.
fn either(
    first: (Option<u64>, &Fields<'_>, &str),
    second: (Option<u64>, &Fields<'_>, &str),
    journal: &mut Journal,
) -> Option<u64> {
    if let (Some(left), Some(right)) = (first.0, second.0)
        && left != right
    {
        let first_path = first.1.path.key(first.2);
        journal.push(
            Problem::new(
                Code::Conflict,
                second.1.key_place(second.2),
                &second.1.path.key(second.2),
                format!("`{}` and `{first_path}` are equivalent but have different values", second.2),
            )
            .hint(format!("keep only `{first_path}`")),
        );
    }
    first.0.or(second.0)
}

/// Parses CPUs as millicores, rounding up so that a small reservation does not become 0.
fn cpus(fields: &Fields<'_>, key: &str, journal: &mut Journal) -> Option<u64> {
    let value = fields.number(key, journal)?;
    if (0.0..=100_000.0).contains(&value) {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "between 0 and 1e8")]
        return Some((value * 1000.0 - 1e-9).ceil().max(0.0) as u64);
    }
    let node = fields.node(key)?;
    journal.push(
        Problem::new(
            Code::OutOfRange,
            node.place,
            &fields.path.key(key),
            format!("{} CPUs is out of range", node.quoted()),
        )
        .hint("use a number from 0 to 100000, such as `0.5`"),
    );
    None
}

/// Converts `cpu_quota` per `cpu_period` to millicores.
fn quota(fields: &Fields<'_>, journal: &mut Journal) -> Option<u64> {
    let period = fields.integer("cpu_period", 0, 1_000_000, journal).filter(|period| *period > 0);
    let quota = fields.integer("cpu_quota", -1, i64::from(u32::MAX), journal);
    if fields.node("cpu_period").is_some() && fields.node("cpu_quota").is_none() {
        journal.push(
            Problem::new(
                Code::MissingKey,
                fields.key_place("cpu_period"),
                &fields.path.key("cpu_period"),
                "`cpu_period` has no effect without `cpu_quota`",
            )
            .hint("use `cpus` instead of both"),
        );
    }
    let quota = u64::try_from(quota?).ok().filter(|quota| *quota > 0)?;
    let period = u64::try_from(period.unwrap_or(100_000)).unwrap_or(100_000);
    Some((quota * 1000).div_ceil(period))
}

fn restart(service: &Fields<'_>, deploy: &Fields<'_>, journal: &mut Journal) -> RestartPolicy {
    let mut policy = RestartPolicy::default();
    if let Some(node) = service.given("restart") {
        let path = service.path.key("restart");
        let text = node.as_text().unwrap_or_default();
        match text.split_once(':') {
            None => match text {
                "no" => policy.condition = RestartCondition::None,
                "always" | "unless-stopped" => policy.condition = RestartCondition::Any,
                "on-failure" => policy.condition = RestartCondition::OnFailure,
                _ => not_allowed(node, &path, &["no", "always", "on-failure", "unless-stopped"], journal),
            },
            Some(("on-failure", count)) => {
                policy.condition = RestartCondition::OnFailure;
                match count.parse::<u32>() {
                    Ok(0) => {}
                    Ok(count) => policy.max_attempts = Some(count),
                    Err(_) => journal.push(
                        Problem::new(
                            Code::BadValue,
                            node.place,
                            &path,
                            format!("{} does not end with a valid number of attempts", node.quoted()),
                        )
                        .hint("use `on-failure:5`"),
                    ),
                }
            }
            Some(_) => not_allowed(node, &path, &["no", "always", "on-failure", "unless-stopped"], journal),
        }
    }
    let fields = deploy.fields("restart_policy");
    if fields.mapping.is_none() {
        return policy;
    }
    // `deploy.restart_policy` is more specific and overrides `restart` entirely, per the specification.
    let mut policy = RestartPolicy::default();
    if let Some(node) = fields.node("condition") {
        match node.as_text() {
            Some("none") => policy.condition = RestartCondition::None,
            Some("on-failure") => policy.condition = RestartCondition::OnFailure,
            // Docker Compose also accepts the values of `restart` here.
            Some("any" | "always" | "unless-stopped") => policy.condition = RestartCondition::Any,
            _ => not_allowed(node, &fields.path.key("condition"), &["none", "on-failure", "any"], journal),
        }
    }
    policy.delay = fields.duration("delay", journal);
    policy.max_attempts = fields.count("max_attempts", journal).filter(|attempts| *attempts > 0);
    policy.window = fields.duration("window", journal).filter(|window| window.0 > 0);
    policy
}

/// Parses an update or rollback policy. `actions` lists the valid failure actions.
fn policy(fields: &Fields<'_>, actions: &[&str], journal: &mut Journal) -> UpdatePolicy {
    let mut policy = UpdatePolicy::default();
    if let Some(parallelism) = fields.count("parallelism", journal) {
        policy.parallelism = parallelism;
    }
    if let Some(delay) = fields.duration("delay", journal) {
        policy.delay = delay;
    }
    if let Some(monitor) = fields.duration("monitor", journal) {
        policy.monitor = monitor;
    }
    if let Some(node) = fields.node("order") {
        match node.as_text() {
            Some("stop-first") => policy.order = UpdateOrder::StopFirst,
            Some("start-first") => policy.order = UpdateOrder::StartFirst,
            _ => not_allowed(node, &fields.path.key("order"), &["stop-first", "start-first"], journal),
        }
    }
    if let Some(node) = fields.node("failure_action") {
        match node.as_text().filter(|action| actions.contains(action)) {
            Some("pause") => policy.failure_action = FailureAction::Pause,
            Some("continue") => policy.failure_action = FailureAction::Continue,
            Some("rollback") => policy.failure_action = FailureAction::Rollback,
            _ => not_allowed(node, &fields.path.key("failure_action"), actions, journal),
        }
    }
    if let Some(ratio) = fields.number("max_failure_ratio", journal) {
        if (0.0..=1.0).contains(&ratio) {
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "between 0 and 1000")]
            let permille = (ratio * 1000.0).round() as u32;
            policy.max_failure_ratio_permille = permille;
        } else if let Some(node) = fields.node("max_failure_ratio") {
            journal.push(
                Problem::new(
                    Code::OutOfRange,
                    node.place,
                    &fields.path.key("max_failure_ratio"),
                    format!("{} is not a valid ratio", node.quoted()),
                )
                .hint("use a number from 0 to 1, such as `0.3`"),
            );
        }
    }
    policy
}

fn ports(fields: &Fields<'_>, journal: &mut Journal) -> Vec<PublishedPort> {
    let list = fields.path.key("ports");
    let mut ports: Vec<PublishedPort> = Vec::new();
    let mut taken: TakenPorts<(u32, usize)> = TakenPorts::new();
    for (index, node) in fields.items("ports").iter().enumerate() {
        if node.as_mapping().is_none() {
            continue;
        }
        let port = Fields::new(node, list.index(index));
        for port in one_port(&port, node, journal) {
            if let Some((line, first)) = taken.take(&port, (node.place.line, ports.len())) {
                // As `0.0.0.0:80:80` and `[::]:80:80`. One entry covers both families.
                if ports.get(first) == Some(&port) {
                    continue;
                }
                journal.push(
                    Problem::new(
                        Code::Conflict,
                        node.place,
                        &list.index(index),
                        format!(
                            "host port {}/{} is published twice",
                            port.published.unwrap_or_default(),
                            port.protocol.as_str()
                        ),
                    )
                    .hint(format!("it is first published on line {line}; choose another port")),
                );
            }
            ports.push(port);
        }
    }
    ports
}

/// Tracks the published host ports and the owner that first claimed each.
pub(super) struct TakenPorts<Owner> {
    ports: BTreeMap<(u16, Protocol), TakenAddresses<Owner>>,
}

struct TakenAddresses<Owner> {
    /// The owner that binds all of a host's addresses.
    all: Option<Owner>,
    single: BTreeMap<IpAddr, Owner>,
}

impl<Owner: Clone> TakenPorts<Owner> {
    pub fn new() -> Self {
        Self { ports: BTreeMap::new() }
    }

    /// Claims a port. Returns the existing owner if it is already taken.
    pub fn take(&mut self, port: &PublishedPort, owner: Owner) -> Option<Owner> {
        let key = (port.published?, port.protocol);
        let taken = self.ports.entry(key).or_insert_with(|| TakenAddresses { all: None, single: BTreeMap::new() });
        let other = match port.host_ip {
            None => taken.all.as_ref().or_else(|| taken.single.values().next()),
            Some(address) => taken.all.as_ref().or_else(|| taken.single.get(&address)),
        };
        if let Some(other) = other {
            return Some(other.clone());
        }
        match port.host_ip {
            None => taken.all = Some(owner),
            Some(address) => {
                taken.single.insert(address, owner);
            }
        }
        None
    }
}

fn one_port(fields: &Fields<'_>, node: &Node, journal: &mut Journal) -> Vec<PublishedPort> {
    let protocol = match fields.node("protocol").map(|node| (node, node.as_text())) {
        None | Some((_, Some("tcp"))) => Protocol::Tcp,
        Some((_, Some("udp"))) => Protocol::Udp,
        Some((_, Some("sctp"))) => Protocol::Sctp,
        Some((node, _)) => {
            not_allowed(node, &fields.path.key("protocol"), &["tcp", "udp", "sctp"], journal);
            Protocol::Tcp
        }
    };
    let mode = match fields.node("mode").map(|node| (node, node.as_text())) {
        None | Some((_, Some("ingress" | ""))) => PublishMode::Ingress,
        Some((_, Some("host"))) => PublishMode::Host,
        Some((node, _)) => {
            not_allowed(node, &fields.path.key("mode"), &["ingress", "host"], journal);
            PublishMode::Ingress
        }
    };
    let host_ip = fields.node("host_ip").and_then(|node| {
        let text = node.as_text().unwrap_or_default();
        match text.parse::<IpAddr>() {
            Ok(address) if address == std::net::Ipv6Addr::LOCALHOST => {
                let message = "the port of a task cannot be published on `::1`";
                let problem = Problem::new(Code::BadAddress, node.place, &fields.path.key("host_ip"), message);
                journal.push(problem.hint("publish it on `127.0.0.1` only"));
                Some(address)
            }
            // The unspecified address means all of the host's addresses.
            Ok(address) => (!address.is_unspecified()).then_some(address),
            Err(_) => {
                journal.push(
                    Problem::new(
                        Code::BadAddress,
                        node.place,
                        &fields.path.key("host_ip"),
                        format!("{} is not an IP address", node.quoted()),
                    )
                    .hint("use an address of the hosts, such as `127.0.0.1`"),
                );
                None
            }
        }
    });
    if fields.node("target").is_none() {
        journal.push(
            Problem::new(Code::MissingKey, node.place, &fields.path, "a port needs the key `target`")
                .hint("add `target:` with the port in the container"),
        );
        return Vec::new();
    }
    let target = fields.integer("target", 1, 65535, journal).and_then(|target| u16::try_from(target).ok());
    let Some(target) = target else { return Vec::new() };
    let proxy_key = "x-stack-proxy-protocol";
    let proxy_protocol = fields.node(proxy_key).is_some();
    if proxy_protocol && protocol != Protocol::Tcp {
        journal.push(
            Problem::new(
                Code::Conflict,
                fields.key_place(proxy_key),
                &fields.path.key(proxy_key),
                format!("`{proxy_key}` cannot be used together with `protocol: {}`", protocol.as_str()),
            )
            .hint("remove one of the two: the PROXY header requires TCP"),
        );
    }
    let make = |published| PublishedPort {
        target,
        published,
        published_within: None,
        protocol,
        mode,
        host_ip,
        proxy_protocol,
    };
    let Some(published) = fields.node("published") else { return vec![make(None)] };
    let text = published.scalar_text().unwrap_or_default();
    if text.is_empty() || text == "0" {
        return vec![make(None)];
    }
    match port::range(&text) {
        Ok((first, last)) if first == last => vec![make(Some(first))],
        // One port from the range is allocated, and the same port is used on all hosts.
        Ok((first, last)) => vec![PublishedPort { published_within: Some((first, last)), ..make(None) }],
        Err(error) => {
            let reason = if published.interpolated { String::new() } else { format!(": {error}") };
            journal.push(
                Problem::new(
                    Code::BadPort,
                    published.place,
                    &fields.path.key("published"),
                    format!("{} is not a valid port{reason}", published.quoted()),
                )
                .hint("use a number from 1 to 65535"),
            );
            Vec::new()
        }
    }
}

fn networks(fields: &Fields<'_>, journal: &mut Journal) -> BTreeMap<String, NetworkAttachment> {
    let list = fields.fields("networks");
    let alias = fields.text("container_name", journal);
    let mut networks = BTreeMap::new();
    for (key, entry) in list.mapping.into_iter().flatten() {
        let attachment = Fields::new(&entry.node, list.path.key(key));
        let aliases = attachment.texts("aliases", journal).unwrap_or_default();
        let address = attachment.parsed("ipv4_address", "an IPv4 address such as `10.5.0.10`", journal);
        let ipv6_address = attachment.parsed("ipv6_address", "an IPv6 address such as `fd00:5::10`", journal);
        let interface_name = interface_name(&attachment, &networks, journal);
        let priority = attachment.integer("priority", i64::MIN, i64::MAX, journal).unwrap_or(0);
        let gateway_priority = attachment.integer("gw_priority", i64::MIN, i64::MAX, journal).unwrap_or(0);
        let made = NetworkAttachment { aliases, address, ipv6_address, interface_name, priority, gateway_priority };
        networks.insert(key.clone(), made);
    }
    if networks.is_empty() && alias.is_some() && fields.node("network_mode").is_none() {
        networks.insert("default".to_owned(), NetworkAttachment::default());
    }
    if let Some(alias) = alias {
        for attachment in networks.values_mut() {
            if !attachment.aliases.contains(&alias) {
                attachment.aliases.push(alias.clone());
            }
        }
    }
    networks
}

/// Parses an interface name, which must be valid for the kernel and unique among the service's networks.
fn interface_name(
    attachment: &Fields<'_>,
    others: &BTreeMap<String, NetworkAttachment>,
    journal: &mut Journal,
) -> Option<String> {
    let key = "interface_name";
    let name = attachment.text(key, journal).filter(|name| !name.is_empty())?;
    let node = attachment.node(key)?;
    if let Err(rule) = rules::interface_name(&name) {
        journal.push(read::violation(Code::BadValue, node, &attachment.path.key(key), rule));
        return None;
    }
    if let Some((other, _)) = others.iter().find(|(_, other)| other.interface_name.as_ref() == Some(&name)) {
        journal.push(
            Problem::new(
                Code::Conflict,
                node.place,
                &attachment.path.key(key),
                format!("the interface on the network `{other}` is already named {}", node.quoted()),
            )
            .hint("use a unique name for each interface"),
        );
        return None;
    }
    Some(name)
}
