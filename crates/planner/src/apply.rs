//! Pure. The state machine. A log entry either changes the state, or is rejected and only advances the clock.

mod adoption;
mod announcements;
mod nodes;
pub mod recovery;
mod releases;
pub mod restart;
mod restored_ports;
pub mod secrets;
pub(crate) mod sidecar_tracking;
mod stacks;
pub(crate) mod stamps;
pub(crate) mod tasks;

use serde::{Deserialize, Serialize};
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::release::ReleaseKind;
use stack_model::{Contents, Slot, Task, TaskId};

use crate::command::{Command, Entry};
use crate::networks::{self, standalone};
use crate::rejected::Rejected;
use crate::release::ReleaseOptions;
use crate::rollout::{runs, stable};
use crate::state::State;
use crate::volumes::moves::{self, VolumeChange};
use crate::volumes::{self, reconciliation};
use crate::{access, images};
use announcements::announce;
use nodes::{add_node, remove_node, set_role};
use releases::{check_unlocked, control_rollout, release, set_lock, update_file};
pub(crate) use stacks::restart_dependents;
use stacks::{Deploy, remove_stack, scale};
pub use tasks::is_changed;
use tasks::{Loads, commit, lose, take_report};

/// The result of an applied entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// This entry's revision or, if the stack was already up to date, the revision that last changed it.
    pub revision: u64,
    /// Whether the entry changed the state.
    pub changed: bool,
    /// For a commit, the number of changes that no longer applied and were skipped.
    #[serde(default)]
    pub skipped: u32,
}

/// Applies one entry. Deterministic: the same entries in the same order give the same state. A duplicate proposal
/// changes nothing and returns its first result.
///
/// # Errors
/// If the entry is rejected, only `revision` and `time` change.
pub fn apply(state: &mut State, entry: Entry, command: Command) -> Result<Applied, Rejected> {
    state.revision = entry.revision;
    state.time = state.time.max(entry.time);
    if let Some(outcome) = entry.proposal.and_then(|proposal| state.answers.get(proposal)) {
        return outcome.clone();
    }
    let (before, proposal) = (state.clone(), entry.proposal);
    let decided = reconciliation::decided_by(state, &command);
    let confirmed = crate::ingress::restore::confirmed_by(&command);
    let audit_entries = access::audit::entries(state, &entry, &command);
    let outcome = execute(state, entry, command)
        .map(|applied| Applied { changed: reconciliation::note_decided(state, decided) || applied.changed, ..applied });
    if outcome.is_ok() {
        volumes::pairing::promote_after_restore(&before, state);
        state.anonymous_index.follow(&before.volumes, &state.volumes);
        stable::track(&before, state);
        crate::apply::sidecar_tracking::track(&before, state);
        networks::track(&before, state);
        crate::ingress::restore::reopen(state, confirmed);
        crate::ingress::track(&before, state);
        state.update_volume_index();
        announce(&before, state);
        stamps::record(&before, state);
        access::track(&before, state);
        state.update_network_index();
        state.update_volume_index();
        state.update_references();
    }
    if outcome.as_ref().is_ok_and(|applied| applied.changed) {
        audit_entries.into_iter().for_each(|entry| state.audit.append(entry));
    }
    let Some(proposal) = proposal else { return outcome };
    state.answers.remember(proposal, state.time, outcome.clone());
    outcome
}

fn execute(state: &mut State, entry: Entry, command: Command) -> Result<Applied, Rejected> {
    if let Command::Initialize { identity } = command {
        if state.identity.is_some() {
            return Err(Rejected::AlreadyInitialized);
        }
        state.identity = Some(identity);
        return Ok(changed(state));
    }
    if state.identity.is_none() {
        return Err(Rejected::NotInitialized);
    }
    match command {
        Command::Initialize { .. } => Err(Rejected::AlreadyInitialized),
        Command::RotateToken { role, token } => {
            access::set_join_token(state, role, token);
            Ok(changed(state))
        }
        Command::ChangeAccess { change } => {
            let is_changed = access::change(state, change, entry.by.as_ref())?;
            Ok(if is_changed { changed(state) } else { unchanged(state) })
        }
        Command::ChangeAlerts { change } => {
            let is_changed = crate::alerts::change(state, change, entry.by.as_ref())?;
            Ok(if is_changed { changed(state) } else { unchanged(state) })
        }
        Command::ChangeUpgrade { change } => match change.apply(&mut state.upgrade, state.revision, state.time) {
            Ok(is_changed) => Ok(if is_changed { changed(state) } else { unchanged(state) }),
            Err([action, reason]) => Err(Rejected::NotPossible { action: action.into(), reason: reason.into() }),
        },
        Command::Audit { entries } => {
            entries.into_iter().for_each(|entry| state.audit.append(entry));
            Ok(changed(state))
        }
        Command::PutStack { spec, expected_revision, contents } => {
            let options = ReleaseOptions::default();
            release(state, Deploy { spec: *spec, expected_revision, contents, services: None, options }, &entry)
        }
        Command::EditStack { spec, expected_revision, service, force } => {
            let options = ReleaseOptions { kind: ReleaseKind::Edit, force, ..ReleaseOptions::default() };
            let (expected_revision, services) = (Some(expected_revision), Some(service.into_iter().collect()));
            release(
                state,
                Deploy { spec: *spec, expected_revision, contents: Contents::new(), services, options },
                &entry,
            )
        }
        Command::Release { spec, expected_revision, contents, services, options } => {
            release(state, Deploy { spec: *spec, expected_revision, contents, services, options }, &entry)
        }
        Command::Rollout { stack, action, release, target } => {
            control_rollout(state, &stack, (action, target), release, &entry)
        }
        Command::SetLock { stack, reason } => set_lock(state, &stack, reason, &entry),
        Command::Rebalance { moves, node_timeout } => {
            Ok(if crate::plan::rebalance::begin(state, moves, node_timeout) {
                changed(state)
            } else {
                unchanged(state)
            })
        }
        Command::RunJob { service } => runs::start(state, &service).map(|()| changed(state)),
        Command::AdmitOneOff { service, node, container } => {
            standalone::admit(state, &service, node, &container).map(|()| changed(state))
        }
        Command::UpdateFile { kind, name, id, content } => update_file(state, (kind, &name), id, content, &entry),
        Command::RemoveStack { stack } if state.lost_stacks().any(|lost| *lost == stack) => Ok(changed(state)),
        Command::RemoveStack { stack } => {
            check_unlocked(state, &stack)?;
            remove_stack(state, &stack, entry.request.as_ref())
        }
        Command::Restart { services, before } => restart::restart(state, &services, before, entry.request.as_ref()),
        Command::Scale { replicas } => {
            let replicas = crate::rollout::sidecars::extend_request(state, "scale", replicas)?;
            let applied = scale(state, &replicas, &entry)?;
            let is_surplus =
                |task: &Task| replicas.get(&task.service).is_some_and(|count| task.slot > Slot::Replica(*count));
            Ok(if adoption::release(state, false, is_surplus) { changed(state) } else { applied })
        }
        Command::Reconcile { host } => {
            Ok(if adoption::reconcile(state, *host) { changed(state) } else { unchanged(state) })
        }
        Command::SetStopped { services, stopped, temporary } => {
            restart::set_stopped(state, &services, stopped, temporary, entry.request.as_ref())
        }
        Command::AddNode { id, role, address, description, raft_id } => {
            add_node(state, id, role, address, description, raft_id)
        }
        Command::DescribeNode { id, address, description } => {
            let revision = state.revision;
            let cannot_report = description.protocol < PROTOCOL_0_3 && state.is_pending(id);
            if cannot_report {
                reconciliation::dismiss(state, id);
            }
            let node = state.nodes.get_mut(&id).ok_or(Rejected::UnknownNode { node: id })?;
            if node.address == address && node.description == description && !cannot_report {
                return Ok(unchanged(state));
            }
            let announces = node.description.encryption != description.encryption;
            node.address = address;
            node.description = description;
            if announces {
                node.encryption_since = revision;
                networks::settle_all_hosts(state);
            }
            Ok(changed(state))
        }
        Command::SetRole { id, raft_id } => set_role(state, id, raft_id),
        Command::UpdateNode { id, availability, labels, expected_revision } => {
            let node = state.nodes.get_mut(&id).ok_or(Rejected::UnknownNode { node: id })?;
            if expected_revision.is_some_and(|expected| expected != node.stamp.revision) {
                return Err(Rejected::OutOfSequence { what: format!("node `{}`", node.name) });
            }
            if let Some(availability) = availability {
                node.availability = availability;
                node.request = entry.request;
            }
            for (key, value) in labels {
                match value {
                    Some(value) => node.labels.insert(key, value),
                    None => node.labels.remove(&key),
                };
            }
            Ok(changed(state))
        }
        Command::SetReadiness { nodes } => {
            let now = state.time;
            let mut any = false;
            for (id, readiness) in nodes {
                if let Some(node) = state.nodes.get_mut(&id)
                    && node.readiness != readiness
                {
                    node.readiness = readiness;
                    node.readiness_since = now;
                    any = true;
                }
            }
            Ok(if any { changed(state) } else { unchanged(state) })
        }
        Command::RemoveNode { id, force } => remove_node(state, id, force),
        Command::Report { reports } => {
            let mut any = false;
            for report in reports {
                any |= !state.is_pending(report.node) && take_report(state, &report);
            }
            Ok(if any { changed(state) } else { unchanged(state) })
        }
        Command::AcknowledgeNetworks { node, revision } => {
            // A host cannot have applied a future revision.
            let revision = revision.min(state.revision);
            let node = state.nodes.get_mut(&node).ok_or(Rejected::UnknownNode { node })?;
            let is_changed = node.networks_applied < revision;
            node.networks_applied = node.networks_applied.max(revision);
            Ok(if is_changed { changed(state) } else { unchanged(state) })
        }
        Command::NoteClusterBackup { node, last } => {
            state.nodes.get(&node).ok_or(Rejected::UnknownNode { node })?;
            let is_changed = state.cluster_backups.insert(node, last.clone()) != Some(last);
            Ok(if is_changed { changed(state) } else { unchanged(state) })
        }
        Command::DeclareStandalone { node, declaration: message, standalone } => {
            let is_changed = standalone::declare(state, node, message, &standalone)?;
            Ok(if is_changed { changed(state) } else { unchanged(state) })
        }
        Command::PutNetwork { name, spec } => {
            networks::put_standalone(state, &name, spec)?;
            Ok(changed(state))
        }
        Command::SetEncryption { encrypted, networks, tentative } => {
            networks::encryption::begin(state, encrypted, networks, tentative);
            Ok(changed(state))
        }
        Command::EndConversion { encrypted, undo } => {
            networks::encryption::end(state, encrypted, undo);
            Ok(changed(state))
        }
        Command::RemoveNetwork { name } => {
            networks::remove_standalone(state, &name)?;
            Ok(changed(state))
        }
        Command::ForgetVolume { name } => {
            volumes::tracking::forget(state, &name)?;
            if state.controllers_support(PROTOCOL_0_2) {
                lose_tasks_with(state, &name);
            }
            Ok(changed(state))
        }
        Command::ChangeVolume { name, change } => {
            let restored_on = if let VolumeChange::Settle { node, .. } | VolumeChange::Attach { node, .. } = change {
                Some(node)
            } else {
                None
            };
            let is_promoted = matches!(change, VolumeChange::Promote { .. } | VolumeChange::FailOver { .. });
            if let (VolumeChange::Remove { node }, true) = (&change, state.controllers_support(PROTOCOL_0_4)) {
                let would_resume =
                    |task: &&Task| task.node == *node && (!state.is_up(*node) || volumes::is_waiting(state, task));
                let tasks: Vec<TaskId> =
                    volumes::tasks(state, &name).filter(would_resume).map(|task| task.id).collect();
                tasks.into_iter().for_each(|task| lose(state, task));
            }
            let is_changed = moves::change(state, &name, change)?;
            if let Some(node) = restored_on {
                let tasks: Vec<TaskId> = volumes::apart::tasks_with(state, &name, node).map(|task| task.id).collect();
                tasks.into_iter().for_each(|task| lose(state, task));
            } else if is_promoted {
                crate::volumes::standby::of_promotion(state, state.revision)
                    .iter()
                    .for_each(|name| lose_tasks_with(state, name));
            }
            Ok(if is_changed { changed(state) } else { unchanged(state) })
        }
        Command::PutManifest { new } => {
            let is_changed = images::put(state, *new)?;
            Ok(if is_changed { changed(state) } else { unchanged(state) })
        }
        Command::RemoveManifest { repository, target, sweep } => {
            images::remove(state, &repository, &target, sweep)?;
            Ok(changed(state))
        }
        Command::PruneImages { before, all } => {
            let any = images::prune(state, before, all);
            Ok(if any { changed(state) } else { unchanged(state) })
        }
        Command::PlaceCopies { copies } => {
            let any = images::set_keepers(state, copies);
            Ok(if any { changed(state) } else { unchanged(state) })
        }
        Command::LendImages { node, images, until } => {
            let any = images::lend(state, node, &images, until);
            Ok(if any { changed(state) } else { unchanged(state) })
        }
        Command::ReportCopies { node, present } => {
            let any = images::report(state, node, &present);
            Ok(if any { changed(state) } else { unchanged(state) })
        }
        Command::SetRegistryToken { name, token } => {
            match token {
                Some(token) => state.images.tokens.insert(name, token),
                None => state.images.tokens.remove(&name),
            };
            Ok(changed(state))
        }
        Command::ChangeIngress { change } => crate::ingress::change(state, change).map(|()| changed(state)),
        Command::ChangeCertificate { change } => {
            crate::ingress::certificates::change(state, change).map(|()| changed(state))
        }
        Command::SetTrust { name, rule } => {
            match rule {
                Some(rule) => state.images.trust.insert(name, rule),
                None => state.images.trust.remove(&name),
            };
            Ok(changed(state))
        }
        Command::CreateFile { kind, name, labels, id, content } => {
            secrets::create(state, kind, name, labels, id, content)?;
            Ok(changed(state))
        }
        Command::LabelFile { kind, name, labels, expected_revision } => {
            secrets::label(state, kind, &name, labels, expected_revision)?;
            Ok(changed(state))
        }
        Command::RemoveFile { kind, name } => {
            secrets::remove(state, kind, &name)?;
            Ok(changed(state))
        }
        Command::Commit { plan } => {
            let mut skipped = 0;
            let mut any = false;
            let mut loads = Loads::default();
            for change in plan.changes {
                if commit(state, change, &mut loads) {
                    any = true;
                } else {
                    skipped += 1;
                }
            }
            Ok(Applied { revision: state.revision, changed: any, skipped })
        }
        Command::SetRegistryCredential { registry, credential } => {
            match credential {
                Some(credential) => state.registry_credentials.insert(registry, credential),
                None => state.registry_credentials.remove(&registry),
            };
            Ok(changed(state))
        }
    }
}

/// Marks tasks that use a discarded volume as lost, so they do not resume with it when their host returns.
fn lose_tasks_with(state: &mut State, volume: &str) {
    let tasks: Vec<TaskId> = volumes::tasks(state, volume).map(|task| task.id).collect();
    tasks.into_iter().for_each(|task| lose(state, task));
}

pub(crate) const fn changed(state: &State) -> Applied {
    Applied { revision: state.revision, changed: true, skipped: 0 }
}

pub(crate) const fn unchanged(state: &State) -> Applied {
    Applied { revision: state.revision, changed: false, skipped: 0 }
}
