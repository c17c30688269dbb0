//! Ports, routes and names lead only to tasks whose version has them, and stay with those until others can serve.

use std::collections::BTreeSet;

use stack_impact::ingress::document;
use stack_impact::network_document;
use stack_model::ingress::{ForwardAuth, IngressRoute};
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::ReleaseOutcome::Succeeded;
use stack_model::release::RolloutAction;
use stack_model::spec::{FailureAction, NetworkAttachment, NetworkSpec, VolumeSpec};
use stack_model::{EndpointState, Phase, StackSpec, Task};
use stack_planner::Command;
use stack_planner::rollout::verdict::held_back;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{Service, key, service, stack};

use crate::groups::mounting;
use crate::releases::{control, deployed, end_newest, outcomes};
use crate::renames::end_migration;

/// A service that is reached at a port, and at a host name with that number.
fn public(image: &str, port: u16) -> Service {
    let route = IngressRoute::new(&format!("{port}.test"), 80);
    service(image).replicas(2).publish(80, Some(port)).with(|spec| spec.ingress.push(route))
}

/// All services wait for a migration.
fn migrated(mut spec: StackSpec) -> StackSpec {
    let dependency = Dependency { condition: DependencyCondition::Completed, ..Dependency::default() };
    spec.services.values_mut().for_each(|spec| _ = spec.depends_on.insert("migrate".parse().unwrap(), dependency));
    spec.services.insert("migrate".parse().unwrap(), service("migrate").job(1, 1).spec());
    spec
}

/// The images of the serving tasks that a port may lead to, and those that its route does.
fn reached(cluster: &Cluster, port: u16) -> [BTreeSet<String>; 2] {
    let network = network_document(&cluster.state, "app_default").unwrap();
    let served =
        document(&cluster.state).routes.into_iter().find(|one| one.route.host == format!("{port}.test")).unwrap();
    let mut reached = [BTreeSet::new(), BTreeSet::new()];
    for (id, endpoint) in network.endpoints.iter().filter(|(_, endpoint)| endpoint.state == EndpointState::Serving) {
        let ports = endpoint.published.as_ref().unwrap_or(&network.services[&endpoint.service].published);
        let image = &cluster.state.tasks[id].spec.container.image.reference;
        reached[0].extend(ports.iter().any(|one| one.published == Some(port)).then(|| image.clone()));
        reached[1].extend((served.service == endpoint.service && !served.excluded.contains(id)).then(|| image.clone()));
    }
    reached
}

fn only(image: &str) -> [BTreeSet<String>; 2] {
    [(); 2].map(|()| [image.to_owned()].into())
}

#[test]
fn a_port_and_a_route_that_move_reach_no_task_of_the_wrong_version() {
    let (site, admin) = (|| public("public:1", 9000), || service("secret:1").replicas(2));
    let changes = [
        (
            "swap",
            stack("app", [("a", site()), ("b", public("secret:1", 9001))]),
            stack("app", [("a", public("secret:2", 9001)), ("b", public("public:2", 9000))]),
        ),
        ("removal", stack("app", [("a", site()), ("b", admin())]), stack("app", [("b", public("public:2", 9000))])),
        (
            "split",
            stack("app", [("a", site())]),
            stack("app", [("a", service("secret:2")), ("b", public("public:2", 9000))]),
        ),
    ];
    for (name, old, new) in changes {
        let mut cluster = deployed(2, old);
        cluster.deploy(migrated(new));
        let mut failed = cluster.clone();
        end_migration(&mut failed, Phase::Failed);
        assert_eq!(reached(&failed, 9000), only("public:1"), "{name}");
        control(&mut failed, RolloutAction::Abort).unwrap();
        assert_eq!(reached(&failed, 9000), only("public:1"), "{name}");

        cluster.settle_over_time();
        cluster.report_phase(cluster.active("app/migrate")[0].id, Phase::Complete, "");
        for _ in 0..60 {
            cluster.turn();
            cluster.follow_assignments();
            let found = reached(&cluster, 9000);
            assert!(found.iter().flatten().all(|image| image.starts_with("public")), "{name}: {found:?}");
            cluster.pass(1000);
        }
        assert_eq!(reached(&cluster, 9000), only("public:2"), "{name}");
        assert!(cluster.state.ingress.services.values().all(|routed| routed.handovers.is_empty()), "{name}");
    }
}

#[test]
fn a_swap_that_is_undone_reaches_no_task_of_the_wrong_version() {
    let old = stack("app", [("a", public("public:1", 9000)), ("b", public("secret:1", 9001))]);
    let new = stack("app", [("a", public("secret:2", 9001)), ("b", public("public:2", 9000))]);
    for (turns, slow) in [1, 2, 3, 5, 8, 60].into_iter().flat_map(|turns| [(turns, "app/a"), (turns, "app/b")]) {
        let mut cluster = deployed(2, old.clone());
        for (release, spec) in [&new, &old, &new, &old].into_iter().enumerate() {
            cluster.deploy(spec.clone());
            let since = cluster.state.revision;
            for turn in 0..turns {
                cluster.turn();
                // One service is slow to start.
                let is_slow = |task: &&Task| task.service == key(slow) && task.revision > since && turn < 20;
                let is_due = |task: &&Task| !is_slow(task) && !task.status.phase.is_terminal();
                for task in Vec::from_iter(cluster.state.tasks.values().filter(is_due).cloned()) {
                    cluster.say(task.id, |status| match (task.is_active(), task.held) {
                        (true, true) => status.prepared = true,
                        (true, false) => (status.phase, status.ready) = (Phase::Running, true),
                        (false, _) => (status.phase, status.ready) = (Phase::Complete, false),
                    });
                }
                let found = reached(&cluster, 9000);
                let is_right = found.iter().flatten().all(|image| image.starts_with("public"));
                assert!(is_right, "release {release}, turn {turn} of {turns}, {slow} is slow: {found:?}");
                cluster.pass(1000);
            }
        }
        cluster.settle_over_time();
        assert_eq!(reached(&cluster, 9000), only("public:1"));
    }
}

#[test]
fn a_route_that_loses_its_protection_keeps_it_for_its_former_service() {
    let admin = public("secret:1", 9000).with(|spec| spec.ingress[0].allow = vec!["192.0.2.0/24".parse().unwrap()]);
    let mut cluster = deployed(1, stack("app", [("admin", admin)]));
    cluster.deploy(migrated(stack("app", [("site", public("public:2", 9000))])));
    let served = document(&cluster.state).routes.remove(0);
    assert_eq!((served.service.to_string().as_str(), served.route.allow.len()), ("app/admin", 1));
}

#[test]
fn a_service_keeps_its_address_and_aliases_on_a_network_until_its_rollout_has_left_it() {
    let version = |network: &str| {
        let attachment = NetworkAttachment { aliases: vec!["api".to_owned()], ..NetworkAttachment::default() };
        let mut spec = stack(
            "app",
            [("web", service(network).with(|spec| _ = spec.networks.insert(network.to_owned(), attachment)))],
        );
        spec.networks.insert(network.to_owned(), NetworkSpec::default());
        spec
    };
    let on_old = |cluster: &Cluster| network_document(&cluster.state, "app_old")?.services.remove(&key("app/web"));
    let mut cluster = deployed(1, version("old"));
    let before = on_old(&cluster).unwrap();
    cluster.deploy(migrated(version("new")));
    cluster.settle_over_time();
    assert_eq!(on_old(&cluster), Some(before));
    end_migration(&mut cluster, Phase::Complete);
    assert_eq!(on_old(&cluster), None);
}

#[test]
fn a_service_keeps_its_old_tasks_until_the_one_that_gets_its_port_route_and_alias_can_serve() {
    let with_alias = |service: Service| {
        let attachment = NetworkAttachment { aliases: vec!["api".to_owned()], ..NetworkAttachment::default() };
        service.with(|spec| _ = spec.networks.insert("default".to_owned(), attachment))
    };
    let owners = |cluster: &Cluster| -> Vec<String> {
        let services = network_document(&cluster.state, "app_default").unwrap().services.into_iter();
        services.filter(|(_, service)| service.names.contains("api")).map(|(key, _)| key.to_string()).collect()
    };
    for canary in [None, Some(1)] {
        let mut cluster =
            deployed(2, stack("app", [("a", with_alias(public("public:1", 9000))), ("b", service("secret:1"))]));
        let mut spec =
            migrated(stack("app", [("b", with_alias(public("public:2", 9000)).with(|spec| spec.canary = canary))]));
        spec.services.insert("a".parse().unwrap(), service("secret:2").replicas(2).spec());
        cluster.deploy(spec);
        let mut failed = cluster.clone();
        end_migration(&mut failed, Phase::Failed);
        assert_eq!((reached(&failed, 9000), owners(&failed)), (only("public:1"), vec!["app/a".to_owned()]));
        end_migration(&mut cluster, Phase::Complete);
        if canary.is_some() {
            assert_eq!(cluster.status("app/a").updated, 0);
            control(&mut cluster, RolloutAction::Promote).unwrap();
            cluster.settle_over_time();
        }
        assert_eq!((reached(&cluster, 9000), owners(&cluster)), (only("public:2"), vec!["app/b".to_owned()]));
        assert_eq!(outcomes(&cluster), [Succeeded; 2]);
    }
}

#[test]
fn a_port_can_move_to_a_service_that_depends_on_its_former_owner() {
    let mut cluster = deployed(1, stack("app", [("a", public("public:1", 9000))]));
    let proxy =
        public("public:2", 9000).with(|spec| _ = spec.depends_on.insert("a".parse().unwrap(), Dependency::default()));
    cluster.deploy(stack("app", [("a", service("secret:2")), ("b", proxy)]));
    cluster.settle_over_time();
    assert_eq!((reached(&cluster, 9000), outcomes(&cluster)), (only("public:2"), vec![Succeeded; 2]));
}

#[test]
fn tasks_outlive_a_change_of_the_mode_or_of_global_constraints_until_the_new_ones_are_proven() {
    let on = |image: &str, host: &str| service(image).global().only_where("node.hostname", host).start_first();
    let everywhere = |image: &str| service(image).global().start_first();
    let replicated = |image: &str| service(image).start_first();
    for (old, new) in [
        (on("web:1", "node-1"), on("web:2", "node-2")),
        (replicated("web:1"), everywhere("web:2")),
        (everywhere("web:1"), replicated("web:2")),
    ] {
        let mut cluster = deployed(2, stack("app", [("web", old)]));
        let before = cluster.active("app/web");
        let has_old = |cluster: &Cluster| before.iter().all(|task| cluster.active("app/web").contains(task));
        cluster.deploy(migrated(stack("app", [("web", new)])));
        let mut failed = cluster.clone();
        end_migration(&mut failed, Phase::Failed);
        assert_eq!(failed.active("app/web"), before);
        assert!(failed.ready("app/web") > 0);

        cluster.settle_over_time();
        cluster.report_phase(cluster.active("app/migrate")[0].id, Phase::Complete, "");
        let mut crashed = cluster.clone();
        end_newest(&mut crashed, "app/web", Phase::Failed);
        crashed.settle_over_time();
        assert!(has_old(&crashed));
        control(&mut crashed, RolloutAction::Abort).unwrap();
        crashed.settle_over_time();
        assert_eq!(crashed.active("app/web"), before);

        cluster.settle_over_time();
        assert!(cluster.all_run_image("app/web", "web:2") && outcomes(&cluster) == [Succeeded; 2]);
    }
}

#[test]
fn the_old_version_of_a_single_writer_never_becomes_global() {
    let version = |web: Service| {
        let mut spec = stack("app", [("web", web.on_failure(FailureAction::Rollback))]);
        spec.volumes.insert("x".to_owned(), VolumeSpec::default());
        spec
    };
    for migration in [Phase::Failed, Phase::Complete] {
        let mut cluster = deployed(3, version(mounting("web:1", &["x"])));
        let home = cluster.active("app/web")[0].node;
        cluster.deploy(migrated(version(mounting("web:2", &["x"]).global())));
        cluster.settle_over_time();
        cluster.report_phase(cluster.active("app/migrate")[0].id, migration, "");
        if migration == Phase::Complete {
            end_newest(&mut cluster, "app/web", Phase::Failed);
        }
        cluster.settle_over_time();
        let nodes: Vec<_> = cluster.active("app/web").iter().map(|task| task.node).collect();
        assert!(cluster.all_run_image("app/web", "web:1") && nodes == [home], "{migration:?}: {nodes:?}");
    }
}

#[test]
fn a_chain_or_a_cycle_of_handovers_waits_for_its_last_member() {
    for is_cycle in [false, true] {
        let last = if is_cycle { public("c:1", 9002) } else { service("c:1") };
        let mut cluster =
            deployed(2, stack("app", [("a", public("a:1", 9000)), ("b", public("b:1", 9001)), ("c", last)]));
        let mut spec = migrated(stack("app", [("c", public("c:2", 9001))]));
        let first = if is_cycle { public("a:2", 9002) } else { service("a:2") };
        spec.services.extend(stack("app", [("a", first), ("b", public("b:2", 9000))]).services);
        cluster.deploy(spec);
        let mut failed = cluster.clone();
        end_migration(&mut failed, Phase::Failed);
        // Neither a stop nor a start ends the wait.
        for stopped in [true, false] {
            assert!(held_back(&failed.state, &key("app/a")).is_some());
            failed.must(Command::SetStopped { services: [key("app/a")].into(), stopped, temporary: false });
            failed.settle_over_time();
        }
        assert_eq!(
            [9000, 9001].map(|port| reached(&failed, port)[0].clone()),
            ["a:1", "b:1"].map(|image| only(image)[0].clone())
        );
        end_migration(&mut cluster, Phase::Complete);
        assert_eq!((reached(&cluster, 9000), outcomes(&cluster)), (only("b:2"), vec![Succeeded; 2]));
    }
}

#[test]
fn old_tasks_yield_only_to_a_task_that_could_use_their_place() {
    let (on, old) =
        (|one: Service, host| one.only_where("node.hostname", host), || public("public:1", 9000).reserve_memory(1024));
    let mut cluster = deployed(2, stack("app", [("a", old())]));
    cluster.deploy(stack("app", [("a", service("secret:2")), ("b", on(public("public:2", 9000), "none"))]));
    cluster.settle_over_time();
    assert_eq!(reached(&cluster, 9000), only("public:1"));

    let mut cluster = deployed(2, stack("app", [("a", on(public("public:1", 9000), "node-1"))]));
    let apart =
        on(public("public:2", 9000), "node-1").with(|spec| spec.placement.anti_affinity.extend([key("app/a").service]));
    cluster.deploy(stack("app", [("a", on(service("secret:2"), "node-2")), ("b", apart)]));
    cluster.settle_over_time();
    assert_eq!((reached(&cluster, 9000), outcomes(&cluster)), (only("public:2"), vec![Succeeded; 2]));
}

#[test]
fn checks_never_follow_a_path_that_a_login_takes_from_its_site() {
    let file = |image, paths: &[&str]| {
        let mut root = IngressRoute::new("a.test", 80);
        root.options.forward_auth = Some(ForwardAuth { service: "login".to_owned(), ..ForwardAuth::default() });
        let routes =
            paths.iter().map(|path| IngressRoute { path: (*path).to_owned(), ..IngressRoute::new("a.test", 81) });
        let login = service(image).start_first().with(|spec| spec.ingress = routes.collect());
        stack("app", [("web", service("web").with(|spec| spec.ingress = vec![root])), ("login", login)])
    };
    for paths in [&["/ping", "/oauth2"][..], &["/ping"]] {
        let mut cluster = deployed(1, file("login:1", &["/oauth2"]));
        cluster.deploy(file("login:2", paths));
        cluster.decide();
        let routes = document(&cluster.state).routes;
        assert_eq!(routes.iter().find(|served| served.route.path == "/ping").unwrap().service, key("app/web"));
        for served in routes.iter().filter(|served| served.service == key("app/web")) {
            let login = &routes[served.authenticator.unwrap()];
            assert_eq!((&login.service, login.route.port, login.excluded.len()), (&key("app/login"), Some(81), 0));
        }
    }
}

#[test]
fn a_login_that_is_renamed_with_its_path_answers_until_its_successor_can() {
    let file = |name: &str| {
        let mut root = IngressRoute::new("a.test", 80);
        root.options.forward_auth = Some(ForwardAuth { service: name.to_owned(), ..ForwardAuth::default() });
        let route = IngressRoute { path: format!("/{name}"), ..IngressRoute::new("a.test", 81) };
        let login = service("login").start_first().with(|spec| spec.ingress = vec![route]);
        stack("app", [("web", service("web").with(|spec| spec.ingress = vec![root])), (name, login)])
    };
    let login = |cluster: &Cluster| {
        let document = document(&cluster.state);
        let login = &document.routes[document.serving("a.test", "/").unwrap().authenticator.unwrap()];
        (login.service.to_string(), login.route.port, login.excluded.len())
    };
    let mut cluster = deployed(1, file("login"));
    cluster.deploy(file("sso"));
    cluster.decide();
    assert_eq!(login(&cluster), ("app/login".to_owned(), Some(81), 0));
    let mut failed = cluster.clone();
    end_newest(&mut failed, "app/sso", Phase::Failed);
    assert_eq!(login(&failed), ("app/login".to_owned(), Some(81), 0));
    cluster.settle_over_time();
    assert_eq!(login(&cluster), ("app/sso".to_owned(), Some(81), 0));
}
