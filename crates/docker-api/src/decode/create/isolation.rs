//! Pure. Namespaces, capabilities, security options.

use bollard_stubs::models::{HostConfig, HostConfigCgroupnsModeEnum, HostConfigIsolationEnum};
use stack_engine::container::{
    AppArmorChoice, ContainerConfig, ContainerId, NamespaceMode, SeccompChoice, UserNamespaceMode,
};

use super::{Creation, CreationError, HostContext, docker_error, invalid};
use crate::error::ApiError;
use crate::select;

/// Names of the built-in runtime: its own, and the defaults that clients send. A configured runtime with the same name
/// takes precedence.
const RUNTIMES: [&str; 4] = ["", "stack", "runc", "io.containerd.runc.v2"];

/// Resolves the container in a `container:NAME` mode.
pub(super) fn other(world: &HostContext, name: &str) -> Result<ContainerId, ApiError> {
    select::container(&world.containers, name).map(|container| container.id)
}

pub(super) fn apply(creation: &mut Creation, host: &HostConfig, world: &HostContext) -> Result<(), ApiError> {
    let config = &mut creation.config;
    config.cap_add = host.cap_add.clone().unwrap_or_default();
    config.cap_drop = host.cap_drop.clone().unwrap_or_default();
    config.privileged = host.privileged.unwrap_or(false);
    config.read_only = host.readonly_rootfs.unwrap_or(false);
    config.group_add = host.group_add.clone().unwrap_or_default();
    config.sysctls = host.sysctls.clone().unwrap_or_default().into_iter().collect();
    config.masked_paths = host.masked_paths.clone();
    config.read_only_paths = host.readonly_paths.clone();
    namespaces(config, host, world)?;
    for option in host.security_opt.iter().flatten() {
        security_option(config, option)?;
    }
    match host.isolation.unwrap_or(HostConfigIsolationEnum::EMPTY) {
        HostConfigIsolationEnum::EMPTY | HostConfigIsolationEnum::DEFAULT => {}
        wrong @ (HostConfigIsolationEnum::PROCESS | HostConfigIsolationEnum::HYPERV) => {
            return Err(invalid("HostConfig.Isolation", wrong.to_string(), "expected `default` on Linux").into());
        }
    }
    let runtime = host.runtime.as_deref().unwrap_or_default();
    if world.runtimes.contains(runtime) {
        config.runtime = Some(runtime.to_owned());
    } else if !RUNTIMES.contains(&runtime) {
        return Err(CreationError::Runtime(runtime.chars().take(200).collect()).into());
    }
    Ok(())
}

fn namespaces(config: &mut ContainerConfig, host: &HostConfig, world: &HostContext) -> Result<(), ApiError> {
    let shared = |field: &'static str, mode: &Option<String>| -> Result<NamespaceMode, ApiError> {
        match mode.as_deref().unwrap_or_default() {
            "" | "private" | "shareable" => Ok(NamespaceMode::Private),
            "host" => Ok(NamespaceMode::Host),
            mode => match mode.strip_prefix("container:") {
                Some(name) => Ok(NamespaceMode::Container(other(world, name)?)),
                None => Err(docker_error(field, mode, "").into()),
            },
        }
    };
    config.without_shm = host.ipc_mode.as_deref() == Some("none");
    if !config.without_shm {
        config.ipc_mode = shared("invalid IPC mode: ", &host.ipc_mode)?;
    }
    config.pid_mode = match host.pid_mode.as_deref() {
        Some(mode @ ("private" | "shareable")) => {
            return Err(docker_error("invalid PID mode: ", mode, "").into());
        }
        _ => shared("invalid PID mode: ", &host.pid_mode)?,
    };
    config.uts_mode = match host.uts_mode.as_deref().unwrap_or_default() {
        "" => NamespaceMode::Private,
        "host" if config.hostname.is_some() => {
            return Err(CreationError::Conflict { one: "hostname", other: "the UTS mode" }.into());
        }
        "host" => NamespaceMode::Host,
        mode => return Err(docker_error("invalid UTS mode: ", mode, "").into()),
    };
    config.cgroup_mode = match host.cgroupns_mode.unwrap_or(HostConfigCgroupnsModeEnum::EMPTY) {
        HostConfigCgroupnsModeEnum::EMPTY | HostConfigCgroupnsModeEnum::PRIVATE => NamespaceMode::Private,
        HostConfigCgroupnsModeEnum::HOST => NamespaceMode::Host,
    };
    config.user_namespace = match host.userns_mode.as_deref().unwrap_or_default() {
        "" => UserNamespaceMode::Default,
        "host" => UserNamespaceMode::Host,
        // Docker supports only the daemon default and `host`. `private` is our extension.
        "private" => UserNamespaceMode::Private,
        mode => return Err(invalid("user namespace mode", mode, "expected `host` or `private`").into()),
    };
    let groups = host.cgroup.as_deref().unwrap_or_default();
    if !groups.is_empty() {
        return Err(CreationError::NotSupported { field: format!("HostConfig.Cgroup `{groups}`") }.into());
    }
    Ok(())
}

/// Parses one `--security-opt`, separated by `=` or, in old clients, `:`.
fn security_option(config: &mut ContainerConfig, option: &str) -> Result<(), CreationError> {
    match option {
        "no-new-privileges" => {
            config.no_new_privileges = true;
            return Ok(());
        }
        "writable-cgroups" => {
            config.writable_cgroups = true;
            return Ok(());
        }
        _ => {}
    }
    let parts = option.split_once('=').or_else(|| option.split_once(':'));
    let Some((name, value)) = parts else {
        return Err(docker_error("invalid --security-opt 1: \"", option, "\""));
    };
    match (name, value) {
        ("no-new-privileges", "true") => config.no_new_privileges = true,
        ("no-new-privileges", "false") => config.no_new_privileges = false,
        ("seccomp", "unconfined") => config.seccomp = SeccompChoice::Unconfined,
        ("seccomp", "builtin") => config.seccomp = SeccompChoice::Default,
        ("seccomp", profile) if profile.trim_start().starts_with('{') => {
            config.seccomp = SeccompChoice::Custom(profile.to_owned());
        }
        ("seccomp", _) => {
            return Err(invalid("seccomp profile", value, "expected the profile's JSON, `unconfined` or `builtin`"));
        }
        ("systempaths", "unconfined") => {
            config.masked_paths = Some(Vec::new());
            config.read_only_paths = Some(Vec::new());
        }
        ("writable-cgroups", "true") => config.writable_cgroups = true,
        ("writable-cgroups", "false") => config.writable_cgroups = false,
        ("apparmor", "unconfined") => config.apparmor = AppArmorChoice::Unconfined,
        ("apparmor", profile) => config.apparmor = AppArmorChoice::Profile(profile.to_owned()),
        ("label", text) => config.selinux.add(text).map_err(CreationError::Label)?,
        _ => return Err(docker_error("invalid --security-opt 2: \"", option, "\"")),
    }
    Ok(())
}
