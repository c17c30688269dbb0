//! Pure. Problems for `stack status` that open no alert: suspect hosts, and what daemons find on their hosts. A failure that they
//! cause has its own.

use std::collections::BTreeMap;

use stack_model::Node;
use stack_model::alert::{AlertKind, HostProblem, Suspicion};
use stack_planner::State;

use super::Finding;

/// The prefix of the keys for what a daemon has found.
pub(super) const DAEMON_KEY: &str = "daemon:";

#[must_use]
pub fn notices(state: &State) -> Vec<Finding> {
    let (seen, mut findings) = (&state.alerts.observations, Vec::new());
    for node in state.nodes.values().filter(|node| state.is_up(node.id)) {
        findings.extend(seen.suspects.get(&node.id).map(|suspicion| suspect(node, *suspicion)));
        let mut by_subject = BTreeMap::<&str, Vec<&HostProblem>>::new();
        for problem in seen.host_problems.get(&node.id).into_iter().flatten() {
            by_subject.entry(&problem.subject).or_default().push(problem);
        }
        findings.extend(by_subject.values().filter_map(|problems| of_daemon(node, problems)));
    }
    findings
}

fn suspect(node: &Node, suspicion: Suspicion) -> Finding {
    let name = &node.name;
    let detail = match suspicion {
        Suspicion::Silent => "nothing answers at its address; it is down after `node_timeout`",
        Suspicion::Slow => "its kernel answers, so it keeps its tasks until `slow_node_timeout`",
    };
    let hint = "check its load, `systemctl status stackd` there, and its path to the leader".to_owned();
    Finding::new(format!("suspect:{name}"), AlertKind::HostDown, name, format!("{name} sends no heartbeats"), hint)
        .details([detail.to_owned()])
}

fn of_daemon(node: &Node, problems: &[&HostProblem]) -> Option<Finding> {
    let (name, HostProblem { subject, remedy, .. }) = (&node.name, problems.first()?);
    let (key, summary) = (format!("{DAEMON_KEY}{name}/{subject}"), format!("{name} has a problem: {subject}"));
    let finding = Finding::new(key, AlertKind::HostDown, name, summary, remedy.clone());
    Some(finding.details(problems.iter().map(|problem| problem.text.clone())))
}
