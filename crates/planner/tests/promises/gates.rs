//! Services wait for their dependencies at the first deploy and at updates, and later only while those are starting.

use std::collections::BTreeSet;

use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::spec::{FailureAction, UpdateOrder, UpdatePolicy};
use stack_model::{Milliseconds, Phase, Readiness, StackSpec};
use stack_planner::{Command, UpdateState};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{service, stack};

/// `web` needs `db`.
fn app(db: &str, web: &str, dependency: Dependency) -> StackSpec {
    let mut spec = stack("app", [("db", service(db).replicas(1)), ("web", service(web).replicas(2))]);
    let of_web = spec.services.get_mut(&"web".parse().unwrap()).unwrap();
    of_web.depends_on.insert("db".parse().unwrap(), dependency);
    spec
}

fn on(condition: DependencyCondition) -> Dependency {
    Dependency { condition, ..Dependency::default() }
}

const HEALTHY: DependencyCondition = DependencyCondition::Healthy;

#[test]
fn a_service_starts_only_after_its_dependency_is_ready() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(app("db:1", "web:1", on(HEALTHY)));
    cluster.turn();
    assert_eq!(cluster.active("app/db").len(), 1);
    assert!(cluster.active("app/web").is_empty());
    assert_eq!(cluster.unplaced("app/web"), "waiting for `db` to be ready");
    assert!(!cluster.status("app/web").converged);
    let db = cluster.active("app/db").remove(0).id;
    cluster.report_phase(db, Phase::Running, "");
    cluster.turn();
    assert!(cluster.active("app/web").is_empty(), "it runs, and is not ready");
    cluster.settle_over_time();
    assert_eq!(cluster.ready("app/web"), 2);
    assert!(cluster.status("app/web").converged);
    assert!(cluster.plan().is_empty(), "the gate is opened once");
}

#[test]
fn services_that_start_again_together_keep_their_order_unless_the_dependency_fails() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(app("db:1", "web:1", on(HEALTHY)));
    cluster.settle_over_time();
    let services = ["app/db", "app/web"].map(|key| key.parse().unwrap()).into();
    cluster.must(Command::SetStopped { services: BTreeSet::clone(&services), stopped: true, temporary: false });
    cluster.settle_over_time();
    cluster.must(Command::SetStopped { services, stopped: false, temporary: false });
    cluster.turn();
    let db = cluster.active("app/db").remove(0).id;
    cluster.report_phase(db, Phase::Running, "");
    cluster.turn();
    assert!(cluster.active("app/web").is_empty(), "it runs, and is not ready");
    let endings: [&dyn Fn(&mut Cluster); 3] = [
        &|cluster| _ = cluster.say(db, |status| status.ready = true),
        &|cluster| _ = cluster.say(db, |status| status.exit_code = Some(1)),
        &|cluster| cluster.pass(300_000),
    ];
    for ending in endings {
        let mut cluster = cluster.clone();
        ending(&mut cluster);
        cluster.turn();
        assert_eq!(cluster.active("app/web").len(), 2);
    }
}

#[test]
fn each_replaced_replica_waits_for_a_starting_dependency_also_behind_a_job() {
    let spec = app("db:1", "web:1", on(HEALTHY));
    let mut migrate = spec.services[&"web".parse().unwrap()].clone();
    migrate.mode = stack("app", [("job", service("job:1").job(1, 1))]).services.into_values().next().unwrap().mode;
    let mut behind_job = spec.clone();
    behind_job.services.insert("migrate".parse().unwrap(), migrate);
    behind_job.services.get_mut(&"web".parse().unwrap()).unwrap().depends_on =
        [("migrate".parse().unwrap(), on(DependencyCondition::Completed))].into();
    for spec in [spec, behind_job] {
        let mut cluster = Cluster::of_nodes(2);
        cluster.deploy(spec);
        cluster.settle_over_time();
        for job in cluster.active("app/migrate") {
            cluster.report_phase(job.id, Phase::Complete, "");
        }
        cluster.settle_over_time();
        assert_eq!(cluster.spread("app/web"), [1, 1]);
        cluster.set_readiness(cluster.spread("app/db")[1] as u64 + 1, Readiness::Down);
        cluster.turn();
        cluster.turn();
        let starting = |cluster: &Cluster, key| cluster.active(key).iter().filter(|task| !task.status.ready).count();
        assert_eq!((starting(&cluster, "app/db"), starting(&cluster, "app/web")), (1, 0));
        cluster.settle_over_time();
        assert_eq!(cluster.ready("app/web"), 2);
    }
}

#[test]
fn the_started_condition_does_not_wait_for_readiness() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(app("db:1", "web:1", Dependency::default()));
    cluster.turn();
    let db = cluster.active("app/db").remove(0).id;
    cluster.report_phase(db, Phase::Starting, "");
    cluster.turn();
    assert!(cluster.active("app/web").is_empty());
    cluster.report_phase(db, Phase::Running, "");
    cluster.turn();
    assert_eq!(cluster.active("app/web").len(), 2);
}

#[test]
fn a_job_dependency_must_complete_successfully() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(app("job:1", "web:1", on(DependencyCondition::Completed)));
    cluster.turn();
    let job = cluster.active("app/db").remove(0).id;
    cluster.report_phase(job, Phase::Running, "");
    cluster.turn();
    assert!(cluster.active("app/web").is_empty());
    let mut failed = cluster.clone();
    failed.report_phase(job, Phase::Failed, "exit code 1");
    failed.turn();
    assert!(failed.active("app/web").is_empty());
    assert_eq!(failed.unplaced("app/web"), "waiting for `db` to exit with code 0, but it has failed");
    cluster.report_phase(job, Phase::Complete, "");
    cluster.turn();
    assert_eq!(cluster.active("app/web").len(), 2);
}

#[test]
fn an_optional_dependency_is_awaited_until_it_fails() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(app("job:1", "web:1", Dependency { optional: true, ..on(DependencyCondition::Completed) }));
    cluster.turn();
    assert!(cluster.active("app/web").is_empty());
    let job = cluster.active("app/db").remove(0).id;
    cluster.report_phase(job, Phase::Failed, "exit code 1");
    cluster.turn();
    assert_eq!(cluster.active("app/web").len(), 2);
}

#[test]
fn a_running_service_survives_the_loss_of_its_dependency() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(app("db:1", "web:1", on(HEALTHY)));
    cluster.settle_over_time();
    let db = cluster.active("app/db").remove(0).id;
    let web = cluster.active("app/web").remove(0).id;
    cluster.say(db, |status| status.ready = false);
    cluster.report_phase(web, Phase::Failed, "exit code 1");
    cluster.scale("app/web", 3);
    cluster.turn();
    // The permanently failed slot is unchanged; the new one is filled although `db` is not ready.
    assert_eq!(cluster.active("app/web").len(), 2);
}

#[test]
fn updates_follow_the_dependency_order() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(app("db:1", "web:1", on(HEALTHY)));
    cluster.settle_over_time();
    let before: Vec<_> = cluster.active("app/web").iter().map(|task| task.id).collect();
    cluster.deploy(app("db:2", "web:2", on(HEALTHY)));
    cluster.turn();
    let after: Vec<_> = cluster.active("app/web").iter().map(|task| task.id).collect();
    assert_eq!(after, before, "they go on until `db` is new");
    assert_eq!(cluster.unplaced("app/web"), "waiting for `db` to be ready");
    cluster.settle_over_time();
    assert!(cluster.active("app/web").iter().all(|task| task.spec.container.image.reference == "web:2"));
    assert!(cluster.active("app/db").iter().all(|task| task.spec.container.image.reference == "db:2"));
}

#[test]
fn a_service_restarts_with_its_dependency_only_if_configured() {
    for restart in [true, false] {
        let mut cluster = Cluster::of_nodes(2);
        let dependency = Dependency { restart, ..on(HEALTHY) };
        cluster.deploy(app("db:1", "web:1", dependency));
        cluster.settle_over_time();
        let ids = |cluster: &Cluster| cluster.active("app/web").iter().map(|task| task.id).collect::<Vec<_>>();
        let before = ids(&cluster);
        cluster.deploy(app("db:2", "web:1", dependency));
        cluster.settle_over_time();
        let after = ids(&cluster);
        assert_eq!(after.iter().any(|task| before.contains(task)), !restart);
        assert_eq!(cluster.ready("app/web"), 2);
        // Redeploying the same spec changes nothing.
        assert!(!cluster.deploy(app("db:2", "web:1", dependency)).changed);
        cluster.deploy(app("db:2", "web:1", on(DependencyCondition::Started)));
        cluster.settle_over_time();
        assert_eq!(ids(&cluster), after, "what it waits for is not what it runs");
    }
}

#[test]
fn a_rollback_uses_its_own_policy() {
    let mut cluster = Cluster::of_nodes(1);
    let with = |image: &str| {
        let mut spec = stack("app", [("web", service(image).replicas(3))]);
        let web = spec.services.get_mut(&"web".parse().unwrap()).unwrap();
        web.update.failure_action = FailureAction::Rollback;
        web.rollback = Some(UpdatePolicy {
            parallelism: 0,
            order: UpdateOrder::StartFirst,
            monitor: Milliseconds(0),
            ..UpdatePolicy::default()
        });
        spec
    };
    cluster.deploy(with("web:1"));
    cluster.settle_over_time();
    cluster.deploy(with("web:2"));
    // One at a time, the old one first: two rounds replace two of three.
    for _ in 0..2 {
        cluster.turn();
        cluster.follow_assignments();
        cluster.turn();
        cluster.follow_assignments();
    }
    let new = cluster.active("app/web").into_iter().find(|task| task.spec.container.image.reference == "web:2");
    let new = new.expect("one of the new version").id;
    cluster.report_phase(new, Phase::Failed, "exit code 1");
    cluster.turn();
    let update = cluster.service("app/web").rollout.update().expect("a rollback");
    assert!(matches!(update.state, UpdateState::RollingBack { .. }), "{update:?}");
    let running = cluster.active("app/web").len();
    cluster.turn();
    // All at once, and the new ones first.
    assert!(cluster.active("app/web").len() >= running, "nothing was stopped before its successor is ready");
    cluster.settle_over_time();
    assert!(cluster.active("app/web").iter().all(|task| task.spec.container.image.reference == "web:1"));
}

#[test]
fn the_end_of_a_temporary_stop_starts_no_service_that_a_user_has_stopped() {
    // Whether each stop is temporary.
    for (stops, stays_stopped) in [(&[true][..], false), (&[true, false], true), (&[false, true], true)] {
        let mut cluster = Cluster::of_nodes(2);
        cluster.deploy(app("db:1", "web:1", on(HEALTHY)));
        cluster.settle_over_time();
        let set = |stopped, temporary| Command::SetStopped {
            services: ["app/web".parse().unwrap()].into(),
            stopped,
            temporary,
        };
        for temporary in stops {
            cluster.must(set(true, *temporary));
        }
        cluster.must(set(false, true));
        cluster.settle_over_time();
        assert_eq!(cluster.active("app/web").is_empty(), stays_stopped, "{stops:?}");
    }
}

#[test]
fn the_old_version_is_healed_without_the_dependency_that_a_release_adds() {
    let mut cluster = crate::releases::deployed(1, stack("app", [("web", service("web:1").replicas(2))]));
    cluster.join(2, 4_000, stack_testkit::cluster::GIB);
    cluster.deploy(app("db:1", "web:2", on(HEALTHY)));
    cluster.decide();
    cluster.set_readiness(1, Readiness::Down);
    cluster.decide();
    assert_eq!((cluster.ready("app/db"), cluster.spread("app/web")), (0, vec![0, 2]));
    assert!(cluster.all_run_image("app/web", "web:1"));
}
