//! The rules and the evaluator on a modelled cluster: which messages a receiver gets, and when.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_alerts::message::Message;
use stack_alerts::{Evaluator, rules};
use stack_model::alert::{AlertReceiver, DiskUsage, Problem, ReceiverSecret, WebhookFormat};
use stack_model::ingress::{IngressRoute, RouteProtocol};
use stack_model::inventory::{Inventory, StandbyCopy, VolumeIdentity};
use stack_model::job::JobSchedule;
use stack_model::report::Port;
use stack_model::spec::{BackupSpec, RestartCondition, RestartPolicy, StandbySpec};
use stack_model::{Availability, Content, Exit, Health, Milliseconds, Phase, Readiness, Report, StackSpec, Timestamp};
use stack_planner::Command;
use stack_planner::alerts::{AlertChange, Observations};
use stack_planner::ingress::certificates::{CertificateChange, CertificateRecord, Issued, Issuer};
use stack_planner::release::ReleaseOptions;
use stack_planner::volumes::moves::{LastBackup, VolumeChange};
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{key, service, stack};

const DAY: u64 = 86_400_000;
const NONE: [&str; 0] = [];

struct Watched {
    cluster: Cluster,
    evaluator: Evaluator,
}

impl Watched {
    fn new(nodes: u64) -> Self {
        let mut watched = Self { cluster: Cluster::of_nodes(nodes), evaluator: Evaluator::default() };
        watched.add_receiver("pager");
        watched
    }

    fn with(nodes: u64, spec: StackSpec) -> Self {
        let mut watched = Self::new(nodes);
        watched.cluster.deploy(spec);
        watched.cluster.settle_over_time();
        watched
    }

    fn change(&mut self, change: AlertChange) {
        self.cluster.must(Command::ChangeAlerts { change });
    }

    fn add_receiver(&mut self, name: &str) {
        let target = AlertReceiver::Webhook { format: WebhookFormat::Generic, url: ReceiverSecret(String::new()) };
        self.change(AlertChange::Receiver { name: name.to_owned(), target: Some(target) });
    }

    fn deliver(&mut self, receiver: &str) -> Vec<String> {
        let alerts = Arc::clone(&self.cluster.state.alerts);
        let titles =
            alerts.undelivered(receiver).map(|one| Message::new("", &alerts.settings, vec![one.clone()]).title);
        self.change(AlertChange::Delivery { receiver: receiver.to_owned(), up_to: alerts.last_id, error: None });
        // The duration of a resolved alert is not the subject of these tests.
        let short = |title: String| match title.split_once(": ") {
            Some((status, summary)) if status.starts_with("resolved") => format!("resolved: {summary}"),
            _ => title,
        };
        titles.map(short).collect()
    }

    /// Evaluates each second after `act`, and returns the titles of the new notifications.
    fn during(&mut self, seconds: u64, mut act: impl FnMut(&mut Cluster, u64)) -> Vec<String> {
        for second in 0..seconds {
            act(&mut self.cluster, second);
            let (state, now) = (&self.cluster.state, self.cluster.now);
            if let Some(change) = self.evaluator.evaluate(state, rules::find(state, now), now) {
                self.change(change);
            }
            self.cluster.pass(1000);
        }
        self.deliver("pager")
    }

    fn wait(&mut self, seconds: u64) -> Vec<String> {
        self.during(seconds, |cluster, _| drop(cluster.decide()))
    }

    fn heal(&mut self, seconds: u64) -> Vec<String> {
        self.during(seconds, |cluster, _| drop(cluster.settle()))
    }

    fn problems(&self) -> Vec<Problem> {
        rules::find(&self.cluster.state, self.cluster.now).into_iter().map(|finding| finding.problem).collect()
    }

    fn promote(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.cluster.must(Command::SetRole { id: node(*number), raft_id: Some(*number) });
        }
    }
}

/// The containers of the current version exit after `run` milliseconds, and wait for their restart.
fn crash(cluster: &mut Cluster, service: &str, run: u64, out_of_memory: bool) {
    let (now, version) = (cluster.now, cluster.service(service).version);
    for task in cluster.active(service).into_iter().filter(|task| task.spec_version == version && !task.held) {
        cluster.say(task.id, |status| {
            let reason = "ended with exit code 3".to_owned();
            status.exits.push(Exit { started_at: now - Milliseconds(run), time: now, code: 3, out_of_memory, reason });
            status.exits.drain(..status.exits.len().saturating_sub(Exit::MAX_KEPT));
            (status.phase, status.ready, status.pid, status.exit_code) = (Phase::Running, false, None, Some(3));
            status.restarts += 1;
        });
    }
}

fn recover(cluster: &mut Cluster, service: &str) {
    let now = cluster.now;
    for task in cluster.active(service) {
        cluster.say(task.id, |status| (status.ready, status.pid, status.since) = (true, Some(7), now));
    }
}

fn shop(version: &str, replicas: u32) -> StackSpec {
    stack("shop", [("web", service(version).replicas(replicas))])
}

/// A database with a volume, and a service that depends on it.
fn with_database() -> StackSpec {
    let mut spec = stack("shop", [("db", service("db:1")), ("web", service("web:1").replicas(4))]);
    let mount = serde_json::json!({"source": {"volume": {"name": "data"}}, "target": "/data"});
    spec.services
        .get_mut(&key("shop/db").service)
        .unwrap()
        .container
        .mounts
        .push(serde_json::from_value(mount).unwrap());
    let dependency = serde_json::from_value(serde_json::json!({"condition": "started"})).unwrap();
    spec.services.get_mut(&key("shop/web").service).unwrap().depends_on.insert("db".parse().unwrap(), dependency);
    spec.volumes.insert("data".to_owned(), Default::default());
    spec
}

#[test]
fn a_lost_controller_with_20_tasks_is_one_message_also_across_leader_changes() {
    let mut watched = Watched::with(3, shop("web:1", 60));
    watched.promote(&[2, 3]);
    watched.cluster.set_readiness(2, Readiness::Down);
    assert_eq!(watched.wait(29), NONE);
    assert_eq!(watched.wait(600), ["critical: node-2 is down"]);
    let [problem] = watched.problems().try_into().unwrap();
    assert_eq!(
        problem.details[1..],
        ["20 tasks were rescheduled", "the quorum is at risk: 2 of 3 controllers are available, and 2 are needed"]
    );
    watched.evaluator = Evaluator::default();
    assert_eq!(watched.heal(600), NONE);
    watched.cluster.set_readiness(2, Readiness::Ready);
    assert_eq!(watched.heal(20), NONE);
    watched.evaluator = Evaluator::default();
    assert_eq!(watched.heal(600), ["resolved: node-2 is down"]);
}

#[test]
fn a_host_that_flaps_is_one_message_and_a_short_outage_is_none() {
    let mut watched = Watched::new(2);
    let flap = |period: u64| {
        move |cluster: &mut Cluster, second: u64| {
            cluster.set_readiness(2, if second % period < period - 10 { Readiness::Down } else { Readiness::Ready })
        }
    };
    assert_eq!(watched.during(300, flap(30)), NONE);
    assert_eq!(watched.during(600, flap(60)), ["warning: node-2 is down"]);
}

#[test]
fn the_host_of_a_database_explains_its_dependents_and_its_copies() {
    let mut spec = with_database();
    spec.volumes.get_mut("data").unwrap().standby = Some(StandbySpec::rounds(Milliseconds(60_000), Milliseconds(1000)));
    let mut watched = Watched::with(2, spec);
    let home = u64::try_from(watched.cluster.active("shop/db")[0].node.bits()).unwrap();
    watched.cluster.set_readiness(home, Readiness::Down);
    watched.cluster.settle();
    let titles = watched.during(300, |cluster, _| crash(cluster, "shop/web", 100, false));
    assert_eq!(titles, [format!("critical: node-{home} is down")]);
    let [problem] = watched.problems().try_into().unwrap();
    let keys: Vec<_> = problem.consequences.iter().map(|one| one.key.as_str()).collect();
    assert_eq!(keys, ["service:shop/db", "service:shop/web", "standby:shop_data"]);
}

#[test]
fn other_teams_see_that_a_host_is_down_but_not_what_it_had() {
    let mut watched = Watched::with(2, with_database());
    let home = u64::try_from(watched.cluster.active("shop/db")[0].node.bits()).unwrap();
    watched.cluster.set_readiness(home, Readiness::Down);
    watched.heal(300);
    let [problem] = watched.problems().try_into().unwrap();
    let public = rules::public_part(&problem).unwrap();
    assert_eq!(problem.details[2], "it has data of shop_data");
    assert_eq!((problem.details.len(), &public.details[..]), (3, &problem.details[..1]), "{problem:?}");
    assert_eq!(public.summary, problem.summary);
}

#[test]
fn a_drained_host_may_be_down_unless_the_quorum_needs_it() {
    let mut watched = Watched::new(4);
    watched.promote(&[2, 3]);
    for (number, expected) in [(4, &[][..]), (3, &["critical: the drained controller node-3 is down"])] {
        watched.cluster.set_availability(number, Availability::Drain);
        watched.cluster.set_readiness(number, Readiness::Down);
        assert_eq!(watched.wait(100), expected);
    }
}

#[test]
fn a_full_disk_explains_a_silent_controller() {
    let mut watched = Watched::new(3);
    watched.promote(&[2, 3]);
    let observe = |percent, is_silent: bool| {
        let disk = DiskUsage { path: "/var/lib/stack".to_owned(), percent, of_inodes: false, free_bytes: 0 };
        let silent_controllers = is_silent.then_some(node(3)).into_iter().collect();
        AlertChange::Observe(Observations {
            full_disks: BTreeMap::from([(node(3), disk)]),
            silent_controllers,
            ..Observations::default()
        })
    };
    for (percent, is_silent, expected) in [
        (91, false, &["warning: the disk of node-3 is 91 % full"][..]),
        (95, false, &[]),
        (100, true, &["critical: the disk of node-3 is 100 % full"]),
        (92, false, &[]),
    ] {
        watched.change(observe(percent, is_silent));
        assert_eq!(watched.wait(100), expected);
    }
}

#[test]
fn a_slow_rollout_is_no_alert_while_it_makes_progress() {
    let mut watched = Watched::with(2, shop("web:1", 6));
    watched.cluster.deploy(shop("web:2", 6));
    let titles = watched.during(3000, |cluster, second| {
        cluster.decide();
        if second % 100 == 0 {
            cluster.follow_assignments();
        }
    });
    assert_eq!(titles, NONE);
    assert!(watched.cluster.all_run_image("shop/web", "web:2"));
    watched.cluster.scale("shop/web", 7);
    assert_eq!(watched.wait(299), NONE);
    assert_eq!(watched.wait(5), ["warning: shop/web has 6 of 7 replicas ready"]);
}

#[test]
fn replicas_without_a_place_are_reported_with_the_reason() {
    let mut watched = Watched::new(1);
    watched.cluster.deploy(stack("shop", [("web", service("web:1").reserve_memory(5 * GIB).replicas(2))]));
    assert_eq!(watched.heal(59), NONE);
    assert_eq!(watched.heal(5), ["warning: shop/web has 1 of 2 replicas ready"]);
    assert!(watched.problems()[0].details[0].contains("memory"), "{:?}", watched.problems());
}

#[test]
fn crashes_at_the_start_are_no_alert_and_a_loop_is_one() {
    let mut watched = Watched::with(1, shop("web:1", 2));
    assert_eq!(watched.during(5, |cluster, _| crash(cluster, "shop/web", 100, false)), NONE);
    recover(&mut watched.cluster, "shop/web");
    assert_eq!(watched.wait(600), NONE);
    let every_two_minutes = |cluster: &mut Cluster, second: u64| {
        if second.is_multiple_of(120) {
            crash(cluster, "shop/web", 120_000, false);
            recover(cluster, "shop/web");
        }
    };
    assert_eq!(watched.during(3600, every_two_minutes), ["critical: shop/web keeps crashing"]);
    assert_eq!(watched.wait(300), ["resolved: shop/web keeps crashing"]);
}

#[test]
fn successful_exits_after_some_seconds_are_a_loop_only_for_a_server() {
    for (routes, expected) in [(0, &[][..]), (1, &["critical: shop/web keeps crashing"])] {
        let web = service("web:1").with(|spec| spec.ingress = vec![IngressRoute::new("shop.test", 80); routes]);
        let mut watched = Watched::with(1, stack("shop", [("web", web)]));
        let task = watched.cluster.active("shop/web")[0].id;
        let titles = watched.during(600, |cluster, second| {
            if second.is_multiple_of(12) {
                crash(cluster, "shop/web", 12_000, false);
                cluster.say(task, |status| status.exits.iter_mut().for_each(|exit| exit.code = 0));
                recover(cluster, "shop/web");
            }
        });
        assert_eq!(Vec::from_iter(titles.into_iter().filter(|title| title.contains("shop/web"))), expected);
    }
}

#[test]
fn one_oom_kill_is_reported_although_the_container_runs_again() {
    let mut watched = Watched::with(1, shop("web:1", 1));
    crash(&mut watched.cluster, "shop/web", DAY, true);
    recover(&mut watched.cluster, "shop/web");
    assert_eq!(watched.wait(500), ["warning: shop/web ran out of memory"]);
    assert_eq!(watched.wait(200), ["resolved: shop/web ran out of memory"]);
}

#[test]
fn a_failing_health_check_is_named() {
    let mut watched = Watched::with(1, shop("web:1", 1));
    let task = watched.cluster.active("shop/web")[0].id;
    watched.cluster.say(task, |status| (status.ready, status.health) = (false, Some(Health::Starting)));
    assert_eq!(watched.problems()[0].details, ["web.1 on node-1 has not passed its health check yet"]);
    (0..Exit::MAX_KEPT).for_each(|_| crash(&mut watched.cluster, "shop/web", 90_000, false));
    watched.cluster.say(task, |status| status.exits.iter_mut().for_each(|exit| exit.reason = Exit::UNHEALTHY.into()));
    assert_eq!(watched.wait(100), ["critical: shop/web keeps failing its health check"]);
}

#[test]
fn a_failed_release_and_its_crash_loop_are_one_message() {
    for atomic in [false, true] {
        let mut watched = Watched::with(2, shop("web:1", 3));
        let options = ReleaseOptions { atomic, ..ReleaseOptions::default() };
        let (spec, contents) = (Box::new(shop("web:2", 3)), Default::default());
        let release = watched
            .cluster
            .must(Command::Release { spec, expected_revision: None, contents, services: None, options })
            .revision;
        watched.cluster.settle();
        let titles = watched.during(900, |cluster, _| {
            if cluster.service("shop/web").spec.container.image.reference == "web:2" {
                crash(cluster, "shop/web", 100, false);
                cluster.decide();
            } else {
                cluster.settle();
            }
        });
        let summary = format!("release {release} of shop failed{}", if atomic { " and was rolled back" } else { "" });
        assert_eq!(titles, [format!("warning: {summary}")]);
        watched.cluster.deploy(shop("web:3", 3));
        assert_eq!(watched.heal(300), [format!("resolved: {summary}")]);
    }
}

#[test]
fn a_failed_release_hides_no_later_outage_of_another_service() {
    let mut watched = Watched::with(1, shop("web:1", 1));
    let revision =
        watched.cluster.deploy(stack("shop", [("web", service("web:2")), ("worker", service("worker:1"))])).revision;
    watched.cluster.settle();
    let crashing = |services: &'static [&str]| {
        move |cluster: &mut Cluster, _| {
            services.iter().for_each(|service| crash(cluster, service, 100, false));
            cluster.decide();
        }
    };
    (0..Exit::MAX_KEPT).for_each(|_| crash(&mut watched.cluster, "shop/worker", 100, false));
    let first = watched.during(900, crashing(&["shop/worker"]));
    assert_eq!(first, [format!("critical: release {revision} of shop failed")]);
    let second = watched.during(900, crashing(&["shop/worker", "shop/web"]));
    assert_eq!(second, ["critical: shop/web keeps crashing"]);
}

#[test]
fn a_scheduled_job_is_failed_until_a_run_succeeds() {
    let once = RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() };
    let schedule = Some(JobSchedule { cron: "0 0 1 6 *".to_owned(), ..JobSchedule::default() });
    let mut watched = Watched::new(1);
    watched.cluster.deploy(stack(
        "shop",
        [("report", service("job:1").job(1, 1).restart(once).with(|spec| spec.schedule = schedule))],
    ));
    for (phase, expected) in [
        (Phase::Failed, &["warning: shop/report failed in its last run"][..]),
        (Phase::Failed, &[]),
        (Phase::Complete, &["resolved: shop/report failed in its last run"]),
    ] {
        watched.heal(5);
        watched.cluster.must(Command::RunJob { service: key("shop/report") });
        assert_eq!(watched.heal(100), NONE);
        let task = watched.cluster.active("shop/report")[0].id;
        watched
            .cluster
            .say(task, |status| (status.phase, status.exit_code) = (phase, Some((phase == Phase::Failed).into())));
        assert_eq!(watched.wait(100), expected);
    }
}

#[test]
fn a_backup_is_reported_when_it_is_overdue_and_while_it_fails() {
    let mut spec = with_database();
    let backup: BackupSpec =
        serde_json::from_value(serde_json::json!({"schedule": "0 3 * * *", "to": "/backups", "keep": 7})).unwrap();
    spec.volumes.get_mut("data").unwrap().backup = Some(backup);
    let mut watched = Watched::with(1, spec);
    assert_eq!(watched.wait(100), NONE);
    watched.cluster.pass(DAY);
    assert_eq!(watched.wait(100), ["warning: the backup of volume shop_data is overdue"]);
    for (problem, expected) in
        [(Some("no space".to_owned()), &[][..]), (None, &["resolved: the backup of volume shop_data failed"])]
    {
        let change = VolumeChange::BackUp(LastBackup { due: watched.cluster.now, problem, succeeded: None });
        watched.cluster.must(Command::ChangeVolume { name: "shop_data".to_owned(), change });
        assert_eq!(watched.wait(100), expected);
    }
}

#[test]
fn a_volume_that_would_not_fail_over_is_reported_and_critical_once_its_host_is_down() {
    let mut spec = with_database();
    let (rounds, max_loss) = (StandbySpec::rounds(Milliseconds(600_000), Milliseconds(1000)), Some(Milliseconds(DAY)));
    spec.volumes.get_mut("data").unwrap().standby = Some(StandbySpec { auto_failover: true, max_loss, ..rounds });
    let mut watched = Watched::with(2, spec);
    assert_eq!(watched.wait(120), ["warning: volume shop_data would not fail over"]);
    assert!(format!("{:?}", watched.problems()).contains("it needs three controllers"));
    let home = u64::try_from(watched.cluster.active("shop/db")[0].node.bits()).unwrap();
    watched.cluster.set_readiness(home, Readiness::Down);
    assert!(watched.wait(120).iter().any(|title| title.starts_with("critical")));
    assert!(watched.problems().iter().any(|problem| format!("{problem:?}").contains("shop_data does not fail over")));
}

#[test]
fn a_standby_copy_is_reported_while_it_is_old_or_cannot_be_updated() {
    const FIRING: [&str; 1] = ["warning: the standby copy of volume shop_data is not up to date"];
    const RESOLVED: [&str; 1] = ["resolved: the standby copy of volume shop_data is not up to date"];
    let mut spec = with_database();
    spec.volumes.get_mut("data").unwrap().standby = Some(StandbySpec::rounds(Milliseconds(60_000), Milliseconds(1000)));
    let mut watched = Watched::with(2, spec);
    let node = node(3 - u64::try_from(watched.cluster.active("shop/db")[0].node.bits()).unwrap());
    let update_copy = |cluster: &mut Cluster| {
        let volumes = [("shop_data".to_owned(), VolumeIdentity { id: Some("first".to_owned()), generation: 1 })].into();
        let standbys = [(
            "shop_data".to_owned(),
            StandbyCopy { volumes, taken_at: Some(cluster.now), replicas: Default::default() },
        )]
        .into();
        let inventory = Some(Inventory { standbys, ..Inventory::default() });
        let report = Report { node, generation: cluster.state.generations[&node], tasks: BTreeMap::new(), inventory };
        cluster.must(Command::Report { reports: vec![report] });
    };
    update_copy(&mut watched.cluster);
    assert_eq!(watched.wait(240), NONE, "three intervals and a minute");
    assert_eq!(watched.wait(60), FIRING);
    update_copy(&mut watched.cluster);
    assert_eq!(watched.wait(60), RESOLVED);
    for (problem, expected) in [(Some("no space".to_owned()), FIRING), (None, RESOLVED)] {
        let change = VolumeChange::Standby { problem };
        watched.cluster.must(Command::ChangeVolume { name: "shop_data".to_owned(), change });
        assert_eq!(watched.wait(60), expected);
    }
}

#[test]
fn a_certificate_is_reported_after_its_renewal_has_failed_for_long() {
    let route =
        serde_json::from_value(serde_json::json!({"host": "shop.test", "path": "/", "port": 80, "tls": "internal"}))
            .unwrap();
    let mut watched =
        Watched::with(1, stack("shop", [("web", service("web:1").with(|spec| spec.ingress.push(route)))]));
    let issued = Some(Issued::new(Content(Vec::new()), (Timestamp(0), Timestamp(90 * DAY)), None));
    let record = Box::new(CertificateRecord { issued, ..CertificateRecord::default() });
    let change = CertificateChange::Put { issuer: Issuer::Internal, host: "shop.test".to_owned(), record };
    watched.cluster.must(Command::ChangeCertificate { change });
    for (days, expected) in [
        (75, &[][..]),
        (2, &["warning: the certificate of shop.test expires in 12 days"]),
        (5, &[]),
        (10, &["critical: the certificate of shop.test has expired"]),
    ] {
        watched.cluster.pass(days * DAY);
        assert_eq!(watched.wait(100), expected);
    }
}

#[test]
fn a_route_without_its_authentication_service_is_reported() {
    let options = serde_json::json!({"forward_auth": {"service": "sso/login", "path": "/"}});
    let route = serde_json::json!({"host": "shop.test", "path": "/", "port": 80, "tls": "none", "options": options});
    let web = service("web:1").with(|spec| spec.ingress.push(serde_json::from_value(route).unwrap()));
    let mut watched = Watched::with(1, stack("shop", [("web", web)]));
    assert_eq!(
        watched.wait(200),
        ["critical: shop/web is closed at http://shop.test/: its authentication service `sso/login` has no route"]
    );
    let login = service("login").with(|spec| spec.ingress.push(IngressRoute::new("login.test", 80)));
    watched.cluster.deploy(stack("sso", [("login", login)]));
    watched.cluster.settle_over_time();
    let is_reported = |watched: &Watched| watched.problems().iter().any(|one| one.summary.ends_with("no ready task"));
    assert!(!is_reported(&watched));
    watched.cluster.scale("sso/login", 0);
    watched.cluster.settle_over_time();
    assert!(is_reported(&watched));
}

#[test]
fn a_silence_postpones_a_message_and_never_hides_a_resolution() {
    let mut watched = Watched::new(3);
    let silence = |name: &str| AlertChange::Silence {
        kind: None,
        subject: Some(name.to_owned()),
        duration: Milliseconds(200_000),
        comment: None,
    };
    watched.change(silence("node-2"));
    watched.change(silence("node-3"));
    watched.cluster.set_readiness(2, Readiness::Down);
    watched.cluster.set_readiness(3, Readiness::Down);
    assert_eq!(watched.wait(100), NONE);
    watched.cluster.set_readiness(3, Readiness::Ready);
    assert_eq!(watched.wait(200), ["warning: node-2 is down"]);
    watched.add_receiver("late");
    watched.change(silence("node-2"));
    watched.cluster.set_readiness(2, Readiness::Ready);
    assert_eq!(watched.wait(100), ["resolved: node-2 is down"]);
    assert_eq!(watched.deliver("late"), ["warning: node-2 is down", "resolved: node-2 is down"]);
}

#[test]
fn the_outbox_is_bounded_while_a_receiver_fails() {
    let mut watched = Watched::new(2);
    watched.add_receiver("broken");
    watched.cluster.set_readiness(2, Readiness::Down);
    let [problem] = watched.problems().try_into().unwrap();
    for round in 0..2100 {
        let (firing, resolved) =
            if round % 2 == 0 { (vec![problem.clone()], Vec::new()) } else { (Vec::new(), vec![problem.key.clone()]) };
        watched.change(AlertChange::Evaluate {
            updated: Vec::new(),
            generation: watched.cluster.state.alerts.generation,
            firing,
            resolved,
        });
    }
    assert_eq!(watched.deliver("pager").len(), 2000);
    assert_eq!(watched.cluster.state.alerts.outbox.len(), 2000);
    watched.change(AlertChange::Receiver { name: "broken".to_owned(), target: None });
    assert_eq!(watched.cluster.state.alerts.outbox.len(), 100);
}

#[test]
fn an_update_that_cannot_be_placed_is_a_problem_while_the_old_task_serves() {
    let mut watched = Watched::with(2, stack("shop", [("web", service("web:1"))]));
    watched.cluster.deploy(stack("shop", [("web", service("web:2").reserve_memory(1000 * GIB))]));
    watched.cluster.settle();
    assert_eq!(watched.cluster.ready("shop/web"), 1);
    let [problem] = watched.problems().try_into().unwrap();
    assert_eq!(problem.summary, "shop/web cannot replace its outdated tasks");
    assert_eq!(problem.details, [watched.cluster.unplaced("shop/web")]);
}

#[test]
fn a_version_that_waits_for_a_removed_or_scaled_away_job_is_a_problem() {
    let mut watched = Watched::with(1, shop("1", 1));
    let mut spec = shop("2", 1);
    let dependency = serde_json::from_value(serde_json::json!({"condition": "completed"})).unwrap();
    spec.services.values_mut().for_each(|web| _ = web.depends_on.insert(key("shop/job").service, dependency));
    let without_job = Box::new(spec.clone());
    spec.services.insert(key("shop/job").service, service("job").job(1, 1).spec());
    let cluster = &mut watched.cluster;
    let expected_revision = cluster.deploy(spec).revision;
    cluster.settle_over_time();
    cluster.report_phase(cluster.active("shop/job")[0].id, Phase::Failed, "");
    cluster.settle_over_time();
    let mut scaled = cluster.clone();
    scaled.scale("shop/job", 0);
    scaled.settle_over_time();
    scaled.pass(2 * DAY);
    let keys: Vec<_> = rules::find(&scaled.state, scaled.now).into_iter().map(|found| found.problem.key).collect();
    assert_eq!(keys, ["release:shop"]);

    let service = Some(key("shop/job").service);
    cluster.must(Command::EditStack { spec: without_job, expected_revision, service, force: false });
    cluster.settle_over_time();
    let [problem] = watched.problems().try_into().unwrap();
    assert_eq!(problem.details, ["waiting for `job` to be deployed"]);
}

#[test]
fn a_second_total_outage_is_sent_and_the_alert_follows_its_problem() {
    let mut watched = Watched::with(1, shop("web:1", 2));
    for _ in 0..2 {
        crash(&mut watched.cluster, "shop/web", 600_000, false);
        assert_eq!(watched.wait(70), ["critical: shop/web has 0 of 2 replicas ready"]);
        let task = watched.cluster.active("shop/web")[0].id;
        watched.cluster.say(task, |status| status.ready = true);
        assert_eq!(watched.wait(40), NONE);
        assert_eq!(
            watched.cluster.state.alerts.open["service:shop/web"].alert.problem.summary,
            "shop/web has 1 of 2 replicas ready"
        );
    }
}

#[test]
fn a_release_whose_other_services_stay_is_rolled_back_only_in_part() {
    let version = |web, api| {
        let web = service(web).start_first().on_failure(stack_model::spec::FailureAction::Rollback);
        stack("shop", [("web", web), ("api", service(api))])
    };
    let mut watched = Watched::with(1, version("web:1", "api:1"));
    let revision = watched.cluster.deploy(version("web:2", "api:2")).revision;
    watched.cluster.decide();
    crash(&mut watched.cluster, "shop/web", 5, false);
    assert_eq!(watched.heal(100), [format!("warning: release {revision} of shop failed and was rolled back in part")]);
}

#[test]
fn each_failed_release_is_sent() {
    let version = |image| {
        stack("shop", [("web", service(image).start_first().on_failure(stack_model::spec::FailureAction::Rollback))])
    };
    let mut watched = Watched::with(1, version("web:1"));
    for image in ["web:2", "web:3"] {
        let revision = watched.cluster.deploy(version(image)).revision;
        watched.cluster.decide();
        crash(&mut watched.cluster, "shop/web", 5, false);
        assert_eq!(watched.heal(100), [format!("warning: release {revision} of shop failed and was rolled back")]);
    }
}

#[test]
fn work_that_is_absent_without_any_failure_is_a_problem() {
    let schedule = JobSchedule { cron: "* * * * *".to_owned(), ..JobSchedule::default() };
    let mut watched = Watched::new(3);
    watched.promote(&[2, 3]);
    watched.cluster.deploy(stack(
        "shop",
        [
            ("dump", service("dump").job(1, 0).with(|spec| spec.schedule = Some(schedule))),
            ("logs", service("logs").global().only_where("node.labels.missing", "1")),
            ("once", service("once")),
            ("web", service("web").publish(80, None)),
        ],
    ));
    watched.heal(250);
    for name in ["shop/once", "shop/web"] {
        let task = watched.cluster.active(name)[0].id;
        watched.cluster.report_phase(task, Phase::Complete, "ended");
    }
    watched.change(AlertChange::Observe(Observations { missing_votes: [node(3)].into(), ..Observations::default() }));
    assert_eq!(
        watched.problems().into_iter().map(|problem| problem.summary).collect::<Vec<_>>(),
        [
            "the controller on node-3 has no vote",
            "shop/web has 0 of 1 replicas ready",
            "shop/logs has no host to run on",
            "shop/dump misses its schedule"
        ]
    );
}

#[test]
fn the_release_of_another_service_does_not_hide_a_failed_canary() {
    let version =
        |web, api| stack("shop", [("web", service(web).with(|spec| spec.canary = Some(1))), ("api", service(api))]);
    let mut watched = Watched::with(1, version("web:1", "api:1"));
    let cluster = &mut watched.cluster;
    cluster.deploy(version("web:bad", "api:1"));
    cluster.decide();
    let canary = cluster.active("shop/web").into_iter().max_by_key(|task| task.revision).unwrap();
    cluster.report_phase(canary.id, Phase::Failed, "ended");
    cluster.settle_over_time();
    cluster.must(Command::Release {
        spec: Box::new(version("web:bad", "api:2")),
        expected_revision: None,
        contents: BTreeMap::new(),
        services: Some([key("shop/api").service].into()),
        options: ReleaseOptions::default(),
    });
    cluster.settle_over_time();
    let [problem] = watched.problems().try_into().unwrap();
    assert_eq!(problem.summary, "shop/web is still in the update of a failed release");
}

#[test]
fn a_dead_route_or_published_port_is_critical_also_while_a_rename_waits() {
    let web = service("web").publish(80, Some(8080)).with(|spec| spec.ingress = vec![IngressRoute::new("a.test", 81)]);
    for renames in [false, true] {
        let mut watched = Watched::with(1, stack("app", [("web", web.clone())]));
        let task = watched.cluster.active("app/web")[0].id;
        let report = |watched: &mut Watched, port: Option<u16>| {
            watched
                .cluster
                .say(task, |status| status.listening_ports = Some(port.map(Port::tcp).into_iter().collect()));
            let critical =
                watched.problems().into_iter().filter(|one| one.severity == stack_model::alert::Severity::Critical);
            critical.map(|problem| problem.summary).collect::<String>()
        };
        assert_eq!([report(&mut watched, None), report(&mut watched, Some(80))], ["", ""]);
        if renames {
            let unfit = web.clone().with(|spec| spec.placement.constraints = vec!["node.labels.a==b".parse().unwrap()]);
            watched.cluster.deploy(stack("app", [("site", unfit)]));
            watched.cluster.decide();
        }
        assert!(report(&mut watched, None).ends_with("accepts no connections on its published port 8080/tcp"));
        assert_eq!(report(&mut watched, Some(80)), "");
        watched.change(AlertChange::RefusingUpstreams(["app/web:81".to_owned()].into()));
        assert!(report(&mut watched, Some(80)).ends_with("accepts no connections for a.test"));
    }
}

fn listen(watched: &mut Watched, replica: usize, ports: &[u16]) {
    let task = watched.cluster.active("app/web")[replica].id;
    watched.cluster.say(task, |status| status.listening_ports = Some(ports.iter().copied().map(Port::tcp).collect()));
}

#[test]
fn the_old_number_of_a_port_is_watched_while_its_release_waits() {
    for name in ["web", "site"] {
        let mut watched = Watched::with(1, stack("app", [("web", service("web").publish(80, Some(8080)))]));
        listen(&mut watched, 0, &[80]);
        let unfit = service("web").with(|spec| spec.placement.constraints = vec!["node.labels.a==b".parse().unwrap()]);
        watched.cluster.deploy(stack("app", [(name, unfit.publish(80, Some(8081)))]));
        watched.cluster.decide();
        listen(&mut watched, 0, &[]);
        assert!(watched.problems().iter().any(|one| one.summary.ends_with("its published port 8080/tcp")), "{name}");
    }
}

#[test]
fn one_replica_without_its_listener_is_a_warning() {
    let mut watched = Watched::with(1, stack("app", [("web", service("web").replicas(2).publish(80, Some(8080)))]));
    listen(&mut watched, 0, &[80]);
    listen(&mut watched, 1, &[]);
    watched.cluster.pass(60_000);
    let [problem] = watched.problems().try_into().unwrap();
    assert_eq!(problem.summary, "app/web has a replica that refuses a published port");
    assert_eq!(problem.severity, stack_model::alert::Severity::Warning);
    listen(&mut watched, 1, &[80]);
    assert!(watched.problems().is_empty());
}

#[test]
fn a_release_alert_is_not_resolved_during_the_outage_that_it_has_announced() {
    let web = service("web").publish(80, Some(8080));
    let mut watched = Watched::with(1, stack("app", [("web", web.clone())]));
    listen(&mut watched, 0, &[80]);
    listen(&mut watched, 0, &[]);
    watched.cluster.deploy(stack("app", [("web", web.clone()), ("migrate", service("web").job(1, 1))]));
    watched.cluster.decide();
    let job = watched.cluster.active("app/migrate")[0].id;
    watched.cluster.report_phase(job, Phase::Failed, "ended");
    assert_eq!(watched.wait(300).len(), 1);
    watched.cluster.deploy(stack("app", [("web", web)]));
    let messages = watched.wait(300);
    assert!(!messages.iter().any(|title| title.starts_with("resolved")), "{messages:?}");
    listen(&mut watched, 0, &[80]);
    assert!(watched.wait(300).iter().any(|title| title.starts_with("resolved")));
}

#[test]
fn routes_that_no_host_has_confirmed_since_a_restore_are_an_outage() {
    let web = service("web:1").with(|spec| spec.ingress = vec![IngressRoute::new("shop.test", 80)]);
    let Watched { mut cluster, .. } = Watched::with(1, stack("shop", [("web", web)]));
    stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, cluster.now, None);
    let found = rules::find(&cluster.state, cluster.now);
    let problem = &found.iter().find(|one| one.problem.key == "routes:shop").unwrap().problem;
    assert_eq!(problem.summary, "the routes of shop are closed until a host from before the restore returns");
    assert_eq!(problem.severity, stack_model::alert::Severity::Critical);
}

#[test]
fn a_route_is_down_while_only_a_canary_that_it_does_not_use_is_ready() {
    let file = |image, protocol| {
        let mut route = IngressRoute::new("a.test", 80);
        route.options.protocol = protocol;
        stack("app", [("web", service(image).with(|spec| (spec.ingress, spec.canary) = (vec![route], Some(1))))])
    };
    let mut watched = Watched::with(1, file("web:1", RouteProtocol::Http));
    let old = watched.cluster.active("app/web")[0].id;
    watched.cluster.deploy(file("web:2", RouteProtocol::Tcp));
    watched.cluster.settle_over_time();
    assert_eq!(watched.problems(), []);
    watched.cluster.say(old, |status| status.ready = false);
    let [problem] = watched.problems().try_into().unwrap();
    assert_eq!(problem.summary, "app/web has no ready task of the version that serves a.test");
}
