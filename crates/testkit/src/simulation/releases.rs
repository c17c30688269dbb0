//! Several clients release good and bad versions of one stack, and steer its rollouts, while hosts are drained and lost. Also the
//! invariants of releases, which hold in every kind of run.

use stack_model::job::{Concurrency, JobSchedule, RunOutcome};
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::{ReleaseKind, ReleaseOutcome, RolloutAction};
use stack_model::spec::{FailureAction, RestartCondition};
use stack_model::{Availability, DesiredState, Milliseconds, NodeId, Phase, ServiceKey, Slot, StackSpec, Task};
use stack_planner::ingress::IngressChange;
use stack_planner::ingress::certificates::{CertificateChange, Issuer};
use stack_planner::release::history::Version;
use stack_planner::release::rollback::Scope;
use stack_planner::release::{Release, ReleaseOptions};
use stack_planner::rollout::verdict::{Evaluation, evaluate};
use stack_planner::{Change, Command, Plan, Rollout, State, is_current};

use super::world::World;
use crate::specs;

const STACK: &str = "app";
const HOST: &str = "app.test";

impl World {
    /// One action of one of the clients.
    pub(super) fn client_acts(&mut self) -> Result<(), String> {
        let stack = specs::stack_name(STACK);
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        let Some(node) = self.dice.pick(&nodes).copied() else { return Ok(()) };
        let actions = [RolloutAction::Pause, RolloutAction::Resume, RolloutAction::Promote, RolloutAction::Abort];
        let command = match self.dice.below(40) {
            0..=2 => return self.node_command(node, Some(Availability::Drain)),
            3..=7 => return self.node_command(node, Some(Availability::Active)),
            8..=13 => {
                let action = self.dice.pick(&actions).copied().unwrap_or(RolloutAction::Resume);
                let Some(command) = stack_impact::rollback::rollout_command(&self.state, stack, action, None) else {
                    return Ok(());
                };
                command
            }
            14 => Command::SetLock { stack, reason: Some("maintenance".to_owned()) },
            15..=17 => Command::SetLock { stack, reason: None },
            18 | 19 => Command::Scale { replicas: [(specs::key("app/web"), self.count(1, 5))].into() },
            20 => Command::RunJob { service: specs::key("app/report") },
            21 => Command::Restart { services: [specs::key("app/web")].into(), before: None },
            22 | 23 => {
                let Some((target, spec)) =
                    self.state.stacks.get(&stack).and_then(|stack| crate::cluster::rollback_of(stack, Scope::Stack))
                else {
                    return Ok(());
                };
                release(
                    spec,
                    ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), ..ReleaseOptions::default() },
                )
            }
            24..=29 => {
                let (atomic, force) = (self.dice.chance(30), self.dice.chance(10));
                release(
                    self.new_version(true),
                    ReleaseOptions { atomic, force, retry: true, ..ReleaseOptions::default() },
                )
            }
            30 => {
                let page = self.dice.chance(50).then(|| "maintenance".to_owned());
                Command::ChangeIngress { change: IngressChange::Maintenance { host: HOST.to_owned(), page } }
            }
            31 => {
                // The record may be outdated, as that of a deposed leader is.
                let mut record =
                    self.state.ingress.acme.get(HOST).filter(|_| self.dice.chance(80)).cloned().unwrap_or_default();
                record.fail("no".to_owned(), true, None, self.state.time);
                let change =
                    CertificateChange::Put { issuer: Issuer::Acme, host: HOST.to_owned(), record: Box::new(record) };
                Command::ChangeCertificate { change }
            }
            32..=35 => self.access_command(),
            // Releases need time to end.
            _ => return Ok(()),
        };
        // Many commands do not apply to the current state. A rejection must change nothing, which another check covers.
        self.commit(command).map(drop)
    }

    fn count(&mut self, min: u64, max: u64) -> u32 {
        u32::try_from(self.dice.between(min, max)).unwrap_or(1)
    }

    /// A new version with a migration. If it is `adventurous`, it may fail, and have canaries and a schedule.
    fn new_version(&mut self, adventurous: bool) -> StackSpec {
        self.deploys += 1;
        let version = format!("version-{}", self.deploys);
        let mut sometimes = |percent| adventurous && self.dice.chance(percent);
        let (migration_fails, crashes, is_rejected, has_canary) =
            (sometimes(20), sometimes(25), sometimes(8), sometimes(35));
        let migrate = specs::service("migrate").job(1, 0).command(&[
            "exit",
            if migration_fails { "1" } else { "0" },
            "300",
            &version,
        ]);
        let behaviour = if crashes {
            "exit"
        } else if is_rejected {
            "reject"
        } else {
            "serve"
        };
        let action = if self.dice.chance(30) { FailureAction::Rollback } else { FailureAction::Pause };
        let mut web = specs::service("web").replicas(self.count(2, 4)).command(&[behaviour, "1", "400", &version]);
        let route = self
            .dice
            .chance(80)
            .then(|| super::ingress::route(HOST, if self.dice.chance(70) { 80 } else { 81 }, &version));
        let completion = Dependency { condition: DependencyCondition::Completed, ..Dependency::default() };
        web = web.monitor(1_000).on_failure(action).with(|spec| {
            spec.ingress.extend(route);
            spec.canary = has_canary.then_some(1);
            spec.depends_on.insert(specs::key("app/migrate").service, completion);
        });
        if self.dice.chance(50) {
            web = web.start_first();
        }
        let schedule = JobSchedule {
            cron: "* * * * *".to_owned(),
            concurrency: if self.dice.chance(50) { Concurrency::Queue } else { Concurrency::Forbid },
            timeout: Some(Milliseconds(self.dice.between(2_000, 20_000))),
            ..JobSchedule::default()
        };
        let report = specs::service("report").job(2, 0).command(&["exit", "0", "4000", &version]);
        let report = report.with(|spec| spec.schedule = adventurous.then_some(schedule));
        let migrate = migrate.with(|spec| spec.restart.condition = RestartCondition::None);
        // The route moves to another service and back.
        let mut site = None;
        if adventurous && self.deploys.is_multiple_of(3) {
            let mut other = specs::service("site").command(&["serve", &version]).spec();
            other.depends_on.insert(specs::key("app/migrate").service, completion);
            web = web.with(|spec| other.ingress = std::mem::take(&mut spec.ingress));
            site = Some((specs::key("app/site").service, other));
        }
        let mut stack = specs::stack(STACK, [("migrate", migrate), ("web", web), ("report", report)]);
        stack.services.extend(site);
        stack
    }

    /// Deploys a version that works, as the first or the last release of a run.
    pub(super) fn release_what_works(&mut self) -> Result<(), String> {
        let _ = self.commit(Command::SetLock { stack: specs::stack_name(STACK), reason: None })?;
        let spec = self.new_version(false);
        self.must(release(spec, ReleaseOptions::default()))
    }

    /// Checks, once all hosts work again, that no slot is empty because its rollout is stuck.
    pub(super) fn check_healing(&mut self) -> Result<(), String> {
        let key = specs::key("app/web");
        let Some(service) = self.state.services.get(&key).filter(|service| service.rollout.is_frozen()) else {
            return Ok(());
        };
        self.summary.frozen_rollouts += 1;
        let command = service
            .rollout
            .stable()
            .into_iter()
            .flat_map(|stable| stable.task_spec.container.command.iter().flatten())
            .next();
        if command.is_none_or(|word| word != "serve") {
            return Ok(());
        }
        for slot in (1..=service.spec.mode.slots().unwrap_or(0)).map(Slot::Replica) {
            let is_reached = |task: &Task| {
                !service.rollout.is_gated() && !service.rollout.has_canaries() && is_current(service, task)
            };
            let is_filled = |task: &Task| task.is_active() && (task.status.ready || task.status.restarts > 0);
            if !self.state.tasks_in(&key, slot).any(|task| is_filled(task) || is_reached(task)) {
                return Err(format!(
                    "slot {slot} of {key} is empty while its rollout is frozen: {:?}",
                    service.unplaced
                ));
            }
        }
        Ok(())
    }

    /// Checks in a quiet cluster that every release has ended, or waits for something that its reasons name.
    pub(super) fn check_releases_end(&self) -> Result<(), String> {
        for (name, stack) in &self.state.stacks {
            let mut services = self.state.services.iter().filter(|(key, _)| key.stack == *name);
            let is_complete =
                |(_, service): (_, &stack_planner::Service)| service.rollout == Rollout::Complete && !service.removing;
            let mut routed = self.state.ingress.services.iter().filter(|(key, _)| key.stack == *name);
            if stack.latest_release().is_some_and(|(_, release)| release.outcome == ReleaseOutcome::Succeeded)
                && self.state.services_of(name).all(is_complete)
                && let Some((key, routed)) = routed.find(|(_, routed)| routed.is_in_transition())
            {
                return Err(format!("a route of {key} is still moving: {routed:?}"));
            }
            match evaluate(&self.state, stack, self.leader_clock()) {
                None | Some(Evaluation::Waiting { needs_operator: true, .. }) => {}
                Some(Evaluation::Waiting { reasons, .. })
                    if services.any(|(_, service)| {
                        let mut unplaced = service.unplaced.iter();
                        unplaced.any(|unplaced| reasons.iter().any(|reason| reason.ends_with(&unplaced.reason)))
                    }) => {}
                Some(other) => return Err(format!("the release of {name} does not end: {other:?}")),
            }
        }
        Ok(())
    }

    /// Checks the verdicts of a plan against the state that it was made from, and counts them.
    pub(super) fn check_verdicts(&mut self, plan: &Plan) -> Result<(), String> {
        for change in &plan.changes {
            match change {
                Change::DecideRelease { stack, verdict, .. } if verdict.outcome == ReleaseOutcome::Succeeded => {
                    self.summary.successful_releases += 1;
                    check_success(&self.state, stack)?;
                }
                Change::DecideRelease { .. } => self.summary.failed_releases += 1,
                Change::FireSchedule { .. } => self.summary.due_times += 1,
                _ => {}
            }
        }
        Ok(())
    }
}

fn release(spec: StackSpec, options: ReleaseOptions) -> Command {
    Command::Release {
        spec: Box::new(spec),
        expected_revision: None,
        contents: Default::default(),
        services: None,
        options,
    }
}

/// Checks that every slot of a successful release runs, or has completed, exactly the container that it specifies.
fn check_success(state: &State, name: &stack_model::StackName) -> Result<(), String> {
    let stack = state.stacks.get(name).ok_or("a verdict without a stack")?;
    let (_, release) = stack.release_in_progress().ok_or("a verdict without a release")?;
    for (service_name, spec) in stack.spec.services.iter().filter(|(name, _)| release.services.contains(*name)) {
        let key = ServiceKey { stack: name.clone(), service: service_name.clone() };
        let service = state.services.get(&key).ok_or_else(|| format!("{key} was released and does not exist"))?;
        if spec.schedule.is_some() || service.rollout.is_skipped() {
            continue;
        }
        let is_exact = |task: &Task| task.spec.container == spec.container && task.desired == DesiredState::Running;
        for slot in (1..=spec.mode.slots().unwrap_or(0)).map(Slot::Replica) {
            let is_done =
                |task: &Task| task.status.phase == Phase::Complete || (task.status.ready && !spec.mode.is_job());
            // A sidecar that ran is stopped when its partner completes.
            let ran_to_the_end = |task: &Task| {
                let partner = stack_planner::partners::partner_task(state, task);
                task.spec.container == spec.container
                    && task.status.exit_code.is_some()
                    && partner
                        .is_some_and(|one| one.desired == DesiredState::Running && one.status.phase == Phase::Complete)
            };
            if !state.tasks_in(&key, slot).any(|task| (is_exact(task) && is_done(task)) || ran_to_the_end(task)) {
                return Err(format!("the release of {name} succeeds, but slot {slot} of {key} has not run it"));
            }
        }
        if let Some(other) =
            state.tasks_of(&key).find(|task| task.is_active() && state.is_up(task.node) && !is_exact(task))
        {
            return Err(format!("the release of {name} succeeds, but t{} runs another version", other.id.bits()));
        }
    }
    Ok(())
}

/// Checks that outcomes are final, that only the latest release is in progress, and that runs neither overlap nor repeat.
pub(super) fn check_transition(before: &State, after: &State) -> Result<(), String> {
    for (name, stack) in &after.stacks {
        let latest = stack.latest_release().map(|(version, _)| version.revision);
        for (revision, release) in
            stack.versions.iter().filter_map(|version| Some((version.revision, version.release.as_ref()?)))
        {
            if release.outcome == ReleaseOutcome::InProgress && latest != Some(revision) {
                return Err(format!("release {revision} of {name} is in progress beside a later one"));
            }
            let target = release.target.and_then(|target| stack.versions.iter().find(|one| one.revision == target));
            // The undo of a partial release takes its own services from earlier releases than the others.
            let has_failed_definition = |target: &Version, name: &stack_model::ServiceName| {
                let container = |revision| Some(&stack.spec_at(revision)?.services.get(name)?.container);
                let is_new = |earlier: &Version| {
                    earlier.revision >= target.revision || container(earlier.revision) != container(revision)
                };
                revision == after.revision
                    && container(target.revision) == container(revision)
                    && stack.versions.iter().all(is_new)
            };
            let is_unfit = |target: &Version| {
                target.release.as_ref().is_none_or(|one| {
                    one.outcome.is_failure()
                        && (&one.unproven - &one.recovered)
                            .intersection(&release.services)
                            .any(|name| has_failed_definition(target, name))
                })
            };
            if target.is_some_and(is_unfit) {
                return Err(format!("release {revision} of {name} restores a scaling or a failed release"));
            }
            let earlier = before
                .stacks
                .get(name)
                .and_then(|stack| stack.versions.iter().find(|version| version.revision == revision));
            let earlier = earlier.and_then(|version| version.release.as_ref());
            // A service that has failed may recover after the verdict, and an untried one may fail.
            let has_only_late_evidence = |earlier: &Release| {
                let mut updated = Release { failed_jobs: release.failed_jobs.clone(), ..earlier.clone() };
                // A late host may show that it has followed a version that a restored backup lacks.
                updated.follows_restore |= release.follows_restore;
                match earlier.outcome {
                    ReleaseOutcome::Succeeded => {
                        updated.unproven = &(&earlier.unproven | &earlier.services) & &release.unproven
                    }
                    ReleaseOutcome::Failed => updated.recovered = &earlier.unproven & &release.recovered,
                    _ => {}
                }
                *release == updated
            };
            let ended = earlier.filter(|earlier| earlier.outcome != ReleaseOutcome::InProgress);
            if ended.is_some_and(|earlier| earlier != release && !has_only_late_evidence(earlier)) {
                return Err(format!("release {revision} of {name} changed after it had ended"));
            }
        }
    }
    for (key, runs) in after.services.iter().filter_map(|(key, service)| Some((key, service.runs.as_ref()?))) {
        let dues: Vec<_> = runs.history.iter().filter_map(|run| run.due).collect();
        let running = runs.history.iter().filter(|run| run.outcome == RunOutcome::Running).count();
        if running > 1 || !dues.is_sorted_by(|one, other| one < other) {
            return Err(format!("the runs of {key} overlap or repeat: {:?}", runs.history));
        }
    }
    Ok(())
}
