//! A renamed service serves until its successor can.

use stack_impact::ingress::document;
use stack_model::ingress::IngressRoute;
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::ReleaseOutcome::{Failed, Succeeded};
use stack_model::release::RolloutAction;
use stack_model::spec::{NetworkAttachment, VolumeSpec};
use stack_model::{Availability, Phase, Readiness, StackSpec};
use stack_planner::Command;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{Service, key, service, stack};

use crate::groups::mounting;
use crate::releases::{control, deployed, outcomes, waiting};

fn with_volume(mut spec: StackSpec) -> StackSpec {
    spec.volumes.insert("x".to_owned(), VolumeSpec::default());
    spec
}

fn routed(server: Service, port: u16) -> Service {
    server.with(|spec| spec.ingress.push(IngressRoute::new("a.test", port)))
}

fn migrated(name: &str, server: Service, job: Service) -> StackSpec {
    let dependency = Dependency { condition: DependencyCondition::Completed, ..Dependency::default() };
    let server = server.with(|spec| _ = spec.depends_on.insert("migrate".parse().unwrap(), dependency));
    with_volume(stack("app", [(name, server), ("migrate", job.job(1, 1))]))
}

/// The service and the port that get the requests.
fn upstream(cluster: &Cluster) -> String {
    let [served] = &document(&cluster.state).routes[..] else { panic!("one route") };
    served.route.upstream(&served.service)
}

pub fn end_migration(cluster: &mut Cluster, phase: Phase) {
    cluster.settle_over_time();
    let job = cluster.active("app/migrate").remove(0).id;
    cluster.report_phase(job, phase, "");
    cluster.settle_over_time();
}

/// `web`, and a failed migration of its successor `site`.
fn after_failed_rename(version: impl Fn(&str) -> Service) -> Cluster {
    let mut cluster = deployed(2, with_volume(stack("app", [("web", routed(version("shop:1"), 80))])));
    let tasks = cluster.active("app/web");
    cluster.deploy(migrated("site", routed(version("shop:2"), 81), version("shop:2")));
    cluster.settle_over_time();
    assert!(waiting(&cluster).contains("web serves until site can"), "{}", waiting(&cluster));
    end_migration(&mut cluster, Phase::Failed);
    assert_eq!((outcomes(&cluster), cluster.active("app/web")), (vec![Succeeded, Failed], tasks));
    assert_eq!(upstream(&cluster), "app/web:80");
    cluster
}

#[test]
fn a_failed_migration_leaves_the_old_name_serving_until_an_abort_or_a_success() {
    for version in [service as fn(&str) -> Service, |image| mounting(image, &["x"])] {
        let mut cluster = after_failed_rename(version);
        let (mut aborted, tasks) = (cluster.clone(), cluster.active("app/web"));
        control(&mut aborted, RolloutAction::Abort).unwrap();
        aborted.settle_over_time();
        assert_eq!((aborted.active("app/web"), upstream(&aborted)), (tasks, "app/web:80".to_owned()));

        cluster.deploy(migrated("site", routed(version("shop:3"), 81), version("shop:3")));
        end_migration(&mut cluster, Phase::Complete);
        assert_eq!((cluster.ready("app/site"), upstream(&cluster)), (1, "app/site:81".to_owned()));
        assert_eq!((outcomes(&cluster).pop(), cluster.state.services.len()), (Some(Succeeded), 2));
    }
}

#[test]
fn the_old_name_returns_with_canaries() {
    let mut cluster = after_failed_rename(service);
    cluster.deploy(stack("app", [("web", service("shop:3").with(|spec| spec.canary = Some(1)))]));
    cluster.settle_over_time();
    assert!(waiting(&cluster).contains("await promotion") && cluster.active("app/web").len() == 2);
}

#[test]
fn the_old_name_yields_to_a_drain_and_to_a_task_that_needs_its_room() {
    let mut cluster = after_failed_rename(service);
    (1..=2).for_each(|node| cluster.set_availability(node, Availability::Drain));
    cluster.settle_over_time();
    assert_eq!(upstream(&cluster), "app/site:81");

    let version = |image| service(image).publish_on_host(80, 8080).start_first();
    let mut cluster = deployed(1, stack("app", [("web", version("shop:1"))]));
    cluster.deploy(stack("app", [("site", version("shop:2"))]));
    cluster.settle_over_time();
    assert_eq!((cluster.ready("app/site"), cluster.state.services.len()), (1, 1));
}

#[test]
fn only_a_new_and_similar_service_is_awaited_until_a_host_fits_it() {
    let unplaceable = |image| service(image).only_where("node.hostname", "none");
    for (name, new, stays) in [
        ("site", unplaceable("shop:2").start_first(), true),
        ("site", unplaceable("shop:2").replicas(2), true),
        ("site", unplaceable("other:2").start_first(), false),
        ("site", unplaceable("shop:2").start_first().replicas(0), false),
        ("worker", unplaceable("shop:2").start_first(), false),
    ] {
        let mut cluster = deployed(1, stack("app", [("web", service("shop:1")), ("worker", unplaceable("shop:1"))]));
        cluster.deploy(stack("app", [(name, new)]));
        cluster.settle_over_time();
        assert_eq!(cluster.active("app/web").len(), usize::from(stays), "{name}");
    }
}

#[test]
fn several_replicas_with_a_mesh_port_stay_until_the_new_ones_are_proven_and_spread() {
    let version = |image| service(image).replicas(3).publish(80, Some(8080)).monitor(20_000);
    let mut cluster = deployed(3, stack("app", [("web", version("shop:1"))]));
    cluster.deploy(stack("app", [("site", version("shop:2"))]));
    cluster.settle();
    cluster.pass(19_000);
    let crashing = cluster.active("app/site")[0].id;
    cluster.say(crashing, |status| (status.ready, status.restarts) = (false, 1));
    cluster.pass(5_000);
    cluster.decide();
    assert_eq!((cluster.active("app/web").len(), cluster.spread("app/site")), (3, vec![1, 1, 1]));
    cluster.say(crashing, |status| status.ready = true);
    cluster.settle_over_time();
    assert_eq!((outcomes(&cluster).pop(), cluster.state.services.len()), (Some(Succeeded), 1));
}

#[test]
fn the_service_with_the_route_is_awaited_rather_than_one_with_the_image() {
    let mut cluster = deployed(2, stack("app", [("web", routed(service("shop:1"), 80))]));
    let mut spec = migrated("site", routed(service("shop:2"), 80), service("shop:2"));
    spec.services.insert("a-worker".parse().unwrap(), service("shop:2").spec());
    cluster.deploy(spec);
    end_migration(&mut cluster, Phase::Failed);
    assert_eq!((cluster.ready("app/a-worker"), upstream(&cluster)), (1, "app/web:80".to_owned()));
}

#[test]
fn old_tasks_keep_the_port_of_their_route_through_failed_releases_under_both_names() {
    for names in [["web", "site"], ["site", "web"]] {
        let mut cluster = deployed(2, stack("app", [("web", routed(service("shop:1"), 80))]));
        let task = cluster.active("app/web")[0].id;
        for name in names {
            let image = format!("shop:{name}");
            cluster.deploy(migrated(name, routed(service(&image), 81), service(&image)));
            end_migration(&mut cluster, Phase::Failed);
        }
        let previous = document(&cluster.state).routes.remove(0).previous.unwrap();
        assert_eq!((previous.port, previous.tasks), (80, [task].into()), "{names:?}");
    }
}

#[test]
fn a_rename_ends_if_it_keeps_a_sidecar_or_turns_a_mesh_port_into_a_host_port() {
    let server = || service("shop:1").start_first();
    let with_sidecar = |name| stack("app", [(name, server()), ("proxy", service("proxy:1").sidecar_of(name))]);
    let (mesh, host) = (server().publish(80, Some(8080)), server().publish_on_host(80, 8080));
    for (old, new) in
        [(with_sidecar("web"), with_sidecar("site")), (stack("app", [("web", mesh)]), stack("app", [("site", host)]))]
    {
        let mut cluster = deployed(1, old);
        cluster.deploy(new);
        cluster.settle_over_time();
        assert_eq!(outcomes(&cluster), [Succeeded, Succeeded]);
    }
}

#[test]
fn a_port_changes_its_mode_while_the_old_tasks_serve() {
    let (mesh, host) =
        (|| service("shop").replicas(3).publish(80, Some(8080)), || service("shop").global().publish_on_host(80, 8080));
    for name in ["web", "site"] {
        for (old, new) in [(host(), mesh()), (mesh(), host())] {
            let mut cluster = deployed(3, stack("app", [("web", old)]));
            let tasks = cluster.active("app/web");
            cluster.deploy(stack("app", [(name, new)]));
            for _ in 0..2 {
                cluster.decide();
                assert!(tasks.iter().all(|task| cluster.state.tasks.get(&task.id).unwrap().is_active()), "{name}");
                cluster.pass(1000);
            }
            cluster.settle_over_time();
            assert_eq!(cluster.spread(&format!("app/{name}")), [1, 1, 1]);
            assert_eq!(outcomes(&cluster), [Succeeded, Succeeded]);
        }
    }
}

#[test]
fn a_new_name_that_waits_for_its_migration_can_be_scaled_to_0() {
    let mut cluster = after_failed_rename(service);
    cluster.scale("app/site", 0);
    cluster.settle_over_time();
    assert!(cluster.status("app/site").converged);
}

#[test]
fn the_old_name_stays_with_its_volume_through_a_reboot_and_a_drain() {
    let mut cluster = after_failed_rename(|image| mounting(image, &["x"]));
    let (task, host) = (cluster.active("app/web")[0].id, if cluster.spread("app/web") == [1, 0] { 1 } else { 2 });
    for readiness in [Readiness::Down, Readiness::Ready] {
        cluster.set_readiness(host, readiness);
        cluster.settle_over_time();
    }
    cluster.set_availability(host, Availability::Drain);
    cluster.settle_over_time();
    assert_eq!((cluster.active("app/web")[0].id, upstream(&cluster)), (task, "app/web:80".to_owned()));
}

/// `web` with a volume, and the number of its node.
fn with_data() -> (Cluster, u64) {
    let cluster = deployed(2, with_volume(stack("app", [("web", mounting("shop:1", &["x"]))])));
    let host = if cluster.spread("app/web") == [1, 0] { 1 } else { 2 };
    (cluster, host)
}

#[test]
fn the_old_name_stays_if_the_host_of_its_data_is_paused_or_drained_during_the_migration() {
    for availability in [Availability::Pause, Availability::Drain] {
        let (mut cluster, host) = with_data();
        let tasks = cluster.active("app/web");
        cluster.deploy(migrated(
            "site",
            mounting("shop:2", &["x"]),
            service("shop:2").only_where("node.hostname", &format!("node-{}", 3 - host)),
        ));
        cluster.settle_over_time();
        cluster.set_availability(host, availability);
        end_migration(&mut cluster, Phase::Complete);
        assert_eq!(cluster.active("app/web"), tasks);
        cluster.set_availability(host, Availability::Active);
        cluster.settle_over_time();
        assert_eq!((cluster.ready("app/site"), outcomes(&cluster)), (1, vec![Succeeded; 2]));
    }
}

#[test]
fn the_new_name_starts_if_the_host_of_its_data_is_paused_or_drained_while_the_old_one_stops() {
    for availability in [Availability::Pause, Availability::Drain] {
        let (mut cluster, host) = with_data();
        let spread = cluster.spread("app/web");
        cluster.deploy(with_volume(stack("app", [("site", mounting("shop:2", &["x"]))])));
        cluster.decide();
        assert!(cluster.active("app/web").is_empty() && cluster.active("app/site").is_empty());
        cluster.set_availability(host, availability);
        cluster.settle_over_time();
        assert_eq!((cluster.ready("app/site"), cluster.spread("app/site")), (1, spread));
    }
}

#[test]
fn the_rename_of_a_stopped_service_starts_nothing_on_a_drained_host() {
    let (mut cluster, host) = with_data();
    cluster.must(Command::SetStopped { services: [key("app/web")].into(), stopped: true, temporary: false });
    cluster.settle_over_time();
    cluster.set_availability(host, Availability::Drain);
    cluster.pass(1000);
    cluster.deploy(with_volume(stack("app", [("site", mounting("shop:2", &["x"]))])));
    cluster.settle_over_time();
    assert_eq!(cluster.active("app/site"), []);
}

#[test]
fn an_alias_alone_makes_a_rename() {
    let attachment = NetworkAttachment { aliases: vec!["api".to_owned()], ..NetworkAttachment::default() };
    let named = |name| {
        let server = service(name).start_first();
        stack("app", [(name, server.with(|spec| spec.networks = [("default".to_owned(), attachment.clone())].into()))])
    };
    let mut cluster = deployed(2, named("web"));
    cluster.deploy(named("site"));
    cluster.decide();
    assert_eq!(cluster.active("app/web").len(), 1);
    cluster.settle_over_time();
    assert_eq!((cluster.active("app/web").len(), cluster.ready("app/site")), (0, 1));
}
