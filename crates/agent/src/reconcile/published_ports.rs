//! Reports on which targets of its published ports a task listens, and on which awaited ports a canary does.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::report::{LISTEN_TIMEOUT, Port};
use stack_model::{Assignment, Milliseconds, Report, TaskId, Timestamp};

use super::host::{Host, Observed, ObservedState};
use super::listeners;

const MIN_INTERVAL: Milliseconds = Milliseconds(250);
const MAX_INTERVAL: Milliseconds = Milliseconds::from_seconds(5);

pub(super) struct Scan {
    task: TaskId,
    pid: u32,
    targets: BTreeSet<Port>,
    /// Of its process.
    age: Milliseconds,
}

impl Scan {
    fn interval(&self) -> Milliseconds {
        Milliseconds(self.age.0 / 10).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }
}

/// Pure. A task without an address has the sockets of its host.
pub(super) fn scans(want: &Assignment, have: &Observed, now: Timestamp) -> Vec<Scan> {
    let scans =
        want.tasks.iter().filter(|(_, assigned)| !assigned.addresses.is_empty()).filter_map(|(task, assigned)| {
            let ObservedState::Running { pid, since, .. } = have.containers.get(task)?.state else { return None };
            let awaited = assigned.awaited_ports.iter().filter(|_| assigned.canary).map(listeners::socket);
            let targets = assigned.spec.watched_ports().map(|(_, target)| target).chain(awaited).collect();
            Some(Scan { task: *task, pid, targets, age: now.since(since) })
        });
    scans.filter(|scan| !scan.targets.is_empty()).collect()
}

pub(super) async fn listening(host: &impl Host, scans: &[Scan]) -> BTreeMap<TaskId, BTreeSet<Port>> {
    let found =
        host.listening_ports(scans.iter().map(|scan| (scan.pid, scan.interval().to_duration())).collect()).await;
    scans.iter().filter_map(|scan| Some((scan.task, found.get(&scan.pid)? & &scan.targets))).collect()
}

/// Pure. Completes the report, and returns the time of the next scan that a release may be waiting for.
pub(super) fn report(want: &Assignment, have: &Observed, report: &mut Report, now: Timestamp) -> Option<Timestamp> {
    let next = scans(want, have, now).into_iter().filter_map(|scan| {
        let ports = have.listening_ports.get(&scan.task)?;
        report.tasks.get_mut(&scan.task)?.listening_ports = Some(ports.clone());
        (*ports != scan.targets && scan.age < LISTEN_TIMEOUT).then(|| now + scan.interval())
    });
    next.min()
}
