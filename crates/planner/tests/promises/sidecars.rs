//! A sidecar is placed, updated and healed with its partner, slot by slot.

use stack_impact::{assignment, network_document};
use stack_model::release::ReleaseOutcome::{RolledBack, Succeeded};
use stack_model::spec::{FailureAction, Mount, MountSource, VolumeSpec};
use stack_model::{Availability, DesiredState, NodeId, Phase, Readiness, Slot, StackSpec, Task};
use stack_planner::Command;
use stack_planner::plan::rebalance;
use stack_planner::volumes::moves::VolumeChange;
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{Service, key, service, stack};

use crate::releases::{deployed, outcomes, release};

fn pair(vpn: Service, web: Service) -> StackSpec {
    stack("app", [("vpn", vpn), ("web", web.sidecar_of("vpn"))])
}

pub fn with_volume(service: Service, name: &str) -> Service {
    let source =
        MountSource::Volume { name: Some(name.to_owned()), no_copy: false, subpath: None, labels: Default::default() };
    service.with(|spec| spec.container.mounts.push(Mount { target: format!("/{name}"), read_only: false, source }))
}

fn places(cluster: &Cluster, service: &str) -> Vec<(Slot, NodeId)> {
    cluster.active(service).iter().map(|task| (task.slot, task.node)).collect()
}

fn assert_paired(cluster: &Cluster, count: usize) {
    assert_eq!(places(cluster, "app/web"), places(cluster, "app/vpn"));
    assert_eq!(places(cluster, "app/web").len(), count);
    assert!(cluster.status("app/web").converged && cluster.status("app/vpn").converged);
}

fn number_of(task: &Task) -> u64 {
    (1..).find(|number| node(*number) == task.node).unwrap()
}

#[test]
fn sidecars_follow_scaling_drains_lost_nodes_and_rebalancing() {
    let mut cluster = deployed(3, pair(service("vpn").replicas(3), service("web")));
    assert_paired(&cluster, 3);
    let names = &network_document(&cluster.state, "app_default").unwrap().services[&key("app/vpn")].names;
    assert!(names.contains("web"), "{names:?}");
    cluster.scale("app/vpn", 6);
    cluster.set_availability(2, Availability::Drain);
    cluster.set_readiness(3, Readiness::Down);
    cluster.settle_over_time();
    assert_paired(&cluster, 6);
    assert_eq!(cluster.spread("app/web"), [6, 0, 0]);
    cluster.set_availability(2, Availability::Active);
    let moves = rebalance::propose(&cluster.state, |_| true).moves;
    cluster.must(Command::Rebalance { moves, node_timeout: stack_model::Milliseconds(0) });
    cluster.settle_over_time();
    assert_paired(&cluster, 6);
    assert_eq!(cluster.spread("app/web"), [3, 3, 0]);
}

#[test]
fn a_sidecar_is_not_scaled_or_stopped_alone() {
    let mut cluster = deployed(1, pair(service("vpn"), service("web")));
    let scale = cluster.apply(Command::Scale { replicas: [(key("app/web"), 2)].into() }).unwrap_err().to_string();
    assert!(scale.contains("beside each task of `vpn`; scale that service instead"), "{scale}");
    cluster.refused(pair(service("vpn"), service("web").replicas(2)));
    assert!(
        cluster
            .apply(Command::SetStopped { services: [key("app/web")].into(), stopped: true, temporary: false })
            .is_err()
    );
    for (stopped, count) in [(true, 0), (false, 1)] {
        cluster.must(Command::SetStopped { services: [key("app/vpn")].into(), stopped, temporary: false });
        cluster.settle_over_time();
        assert_paired(&cluster, count);
    }
}

#[test]
fn a_new_version_of_a_sidecar_replaces_one_slot_at_a_time_and_drains_it() {
    let mut cluster = deployed(2, pair(service("vpn").replicas(3), service("web:1")));
    let spec = pair(service("vpn").replicas(3), service("web:2"));
    release(&mut cluster, spec, Some("web"), Default::default()).unwrap();
    cluster.decide();
    cluster.follow_assignments();
    cluster.decide();
    let stopped: Vec<&Task> =
        cluster.state.tasks.values().filter(|task| task.desired == DesiredState::Stopped).collect();
    assert_eq!(stopped.len(), 2);
    for task in stopped {
        assert_eq!(assignment(&cluster.state, task.node).tasks[&task.id].desired, DesiredState::Running);
    }
    cluster.settle_over_time();
    assert_paired(&cluster, 3);
    assert!(cluster.all_run_image("app/web", "web:2"));
    assert_eq!(outcomes(&cluster), [Succeeded, Succeeded]);
}

#[test]
fn a_failing_sidecar_rolls_the_pair_back_and_the_same_file_tries_again() {
    let spec =
        |image| pair(service("vpn").replicas(2).start_first().on_failure(FailureAction::Rollback), service(image));
    let mut cluster = deployed(2, spec("web:1"));
    cluster.deploy(spec("web:2"));
    cluster.decide();
    let new = cluster.active("app/web").into_iter().find(|task| task.status.phase == Phase::Assigned).unwrap();
    cluster.report_phase(new.id, Phase::Failed, "exit code 3");
    cluster.settle_over_time();
    assert_paired(&cluster, 2);
    assert!(cluster.all_run_image("app/web", "web:1"));
    assert_eq!(outcomes(&cluster), [Succeeded, RolledBack]);
    assert!(cluster.deploy(spec("web:2")).changed);
    cluster.settle_over_time();
    assert!(cluster.all_run_image("app/web", "web:2"));
}

#[test]
fn the_reservations_of_sidecars_count_for_the_partner() {
    let mut cluster = Cluster::of_nodes(0);
    cluster.join(1, 1000, 5 * GIB);
    cluster.deploy(pair(service("vpn").replicas(2).reserve_memory(GIB), service("web").reserve_memory(2 * GIB)));
    cluster.settle();
    assert_eq!(cluster.ready("app/web"), 1);
    for service in ["app/vpn", "app/web"] {
        assert_eq!(cluster.unplaced(service), "no node fits: 1 of 1 node lacks 3.0 GiB of free memory");
    }
}

#[test]
fn the_volume_of_a_sidecar_binds_the_pair_and_is_never_used_twice() {
    let spec = |image| {
        let mut spec = pair(service("vpn").start_first(), with_volume(service(image), "rows"));
        spec.volumes.insert("rows".to_owned(), VolumeSpec::default());
        spec
    };
    let mut cluster = deployed(3, spec("web:1"));
    let home = cluster.active("app/web")[0].clone();
    cluster.deploy(spec("web:2"));
    cluster.decide();
    assert!(cluster.active("app/web").iter().all(|task| task.node == home.node && task.held == (task.id != home.id)));
    cluster.settle_over_time();
    cluster.set_readiness(number_of(&home), Readiness::Down);
    cluster.settle_over_time();
    assert!(cluster.unplaced("app/vpn").contains("app_rows"), "{}", cluster.unplaced("app/vpn"));
}

#[test]
fn a_service_becomes_a_sidecar_and_back_and_is_removed() {
    let apart = || stack("app", [("vpn", service("vpn").replicas(2)), ("web", service("web").replicas(2))]);
    let mut cluster = deployed(2, apart());
    cluster.deploy(pair(service("vpn").replicas(2), service("web").replicas(2)));
    cluster.settle_over_time();
    assert_paired(&cluster, 2);
    cluster.deploy(apart());
    cluster.settle_over_time();
    assert!(cluster.active("app/web").iter().all(|task| task.spec.container.sidecar.is_none()));
    cluster.deploy(pair(service("vpn").replicas(2), service("web").replicas(2)));
    cluster.settle_over_time();
    cluster.deploy(stack("app", [("vpn", service("vpn").replicas(2))]));
    cluster.settle_over_time();
    assert!(!cluster.state.services.contains_key(&key("app/web")));
    assert_eq!(outcomes(&cluster), [Succeeded; 5]);
}

#[test]
fn a_partner_that_starts_first_stays_available_while_its_sidecar_leaves_with_a_port() {
    for (replicas, tag) in [(1, "1"), (1, "2"), (3, "1"), (3, "2")] {
        let [vpn, web] = ["vpn", "web"].map(|image| service(image).replicas(replicas).start_first().command(&["1"]));
        let mut cluster = deployed(2, pair(vpn.clone().publish(80, Some(8080)), service("web")));
        cluster.deploy(stack("app", [("vpn", vpn.command(&[tag])), ("web", web.publish(80, Some(8080)))]));
        for _ in 0..100 {
            cluster.decide();
            assert!(cluster.ready("app/vpn") > 0 && cluster.ready("app/web") > 0, "{replicas} {tag}");
            cluster.follow_assignments();
            cluster.pass(1000);
        }
        assert_eq!(outcomes(&cluster), [Succeeded; 2]);
        assert!(cluster.active("app/web").iter().all(|task| task.spec.container.sidecar.is_none()));
    }
}

#[test]
fn a_partner_that_is_healed_without_its_former_sidecar_does_not_get_its_port() {
    let [vpn, web] = ["vpn", "web"].map(|image| service(image).replicas(2));
    let mut cluster = deployed(2, pair(vpn.clone().publish(80, Some(8080)), service("web")));
    let old = cluster.active("app/vpn");
    for task in &old {
        cluster.say(task.id, |status| status.listening_ports = Some([stack_model::report::Port::tcp(80)].into()));
    }
    cluster.deploy(stack("app", [("vpn", vpn), ("web", web.publish(80, Some(8080)))]));
    let healed = (0..20).find_map(|_| {
        cluster.follow_assignments();
        cluster.pass(1000);
        cluster.decide();
        cluster.active("app/vpn").into_iter().find(|task| old.iter().all(|old| old.id != task.id))
    });
    let document = network_document(&cluster.state, "app_default").unwrap();
    assert_eq!(document.endpoints[&healed.unwrap().id].published, Some(Vec::new()));
}

#[test]
fn the_volume_of_a_service_that_becomes_a_sidecar_can_move_to_its_partner() {
    let spec = |is_sidecar: bool| {
        let on = |name: &str, node: &str| {
            let one = with_volume(service(name), name);
            if is_sidecar { one } else { one.only_where("node.hostname", node) }
        };
        let web = if is_sidecar { on("web", "").sidecar_of("vpn") } else { on("web", "node-2") };
        let mut spec = stack("app", [("vpn", on("vpn", "node-1")), ("web", web)]);
        spec.volumes = ["vpn", "web"].map(|name| (name.to_owned(), VolumeSpec::default())).into();
        spec
    };
    let mut cluster = deployed(2, spec(false));
    cluster.deploy(spec(true));
    cluster.settle();
    let change =
        |cluster: &mut Cluster, change| cluster.must(Command::ChangeVolume { name: "app_web".to_owned(), change });
    let generation = change(&mut cluster, VolumeChange::Move { to: node(1) }).revision;
    cluster.settle();
    assert!(change(&mut cluster, VolumeChange::Arrive { generation }).changed);
    cluster.settle_over_time();
    assert_paired(&cluster, 1);
}
