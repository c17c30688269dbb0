//! AppArmor on this host: kernel support, the default profile, and loaded profiles.

mod profile;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

pub use profile::{DEFAULT_PROFILE, RequestedProfile, UNCONFINED, default_profile, wanted};
use stack_shim::launch::{Confinement, ConfinementMoment};

use crate::config::ContainerConfig;

/// Reports whether the kernel enforces profiles.
const ENABLED: &str = "/sys/module/apparmor/parameters/enabled";
/// Lists the loaded profiles, one per line.
const PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// Compiles a profile and loads it into the kernel.
const PARSER: &str = "apparmor_parser";
/// Where it looks for the files that a profile names.
const INCLUDES: &str = "/etc/apparmor.d";
/// Searched in addition to `PATH`, which sometimes lacks the sbin directories.
const PARSER_DIRECTORIES: [&str; 3] = ["/usr/sbin", "/sbin", "/usr/local/sbin"];

/// A container's AppArmor profile cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum AppArmorError {
    #[error(
        "AppArmor is not enabled on this host, so the profile `{name}` cannot be applied: remove \
         `apparmor={name}`, or enable AppArmor in the kernel"
    )]
    Absent { name: String },
    #[error(
        "unable to apply apparmor profile: `{name}` is not loaded on this host: load it with `apparmor_parser -r FILE`, or correct its name"
    )]
    NotLoaded { name: String },
    #[error(
        "AppArmor enabled on system but the {DEFAULT_PROFILE} profile could not be loaded: {reason}; use \
         `apparmor=unconfined` to run without it"
    )]
    Default { reason: String },
    #[error("could not read {PROFILES}")]
    List(#[source] io::Error),
}

/// AppArmor on this host. Clones share their state.
#[derive(Debug, Clone)]
pub struct AppArmor {
    support: Arc<Support>,
}

#[derive(Debug, PartialEq, Eq)]
enum Support {
    /// The kernel does not enforce profiles.
    Absent,
    /// AppArmor is enabled, but profiles cannot be loaded. Containers that request none run unconfined.
    Unmanaged { reason: String },
    /// Profiles are loaded with this program.
    Managed { parser: PathBuf },
}

impl AppArmor {
    /// Detects AppArmor and loads the default profile if it is available. Blocks.
    #[must_use]
    pub fn open() -> Self {
        let support = find_support();
        if let Support::Managed { parser } = &support
            && let Err(reason) = load_default(parser)
        {
            // Each container start retries and reports the error to its caller.
            tracing::warn!(reason, "could not load the AppArmor profile {DEFAULT_PROFILE}");
        }
        Self { support: Arc::new(support) }
    }

    /// Whether containers without an explicit profile run under the default one.
    #[must_use]
    pub fn is_enforced(&self) -> bool {
        matches!(*self.support, Support::Managed { .. })
    }

    /// A warning for the host's administrator, if any.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        match &*self.support {
            Support::Unmanaged { reason } => Some(format!(
                "AppArmor is enabled, but containers without an explicit profile run unconfined: {reason}"
            )),
            Support::Absent | Support::Managed { .. } => None,
        }
    }

    /// Rejects a profile that this host can never apply.
    ///
    /// # Errors
    /// [`AppArmorError::Absent`].
    pub fn check(&self, config: &ContainerConfig) -> Result<(), AppArmorError> {
        let name = match wanted(config) {
            RequestedProfile::Nothing | RequestedProfile::DefaultIfAvailable => return Ok(()),
            RequestedProfile::Default => DEFAULT_PROFILE,
            RequestedProfile::Named(name) => name,
        };
        match *self.support {
            Support::Absent => Err(AppArmorError::Absent { name: name.to_owned() }),
            Support::Unmanaged { .. } | Support::Managed { .. } => Ok(()),
        }
    }

    /// The profile for a container that is starting. Reloads the default profile if it was unloaded. Blocks.
    ///
    /// # Errors
    /// Fails if the requested profile is unavailable.
    pub fn confinement(&self, config: &ContainerConfig) -> Result<Option<Confinement>, AppArmorError> {
        self.check(config)?;
        match (wanted(config), &*self.support) {
            (RequestedProfile::Nothing, _)
            | (RequestedProfile::DefaultIfAvailable, Support::Absent | Support::Unmanaged { .. }) => Ok(None),
            (RequestedProfile::DefaultIfAvailable | RequestedProfile::Default, Support::Managed { parser }) => {
                if !is_loaded(DEFAULT_PROFILE)? {
                    load_default(parser).map_err(|reason| AppArmorError::Default { reason })?;
                }
                // The default profile allows every exec, so it can be applied early.
                Ok(Some(Confinement { profile: DEFAULT_PROFILE.to_owned(), moment: ConfinementMoment::Now }))
            }
            // Another daemon may have loaded the profile, such as the outer host's daemon when this one is nested.
            (RequestedProfile::Default, Support::Absent | Support::Unmanaged { .. }) => named(config, DEFAULT_PROFILE),
            (RequestedProfile::Named(name), _) => named(config, name),
        }
    }

    /// The profile name to display for a stopped container. Empty if the host has no AppArmor.
    #[must_use]
    pub fn shown(&self, config: &ContainerConfig) -> String {
        match (wanted(config), &*self.support) {
            (_, Support::Absent) => String::new(),
            (RequestedProfile::Nothing, _) | (RequestedProfile::DefaultIfAvailable, Support::Unmanaged { .. }) => {
                UNCONFINED.to_owned()
            }
            (RequestedProfile::DefaultIfAvailable | RequestedProfile::Default, _) => DEFAULT_PROFILE.to_owned(),
            (RequestedProfile::Named(name), _) => name.to_owned(),
        }
    }

    /// The profile name to display for a running container.
    #[must_use]
    pub fn shown_of(&self, confinement: Option<&Confinement>) -> String {
        match (&*self.support, confinement) {
            (Support::Absent, _) => String::new(),
            (_, Some(confinement)) => confinement.profile.clone(),
            (_, None) => UNCONFINED.to_owned(),
        }
    }
}

fn named(config: &ContainerConfig, name: &str) -> Result<Option<Confinement>, AppArmorError> {
    if !is_loaded(name)? {
        return Err(AppArmorError::NotLoaded { name: name.to_owned() });
    }
    // A custom profile may only allow the container's program, so apply it on exec. The init process does not exec but
    // must be confined too; as in Docker, the profile must then allow init to run the program.
    let moment = if config.init { ConfinementMoment::Now } else { ConfinementMoment::Program };
    Ok(Some(Confinement { profile: name.to_owned(), moment }))
}

fn is_loaded(name: &str) -> Result<bool, AppArmorError> {
    fs::read_to_string(PROFILES).map(|list| profile::is_loaded(&list, name)).map_err(AppArmorError::List)
}

fn find_support() -> Support {
    // The file is missing if the kernel was built without AppArmor, and contains N if it was disabled at boot.
    if !fs::read_to_string(ENABLED).is_ok_and(|text| text.trim() == "Y") {
        return Support::Absent;
    }
    if let Err(error) = fs::metadata(PROFILES) {
        return Support::Unmanaged { reason: format!("{PROFILES}: {error} (is securityfs mounted?)") };
    }
    match find_parser() {
        Some(parser) => Support::Managed { parser },
        None => Support::Unmanaged {
            reason: format!("{PARSER} not found: install the `apparmor` package on the host and restart stackd"),
        },
    }
}

fn find_parser() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).filter(|directory| directory.is_absolute());
    directories
        .chain(PARSER_DIRECTORIES.map(PathBuf::from))
        .map(|directory| directory.join(PARSER))
        .find(|path| path.is_file())
}

/// Loads the default profile, replacing any profile of the same name.
fn load_default(parser: &Path) -> Result<(), String> {
    let reported = |error: io::Error| format!("{}: {error}", parser.display());
    let own = fs::read_to_string("/proc/self/attr/current").unwrap_or_default();
    // `NAME (MODE)`, or just `unconfined`.
    let own = own.trim_end_matches(['\n', '\0']);
    let own = own.rsplit_once(" (").map_or(own, |(name, _)| name);
    let has_abi = Path::new(INCLUDES).join(profile::ABI).is_file();
    let text = default_profile(Some(own).filter(|own| !own.is_empty()), has_abi);
    // Skip the cache, which may be read-only. Replace the profile, which another version of the daemon may have loaded.
    let mut child = Command::new(parser)
        .args(["--skip-cache", "--replace"])
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(reported)?;
    if let Some(mut input) = child.stdin.take() {
        // If the parser does not read its input, it fails with its own message.
        let _ = input.write_all(text.as_bytes());
    }
    let output = child.wait_with_output().map_err(reported)?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message: Vec<&str> = message.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    Err(format!("{} exited with {}: {}", parser.display(), output.status, message.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::AppArmorChoice;

    fn host(support: Support) -> AppArmor {
        AppArmor { support: Arc::new(support) }
    }

    fn config(name: Option<&str>) -> ContainerConfig {
        let apparmor = name.map_or(AppArmorChoice::Default, |name| AppArmorChoice::Profile(name.to_owned()));
        ContainerConfig { apparmor, ..ContainerConfig::default() }
    }

    #[test]
    fn host_without_apparmor_rejects_a_named_profile() {
        let host = host(Support::Absent);
        assert_eq!(host.confinement(&config(None)).unwrap(), None);
        assert_eq!(host.shown(&config(None)), "");
        assert!(!host.is_enforced() && host.warning().is_none());
        for name in ["web", "docker-default"] {
            let rejection = host.check(&config(Some(name))).unwrap_err().to_string();
            assert!(rejection.starts_with("AppArmor is not enabled on this host, so the profile `"), "{rejection}");
        }
        let unconfined = ContainerConfig { apparmor: AppArmorChoice::Unconfined, ..ContainerConfig::default() };
        assert_eq!(host.confinement(&unconfined).unwrap(), None);
    }

    #[test]
    fn inability_to_load_profiles_is_reported() {
        let host = host(Support::Unmanaged { reason: "there is no program".to_owned() });
        assert_eq!(host.confinement(&config(None)).unwrap(), None);
        assert_eq!(host.shown(&config(None)), "unconfined");
        assert_eq!(host.shown(&config(Some("web"))), "web");
        assert!(!host.is_enforced() && host.warning().unwrap().contains("there is no program"));
    }

    #[test]
    fn running_container_shows_the_profile_it_started_with() {
        let host = host(Support::Managed { parser: PathBuf::from("/sbin/apparmor_parser") });
        assert!(host.is_enforced() && host.warning().is_none());
        assert_eq!(host.shown(&config(None)), "stack-default");
        assert_eq!(host.shown(&config(Some("docker-default"))), "stack-default");
        assert_eq!(host.shown_of(None), "unconfined");
        let confinement = Confinement { profile: "web".to_owned(), moment: ConfinementMoment::Program };
        assert_eq!(host.shown_of(Some(&confinement)), "web");
    }
}
