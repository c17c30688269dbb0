//! Updates of the secrets of routes that meet another release.

use stack_impact::ingress::document;
use stack_model::ingress::IngressRoute;
use stack_model::release::RolloutAction;
use stack_model::{Content, ContentId, FileKind, Phase, SharedFile, StackSpec};
use stack_planner::Command;
use stack_planner::release::ReleaseOptions;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{service, stack};

use crate::releases::{app, control, end_newest, release};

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
