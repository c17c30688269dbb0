//! Every change between HTTP, TCP and passthrough routes that moves a name to or from a wildcard.

use std::collections::BTreeSet;

use stack_impact::ingress::document;
use stack_model::StackSpec;
use stack_model::ingress::{
    Cors, ForwardAuth, IngressRoute, Replacement, RestoredRoutes, RouteProtocol, Tls, serving_route,
};
use stack_model::release::RolloutAction;
use stack_model::spec::RestartCondition;
use stack_planner::apply::recovery::recover_without_controllers;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

use crate::releases::{control, deployed};
use crate::route_changes::settle_with_broken;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Https,
    /// With a protected `/api` on another port.
    Paths,
    Tcp,
    Passthrough,
    /// With a route for plain HTTP.
    Proxy,
    Plain,
}

const KINDS: [Kind; 5] = [Kind::Https, Kind::Paths, Kind::Tcp, Kind::Passthrough, Kind::Proxy];

/// A service, its version, and a host name with its kind of routes.
type Site = (&'static str, u8, &'static str, Kind);

fn routes(host: &str, kind: Kind) -> Vec<IngressRoute> {
    let (https, mut tcp) = (IngressRoute::new(host, 80), IngressRoute::new(host, 80));
    tcp.options.protocol = RouteProtocol::Tcp;
    let passthrough = IngressRoute { tls: Tls::Passthrough, port: Some(443), ..tcp.clone() };
    let allow = vec!["192.0.2.0/24".parse().unwrap()];
    match kind {
        Kind::Https => vec![https],
        Kind::Paths => vec![https, IngressRoute { path: "/api".to_owned(), allow, ..IngressRoute::new(host, 81) }],
        Kind::Plain => vec![IngressRoute { tls: Tls::None, ..https }],
        Kind::Tcp => vec![tcp],
        Kind::Passthrough => vec![passthrough],
        Kind::Proxy => vec![passthrough, IngressRoute { tls: Tls::None, ..https }],
    }
}

fn spec(sites: &[Site]) -> StackSpec {
    let mut spec = stack("app", []);
    for (name, version, ..) in sites {
        let own = sites.iter().filter(|site| site.0 == *name).flat_map(|site| routes(site.2, site.3)).collect();
        let one = service(&format!("{name}:{version}")).start_first();
        let one = one.with(|spec| (spec.ingress, spec.restart.condition) = (own, RestartCondition::None));
        spec.services.extend(stack("app", [(*name, one)]).services);
    }
    spec
}

/// The tasks that an HTTPS request reaches, with the way in which they get it, and whether an access rule applies.
fn visit(cluster: &Cluster, path: &str) -> BTreeSet<(String, bool)> {
    let document = document(&cluster.state);
    let host = &document.serving("x.test", path).unwrap().route.host;
    let own = || document.routes.iter().filter(|served| served.route.host == *host);
    let http = serving_route(own().map(|served| &served.route), host, path)
        .filter(|_| own().all(|served| served.route.tls != Tls::None));
    let served = own().find(|served| served.route.is_tcp()).or_else(|| own().find(|one| Some(&one.route) == http));
    let Some(served) = served else { return BTreeSet::new() };
    let tasks = cluster.state.tasks_of(&served.service);
    let tasks = tasks.filter(|task| task.is_active() && task.status.ready && !served.excluded.contains(&task.id));
    let way = (served.route.options.protocol, served.route.tls.is_terminated());
    let texts =
        tasks.map(|task| format!("{} {:?} {way:?}", task.spec.container.image.reference, served.port_of(task.id)));
    texts.map(|text| (text, !served.route.allow.is_empty())).collect()
}

fn check(old: &[Site], new: &[Site]) -> Result<(), String> {
    let (before, after) = (deployed(1, spec(old)), deployed(1, spec(new)));
    let mut starting = before.clone();
    starting.deploy(spec(new));
    starting.decide();
    let [mut failed, mut ready, mut finished] = [(); 3].map(|()| starting.clone());
    ready.follow_assignments();
    settle_with_broken(&mut failed, new[0].0);
    let mut aborting = failed.clone();
    let is_aborted = control(&mut aborting, RolloutAction::Abort).is_ok();
    let mut aborted = aborting.clone();
    [&mut aborted, &mut finished].into_iter().for_each(Cluster::settle_over_time);
    if document(&finished.state).routes != document(&after.state).routes {
        return Err("the release does not end at its routes".to_owned());
    }
    for path in ["/", "/api"] {
        let ends = [&before, &after].map(|cluster| visit(cluster, path));
        if is_aborted && visit(&aborted, path) != ends[0] {
            return Err(format!("{path} does not return to {:?}", ends[0]));
        }
        for (moment, cluster) in
            [("starting", &starting), ("ready", &ready), ("failed", &failed), ("aborting", &aborting)]
        {
            let seen = visit(cluster, path);
            let is_right = |one: &(String, bool)| ends.iter().flatten().any(|end| end.0 == one.0 && one.1 >= end.1);
            if seen.is_empty() || !seen.iter().all(is_right) {
                return Err(format!("{moment}, {path} gives {seen:?} between {ends:?}"));
            }
        }
    }
    Ok(())
}

#[test]
fn a_name_reaches_each_task_in_the_way_of_its_version() {
    let mut failures = Vec::new();
    for (wide, exact) in KINDS.into_iter().flat_map(|one| KINDS.map(|other| (one, other))) {
        // The controller rejects that while tasks are replaced.
        if exact == Kind::Proxy && matches!(wide, Kind::Https | Kind::Paths) {
            continue;
        }
        let wildcard = |name, version| (name, version, "*.test", wide);
        let name = |name, version| (name, version, "x.test", exact);
        let changes: [(&[Site], &[Site]); 8] = [
            (&[wildcard("a", 1)], &[name("a", 2)]),
            (&[wildcard("a", 1)], &[name("b", 1)]),
            (&[wildcard("a", 1)], &[name("a", 2), wildcard("a", 2)]),
            (&[wildcard("a", 1)], &[name("b", 1), wildcard("a", 1)]),
            (&[name("a", 1)], &[wildcard("a", 2)]),
            (&[name("a", 1)], &[wildcard("b", 1)]),
            (&[name("a", 1), wildcard("a", 1)], &[wildcard("a", 2)]),
            (&[name("b", 1), wildcard("a", 1)], &[wildcard("a", 2)]),
        ];
        for (old, new) in changes {
            failures.extend(check(old, new).err().map(|error| format!("{old:?} to {new:?}: {error}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// A service with both routes of [`Kind::Proxy`], in either order.
fn pair(version: u8, is_reversed: bool, edit: impl Fn(&mut Vec<IngressRoute>)) -> StackSpec {
    let mut spec = spec(&[("a", version, "x.test", Kind::Proxy)]);
    for service in spec.services.values_mut() {
        edit(&mut service.ingress);
        service.ingress.rotate_left(usize::from(is_reversed));
    }
    spec
}

#[test]
fn a_plain_path_beside_passthrough_keeps_its_rule_for_old_tasks() {
    let protected = IngressRoute { tls: Tls::None, ..routes("x.test", Kind::Paths).remove(1) };
    for is_reversed in [false, true] {
        let mut cluster = deployed(1, pair(1, is_reversed, |routes| routes.push(protected.clone())));
        cluster.deploy(pair(2, is_reversed, |_| ()));
        let route = document(&cluster.state).serving("x.test", "/api").unwrap().route.clone();
        assert!(!route.is_tcp() && route.allow == protected.allow, "{route:?}");
    }
}

#[test]
fn a_restore_compares_both_routes_of_a_name() {
    for (is_reversed, index) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let mut cluster = deployed(1, pair(1, is_reversed, |_| ()));
        let mut backup = document(&cluster.state);
        cluster.deploy(pair(1, is_reversed, |routes| routes[index].allow = vec!["192.0.2.0/24".parse().unwrap()]));
        backup.restored = Some(RestoredRoutes { since: u64::MAX, ..RestoredRoutes::default() });
        backup.keep_protection(&document(&cluster.state));
        assert_eq!(backup.restored.unwrap().closed.len(), 1, "{is_reversed} {index}");
    }
}

fn with_wildcard(host: &'static str, kind: Kind) -> Cluster {
    deployed(1, StackSpec { name: "old".parse().unwrap(), ..spec(&[("proxy", 1, host, kind)]) })
}

fn server(cluster: &Cluster, host: &str) -> String {
    document(&cluster.state).serving(host, "/").unwrap().service.to_string()
}

#[test]
fn a_site_moves_with_its_login_and_then_serves_its_new_names_itself() {
    let mut sites = spec(
        &[("a", "x.test"), ("b", "other.test"), ("login", "login.test")]
            .map(|(name, host)| (name, 1, host, Kind::Https)),
    );
    let auth = ForwardAuth { service: "login".to_owned(), ..ForwardAuth::default() };
    sites.services.values_mut().next().unwrap().ingress[0].options.forward_auth = Some(auth);
    for (broken, servers) in [("login", ["old/proxy", "app/b"]), ("b", ["app/a", "old/proxy"])] {
        let mut cluster = with_wildcard("*", Kind::Proxy);
        cluster.deploy(sites.clone());
        settle_with_broken(&mut cluster, broken);
        assert_eq!(["x.test", "other.test"].map(|host| server(&cluster, host)), servers,);
        let routes = document(&cluster.state).routes;
        let logins = routes.iter().filter_map(|served| served.authenticator);
        assert!(logins.map(|index| &routes[index].route.host).eq((broken == "b").then_some("login.test")));
        cluster.deploy(spec(&[("a", 1, "x.test", Kind::Https)]));
        cluster.settle_over_time();
        cluster.deploy(spec(&[("a", 2, "y.test", Kind::Https), ("a", 2, "z.test", Kind::Passthrough)]));
        assert_eq!(["y.test", "z.test"].map(|host| server(&cluster, host)), ["app/a", "old/proxy"]);
    }
}

#[test]
fn a_site_stays_with_the_wildcard_of_another_stack_until_it_can_be_served() {
    let kinds = || KINDS.into_iter().chain([Kind::Plain]);
    let wildcards = kinds().map(|kind| ("*.test", kind)).chain([("*", Kind::Proxy), ("*", Kind::Plain)]);
    for (wildcard, kind) in wildcards.flat_map(|wildcard| kinds().map(move |kind| (wildcard, kind))) {
        let mut cluster = with_wildcard(wildcard.0, wildcard.1);
        let before = document(&cluster.state).routes;
        for version in [1, 2] {
            cluster.deploy(spec(&[("a", version, "x.test", kind)]));
            assert_eq!(document(&cluster.state).routes, before, "{wildcard:?} {kind:?}");
            settle_with_broken(&mut cluster, "a");
            assert_eq!(document(&cluster.state).routes, before, "{wildcard:?} {kind:?}");
        }
        let good = spec(&[("a", 3, "x.test", kind)]);
        cluster.deploy(good.clone());
        cluster.settle_over_time();
        let after = [document(&deployed(1, good).state).routes, before].concat();
        assert_eq!(document(&cluster.state).routes, after, "{wildcard:?} {kind:?}");
    }
}

#[test]
fn a_further_site_of_a_service_stays_with_the_wildcard_until_the_new_tasks_work() {
    let both = |version| spec(&[("a", version, "x.test", Kind::Https), ("a", version, "y.test", Kind::Https)]);
    let servers = |cluster: &Cluster| ["x.test", "y.test"].map(|host| server(cluster, host));
    let mut cluster = with_wildcard("*", Kind::Proxy);
    cluster.deploy(spec(&[("a", 1, "x.test", Kind::Https)]));
    cluster.settle_over_time();
    let mut unchanged = cluster.clone();
    unchanged.deploy(both(1));
    assert_eq!(servers(&unchanged), ["app/a"; 2]);
    cluster.deploy(both(2));
    settle_with_broken(&mut cluster, "a");
    assert_eq!(servers(&cluster), ["app/a", "old/proxy"]);
    cluster.deploy(both(3));
    cluster.settle_over_time();
    assert_eq!(servers(&cluster), ["app/a"; 2]);
}

#[test]
fn a_site_that_cannot_be_served_does_not_fall_to_a_new_wildcard_of_its_own_stack() {
    let mut cluster = with_wildcard("*", Kind::Proxy);
    cluster.deploy(spec(&[("a", 1, "x.test", Kind::Paths), ("b", 1, "*.test", Kind::Https)]));
    assert_eq!(server(&cluster, "x.test"), "old/proxy");
    settle_with_broken(&mut cluster, "a");
    assert_eq!(server(&cluster, "x.test"), "app/a");
}

#[test]
fn a_site_stays_with_a_plain_wildcard_until_it_has_a_certificate() {
    let mut cluster = with_wildcard("*", Kind::Plain);
    cluster.deploy(spec(&[("a", 1, "x.test", Kind::Https)]));
    cluster.settle_over_time();
    let server = |cluster: &Cluster| {
        let mut document = document(&cluster.state);
        stack_impact::substitutes::fill(&cluster.state, &mut document, cluster.state.time, |_| None);
        document.serving("x.test", "/").unwrap().service.to_string()
    };
    assert_eq!(server(&cluster), "old/proxy");
    crate::ingress::issue(&mut cluster, "x.test");
    assert_eq!(server(&cluster), "app/a");
}

#[test]
fn every_host_learns_which_protected_names_the_old_proxy_keeps_until_their_certificate() {
    let filled = |cluster: &Cluster| {
        let mut document = document(&cluster.state);
        stack_impact::substitutes::fill(&cluster.state, &mut document, cluster.now, |_| None);
        document
    };
    let mut cluster = with_wildcard("*", Kind::Proxy);
    for version in [1, 2] {
        cluster.deploy(spec(&[("a", version, "x.test", Kind::Paths)]));
        cluster.settle_over_time();
        assert_eq!(filled(&cluster).passed_names, ["x.test"]);
        assert_eq!(stack_impact::substitutes::withheld_names(&cluster.state, cluster.now, |_| None)["x.test"], "*");
    }
    let (mut backup, mut later) = (filled(&cluster), document(&cluster.state));
    later.certificates.insert("x.test".to_owned(), stack_model::Content(Vec::new()));
    backup.restored = Some(RestoredRoutes { since: u64::MAX, ..RestoredRoutes::default() });
    backup.keep_protection(&later);
    assert!(backup.restored.unwrap().closed.keys().map(ToString::to_string).eq(["app"]));
}

#[test]
fn a_wildcard_does_not_lead_to_the_port_of_another_kind_of_route() {
    let mut cluster = deployed(1, spec(&[("a", 1, "x.test", Kind::Tcp)]));
    let task = cluster.active("app/a")[0].id;
    cluster.deploy(spec(&[("a", 2, "*.test", Kind::Passthrough)]));
    assert_eq!(document(&cluster.state).serving("y.test", "/").unwrap().port_of(task), Some(443));
}

#[test]
fn a_site_without_replicas_stays_with_the_wildcard_also_through_a_restore() {
    let (mut cluster, mut site) = (with_wildcard("*", Kind::Proxy), spec(&[("a", 1, "x.test", Kind::Https)]));
    site.services.values_mut().for_each(|one| one.mode = service("a").replicas(0).spec().mode);
    cluster.deploy(site.clone());
    cluster.settle_over_time();
    let now = cluster.state.time;
    recover_without_controllers(&mut cluster.state, now, Some((node(1), 9)));
    cluster.deploy(site);
    assert_eq!(server(&cluster, "x.test"), "old/proxy");
}

#[test]
fn a_name_that_left_a_wildcard_after_the_backup_is_closed_for_its_own_stack() {
    let mut cluster = with_wildcard("*.test", Kind::Https);
    let mut backup = document(&cluster.state);
    cluster.deploy(spec(&[("a", 1, "x.test", Kind::Paths)]));
    cluster.settle_over_time();
    backup.restored = Some(RestoredRoutes { since: u64::MAX, ..RestoredRoutes::default() });
    backup.keep_protection(&document(&cluster.state));
    assert!(backup.restored.unwrap().closed.keys().map(ToString::to_string).eq(["app"]));
}

#[test]
fn a_name_that_a_restore_has_closed_does_not_return_to_the_wildcard_while_its_tasks_start() {
    let mut cluster = with_wildcard("*", Kind::Proxy);
    let closed = [("app".parse().unwrap(), ["x.test/api".to_owned()].into())].into();
    cluster.state.ingress.restored =
        Some(RestoredRoutes { closed, is_compared: true, ..RestoredRoutes::default() }.into());
    cluster.deploy(spec(&[("a", 1, "x.test", Kind::Paths)]));
    assert_eq!(server(&cluster, "x.test"), "app/a");
    settle_with_broken(&mut cluster, "a");
    assert_eq!(server(&cluster, "x.test"), "app/a");
}

#[test]
fn a_site_is_not_redirected_to_a_name_that_its_old_tasks_must_not_serve() {
    let mut cluster = deployed(1, spec(&[("a", 1, "x.test", Kind::Paths)]));
    let visits = |cluster: &Cluster| ["/", "/api"].map(|path| visit(cluster, path));
    let redirect =
        IngressRoute { port: None, redirect: Some("https://y.test".to_owned()), ..IngressRoute::new("x.test", 80) };
    let renamed = |version| {
        let mut spec = spec(&[("a", version, "y.test", Kind::Https)]);
        spec.services.values_mut().for_each(|one| one.ingress.push(redirect.clone()));
        spec
    };
    let before = visits(&cluster);
    cluster.deploy(renamed(2));
    assert_eq!(visits(&cluster), before);
    settle_with_broken(&mut cluster, "a");
    assert_eq!(visits(&cluster), before);
    cluster.deploy(renamed(3));
    cluster.settle_over_time();
    assert_eq!(document(&cluster.state).routes, document(&deployed(1, renamed(3)).state).routes);
}

fn site(version: u8, edit: impl Fn(&mut IngressRoute)) -> StackSpec {
    let mut spec = spec(&[("a", version, "x.test", Kind::Https)]);
    spec.services.values_mut().flat_map(|service| &mut service.ingress).for_each(edit);
    spec
}

fn set_role(route: &mut IngressRoute, role: &str) {
    route.options.request_headers.insert("x-role".to_owned(), role.to_owned());
}

#[test]
fn a_wider_rule_never_leads_to_the_port_path_or_headers_of_the_old_version() {
    let changes: [fn(&mut IngressRoute); 3] = [
        |route| route.port = Some(8080),
        |route| set_role(route, "guest"),
        |route| route.options.rewrites.push(rewrite()),
    ];
    let (narrow, wide) = (vec!["192.0.2.0/24".parse().unwrap()], vec!["192.0.0.0/8".parse().unwrap()]);
    for change in changes {
        let old = site(1, |route| {
            route.allow.clone_from(&narrow);
            set_role(route, "admin");
        });
        let mut cluster = deployed(1, old);
        let task = cluster.active("app/a")[0].id;
        cluster.deploy(site(2, |route| {
            route.allow.clone_from(&wide);
            set_role(route, "admin");
            change(route);
        }));
        let mut failed = cluster.clone();
        settle_with_broken(&mut failed, "a");
        for served in [&cluster, &failed].map(|one| document(&one.state).routes.remove(0)) {
            let canary = IngressRoute { allow: narrow.clone(), ..cluster.service("app/a").spec.ingress[0].clone() };
            assert_eq!((&served.route, served.excluded.len()), (&canary, 0));
        }
        cluster.decide();
        cluster.follow_assignments();
        let served = document(&cluster.state).routes.remove(0);
        assert!(served.route.allow == wide && served.excluded.contains(&task), "{served:?}");
    }
}

fn rewrite() -> Replacement {
    Replacement { pattern: "^/".to_owned(), to: "/public/".to_owned(), matches_url: false, permanent: false }
}

#[test]
fn a_restore_closes_a_route_that_lacks_later_headers_rewrites_or_origins() {
    type Edit = fn(&mut IngressRoute);
    let changes: [(Edit, usize); 5] = [
        (|route| set_role(route, ""), 1),
        (|route| route.options.rewrites.push(rewrite()), 1),
        (|route| route.options.redirects.push(rewrite()), 1),
        (|route| route.options.cors = None, 1),
        (|route| route.options.compress = true, 0),
    ];
    let with_origin = |route: &mut IngressRoute| {
        route.options.cors = Some(Cors { origins: vec!["https://old.test".to_owned()], ..Cors::default() });
    };
    for (change, closed) in changes {
        let mut cluster = deployed(1, site(1, with_origin));
        let mut backup = document(&cluster.state);
        cluster.deploy(site(1, |route| [with_origin, change].iter().for_each(|edit| edit(route))));
        backup.restored = Some(RestoredRoutes { since: u64::MAX, ..RestoredRoutes::default() });
        backup.keep_protection(&document(&cluster.state));
        assert_eq!(backup.restored.unwrap().closed.len(), closed);
    }
}
