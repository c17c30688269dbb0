//! Pure. A published port that has had a listener must keep one. Others may be unused, such as that of a debugger.

use std::collections::BTreeSet;

use stack_model::report::Port;
use stack_model::spec::{PublishMode, PublishedPort};
use stack_model::{Milliseconds, Slot, StackName, Task, TaskId, TaskStatus};

use super::is_current;
use crate::state::{Stack, State};
use crate::volumes::accesses;
use crate::volumes::groups::Member;

/// A listener that appears later is opened on demand.
const MAX_STARTUP: Milliseconds = Milliseconds::from_seconds(300);
/// Of the present tasks, for each new one.
const MAX_SAMPLE: usize = 16;

/// Runs after a report of the task. The first one with listeners may come at any age, after an upgrade of its host.
pub(crate) fn record(state: &mut State, task: TaskId, before: &TaskStatus) -> Option<()> {
    let task = state.tasks.get(&task).filter(|task| !task.spec.ports.is_empty())?;
    let (stack, ports) = (task.service.stack.clone(), task.spec.watched_ports().map(|(port, _)| port));
    if !task.is_active() {
        let retired: BTreeSet<Port> = ports.filter(|port| !is_in_use(state, &stack, *port)).collect();
        retired.first()?;
        state.stacks.get_mut(&stack)?.served_ports.retain(|port| !retired.contains(port));
        return Some(());
    }
    task.ready_since.filter(|since| state.time.since(*since) <= MAX_STARTUP || before.listening_ports.is_none())?;
    let ports: BTreeSet<Port> = ports.filter(|port| task.listens_for(*port) == Some(true)).collect();
    if !ports.is_subset(&state.stacks.get(&stack)?.served_ports) {
        state.stacks.get_mut(&stack)?.served_ports.extend(ports);
    }
    Some(())
}

/// Whether a service of the stack declares a port, or an old task still has it.
fn is_in_use(state: &State, stack: &StackName, port: Port) -> bool {
    let has = |ports: &[PublishedPort]| ports.iter().any(|own| own.host_port() == Some(port));
    state.services_of(stack).any(|(key, service)| {
        (!service.removing && has(&service.spec.ports))
            || state.tasks_of(key).any(|task| task.is_active() && has(&task.spec.ports))
    })
}

/// The served ports after a change of the stack. A new number takes the place of a removed one that had its target or its service.
pub(crate) fn inherited(state: &State, before: &Stack) -> BTreeSet<Port> {
    let services = || state.services_of(&before.spec.name).filter(|(_, service)| !service.removing);
    let declared: BTreeSet<Port> =
        services().flat_map(|(_, one)| &one.spec.ports).filter_map(PublishedPort::host_port).collect();
    let (mut served, removed) = (&before.served_ports & &declared, &before.served_ports - &declared);
    served.extend(removed.iter().filter(|port| is_in_use(state, &before.spec.name, **port)));
    // Whoever changes the target of a port that is in use means to keep it, however late its listener has appeared.
    for member @ (_, service) in services() {
        let retargeted = service.task_spec.watched_ports().filter(|new| {
            let mut owners = serving(state, member).filter(|task| task.listens_for(new.0) == Some(true));
            owners.next().is_some_and(|task| task.spec.watched_ports().all(|old| old != *new))
        });
        served.extend(retargeted.map(|(port, _)| port));
    }
    let old = || before.spec.services.iter().flat_map(|(name, one)| one.ports.iter().map(move |port| (name, port)));
    for (name, lost) in
        old().filter(|(_, port)| port.host_port().map_or(!removed.is_empty(), |port| removed.contains(&port)))
    {
        let all = services().flat_map(|(key, one)| one.task_spec.watched_ports().map(move |port| (key, port)));
        let new = all.filter(|(_, (number, _))| old().all(|(_, port)| port.host_port() != Some(*number)));
        let ranked = new.map(|(key, (number, target))| ([target != lost.target_port(), key.service != *name], number));
        served.extend(ranked.filter(|(differences, _)| differences.contains(&false)).min().map(|(_, number)| number));
    }
    served
}

/// The ready tasks of a stack.
fn serving<'a>(state: &'a State, (key, _): Member<'a>) -> impl Iterator<Item = &'a Task> {
    let tasks = state.services_of(&key.stack).flat_map(|(other, _)| state.tasks_of(other));
    tasks.filter(|task| task.is_active() && task.status.ready && state.is_up(task.node))
}

/// A published port of a service that has lost its listener in all the ready tasks that `counts` accepts, with its target.
pub fn dead_port(state: &State, member: Member<'_>, counts: impl Fn(&Task) -> bool) -> Option<(Port, Port)> {
    let served = &state.stacks.get(&member.0.stack)?.served_ports;
    let versions = [&member.1.task_spec].into_iter().chain(member.1.rollout.stable().map(|stable| &stable.task_spec));
    versions.flat_map(|spec| spec.watched_ports()).filter(|(port, _)| served.contains(port)).find(|(port, _)| {
        serving(state, member).filter(|task| counts(task)).filter_map(|task| task.listens_for(*port)).max()
            == Some(false)
    })
}

/// The targets of the ports that all their present tasks serve. `is_served` is false if none of the service itself will stay.
pub(super) fn awaited(state: &State, member @ (key, service): Member<'_>, is_served: bool) -> Vec<Port> {
    let (spec, is_single) = (&service.task_spec, service.spec.mode.slots() == Some(1));
    // A member of a database cluster may listen only once DNS lists it, which needs readiness.
    if spec.ports.is_empty() || (!is_single && accesses(spec, Slot::Replica(1)).any(|access| access.writes)) {
        return Vec::new();
    }
    let shares_connections = spec.ports.iter().any(|port| port.mode == PublishMode::Ingress);
    let counts =
        |task: &&Task| task.service != *key || (is_served && (shares_connections || !is_current(service, task)));
    let others = || serving(state, member).filter(counts);
    let is_renumbered = |port| {
        state.stacks.get(&key.stack).is_some_and(|stack| stack.served_ports.contains(&port))
            && others().any(|task| {
                state
                    .services
                    .get(&task.service)
                    .is_some_and(|one| one.removing || (task.service == *key && !is_current(one, task)))
            })
    };
    let ports = spec.watched_ports().filter(|&(port, _)| {
        others().filter_map(|task| task.listens_for(port)).take(MAX_SAMPLE).min().unwrap_or_else(|| is_renumbered(port))
    });
    // An earlier version may lack the listeners of further ports, which must not block the return to it.
    let limit = if service.rollout.is_rollback() { usize::from(service.spec.ingress.is_empty()) } else { usize::MAX };
    ports.map(|(_, target)| target).take(limit).collect()
}
