//! Updates of the secrets of routes that meet another release.

use stack_impact::ingress::document;
use stack_model::ingress::{ForwardAuth, IngressRoute};
use stack_model::release::RolloutAction;
use stack_model::{Content, ContentId, FileKind, Phase, SharedFile, StackSpec};
use stack_planner::Command;
use stack_planner::release::ReleaseOptions;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{service, stack};

use crate::releases::{app, control, end_newest, release};
use crate::route_changes::settle_with_broken;

const STAFF: &str = "staff";

fn site(name: &str, tag: &str, has_login: bool) -> StackSpec {
    let route = IngressRoute { basic_auth: has_login.then(|| STAFF.to_owned()), ..IngressRoute::new("a.test", 80) };
    let web = service(&format!("web:{tag}")).start_first().with(|spec| spec.ingress = vec![route]);
    let mut spec = stack("app", [(name, web), ("api", service(&format!("api:{tag}")))]);
    spec.secrets.insert(STAFF.to_owned(), SharedFile { external: true, ..SharedFile::default() });
    spec
}

fn protected() -> Cluster {
    let (mut cluster, id, content) = (Cluster::of_nodes(1), ContentId::of_bytes([1; 32]), Content(vec![1]));
    cluster.must(Command::CreateFile {
        kind: FileKind::Secret,
        name: STAFF.to_owned(),
        labels: [].into(),
        id,
        content,
    });
    cluster.deploy(site("web", "1", true));
    cluster.settle_over_time();
    cluster
}

fn update(cluster: &mut Cluster) {
    let (id, content) = (ContentId::of_bytes([2; 32]), Content(vec![2]));
    cluster.must(Command::UpdateFile { kind: FileKind::Secret, name: STAFF.to_owned(), id, content });
}

fn users(cluster: &Cluster) -> Vec<u8> {
    document(&cluster.state).serving("a.test", "/").unwrap().users.clone().unwrap().0
}

#[test]
fn a_password_that_stays_for_old_tasks_can_be_revoked_for_good() {
    for (name, is_declared) in [("web", true), ("web", false), ("site", true), ("site", false)] {
        let (mut cluster, mut open) = (protected(), site(name, "bad", false));
        open.secrets.retain(|_, _| is_declared);
        cluster.deploy(open);
        end_newest(&mut cluster, &format!("app/{name}"), Phase::Failed);
        let generation = cluster.state.ingress.generation;
        update(&mut cluster);
        assert!(users(&cluster) == [2] && cluster.state.ingress.generation > generation, "{name} {is_declared}");
        for is_first in [true, false] {
            assert_eq!(control(&mut cluster, RolloutAction::Abort).unwrap().changed, is_first);
            cluster.settle_over_time();
            assert_eq!(users(&cluster), [2], "{name} {is_declared}");
        }
    }
}

#[test]
fn an_atomic_release_stays_atomic_through_an_update_and_names_any_other_successor() {
    let (mut cluster, atomic) = (protected(), ReleaseOptions { atomic: true, ..ReleaseOptions::default() });
    release(&mut cluster, site("web", "bad", true), None, atomic).unwrap();
    for failed in ["app/web", "app/api"] {
        let mut cluster = cluster.clone();
        update(&mut cluster);
        end_newest(&mut cluster, failed, Phase::Failed);
        cluster.settle_over_time();
        assert!(cluster.all_run_image("app/web", "web:1") && cluster.all_run_image("app/api", "api:1"), "{failed}");
    }
    cluster.deploy(site("web", "worse", true));
    let reason = app(&cluster).versions[1].release.as_ref().unwrap().reason.as_ref().unwrap();
    assert!(reason.ends_with("a failure will not be rolled back"), "{reason}");
}

#[test]
fn a_partial_release_does_not_bring_back_a_content_that_was_rolled_back() {
    let mut cluster = protected();
    update(&mut cluster);
    control(&mut cluster, RolloutAction::Abort).unwrap();
    cluster.settle_over_time();
    let spec = StackSpec::clone(&app(&cluster).spec);
    release(&mut cluster, spec, Some("api"), ReleaseOptions { force: true, ..ReleaseOptions::default() }).unwrap();
    assert_eq!(users(&cluster), [1]);
    update(&mut cluster);
    assert_eq!(users(&cluster), [2]);
}

/// Deploys a site whose own secret has these users.
fn deploy_users(cluster: &mut Cluster, (name, port): (&str, u16), secret: &str, users: &[&str]) {
    let lines = users.iter().flat_map(|user| format!("{user}:$2y$05${}\n", "a".repeat(53)).into_bytes());
    let (id, content) = (ContentId::of_bytes([port.to_le_bytes()[0]; 32]), Content(lines.collect()));
    let route = IngressRoute { basic_auth: Some(secret.to_owned()), ..IngressRoute::new("a.test", port) };
    let web = service(&format!("web:{port}")).start_first().with(|spec| spec.ingress = vec![route]);
    let mut spec = stack("app", [(name, web)]);
    spec.secrets.insert(secret.to_owned(), SharedFile { content: Some(id.clone()), ..SharedFile::default() });
    cluster.must(Command::PutStack { spec: Box::new(spec), expected_revision: None, contents: [(id, content)].into() });
}

#[test]
fn a_new_user_does_not_reach_the_port_of_the_old_version_and_a_known_one_does() {
    for name in ["web", "site"] {
        for secret in [STAFF, "others"] {
            let mut cluster = Cluster::of_nodes(1);
            deploy_users(&mut cluster, ("web", 81), STAFF, &["ann", "bob"]);
            cluster.settle_over_time();
            let task = cluster.active("app/web")[0].id;
            deploy_users(&mut cluster, (name, 80), secret, &["ann", "guest"]);
            settle_with_broken(&mut cluster, name);
            let served = document(&cluster.state).routes.remove(0);
            assert_eq!((served.port_of(task), served.excluded.contains(&task)), (Some(81), false));
            let users = stack_model::ingress::users(&served.users.unwrap()).unwrap();
            assert_eq!(Vec::from_iter(users.keys()), ["ann"], "{name} {secret}");
        }
    }
}

#[test]
fn a_renamed_service_keeps_its_login_until_its_successor_serves() {
    let version = |name, port, path: &str| {
        let mut route = IngressRoute::new("a.test", port);
        route.options.forward_auth =
            Some(ForwardAuth { service: "login".to_owned(), path: path.to_owned(), ..ForwardAuth::default() });
        let login = service("login").with(|spec| spec.ingress = vec![IngressRoute::new("login.test", 80)]);
        stack("app", [(name, service("web").start_first().with(|spec| spec.ingress = vec![route])), ("login", login)])
    };
    let mut cluster = crate::releases::deployed(1, version("web", 81, "/strict"));
    cluster.deploy(version("site", 80, "/lenient"));
    settle_with_broken(&mut cluster, "site");
    let route = document(&cluster.state).serving("a.test", "/").unwrap().route.clone();
    assert_eq!((route.port, route.options.forward_auth.unwrap().path.as_str()), (Some(81), "/strict"));
}

/// The route of `a.test/admin` after a release from one list of routes to another has failed.
fn after_failure(name: &str, old: Vec<IngressRoute>, new: Vec<IngressRoute>) -> IngressRoute {
    let version = |name, tag, routes| {
        let mut spec = site(name, tag, false);
        let login = service("login").with(|spec| spec.ingress = vec![IngressRoute::new("login.test", 80)]);
        spec.services.get_mut(&name.parse().unwrap()).unwrap().ingress = routes;
        spec.services.extend(stack("app", [("login", login)]).services);
        spec
    };
    let mut cluster = protected();
    cluster.deploy(version("web", "1", old));
    cluster.settle_over_time();
    cluster.deploy(version(name, "bad", new));
    settle_with_broken(&mut cluster, name);
    let served = document(&cluster.state).serving("a.test", "/admin").unwrap().clone();
    assert!(cluster.active("app/web").iter().all(|task| !served.excluded.contains(&task.id)));
    served.route
}

#[test]
fn old_tasks_admit_only_the_networks_of_both_versions() {
    let route = |path: &str, port, network: &str| IngressRoute {
        path: path.to_owned(),
        allow: vec![network.parse().unwrap()],
        ..IngressRoute::new("a.test", port)
    };
    let cases = [("192.0.2.0/25", "192.0.2.0/25"), ("192.0.0.0/8", "192.0.2.0/24"), ("10.0.0.0/8", "0.0.0.0/32")];
    for (name, (new, expected)) in ["web", "site"].into_iter().flat_map(|name| cases.map(|case| (name, case))) {
        let served = after_failure(name, vec![route("/", 81, "192.0.2.0/24")], vec![route("/", 80, new)]);
        assert_eq!(served.allow, [expected.parse().unwrap()], "{name} {new}");
    }
    for name in ["web", "site"] {
        let (wide, narrow) = (route("/", 80, "192.0.0.0/8"), route("/admin", 80, "192.0.2.0/24"));
        assert_eq!(after_failure(name, vec![wide.clone(), narrow.clone()], vec![wide]).allow, narrow.allow, "{name}");
    }
}

#[test]
fn old_tasks_have_only_their_own_kind_of_login() {
    let password = |port| IngressRoute { basic_auth: Some(STAFF.to_owned()), ..IngressRoute::new("a.test", port) };
    let forwarded = |port| {
        let mut route = IngressRoute::new("a.test", port);
        route.options.forward_auth = Some(ForwardAuth { service: "login".to_owned(), ..ForwardAuth::default() });
        route
    };
    for name in ["web", "site"] {
        for (old, new) in [(password(81), forwarded(80)), (forwarded(81), password(80))] {
            assert_eq!(after_failure(name, vec![old.clone()], vec![new]), old, "{name}");
        }
    }
}
