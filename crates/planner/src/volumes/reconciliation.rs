//! Pure. After a restore or recovery, the hosts are ahead of the state. Each host reports its tasks, networks and
//! volumes before it gets an assignment, and these are adopted into the state.

use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{NodeId, Phase, Readiness, ServiceKey, Slot, StackName, Task, TaskSpec, Timestamp};

use crate::command::Command;
use crate::names::node_name;
use crate::rejected::Rejected;
use crate::state::{Service, State};
use crate::volumes;

const LACKS_FALLBACK: &str = "the restored backup lacks its last good version, and no release has succeeded since: \
                              deploy a version that works, and promote any canaries";

/// The state kept from a restore until the last host has reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reconciliation {
    /// The revision of the backup. Hosts may know later ones, up to `resumed`.
    pub backup: u64,
    /// The first revision after the restore.
    pub resumed: u64,
    /// The nodes that have not reported. They get no assignment and no new task.
    pub pending: OrdSet<NodeId>,
    /// The nodes that were down at the backup.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub absent: OrdSet<NodeId>,
    /// The stacks that users have deployed or removed since the restore. Tasks of these stacks that are reported later
    /// are not marked as newer.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub decided_stacks: OrdSet<StackName>,
    /// The same as `decided_stacks`, for commands on single services.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub decided_services: OrdSet<ServiceKey>,
    /// The published ports of the backup that a host knows to have been closed since, by their index in the task spec.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub closed_ports: OrdSet<(ServiceKey, usize)>,
    /// Until this time, a task that may already be running on a pending node is not started. `None` once the deadline
    /// has passed.
    pub until: Option<Timestamp>,
}

impl Reconciliation {
    #[must_use]
    pub fn is_decided(&self, key: &ServiceKey) -> bool {
        self.decided_stacks.contains(&key.stack) || self.decided_services.contains(key)
    }
}

/// The stack and services that a command redefines while hosts are pending.
pub(crate) fn decided_by(state: &State, command: &Command) -> (Option<StackName>, Vec<ServiceKey>) {
    match command {
        _ if state.reconciliation.as_ref().is_none_or(|found| found.pending.is_empty()) => (None, Vec::new()),
        Command::PutStack { spec, .. } | Command::Release { spec, services: None, .. } => {
            (Some(spec.name.clone()), Vec::new())
        }
        Command::Release { spec, services: Some(services), .. } => {
            (None, services.iter().map(|name| ServiceKey { stack: spec.name.clone(), service: name.clone() }).collect())
        }
        Command::RemoveStack { stack } => (Some(stack.clone()), Vec::new()),
        Command::EditStack { spec, service: Some(service), .. } => {
            (None, vec![ServiceKey { stack: spec.name.clone(), service: service.clone() }])
        }
        Command::Scale { replicas } => (None, replicas.keys().cloned().collect()),
        Command::Restart { services, .. } | Command::SetStopped { services, .. } => {
            (None, services.iter().cloned().collect())
        }
        _ => (None, Vec::new()),
    }
}

/// Records the result of [`decided_by`]. Returns false if nothing changed.
pub(crate) fn note_decided(state: &mut State, (stack, services): (Option<StackName>, Vec<ServiceKey>)) -> bool {
    let Some(found) = &mut state.reconciliation else { return false };
    let before = found.decided_stacks.len() + found.decided_services.len();
    found.decided_stacks.extend(stack);
    found.decided_services.extend(services);
    found.decided_stacks.len() + found.decided_services.len() != before
}

impl State {
    /// Whether a node has not reported since a restore.
    #[must_use]
    pub fn is_pending(&self, node: NodeId) -> bool {
        self.reconciliation.as_ref().is_some_and(|reconciliation| reconciliation.pending.contains(&node))
    }
}

fn waiting(state: &State) -> Option<&Reconciliation> {
    state.reconciliation.as_ref().filter(|found| found.until.is_some() && !found.pending.is_empty())
}

/// The end of a message that lists the hosts yet to report. `None` if all have reported.
#[must_use]
pub fn awaited_hosts(state: &State) -> Option<String> {
    let names: Vec<String> = waiting(state)?.pending.iter().map(|node| node_name(state, *node)).collect();
    Some(format!(
        "{}, which {} not reported since the cluster was restored. If a host is lost: stack node rm --force NODE",
        names.join(", "),
        if names.len() > 1 { "have" } else { "has" }
    ))
}

/// Whether a service is a job or a step that a restore must not repeat.
pub(crate) fn runs_once(state: &State, key: &ServiceKey) -> bool {
    state.controllers_support(PROTOCOL_0_4)
        && state.stacks.get(&key.stack).is_some_and(|stack| stack.spec.runs_once(&key.service))
}

/// Why a slot gets no task yet: a host that has not reported may have newer data, or a run of its job.
pub(crate) fn awaits_volume(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> Option<String> {
    let resumed = waiting(state)?.resumed;
    let is_settled = |name: &str| state.volumes.get(name).is_some_and(|volume| volume.generation() >= resumed);
    let exclusive =
        service.task_spec.with_sidecars().flat_map(|spec| volumes::tracking::exclusive(service, spec, slot));
    let mut anonymous = volumes::anonymous::of_slot(state, key, &service.task_spec, slot);
    anonymous.retain(|volume| volume.revision < resumed);
    let mut names = exclusive.map(|(_, name)| name).chain(anonymous.iter().map(|volume| volume.name.into()));
    let Some(name) = names.find(|name| !is_settled(name)) else {
        let is_earlier_run = service.runs.as_ref().and_then(|runs| runs.active()).is_some_and(|run| run.id < resumed);
        if runs_once(state, key) || (is_earlier_run && state.controllers_support(PROTOCOL_0_4)) {
            return Some(format!("it may have run on {}", awaited_hosts(state)?));
        }
        // Only its host knows whether a task that is newer than the backup has anonymous volumes. A lost host does not delay it.
        let mut pending = waiting(state)?.pending.iter().filter_map(|node| state.nodes.get(node));
        let is_due = pending.any(|node| node.readiness == Readiness::Ready);
        let is_unknown = is_due && state.tasks_in(key, slot).next().is_none();
        return awaited_hosts(state).filter(|_| is_unknown).map(|hosts| format!("its task may be running on {hosts}"));
    };
    Some(format!("newer data of volume `{name}` may be on {}", awaited_hosts(state)?))
}

/// A job that has run in a version that the backup lacks, and that a service depends on or shares a volume with. It may have migrated
/// the data, so the restored version of the service must not start, unless it is known to run beside that job.
fn newer_job<'a>(state: &'a State, key: &'a ServiceKey) -> Option<&'a ServiceKey> {
    let service = state.services.get(key).filter(|service| !state.newer.is_empty() && !service.is_sidecar())?;
    let is_confirmed = |task: &Task| {
        let has_run_since = task.ended_at.is_none_or(|end| state.restored_at.is_some_and(|restored| end > restored));
        has_run_since
            && task.status.phase != Phase::Lost
            && !state.is_pending(task.node)
            && is_same_spec(&task.spec, &service.task_spec)
    };
    let is_related = |job: &&ServiceKey| {
        let shares = |spec: &TaskSpec| spec.volumes.keys().any(|name| service.task_spec.volumes.contains_key(name));
        // The backup may precede the first `pre_start` step of the service.
        let is_dependency = service.spec.depends_on.contains_key(&job.service)
            || job.service.as_str().starts_with(&format!("{}-pre-start-", key.service));
        (runs_once(state, job) || (state.is_placeholder(job) && state.tasks_of(job).any(Task::is_adopted_run)))
            && newer_specs(state, job).any(|spec| is_dependency || shares(spec))
    };
    let mut others = state.services_of(&key.stack).map(|(other, _)| other).filter(|other| *other != key);
    others.find(is_related).filter(|_| !state.tasks_of(key).any(is_confirmed))
}

/// Why the slot of a task that ended after the backup stays empty.
pub(crate) fn awaits_successor(state: &State, last: &Task) -> Option<String> {
    let has_ended_since = last.status.phase == Phase::Lost && last.revision <= waiting(state)?.backup;
    let is_heard = state.nodes.contains_key(&last.node) && !state.is_pending(last.node);
    (has_ended_since && is_heard && matches!(last.slot, Slot::Replica(_)))
        .then(|| Some(format!("its task may be running on {}", awaited_hosts(state)?)))?
}

/// Stops waiting for a node that has reported, cannot report, or was removed.
pub(crate) fn dismiss(state: &mut State, node: NodeId) {
    if let Some(reconciliation) = &mut state.reconciliation {
        reconciliation.pending.remove(&node);
    }
    state.reconciliation.take_if(|found| found.until.is_none() && found.pending.is_empty());
}

/// Stops waiting for missing hosts after the timeout.
pub(crate) fn stop_waiting(state: &mut State) -> bool {
    let was_waiting = state.reconciliation.as_mut().and_then(|found| found.until.take()).is_some();
    state.reconciliation.take_if(|found| found.pending.is_empty());
    was_waiting
}

/// The task specifications that hosts reported for a service but that are not in the stored stack.
fn newer_specs<'a>(state: &'a State, key: &'a ServiceKey) -> impl Iterator<Item = &'a TaskSpec> {
    let known = state.services.get(key).filter(|service| !service.removing).map(|service| &*service.task_spec);
    let is_newer = |task: &&Task| (task.newer && task.is_active()) || (task.is_adopted_run() && runs_once(state, key));
    let tasks = state.tasks_of(key).filter(is_newer).map(|task| &*task.spec);
    let differing = tasks.filter(move |spec| known.is_some_and(|known| !is_same_spec(spec, known)));
    differing.chain(known.filter(|_| state.is_placeholder(key)))
}

/// Compares two specifications without `round`, which a restart changes.
#[must_use]
pub fn is_same_spec(one: &TaskSpec, other: &TaskSpec) -> bool {
    TaskSpec { round: other.round, ..one.clone() } == *other
}

impl Service {
    /// Whether the version that its slots would fall back to is from a restored backup, and has had a successor.
    #[must_use]
    pub fn lacks_fallback(&self) -> bool {
        self.rollout.stable().map_or(self.version, |stable| stable.version) < self.oldest_startable
    }

    /// Gives up the versions before the present one, or all of a removed service.
    pub(crate) fn supersede(&mut self, revision: u64) {
        (self.oldest_startable, self.previous) = (if self.removing { revision } else { self.version }, None);
    }
}

/// Whether hosts have run a version that the restored backup lacks, and no release of the service has succeeded since.
pub(crate) fn is_superseded(state: &State, key: &ServiceKey) -> bool {
    let lacks_fallback = state.services.get(key).is_some_and(Service::lacks_fallback);
    state.controllers_support(PROTOCOL_0_4)
        && (lacks_fallback || check_defined(state, key).is_err() || newer_job(state, key).is_some())
}

/// Whether only hosts that have yet to report know which version of a service runs.
pub(crate) fn is_unconfirmed(state: &State, key: &ServiceKey) -> bool {
    let found = waiting(state).filter(|found| !found.is_decided(key) && state.controllers_support(PROTOCOL_0_4));
    let mut reported = state.tasks_of(key).filter(|task| task.is_active() && !state.is_pending(task.node));
    found.is_some_and(|found| reported.all(|task| task.revision >= found.resumed))
}

/// Why no task of a version may start: it may not suit the data any more.
pub(crate) fn forbids_start(state: &State, key: &ServiceKey, version: &Service) -> Option<String> {
    if version.version < state.services.get(key)?.oldest_startable {
        return Some(LACKS_FALLBACK.to_owned());
    }
    let has_replaced =
        |task: &Task| task.service == *key && task.status.ready && !is_same_spec(&task.spec, &version.task_spec);
    let successor = newer_job(state, key).or_else(|| state.newer_tasks().any(has_replaced).then_some(key))?;
    Some(format!("{successor} has run in a version that the restored backup lacks: deploy the current files"))
}

/// Checks that a service's tasks can be stopped and recreated unchanged.
///
/// # Errors
/// Fails if the restored state lacks the definition of the running tasks.
pub fn check_replaceable(state: &State, key: &ServiceKey) -> Result<(), Rejected> {
    if state.services.get(key).is_some_and(|one| one.lacks_fallback() && (one.removing || one.rollout.is_frozen())) {
        let action = format!("start or replace tasks of `{key}`");
        return Err(Rejected::NotPossible { action, reason: LACKS_FALLBACK.to_owned() });
    }
    check_defined(state, key)
}

/// Checks that the service was deployed since hosts have reported a version that the restored backup lacks.
pub(crate) fn check_defined(state: &State, key: &ServiceKey) -> Result<(), Rejected> {
    newer_specs(state, key).next().map_or(Ok(()), |_| Err(Rejected::NewerThanBackup { service: key.clone() }))
}

/// Accepts an edit only if it matches what is running, because the client based it on a stale or incomplete definition.
pub(crate) fn check_edit(state: &State, key: &ServiceKey, desired: &TaskSpec) -> Result<(), Rejected> {
    if newer_specs(state, key).any(|spec| is_same_spec(spec, desired)) { Ok(()) } else { check_defined(state, key) }
}
