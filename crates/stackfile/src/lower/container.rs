//! Pure. The container of a service.

use std::collections::BTreeMap;
use std::net::IpAddr;

use stack_model::FileKind;
use stack_model::spec::{
    ContainerSpec, Healthcheck, Image, LOG_DRIVERS, Logging, PullPolicy, SIGNALS, ULIMITS, Ulimit,
};
use stack_model::validation::rules;

use super::Context;
use super::devices;
use super::files;
use super::isolation;
use super::lifecycle;
use super::limits;
use super::mounts;
use super::read::{Fields, unknown_name, violation};
use super::service::not_allowed;
use super::templates;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};
use crate::schema::check::as_integer;
use crate::tree::Value;

/// Lowers the container. Returns `None` if it has no image, which is reported in the journal.
pub(super) fn container(fields: &Fields<'_>, context: &Context<'_>, journal: &mut Journal) -> Option<ContainerSpec> {
    let image = image(fields, "image", journal);
    let (environment, environment_removed) = environment(fields, journal);
    let security = isolation::security(fields, context, journal);
    let network_mode = isolation::network_mode(fields, journal);
    let (devices, cdi_devices) = devices::devices(fields, journal);
    let spec = ContainerSpec {
        image: image.clone().unwrap_or(Image { reference: String::new(), digest: None }),
        entrypoint: fields.texts("entrypoint", journal),
        command: fields.texts("command", journal),
        environment,
        environment_removed,
        labels: fields.pairs("labels", journal),
        user: fields.text("user", journal).filter(|user| !user.is_empty()),
        group_add: fields.texts("group_add", journal).unwrap_or_default(),
        working_dir: absolute(fields, "working_dir", journal),
        hostname: host_name(fields, "hostname", journal),
        domainname: fields.text("domainname", journal),
        extra_hosts: extra_hosts(fields, journal),
        dns: addresses(fields, "dns", journal),
        dns_search: fields.texts("dns_search", journal).unwrap_or_default(),
        dns_options: fields.texts("dns_opt", journal).unwrap_or_default(),
        mounts: mounts::mounts(fields, context, journal),
        relative_mounts: std::collections::BTreeMap::new(),
        secrets: files::references(fields, FileKind::Secret, journal),
        configs: files::references(fields, FileKind::Config, journal),
        read_only: fields.boolean("read_only", journal).unwrap_or(false),
        storage_size: storage_size(fields, journal),
        init: fields.boolean("init", journal),
        runtime: isolation::runtime(fields, journal),
        tty: fields.boolean("tty", journal).unwrap_or(false),
        stdin_open: fields.boolean("stdin_open", journal).unwrap_or(false),
        stop_signal: signal(fields, journal),
        stop_grace_period: fields.duration("stop_grace_period", journal),
        healthcheck: healthcheck(&fields.fields("healthcheck"), journal),
        post_start: lifecycle::hooks(fields, "post_start", journal),
        pre_stop: lifecycle::hooks(fields, "pre_stop", journal),
        cap_add: isolation::capabilities(fields, "cap_add", journal),
        cap_drop: isolation::capabilities(fields, "cap_drop", journal),
        privileged: fields.boolean("privileged", journal).unwrap_or(false),
        no_new_privileges: security.no_new_privileges,
        seccomp: security.seccomp,
        apparmor: security.apparmor,
        selinux: security.selinux,
        system_paths_unconfined: security.system_paths_unconfined,
        devices,
        cdi_devices,
        generic_resources: devices::generic_resources(fields, journal),
        device_cgroup_rules: device_rules(fields, journal),
        ulimits: ulimits(&fields.fields("ulimits"), journal),
        sysctls: fields.pairs("sysctls", journal),
        shm_size: fields.size("shm_size", journal).filter(|size| *size > 0),
        oom_score_adj: fields
            .integer(
                "oom_score_adj",
                (*rules::OOM_SCORE_RANGE.start()).into(),
                (*rules::OOM_SCORE_RANGE.end()).into(),
                journal,
            )
            .and_then(|value| i32::try_from(value).ok()),
        network_mode,
        sidecar: super::sidecars::sidecar(fields, journal),
        pid_mode: isolation::namespace(fields, "pid", journal),
        ipc_mode: isolation::namespace(fields, "ipc", journal),
        uts_mode: isolation::uts_mode(fields, journal),
        cgroup_mode: isolation::namespace(fields, "cgroup", journal),
        user_namespace: isolation::user_namespace(fields, journal),
        limits: limits::limits(fields, journal),
        annotations: fields.pairs("annotations", journal),
        logging: logging(&fields.fields("logging"), journal),
        pull_policy: pull_policy(fields, journal),
    };
    templates::check(fields, journal);
    isolation::fixed(fields, journal);
    image.map(|_| spec)
}

/// The size limit of the container's writable layer.
fn storage_size(fields: &Fields<'_>, journal: &mut Journal) -> Option<u64> {
    let options = fields.fields("storage_opt");
    for (key, entry) in options.mapping.into_iter().flatten().filter(|(key, _)| *key != "size") {
        journal.push(
            Problem::new(
                Code::Refused,
                entry.key_place,
                &options.path.key(key),
                format!(
                    "`storage_opt: {{{key}: …}}` is not supported: hosts can only limit the size of the root \
                     filesystem"
                ),
            )
            .hint("remove it; the option is `size`, as in `storage_opt: {size: 10G}`"),
        );
    }
    let size = options.size("size", journal)?;
    if size == 0
        && let Some(node) = options.node("size")
    {
        journal.push(
            Problem::new(Code::BadValue, node.place, &options.path.key("size"), "a size of 0 leaves no space to write")
                .hint("use a size such as `10G`, or `read_only: true` for a container that writes nothing"),
        );
        return None;
    }
    Some(size)
}

/// Parses the image under `key`.
pub(super) fn image(fields: &Fields<'_>, key: &str, journal: &mut Journal) -> Option<Image> {
    let node = fields.node(key)?;
    let reference = node.as_text()?.to_owned();
    let path = fields.path.key(key);
    if let Some(reason) = image_problem(&reference) {
        journal.push(
            Problem::new(
                Code::BadValue,
                node.place,
                &path,
                format!("{} is not a valid image name: {reason}", node.quoted()),
            )
            .hint("use `nginx:1.27` or `registry.example:5000/team/app:1.2`"),
        );
        return None;
    }
    let last = reference.rsplit('/').next().unwrap_or_default();
    // A generated image name has the span of the `build` key.
    let is_built = fields.node("build").is_some() && node.place == fields.key_place("build");
    if !is_built && !reference.contains('@') && last.split_once(':').is_none_or(|(_, tag)| tag == "latest") {
        journal.push(
            Problem::new(
                Code::FloatingTag,
                node.place,
                &path,
                format!("{} has no version tag, so each deploy may get a different version", node.quoted()),
            )
            .hint(format!(
                "specify a version: `{}:VERSION`",
                crate::tree::shortened(reference.trim_end_matches(":latest"))
            )),
        );
    }
    Some(Image { reference, digest: None })
}

/// Why a string is not a valid image name (OCI distribution specification, and Docker's rule for host names).
pub(super) fn image_problem(reference: &str) -> Option<&'static str> {
    let name = reference.split('@').next().unwrap_or_default();
    if let Some((_, digest)) = reference.split_once('@') {
        let known = digest.split_once(':').is_some_and(|(algorithm, hex)| {
            algorithm == "sha256"
                && hex.len() == 64
                && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        });
        if !known {
            return Some("`@` must be followed by `sha256:` and 64 hexadecimal digits");
        }
    }
    let (host, rest) = match name.split_once('/') {
        Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => (Some(host), rest),
        _ => (None, name),
    };
    let (repository, tag) = match rest.rsplit_once(':') {
        Some((repository, tag)) => (repository, Some(tag)),
        None => (rest, None),
    };
    if let Some(host) = host
        && !host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b':' | b'[' | b']' | b'_'))
    {
        return Some("the registry name contains a character that is not allowed in host names");
    }
    if repository.is_empty() {
        return Some("the name is empty");
    }
    if repository.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Some("it must be in lower case");
    }
    let component = |part: &str| {
        part.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'))
            && part.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric())
            && part.bytes().last().is_some_and(|byte| byte.is_ascii_alphanumeric())
    };
    if !repository.split('/').all(component) {
        return Some("it has an empty component, or a character other than a-z, 0-9, `.`, `_`, `-`");
    }
    if let Some(tag) = tag {
        let fits = !tag.is_empty()
            && tag.len() <= 128
            && !tag.starts_with(['.', '-'])
            && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'));
        if !fits {
            return Some("the tag after `:` is empty or contains an invalid character");
        }
    }
    None
}

pub(super) fn environment(fields: &Fields<'_>, journal: &mut Journal) -> (BTreeMap<String, String>, Vec<String>) {
    let environment = fields.fields("environment");
    let mut set = BTreeMap::new();
    let mut removed = Vec::new();
    for (name, entry) in environment.mapping.into_iter().flatten() {
        // `- DEBUG = true` would set a variable with a trailing space in its name.
        if name.is_empty() || name.contains(['=', '\0']) || name.trim() != name {
            journal.push(
                Problem::new(
                    Code::BadValue,
                    entry.key_place,
                    &environment.path.key(name),
                    "the variable name is empty, contains an invalid character, or has surrounding spaces",
                )
                .hint("use `NAME: value`, or `- NAME=value` in a list"),
            );
            continue;
        }
        if entry.node.is_null() {
            removed.push(name.clone());
        } else if let Some(value) = super::read::text(&entry.node, &environment.path.key(name), journal) {
            set.insert(name.clone(), value);
        }
    }
    (set, removed)
}

pub(super) fn absolute(fields: &Fields<'_>, key: &str, journal: &mut Journal) -> Option<String> {
    let node = fields.given(key)?;
    let text = fields.text(key, journal)?;
    if !text.starts_with('/') {
        journal.push(
            Problem::new(
                Code::NotAbsolute,
                node.place,
                &fields.path.key(key),
                format!("{} is not an absolute path", node.quoted()),
            )
            .hint("a path in the container must start with `/`"),
        );
        return None;
    }
    Some(text)
}

fn host_name(fields: &Fields<'_>, key: &str, journal: &mut Journal) -> Option<String> {
    let node = fields.given(key)?;
    let text = fields.text(key, journal)?;
    let label = |part: &str| {
        !part.is_empty()
            && !part.starts_with('-')
            && !part.ends_with('-')
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    let plain = templates::without(&text);
    if plain.len() <= 64 && plain.split('.').all(label) {
        return Some(text);
    }
    journal.push(
        Problem::new(
            Code::BadValue,
            node.place,
            &fields.path.key(key),
            format!("{} is not a valid host name", node.quoted()),
        )
        .hint("host names consist of at most 64 letters, digits, `-` and `.`"),
    );
    None
}

pub(super) fn extra_hosts(fields: &Fields<'_>, journal: &mut Journal) -> Vec<(String, String)> {
    let list = fields.path.key("extra_hosts");
    let mut hosts = Vec::new();
    for (index, node) in fields.items("extra_hosts").iter().enumerate() {
        let Some((name, address)) = node.as_text().and_then(|text| text.split_once('=')) else { continue };
        if address.is_empty() {
            journal.push(
                Problem::new(
                    Code::BadHostEntry,
                    node.place,
                    &list.index(index),
                    format!("{} has no address", node.quoted()),
                )
                .hint("use `NAME=ADDRESS`, such as `\"db=192.0.2.7\"`"),
            );
        } else if rules::host_address(address).is_ok() {
            hosts.push((name.to_owned(), address.to_owned()));
        } else {
            journal.push(
                Problem::new(
                    Code::BadAddress,
                    node.place,
                    &list.index(index),
                    format!("the address of {} is not an IP address", node.quoted()),
                )
                .hint("use an IPv4 or IPv6 address, or `host-gateway`"),
            );
        }
    }
    hosts
}

fn addresses(fields: &Fields<'_>, key: &str, journal: &mut Journal) -> Vec<IpAddr> {
    let list = fields.path.key(key);
    let mut addresses = Vec::new();
    let given = fields.items(key).iter().enumerate().filter(|(_, node)| node.as_text() != Some(""));
    for (index, node) in given {
        match node.as_text().unwrap_or_default().parse() {
            Ok(address) => addresses.push(address),
            Err(_) => journal.push(
                Problem::new(
                    Code::BadAddress,
                    node.place,
                    &list.index(index),
                    format!("{} is not an IP address", node.quoted()),
                )
                .hint("specify a DNS server by its IP address, such as `9.9.9.9`"),
            ),
        }
    }
    addresses
}

fn signal(fields: &Fields<'_>, journal: &mut Journal) -> Option<String> {
    let node = fields.given("stop_signal")?;
    let text = fields.text("stop_signal", journal)?;
    if let Ok(number) = text.parse::<u8>()
        && (1..=64).contains(&number)
    {
        return Some(match SIGNALS.get(usize::from(number) - 1) {
            Some(name) => format!("SIG{name}"),
            None => number.to_string(),
        });
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let Err(rule) = rules::signal(&text) else { return Some(format!("SIG{name}")) };
    let common = ["SIGTERM", "SIGINT", "SIGQUIT", "SIGUSR1", "SIGHUP"];
    journal.push(unknown_name(node, &fields.path.key("stop_signal"), rule, &common));
    None
}

fn healthcheck(fields: &Fields<'_>, journal: &mut Journal) -> Option<Healthcheck> {
    fields.mapping?;
    let mut test = fields.texts("test", journal).unwrap_or_default();
    if fields.boolean("disable", journal) == Some(true) {
        let conflicting = !matches!(test.first().map(String::as_str), None | Some("NONE"));
        if conflicting {
            journal.push(
                Problem::new(
                    Code::Conflict,
                    fields.key_place("disable"),
                    &fields.path.key("disable"),
                    "`disable: true` cannot be used together with a `test`",
                )
                .hint("remove one of the two"),
            );
        }
        test = vec!["NONE".to_owned()];
    }
    if let Some(node) = fields.node("test") {
        let path = fields.path.key("test");
        match (test.first().map(String::as_str), test.len()) {
            (None, _) | (Some("NONE"), 1) | (Some("CMD-SHELL"), 2) | (Some("CMD"), 2..) => {}
            (Some("CMD-SHELL"), length) if length > 2 => journal.push(
                Problem::new(
                    Code::BadValue,
                    node.place,
                    &path,
                    "`CMD-SHELL` takes one shell command as a single string",
                )
                .hint("put the whole command in one item, or use `CMD` with a list of words"),
            ),
            (Some("NONE"), _) => journal.push(
                Problem::new(Code::BadValue, node.place, &path, "`NONE` takes no arguments").hint("use `test: [NONE]`"),
            ),
            (Some(_), _) => {
                if let Err(rule) = rules::healthcheck_test(&test) {
                    let message = format!("the test {}", rule.problem);
                    journal.push(Problem::new(Code::BadValue, node.place, &path, message).hint(rule.hint));
                }
            }
        }
    }
    Some(Healthcheck {
        test,
        interval: fields.duration("interval", journal).filter(|time| time.0 > 0),
        timeout: fields.duration("timeout", journal).filter(|time| time.0 > 0),
        retries: fields.count("retries", journal).filter(|count| *count > 0),
        start_period: fields.duration("start_period", journal),
        start_interval: fields.duration("start_interval", journal).filter(|time| time.0 > 0),
    })
}

/// Parses device cgroup rules such as `c 10:* rwm`.
fn device_rules(fields: &Fields<'_>, journal: &mut Journal) -> Vec<String> {
    let list = fields.path.key("device_cgroup_rules");
    let mut valid = Vec::new();
    for (index, node) in fields.items("device_cgroup_rules").iter().enumerate() {
        let text = node.as_text().unwrap_or_default();
        match rules::device_cgroup_rule(text) {
            Ok(()) => valid.push(text.to_owned()),
            Err(rule) => journal.push(violation(Code::BadDevice, node, &list.index(index), rule)),
        }
    }
    valid
}

pub(super) fn ulimits(fields: &Fields<'_>, journal: &mut Journal) -> BTreeMap<String, Ulimit> {
    let mut limits = BTreeMap::new();
    for (name, entry) in fields.mapping.into_iter().flatten() {
        let path = fields.path.key(name);
        if rules::ulimit_name(name).is_err() {
            let problem = Problem::new(
                Code::NotAllowed,
                entry.key_place,
                &path,
                format!("`{}` is not a known ulimit", crate::tree::shortened(name)),
            );
            journal.push(match crate::diagnostic::did_you_mean(name, ULIMITS) {
                Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
                None => problem.hint(format!("valid ulimits are `{}`", ULIMITS.join("`, `"))),
            });
            continue;
        }
        let limit = match &entry.node.value {
            Value::Mapping(_) => {
                let both = Fields::new(&entry.node, path);
                let soft = both.integer("soft", -1, i64::MAX, journal);
                let hard = both.integer("hard", -1, i64::MAX, journal);
                soft.zip(hard)
            }
            _ => as_integer(&entry.node).filter(|value| *value >= -1).map(|value| (value, value)),
        };
        let Some((soft, hard)) = limit else {
            if !matches!(entry.node.value, Value::Mapping(_)) {
                journal.push(
                    Problem::new(
                        Code::OutOfRange,
                        entry.node.place,
                        &path,
                        format!("{} is not a valid limit", entry.node.quoted()),
                    )
                    .hint("use a non-negative number, or -1 for no limit"),
                );
            }
            continue;
        };
        if let Err(rule) = rules::ulimit(Ulimit { soft, hard }) {
            let problem = Problem::new(Code::Conflict, entry.node.place, &path, format!("`{name}` {}", rule.problem));
            journal.push(problem.hint(rule.hint));
            continue;
        }
        limits.insert(name.clone(), Ulimit { soft, hard });
    }
    limits
}

/// Log drivers that Docker supports (some as plugins) but this engine does not.
const UNSUPPORTED_LOG_DRIVERS: [&str; 6] = ["awslogs", "etwlogs", "gcplogs", "logentries", "loki", "splunk"];

fn logging(fields: &Fields<'_>, journal: &mut Journal) -> Logging {
    let (driver, options) = (fields.text("driver", journal), fields.pairs("options", journal));
    let Some((node, name)) = fields.node("driver").zip(driver.as_deref()) else { return Logging { driver, options } };
    let path = fields.path.key("driver");
    if UNSUPPORTED_LOG_DRIVERS.contains(&name) || name.contains('/') {
        journal.push(
            Problem::new(
                Code::Differs,
                node.place,
                &path,
                format!(
                    "the log driver {} is not supported: logs stay on the task's host, for `stack logs`",
                    node.quoted()
                ),
            )
            .hint(
                "use `syslog`, `fluentd` or `gelf` to send logs to a collector such as Fluent Bit, which can \
                 forward them",
            ),
        );
        return Logging::default();
    }
    if let Err(rule) = rules::log_driver(name) {
        journal.push(unknown_name(node, &path, rule, &LOG_DRIVERS));
    }
    Logging { driver, options }
}

fn pull_policy(fields: &Fields<'_>, journal: &mut Journal) -> PullPolicy {
    let Some(node) = fields.node("pull_policy") else { return PullPolicy::Missing };
    let path = fields.path.key("pull_policy");
    match node.as_text().unwrap_or_default() {
        "missing" | "if_not_present" | "" => PullPolicy::Missing,
        "always" => PullPolicy::Always,
        "never" => PullPolicy::Never,
        "build" if fields.node("build").is_some() => PullPolicy::Missing,
        // `releases::refresh` reads the interval.
        text if matches!(text, "refresh" | "daily" | "weekly") || text.starts_with("every_") => PullPolicy::Missing,
        "build" => {
            let problem =
                Problem::new(Code::Refused, node.place, &path, "`pull_policy: build` needs a `build` section");
            journal.push(problem.hint("add `build:`, or remove `pull_policy`"));
            PullPolicy::Missing
        }
        _ => {
            not_allowed(node, &path, &["missing", "always", "never", "daily", "weekly", "every_12h"], journal);
            PullPolicy::Missing
        }
    }
}
