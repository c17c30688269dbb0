//! Every release gets one outcome, and a rollback restores a release that worked.

use stack_impact::rollback::rollout_command;
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::ReleaseOutcome::{Failed, InProgress, RolledBack, Succeeded, Superseded};
use stack_model::release::{ReleaseKind, ReleaseOutcome, RolloutAction};
use stack_model::spec::FailureAction;
use stack_model::{Content, ContentId, FileKind, Milliseconds, Phase, SharedFile, StackSpec};
use stack_planner::release::ReleaseOptions;
use stack_planner::release::rollback::Scope;
use stack_planner::rollout::verdict::{Evaluation, evaluate};
use stack_planner::{Applied, Command, Rejected, Stack};
use stack_testkit::cluster::{Cluster, rollback_of};
use stack_testkit::specs::{Service, digest, key, service, stack, stack_name};

pub fn app(cluster: &Cluster) -> &Stack {
    &cluster.state.stacks[&stack_name("app")]
}

pub fn outcomes(cluster: &Cluster) -> Vec<ReleaseOutcome> {
    app(cluster).versions.iter().filter_map(|version| Some(version.release.as_ref()?.outcome)).collect()
}

pub fn waiting(cluster: &Cluster) -> String {
    match evaluate(&cluster.state, app(cluster), cluster.now) {
        Some(Evaluation::Waiting { reasons, .. }) => reasons.join("; "),
        other => panic!("{other:?}"),
    }
}

pub fn release(
    cluster: &mut Cluster,
    spec: StackSpec,
    only: Option<&str>,
    options: ReleaseOptions,
) -> Result<Applied, Rejected> {
    let services = only.map(|name| [name.parse().unwrap()].into());
    cluster.apply(Command::Release {
        spec: Box::new(spec),
        expected_revision: None,
        contents: Default::default(),
        services,
        options,
    })
}

pub fn control(cluster: &mut Cluster, action: RolloutAction) -> Result<Applied, Rejected> {
    rollout_command(&cluster.state, stack_name("app"), action, None)
        .map_or(Ok(Applied::default()), |command| cluster.apply(command))
}

pub fn roll_back(cluster: &mut Cluster, run_jobs: bool) {
    let (target, spec) = rollback_of(app(cluster), Scope::Stack).unwrap();
    let options = ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), run_jobs, ..Default::default() };
    release(cluster, spec, None, options).unwrap();
    cluster.settle_over_time();
}

pub fn deployed(nodes: u64, spec: StackSpec) -> Cluster {
    let mut cluster = Cluster::of_nodes(nodes);
    cluster.deploy(spec);
    cluster.settle_over_time();
    cluster
}

/// Ends the newest active task of a service with this phase, once the leader has created it.
pub fn end_newest(cluster: &mut Cluster, service: &str, phase: Phase) {
    cluster.decide();
    let task = cluster.active(service).into_iter().max_by_key(|task| task.revision).unwrap();
    cluster.report_phase(task.id, phase, "ended");
    cluster.decide();
}

pub fn with_migration(version: u32, web: impl Fn(Service) -> Service) -> StackSpec {
    let completion = Dependency { condition: DependencyCondition::Completed, ..Dependency::default() };
    let web = web(service(&format!("web:{version}")).replicas(2));
    let web = web.with(|spec| spec.depends_on.extend([("migrate".parse().unwrap(), completion)]));
    stack("app", [("migrate", service(&format!("migrate:{version}")).job(1, 0)), ("web", web)])
}

pub fn migrate(cluster: &mut Cluster, spec: StackSpec, phase: Phase) {
    cluster.deploy(spec);
    end_newest(cluster, "app/migrate", phase);
    cluster.settle_over_time();
}

fn two(web: &str, api: &str) -> StackSpec {
    let one = |image| service(image).start_first().on_failure(FailureAction::Rollback);
    stack("app", [("web", one(web)), ("api", one(api))])
}

#[test]
fn a_release_succeeds_only_after_its_tasks_have_stayed_ready() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(stack("app", [("web", service("web:1"))]));
    cluster.decide();
    assert_eq!(waiting(&cluster), "web.1 on node-1 is not ready");
    cluster.settle();
    cluster.pass(1_999);
    cluster.decide();
    assert_eq!(waiting(&cluster), "web must stay ready for 2s");
    cluster.pass(1);
    cluster.decide();
    assert_eq!(outcomes(&cluster), [Succeeded]);
}

#[test]
fn a_superseded_release_names_its_successor_and_ignores_a_late_verdict() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(two("web:1", "api:1"));
    cluster.settle();
    cluster.pass(2_000);
    let late = cluster.plan();
    let second = release(&mut cluster, two("web:2", "api:1"), Some("web"), ReleaseOptions::default()).unwrap();
    assert_eq!(cluster.must(Command::Commit { plan: late }).skipped, 1);
    assert_eq!(outcomes(&cluster), [Superseded, InProgress]);
    assert_eq!(app(&cluster).versions[0].release.as_ref().unwrap().successor, Some(second.revision));
    assert_eq!(app(&cluster).latest_release().unwrap().1.services.len(), 2, "it answers for both");
}

#[test]
fn an_automatic_rollback_is_a_failure_and_is_never_a_rollback_target() {
    let mut cluster = deployed(1, two("web:1", "api:1"));
    cluster.deploy(two("web:bad", "api:1"));
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.settle_over_time();
    cluster.deploy(two("web:3", "api:1"));
    cluster.settle_over_time();
    assert_eq!(outcomes(&cluster), [Succeeded, RolledBack, Succeeded]);
    assert_eq!(rollback_of(app(&cluster), Scope::Service(&key("app/web").service)).unwrap().1, two("web:1", "api:1"));
    roll_back(&mut cluster, false);
    assert!(cluster.all_run_image("app/web", "web:1"));
}

#[test]
fn only_an_atomic_release_rolls_back_its_other_services() {
    for (atomic, expected, api) in
        [(false, &[Succeeded, Failed][..], "api:2"), (true, &[Succeeded, RolledBack, Succeeded], "api:1")]
    {
        let mut cluster = deployed(1, two("web:1", "api:1"));
        release(&mut cluster, two("web:bad", "api:2"), None, ReleaseOptions { atomic, ..ReleaseOptions::default() })
            .unwrap();
        end_newest(&mut cluster, "app/web", Phase::Failed);
        cluster.settle_over_time();
        assert_eq!(outcomes(&cluster), expected);
        assert!(cluster.all_run_image("app/web", "web:1") && cluster.all_run_image("app/api", api));
        let reason = app(&cluster).versions[1].release.as_ref().unwrap().reason.clone().unwrap();
        assert_eq!(reason.ends_with("not rolled back: api"), !atomic, "{reason}");
    }
}

fn partial_release_beside_a_failed_service() -> Cluster {
    let mut cluster = deployed(1, two("web:1", "api:1"));
    cluster.deploy(two("web:bad", "api:1"));
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.settle_over_time();
    release(&mut cluster, two("web:bad", "api:2"), Some("api"), ReleaseOptions::default()).unwrap();
    cluster.settle_over_time();
    cluster
}

#[test]
fn a_rollback_to_a_partial_release_does_not_restore_the_failed_service_beside_it() {
    let mut cluster = partial_release_beside_a_failed_service();
    cluster.deploy(two("web:3", "api:3"));
    cluster.settle_over_time();
    assert_eq!(rollback_of(app(&cluster), Scope::Stack).unwrap().1, two("web:1", "api:2"));
}

#[test]
fn a_partial_atomic_release_undoes_only_itself_beside_a_failed_service() {
    let mut cluster = partial_release_beside_a_failed_service();
    let atomic = ReleaseOptions { atomic: true, ..ReleaseOptions::default() };
    release(&mut cluster, two("web:bad", "api:bad"), Some("api"), atomic).unwrap();
    end_newest(&mut cluster, "app/api", Phase::Failed);
    cluster.settle_over_time();
    assert!(cluster.all_run_image("app/api", "api:2") && cluster.all_run_image("app/web", "web:1"));

    roll_back(&mut cluster, false);
    assert_eq!(*app(&cluster).spec, two("web:1", "api:2"));
    assert_eq!(rollback_of(app(&cluster), Scope::Stack), None, "a repetition changes nothing");
}

#[test]
fn a_rollback_never_skips_a_job_that_failed_in_its_target() {
    let mut cluster = Cluster::of_nodes(1);
    migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
    migrate(&mut cluster, with_migration(2, |web| web), Phase::Failed);
    let target = Some(app(&cluster).revision);
    roll_back(&mut cluster, false);
    let options = ReleaseOptions { kind: ReleaseKind::Rollback, target, ..ReleaseOptions::default() };
    let rejected = release(&mut cluster, with_migration(2, |web| web), None, options.clone()).unwrap_err();
    assert!(rejected.to_string().contains("`--run-jobs`"), "{rejected}");
    release(&mut cluster, with_migration(2, |web| web), None, ReleaseOptions { run_jobs: true, ..options }).unwrap();
    cluster.decide();
    assert!(cluster.service("app/web").rollout.is_gated());
}

#[test]
fn a_partial_release_fails_if_it_waits_for_a_failed_job() {
    let mut cluster = Cluster::of_nodes(1);
    migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
    migrate(&mut cluster, with_migration(2, |web| web), Phase::Failed);
    let retry = ReleaseOptions { retry: true, ..ReleaseOptions::default() };
    release(&mut cluster, with_migration(2, |web| web), Some("web"), retry).unwrap();
    cluster.settle_over_time();
    assert_eq!(outcomes(&cluster), [Succeeded, Failed, Failed]);
}

#[test]
fn the_last_successful_release_outlives_any_number_of_failures() {
    let mut cluster = deployed(1, two("web:1", "api:1"));
    for attempt in 0..15 {
        cluster.deploy(two(&format!("web:bad{attempt}"), "api:1"));
        end_newest(&mut cluster, "app/web", Phase::Failed);
        cluster.settle_over_time();
    }
    assert_eq!(rollback_of(app(&cluster), Scope::Stack).unwrap().1, two("web:1", "api:1"));
}

#[test]
fn a_rollback_runs_no_job_unless_asked() {
    for run_jobs in [false, true] {
        let mut cluster = Cluster::of_nodes(1);
        (1..=2).for_each(|version| migrate(&mut cluster, with_migration(version, |web| web), Phase::Complete));
        roll_back(&mut cluster, run_jobs);
        assert_eq!(cluster.active("app/migrate").len(), usize::from(run_jobs));
        assert_eq!(cluster.all_run_image("app/web", "web:1"), !run_jobs);
        assert_eq!(outcomes(&cluster).last() == Some(&Succeeded), !run_jobs);
        cluster.deploy(with_migration(2, |web| web));
        cluster.decide();
        assert_eq!(cluster.service("app/migrate").task_spec.container.image.reference, "migrate:2");
        assert!(cluster.service("app/web").rollout.is_gated() || run_jobs, "the next deploy migrates again");
    }
}

#[test]
fn resuming_a_failed_release_retries_its_failed_job() {
    let mut cluster = Cluster::of_nodes(1);
    migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
    migrate(&mut cluster, with_migration(2, |web| web), Phase::Failed);
    control(&mut cluster, RolloutAction::Resume).unwrap();
    end_newest(&mut cluster, "app/migrate", Phase::Complete);
    cluster.settle_over_time();
    assert_eq!(outcomes(&cluster), [Succeeded, Failed, Succeeded]);
    assert!(cluster.all_run_image("app/web", "web:2"));
}

#[test]
fn the_requests_of_one_docker_stack_deploy_form_one_release() {
    let mut cluster = deployed(1, two("web:1", "api:1"));
    let edit = |cluster: &mut Cluster, spec, name| {
        release(
            cluster,
            spec,
            Some(name),
            ReleaseOptions { kind: ReleaseKind::Edit, batch: true, ..ReleaseOptions::default() },
        )
        .unwrap();
    };
    edit(&mut cluster, two("web:2", "api:1"), "web");
    cluster.pass(3_000);
    edit(&mut cluster, two("web:2", "api:2"), "api");
    cluster.settle_over_time();
    assert_eq!(outcomes(&cluster), [Succeeded, Succeeded]);
    assert_eq!(rollback_of(app(&cluster), Scope::Stack).unwrap().1, two("web:1", "api:1"));
    cluster.pass(10_000);
    edit(&mut cluster, two("web:3", "api:2"), "web");
    assert_eq!(rollback_of(app(&cluster), Scope::Stack).unwrap().1, two("web:2", "api:2"));
}

#[test]
fn another_client_joins_only_a_release_in_progress() {
    for (pause, expected) in [(0, two("web:1", "api:1")), (8_000, two("web:2", "api:1"))] {
        let mut cluster = deployed(1, two("web:1", "api:1"));
        let options = ReleaseOptions { kind: ReleaseKind::Edit, batch: true, other_client: true, ..Default::default() };
        release(&mut cluster, two("web:2", "api:1"), Some("web"), options.clone()).unwrap();
        for _ in 0..pause / 500 {
            cluster.pass(500);
            cluster.settle();
        }
        release(&mut cluster, two("web:2", "api:2"), Some("api"), options).unwrap();
        cluster.settle_over_time();
        assert_eq!(rollback_of(app(&cluster), Scope::Stack).unwrap().1, expected);
    }
}

#[test]
fn a_lock_rejects_releases_and_removal_but_not_scaling() {
    let mut cluster = deployed(1, two("web:1", "api:1"));
    let lock = |reason: Option<&str>| Command::SetLock { stack: stack_name("app"), reason: reason.map(str::to_owned) };
    cluster.must(lock(Some("stocktaking")));
    let rejected = cluster.refused(two("web:2", "api:1"));
    assert_eq!(rejected.to_string(), "stack `app` is locked by an operator: stocktaking");
    assert_eq!(cluster.apply(Command::RemoveStack { stack: stack_name("app") }), Err(rejected.clone()));
    assert_eq!(cluster.apply(lock(Some("mine"))), Err(rejected));
    assert!(cluster.scale("app/web", 2).changed);
    cluster.must(lock(None));
    assert!(cluster.deploy(two("web:2", "api:1")).changed);
}

#[test]
fn a_digest_that_was_rolled_back_is_remembered() {
    let spec = |content: &str| {
        let web = service("web:latest").start_first().with(|spec| {
            (spec.refresh, spec.container.image.digest) = (Some(Milliseconds(60_000)), Some(digest(content)));
        });
        stack("app", [("web", web)])
    };
    let mut cluster = deployed(1, spec("good"));
    release(&mut cluster, spec("bad"), Some("web"), ReleaseOptions { atomic: true, ..ReleaseOptions::default() })
        .unwrap();
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.settle_over_time();
    cluster.deploy(spec("unwanted"));
    cluster.settle_over_time();
    roll_back(&mut cluster, false);
    assert_eq!(cluster.service("app/web").rolled_back_digests, [digest("unwanted"), digest("bad")]);
}

#[test]
fn updating_an_external_secret_replaces_only_its_users_and_can_be_rolled_back() {
    let (kind, name) = (FileKind::Secret, || "key".to_owned());
    let (id, content) = (|byte| ContentId::of_bytes([byte; 32]), |byte| Content(vec![byte]));
    let mut cluster = Cluster::of_nodes(1);
    cluster.must(Command::CreateFile {
        kind,
        name: name(),
        labels: Default::default(),
        id: id(1),
        content: content(1),
    });
    let mut spec = two("web:1", "api:1");
    let reference = serde_json::from_value(serde_json::json!({"source": "key", "target": "/key"})).unwrap();
    spec.services.get_mut(&key("app/web").service).unwrap().container.secrets.push(reference);
    spec.secrets.insert(name(), SharedFile { external: true, name: Some(name()), ..SharedFile::default() });
    cluster.deploy(spec);
    cluster.settle_over_time();
    let api = cluster.active("app/api");
    let mounted = |cluster: &Cluster| cluster.active("app/web")[0].spec.files[0].content.clone();
    let update = || Command::UpdateFile { kind, name: name(), id: id(2), content: content(2) };
    cluster.must(update());
    cluster.settle_over_time();
    assert_eq!((mounted(&cluster), cluster.active("app/api")), (id(2), api));
    assert!(!cluster.must(update()).changed);
    roll_back(&mut cluster, false);
    assert_eq!(mounted(&cluster), id(1));
    // Only a deploy of the whole stack, or an update of the secret, brings the newest content back.
    for (only, kind) in [("web", ReleaseKind::Edit), ("api", ReleaseKind::Deploy), ("web", ReleaseKind::Edit)] {
        let mut spec = StackSpec::clone(&app(&cluster).spec);
        let mode = &mut spec.services.get_mut(&only.parse().unwrap()).unwrap().mode;
        *mode = mode.with_slots(mode.slots().unwrap() + 1).unwrap();
        release(&mut cluster, spec, Some(only), ReleaseOptions { kind, ..ReleaseOptions::default() }).unwrap();
        cluster.settle_over_time();
        assert!(cluster.active("app/web").iter().all(|task| task.spec.files[0].content == id(1)));
    }
    cluster.must(update());
    cluster.settle_over_time();
    assert_eq!(mounted(&cluster), id(2));
}

#[test]
fn a_failed_service_returns_with_its_own_content_of_a_shared_secret() {
    let id = |byte| ContentId::of_bytes([byte; 32]);
    let mut cluster = Cluster::of_nodes(1);
    let deploy = |cluster: &mut Cluster, (web, api), byte, only: Option<&str>| {
        let mut spec = two(web, api);
        let reference = || serde_json::from_value(serde_json::json!({"source": "key", "target": "/key"})).unwrap();
        spec.services.values_mut().for_each(|service| service.container.secrets.push(reference()));
        spec.secrets.insert("key".to_owned(), SharedFile { content: Some(id(byte)), ..SharedFile::default() });
        cluster.must(Command::Release {
            spec: Box::new(spec),
            expected_revision: None,
            contents: [(id(byte), Content(vec![byte]))].into(),
            services: only.map(|name| [name.parse().unwrap()].into()),
            options: ReleaseOptions::default(),
        });
    };
    deploy(&mut cluster, ("web:1", "api:1"), 1, None);
    cluster.settle_over_time();
    deploy(&mut cluster, ("web:bad", "api:1"), 2, None);
    end_newest(&mut cluster, "app/web", Phase::Failed);
    for api in ["api:2", "api:3"] {
        cluster.settle_over_time();
        deploy(&mut cluster, ("web:bad", api), 2, Some("api"));
    }
    roll_back(&mut cluster, false);
    assert!(cluster.all_run_image("app/api", "api:2") && cluster.all_run_image("app/web", "web:1"));
    assert_eq!(
        ["app/web", "app/api"].map(|name| cluster.active(name)[0].spec.files[0].content.clone()),
        [id(1), id(2)]
    );
    assert_eq!(rollback_of(app(&cluster), Scope::Stack), None);
}

#[test]
fn an_automatic_update_changes_a_service_and_its_migration_only_together() {
    let mut spec = with_migration(1, |web| web);
    let reference = spec.services.values().next().unwrap().container.image.clone();
    for service in spec.services.values_mut() {
        (service.container.image, service.refresh) = (reference.clone(), Some(stack_model::Milliseconds(60_000)));
    }
    let mut cluster = Cluster::of_nodes(1);
    migrate(&mut cluster, spec.clone(), Phase::Complete);
    let waits = |cluster: &Cluster| {
        let stack = &cluster.state.stacks[&spec.name];
        stack_impact::migrations::splitting_update(&cluster.state, stack, &reference.reference).is_some()
    };
    assert!(!waits(&cluster));
    for stopped in [true, false] {
        cluster.must(Command::SetStopped { services: [key("app/web")].into(), stopped, temporary: false });
        assert_eq!(waits(&cluster), stopped);
    }
    let (mut pinned, web) = (spec.clone(), key("app/web").service);
    pinned.services.get_mut(&web).unwrap().container.image.reference = "web:pinned".to_owned();
    let expected_revision = cluster.state.stacks[&spec.name].revision;
    cluster.must(Command::EditStack {
        spec: Box::new(pinned.clone()),
        expected_revision,
        service: Some(web),
        force: false,
    });
    assert!(waits(&cluster));
    pinned.services.values_mut().for_each(|service| service.labels.extend([("in".to_owned(), "file".to_owned())]));
    cluster.deploy(pinned);
    assert!(!waits(&cluster));
}
