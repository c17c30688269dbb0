//! Pure. The audit log. It is part of the replicated state, so a change and its entry are one atomic step.

use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};
use stack_model::access::ObjectKind;
use stack_model::audit::{AuditEntry, AuditKind};
use stack_model::node::PROTOCOL_0_3;
use stack_model::release::ReleaseKind;
use stack_model::{FileKind, NodeId, ServiceKey, StackName};

use super::{AccessChange, owners};
use crate::alerts::AlertChange;
use crate::ingress::IngressChange;
use crate::volumes::moves::VolumeChange;
use crate::{Change, Command, Entry, State};

/// Each kind has its own limit, so that a flood of denials evicts no change.
#[must_use]
pub const fn max_entries(kind: AuditKind) -> usize {
    match kind {
        AuditKind::Change => 10_000,
        AuditKind::Access => 5_000,
        AuditKind::Denial => 2_000,
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditLog {
    pub last_id: u64,
    /// Oldest first.
    pub entries: OrdMap<AuditKind, Vector<AuditEntry>>,
}

impl AuditLog {
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.last_id == 0
    }

    pub(crate) fn append(&mut self, entry: AuditEntry) {
        self.last_id += 1;
        let entries = self.entries.entry(entry.kind).or_default();
        if entries.len() >= max_entries(entry.kind) {
            entries.pop_front();
        }
        entries.push_back(AuditEntry { id: self.last_id, ..entry });
    }
}

/// The entries for a command, should it change the state.
pub(crate) fn entries(state: &State, entry: &Entry, command: &Command) -> Vec<AuditEntry> {
    let of_hosts = match command {
        Command::AddNode { .. } => Some("join_token"),
        Command::RemoveNode { .. } => Some("node"),
        Command::PutManifest { .. } | Command::RemoveManifest { .. } => Some("registry"),
        _ => None,
    };
    // An earlier release records nothing, and all controllers must compute the same state.
    let Some(actor) = entry.by.as_deref().or(of_hosts).filter(|_| state.controllers_support(PROTOCOL_0_3)) else {
        return Vec::new();
    };
    let (action, objects) = describe(state, command);
    let request = entry.request.as_ref().map(ToString::to_string);
    let one = |(stack, detail): Object| AuditEntry {
        stack,
        request: request.clone(),
        ..AuditEntry::new(AuditKind::Change, state.time, actor, &action, &detail)
    };
    objects.into_iter().map(one).collect()
}

type Object = (Option<StackName>, String);

fn listed<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// The action and its objects. Only names are taken from the command.
fn describe(state: &State, command: &Command) -> (String, Vec<Object>) {
    let of_cluster = |detail: &str| vec![(None, detail.to_owned())];
    let of_stack = |stack: &StackName, detail: String| vec![(Some(stack.clone()), detail)];
    let service = |key: &ServiceKey| (Some(key.stack.clone()), key.service.to_string());
    let owned = |kind, name: &str| vec![(owners::owner(state, kind, name).cloned(), name.to_owned())];
    let node = |id: &NodeId| state.nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone());
    let file = |verb: &str, kind: &FileKind, name: &str| (format!("{kind} {verb}"), owned((*kind).into(), name));
    let either = |is_set: bool, set, removed| if is_set { set } else { removed };
    let revision = format!("version {}", state.revision);
    let (action, objects) = match command {
        Command::PutStack { spec, .. } | Command::EditStack { spec, .. } => ("deploy", of_stack(&spec.name, revision)),
        Command::Release { spec, options, .. } => {
            (either(options.kind == ReleaseKind::Rollback, "rollback", "deploy"), of_stack(&spec.name, revision))
        }
        Command::Rollout { stack, action, .. } => ("rollout", of_stack(stack, format!("{action:?}").to_lowercase())),
        Command::SetLock { stack, reason } => {
            (either(reason.is_some(), "lock", "unlock"), of_stack(stack, String::new()))
        }
        Command::RemoveStack { stack } => ("rm", of_stack(stack, String::new())),
        Command::Rebalance { moves, .. } => {
            let services: std::collections::BTreeSet<&ServiceKey> =
                moves.keys().filter_map(|task| Some(&state.tasks.get(task)?.service)).collect();
            ("rebalance", of_cluster(&format!("{} tasks of {} services", moves.len(), services.len())))
        }
        Command::RunJob { service: key } => ("job run", vec![service(key)]),
        Command::Scale { replicas } => {
            let one = |(key, count): (&ServiceKey, &u32)| (Some(key.stack.clone()), format!("{}={count}", key.service));
            ("scale", replicas.iter().map(one).collect())
        }
        Command::Restart { services, .. } => ("restart", services.iter().map(service).collect()),
        Command::SetStopped { services, stopped, .. } => {
            (either(*stopped, "stop", "start"), services.iter().map(service).collect())
        }
        Command::Commit { plan } => {
            let stopped = plan.changes.iter().filter_map(|change| match change {
                Change::StopTask { stop } => state.tasks.get(stop),
                _ => None,
            });
            ("restart", stopped.map(|task| (Some(task.service.stack.clone()), format!("task {}", task.id))).collect())
        }
        Command::RotateToken { role, .. } => ("cluster token --rotate", of_cluster(role.as_str())),
        Command::AddNode { description, role, .. } => {
            ("cluster join", of_cluster(&format!("{} as {}", description.hostname, role.as_str())))
        }
        Command::UpdateNode { id, availability, labels, .. } => {
            let changes = availability.iter().map(|availability| format!("{availability:?}").to_lowercase());
            let changes = changes.chain(labels.keys().map(|key| format!("label {key}")));
            ("node update", of_cluster(&format!("{}: {}", node(id), listed(changes))))
        }
        Command::SetRole { id, raft_id } => {
            (either(raft_id.is_some(), "node promote", "node demote"), of_cluster(&node(id)))
        }
        Command::RemoveNode { id, .. } => ("node rm", of_cluster(&node(id))),
        Command::PutNetwork { name, .. } => ("network create", owned(ObjectKind::Network, name)),
        Command::SetEncryption { encrypted, .. } => {
            ("cluster encrypt-networks", of_cluster(either(*encrypted, "on", "off")))
        }
        Command::EndConversion { undo, .. } => {
            ("cluster encrypt-networks", of_cluster(either(undo.is_some(), "undone", "confirmed")))
        }
        Command::RemoveNetwork { name } => ("network rm", owned(ObjectKind::Network, name)),
        Command::ForgetVolume { name } => ("volume forget", owned(ObjectKind::Volume, name)),
        Command::ChangeVolume { name, change } => {
            let action = match change {
                VolumeChange::Move { .. } | VolumeChange::MoveWithPreCopy { .. } | VolumeChange::MoveGroup { .. } => {
                    "volume move"
                }
                VolumeChange::Promote { .. } => "volume promote",
                VolumeChange::Remove { .. } => "volume rm",
                VolumeChange::AcceptLoss { .. } => "volume forget",
                _ => "volume update",
            };
            (action, owned(ObjectKind::Volume, name))
        }
        Command::PutManifest { new } => {
            let stack = owners::owner(state, ObjectKind::Image, &new.repository);
            ("image tag", new.tag.iter().map(|tag| (stack.cloned(), format!("{}:{tag}", new.repository))).collect())
        }
        Command::RemoveManifest { repository, .. } => ("image rm", owned(ObjectKind::Image, repository)),
        Command::PruneImages { .. } => ("image prune", of_cluster("")),
        Command::SetRegistryToken { name, token } => {
            (either(token.is_some(), "image token create", "image token rm"), of_cluster(name))
        }
        Command::SetTrust { name, rule } => {
            (either(rule.is_some(), "image trust add", "image trust rm"), of_cluster(name))
        }
        Command::SetRegistryCredential { registry, credential } => {
            (either(credential.is_some(), "registry login", "registry logout"), of_cluster(registry))
        }
        Command::ChangeIngress { change: IngressChange::Maintenance { host, page } } => {
            let stack = crate::ingress::owner(state, host).cloned();
            ("ingress maintenance", vec![(stack, format!("{host} {}", either(page.is_some(), "on", "off")))])
        }
        Command::ChangeIngress { .. } => ("ingress update", of_cluster("")),
        Command::CreateFile { kind, name, .. } => return file("create", kind, name),
        Command::UpdateFile { kind, name, .. } => return file("update", kind, name),
        Command::LabelFile { kind, name, .. } => return file("label", kind, name),
        Command::RemoveFile { kind, name } => return file("rm", kind, name),
        Command::ChangeAccess { change } => match describe_access(state, change) {
            Some((action, detail)) => (action, of_cluster(&detail)),
            None => ("", Vec::new()),
        },
        Command::ChangeUpgrade { change } => {
            change.describe().map_or(("", Vec::new()), |(action, detail)| (action, of_cluster(detail)))
        }
        Command::ChangeAlerts { change } => match change {
            AlertChange::Settings(_) => ("alert set", of_cluster("")),
            AlertChange::Receiver { name, target } => {
                (either(target.is_some(), "alert add", "alert rm"), of_cluster(name))
            }
            AlertChange::Silence { subject, duration, .. } => {
                ("alert silence", of_cluster(&format!("{} for {duration}", subject.as_deref().unwrap_or("all"))))
            }
            AlertChange::EndSilence { id } => ("alert unsilence", of_cluster(&id.to_string())),
            AlertChange::Observe(_)
            | AlertChange::FailedSteps(_)
            | AlertChange::RefusingUpstreams(_)
            | AlertChange::Evaluate { .. }
            | AlertChange::Delivery { .. } => ("", Vec::new()),
        },
        // Steps of other operations, and those of the cluster itself.
        Command::AdmitOneOff { .. }
        | Command::LendImages { .. }
        | Command::Audit { .. }
        | Command::Initialize { .. }
        | Command::DescribeNode { .. }
        | Command::SetReadiness { .. }
        | Command::Report { .. }
        | Command::Reconcile { .. }
        | Command::AcknowledgeNetworks { .. }
        | Command::NoteClusterBackup { .. }
        | Command::DeclareStandalone { .. }
        | Command::PlaceCopies { .. }
        | Command::ReportCopies { .. }
        | Command::ChangeCertificate { .. } => ("", Vec::new()),
    };
    (action.to_owned(), objects)
}

fn describe_access(state: &State, change: &AccessChange) -> Option<(&'static str, String)> {
    use stack_model::access::UserKind::Token;
    let directory = &state.access.directory;
    Some(match change {
        AccessChange::AddUser { name, kind, grants, .. } => {
            (if *kind == Token { "token create" } else { "user add" }, format!("{name}: {}", listed(grants)))
        }
        AccessChange::AddCertificate { name, .. } => ("context export", name.clone()),
        AccessChange::AdoptCertificate { name, .. } => ("user add", format!("{name}: a legacy certificate")),
        AccessChange::RemoveUser { name } => {
            let is_token = directory.users.get(name).is_some_and(|user| user.kind == Token);
            (if is_token { "token rm" } else { "user rm" }, name.clone())
        }
        AccessChange::RemoveCredential { credential } => {
            ("user rm", format!("{}: credential {}", directory.credentials.get(credential)?.user, credential.hex()))
        }
        AccessChange::RejectLegacy => ("user rm", "all legacy certificates".to_owned()),
        AccessChange::SetGrant { name, grant } => ("user grant", format!("{name}: {grant}")),
        AccessChange::RemoveGrant { name, stack } => ("user revoke", format!("{name}: {stack}")),
        AccessChange::SetOwner { kind, name, stack } => ("owner set", format!("{kind} {name}: {}", listed(stack))),
        AccessChange::RotateJoinToken { role, .. } => ("cluster token --rotate", role.as_str().to_owned()),
        AccessChange::BeginCaRotation(_) => ("cluster rotate-ca", String::new()),
        AccessChange::RenewCertificate { .. }
        | AccessChange::Claim { .. }
        | AccessChange::NoteUpload { .. }
        | AccessChange::FinishCaRotation { .. }
        | AccessChange::NoteNodeCertificate { .. } => return None,
    })
}
