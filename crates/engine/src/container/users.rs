//! Pure. A container's user ids: the host's, or those of a user namespace.

use stack_shim::launch::{IdRange, Mount, MountSource};

use super::spec::SpecError;
use crate::config::{ContainerConfig, NamespaceMode, NetworkMode, UserNamespaceMode};

/// The minimum size of an id range. Images use ids up to 65534 (`nobody`).
pub const MIN_ID_COUNT: u32 = 65_536;
/// The lowest host id for a container's root user. Lower ids belong to the host's users.
pub const LOWEST_ID: u32 = 65_536;

/// A host's user namespace settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserNamespaces {
    /// Whether containers get a user namespace unless they opt out.
    pub by_default: bool,
    /// The host ids that all such containers map their users and groups to.
    pub ids: IdRange,
}

impl Default for UserNamespaces {
    fn default() -> Self {
        Self { by_default: false, ids: IdRange { first: 1_000_000, count: MIN_ID_COUNT } }
    }
}

/// Whether a container that joins no other namespaces gets a user namespace.
#[must_use]
pub(crate) fn is_wanted(config: &ContainerConfig, settings: UserNamespaces) -> bool {
    match config.user_namespace {
        UserNamespaceMode::Default => settings.by_default,
        UserNamespaceMode::Private => true,
        UserNamespaceMode::Host => false,
    }
}

/// Whether a container joins other containers' namespaces, and thus shares their user namespace.
#[must_use]
pub(crate) fn joins_others(config: &ContainerConfig) -> bool {
    matches!(config.network_mode, NetworkMode::Container(_))
        || [&config.pid_mode, &config.ipc_mode].into_iter().any(|mode| matches!(mode, NamespaceMode::Container(_)))
}

/// Rejects settings that are incompatible with a user namespace. Uses Docker's messages where they exist.
pub(crate) fn check(config: &ContainerConfig) -> Result<(), SpecError> {
    let reject = |reason| Err(SpecError::UserNamespace { reason });
    if config.privileged {
        return reject(
            "privileged mode is incompatible with user namespaces.  You must run the container in the host namespace when \
             running privileged mode",
        );
    }
    if config.network_mode == NetworkMode::Host {
        return reject("cannot share the host's network namespace when user namespaces are enabled");
    }
    if config.pid_mode == NamespaceMode::Host {
        return reject("cannot share the host PID namespace when user namespaces are enabled");
    }
    let is_shared = |mount: &crate::config::ContainerMount| {
        matches!(&mount.source, crate::config::ContainerMountSource::Bind { propagation: Some(propagation), .. }
            if matches!(propagation.as_str(), "shared" | "rshared"))
    };
    if config.mounts.iter().any(is_shared) {
        return reject(
            "cannot share mounts with the host (propagation `shared`) when user namespaces are enabled: use `rslave`, or \
             run the container in the host namespace",
        );
    }
    Ok(())
}

/// Maps the owners in mount options to host ids.
///
/// # Errors
/// Fails if an id is not mapped in the user namespace.
pub(super) fn map_options(mounts: &mut [Mount], ids: IdRange) -> Result<(), SpecError> {
    for mount in mounts {
        let MountSource::Filesystem { options, .. } = &mut mount.source else { continue };
        for (key, value) in options {
            let Some(text) = value.as_mut().filter(|_| matches!(key.as_str(), "uid" | "gid")) else { continue };
            let on_host = text.parse().ok().and_then(|id| ids.on_host(id));
            *text = on_host
                .ok_or_else(|| SpecError::UnknownId { target: mount.target.clone(), option: format!("{key}={text}") })?
                .to_string();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: UserNamespaces =
        UserNamespaces { by_default: true, ids: IdRange { first: 200_000, count: MIN_ID_COUNT } };

    #[test]
    fn user_namespace_is_used_by_default_or_on_request() {
        let off = UserNamespaces { by_default: false, ..SETTINGS };
        let wants = |mode, settings| {
            is_wanted(&ContainerConfig { user_namespace: mode, ..ContainerConfig::default() }, settings)
        };
        assert!(wants(UserNamespaceMode::Default, SETTINGS) && !wants(UserNamespaceMode::Default, off));
        assert!(wants(UserNamespaceMode::Private, SETTINGS) && wants(UserNamespaceMode::Private, off));
        assert!(!wants(UserNamespaceMode::Host, SETTINGS));
    }

    #[test]
    fn incompatible_settings_are_rejected_with_docker_messages() {
        let message = |config: ContainerConfig| check(&config).unwrap_err().to_string();
        let plain = ContainerConfig::default;
        assert_eq!(check(&plain()), Ok(()));
        assert!(
            message(ContainerConfig { privileged: true, ..plain() }).starts_with("privileged mode is incompatible")
        );
        let network = ContainerConfig { network_mode: NetworkMode::Host, ..plain() };
        assert_eq!(message(network), "cannot share the host's network namespace when user namespaces are enabled");
        let processes = ContainerConfig { pid_mode: NamespaceMode::Host, ..plain() };
        assert_eq!(message(processes), "cannot share the host PID namespace when user namespaces are enabled");
    }

    #[test]
    fn ids_map_both_ways_within_the_range() {
        let ids = SETTINGS.ids;
        assert_eq!((ids.on_host(0), ids.on_host(65_535), ids.on_host(65_536)), (Some(200_000), Some(265_535), None));
        assert_eq!((ids.in_container(200_033), ids.in_container(0), ids.in_container(265_536)), (Some(33), None, None));
        assert_eq!(IdRange { first: u32::MAX, count: 2 }.on_host(1), None);
    }
}
