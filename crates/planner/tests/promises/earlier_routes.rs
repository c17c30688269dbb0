//! Each task gets its requests as the routes of its own version had them.

use std::collections::BTreeSet;

use stack_impact::ingress::document;
use stack_model::ingress::{ForwardAuth, IngressRoute, Replacement, RouteProtocol};
use stack_model::release::RolloutAction;
use stack_model::spec::{FailureAction, RestartCondition};
use stack_model::{Availability, Phase};
use stack_planner::Command;
use stack_planner::ingress::IngressChange;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{Service, key, service, stack};

use crate::releases::{control, deployed, end_newest};

fn route(path: &str, port: u16, protocol: RouteProtocol) -> IngressRoute {
    let mut route =
        IngressRoute { path: path.to_owned(), strip_path: path != "/", ..IngressRoute::new("a.test", port) };
    route.options.protocol = protocol;
    route
}

fn version(tag: &str, routes: &[IngressRoute]) -> Service {
    service(tag).command(&[tag]).replicas(2).start_first().with(|spec| spec.ingress = routes.to_vec())
}

/// For the ready tasks that get an address: their version, port, protocol and stripped prefix.
fn backends(cluster: &Cluster, host: &str, path: &str) -> Vec<String> {
    let document = document(&cluster.state);
    let served = document.serving(host, path).unwrap();
    let tasks = cluster.state.tasks_of(&served.service).filter(|task| task.is_active() && task.status.ready);
    let described = tasks.filter(|task| !served.excluded.contains(&task.id)).map(|task| {
        let older = served.older.iter().find(|older| older.tasks.contains(&task.id)).map(|older| &older.route);
        let route = older.unwrap_or(&served.route);
        let prefix = served.prefix.as_ref().filter(|_| older.is_none()).unwrap_or(&route.path);
        let (tag, port) =
            (task.spec.container.command.iter().flatten().next().unwrap(), served.port_of(task.id).unwrap());
        format!("{tag} {port} {} {prefix}", route.options.protocol.as_str())
    });
    Vec::from_iter(described.collect::<BTreeSet<_>>())
}

#[test]
fn the_working_version_keeps_its_routes_through_any_two_failed_releases() {
    let (root, api) = (route("/", 80, RouteProtocol::Http), route("/api", 90, RouteProtocol::Http));
    let changes = [
        vec![("web", vec![root.clone(), api.clone()])],
        vec![("web", vec![route("/", 81, RouteProtocol::H2c)])],
        vec![("web", vec![route("/", 82, RouteProtocol::Http), route("/api", 80, RouteProtocol::Https)])],
        vec![("web", vec![root.clone(), api.clone(), route("/api/v2", 91, RouteProtocol::H2)])],
        vec![("web", vec![root.clone(), api.clone()]), ("other", vec![route("/api/v2", 92, RouteProtocol::H2c)])],
        vec![("web", vec![root.clone()]), ("other", vec![route("/api", 93, RouteProtocol::Http)])],
    ];
    let mut wrong = Vec::new();
    for pair in (0..changes.len()).flat_map(|first| (0..changes.len()).map(move |second| [first, second])) {
        let mut cluster = deployed(2, stack("app", [("web", version("good", &[root.clone(), api.clone()]))]));
        for (tag, index) in ["bad", "worse"].into_iter().zip(pair) {
            let mut spec = stack("app", [("web", service("web"))]);
            for (name, routes) in &changes[index] {
                spec.services.extend(
                    stack("app", [(*name, version(tag, routes).replicas(if *name == "web" { 2 } else { 1 }))]).services,
                );
            }
            cluster.deploy(spec);
            end_newest(&mut cluster, if changes[index].len() == 1 { "app/web" } else { "app/other" }, Phase::Failed);
            let found = ["/", "/api", "/api/v2"].map(|path| backends(&cluster, "a.test", path).join(", "));
            if found != ["good 80 http /", "good 90 http /api", "good 90 http /api"] {
                wrong.push(format!("{pair:?} {tag}: {found:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_canary_of_another_protocol_shares_the_requests_with_healed_tasks() {
    let mut cluster = deployed(2, stack("app", [("web", version("old", &[route("/", 80, RouteProtocol::Http)]))]));
    let encrypted = route("/", 80, RouteProtocol::Https);
    let routes = [IngressRoute { host: "new.test".to_owned(), ..encrypted.clone() }, encrypted];
    cluster.deploy(stack("app", [("web", version("new", &routes).with(|spec| spec.canary = Some(1)))]));
    cluster.settle_over_time();
    cluster.set_availability(1, Availability::Drain);
    cluster.settle_over_time();
    for host in ["a.test", "new.test"] {
        assert_eq!(backends(&cluster, host, "/"), ["new 80 https /", "old 80 http /"]);
    }
}

#[test]
fn a_merged_path_and_a_redirected_name_stay_with_their_service_until_the_new_one_works() {
    let (root, api) = ([route("/", 80, RouteProtocol::Http)], [route("/api", 90, RouteProtocol::Http)]);
    let redirect = IngressRoute { port: None, redirect: Some("https://b.test".to_owned()), ..root[0].clone() };
    for (name, routes) in [("web", root.to_vec()), ("site", vec![redirect, IngressRoute::new("b.test", 80)])] {
        let mut cluster = deployed(2, stack("app", [("web", version("web", &root)), ("api", version("api", &api))]));
        cluster.deploy(stack("app", [(name, version("bad", &routes).replicas(1))]));
        end_newest(&mut cluster, &format!("app/{name}"), Phase::Failed);
        assert_eq!(
            ["/", "/api"].map(|path| backends(&cluster, "a.test", path)),
            [["web 80 http /"], ["api 90 http /api"]]
        );
        cluster.deploy(stack("app", [(name, version("good", &routes))]));
        cluster.settle_over_time();
        assert_eq!(Vec::from_iter(document(&cluster.state).routes.into_iter().map(|served| served.route)), routes);
        assert_eq!(cluster.state.services.len(), 1);
    }
}

#[test]
fn a_swap_of_routes_keeps_the_old_tasks_for_the_side_that_fails() {
    for replicas in [1, 2] {
        let side = |tag, host| version(tag, &[IngressRoute::new(host, 80)]).replicas(replicas);
        let swapped = |tag| stack("app", [("a", side("new", "b.test")), ("b", side(tag, "a.test"))]);
        let mut cluster = deployed(2, stack("app", [("a", side("old", "a.test")), ("b", side("other", "b.test"))]));
        cluster.deploy(swapped("bad"));
        cluster.decide();
        let first = cluster.active("app/a").into_iter().max_by_key(|task| task.revision).unwrap();
        cluster.say(first.id, |status| (status.phase, status.ready) = (Phase::Running, true));
        end_newest(&mut cluster, "app/b", Phase::Failed);
        cluster.settle_over_time();
        assert_eq!(
            ["a.test", "b.test"].map(|host| backends(&cluster, host, "/")),
            [["old 80 http /"], ["new 80 http /"]]
        );
        cluster.deploy(swapped("good"));
        cluster.settle_over_time();
        assert_eq!(backends(&cluster, "a.test", "/"), ["good 80 http /"]);
        assert!(cluster.all_run_image("app/a", "new"));
    }
}

#[test]
fn a_failed_move_keeps_its_route_through_restarts_and_stops() {
    let routes = [route("/", 80, RouteProtocol::Http)];
    let restart = Command::Restart { services: [key("app/a")].into(), before: None };
    let set = |name, stopped| Command::SetStopped { services: [key(name)].into(), stopped, temporary: false };
    for (tag, commands) in [
        ("old", vec![restart.clone(), restart]),
        ("old", vec![set("app/a", true), set("app/a", false)]),
        ("next", vec![set("app/a", true), set("app/a", false)]),
        ("next", vec![set("app/b", true)]),
    ] {
        let mut cluster = deployed(2, stack("app", [("a", version("old", &routes))]));
        let broken = version("bad", &routes).replicas(1).with(|spec| spec.restart.condition = RestartCondition::None);
        cluster.deploy(stack("app", [("a", version(tag, &[])), ("b", broken)]));
        end_newest(&mut cluster, "app/b", Phase::Failed);
        for command in &commands {
            cluster.must(command.clone());
            cluster.settle_over_time();
        }
        assert_eq!(backends(&cluster, "a.test", "/"), ["old 80 http /"], "{tag}: {commands:?}");
        cluster.must(set("app/b", false));
        cluster.deploy(stack("app", [("a", version(tag, &[])), ("b", version("good", &routes))]));
        cluster.settle_over_time();
        assert_eq!(backends(&cluster, "a.test", "/"), ["good 80 http /"]);
    }
}

#[test]
fn a_renamed_path_stays_with_its_service_until_the_new_version_serves() {
    let with_api = |tag, path, canary| {
        let api = version(tag, &[route(path, 90, RouteProtocol::Http)]).with(|spec| spec.canary = canary);
        stack("app", [("web", version("web", &[route("/", 80, RouteProtocol::Http)])), ("api", api)])
    };
    let reached = |cluster: &Cluster| ["/api", "/v2"].map(|path| backends(cluster, "a.test", path).join(", "));
    for canary in [None, Some(1)] {
        let mut cluster = deployed(2, with_api("old", "/api", canary));
        let before = reached(&cluster);
        cluster.deploy(with_api("bad", "/v2", canary));
        end_newest(&mut cluster, "app/api", Phase::Failed);
        assert_eq!(reached(&cluster), before);
        let mut aborted = cluster.clone();
        control(&mut aborted, RolloutAction::Abort).unwrap();
        assert_eq!(reached(&aborted), before);

        cluster.deploy(with_api("new", "/v2", canary));
        cluster.settle_over_time();
        if canary.is_some() {
            assert_eq!(reached(&cluster), before);
            control(&mut cluster, RolloutAction::Promote).unwrap();
            cluster.settle_over_time();
        }
        assert_eq!(reached(&cluster), ["web 80 http /", "new 90 http /v2"]);
        assert!(cluster.all_run_image("app/api", "new"));
    }
}

#[test]
fn a_name_returns_with_its_maintenance_only_to_its_own_stack() {
    let site = |name, host| stack(name, [("web", version("web", &[IngressRoute::new(host, 80)]))]);
    for (name, pages) in [("app", 1), ("other", 0)] {
        let mut cluster = deployed(1, site("app", "a.test"));
        let change = IngressChange::Maintenance { host: "a.test".to_owned(), page: Some("closed".to_owned()) };
        cluster.must(Command::ChangeIngress { change });
        cluster.deploy(site("app", "b.test"));
        cluster.settle_over_time();
        cluster.deploy(site(name, "a.test"));
        assert_eq!(document(&cluster.state).maintenance.len(), pages);
    }
}

fn redirect(from: &str, to: &str) -> IngressRoute {
    IngressRoute { port: None, redirect: Some(format!("https://{to}")), ..IngressRoute::new(from, 80) }
}

#[test]
fn an_automatic_rollback_returns_a_moved_route() {
    let [a, b] = ["a.test", "b.test"].map(|host| [IngressRoute::new(host, 80)]);
    for (left, taken) in [(vec![], &a), (vec![redirect("a.test", "b.test")], &b)] {
        let mut cluster = deployed(2, stack("app", [("a", version("old", &a)), ("b", version("other", &[]))]));
        let taker = version("bad", taken).on_failure(FailureAction::Rollback);
        cluster.deploy(stack("app", [("a", version("old", &left)), ("b", taker)]));
        end_newest(&mut cluster, "app/b", Phase::Failed);
        cluster.settle_over_time();
        assert_eq!(backends(&cluster, "a.test", "/"), ["old 80 http /"]);
    }
}

#[test]
fn a_name_that_was_a_redirect_leads_to_the_tasks_of_its_target_until_new_ones_work() {
    let (old, redirecting) = (version("old", &[IngressRoute::new("a.test", 80)]), [redirect("b.test", "a.test")]);
    let swapped = [redirect("a.test", "b.test"), IngressRoute::new("b.test", 80)];
    for name in ["web", "site"] {
        let mut cluster = deployed(2, stack("app", [("web", old.clone()), ("other", version("other", &redirecting))]));
        let release =
            |tag| stack("app", [(name, version(tag, &swapped).replicas(1)), ("other", version("other", &[]))]);
        cluster.deploy(release("bad"));
        end_newest(&mut cluster, &format!("app/{name}"), Phase::Failed);
        assert_eq!(backends(&cluster, "b.test", "/"), ["old 80 http /"], "{name}");
        cluster.deploy(release("good"));
        cluster.settle_over_time();
        assert_eq!(backends(&cluster, "b.test", "/"), ["good 80 http /"], "{name}");
    }
}

#[test]
fn a_service_that_is_stopped_before_its_first_ready_task_takes_no_route() {
    let routes = [route("/", 80, RouteProtocol::Http)];
    let stop = Command::SetStopped { services: [key("app/b")].into(), stopped: true, temporary: false };
    for command in [stop, Command::Scale { replicas: [(key("app/b"), 0)].into() }] {
        for tag in ["old", "next"] {
            let mut cluster = deployed(2, stack("app", [("a", version("old", &routes))]));
            cluster.deploy(stack("app", [("a", version(tag, &[])), ("b", version("slow", &routes))]));
            cluster.decide();
            cluster.must(command.clone());
            cluster.settle_over_time();
            assert_eq!(backends(&cluster, "a.test", "/"), ["old 80 http /"], "{tag}: {command:?}");
        }
    }
}

#[test]
fn a_name_keeps_the_maintenance_of_the_wildcard_that_it_leaves() {
    let routes = ["*.a.test", "x.a.test", "b.test"].map(|host| IngressRoute::new(host, 80));
    let mut cluster = deployed(1, stack("app", [("web", version("web", &routes[..1]))]));
    let set = |host: &str, page: Option<&str>| Command::ChangeIngress {
        change: IngressChange::Maintenance { host: host.to_owned(), page: page.map(str::to_owned) },
    };
    let closed = |cluster: &Cluster| Vec::from_iter(document(&cluster.state).maintenance.into_keys());
    cluster.must(set("*.a.test", Some("closed")));
    cluster.deploy(stack("app", [("web", version("web", &routes))]));
    cluster.deploy(stack("other", [("web", version("web", &[IngressRoute::new("y.a.test", 80)]))]));
    assert_eq!(closed(&cluster), ["*.a.test", "x.a.test"]);
    cluster.must(set("x.a.test", None));
    assert_eq!(closed(&cluster), ["*.a.test"]);
}

#[test]
fn a_name_that_falls_to_a_wildcard_keeps_each_path_until_its_new_service_works() {
    let at = |host, path: &str| IngressRoute { path: path.to_owned(), ..IngressRoute::new(host, 80) };
    let side = |tag, host, path| version(tag, &[at(host, path)]).replicas(1);
    let reached = |cluster: &Cluster| ["/", "/api"].map(|path| backends(cluster, "a.test", path).join(", "));
    for is_renamed in [true, false] {
        let old = stack("app", [("web", side("old", "a.test", "/")), ("api", side("api", "a.test", "/api"))]);
        let release = |tag| {
            let mut spec = stack("app", [("site", side(tag, "*.test", "/")), ("api", side("api", "*.test", "/api"))]);
            let stays = stack("app", [("web", version("old", &[]).replicas(1))]).services.into_iter();
            spec.services.extend(stays.filter(|_| !is_renamed));
            spec
        };
        let mut cluster = deployed(2, old);
        cluster.deploy(release("bad"));
        end_newest(&mut cluster, "app/site", Phase::Failed);
        assert_eq!(reached(&cluster), ["old 80 http /", "api 80 http /api"]);
        cluster.refused(stack("other", [("web", side("other", "a.test", "/"))]));
        cluster.deploy(release("good"));
        cluster.settle_over_time();
        assert_eq!(reached(&cluster), ["good 80 http /", "api 80 http /api"]);
        assert!(document(&cluster.state).routes.iter().all(|served| served.route.host == "*.test"));
    }
}

#[test]
fn the_new_target_of_a_redirect_leads_to_the_old_tasks_on_their_port() {
    let routes = [redirect("a.test", "b.test"), IngressRoute::new("b.test", 81)];
    for name in ["web", "site"] {
        let release = |tag| match name {
            "web" => stack("app", [("web", version(tag, &routes))]),
            _ => {
                stack("app", [("web", version("old", &routes[..1])), ("site", version(tag, &routes[1..]).replicas(1))])
            }
        };
        let mut cluster = deployed(2, stack("app", [("web", version("old", &[IngressRoute::new("a.test", 80)]))]));
        cluster.deploy(release("bad"));
        end_newest(&mut cluster, &format!("app/{name}"), Phase::Failed);
        assert_eq!(backends(&cluster, "b.test", "/"), ["old 80 http /"], "{name}");
        cluster.deploy(release("good"));
        cluster.settle_over_time();
        assert_eq!(backends(&cluster, "b.test", "/"), ["good 81 http /"], "{name}");
    }
}

#[test]
fn a_renamed_authentication_service_answers_until_its_successor_works() {
    let with_login = |name: &str, tag| {
        let mut protected = IngressRoute::new("a.test", 80);
        protected.options.forward_auth = Some(ForwardAuth { service: name.to_owned(), ..ForwardAuth::default() });
        let login = version(tag, &[IngressRoute::new(&format!("{name}.test"), 80)]).replicas(1);
        stack("app", [("web", version("web", &[protected])), (name, login)])
    };
    let asked = |cluster: &Cluster| {
        let document = document(&cluster.state);
        let login = &document.routes[document.serving("a.test", "/").unwrap().authenticator.unwrap()];
        backends(cluster, &login.route.host, "/")
    };
    let mut cluster = deployed(2, with_login("login", "old"));
    cluster.deploy(with_login("sso", "bad"));
    end_newest(&mut cluster, "app/sso", Phase::Failed);
    assert_eq!(asked(&cluster), ["old 80 http /"]);
    let mut aborted = cluster.clone();
    control(&mut aborted, RolloutAction::Abort).unwrap();
    assert_eq!(asked(&aborted), ["old 80 http /"]);
    cluster.deploy(with_login("sso", "good"));
    cluster.settle_over_time();
    assert_eq!(asked(&cluster), ["good 80 http /"]);
}

#[test]
fn the_redirect_of_another_stack_selects_no_port_of_old_tasks() {
    let routes =
        [("*.admin.test", 90), ("a.test", 80), ("b.test", 80)].map(|(host, port)| IngressRoute::new(host, port));
    let mut cluster = deployed(2, stack("other", [("web", version("other", &[redirect("x.admin.test", "b.test")]))]));
    cluster.deploy(stack("app", [("web", version("old", &routes[..2]))]));
    cluster.settle_over_time();
    cluster.deploy(stack("app", [("web", version("new", &routes))]));
    assert_eq!(backends(&cluster, "b.test", "/"), ["old 80 http /"]);
}

#[test]
fn a_redirect_within_a_site_waits_for_the_version_that_has_its_target() {
    let release = |name: &str, tag: &str| {
        let rule = |pattern: &str, to| Replacement { pattern: pattern.to_owned(), to, ..Replacement::default() };
        let mut route = IngressRoute::new("a.test", 80);
        route.options.redirects = vec![rule("^/help$", format!("https://{tag}.test")), rule("^/$", format!("/{tag}"))];
        stack("app", [(name, version(tag, &[route]).replicas(1))])
    };
    let targets = |cluster: &Cluster| {
        let rules = document(&cluster.state).serving("a.test", "/").unwrap().route.options.redirects.clone();
        Vec::from_iter(rules.into_iter().map(|rule| rule.to))
    };
    for names in [["web", "web"], ["web", "site"], ["site", "site"], ["site", "web"]] {
        let mut cluster = deployed(2, release("web", "old"));
        for (name, tag) in names.into_iter().zip(["bad", "worse"]) {
            cluster.deploy(release(name, tag));
            end_newest(&mut cluster, &format!("app/{name}"), Phase::Failed);
            assert_eq!(targets(&cluster), [&format!("https://{tag}.test"), "/old"], "{names:?}");
        }
        let mut aborted = cluster.clone();
        control(&mut aborted, RolloutAction::Abort).unwrap();
        assert_eq!(targets(&aborted), ["https://old.test", "/old"], "{names:?}");
        cluster.deploy(release(names[1], "good"));
        cluster.settle_over_time();
        assert_eq!(targets(&cluster), ["https://good.test", "/good"], "{names:?}");
    }
}
