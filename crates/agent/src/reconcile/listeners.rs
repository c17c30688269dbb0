//! Holds back the first readiness of a task until it accepts connections on its awaited ports.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures::future::join_all;
use stack_model::report::LISTEN_TIMEOUT;
use stack_model::{Assignment, DesiredState, Health, Milliseconds, Report, TaskId, Timestamp};

use crate::reconcile::host::{Host, Observed, ObservedState};
use crate::reconcile::restart_state::Memory;

const PROBE_INTERVAL: Milliseconds = Milliseconds(250);
const INTERVAL_AFTER_TIMEOUT: Milliseconds = Milliseconds::from_seconds(5);

/// Pure. The addresses to probe: on the network that the proxy uses.
pub(super) fn pending(want: &Assignment, have: &Observed, memory: &Memory) -> Vec<(TaskId, SocketAddr)> {
    let mut pending = Vec::new();
    for (task, assigned) in want.tasks.iter().filter(|(_, assigned)| !assigned.awaited_ports.is_empty()) {
        let state = have.containers.get(task).map(|container| &container.state);
        let is_internal = |name: &String| want.networks.get(name).is_some_and(|network| network.internal);
        let network = assigned.addresses.iter().min_by_key(|(name, _)| is_internal(name));
        if let Some(address) = network.and_then(|(_, addresses)| addresses.first())
            && matches!(state, Some(ObservedState::Running { health: None | Some(Health::Healthy), .. }))
            && assigned.desired == DesiredState::Running
            && !memory.of(*task).has_listened
        {
            pending.extend(assigned.awaited_ports.iter().map(|port| (*task, SocketAddr::new(*address, *port))));
        }
    }
    pending
}

pub(super) async fn refused(host: &impl Host, pending: Vec<(TaskId, SocketAddr)>) -> BTreeMap<TaskId, u16> {
    let results = join_all(pending.iter().map(|(_, address)| host.accepts(*address))).await;
    let refused = pending.into_iter().zip(results).filter(|(_, accepts)| !accepts);
    refused.map(|((task, address), _)| (task, address.port())).collect()
}

/// Pure. Corrects the report, and returns the time of the next probe.
pub(super) fn require(
    want: &Assignment,
    have: &Observed,
    memory: &mut Memory,
    report: &mut Report,
    now: Timestamp,
) -> Option<Timestamp> {
    let awaiting = want.tasks.iter().filter(|(_, assigned)| !assigned.awaited_ports.is_empty());
    let probes = awaiting.filter_map(|(task, _)| {
        let (status, memory) = (report.tasks.get_mut(task)?, memory.tasks.entry(*task).or_default());
        let Some(port) = have.refused_ports.get(task).filter(|_| status.ready) else {
            memory.has_listened |= status.ready;
            memory.refuses_since = None;
            return None;
        };
        status.ready = false;
        status.listen_timed_out = now.since(*memory.refuses_since.get_or_insert(now)) >= LISTEN_TIMEOUT;
        status.message = Some(if status.listen_timed_out {
            format!(
                "it has refused port {port} of its route for {LISTEN_TIMEOUT}: correct `port`, listen on 0.0.0.0, or cover a slow \
                 start with a health check"
            )
        } else {
            format!("it does not accept connections on port {port} of its route yet")
        });
        Some(now + if status.listen_timed_out { INTERVAL_AFTER_TIMEOUT } else { PROBE_INTERVAL })
    });
    probes.min()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use stack_model::NodeId;

    use super::*;
    use crate::reconcile::host::ObservedContainer;
    use crate::reconcile::pass::pass;
    use crate::reconcile::plan::PlanInputs;

    #[test]
    fn a_task_times_out_on_a_closed_port_and_is_probed_until_it_opens() {
        let task = TaskId::from_bits(1);
        let want: Assignment = serde_json::from_value(serde_json::json!({
            "node": NodeId::from_bits(2),
            "generation": 1,
            "tasks": { task.to_string(): {
                "service": "shop/web",
                "slot": {"replica": 1},
                "spec": {"container": {"image": {"reference": "web"}}},
                "desired": "running",
                "addresses": {"shop_default": ["10.0.0.2"]},
                "awaited_ports": [80],
            }},
        }))
        .unwrap();
        let state = ObservedState::Running { pid: 1, since: Timestamp(0), health: None };
        let container = ObservedContainer {
            id: "c".to_owned(),
            state,
            ports: Vec::new(),
            complaint: None,
            volumes: Default::default(),
        };
        let mut have = Observed { containers: [(task, container)].into(), ..Observed::default() };
        let (mut memory, none) = (Memory::default(), BTreeSet::new());
        for (seconds, refuses, has_timed_out) in
            [(100, true, false), (159, true, false), (160, true, true), (170, false, false)]
        {
            assert_eq!(pending(&want, &have, &memory), [(task, "10.0.0.2:80".parse().unwrap())]);
            have.refused_ports = refuses.then_some((task, 80)).into_iter().collect();
            let now = Timestamp(seconds * 1000);
            let decided = pass(
                &want,
                &have,
                PlanInputs { memory: &memory, busy: &none, pulled: &none, start_not_before: None, now },
            );
            let status = &decided.report.tasks[&task];
            assert_eq!(
                (status.ready, status.listen_timed_out, decided.wake_at.is_some()),
                (!refuses, has_timed_out, refuses)
            );
            memory = decided.memory;
        }
        assert_eq!(pending(&want, &have, &memory), []);
    }
}
