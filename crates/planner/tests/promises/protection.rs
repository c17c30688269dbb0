//! An access rule that a release removes stays for the tasks that the release has not replaced.

use stack_impact::ingress::document;
use stack_model::ingress::{ForwardAuth, IngressRoute};
use stack_model::{Phase, StackSpec};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{service, stack};

use crate::releases::{deployed, end_newest};

/// `HOST/PATH`, with `!` before it for an access rule.
fn route(address: &str) -> IngressRoute {
    let (host, path) = address.split_at(address.find('/').unwrap());
    let allow = host.starts_with('!').then(|| "192.0.2.0/24".parse().unwrap()).into_iter().collect();
    IngressRoute { path: path.to_owned(), allow, ..IngressRoute::new(host.trim_start_matches('!'), 80) }
}

fn file(name: &str, version: &str, addresses: &str) -> StackSpec {
    let web = service(&format!("web:{version}")).replicas(2).start_first();
    stack("app", [(name, web.with(|spec| spec.ingress = addresses.split(' ').map(route).collect()))])
}

fn protected(cluster: &Cluster) -> [bool; 3] {
    let document = document(&cluster.state);
    ["/", "/admin", "/admin/x"].map(|path| !document.serving("a.test", path).unwrap().route.allow.is_empty())
}

#[test]
fn every_path_keeps_its_rule_through_failed_releases() {
    let changes = [
        ("!a.test/", "a.test/"),
        ("a.test/ !a.test/admin", "a.test/"),
        ("!a.test/", "!a.test/ a.test/admin"),
        ("!a.test/ a.test/admin", "a.test/"),
        ("a.test/ !a.test/admin", "*.test/ *.test/admin/x"),
        ("*.test/ !*.test/admin", "a.test/"),
    ];
    for (old, new) in changes {
        let mut cluster = deployed(2, file("web", "1", old));
        let (before, after) = (protected(&cluster), protected(&deployed(2, file("web", "2", new))));
        for (version, addresses) in [("bad", new), ("worse", &format!("{new} other.example/"))] {
            cluster.deploy(file("web", version, addresses));
            end_newest(&mut cluster, "app/web", Phase::Failed);
            assert_eq!(protected(&cluster), before, "{old} -> {addresses}");
        }
        cluster.deploy(file("web", "2", new));
        cluster.settle_over_time();
        assert_eq!(protected(&cluster), after, "{old} -> {new}");

        let mut cluster = deployed(2, file("web", "1", old));
        cluster.deploy(file("web", "1", new));
        assert_eq!(protected(&cluster), after, "a release that replaces no task: {old} -> {new}");
    }
}

#[test]
fn a_renamed_service_keeps_the_rule_of_a_removed_path() {
    let mut cluster = deployed(2, file("web", "1", "a.test/ !a.test/admin"));
    cluster.deploy(file("site", "2", "a.test/"));
    assert_eq!(protected(&cluster), [false, true, true]);
    cluster.settle_over_time();
    assert_eq!(protected(&cluster), [false; 3]);
}

#[test]
fn old_tasks_get_no_requests_without_their_authentication_service() {
    let mut old = file("web", "1", "a.test/");
    for web in old.services.values_mut() {
        web.ingress[0].options.forward_auth =
            Some(ForwardAuth { service: "login".to_owned(), ..ForwardAuth::default() });
    }
    old.services.extend(file("login", "1", "login.test/").services);
    let mut cluster = deployed(2, old);
    let tasks = cluster.active("app/web").iter().map(|task| task.id).collect();
    cluster.deploy(file("web", "2", "a.test/"));
    let served = document(&cluster.state).routes.remove(0);
    assert_eq!((served.route, served.excluded), (route("a.test/"), tasks));
}

#[test]
fn a_new_name_reaches_old_tasks_only_with_their_rules() {
    for (old, new, excluded) in [
        ("!a.test/", "b.test/", 2),
        ("!a.test/", "b.test/admin", 2),
        ("a.test/ !a.test/admin", "b.test/ a.test/", 2),
        ("a.test/ !a.test/admin", "b.test/ !b.test/admin", 0),
    ] {
        let mut cluster = deployed(2, file("web", "1", old));
        cluster.deploy(file("web", "2", new));
        assert_eq!(document(&cluster.state).routes[0].excluded.len(), excluded, "{old} -> {new}");
    }
}

#[test]
fn a_new_prefix_reaches_no_protected_task_even_after_a_failed_release() {
    let stripped = |version, address: Option<&str>, strip_path| {
        let routes = Vec::from_iter(address.map(|address| IngressRoute { strip_path, ..route(address) }));
        let mut spec = file("web", version, "a.test/");
        spec.services.values_mut().for_each(|web| web.ingress.clone_from(&routes));
        spec
    };
    for (old, new) in [(true, true), (true, false), (false, true)] {
        for failed in [None, Some(None), Some(Some("a.test/c"))] {
            let mut cluster = deployed(2, stripped("1", Some("!a.test/a"), old));
            let tasks: Vec<_> = cluster.active("app/web").iter().map(|task| task.id).collect();
            if let Some(address) = failed {
                cluster.deploy(stripped("bad", address, new));
                end_newest(&mut cluster, "app/web", Phase::Failed);
            }
            cluster.deploy(stripped("2", Some("a.test/b"), new));
            let excluded = |cluster: &Cluster| document(&cluster.state).routes.remove(0).excluded;
            assert!(tasks.iter().all(|task| excluded(&cluster).contains(task)), "{old} {failed:?} {new}");
            cluster.settle_over_time();
            assert!(excluded(&cluster).is_empty());
        }
    }
}

#[test]
fn old_tasks_get_their_identity_headers_only_from_the_login() {
    let with_header = |name, header: &str| {
        let mut spec = file(name, header, "a.test/");
        let auth =
            ForwardAuth { service: "login".to_owned(), headers: vec![header.to_owned()], ..ForwardAuth::default() };
        spec.services.values_mut().for_each(|web| web.ingress[0].options.forward_auth = Some(auth.clone()));
        spec.services.extend(file("login", "1", "login.test/").services);
        spec
    };
    let headers =
        |cluster: &Cluster| document(&cluster.state).routes.remove(1).route.options.forward_auth.unwrap().headers;
    for name in ["web", "site"] {
        let mut cluster = deployed(2, with_header("web", "x-user"));
        cluster.deploy(with_header(name, "x-id"));
        assert_eq!(headers(&cluster), ["x-id", "x-user"], "{name}");
        cluster.settle_over_time();
        assert_eq!(headers(&cluster), ["x-id"], "{name}");
    }
}
