use std::collections::BTreeMap;

use stack_model::upgrade::{UpgradeChange, UpgradePlan};
use stack_model::{NodeDescription, NodeRole, Readiness};
use stack_planner::{ClusterIdentity, Command, Entry, Rejected, Secret, apply};

use super::*;

const VERSION: &str = "0.4.0+a";
const TIMEOUT: Milliseconds = Milliseconds::from_seconds(60);

const fn id(number: u8) -> NodeId {
    NodeId::from_bits(number as u128)
}

/// The worker `node1`, and the controllers `node2` to `node4`, of which the first leads.
struct Cluster {
    state: State,
    step: Upgrading,
    observed: Observed,
    now: Timestamp,
}

impl Cluster {
    fn new() -> Self {
        let observed = Observed { leader: id(2), in_sync: [2, 3, 4].map(id).into(), silence: Some(Milliseconds(0)) };
        let mut cluster = Self { state: State::default(), step: Upgrading::default(), observed, now: Timestamp(1000) };
        let secret = || Secret(String::new());
        let identity = ClusterIdentity {
            cluster_id: "cluster".to_owned(),
            ca_certificate: String::new(),
            ca_key: secret(),
            worker_token: secret(),
            controller_token: secret(),
            encrypts_networks: false,
            address_pools: None,
        };
        cluster.apply(Command::Initialize { identity }).unwrap();
        for number in 1..=4 {
            let description = NodeDescription {
                hostname: format!("node{number}"),
                version: VERSION.to_owned(),
                protocol: PROTOCOL_0_4,
                ..NodeDescription::default()
            };
            let (role, raft_id) =
                if number == 1 { (NodeRole::Worker, None) } else { (NodeRole::Controller, Some(u64::from(number))) };
            let address = ([192, 0, 2, number], 4600).into();
            cluster.apply(Command::AddNode { id: id(number), role, address, description, raft_id }).unwrap();
            cluster.set_readiness(number, Readiness::Ready);
        }
        cluster
    }

    fn upgrading() -> Self {
        let mut cluster = Self::new();
        cluster.begin().unwrap();
        cluster
    }

    fn begin(&mut self) -> Result<(), Rejected> {
        self.change(UpgradeChange::Begin(UpgradePlan {
            version: VERSION.to_owned(),
            releases: BTreeMap::new(),
            hosts: self.state.nodes.keys().copied().collect(),
            host_timeout: TIMEOUT,
            protocol: log_protocol(&self.state),
        }))
    }

    fn apply(&mut self, command: Command) -> Result<(), Rejected> {
        let entry = Entry::new(self.state.revision + 1, self.now);
        apply(&mut self.state, entry, command).map(drop)
    }

    fn change(&mut self, change: UpgradeChange) -> Result<(), Rejected> {
        self.apply(Command::ChangeUpgrade { change })
    }

    fn set_readiness(&mut self, number: u8, readiness: Readiness) {
        self.apply(Command::SetReadiness { nodes: [(id(number), readiness)].into() }).unwrap();
    }

    /// One second later. A host that is asked responds with `phase`.
    fn pass(&mut self, phase: Option<HostPhase>) -> Action {
        self.now = self.now + Milliseconds(1000);
        let (upgrade, now) = (self.state.upgrade.clone().unwrap(), Now { cluster: self.now, monotonic: self.now });
        let action = self.step.decide(&self.state, &upgrade, &self.observed, now);
        match action.clone() {
            Action::Propose(step) => self.change(UpgradeChange::Step { upgrade: upgrade.id, step }).unwrap(),
            Action::Ask { install: true, .. } => self.step.note_response(Some(HostPhase::Installed), now),
            Action::Ask { .. } => self.step.note_response(phase, now),
            Action::HandOver => (self.observed.leader, self.step) = (id(3), Upgrading::default()),
            Action::Wait => {}
        }
        action
    }

    /// Returns all actions until the end.
    fn finish(&mut self, phase: &Option<HostPhase>) -> (Vec<Action>, UpgradeOutcome) {
        let mut actions = Vec::new();
        loop {
            if let Some((outcome, _)) = self.state.upgrade.as_ref().and_then(|upgrade| upgrade.end.clone()) {
                return (actions, outcome);
            }
            actions.push(self.pass(phase.clone()));
            assert!(actions.len() < 1000, "{:?}", actions.last());
        }
    }
}

fn failed(reason: &str) -> UpgradeOutcome {
    UpgradeOutcome::Failed { reason: reason.to_owned() }
}

fn restart(number: u8) -> Action {
    Action::Propose(UpgradeStep::Restart(id(number)))
}

#[test]
fn followers_come_before_the_leader_and_workers_last() {
    let (mut actions, outcome) = Cluster::upgrading().finish(&Some(HostPhase::OnTrial));
    actions.retain(|action| matches!(action, Action::HandOver | Action::Propose(UpgradeStep::Restart(_))));
    assert_eq!(actions, [restart(3), restart(4), Action::HandOver, restart(2), restart(1)]);
    assert_eq!(outcome, UpgradeOutcome::Succeeded);
}

#[test]
fn a_daemon_without_heartbeats_or_without_the_log_is_not_installed() {
    let faults: [fn(&mut Observed); 3] = [
        |observed| observed.silence = None,
        |observed| observed.silence = Some(Milliseconds::from_seconds(600)),
        |observed| _ = observed.in_sync.remove(&id(3)),
    ];
    for fault in faults {
        let mut cluster = Cluster::upgrading();
        assert_eq!(cluster.pass(None), restart(3));
        fault(&mut cluster.observed);
        let (actions, outcome) = cluster.finish(&Some(HostPhase::OnTrial));
        assert!(!actions.iter().any(|action| matches!(action, Action::Ask { install: true, .. })));
        assert_eq!(outcome, failed("node3 has not returned within 1m45s"));
    }
}

#[test]
fn a_rollback_ends_the_upgrade_once_the_host_sends_heartbeats_again() {
    let (mut cluster, phase) = (Cluster::upgrading(), Some(HostPhase::Failed { reason: "it exited".to_owned() }));
    cluster.observed.silence = None;
    (0..10).for_each(|_| drop(cluster.pass(phase.clone())));
    assert!(cluster.state.is_restarting(id(3), cluster.now));
    cluster.observed.silence = Some(Milliseconds(0));
    assert_eq!(cluster.finish(&phase).1, failed("node3 runs its previous programs: it exited"));
    assert!(!cluster.state.is_restarting(id(3), cluster.now));
}

#[test]
fn the_mark_of_a_restart_expires_without_a_leader() {
    let mut cluster = Cluster::upgrading();
    cluster.pass(None);
    assert!(cluster.state.is_restarting(id(3), cluster.now + TIMEOUT));
    assert!(!cluster.state.is_restarting(id(4), cluster.now));
    cluster.now = cluster.now + TIMEOUT + ROLLBACK_TIMEOUT;
    assert!(!cluster.state.is_restarting(id(3), cluster.now));
    // The host may have been installed before the quorum was lost.
    assert_eq!(cluster.finish(&Some(HostPhase::Installed)).1, UpgradeOutcome::Succeeded);
}

#[test]
fn no_host_restarts_while_a_controller_is_down() {
    let mut cluster = Cluster::upgrading();
    cluster.set_readiness(4, Readiness::Down);
    let (actions, outcome) = cluster.finish(&None);
    assert_eq!(actions[..2], [Action::Propose(UpgradeStep::Wait("node4 is down".to_owned())), Action::Wait]);
    assert!(!actions.contains(&restart(3)));
    assert_eq!(outcome, failed("node4 is down, and the upgrade has waited for 5m"));
}

#[test]
fn an_abort_lets_the_restarting_host_finish() {
    let mut cluster = Cluster::upgrading();
    cluster.pass(None);
    assert!(cluster.begin().is_err() && cluster.change(UpgradeChange::Confirm).is_err());
    cluster.change(UpgradeChange::Abort).unwrap();
    assert_eq!(cluster.finish(&Some(HostPhase::OnTrial)).1, UpgradeOutcome::Aborted);
    let ended = cluster.state.upgrade.clone().unwrap();
    assert_eq!(ended.upgraded, [id(3)].into());

    cluster.begin().unwrap();
    cluster.change(UpgradeChange::Step { upgrade: ended.id, step: UpgradeStep::Restart(id(4)) }).unwrap();
    assert!(!cluster.state.is_restarting(id(4), cluster.now));
}

fn release(version: &str, oldest_protocol: u32, protocol: u32) -> ReleaseInfo {
    ReleaseInfo { version: version.to_owned(), protocol, oldest_protocol }
}

#[test]
fn the_log_keeps_its_protocol_until_the_upgrade_is_confirmed() {
    let (mut cluster, next) = (Cluster::upgrading(), PROTOCOL_0_4 + 1);
    cluster.finish(&Some(HostPhase::OnTrial));
    for Node { id, address, description, .. } in cluster.state.nodes.values().cloned().collect::<Vec<_>>() {
        let description = NodeDescription { protocol: next, ..description };
        cluster.apply(Command::DescribeNode { id, address, description }).unwrap();
    }
    let way_back = |state: &State| version_obstacle(state, &state.nodes[&id(2)], &release(VERSION, 0, next - 1), true);
    assert!(!cluster.state.controllers_support(next) && way_back(&cluster.state).is_none());
    cluster.change(UpgradeChange::Confirm).unwrap();
    assert!(cluster.state.controllers_support(next) && way_back(&cluster.state).is_some());
}

#[test]
fn a_release_may_neither_be_older_nor_skip_one() {
    let state = Cluster::new().state;
    let obstacle = |release, may_downgrade| version_obstacle(&state, &state.nodes[&id(1)], &release, may_downgrade);
    for version in ["0.4.0+0", "0.4.1-dev+dev", "0.10.0+b"] {
        assert_eq!(obstacle(release(version, 14, 15), false), None, "{version}");
    }
    for version in ["0.4.0-dev+b", "0.3.9+b"] {
        assert!(obstacle(release(version, 14, 15), false).unwrap().contains("--downgrade"), "{version}");
        assert_eq!(obstacle(release(version, 14, 15), true), None, "{version}");
    }
    assert!(obstacle(release("0.6.0", 16, 17), false).unwrap().contains("releases between"));
    assert!(obstacle(release("0.3.0", 7, 14), true).unwrap().contains("cannot read the log"));
}
