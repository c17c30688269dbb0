//! The leader promotes a copy only after every grant has expired, and only one that the stack file allows.

use std::collections::BTreeMap;

use stack_impact::data_warnings;
use stack_impact::failover::{awaits_successor, disarmed_by, split_by_scaling, status, warnings};
use stack_impact::standby::groups;
use stack_leader::failover::{Arbiter, extend};
use stack_leader::standby::{FullDisks, targets};
use stack_leader::{Decision, Now};
use stack_model::failover::{Failover, Pairing, PairingStage, PairingStatus};
use stack_model::inventory::{Inventory, ReplicaEpoch, StandbyCopy, VolumeIdentity};
use stack_model::spec::{StandbySpec, VolumeSpec};
use stack_model::{Availability, Milliseconds, NodeId, Readiness, Report};
use stack_planner::Command;
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::plan::volume_steps::{self, VolumeStep};
use stack_planner::state::ControllerMember;
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::{carrying, copies, pairing};
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{key, service, stack_name};

use crate::moves::{number_of, with_volumes};

const VOLUME: &str = "shop_rows";

struct Pair {
    cluster: Cluster,
    arbiter: Arbiter,
    term: u64,
    holder: u64,
    standby: u64,
}

impl Pair {
    /// With a confirmed lease that has just been granted. Without `max_loss`, the volume is synchronous.
    fn new(max_loss: Option<u64>) -> Self {
        let mut cluster = Cluster::of_nodes(3);
        cluster.state.controllers.extend((1..=3).map(|raft_id| (node(raft_id), ControllerMember { raft_id })));
        let standby = Some(StandbySpec {
            auto_failover: true,
            max_loss: max_loss.map(Milliseconds::from_seconds),
            sync_size: max_loss.is_none().then_some(1 << 30),
            ..StandbySpec::rounds(Milliseconds(1000), Milliseconds(1000))
        });
        cluster.deploy(with_volumes(service("db"), &["rows"], &VolumeSpec { standby, ..VolumeSpec::default() }));
        cluster.settle_over_time();
        let holder = number_of(&cluster);
        let mut pair = Self { cluster, arbiter: Arbiter::default(), term: 1, holder, standby: 0 };
        let images = max_loss.is_none().then(|| VOLUME.to_owned()).into_iter().collect();
        pair.report(node(holder), Inventory { volumes: identities(), images, ..Inventory::default() });
        let (_, target) = targets(&pair.cluster.state, &FullDisks::default(), pair.cluster.now).remove(0);
        pair.standby = (1..=3).find(|number| Some(node(*number)) == target).expect("a target");
        pair.run(0);
        pair.catch_up();
        assert_eq!((pair.pairing().stage, pair.obstacle()), (PairingStage::Confirmed, None));
        pair
    }

    fn report(&mut self, node: NodeId, inventory: Inventory) {
        let generation = self.cluster.state.generations[&node];
        let report = Report { node, generation, tasks: BTreeMap::new(), inventory: Some(inventory) };
        self.cluster.must(Command::Report { reports: vec![report] });
    }

    fn catch_up(&mut self) {
        let replica = pairing::of(&self.cluster.state, VOLUME).filter(|one| one.terms.mirrored);
        let replicas = replica.map(|one| (VOLUME.to_owned(), ReplicaEpoch { epoch: one.epoch, since: one.since }));
        let copy = StandbyCopy {
            volumes: identities(),
            taken_at: Some(self.cluster.now),
            replicas: replicas.into_iter().collect(),
        };
        self.report(
            node(self.standby),
            Inventory { standbys: [(VOLUME.to_owned(), copy)].into(), ..Inventory::default() },
        );
        self.run(0);
        assert!(self.renew(self.holder, PairingStatus { is_enforced: true, ..PairingStatus::default() }));
    }

    fn pairing(&self) -> Pairing {
        pairing::of(&self.cluster.state, VOLUME).expect("a pairing").clone()
    }

    /// Returns whether the lease is granted.
    fn renew(&mut self, host: u64, status: PairingStatus) -> bool {
        let statuses = [(VOLUME.to_owned(), PairingStatus { epoch: self.pairing().epoch, ..status })].into();
        let granted = self.arbiter.renew(&self.cluster.state, node(host), statuses, self.cluster.now);
        self.run(0);
        granted.contains(VOLUME)
    }

    fn run(&mut self, milliseconds: u64) {
        self.cluster.pass(milliseconds);
        let now = Now { cluster: self.cluster.now, monotonic: self.cluster.now };
        self.arbiter.enter(self.term, now.monotonic);
        while let Decision::Propose(command) = self.arbiter.decide(&self.cluster.state, &mut FullDisks::default(), now)
        {
            assert!(self.cluster.must(*command).changed);
        }
    }

    fn lose_holder(&mut self) {
        self.cluster.set_readiness(self.holder, Readiness::Down);
        self.run(0);
    }

    fn let_standby_expire(&mut self) {
        assert!(!self.renew(self.standby, PairingStatus { has_expired: true, ..PairingStatus::default() }));
    }

    fn failover(&self) -> Option<Failover> {
        self.cluster.state.volumes[VOLUME].replication.as_ref()?.failover.clone()
    }

    fn obstacle(&self) -> Option<String> {
        status(&self.cluster.state, self.cluster.now).remove(VOLUME).flatten()
    }

    /// Asserts that the promotion takes exactly this long.
    fn promotes_after(&mut self, milliseconds: u64) -> Failover {
        self.run(milliseconds - 1);
        self.let_standby_expire();
        assert_eq!(self.failover(), None);
        self.run(1);
        self.failover().expect("a failover")
    }
}

fn identities() -> BTreeMap<String, VolumeIdentity> {
    [(VOLUME.to_owned(), VolumeIdentity { id: Some("first".to_owned()), generation: 1 })].into()
}

#[test]
fn a_promotion_waits_for_the_lease_and_names_its_loss() {
    for max_loss in [None, Some(60)] {
        let mut pair = Pair::new(max_loss);
        let round = pair.cluster.now;
        pair.lose_holder();
        assert!(!pair.renew(pair.holder, PairingStatus::default()), "a revoked lease is not renewed");
        assert_eq!(pair.promotes_after(5500).lost_since, max_loss.map(|_| round));
    }
}

#[test]
fn a_promotion_needs_the_word_of_the_standby_host() {
    let mut pair = Pair::new(None);
    pair.lose_holder();
    pair.run(600_000);
    assert_eq!(pair.failover(), None);
    pair.let_standby_expire();
    assert!(pair.failover().is_some());
}

#[test]
fn a_new_leader_waits_for_the_grants_of_its_predecessor() {
    let mut pair = Pair::new(None);
    pair.run(60_000);
    pair.term += 1;
    pair.lose_holder();
    pair.promotes_after(5500);
}

#[test]
fn an_extended_lease_is_waited_for() {
    let mut pair = Pair::new(None);
    let command = extend(&pair.cluster.state, node(pair.holder), VOLUME, pair.pairing().epoch);
    pair.cluster.must(command.expect("an extension"));
    pair.lose_holder();
    pair.promotes_after(66_000);
}

#[test]
fn a_holder_that_returns_in_time_gets_a_new_epoch() {
    let mut pair = Pair::new(Some(60));
    pair.lose_holder();
    let revoked = pair.pairing();
    pair.cluster.set_readiness(pair.holder, Readiness::Ready);
    pair.run(10_000);
    assert!(pair.pairing().epoch > revoked.epoch && pair.renew(pair.holder, PairingStatus::default()));
    assert_eq!(pair.failover(), None);
}

#[test]
fn a_round_beyond_max_loss_is_not_promoted_and_its_writer_goes_on() {
    let mut pair = Pair::new(Some(60));
    pair.run(60_001);
    pair.lose_holder();
    pair.let_standby_expire();
    assert!(pair.obstacle().expect("a reason").contains("older than `max_loss`"));
    assert_eq!((pair.pairing().stage, pair.failover()), (PairingStage::Confirmed, None));
}

#[test]
fn a_replica_that_has_stalled_is_promoted_only_after_it_has_caught_up() {
    for has_caught_up in [false, true] {
        let mut pair = Pair::new(None);
        pair.renew(pair.holder, PairingStatus { is_stalled: true, ..PairingStatus::default() });
        pair.renew(pair.holder, PairingStatus { is_enforced: true, ..PairingStatus::default() });
        assert_eq!(pair.obstacle().as_deref(), Some("its standby copy is not in sync"));
        if has_caught_up {
            pair.catch_up();
        }
        pair.lose_holder();
        pair.run(10_000);
        pair.let_standby_expire();
        assert_eq!(pair.failover().is_some(), has_caught_up);
    }
}

#[test]
fn a_former_holder_that_joins_again_sets_its_data_aside() {
    for (id, is_superseded) in [("first", true), ("another", false)] {
        let mut pair = Pair::new(None);
        pair.lose_holder();
        pair.promotes_after(5500);
        let generation = pair.cluster.state.volumes[VOLUME].promotion().expect("a promotion").generation;
        let change = VolumeChange::Promoted { generation };
        pair.cluster.must(Command::ChangeVolume { name: VOLUME.to_owned(), change });
        let inventory = |id: &str, generation| Inventory {
            volumes: [(VOLUME.to_owned(), VolumeIdentity { id: Some(id.to_owned()), generation })].into(),
            ..Inventory::default()
        };
        pair.report(node(pair.standby), inventory("first", generation));
        pair.cluster.must(Command::RemoveNode { id: node(pair.holder), force: true });
        pair.cluster.join(4, 1000, 1 << 30);
        pair.report(node(4), inventory(id, 1));

        let state = &pair.cluster.state;
        let set_aside = (VOLUME.to_owned(), VolumeStep::SetAside { node: node(4), generation: generation - 1 });
        assert_eq!(volume_steps::steps(state).contains(&set_aside), is_superseded);
        assert_eq!(copies::stranded(state).next().is_none(), is_superseded);
    }
}

#[test]
fn the_time_in_which_a_writer_was_fenced_is_no_loss() {
    // The standby host has granted until `seconds` before the end, although the leader has heard nothing.
    for (seconds, is_promoted) in [(25, true), (5, false)] {
        let mut pair = Pair::new(Some(20));
        pair.run(31_000);
        let ungranted_for = Milliseconds::from_seconds(seconds);
        pair.renew(pair.standby, PairingStatus { ungranted_for, ..PairingStatus::default() });
        pair.lose_holder();
        pair.renew(pair.standby, PairingStatus { ungranted_for, has_expired: true, ..PairingStatus::default() });
        assert_eq!(pair.failover().is_some(), is_promoted);
    }
}

#[test]
fn rounds_and_their_failover_remain_until_a_volume_is_converted() {
    let mut pair = Pair::new(Some(20));
    let standby = Some(StandbySpec {
        auto_failover: true,
        sync_size: Some(1 << 30),
        ..StandbySpec::rounds(Milliseconds(60_000), Milliseconds(1000))
    });
    pair.cluster.deploy(with_volumes(service("db"), &["rows"], &VolumeSpec { standby, ..VolumeSpec::default() }));
    pair.cluster.decide();
    let (group, _) = targets(&pair.cluster.state, &FullDisks::default(), pair.cluster.now).remove(0);
    assert_eq!((group.spec.every, pair.obstacle()), (Milliseconds(1000), None));
    pair.lose_holder();
    pair.promotes_after(5500);
}

#[test]
fn a_pairing_ends_with_its_standby_host_only_if_the_holder_is_heard_afterwards() {
    for max_loss in [None, Some(60)] {
        for has_survived in [false, true] {
            let mut pair = Pair::new(max_loss);
            pair.run(2500);
            pair.cluster.set_readiness(pair.standby, Readiness::Down);
            let before = pair.pairing();
            pair.run(200);
            if has_survived {
                pair.run(max_loss.unwrap_or(0) * 1000);
                pair.renew(pair.holder, PairingStatus::default());
                assert_ne!(pairing::of(&pair.cluster.state, VOLUME), Some(&before));
                continue;
            }
            pair.lose_holder();
            pair.run(8000);
            pair.cluster.set_readiness(pair.standby, Readiness::Ready);
            pair.run(0);
            pair.let_standby_expire();
            assert!(pair.failover().is_some());
        }
    }
}

#[test]
fn a_kept_copy_on_the_standby_host_is_not_discarded() {
    for max_loss in [None, Some(60)] {
        let mut pair = Pair::new(max_loss);
        let volumes = [(VOLUME.to_owned(), VolumeIdentity { id: Some("another".to_owned()), generation: 0 })].into();
        let standbys = pair.cluster.state.standbys[&node(pair.standby)].clone();
        pair.report(node(pair.standby), Inventory { volumes, standbys, ..Inventory::default() });
        assert!(pair.obstacle().expect("a reason").contains("kept copy"));
        let (_, target) = targets(&pair.cluster.state, &FullDisks::default(), pair.cluster.now).remove(0);
        assert!(target.is_some_and(|target| target != node(pair.standby)));
        pair.lose_holder();
        pair.run(10_000);
        pair.renew(pair.standby, PairingStatus { has_expired: true, ..PairingStatus::default() });
        assert_eq!(pair.failover(), None);
    }
}

#[test]
fn a_restored_cluster_promotes_a_copy_instead_of_starting_empty_or_from_before_a_failover() {
    for (has_failed_over, is_wiped, generation) in [(false, false, 1), (true, false, 2), (false, true, 1)] {
        let mut pair = Pair::new(None);
        let mut lost = pair.cluster.state.clone();
        let tasks = lost.tasks.keys().copied().collect::<Vec<_>>();
        for task in tasks {
            lost.tasks.get_mut(&task).and_then(|task| task.claim.as_mut()).expect("a claim").expected = identities();
        }
        pair.cluster.state = lost.clone();
        let third = 6 - pair.holder - pair.standby;
        let (survivor, removed) = if has_failed_over || is_wiped { (pair.holder, third) } else { (third, pair.holder) };
        recover_without_controllers(&mut pair.cluster.state, pair.cluster.now, None);
        let mut standbys = lost.standbys[&node(pair.standby)].clone();
        standbys.values_mut().flat_map(|copy| copy.volumes.values_mut()).for_each(|id| id.generation = generation);
        let volumes = if has_failed_over { identities() } else { BTreeMap::new() };
        for (number, inventory) in [
            (survivor, Inventory { volumes, ..Inventory::default() }),
            (pair.standby, Inventory { standbys, ..Inventory::default() }),
        ] {
            let Command::Reconcile { mut host } = crate::recovery::first_report(&lost, node(number)) else { panic!() };
            // The hosts have rebooted.
            (host.report.inventory, host.report.tasks) = (Some(inventory), BTreeMap::new());
            pair.cluster.must(Command::Reconcile { host });
        }
        assert_eq!(pair.failover(), None);
        pair.cluster.must(Command::RemoveNode { id: node(removed), force: true });
        assert_eq!(pair.cluster.state.volumes[VOLUME].last(), node(pair.standby), "{has_failed_over} {is_wiped}");
        assert!(pair.failover().is_some_and(|failover| failover.lost_since.is_some()));
    }
}

#[test]
fn copies_that_one_command_promotes_are_executed_and_confirmed_apart() {
    let mut cluster = Cluster::of_nodes(3);
    for (name, number) in [("a", 1), ("b", 2), ("c", 2)] {
        let record = serde_json::json!({"last": node(number), "promotion": {"copy": name, "generation": 1}});
        cluster.state.volumes.insert(name.to_owned(), serde_json::from_value(record).expect("a record"));
    }
    let pending =
        |cluster: &Cluster| Vec::from_iter(volume_steps::steps(&cluster.state).into_iter().map(|(name, _)| name));
    assert_eq!(pending(&cluster), ["a", "b", "c"]);
    for _ in 0..2 {
        cluster.must(Command::ChangeVolume { name: "b".to_owned(), change: VolumeChange::Promoted { generation: 1 } });
        assert_eq!(pending(&cluster), ["a", "c"]);
    }
}

#[test]
fn a_move_without_a_target_prefers_the_standby_host() {
    let mut pair = Pair::new(None);
    // The third host would win by its load.
    pair.cluster.label(pair.standby, "busy", "yes");
    let busy = service("web").replicas(3).only_where("node.labels.busy", "yes");
    pair.cluster.deploy(stack_testkit::specs::stack("other", [("web", busy)]));
    pair.cluster.decide();
    assert_eq!(pair.cluster.active("other/web").len(), 3);
    assert_eq!(carrying::plan_move(&pair.cluster.state, VOLUME, None).map(|one| one.to), Ok(node(pair.standby)));
}

#[test]
fn a_shared_volume_is_split_only_by_replicas_that_ask_for_several_hosts() {
    for (db, is_split) in [(service("db"), false), (service("db").at_most_per_node(1), true)] {
        let standby =
            StandbySpec { auto_failover: true, ..StandbySpec::rounds(Milliseconds(1000), Milliseconds(1000)) };
        let mut spec = with_volumes(db, &["rows"], &VolumeSpec { standby: Some(standby), ..VolumeSpec::default() });
        spec.services.insert(key("shop/reader").service, spec.services[&key("shop/db").service].clone());
        let mut cluster = Cluster::of_nodes(3);
        cluster.deploy(spec);
        cluster.settle_over_time();
        let before = cluster.state.clone();
        cluster.scale("shop/db", 2);
        let stack = &cluster.state.stacks[&stack_name("shop")];
        assert_eq!(split_by_scaling(&before, &cluster.state, stack).is_some(), is_split);
    }
}

#[test]
fn superseded_data_is_no_candidate_for_a_prune_while_no_task_is_ready() {
    let Pair { mut cluster, .. } = Pair::new(None);
    let superseded = format!("{VOLUME}.superseded-20270108T120000Z");
    assert!(!awaits_successor(&cluster.state, &superseded));
    let task = cluster.active("shop/db")[0].id;
    cluster.say(task, |status| status.ready = false);
    assert!(awaits_successor(&cluster.state, &superseded));
    assert!(!awaits_successor(&cluster.state, "shop_other.superseded-20270108T120000Z"));

    let Pair { mut cluster, holder, .. } = Pair::new(None);
    cluster.set_readiness(holder, Readiness::Down);
    cluster.settle_over_time();
    assert!(awaits_successor(&cluster.state, &superseded), "the volume's host is lost");
}

#[test]
fn a_standby_host_is_replaced_only_if_the_holder_is_heard_afterwards() {
    for (availability, is_heard) in
        [(Availability::Drain, false), (Availability::Drain, true), (Availability::Pause, true)]
    {
        let mut pair = Pair::new(None);
        let confirmed = pair.pairing();
        pair.run(100);
        pair.cluster.set_availability(pair.standby, availability);
        pair.run(100);
        assert_eq!(pair.pairing(), confirmed);
        if is_heard {
            pair.renew(pair.holder, PairingStatus::default());
            assert_ne!(pair.pairing().terms.standby, node(pair.standby));
        } else {
            pair.lose_holder();
            assert!(pair.obstacle().is_some_and(|reason| reason.ends_with("accepts no tasks")));
            pair.cluster.set_availability(pair.standby, Availability::Active);
            assert_eq!(pair.promotes_after(5300).lost_since, None);
        }
    }
}

#[test]
fn a_volume_that_its_host_lacks_is_reported_as_missing() {
    let mut pair = Pair::new(None);
    pair.report(node(pair.holder), Inventory::default());
    assert!(pair.obstacle().is_some_and(|reason| reason.contains("lacks shop_rows")), "{:?}", pair.obstacle());
}

#[test]
fn another_stack_cannot_end_the_failover_of_a_volume() {
    let synchronous = Pair::new(None).cluster.state.stacks[&stack_name("shop")].spec.volumes["rows"].clone();
    for (own, is_pinned, expected) in [
        (None, false, None),
        (Some(synchronous), false, None),
        (Some(VolumeSpec { start_empty: true, ..VolumeSpec::default() }), false, None),
        (Some(VolumeSpec::default()), false, Some("also mounts tool_own, which is not synchronous")),
        (None, true, Some("leave no host for the standby copy of volume shop_rows")),
    ] {
        let Pair { mut cluster, holder, .. } = Pair::new(None);
        cluster.label(holder, "disk", "fast");
        let tool = if is_pinned { service("tool").only_where("node.labels.disk", "fast") } else { service("tool") };
        let keys = if own.is_some() { &["rows", "own"][..] } else { &["rows"] };
        let mut spec = with_volumes(tool, keys, &own.unwrap_or_default());
        spec.name = stack_name("tool");
        let external = VolumeSpec { name: Some(VOLUME.to_owned()), external: true, ..VolumeSpec::default() };
        spec.volumes.insert("rows".to_owned(), external);
        let before = cluster.state.clone();
        cluster.deploy(spec);
        let found = disarmed_by(&before, &cluster.state, &cluster.state.stacks[&stack_name("tool")], cluster.now);
        assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
        assert!(found.unwrap_or_default().ends_with(expected.unwrap_or_default()));
        // In the other order, the stack of the volume is told.
        let shop = &cluster.state.stacks[&stack_name("shop")];
        let found = match is_pinned {
            true => warnings(&cluster.state, None, &shop.spec).pop(),
            false => disarmed_by(&Cluster::of_nodes(3).state, &cluster.state, shop, cluster.now),
        };
        assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
    }
}

#[test]
fn a_global_service_cannot_end_the_failover_of_a_volume() {
    let mut pair = Pair::new(None);
    let mut spec = with_volumes(service("tool").global(), &["rows"], &VolumeSpec::default());
    spec.name = stack_name("tool");
    let external = VolumeSpec { name: Some(VOLUME.to_owned()), external: true, ..VolumeSpec::default() };
    spec.volumes.insert("rows".to_owned(), external);
    let before = pair.cluster.state.clone();
    pair.cluster.deploy(spec);
    let after = &pair.cluster.state;
    for (before, stack) in [(&before, "tool"), (&Cluster::of_nodes(3).state, "shop")] {
        let found = disarmed_by(before, after, &after.stacks[&stack_name(stack)], pair.cluster.now);
        assert!(found.is_some_and(|reason| reason.contains("tool/db is global")), "{stack}");
    }
    assert!(pair.obstacle().is_some_and(|reason| reason.contains("global service")), "{:?}", pair.obstacle());
}

#[test]
fn a_stack_that_ends_the_protection_of_another_is_warned() {
    let Pair { mut cluster, .. } = Pair::new(None);
    let (shop, sees) = (stack_name("shop"), |_: &str| true);
    assert_eq!(data_warnings::of_removal(&cluster.state, &shop, &sees), [""; 0]);
    let standby = cluster.state.stacks[&shop].spec.volumes["rows"].standby;
    for (standby, is_warned) in [(None, true), (standby, false)] {
        let external = VolumeSpec { name: Some(VOLUME.to_owned()), external: true, standby, ..VolumeSpec::default() };
        let mut tool = with_volumes(service("tool"), &["rows"], &external);
        tool.name = stack_name("tool");
        cluster.deploy(tool);
        let without_mount = with_volumes(service("db"), &[], &VolumeSpec::default());
        let deployed = data_warnings::of_stack(&cluster.state, (&without_mount, &Default::default()), None, &sees);
        for found in [data_warnings::of_removal(&cluster.state, &shop, &sees), deployed] {
            assert_eq!(found.join("\n").contains("although tool/db still uses it"), is_warned, "{found:?}");
        }
    }
}

#[test]
fn a_second_stack_cannot_weaken_the_standby_settings() {
    for name in ["admin", "tool"] {
        let Pair { mut cluster, .. } = Pair::new(Some(20));
        let own = groups(&cluster.state).remove(0).spec;
        let hour = Milliseconds::from_seconds(3600);
        let rounds = StandbySpec::rounds(hour, hour);
        for weaker in [rounds, StandbySpec { auto_failover: true, max_loss: Some(hour), ..rounds }] {
            let standby = Some(weaker);
            let external = VolumeSpec { name: Some(VOLUME.to_owned()), external: true, standby, ..Default::default() };
            let mut other = with_volumes(service("tool"), &["rows"], &external);
            other.name = stack_name(name);
            let found = data_warnings::of_stack(&cluster.state, (&other, &Default::default()), None, &|_| true);
            assert!(found.join("\n").contains("stack shop has another `x-stack-standby`"), "{found:?}");
            cluster.deploy(other);
            assert_eq!(groups(&cluster.state).remove(0).spec, own, "{name}");
        }
    }
}

#[test]
fn replicas_stay_with_a_volume_that_another_stack_mounts() {
    let Pair { mut cluster, holder, .. } = Pair::new(None);
    let external = VolumeSpec { name: Some(VOLUME.to_owned()), external: true, ..VolumeSpec::default() };
    let mut tool = with_volumes(service("tool"), &["rows"], &external);
    tool.name = stack_name("tool");
    cluster.deploy(tool);
    cluster.settle_over_time();
    for scaled in ["tool/db", "shop/db"] {
        let replicas = BTreeMap::from([(key(scaled), 3)]);
        let found = data_warnings::of_scaling(&cluster.state, &replicas).join("\n");
        assert!(found.contains("write to the same files"), "{scaled}: {found}");
        cluster.must(Command::Scale { replicas });
        cluster.settle_over_time();
        assert_eq!(Vec::from_iter(cluster.active(scaled).iter().map(|task| task.node)), [node(holder); 3], "{scaled}");
    }
}

#[test]
fn rounds_go_to_another_host_a_minute_after_theirs_is_lost() {
    let mut pair = Pair::new(Some(20));
    let target = |pair: &Pair| targets(&pair.cluster.state, &FullDisks::default(), pair.cluster.now).remove(0).1;
    pair.cluster.set_readiness(pair.standby, Readiness::Down);
    pair.run(59_000);
    assert_eq!(target(&pair), Some(node(pair.standby)));
    pair.run(1000);
    assert_eq!(target(&pair), Some(node(6 - pair.holder - pair.standby)));
}

#[test]
fn constraints_that_leave_no_standby_host_are_warned_of() {
    let Pair { mut cluster, holder, .. } = Pair::new(None);
    cluster.label(holder, "disk", "fast");
    let volume = cluster.state.stacks[&stack_name("shop")].spec.volumes["rows"].clone();
    let found = |db| warnings(&cluster.state, None, &with_volumes(db, &["rows"], &volume)).join("\n");
    assert_eq!(found(service("db")), "");
    assert!(found(service("db").only_where("node.labels.disk", "fast")).contains("admit only one host"));
}

#[test]
fn a_volume_whose_task_had_ended_fails_over_once_its_service_needs_one() {
    let mut pair = Pair::new(Some(20));
    let set_stopped = |stopped| Command::SetStopped { services: [key("shop/db")].into(), stopped, temporary: false };
    pair.cluster.must(set_stopped(true));
    pair.cluster.settle();
    pair.catch_up();
    pair.lose_holder();
    pair.run(60_000);
    assert!(pair.obstacle().is_some_and(|reason| reason.starts_with("no service needs it")));
    pair.cluster.must(set_stopped(false));
    pair.cluster.decide();
    assert!(pair.cluster.active("shop/db").is_empty());
    let ungranted_for = Milliseconds::from_seconds(55);
    pair.renew(pair.standby, PairingStatus { has_expired: true, ungranted_for, ..PairingStatus::default() });
    assert!(pair.failover().is_some(), "{:?}", pair.obstacle());
}

#[test]
fn a_pairing_outlasts_its_service_until_the_holder_is_heard() {
    for is_heard in [false, true] {
        let mut pair = Pair::new(None);
        let spec = (*pair.cluster.state.stacks[&stack_name("shop")].spec).clone();
        pair.run(100);
        pair.cluster.must(Command::RemoveStack { stack: stack_name("shop") });
        pair.run(100);
        if is_heard {
            pair.renew(pair.holder, PairingStatus::default());
            assert_eq!(pairing::of(&pair.cluster.state, VOLUME), None);
        } else {
            pair.lose_holder();
            pair.cluster.settle();
            pair.cluster.deploy(spec);
            pair.run(6000);
            pair.let_standby_expire();
            assert_eq!(pair.failover().map(|failover| failover.lost_since), Some(None));
        }
    }
}

#[test]
fn the_copy_goes_to_a_host_where_the_task_could_start() {
    let mut pair = Pair::new(None);
    let (first, third) = (pair.standby, 6 - pair.holder - pair.standby);
    let mut spec = (*pair.cluster.state.stacks[&stack_name("shop")].spec).clone();
    spec.services.values_mut().for_each(|db| db.resources.memory_reservation_bytes = 5 * GIB);
    pair.cluster.deploy(spec);
    let occupy = |pair: &mut Pair, number: u64, name: &str| {
        pair.cluster.label(number, name, "yes");
        let other = service("other").reserve_memory(5 * GIB).only_where(&format!("node.labels.{name}"), "yes");
        pair.cluster.deploy(stack_testkit::specs::stack(name, [("other", other)]));
        pair.cluster.decide();
        targets(&pair.cluster.state, &FullDisks::default(), pair.cluster.now).remove(0).1
    };
    assert_eq!(occupy(&mut pair, first, "one"), Some(node(third)));
    assert_eq!(occupy(&mut pair, third, "two"), Some(node(first)), "a copy is better than none");
    assert!(pair.obstacle().is_some_and(|reason| reason.contains("free memory")), "{:?}", pair.obstacle());
}

#[test]
fn a_renamed_service_whose_successor_cannot_start_follows_the_failover() {
    let mut pair = Pair::new(None);
    let mut spec = (*pair.cluster.state.stacks[&stack_name("shop")].spec).clone();
    let mut renamed = spec.services.remove(&key("shop/db").service).expect("a service");
    renamed.resources.memory_reservation_bytes = 100 * GIB;
    spec.services.insert(key("shop/db2").service, renamed);
    pair.cluster.deploy(spec);
    pair.cluster.settle();
    assert_eq!(pair.cluster.active("shop/db").len(), 1);
    pair.lose_holder();
    pair.cluster.decide();
    pair.run(6000);
    pair.let_standby_expire();
    pair.cluster.decide();
    assert_eq!(Vec::from_iter(pair.cluster.active("shop/db").iter().map(|task| task.node)), [node(pair.standby)]);
}

#[test]
fn rounds_keep_their_lease_while_an_absent_standby_host_has_a_copy_within_max_loss() {
    let mut pair = Pair::new(Some(300));
    pair.cluster.set_readiness(pair.standby, Readiness::Down);
    pair.run(11_000);
    assert!(pair.renew(pair.holder, PairingStatus::default()));
    pair.lose_holder();
    pair.run(6000);
    pair.cluster.set_readiness(pair.standby, Readiness::Ready);
    pair.run(0);
    pair.let_standby_expire();
    assert!(pair.failover().is_some(), "{:?}", pair.obstacle());
}

#[test]
fn a_new_standby_host_inherits_the_lease_and_waits_for_the_word_of_the_former_one() {
    let mut pair = Pair::new(Some(300));
    let former = pair.standby;
    pair.standby = 6 - pair.holder - former;
    pair.cluster.set_availability(former, Availability::Drain);
    let copy = StandbyCopy { volumes: identities(), taken_at: Some(pair.cluster.now), ..StandbyCopy::default() };
    pair.report(node(pair.standby), Inventory { standbys: [(VOLUME.to_owned(), copy)].into(), ..Inventory::default() });
    pair.run(0);
    assert_eq!((pair.pairing().stage, pair.pairing().terms.standby), (PairingStage::Offered, node(pair.standby)));
    assert!(stack_impact::assignment(&pair.cluster.state, node(former)).pairings.volumes.contains_key(VOLUME));

    pair.lose_holder();
    pair.run(6000);
    pair.let_standby_expire();
    assert_eq!(pair.failover(), None);
    pair.renew(former, PairingStatus { has_expired: true, ..PairingStatus::default() });
    assert_eq!(pair.failover().map(|failover| failover.to), Some(format!("node-{}", pair.standby)));
}
