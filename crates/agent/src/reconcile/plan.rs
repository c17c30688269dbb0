//! Pure. Plans the next steps towards the assignment.
//!
//! Steps of different tasks may run concurrently. A task has one step at a time; the next depends on the host's state
//! after it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::lifecycle::Hook;
use stack_model::report::{CREATING, STARTING};
use stack_model::spec::PublishMode;
use stack_model::{AssignedTask, Assignment, DesiredState, Health, RegistryCredential, TaskId, Timestamp, registry_of};

use crate::reconcile::host::{Observed, ObservedContainer, ObservedState};
use crate::reconcile::reshaping::{self, Reshaping, Shape};
use crate::reconcile::restart_state::{Memory, STEADY, TaskMemory};
use crate::reconcile::room;
use crate::reconcile::sidecars::{Member, is_interrupted};

/// One action, fully specified so that executing it needs no decisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Pull the task's own and mounted images.
    Pull {
        task: TaskId,
        assigned: Arc<AssignedTask>,
        /// Credentials by registry.
        credentials: BTreeMap<String, RegistryCredential>,
        /// The volumes whose new shape is prepared.
        shapes: BTreeMap<String, Shape>,
    },
    /// Create the container and its volumes.
    Create { task: TaskId, assigned: Arc<AssignedTask>, shapes: BTreeMap<String, Shape> },
    /// Start the container and run its `post_start` commands.
    Start {
        task: TaskId,
        container: String,
        /// The `post_start` commands.
        hooks: Vec<Hook>,
        /// `None` for the first start. For a restart, whether the previous run was long enough to reset the backoff.
        restart: Option<bool>,
    },
    /// Stop the container, killing it after its grace period.
    Stop {
        task: TaskId,
        container: String,
        /// Whether the reason is a failed health check.
        unhealthy: bool,
        /// The `pre_stop` commands.
        hooks: Vec<Hook>,
    },
    /// Remove the container and everything that only it uses.
    Remove { task: TaskId, container: String },
}

impl Step {
    /// The task that the step belongs to.
    #[must_use]
    pub const fn task(&self) -> TaskId {
        match self {
            Self::Pull { task, .. }
            | Self::Create { task, .. }
            | Self::Start { task, .. }
            | Self::Stop { task, .. }
            | Self::Remove { task, .. } => *task,
        }
    }

    /// A human-readable description.
    #[must_use]
    pub fn activity(&self) -> String {
        match self {
            Self::Pull { shapes, .. } if let Some(name) = shapes.keys().next() => format!("preparing volume `{name}`"),
            Self::Pull { assigned, .. } => format!("pulling {}", assigned.spec.container.image.reference),
            Self::Create { .. } => CREATING.to_owned(),
            Self::Start { restart: None, .. } => STARTING.to_owned(),
            Self::Start { restart: Some(_), .. } => "starting again".to_owned(),
            Self::Stop { unhealthy: true, .. } => "stopping: its health check failed".to_owned(),
            Self::Stop { unhealthy: false, .. } => "stopping".to_owned(),
            Self::Remove { .. } => "removing".to_owned(),
        }
    }

    /// The step's name, for logs and metrics.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Pull { .. } => "pull",
            Self::Create { .. } => "create",
            Self::Start { .. } => "start",
            Self::Stop { .. } => "stop",
            Self::Remove { .. } => "remove",
        }
    }
}

/// The planned steps and the next wake-up time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Steps {
    /// Ordered with stops and removals before starts.
    pub steps: Vec<Step>,
    /// `None` if no timer is needed.
    pub wake_at: Option<Timestamp>,
}

/// The inputs of the plan besides the assignment.
#[derive(Debug, Clone, Copy)]
pub struct PlanInputs<'a> {
    pub memory: &'a Memory,
    /// Tasks with a step in progress.
    pub busy: &'a BTreeSet<TaskId>,
    /// Tasks whose image is known to be on the host.
    pub pulled: &'a BTreeSet<TaskId>,
    /// After a boot, nothing starts until a controller has responded or this time has passed, since the stored tasks
    /// may have been reassigned meanwhile.
    pub start_not_before: Option<Timestamp>,
    /// The host's clock.
    pub now: Timestamp,
}

/// Decides the next step of every task.
#[must_use]
pub fn plan(want: &Assignment, have: &Observed, inputs: PlanInputs<'_>) -> Steps {
    let mut ends = Vec::new();
    let mut begins = Steps::default();
    let mut leaving_ports = LeavingPorts::new();
    // Slots whose anonymous volumes a stopping container still writes to.
    let mut handing_over = BTreeSet::new();
    let mut leaving_writers = Vec::new();
    for (task, container) in &have.containers {
        let assigned = want.tasks.get(task);
        let stays = assigned.is_some_and(|assigned| assigned.desired == DesiredState::Running);
        let runs = matches!(container.state, ObservedState::Running { .. });
        if runs && !stays {
            handing_over.extend(&container.volumes.heir);
            leaving_writers.extend(container.volumes.writes.iter().map(|storage| (storage.as_str(), assigned)));
            leaving_ports.extend(container.ports.iter().map(|(number, protocol)| (*number, *protocol, assigned)));
        }
        if inputs.busy.contains(task) || stays {
            continue;
        }
        let memory = inputs.memory.of(*task);
        if must_wait(memory.waits_until(inputs.now), inputs.now, &mut begins) {
            continue;
        }
        if assigned.is_some_and(|assigned| Member { task: *task, assigned, want, have, inputs }.has_live_sidecar()) {
            continue;
        }
        if runs {
            let hooks = assigned.map(|assigned| assigned.spec.container.pre_stop.clone()).unwrap_or_default();
            ends.push(Step::Stop { task: *task, container: container.id.clone(), unhealthy: false, hooks });
        } else if assigned.is_none() && !awaits_heir(container, want, have, inputs.memory) {
            ends.push(Step::Remove { task: *task, container: container.id.clone() });
        }
    }
    let reshaping = Reshaping::new(want, have, inputs.pulled);
    let surplus = room::surplus(want, have, inputs);
    for (task, assigned) in &want.tasks {
        if assigned.desired == DesiredState::Running && !inputs.busy.contains(task) && !surplus.contains(task) {
            let container = have.containers.get(task);
            let member = Member { task: *task, assigned, want, have, inputs };
            if let Some(container) = container.filter(|one| {
                member.must_stop()
                    || (matches!(one.state, ObservedState::Running { .. }) && reshaping.concerns(assigned))
            }) {
                if !must_wait(inputs.memory.of(*task).waits_until(inputs.now), inputs.now, &mut begins) {
                    let hooks = assigned.spec.container.pre_stop.clone();
                    ends.push(Step::Stop { task: *task, container: container.id.clone(), unhealthy: false, hooks });
                }
                continue;
            }
            let step =
                next_step(*task, assigned, have, want, &leaving_ports, inputs, &mut begins).or_else(|| member.rerun());
            let claim = assigned.claim.as_ref();
            let lacks_volume = || claim.is_some_and(|claim| claim.missing(&have.inventory).is_some());
            let waits = match step {
                Some(Step::Create { .. }) => {
                    handing_over.contains(&slot_name(assigned))
                        || lacks_volume()
                        || member.blocks_creation()
                        || reshaping.blocks(assigned, want, have)
                }
                Some(Step::Start { .. }) => {
                    claim.is_some_and(|claim| !claim.confirmed)
                        || lacks_volume()
                        || member.blocks_start()
                        || reshaping.concerns(assigned)
                        || container.is_some_and(|container| awaits_writer(container, assigned, &leaving_writers))
                }
                _ => false,
            };
            begins.steps.extend(step.filter(|_| !waits));
        }
    }
    ends.append(&mut begins.steps);
    Steps { steps: ends, wake_at: begins.wake_at }
}

/// The name of a task's slot, in the format of [`crate::ObservedVolumes::heir`].
#[must_use]
pub fn slot_name(assigned: &AssignedTask) -> String {
    format!("{}.{}", assigned.service, assigned.slot)
}

/// Whether a container's first start would give its storage a second writer. The leader cannot wait for a container that it has given
/// up while the host was away. The replicas of one service share their storage anyway.
fn awaits_writer(
    container: &ObservedContainer,
    assigned: &AssignedTask,
    leaving: &[(&str, Option<&AssignedTask>)],
) -> bool {
    let is_rival = |(storage, other): &(&str, Option<&AssignedTask>)| {
        other.is_none_or(|other| other.service != assigned.service || other.slot == assigned.slot)
            && container.volumes.writes.iter().any(|own| stack_model::inventory::overlap(own, storage))
    };
    container.state == ObservedState::Created && leaving.iter().any(is_rival)
}

/// Whether removing a container would hide its anonymous volumes from the slot's next one, whose claim may not name them.
fn awaits_heir(container: &ObservedContainer, want: &Assignment, have: &Observed, memory: &Memory) -> bool {
    let Some(slot) = &container.volumes.heir else { return false };
    let is_heir = |assigned: &AssignedTask| assigned.desired == DesiredState::Running && slot_name(assigned) == *slot;
    // A rejected task stays assigned as history, and never gets a container.
    let mut heirs =
        want.tasks.iter().filter(|(task, assigned)| is_heir(assigned) && !is_rejected(&memory.of(**task))).peekable();
    heirs.peek().is_some() && heirs.all(|(task, _)| !have.containers.contains_key(task))
}

/// Whether it is too early for a step. If so, schedules another pass for when the step is due.
fn must_wait(at: Option<Timestamp>, now: Timestamp, steps: &mut Steps) -> bool {
    match at {
        Some(at) if at > now => {
            steps.wake_at = Some(steps.wake_at.map_or(at, |present| present.min(at)));
            true
        }
        _ => false,
    }
}

fn next_step(
    task: TaskId,
    assigned: &AssignedTask,
    have: &Observed,
    want: &Assignment,
    leaving_ports: &LeavingPorts<'_>,
    inputs: PlanInputs<'_>,
    steps: &mut Steps,
) -> Option<Step> {
    let memory = inputs.memory.of(task);
    let now = inputs.now;
    if is_rejected(&memory) {
        return None;
    }
    let Some(container) = have.containers.get(&task) else {
        if has_ended(&memory) || must_wait(inputs.start_not_before, now, steps) {
            return None;
        }
        if must_wait(memory.waits_until(now), now, steps) {
            return None;
        }
        if assigned.held && inputs.pulled.contains(&task) {
            return None;
        }
        let (shapes, assigned) = (reshaping::changes(assigned, want, have), Arc::new(assigned.clone()));
        return Some(if inputs.pulled.contains(&task) {
            Step::Create { task, assigned, shapes }
        } else {
            let registries = assigned.spec.container.images().map(|image| registry_of(&image.reference));
            let credentials = registries
                .filter_map(|registry| Some((registry.to_owned(), want.registry_credentials.get(registry)?.clone())))
                .collect();
            Step::Pull { task, assigned, credentials, shapes }
        });
    };
    let hooks = || assigned.spec.container.post_start.clone();
    let start = |restart| Step::Start { task, container: container.id.clone(), hooks: hooks(), restart };
    let ports_are_free =
        || !leaving_ports.iter().any(|(number, protocol, leaving)| keeps_port(*number, protocol, *leaving, assigned));
    match &container.state {
        ObservedState::Created => {
            if must_wait(inputs.start_not_before, now, steps) || must_wait(memory.waits_until(now), now, steps) {
                return None;
            }
            ports_are_free().then(|| start(None))
        }
        ObservedState::Running { health: Some(Health::Unhealthy), .. } => {
            if must_wait(memory.waits_until(now), now, steps) {
                return None;
            }
            let hooks = assigned.spec.container.pre_stop.clone();
            Some(Step::Stop { task, container: container.id.clone(), unhealthy: true, hooks })
        }
        // The `post_start` commands did not complete because the agent restarted.
        ObservedState::Running { .. } if is_starting(&memory, assigned) => {
            (!must_wait(memory.waits_until(now), now, steps)).then(|| start(None))
        }
        ObservedState::Running { .. } => None,
        ObservedState::Exited { code, started, finished, .. } => {
            let policy = &assigned.spec.restart;
            if has_ended(&memory) {
                return None;
            }
            if memory.start_failed || is_interrupted(&memory, &container.state) {
                // The container did not exit by itself, so the restart policy does not apply.
                let early =
                    must_wait(inputs.start_not_before, now, steps) || must_wait(memory.waits_until(now), now, steps);
                return (!early && ports_are_free()).then(|| start(None));
            }
            if !memory.restarts_after(policy, *code, *finished) {
                return None;
            }
            let at = memory.restarts_at(policy, *started, *finished, now);
            if must_wait(inputs.start_not_before, now, steps) || must_wait(at, now, steps) {
                return None;
            }
            ports_are_free().then(|| start(Some(finished.since(*started) >= STEADY)))
        }
    }
}

/// The ports of containers that are still stopping, each with its task if known.
type LeavingPorts<'a> = Vec<(u16, &'static str, Option<&'a AssignedTask>)>;

/// Whether a stopping container blocks the task's port. Tasks of one service share their ports, unless each task binds
/// its port exclusively.
fn keeps_port(number: u16, protocol: &str, leaving: Option<&AssignedTask>, assigned: &AssignedTask) -> bool {
    let of = |task: &AssignedTask| {
        task.spec
            .ports
            .iter()
            .find(|port| port.published == Some(number) && port.protocol.as_str() == protocol)
            .map(|port| port.mode)
    };
    let Some(mode) = of(assigned) else { return false };
    let is_shared = leaving.is_some_and(|leaving| {
        leaving.service == assigned.service && mode == PublishMode::Ingress && of(leaving) == Some(PublishMode::Ingress)
    });
    !is_shared
}

/// Whether the task cannot run here and retrying is pointless.
pub(crate) fn is_rejected(memory: &TaskMemory) -> bool {
    memory.failure.as_ref().is_some_and(|failure| !failure.may_heal)
}

/// Whether the container is running but its `post_start` commands have not succeeded yet.
pub(crate) fn is_starting(memory: &TaskMemory, assigned: &AssignedTask) -> bool {
    !assigned.spec.container.post_start.is_empty() && !memory.post_started
}

/// Whether a terminal phase was reported. The task then never starts again.
pub(crate) fn has_ended(memory: &TaskMemory) -> bool {
    memory.reached.is_some_and(stack_model::Phase::is_terminal)
}
