//! Holds back the first readiness of a task until it accepts connections on its awaited ports, in their protocols. A canary
//! must keep those listeners, because its promotion ends the tasks that work.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures::future::join_all;
use stack_model::ingress::{AwaitedPort, BackendProtocol};
use stack_model::report::{LISTEN_TIMEOUT, Port};
use stack_model::spec::Protocol;
use stack_model::{Assignment, DesiredState, Health, Milliseconds, Report, TaskId, Timestamp};

use crate::reconcile::host::{Host, Observed, ObservedState, PortFault};
use crate::reconcile::restart_state::Memory;

const PROBE_INTERVAL: Milliseconds = Milliseconds(250);
const INTERVAL_AFTER_TIMEOUT: Milliseconds = Milliseconds::from_seconds(5);
/// The probe of a protocol appears in the log of the task.
const REQUEST_INTERVAL: Milliseconds = Milliseconds::from_seconds(2);
/// Some servers listen before their workers run. Others never answer a probe, which is no fault.
const MAX_SILENCE: Milliseconds = Milliseconds::from_seconds(10);

type Probe = (TaskId, SocketAddr, Option<BackendProtocol>);

pub(super) const fn socket(awaited: &AwaitedPort) -> Port {
    Port { number: awaited.port, protocol: if awaited.is_udp { Protocol::Udp } else { Protocol::Tcp } }
}

/// Pure. The addresses to probe: on the network that the proxy uses.
pub(super) fn pending(want: &Assignment, have: &Observed, memory: &Memory) -> Vec<Probe> {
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
            for awaited in assigned.awaited_ports.iter().filter(|awaited| !awaited.is_udp) {
                pending.push((*task, SocketAddr::new(*address, awaited.port), awaited.protocol.clone()));
            }
        }
    }
    pending
}

pub(super) async fn faults(host: &impl Host, pending: Vec<Probe>) -> BTreeMap<TaskId, (PortFault, u16)> {
    let results = join_all(pending.iter().map(|(_, address, protocol)| host.probe(*address, protocol.as_ref()))).await;
    let faults =
        pending.iter().zip(results).filter_map(|((task, address, _), fault)| Some((*task, (fault?, address.port()))));
    faults.collect::<BTreeSet<_>>().into_iter().collect()
}

fn message(fault: PortFault, port: u16, has_timed_out: bool) -> String {
    match fault {
        PortFault::Silent => format!("it does not respond on port {port} of its route yet"),
        PortFault::Mismatch => format!(
            "it does not speak the protocol of its route on port {port}: correct `protocol`, `tls`, `backend_ca` or `backend_name`"
        ),
        PortFault::Refused if has_timed_out => format!(
            "it has refused port {port} for {LISTEN_TIMEOUT}: correct its route or `ports`, listen on 0.0.0.0, or cover a \
             slow start with a health check"
        ),
        PortFault::Refused => format!("it does not accept connections on port {port} yet"),
    }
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
    let probes = awaiting.filter_map(|(task, assigned)| {
        let (status, memory) = (report.tasks.get_mut(task)?, memory.tasks.entry(*task).or_default());
        let bound = have.listening_ports.get(task).filter(|_| !memory.has_listened);
        let awaited = || assigned.awaited_ports.iter().map(socket);
        let unbound =
            awaited().find(|port| port.protocol == Protocol::Udp && bound.is_some_and(|all| !all.contains(port)));
        let lost = have.listening_ports.get(task).filter(|_| assigned.canary).and_then(|bound| {
            memory.bound_ports.extend(awaited().filter(|port| bound.contains(port)));
            awaited().find(|port| memory.bound_ports.contains(port) && !bound.contains(port))
        });
        let fault = unbound.or(lost).map(|port| (PortFault::Refused, port.number));
        let fault = fault.or_else(|| have.port_faults.get(task).copied()).filter(|_| status.ready);
        let is_silent = matches!(fault, Some((PortFault::Silent, _)));
        memory.silent_since = is_silent.then(|| memory.silent_since.unwrap_or(now));
        let is_tolerated = memory.silent_since.is_some_and(|since| now.since(since) >= MAX_SILENCE);
        let Some((fault, port)) = fault.filter(|_| !is_tolerated) else {
            memory.has_listened |= status.ready;
            memory.refuses_since = None;
            return None;
        };
        status.ready = false;
        status.listen_timed_out = now.since(*memory.refuses_since.get_or_insert(now)) >= LISTEN_TIMEOUT && !is_silent;
        status.message = Some(message(fault, port, status.listen_timed_out));
        let interval = if fault == PortFault::Refused { PROBE_INTERVAL } else { REQUEST_INTERVAL };
        Some(now + if status.listen_timed_out { INTERVAL_AFTER_TIMEOUT } else { interval })
    });
    probes.min()
}

#[cfg(test)]
mod tests {
    use stack_model::NodeId;

    use super::*;
    use crate::reconcile::host::ObservedContainer;
    use crate::reconcile::pass::pass;
    use crate::reconcile::plan::PlanInputs;
    use crate::reconcile::published_ports;

    #[test]
    fn a_task_times_out_on_a_faulty_port_and_is_probed_until_that_works() {
        for fault in [PortFault::Refused, PortFault::Mismatch].map(Some) {
            is_ready_after(&[(100, fault, false), (159, fault, false), (160, fault, true), (170, None, false)]);
        }
    }

    #[test]
    fn a_silent_task_is_ready_after_ten_seconds() {
        let [refused, silent] = [PortFault::Refused, PortFault::Silent].map(Some);
        is_ready_after(&[(100, refused, false), (155, silent, false), (164, silent, false), (165, silent, false)]);
    }

    #[test]
    fn only_a_canary_must_keep_a_listener_that_its_host_has_seen() {
        for is_canary in [true, false] {
            let (task, want, mut have) = running(is_canary);
            assert_eq!(published_ports::scans(&want, &have, Timestamp(0)).len(), usize::from(is_canary));
            let (mut memory, none) = (Memory::default(), BTreeSet::new());
            let steps =
                [(0, false, true, false), (1, true, true, false), (9, false, false, false), (70, false, false, true)];
            for (seconds, is_bound, is_ready, has_timed_out) in steps {
                have.listening_ports = [(task, is_bound.then(|| Port::tcp(80)).into_iter().collect())].into();
                let now = Timestamp(seconds * 1000);
                let inputs = PlanInputs { memory: &memory, busy: &none, pulled: &none, start_not_before: None, now };
                let decided = pass(&want, &have, inputs);
                let status = &decided.report.tasks[&task];
                assert_eq!(
                    (status.ready, status.listen_timed_out),
                    (is_ready || !is_canary, has_timed_out && is_canary)
                );
                memory = decided.memory;
            }
        }
    }

    /// A running task that awaits port 80.
    fn running(is_canary: bool) -> (TaskId, Assignment, Observed) {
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
                "awaited_ports": [{"port": 80}],
                "canary": is_canary,
            }},
        }))
        .unwrap();
        let state = ObservedState::Running { pid: 1, since: Timestamp(0), health: None };
        let container = ObservedContainer {
            id: "c".to_owned(),
            state,
            ports: Vec::new(),
            complaint: None,
            is_paused: false,
            was_stopped: false,
            volumes: Default::default(),
        };
        (task, want, Observed { containers: [(task, container)].into(), ..Observed::default() })
    }

    /// Each step has a time in seconds, the result of the probe, and whether the task has timed out.
    fn is_ready_after(steps: &[(u64, Option<PortFault>, bool)]) {
        let (task, want, mut have) = running(false);
        let (mut memory, none) = (Memory::default(), BTreeSet::new());
        for (index, &(seconds, fault, has_timed_out)) in steps.iter().enumerate() {
            let refuses = index + 1 < steps.len();
            assert_eq!(pending(&want, &have, &memory), [(task, "10.0.0.2:80".parse().unwrap(), None)]);
            have.port_faults = fault.map(|fault| (task, (fault, 80))).into_iter().collect();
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
