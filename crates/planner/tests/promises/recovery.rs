//! A state that continues without its previous controllers.

use std::collections::{BTreeMap, BTreeSet};

use stack_impact::held_ports::port_in_use;
use stack_impact::ingress::document;
use stack_impact::{assignment, network_document};
use stack_model::ingress::{IngressRoute, RestoredRoutes};
use stack_model::release::RolloutAction;
use stack_model::spec::NetworkAttachment;
use stack_model::{
    Availability, DesiredState, EndpointState, HostState, NodeId, Phase, Readiness, Report, StackSpec, TaskId,
    Timestamp,
};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::ingress::IngressChange;
use stack_planner::{Command, Entry, State, apply};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

use crate::releases::{control, deployed};

#[test]
fn documents_are_newer_than_those_of_the_previous_controllers() {
    let mut state = Cluster::of_nodes(0).state;
    let nodes = [1, 2, 3].map(NodeId::from_bits);
    for (index, id) in nodes.into_iter().enumerate() {
        let command = Command::AddNode {
            id,
            role: stack_model::NodeRole::Controller,
            address: ([192, 0, 2, 1], 4600).into(),
            description: Default::default(),
            raft_id: Some(10 + index as u64),
        };
        apply(&mut state, Entry::new(index as u64 + 2, Timestamp(5)), command).unwrap();
    }
    let now = Timestamp(1_790_000_000_000);
    let previous = state.clone();
    recover_without_controllers(&mut state, now, Some((nodes[1], 77)));
    assert_eq!(state.nodes, previous.nodes);
    assert_eq!(state.controllers.keys().copied().collect::<Vec<_>>(), [nodes[1]]);
    assert!(state.generations.values().all(|generation| *generation == state.revision));
    assert!(state.revision > previous.revision + 1_000_000_000);
    // The revision fits into a JavaScript number.
    assert!(state.revision < 1 << 53);

    // Restoring the same backup a day later, after changes, gives a higher revision again.
    let mut again = previous;
    recover_without_controllers(&mut again, Timestamp(now.0 + 86_400_000), None);
    assert!(again.revision > state.revision + 1_000_000_000);
    assert!(again.controllers.is_empty());
}

/// Restores a backup with `old` on hosts that run `new` instead. They report in the given order.
fn restored(old: &StackSpec, new: &StackSpec, order: [u64; 2]) -> Cluster {
    let mut cluster = deployed(2, old.clone());
    let backup = cluster.state.clone();
    if old.name != new.name {
        cluster.must(Command::RemoveStack { stack: old.name.clone() });
        cluster.settle_over_time();
    }
    cluster.deploy(new.clone());
    cluster.settle_over_time();
    let lost = std::mem::replace(&mut cluster.state, backup);
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    for node in order.map(node) {
        cluster.must(first_report(&lost, node));
    }
    cluster.settle_over_time();
    cluster
}

/// What a host of the cluster `lost` tells the restored one.
pub fn first_report(lost: &State, node: NodeId) -> Command {
    let assignment = assignment(lost, node);
    let tasks = lost.tasks_on(node).map(|task| (task.id, task.status.clone())).collect();
    let report = Report { node, generation: assignment.generation, tasks, inventory: None };
    let of_network = |name: &String| (name.clone(), network_document(lost, name).unwrap().services);
    let services: BTreeMap<_, _> = assignment.networks.keys().map(of_network).collect();
    Command::Reconcile { host: Box::new(HostState { assignment, services, report }) }
}

#[test]
fn tasks_of_awaited_hosts_get_connections_only_while_no_other_serves() {
    let mut cluster = deployed(2, stack("app", [("web", service("web").replicas(2).publish(80, Some(8080)))]));
    let lost = cluster.state.clone();
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    let mut known = 0;
    for (reports, expected) in [(None, vec![1, 2]), (Some(2), vec![2]), (Some(1), vec![1, 2])] {
        reports.map(|number| cluster.must(first_report(&lost, node(number))));
        let document = network_document(&cluster.state, cluster.state.networks.keys().next().unwrap()).unwrap();
        let serving = document.endpoints.values().filter(|task| task.state == EndpointState::Serving);
        assert_eq!(BTreeSet::from_iter(serving.map(|task| task.node)), expected.into_iter().map(node).collect());
        assert!(std::mem::replace(&mut known, document.generation) < document.generation);
    }
}

#[test]
fn a_port_that_was_closed_after_the_backup_stays_closed_until_a_deploy() {
    let file = |db: stack_testkit::specs::Service| stack("app", [("db", db), ("web", service("web").replicas(2))]);
    let public = service("db").publish(5432, Some(5432));
    let local = public.clone().with(|spec| spec.ports[0].host_ip = Some([127, 0, 0, 1].into()));
    let udp = public.clone().with(|spec| spec.ports[0].protocol = stack_model::spec::Protocol::Udp);
    for (new, is_open) in [(service("db"), false), (local, false), (udp, false), (public.clone(), true)] {
        let running = restored(&file(public.clone()), &file(new.clone()), [1, 2]);
        assert_eq!(running.service("app/db").withheld_ports().count(), usize::from(!is_open));
        let mut cluster = restored(&file(public.clone()), &file(new.replicas(0)), [1, 2]);
        assert_eq!((cluster.ready("app/db"), !publishers(&cluster).is_empty()), (1, is_open));
        cluster.deploy(file(public.clone()));
        cluster.settle_over_time();
        assert_eq!(publishers(&cluster), ["app/db"]);
    }
}

/// The services that have a serving task behind a published port.
fn publishers(cluster: &Cluster) -> Vec<String> {
    let mut found = BTreeSet::new();
    for document in cluster.state.networks.keys().filter_map(|name| network_document(&cluster.state, name)) {
        for task in document.endpoints.values().filter(|task| task.state == EndpointState::Serving) {
            let ports = task.published.as_ref().unwrap_or_else(|| &document.services[&task.service].published);
            assert!(ports.is_empty() || document.hosts.len() == cluster.state.nodes.len(), "it is open on all hosts");
            found.extend(ports.first().map(|_| task.service.to_string()));
        }
    }
    Vec::from_iter(found)
}

#[test]
fn a_port_stays_with_the_service_that_took_it_after_the_backup() {
    let public = |image| service(image).replicas(2).publish(80, Some(8080));
    let old = stack("app", [("web", public("web:1")), ("edge", service("edge:1"))]);
    for (new, owner) in [
        (stack("app", [("site", public("web:2"))]), "app/site"),
        (stack("app", [("edge", public("edge:2"))]), "app/edge"),
        (stack("app", [("web", service("web:2")), ("front", public("front"))]), "app/front"),
        (stack("app", [("web", public("web:2"))]), "app/web"),
        (stack("blog", [("web", public("blog"))]), "blog/web"),
        (stack("blog", [("web", public("blog").replicas(1))]), "blog/web"),
    ] {
        for order in [[1, 2], [2, 1]] {
            let mut cluster = restored(&old, &new, order);
            assert_eq!(publishers(&cluster), [owner]);
            assert_eq!(cluster.service("app/web").withheld_ports().count(), usize::from(owner != "app/web"));
            assert_eq!(port_in_use(&cluster.state, &stack("third", [("web", public("third"))])), Some(8080));
            cluster.deploy(new.clone());
            assert_eq!(publishers(&cluster), [owner]);
            cluster.settle_over_time();
            assert_eq!(publishers(&cluster), [owner]);
        }
    }
}

#[test]
fn a_closed_route_reopens_without_the_service_of_the_backup() {
    let routed = |image| service(image).replicas(2).with(|spec| spec.ingress = vec![IngressRoute::new("a.test", 80)]);
    let old = stack("app", [("web", routed("web:1"))]);
    for is_compared in [true, false] {
        let mut cluster = restored(&old, &stack("app", [("site", routed("web:2"))]), [1, 2]);
        if is_compared {
            let since = cluster.state.ingress.restored.as_ref().unwrap().since;
            let closed = [(old.name.clone(), ["a.test/".to_owned()].into())].into();
            let change =
                IngressChange::Close(RestoredRoutes { since, closed, is_compared, ..RestoredRoutes::default() });
            cluster.must(Command::ChangeIngress { change });
        }
        cluster.deploy(stack("app", [("site", routed("web:2").replicas(3))]));
        cluster.decide();
        let served = &document(&cluster.state).routes[0];
        assert_eq!((served.service.to_string().as_str(), served.excluded.len()), ("app/site", 0));
    }
}

#[test]
fn a_closed_path_without_a_rule_opens_only_when_the_old_tasks_are_gone() {
    let site = IngressRoute::new("a.test", 80);
    let admin = IngressRoute { path: "/admin".to_owned(), allow: vec!["10.0.0.0/8".parse().unwrap()], ..site.clone() };
    let file = |image, has_rule: bool| {
        let routes = [site.clone()].into_iter().chain(has_rule.then(|| admin.clone())).collect();
        stack("app", [("web", service(image).replicas(2).with(|spec| spec.ingress = routes))])
    };
    for (image, has_rule, waits) in
        [("web:3", false, true), ("web:1", false, true), ("web:3", true, false), ("web:2", false, false)]
    {
        let mut cluster = restored(&file("web:1", false), &file("web:2", true), [1, 2]);
        let (name, since) = (file(image, false).name, cluster.state.ingress.restored.as_ref().unwrap().since);
        let closed = [(name.clone(), ["a.test/admin".to_owned()].into())].into();
        let found = RestoredRoutes { since, closed, is_compared: true, ..RestoredRoutes::default() };
        cluster.must(Command::ChangeIngress { change: IngressChange::Close(found) });
        cluster.deploy(file(image, has_rule));
        cluster.decide();
        assert_eq!(cluster.state.ingress.closed(&name).count(), usize::from(waits), "{image}, {has_rule}");
        let generation = cluster.state.ingress.generation;
        cluster.settle_over_time();
        assert!(cluster.state.ingress.restored.is_none() && (!waits || cluster.state.ingress.generation > generation));
    }
}

#[test]
fn a_service_whose_name_is_an_alias_of_its_successor_comes_back_stopped() {
    let attachment = NetworkAttachment { aliases: vec!["web".to_owned()], ..NetworkAttachment::default() };
    let site = service("web:2").with(|spec| spec.networks = [("default".to_owned(), attachment)].into());
    let old = stack("app", [("web", service("web:1").replicas(2)), ("other", service("web:1"))]);
    for order in [[1, 2], [2, 1]] {
        let cluster = restored(&old, &stack("app", [("site", site.clone())]), order);
        assert_eq!(["app/web", "app/other", "app/site"].map(|key| cluster.active(key).len()), [0, 1, 1]);
    }
}

#[test]
fn a_task_that_had_ended_at_the_backup_does_not_start_on_a_host_that_has_forgotten_it() {
    for phase in [Phase::Complete, Phase::Failed, Phase::Rejected] {
        let mut cluster = Cluster::of_nodes(1);
        cluster.deploy(stack("app", [("migrate", service("migrate:1"))]));
        cluster.decide();
        let ended = cluster.active("app/migrate")[0].id;
        cluster.report_phase(ended, phase, "ended");
        let backup = cluster.state.clone();
        cluster.deploy(stack("app", [("web", service("web:1"))]));
        cluster.settle_over_time();
        for _ in 0..2 {
            let known = assignment(&std::mem::replace(&mut cluster.state, backup.clone()), node(1));
            recover_without_controllers(&mut cluster.state, cluster.now, None);
            let report =
                Report { node: node(1), generation: known.generation, tasks: BTreeMap::new(), inventory: None };
            let host = Box::new(HostState { assignment: known, services: BTreeMap::new(), report });
            cluster.must(Command::Reconcile { host });
            cluster.decide();
            assert_eq!(assignment(&cluster.state, node(1)).tasks[&ended].desired, DesiredState::Stopped, "{phase}");
            assert_eq!(cluster.active("app/migrate").is_empty(), phase != Phase::Rejected, "{phase}");
        }
    }
}

fn with_canary(image: &str, replicas: u32) -> StackSpec {
    stack("app", [("web", service(image).replicas(replicas).with(|spec| spec.canary = Some(1)))])
}

/// Returns the images of the running tasks.
fn restore(cluster: &mut Cluster, backup: State, order: [u64; 2]) -> Vec<String> {
    let lost = std::mem::replace(&mut cluster.state, backup);
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    for node in order.map(node) {
        cluster.must(first_report(&lost, node));
    }
    cluster.settle_over_time();
    cluster.active("app/web").iter().map(|task| task.spec.container.image.reference.to_string()).collect()
}

fn running(cluster: &Cluster) -> BTreeSet<TaskId> {
    cluster.active("app/web").iter().map(|task| task.id).collect()
}

#[test]
fn a_canary_that_the_backup_lacks_replaces_no_task_unless_it_was_promoted() {
    for (replicas, order, is_promoted) in
        [(1, [1, 2], false), (1, [2, 1], false), (3, [2, 1], false), (1, [1, 2], true)]
    {
        let mut cluster = deployed(2, with_canary("web:1", replicas));
        let (backup, mut expected) = (cluster.state.clone(), running(&cluster));
        cluster.deploy(with_canary("web:2", replicas));
        cluster.settle_over_time();
        assert_eq!(running(&cluster).len(), expected.len() + 1);
        if is_promoted {
            control(&mut cluster, RolloutAction::Promote).unwrap();
            cluster.settle_over_time();
            expected = running(&cluster);
        }
        restore(&mut cluster, backup, order);
        assert_eq!(running(&cluster), expected);
        cluster.deploy(with_canary("web:2", replicas));
        cluster.settle_over_time();
        assert!(running(&cluster).is_superset(&expected));
        assert_eq!(running(&cluster).len(), expected.len() + usize::from(!is_promoted));
    }
}

#[test]
fn the_canaries_of_a_backup_replace_no_task_of_a_later_release() {
    for order in [[1, 2], [2, 1]] {
        let mut cluster = deployed(2, with_canary("web:1", 2));
        cluster.deploy(with_canary("web:2", 2));
        cluster.settle_over_time();
        let backup = cluster.state.clone();
        cluster.deploy(with_canary("web:3", 2));
        cluster.settle_over_time();
        control(&mut cluster, RolloutAction::Promote).unwrap();
        cluster.settle_over_time();
        let expected = running(&cluster);
        assert_eq!(restore(&mut cluster, backup, order), ["web:3"; 2]);
        let rejected = control(&mut cluster, RolloutAction::Promote).unwrap_err().to_string();
        assert!(rejected.contains("newer than the restored backup"), "{rejected}");
        cluster.deploy(with_canary("web:3", 2));
        cluster.settle_over_time();
        assert_eq!(running(&cluster), expected);
        assert!(!cluster.service("app/web").rollout.has_canaries());
    }
}

#[test]
fn a_late_host_shows_that_the_version_of_a_deploy_was_promoted() {
    let mut cluster = deployed(2, with_canary("web:1", 3));
    let backup = cluster.state.clone();
    cluster.deploy(with_canary("web:2", 3));
    cluster.settle_over_time();
    control(&mut cluster, RolloutAction::Promote).unwrap();
    cluster.settle_over_time();
    let (expected, lost) = (running(&cluster), std::mem::replace(&mut cluster.state, backup));
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    cluster.deploy(with_canary("web:2", 3));
    for node in [1, 2].map(node) {
        cluster.must(first_report(&lost, node));
    }
    cluster.settle_over_time();
    assert_eq!(running(&cluster), expected);
}

#[test]
fn the_newer_task_of_a_late_host_replaces_one_that_has_the_version_of_the_backup() {
    let file = |image| stack("app", [("web", service(image).publish(80, Some(8080)))]);
    for (image, is_deployed) in [("web:2", false), ("web:1", false), ("web:2", true)] {
        let mut cluster = deployed(2, file("web:1"));
        let (backup, first) = (cluster.state.clone(), cluster.active("app/web")[0].node);
        let [restoring, late] = if first == node(1) { [1, 2] } else { [2, 1] };
        cluster.deploy(file(image));
        cluster.set_availability(restoring, Availability::Drain);
        cluster.settle_over_time();
        let (newer, lost) = (running(&cluster), std::mem::replace(&mut cluster.state, backup));
        recover_without_controllers(&mut cluster.state, cluster.now, None);
        cluster.join(3, 4000, 1 << 32);
        cluster.must(first_report(&cluster.state, node(3)));
        cluster.must(Command::RemoveNode { id: first, force: true });
        if is_deployed {
            cluster.deploy(file("web:3"));
        }
        cluster.set_readiness(late, Readiness::Down);
        cluster.settle_over_time();
        let started = running(&cluster);
        assert!(cluster.ready("app/web") == 1 && started.is_disjoint(&newer));
        cluster.set_readiness(late, Readiness::Ready);
        cluster.must(first_report(&lost, node(late)));
        cluster.settle_over_time();
        assert_eq!(running(&cluster), if image == "web:2" && !is_deployed { newer } else { started });
    }
}

#[test]
fn a_renamed_service_is_stopped_although_its_task_on_a_lost_host_was_replaced_meanwhile() {
    let attachment = NetworkAttachment { aliases: vec!["web".to_owned()], ..NetworkAttachment::default() };
    let site = service("web:2").replicas(3).with(|spec| spec.networks = [("default".to_owned(), attachment)].into());
    let mut cluster = deployed(3, stack("app", [("web", service("web:1").replicas(3))]));
    let backup = cluster.state.clone();
    cluster.deploy(stack("app", [("site", site)]));
    cluster.settle_over_time();
    let lost = std::mem::replace(&mut cluster.state, backup);
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    cluster.must(Command::RemoveNode { id: node(1), force: true });
    for host in [2, 3] {
        cluster.must(first_report(&lost, node(host)));
        cluster.decide();
    }
    cluster.settle_over_time();
    assert_eq!(["app/web", "app/site"].map(|key| cluster.active(key).len()), [0, 2]);
}
