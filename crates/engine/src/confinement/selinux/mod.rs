//! SELinux on this host: whether the kernel enforces a policy with container support, and the labels of that policy.

mod label;
mod relabel;

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use crate::config::{Relabel, SelinuxOptions};
pub use label::{Context, ContextError, LabelOptionError, PolicyLabels, SelinuxLabels, free_level};
use nix::sys::statfs::{FsType, statfs};
pub use relabel::{RelabelError, relabel};
use serde::{Deserialize, Serialize};

use crate::config::ContainerConfig;

/// The mountpoint of selinuxfs.
const INTERFACE: &str = "/sys/fs/selinux";
/// Its file system magic (`SELINUX_MAGIC` in <linux/magic.h>).
const INTERFACE_MAGIC: u32 = 0xf97c_ff8c;
/// The host's SELinux configuration.
const SETTINGS: &str = "/etc/selinux/config";
/// The directory of the policies.
const POLICIES: &str = "/etc/selinux";
/// The label of every process while no policy is loaded.
const WITHOUT_POLICY: &str = "kernel";

/// Whether containers are labelled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SelinuxMode {
    /// If the host has SELinux and its policy supports containers.
    #[default]
    Auto,
    /// Always. The engine fails to start without SELinux.
    Enabled,
    /// Never.
    Disabled,
}

impl Relabel {
    /// Parses the mount option letter.
    #[must_use]
    pub fn from_letter(letter: &str) -> Option<Self> {
        match letter {
            "z" => Some(Self::Shared),
            "Z" => Some(Self::Private),
            _ => None,
        }
    }

    /// The mount option letter.
    #[must_use]
    pub const fn letter(self) -> &'static str {
        match self {
            Self::Shared => "z",
            Self::Private => "Z",
        }
    }
}

/// A container's SELinux labels cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum SelinuxError {
    /// This host does not label containers.
    #[error("the security option `label={option}` cannot be applied: {reason}; remove it, or use `label=disable`")]
    Absent { option: String, reason: String },
    #[error("this host's SELinux policy has no label {label}: correct `label=…`, or load a policy that has it")]
    Unknown { label: String },
    #[error("could not validate the SELinux label {label} with the kernel")]
    Ask { label: String, source: io::Error },
    /// The container shares namespaces with two containers that have different labels.
    #[error("--ipc and --pid containers SELinux labels aren't the same")]
    TwoPeers,
    #[error("the container whose PID or IPC namespace it shares has no valid label")]
    Peer(#[from] ContextError),
    #[error("all SELinux category pairs are in use: remove containers, or set a level with `label=level:…`")]
    Exhausted,
}

/// Labelling is required but unavailable.
#[derive(Debug, thiserror::Error)]
#[error("`selinux` is `enabled`, but {reason}; `selinux = \"auto\"` runs without labels in that case")]
pub struct SelinuxRequired {
    reason: String,
}

/// SELinux on this host. Clones share their state.
#[derive(Debug, Clone)]
pub struct Selinux {
    support: Arc<Support>,
}

#[derive(Debug, PartialEq, Eq)]
enum Support {
    /// The kernel has no SELinux.
    Absent,
    /// Disabled in the daemon's configuration.
    Off,
    /// The kernel has SELinux, but containers cannot be labelled.
    Unusable { reason: String },
    /// Containers are labelled.
    Labels(Box<PolicyLabels>),
}

impl Selinux {
    /// Detects SELinux support. Blocks.
    ///
    /// # Errors
    /// Fails if labelling is required but unavailable.
    pub fn open(mode: SelinuxMode) -> Result<Self, SelinuxRequired> {
        let support = match mode {
            SelinuxMode::Disabled => Support::Off,
            SelinuxMode::Auto | SelinuxMode::Enabled => find_support(),
        };
        let this = Self { support: Arc::new(support) };
        match (mode, this.reason()) {
            (SelinuxMode::Enabled, Some(reason)) => Err(SelinuxRequired { reason }),
            _ => Ok(this),
        }
    }

    /// Whether containers are labelled.
    #[must_use]
    pub fn is_labelling(&self) -> bool {
        matches!(*self.support, Support::Labels(_))
    }

    /// The label of image layer files. The kernel checks it when a container mmaps a layer's file, regardless of the
    /// label of the container's root file system.
    #[must_use]
    pub fn layers_label(&self) -> Option<String> {
        match &*self.support {
            Support::Labels(policy) => Some(policy.read_only_file.to_string()),
            Support::Absent | Support::Off | Support::Unusable { .. } => None,
        }
    }

    /// Why containers are not labelled.
    fn reason(&self) -> Option<String> {
        match &*self.support {
            Support::Absent => Some("SELinux is not enabled on this host".to_owned()),
            Support::Off => Some("`selinux` is `disabled` in the daemon's configuration".to_owned()),
            Support::Unusable { reason } => Some(reason.clone()),
            Support::Labels(_) => None,
        }
    }

    /// A warning for the host's administrator, if any.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        match &*self.support {
            Support::Unusable { reason } => {
                Some(format!("SELinux is enabled, but containers run without their own labels: {reason}"))
            }
            Support::Absent | Support::Off | Support::Labels(_) => None,
        }
    }

    /// Rejects label options that this host can never apply. Queries the kernel.
    pub fn check(&self, config: &ContainerConfig) -> Result<(), SelinuxError> {
        let options = &config.selinux;
        if !options.needs_selinux() {
            return Ok(());
        }
        let Support::Labels(policy) = &*self.support else {
            // These confine no more than the default, which such a host does not apply either.
            const LAX: [&str; 3] = ["type:container_t", "type:container_runtime_t", "type:spc_t"];
            let strict = options.texts().into_iter().find(|option| !LAX.contains(&option.as_str()));
            let reason = self.reason().unwrap_or_default();
            return strict.map_or(Ok(()), |option| Err(SelinuxError::Absent { option, reason }));
        };
        let level = options.level.as_deref().unwrap_or("s0:c0,c1");
        let labels = policy.labels(config, None, level)?;
        labels.process.iter().chain([&labels.mount]).try_for_each(|label| ask(label))
    }

    /// Computes a container's labels; `None` if labelling is off. `peers` are the process labels of the containers
    /// whose PID or IPC namespace it shares, `others` the labels of all other containers, and `random` seeds the choice
    /// of level.
    pub fn labels<'a>(
        &self,
        config: &ContainerConfig,
        peers: &[&str],
        others: impl Iterator<Item = &'a SelinuxLabels>,
        random: u32,
    ) -> Result<Option<SelinuxLabels>, SelinuxError> {
        let Support::Labels(policy) = &*self.support else { return Ok(None) };
        let peer = match peers {
            [] => None,
            [peer, others @ ..] if others.iter().all(|other| other == peer) => Some(*peer),
            _ if config.selinux.is_default() => return Err(SelinuxError::TwoPeers),
            _ => None,
        };
        let used: BTreeSet<String> = others.flat_map(SelinuxLabels::levels).collect();
        let level = free_level(&used, random).ok_or(SelinuxError::Exhausted)?;
        Ok(Some(policy.labels(config, peer, &level)?))
    }
}

fn find_support() -> Support {
    let is_interface = |kind: FsType| u32::try_from(kind.0).is_ok_and(|kind| kind == INTERFACE_MAGIC);
    if !statfs(INTERFACE).is_ok_and(|found| is_interface(found.filesystem_type())) {
        return Support::Absent;
    }
    let own = fs::read_to_string("/proc/self/attr/current").unwrap_or_default();
    if own.trim_end_matches(['\n', '\0']) == WITHOUT_POLICY {
        return Support::Unusable { reason: "no policy is loaded: install one and reboot the host".to_owned() };
    }
    let has_levels = fs::read_to_string(Path::new(INTERFACE).join("mls")).is_ok_and(|text| text.trim() == "1");
    let settings = fs::read_to_string(SETTINGS).unwrap_or_default();
    let contexts = policy_directory(&settings)
        .and_then(|directory| fs::read_to_string(directory.join("contexts/lxc_contexts")).ok())
        .unwrap_or_default();
    let mut policy = PolicyLabels::read(&contexts, has_levels);
    for context in [&policy.process, &policy.file] {
        if let Err(error) = ask(&context.to_string()) {
            let reason = stack_faults::full_text(&error);
            return Support::Unusable {
                reason: format!("{reason} (container policies are in the package `container-selinux`)"),
            };
        }
    }
    if ask(&policy.read_only_file.to_string()).is_err() {
        // Fall back to the shared file label, which containers can also read.
        policy.read_only_file = policy.file.clone();
    }
    Support::Labels(Box::new(policy))
}

/// The directory of the policy that the host's configuration selects.
fn policy_directory(settings: &str) -> Option<PathBuf> {
    let mut values = settings.lines().filter_map(|line| line.trim().strip_prefix("SELINUXTYPE="));
    let name = values.next_back().map_or("targeted", |name| name.trim().trim_matches('"'));
    let is_name = !name.is_empty() && !name.contains('/') && ![".", ".."].contains(&name);
    is_name.then(|| Path::new(POLICIES).join(name))
}

/// Checks that the policy has a label.
fn ask(label: &str) -> Result<(), SelinuxError> {
    let asked = |source| SelinuxError::Ask { label: label.to_owned(), source };
    let mut file = OpenOptions::new().write(true).open(Path::new(INTERFACE).join("context")).map_err(asked)?;
    // The kernel requires a single write.
    match file.write(label.as_bytes()) {
        Ok(_) => Ok(()),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            Err(SelinuxError::Unknown { label: label.to_owned() })
        }
        Err(error) => Err(asked(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NamespaceMode;

    fn host(support: Support) -> Selinux {
        Selinux { support: Arc::new(support) }
    }

    fn config(option: &str) -> ContainerConfig {
        let mut selinux = SelinuxOptions::default();
        selinux.add(option).unwrap();
        ContainerConfig { selinux, ..ContainerConfig::default() }
    }

    #[test]
    fn host_without_selinux_rejects_an_explicit_label() {
        for (support, reason) in [
            (Support::Absent, "SELinux is not enabled on this host"),
            (Support::Off, "`selinux` is `disabled` in the daemon's configuration"),
            (Support::Unusable { reason: "no policy is loaded".to_owned() }, "no policy is loaded"),
        ] {
            let host = host(support);
            host.check(&config("disable")).unwrap();
            host.check(&config("type:container_t")).unwrap();
            host.check(&ContainerConfig::default()).unwrap();
            let rejection = host.check(&config("type:web_t")).unwrap_err().to_string();
            let requested = format!("the security option `label=type:web_t` cannot be applied: {reason}; remove it");
            assert!(rejection.starts_with(&requested), "{rejection}");
            assert_eq!(host.labels(&config("type:web_t"), &[], std::iter::empty(), 0).unwrap(), None);
            assert!(!host.is_labelling());
        }
    }

    #[test]
    fn only_fixable_problems_cause_a_warning() {
        assert_eq!(host(Support::Absent).warning(), None);
        assert_eq!(host(Support::Off).warning(), None);
        let warning = host(Support::Unusable { reason: "no policy is loaded".to_owned() }).warning().unwrap();
        assert!(warning.ends_with("without their own labels: no policy is loaded"), "{warning}");
    }

    #[test]
    fn categories_are_unique_unless_processes_are_shared() {
        let host = host(Support::Labels(Box::new(PolicyLabels::read("", true))));
        let usual = ContainerConfig::default();
        let one = host.labels(&usual, &[], std::iter::empty(), 7).unwrap().unwrap();
        let other = host.labels(&usual, &[], [&one].into_iter(), 7).unwrap().unwrap();
        assert_ne!(one, other);
        let process = one.process.clone().unwrap();
        let shares = ContainerConfig { pid_mode: NamespaceMode::Container("one".parse().unwrap()), ..usual };
        let third = host.labels(&shares, &[&process, &process], [&one, &other].into_iter(), 7).unwrap().unwrap();
        assert_eq!(third, one);
        let error = host.labels(&shares, &[&process, "u:r:t:s0"], std::iter::empty(), 7).unwrap_err();
        assert_eq!(error.to_string(), "--ipc and --pid containers SELinux labels aren't the same");
    }

    #[test]
    fn the_settings_name_the_policy() {
        let directory = |settings| policy_directory(settings);
        assert_eq!(directory("").unwrap(), Path::new("/etc/selinux/targeted"));
        assert_eq!(directory("# SELINUXTYPE=no\nSELINUXTYPE=mcs \n").unwrap(), Path::new("/etc/selinux/mcs"));
        assert_eq!(directory("SELINUXTYPE=../..\n"), None);
        assert_eq!(directory("SELINUXTYPE=..\n"), None);
    }
}
