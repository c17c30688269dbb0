//! Pure. Size limits for commands. Controllers store the state, write snapshots and send it to hosts, so a small
//! command must not cause a large cost.
//!
//! A controller checks a command before proposing it. `apply` has no such limits, so all controllers agree about
//! entries in the log.

use std::collections::BTreeMap;

use stack_model::spec::{ServiceMode, ServiceSpec, StackSpec};
use stack_model::{NodeDescription, NodeId, ServiceKey};
use stack_planner::ingress::IngressChange;
use stack_planner::release::history::written_size;
use stack_planner::{Command, Rejected, State};

/// The maximum total size of one stack's task specs. Snapshots and assignments hold one per task.
const MAX_TASK_BYTES: u64 = 256 * 1024 * 1024;
/// The maximum length of a label key or registry name, the same as for a host name.
const MAX_NAME: usize = 253;
const MAX_LABEL: usize = 4096;
const MAX_MESSAGE: usize = 1024;
/// The maximum password size. It is large because a password may be a whole key file.
const MAX_PASSWORD: usize = 64 * 1024;
/// The maximum size of a maintenance page, in bytes.
const MAX_PAGE: usize = 256 * 1024;
const MAX_LABELS: usize = 256;
/// The maximum size of a manifest summary: its references and signature annotations.
const MAX_MANIFEST: u64 = 512 * 1024;
/// The maximum size of a node description.
const MAX_DESCRIPTION: u64 = 64 * 1024;

/// Checks a command against the controller's current `state` before it is proposed.
///
/// # Errors
/// Returns the limit that it exceeds.
pub fn check(state: &State, command: &Command) -> Result<(), Rejected> {
    match command {
        Command::PutStack { spec, .. } | Command::EditStack { spec, .. } => stack(state, spec),
        Command::Release { spec, options, .. } => {
            options.message.iter().try_for_each(|message| text("the message of a release", message, MAX_MESSAGE))?;
            options.commit.iter().try_for_each(|commit| text("the commit of a release", commit, MAX_NAME))?;
            stack(state, spec)
        }
        Command::SetLock { reason, .. } => {
            reason.iter().try_for_each(|reason| text("the reason for a lock", reason, MAX_MESSAGE))
        }
        Command::Scale { replicas } => scale(state, replicas),
        Command::UpdateNode { id, labels, .. } => node_labels(state, *id, labels),
        Command::AddNode { description, .. } | Command::DescribeNode { description, .. } => describes(description),
        Command::CreateFile { labels, .. } | Command::LabelFile { labels, .. } => {
            labels.iter().try_for_each(|(key, value)| label(key, value))?;
            count(labels.len())
        }
        Command::SetRegistryCredential { registry, credential } => {
            registry_name(registry)?;
            match credential {
                Some(credential) => {
                    text("a registry's user name", &credential.username, MAX_LABEL)?;
                    size("a registry's password", credential.password.len(), MAX_PASSWORD)
                }
                None => Ok(()),
            }
        }
        Command::PutManifest { new } => {
            let bytes = written_size(new.as_ref());
            if bytes <= MAX_MANIFEST {
                return Ok(());
            }
            Err(Rejected::OutOfBounds {
                what: "a manifest's references and annotations".to_owned(),
                limit: format!("must be at most {MAX_MANIFEST} bytes, not {bytes}"),
            })
        }
        Command::SetTrust { name, rule } => {
            text("the name of a signature rule", name, MAX_NAME)?;
            rule.as_ref().map_or(Ok(()), |rule| size("a public key", rule.key.len(), MAX_PASSWORD))
        }
        Command::SetRegistryToken { name, .. } => text("the name of a registry token", name, MAX_NAME),
        Command::ChangeIngress { change: IngressChange::Maintenance { page: Some(page), .. } } => {
            size("a maintenance page", page.len(), MAX_PAGE)
        }
        Command::ChangeIngress { .. }
        | Command::ChangeAccess { .. }
        | Command::Audit { .. }
        | Command::ChangeAlerts { .. }
        | Command::ChangeCertificate { .. }
        | Command::Initialize { .. }
        | Command::RotateToken { .. }
        | Command::SetEncryption { .. }
        | Command::EndConversion { .. }
        | Command::ChangeUpgrade { .. }
        | Command::RemoveStack { .. }
        | Command::Rollout { .. }
        | Command::RunJob { .. }
        | Command::Rebalance { .. }
        | Command::AdmitOneOff { .. }
        | Command::UpdateFile { .. }
        | Command::Restart { .. }
        | Command::SetStopped { .. }
        | Command::SetReadiness { .. }
        | Command::SetRole { .. }
        | Command::RemoveNode { .. }
        | Command::Report { .. }
        | Command::AcknowledgeNetworks { .. }
        | Command::NoteClusterBackup { .. }
        | Command::DeclareStandalone { .. }
        | Command::PutNetwork { .. }
        | Command::RemoveNetwork { .. }
        | Command::ForgetVolume { .. }
        | Command::ChangeVolume { .. }
        | Command::RemoveManifest { .. }
        | Command::PruneImages { .. }
        | Command::PlaceCopies { .. }
        | Command::LendImages { .. }
        | Command::ReportCopies { .. }
        | Command::RemoveFile { .. }
        | Command::Reconcile { .. }
        | Command::Commit { .. } => Ok(()),
    }
}

fn stack(state: &State, spec: &StackSpec) -> Result<(), Rejected> {
    let mut bytes = 0_u64;
    for (name, service) in &spec.services {
        let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        bytes = bytes.saturating_add(task_bytes(state, &key, service, service.mode)?);
    }
    together(&spec.name, bytes)
}

fn scale(state: &State, replicas: &BTreeMap<ServiceKey, u32>) -> Result<(), Rejected> {
    for (key, &replicas) in replicas {
        // `apply` rejects unknown services.
        let Some(stack) = state.stacks.get(&key.stack) else { continue };
        let mut bytes = 0_u64;
        for (name, service) in &stack.spec.services {
            let other = ServiceKey { stack: key.stack.clone(), service: name.clone() };
            let scaled = service.mode.with_slots(replicas).filter(|_| other == *key);
            let mode = scaled.unwrap_or(service.mode);
            bytes = bytes.saturating_add(task_bytes(state, &other, service, mode)?);
        }
        together(&key.stack, bytes)?;
    }
    Ok(())
}

/// The size of the specs of all tasks of a service.
fn task_bytes(state: &State, key: &ServiceKey, service: &ServiceSpec, mode: ServiceMode) -> Result<u64, Rejected> {
    let tasks = match mode.slots() {
        Some(replicas) if replicas > ServiceMode::MAX_REPLICAS => {
            return Err(Rejected::TooManyReplicas { service: key.clone(), replicas });
        }
        Some(replicas) => u64::from(replicas),
        None => u64::try_from(state.nodes.len()).unwrap_or(u64::MAX),
    };
    Ok(written_size(service).saturating_mul(tasks))
}

fn together(stack: &stack_model::StackName, bytes: u64) -> Result<(), Rejected> {
    if bytes <= MAX_TASK_BYTES {
        return Ok(());
    }
    Err(Rejected::OutOfBounds {
        what: format!("stack `{stack}`: the total size of its task specs"),
        limit: format!(
            "is {} MiB, but the limit is {} MiB: use fewer replicas, or put long values into configs or the image",
            bytes >> 20,
            MAX_TASK_BYTES >> 20
        ),
    })
}

fn node_labels(state: &State, id: NodeId, labels: &BTreeMap<String, Option<String>>) -> Result<(), Rejected> {
    for (key, value) in labels {
        // Removal is always allowed, because an older release may have accepted an invalid label.
        if let Some(value) = value {
            label(key, value)?;
        }
    }
    let present = state.nodes.get(&id).map_or(0, |node| node.labels.len());
    count(present.saturating_add(labels.values().flatten().count()))
}

fn count(labels: usize) -> Result<(), Rejected> {
    if labels <= MAX_LABELS {
        return Ok(());
    }
    Err(Rejected::OutOfBounds { what: "labels".to_owned(), limit: format!("are limited to {MAX_LABELS}") })
}

fn label(key: &str, value: &str) -> Result<(), Rejected> {
    if key.is_empty() || key.chars().any(|letter| letter.is_whitespace() || letter == '=') {
        let limit = "must be non-empty and contain no space or `=`".to_owned();
        return Err(Rejected::OutOfBounds { what: "a label key".to_owned(), limit });
    }
    text("a label key", key, MAX_NAME)?;
    text("a label value", value, MAX_LABEL)
}

fn registry_name(registry: &str) -> Result<(), Rejected> {
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "-._:[]/".contains(letter);
    if !registry.is_empty() && registry.len() <= MAX_NAME && registry.chars().all(fits) {
        return Ok(());
    }
    Err(Rejected::OutOfBounds {
        what: "a registry name".to_owned(),
        limit: "must be a host with an optional port: `registry.example:5000`".to_owned(),
    })
}

/// Checks that a string is a single line within the length limit.
fn text(what: &str, text: &str, longest: usize) -> Result<(), Rejected> {
    if text.chars().any(char::is_control) {
        let limit = "must not contain newlines or other control characters".to_owned();
        return Err(Rejected::OutOfBounds { what: what.to_owned(), limit });
    }
    size(what, text.len(), longest)
}

fn size(what: &str, size: usize, largest: usize) -> Result<(), Rejected> {
    if size <= largest {
        return Ok(());
    }
    Err(Rejected::OutOfBounds { what: what.to_owned(), limit: format!("must be at most {largest} bytes, not {size}") })
}

fn describes(description: &NodeDescription) -> Result<(), Rejected> {
    let size = written_size(description);
    if size <= MAX_DESCRIPTION {
        return Ok(());
    }
    Err(Rejected::OutOfBounds {
        what: "the description of a host (routes and `engine_labels`)".to_owned(),
        limit: format!("must be at most {MAX_DESCRIPTION} bytes, not {size}"),
    })
}
