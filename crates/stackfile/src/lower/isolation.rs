//! Pure. Namespaces, capabilities, security options.

use stack_model::spec::{
    AppArmorProfile, CAPABILITIES, NamespaceMode, NetworkMode, SeccompProfile, SelinuxOptions, UserNamespaceMode,
};
use stack_model::validation::rules;

use super::Context;
use super::read::{Fields, violation};
use super::service::not_allowed;
use super::sidecars;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

pub(super) fn capabilities(fields: &Fields<'_>, key: &str, journal: &mut Journal) -> Vec<String> {
    let list = fields.path.key(key);
    let mut names = Vec::new();
    for (index, node) in fields.items(key).iter().enumerate() {
        let upper = node.as_text().unwrap_or_default().to_ascii_uppercase();
        let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
        let Err(rule) = rules::capability(&upper) else {
            names.push(name.to_owned());
            continue;
        };
        let problem = violation(Code::NotAllowed, node, &list.index(index), rule);
        let meant = crate::diagnostic::did_you_mean(name, CAPABILITIES).filter(|_| !node.interpolated);
        journal.push(match meant {
            Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
            None => problem,
        });
    }
    names
}

/// The parsed `security_opt` settings.
pub(super) struct Security {
    pub no_new_privileges: bool,
    pub seccomp: SeccompProfile,
    pub apparmor: AppArmorProfile,
    pub selinux: SelinuxOptions,
    pub system_paths_unconfined: bool,
}

pub(super) fn security(fields: &Fields<'_>, context: &Context<'_>, journal: &mut Journal) -> Security {
    let mut security = Security {
        no_new_privileges: false,
        seccomp: SeccompProfile::Default,
        apparmor: AppArmorProfile::Default,
        selinux: SelinuxOptions::default(),
        system_paths_unconfined: false,
    };
    let list = fields.path.key("security_opt");
    for (index, node) in fields.items("security_opt").iter().enumerate() {
        let path = list.index(index);
        let text = node.as_text().unwrap_or_default();
        let (key, value) = text.split_once(['=', ':']).unwrap_or((text, ""));
        match (key, value) {
            ("no-new-privileges", "" | "true") => security.no_new_privileges = true,
            ("no-new-privileges", "false") => security.no_new_privileges = false,
            ("seccomp", "unconfined") => security.seccomp = SeccompProfile::Unconfined,
            ("seccomp", "builtin" | "default") => security.seccomp = SeccompProfile::Default,
            ("seccomp", profile) if !profile.is_empty() => match (context.read_file)(profile) {
                Ok(text) if serde_json::from_str::<serde_json::Value>(&text).is_ok_and(|json| json.is_object()) => {
                    security.seccomp = SeccompProfile::Custom(text);
                }
                Ok(_) => journal.push(
                    Problem::new(
                        Code::BadValue,
                        node.place,
                        &path,
                        format!("the seccomp profile in {} is not a JSON object", node.quoted()),
                    )
                    .hint("use Docker's profile format: `{\"defaultAction\": …, \"syscalls\": […]}`"),
                ),
                Err(reason) => journal.push(
                    Problem::new(
                        Code::Unreadable,
                        node.place,
                        &path,
                        format!("the seccomp profile in {} cannot be read: {reason}", node.quoted()),
                    )
                    .hint("the path is relative to the stack file's directory; `seccomp=unconfined` disables seccomp"),
                ),
            },
            ("systempaths", "unconfined") => security.system_paths_unconfined = true,
            ("apparmor", "unconfined") => security.apparmor = AppArmorProfile::Unconfined,
            ("apparmor", name) if !name.is_empty() && !name.contains(char::is_control) => {
                security.apparmor = AppArmorProfile::Named(name.to_owned());
            }
            ("label", option) if add_label_option(&mut security.selinux, option) => {}
            ("label", _) => journal.push(
                Problem::new(
                    Code::NotAllowed,
                    node.place,
                    &path,
                    format!("{} is not a valid SELinux label option", node.quoted()),
                )
                .hint(
                    "use `label=disable`, or `label=` with `user:`, `role:`, `type:`, `level:` or `filetype:` and \
                     a value, such as `label=type:container_init_t`",
                ),
            ),
            ("systempaths" | "writable-cgroups" | "credentialspec", _) => journal.push(
                Problem::new(
                    Code::Refused,
                    node.place,
                    &path,
                    format!("the security option {} is not supported: hosts do not apply this setting", node.quoted()),
                )
                .hint("remove it; seccomp, capabilities, AppArmor and masked paths protect the host"),
            ),
            _ => journal.push(
                Problem::new(
                    Code::NotAllowed,
                    node.place,
                    &path,
                    format!("{} is not a security option", node.quoted()),
                )
                .hint(
                    "valid options are `no-new-privileges`, `seccomp=unconfined`, `seccomp=FILE`, \
                     `apparmor=unconfined`, `apparmor=NAME`, `label=OPTION` and `systempaths=unconfined`",
                ),
            ),
        }
    }
    security
}

/// Adds the option that follows `label=`. Returns false if the option is unknown or its value is invalid in a label.
fn add_label_option(options: &mut SelinuxOptions, text: &str) -> bool {
    if text == "disable" {
        options.disabled = true;
        return true;
    }
    let Some((key, value)) = text.split_once(':') else { return false };
    let place = match key {
        "user" => &mut options.user,
        "role" => &mut options.role,
        "type" => &mut options.kind,
        "level" => &mut options.level,
        "filetype" => &mut options.file_kind,
        _ => return false,
    };
    let allowed = if key == "level" { "_.-:," } else { "_.-" };
    let fits = !value.is_empty() && value.chars().all(|one| one.is_ascii_alphanumeric() || allowed.contains(one));
    if fits {
        *place = Some(value.to_owned());
    }
    fits
}

pub(super) fn network_mode(fields: &Fields<'_>, journal: &mut Journal) -> NetworkMode {
    let Some(node) = fields.node("network_mode") else { return NetworkMode::Networks };
    let path = fields.path.key("network_mode");
    match node.as_text().unwrap_or_default() {
        "host" => NetworkMode::Host,
        "none" => NetworkMode::None,
        "bridge" | "default" | "" => NetworkMode::Networks,
        text if text.starts_with(sidecars::PREFIX) => NetworkMode::None,
        text if text.starts_with("container:") => {
            journal.push(
                Problem::new(
                    Code::Refused,
                    node.place,
                    &path,
                    format!(
                        "`network_mode: {}` is not supported: a container is on only one of the hosts",
                        node.quoted().trim_matches('`')
                    ),
                )
                .hint("name a service instead: `network_mode: service:NAME`"),
            );
            NetworkMode::Networks
        }
        _ => {
            not_allowed(node, &path, &["host", "none", "bridge", "service:NAME"], journal);
            NetworkMode::Networks
        }
    }
}

pub(super) fn namespace(fields: &Fields<'_>, key: &str, journal: &mut Journal) -> NamespaceMode {
    let Some(node) = fields.node(key) else { return NamespaceMode::Private };
    let path = fields.path.key(key);
    match node.as_text().unwrap_or_default() {
        "host" => NamespaceMode::Host,
        "private" | "" => NamespaceMode::Private,
        // A sidecar can join any private IPC namespace.
        "shareable" if key == "ipc" => NamespaceMode::Private,
        text if text.starts_with(sidecars::PREFIX) && ["pid", "ipc"].contains(&key) => NamespaceMode::Private,
        text if text.starts_with(sidecars::PREFIX) || text.starts_with("container:") => {
            journal.push(
                Problem::new(
                    Code::Refused,
                    node.place,
                    &path,
                    format!("`{key}: {}` is not supported", node.quoted().trim_matches('`')),
                )
                .hint("only `network_mode`, `pid` and `ipc` can be shared, with `service:NAME`"),
            );
            NamespaceMode::Private
        }
        _ => {
            not_allowed(node, &path, &["host", "private"], journal);
            NamespaceMode::Private
        }
    }
}

/// The UTS mode. A container that shares the host's UTS namespace cannot set its own host name.
pub(super) fn uts_mode(fields: &Fields<'_>, journal: &mut Journal) -> NamespaceMode {
    let mode = namespace(fields, "uts", journal);
    for key in ["hostname", "domainname"] {
        if mode == NamespaceMode::Host && fields.node(key).is_some() {
            journal.push(
                Problem::new(
                    Code::Conflict,
                    fields.key_place("uts"),
                    &fields.path.key("uts"),
                    format!("`uts: host` cannot be used together with `{key}`"),
                )
                .hint("remove one of the two: with `uts: host` the container uses its host's name"),
            );
        }
    }
    mode
}

/// The OCI runtime. Returns `None`, meaning the built-in runtime, if the key is unset or names another engine's default
/// runtime.
pub(super) fn runtime(fields: &Fields<'_>, journal: &mut Journal) -> Option<String> {
    let usual = ["runc", "io.containerd.runc.v2", "stack", ""];
    fields.text("runtime", journal).filter(|name| !usual.contains(&name.as_str()))
}

/// The user namespace mode.
pub(super) fn user_namespace(fields: &Fields<'_>, journal: &mut Journal) -> UserNamespaceMode {
    let Some(node) = fields.node("userns_mode") else { return UserNamespaceMode::Default };
    match node.as_text().unwrap_or_default() {
        "" => UserNamespaceMode::Default,
        "host" => UserNamespaceMode::Host,
        "private" => {
            for (key, value) in [("privileged", "true"), ("network_mode", "host"), ("pid", "host")] {
                if fields.node(key).is_some_and(|node| node.quoted().trim_matches('`') == value) {
                    let problem = format!("`userns_mode: private` cannot be used together with `{key}: {value}`");
                    journal.push(
                        Problem::new(Code::Conflict, fields.key_place(key), &fields.path.key(key), problem)
                            .hint("remove one of the two: root in a user namespace has no privileges on the host"),
                    );
                }
            }
            UserNamespaceMode::Private
        }
        _ => {
            not_allowed(node, &fields.path.key("userns_mode"), &["host", "private"], journal);
            UserNamespaceMode::Default
        }
    }
}

/// Checks keys that accept only their default value.
pub(super) fn fixed(fields: &Fields<'_>, journal: &mut Journal) {
    for (key, fine, reason) in [("isolation", &["default", ""][..], "other isolation modes are for Windows containers")]
    {
        let Some(node) = fields.node(key) else { continue };
        if fine.contains(&node.as_text().unwrap_or_default()) {
            continue;
        }
        let written = node.quoted();
        let written = written.trim_matches('`');
        let problem = format!("`{key}: {written}` is not supported: {reason}");
        let fine = fine.first().copied().unwrap_or_default();
        journal.push(
            Problem::new(Code::Refused, node.place, &fields.path.key(key), problem)
                .hint(format!("remove it, or use `{key}: {fine}`, which is the default")),
        );
    }
}
