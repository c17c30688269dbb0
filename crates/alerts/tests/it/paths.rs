//! Which broken paths between hosts are recorded, and how they are grouped.

use std::collections::{BTreeMap, BTreeSet};

use stack_alerts::rules;
use stack_model::alert::BrokenPath;
use stack_model::{NodeId, Readiness};
use stack_planner::Command;
use stack_planner::alerts::{AlertChange, Observations};
use stack_testkit::cluster::{Cluster, node};

fn settled(nodes: u64) -> Cluster {
    let mut cluster = Cluster::of_nodes(nodes);
    cluster.pass(60_000);
    cluster
}

/// Records what each host of `reports` cannot reach, and returns the problems.
fn observe(cluster: &mut Cluster, reports: &[(u64, &[u64])], without_heartbeats: &[u64]) -> Vec<String> {
    let path = |to: &u64| BrokenPath { to: node(*to), encrypted: false, only_large_packets: false };
    let reports: BTreeMap<NodeId, BTreeSet<_>> =
        reports.iter().map(|(from, to)| (node(*from), to.iter().map(path).collect())).collect();
    let is_heard = |id: &NodeId| !without_heartbeats.iter().any(|number| node(*number) == *id);
    let broken_paths = rules::broken_paths(&cluster.state, cluster.now, |id| reports.get(id), is_heard);
    let change = AlertChange::Observe(Observations { broken_paths, ..Observations::default() });
    cluster.must(Command::ChangeAlerts { change });
    let problems = rules::find(&cluster.state, cluster.now).into_iter().map(|finding| finding.problem.summary);
    problems.map(|summary| summary.replace("traffic of containers is lost between ", "")).collect()
}

#[test]
fn the_firewall_of_one_host_is_one_problem() {
    let reports: [(u64, &[u64]); 6] = [(1, &[2, 3]), (2, &[1]), (3, &[]), (4, &[1]), (5, &[1, 6]), (6, &[1, 5, 99])];
    let expected = ["node-1 and node-2, node-3, node-4 and 2 more", "node-6 and node-5"];
    assert_eq!(observe(&mut settled(6), &reports, &[]), expected);
}

#[test]
fn a_new_leader_keeps_a_path_until_its_host_reports() {
    let mut cluster = settled(3);
    assert_eq!(observe(&mut cluster, &[(1, &[2]), (2, &[])], &[]), ["node-2 and node-1"]);
    assert_eq!(observe(&mut cluster, &[(3, &[])], &[1, 2]), ["node-2 and node-1"]);
    assert_eq!(observe(&mut cluster, &[(1, &[2])], &[2]), ["node-2 and node-1"]);
    assert!(observe(&mut cluster, &[(1, &[])], &[]).is_empty());
}

#[test]
fn a_dead_host_is_no_broken_path_before_its_timeout_or_after_its_return() {
    let (mut cluster, reports): (_, &[(u64, &[u64])]) = (settled(2), &[(1, &[2]), (2, &[])]);
    assert!(observe(&mut cluster, reports, &[2]).is_empty());
    cluster.set_readiness(2, Readiness::Down);
    cluster.pass(60_000);
    assert_eq!(observe(&mut cluster, reports, &[2]), ["node-2 is down"]);
    cluster.set_readiness(2, Readiness::Ready);
    assert!(observe(&mut cluster, reports, &[]).is_empty());
    cluster.pass(20_000);
    assert_eq!(observe(&mut cluster, reports, &[]), ["node-2 and node-1"]);
}

#[test]
fn a_host_that_sends_no_probes_is_not_expected_to_respond() {
    assert!(observe(&mut settled(2), &[(1, &[2])], &[]).is_empty());
}
