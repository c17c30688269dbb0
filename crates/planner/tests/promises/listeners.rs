//! An update replaces no further task while a new one refuses the port of its route.

use stack_impact::drain_progress::{Stage, unfinished};
use stack_model::ingress::{AwaitedPort, IngressRoute, RouteProtocol};
use stack_model::release::ReleaseOutcome::{self, Failed, Succeeded};
use stack_model::report::Port;
use stack_model::spec::FailureAction;
use stack_model::{Availability, Phase, StackSpec, Task};
use stack_planner::{Change, Command, Plan};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{Service, service, stack};

use crate::healing::node_number;
use crate::releases::deployed;

fn site(name: &str, web: &Service, tag: &str, port: u16) -> StackSpec {
    let web = web.clone().command(&[tag]).with(|spec| spec.ingress = vec![IngressRoute::new("a.test", port)]);
    stack("app", [(name, web)])
}

fn ports(task: &Task) -> Vec<u16> {
    task.awaited_ports.iter().map(|awaited| awaited.port).collect()
}

/// The first task of the second version, which has this name and port 81.
fn updated(name: &str, web: &Service) -> (Cluster, Task) {
    let mut cluster = deployed(2, site("web", web, "1", 80));
    assert!(cluster.active("app/web").iter().all(|task| task.awaited_ports.is_empty()));
    cluster.deploy(site(name, web, "2", 81));
    cluster.decide();
    let new = cluster.active(&format!("app/{name}")).into_iter().max_by_key(|task| task.revision).unwrap();
    (cluster, new)
}

fn timed_out(web: &Service) -> Cluster {
    let (mut cluster, new) = updated("web", web);
    cluster.say(new.id, |status| (status.phase, status.listen_timed_out) = (Phase::Running, true));
    cluster.decide();
    assert_eq!(cluster.ready("app/web"), 1);
    cluster
}

#[test]
fn a_port_is_awaited_if_another_task_serves_meanwhile() {
    let web = || service("web");
    for (name, web, is_awaited) in [
        ("web", web(), false),
        ("web", web().start_first(), true),
        ("web", web().replicas(2), true),
        ("web", web().replicas(2).parallelism(2), false),
        ("web", web().replicas(2).parallelism(0), false),
        ("renamed", web().start_first(), true),
    ] {
        assert_eq!(ports(&updated(name, &web).1).contains(&81), is_awaited, "{name}: {:?}", web.spec());
    }
}

#[test]
fn a_timeout_takes_the_failure_action() {
    let mut cluster = timed_out(&service("web").start_first().on_failure(FailureAction::Rollback));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "1"));
}

#[test]
fn a_corrected_port_replaces_the_task_that_awaits_the_wrong_one() {
    let web = service("web").start_first();
    let mut cluster = timed_out(&web);
    assert!(cluster.service("app/web").rollout.has_failed());
    cluster.deploy(site("web", &web, "2", 80));
    cluster.decide();
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "2") && cluster.status("app/web").converged);
    assert_eq!(ports(&cluster.active("app/web")[0]), [80]);
}

#[test]
fn a_second_release_does_not_replace_the_last_working_task() {
    let web = service("web").replicas(2);
    let (mut cluster, first) = updated("web", &web);
    while cluster.state.tasks[&first.id].held {
        cluster.follow_assignments();
        cluster.decide();
    }
    cluster.say(first.id, |status| (status.phase, status.ready) = (Phase::Running, false));
    cluster.deploy(site("web", &web, "3", 82));
    cluster.decide();
    let second = cluster.active("app/web").into_iter().max_by_key(|task| task.revision).unwrap();
    assert_eq!((second.slot, ports(&second)), (first.slot, vec![82]));
}

#[test]
fn a_task_of_the_same_version_awaits_its_port_too() {
    let mut cluster = deployed(2, site("web", &service("web"), "1", 80));
    cluster.scale("app/web", 2);
    cluster.decide();
    assert!(
        cluster.active("app/web").iter().any(|task| task.awaited_ports.contains(&AwaitedPort::from(Port::tcp(80))))
    );
}

#[test]
fn a_service_that_gets_a_site_through_a_wider_route_awaits_its_port() {
    let web = service("web").start_first();
    let mut cluster = deployed(2, site("web", &web, "1", 80));
    cluster.deploy(stack("app", [("all", web.with(|spec| spec.ingress = vec![IngressRoute::new("*.test", 81)]))]));
    cluster.decide();
    assert_eq!(ports(&cluster.active("app/all")[0]), [81]);
}

#[test]
fn an_unchanged_route_awaits_every_protocol_but_plain_http() {
    for protocol in [RouteProtocol::Http, RouteProtocol::Https, RouteProtocol::H2c] {
        let version = |tag| {
            let mut spec = site("web", &service("web").start_first(), tag, 80);
            spec.services.values_mut().for_each(|service| service.ingress[0].options.protocol = protocol);
            spec
        };
        let mut cluster = deployed(1, version("1"));
        cluster.deploy(version("2"));
        cluster.decide();
        let new = cluster.active("app/web").into_iter().max_by_key(|task| task.revision).unwrap();
        let awaited = new.awaited_ports.first().unwrap().protocol.as_ref().map(|spoken| spoken.protocol);
        assert_eq!(awaited, Some(protocol).filter(|protocol| *protocol != RouteProtocol::Http));
    }
}

#[test]
fn a_changed_protocol_is_awaited_until_it_is_corrected() {
    let web = service("web").start_first();
    for name in ["web", "renamed"] {
        let mut cluster = deployed(2, site("web", &web, "1", 80));
        for protocol in [RouteProtocol::Https, RouteProtocol::H2c] {
            let mut spec = site(name, &web, "2", 80);
            spec.services.values_mut().for_each(|service| service.ingress[0].options.protocol = protocol);
            cluster.deploy(spec);
            cluster.decide();
            let stopped = cluster.state.tasks.values().filter(|task| !task.is_active()).map(|task| task.id);
            stopped.collect::<Vec<_>>().into_iter().for_each(|id| cluster.report_phase(id, Phase::Complete, "stopped"));
            cluster.decide();
            let new = cluster.active(&format!("app/{name}")).into_iter().max_by_key(|task| task.revision).unwrap();
            assert_eq!(new.awaited_ports.first().unwrap().protocol.as_ref().unwrap().protocol, protocol, "{name}");
        }
    }
}

#[test]
fn a_protected_name_that_falls_to_a_wildcard_does_not_keep_replacing_the_new_task() {
    let with_route = |tag, route: IngressRoute| {
        stack("app", [("web", service("web").replicas(2).command(&[tag]).with(|spec| spec.ingress = vec![route]))])
    };
    let protected = IngressRoute { allow: vec!["192.0.2.0/24".parse().unwrap()], ..IngressRoute::new("x.a.test", 80) };
    let mut cluster = deployed(2, with_route("1", protected));
    cluster.deploy(with_route("2", IngressRoute::new("*.a.test", 80)));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "2"));
}

#[test]
fn the_new_target_of_a_published_port_is_awaited() {
    let web = |target| service("web").start_first().publish(target, Some(8080));
    for (new, awaited) in [(web(99), &[99][..]), (web(80).publish(99, Some(8099)), &[])] {
        let mut cluster = deployed(2, stack("app", [("web", web(80))]));
        cluster.deploy(stack("app", [("web", new)]));
        cluster.decide();
        let task = cluster.active("app/web").into_iter().max_by_key(|task| task.revision).unwrap();
        assert_eq!(ports(&task), awaited);
        cluster.say(task.id, |status| (status.phase, status.listen_timed_out) = (Phase::Running, !awaited.is_empty()));
        cluster.decide();
        assert_eq!(
            (cluster.ready("app/web"), cluster.service("app/web").rollout.has_failed()),
            (1, !awaited.is_empty())
        );
    }
}

#[test]
fn a_new_target_is_also_awaited_in_another_service_and_in_host_mode() {
    let web = || service("web").start_first();
    let moved = || web().publish(99, Some(8080));
    for (name, new) in [
        ("app/site", stack("app", [("site", moved())])),
        ("app/site", stack("app", [("site", moved()), ("web", web())])),
        ("app/web", stack("app", [("web", web().publish_on_host(99, 8080))])),
    ] {
        let mut cluster = deployed(1, stack("app", [("web", web().publish(80, Some(8080)))]));
        let old = cluster.active("app/web").remove(0).id;
        cluster.deploy(new);
        cluster.decide();
        let task = cluster.active(name).into_iter().max_by_key(|task| task.revision).unwrap();
        assert_eq!(ports(&task), [99]);
        cluster.say(task.id, |status| (status.phase, status.listen_timed_out) = (Phase::Running, true));
        cluster.decide();
        assert!(cluster.active("app/web").iter().any(|task| task.id == old));
        assert_eq!(crate::releases::outcomes(&cluster).pop(), Some(Failed));
    }
}

/// The active tasks of a service report their listeners.
fn listen(cluster: &mut Cluster, service: &str, ports: &[u16]) {
    for task in cluster.active(service) {
        cluster.say(task.id, |status| status.listening_ports = Some(ports.iter().copied().map(Port::tcp).collect()));
    }
}

#[test]
fn the_published_ports_that_have_listeners_are_awaited() {
    let web = |image| {
        let ftp = (2000..2010).fold(service(image), |web, port| web.publish(port, Some(port)));
        ftp.start_first().publish(80, Some(8080)).publish(5005, Some(5005))
    };
    for (name, new) in [("web", web("web:2")), ("site", web("web:2")), ("web", web("web:1").replicas(2))] {
        let mut cluster = deployed(2, stack("app", [("web", web("web:1"))]));
        listen(&mut cluster, "app/web", &[80, 2000]);
        cluster.deploy(stack("app", [(name, new)]));
        cluster.decide();
        let task = cluster.active(&format!("app/{name}")).into_iter().max_by_key(|task| task.revision).unwrap();
        assert_eq!(ports(&task), [80]);
    }
}

#[test]
fn a_port_with_a_new_number_is_awaited_like_its_old_one() {
    let web = |target, number| service("web").start_first().publish(target, number).publish(5005, Some(5005));
    for (name, target, number) in [("web", 80, Some(8081)), ("site", 80, Some(8081)), ("web", 81, None)] {
        let mut cluster = deployed(2, stack("app", [("web", web(80, Some(8080)))]));
        listen(&mut cluster, "app/web", &[80]);
        cluster.deploy(stack("app", [(name, web(target, number))]));
        cluster.decide();
        let task = cluster.active(&format!("app/{name}")).into_iter().max_by_key(|task| task.revision).unwrap();
        assert_eq!(ports(&task), [target]);
    }
}

/// Ends a release whose tasks listen on these ports.
fn outcome_with(cluster: &mut Cluster, service: &str, ports: &[u16]) -> ReleaseOutcome {
    for _ in 0..70 {
        cluster.decide();
        cluster.follow_assignments();
        listen(cluster, service, ports);
        cluster.pass(1000);
    }
    crate::releases::outcomes(cluster).pop().unwrap()
}

#[test]
fn a_range_must_keep_its_listeners_if_it_had_them_at_both_ends() {
    let file = |first: u16| {
        stack(
            "app",
            [("web", (0..5).fold(service("web"), |web, index| web.publish(first + index, Some(8000 + index))))],
        )
    };
    for (listening, outcome) in [(&[80, 84][..], Failed), (&[80], Succeeded)] {
        let mut cluster = deployed(1, file(80));
        listen(&mut cluster, "app/web", listening);
        cluster.deploy(file(90));
        assert_eq!(outcome_with(&mut cluster, "app/web", &[]), outcome);
    }
}

#[test]
fn a_late_listener_counts_in_a_first_report_and_when_its_target_changes() {
    let file = |image, target| stack("app", [("web", service(image).publish(target, Some(8080)))]);
    for (was_closed, target, outcome) in [(false, 80, Failed), (true, 81, Failed), (true, 80, Succeeded)] {
        let mut cluster = deployed(1, file("web:1", 80));
        if was_closed {
            listen(&mut cluster, "app/web", &[]);
        }
        cluster.pass(600_000);
        listen(&mut cluster, "app/web", &[80]);
        cluster.deploy(file("web:2", target));
        assert_eq!(outcome_with(&mut cluster, "app/web", &[]), outcome, "{was_closed} {target}");
    }
}

#[test]
fn a_task_without_its_listener_leaves_the_mesh_while_another_has_one() {
    let web = service("web").replicas(2).publish(80, Some(8080)).publish(5005, Some(5005));
    let web = web.publish(2000, Some(2000)).publish(2001, Some(2001));
    let mut cluster = deployed(1, stack("app", [("web", web)]));
    listen(&mut cluster, "app/web", &[]);
    let document = |cluster: &Cluster| stack_impact::network_document(&cluster.state, "app_default").unwrap();
    let (before, tasks) = (document(&cluster), cluster.active("app/web"));
    assert!(before.endpoints.values().all(|endpoint| endpoint.published.is_none()));
    cluster.say(tasks[0].id, |status| status.listening_ports = Some([80, 2000].map(Port::tcp).into()));
    let after = document(&cluster);
    assert!(after.generation > before.generation && after.endpoints[&tasks[0].id].published.is_none());
    assert!(after.endpoints[&tasks[1].id].published.iter().flatten().map(|port| port.target).eq([5005, 2000, 2001]));
}

#[test]
fn a_removed_port_is_forgotten_with_its_last_task() {
    let file = |web| stack("app", [("web", web)]);
    let mut cluster = deployed(1, file(service("web").publish(80, Some(8080))));
    listen(&mut cluster, "app/web", &[80]);
    for web in [service("web"), service("web").publish(80, Some(8080))] {
        cluster.deploy(file(web));
        assert_eq!(outcome_with(&mut cluster, "app/web", &[]), Succeeded);
    }
}

#[test]
fn a_release_that_stops_first_fails_if_a_published_port_loses_its_listener() {
    let file = |name, image| stack("app", [(name, service(image).publish(80, Some(8080)))]);
    for name in ["web", "site"] {
        for (old, new, outcome) in [(&[80][..], &[][..], Failed), (&[80], &[80], Succeeded), (&[], &[], Succeeded)] {
            let mut cluster = deployed(1, file("web", "web:1"));
            listen(&mut cluster, "app/web", old);
            cluster.deploy(file(name, "web:2"));
            assert_eq!(outcome_with(&mut cluster, &format!("app/{name}"), new), outcome, "{name} {old:?} {new:?}");
        }
    }
}

#[test]
fn a_failed_task_yields_to_the_old_version_if_a_restore_has_lost_that() {
    let mut cluster = timed_out(&service("web").start_first());
    let (lost, old) =
        (cluster.state.clone(), cluster.active("app/web").into_iter().find(|task| task.status.ready).unwrap());
    stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, cluster.now, None);
    for &node in lost.nodes.keys() {
        let mut assignment = stack_impact::assignment(&lost, node);
        assignment.tasks.remove(&old.id);
        let tasks = assignment.tasks.keys().map(|id| (*id, lost.tasks[id].status.clone())).collect();
        let report = stack_model::Report { node, generation: assignment.generation, tasks, inventory: None };
        let host = stack_model::HostState { assignment, services: Default::default(), report };
        cluster.must(stack_planner::Command::Reconcile { host: Box::new(host) });
    }
    cluster.decide();
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "1") && cluster.ready("app/web") == 1);
}

#[test]
fn a_drain_awaits_the_port_of_the_version_that_it_moves() {
    let web = || service("web").replicas(2);
    for (web, has_canary) in [(web().start_first(), true), (web(), true), (web().parallelism(0), false)] {
        let web = web.with(|spec| spec.canary = Some(1));
        let mut cluster = deployed(2, site("web", &web, "1", 80));
        let old = cluster.active("app/web").into_iter().min_by_key(|task| task.slot).unwrap();
        let drained = node_number(&old);
        if has_canary {
            cluster.set_availability(drained, Availability::Pause);
            cluster.deploy(site("web", &web, "2", 81));
            cluster.settle_over_time();
        }
        cluster.set_availability(drained, Availability::Drain);
        cluster.decide();
        let new = cluster.active("app/web").into_iter().max_by_key(|task| task.revision).unwrap();
        assert_eq!((ports(&new), &new.spec), (vec![80], &old.spec));
        cluster.must(Command::Commit {
            plan: Plan { changes: vec![Change::StopTask { stop: old.id }], ..Plan::default() },
        });
        cluster.report_phase(old.id, Phase::Complete, "stopped");
        let stages = Vec::from_iter(unfinished(&cluster.state, old.node).into_iter().map(|one| one.stage));
        assert_eq!(stages, [Stage::Starting], "a canary is no successor");
    }
}

/// The only host had the old task and the new one, which has not listened yet.
fn host_lost_during_release(new_name: &str) -> Cluster {
    let web = service("web").start_first();
    let mut cluster = deployed(1, site("web", &web, "1", 80));
    cluster.deploy(site(new_name, &web, "2", 80));
    cluster.decide();
    cluster.join(2, 4_000, stack_testkit::cluster::GIB);
    cluster.set_readiness(1, stack_model::Readiness::Down);
    cluster.decide();
    cluster
}

#[test]
fn the_port_is_still_awaited_after_the_loss_of_a_host_with_both_names_of_a_service() {
    let cluster = host_lost_during_release("renamed");
    let [old, new] = ["app/web", "app/renamed"].map(|name| cluster.active(name).remove(0));
    assert_eq!((node_number(&old), node_number(&new), ports(&new)), (2, 2, vec![80]));
}

#[test]
fn a_healed_old_task_gets_to_serve_before_a_version_that_never_listened_is_tried_again() {
    let mut cluster = host_lost_during_release("web");
    let healed = cluster.active("app/web").remove(0);
    cluster.report_phase(healed.id, Phase::Preparing, "pulling");
    cluster.decide();
    assert!(cluster.all_run("app/web", "1"));
    cluster.say(healed.id, |status| (status.phase, status.ready) = (Phase::Running, true));
    cluster.decide();
    let new = cluster.active("app/web").into_iter().max_by_key(|task| task.revision).unwrap();
    assert_eq!((ports(&new), new.held, cluster.ready("app/web")), (vec![80], false, 1));
}
