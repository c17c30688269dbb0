//! A team that releases good and bad versions of one stack, against an oracle that knows nothing of the planner. Without agents or
//! Raft a case takes milliseconds, so it reaches histories that the generated operator on real clusters does not.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "part of the tests")]

mod case;
mod hosts;
mod oracle;
mod regressions;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use stack_model::release::{ReleaseKind, ReleaseOutcome, RolloutAction};
use stack_model::{Availability, Readiness, ServiceKey, ServiceName, Slot, StackSpec, Task};
use stack_planner::Command;
use stack_planner::release::rollback::{self, Choice, Scope};
use stack_planner::release::{Release, ReleaseOptions};
use stack_planner::rollout::verdict;
use stack_testkit::cluster::{Cluster, rollback_of};
use stack_testkit::specs::{stack, stack_name};

use self::case::{Definition, Edit, ROLES, Role, Step, UNPLACEABLE, WORKS};
use self::oracle::{Checked, Oracle, Violation, app, latest, require, server};

const DEPLOY: Step = Step::Deploy { only: None, atomic: false };

struct Team {
    cluster: Cluster,
    file: [Definition; 3],
    oracle: Oracle,
    /// The `--service` of the last deploy that started a release.
    only: Option<Role>,
}

impl Team {
    fn take(&mut self, step: Step) -> Checked {
        match step {
            Step::Edit(role, edit) => {
                self.file.iter_mut().filter(|one| one.role == role).for_each(|one| one.edit(edit))
            }
            Step::Deploy { only, atomic } => self.deploy(only, atomic),
            Step::Rollback(only) => self.roll_back(only)?,
            Step::RollbackTo(later) => self.roll_back_to(later),
            Step::Force(role) => self.force(role),
            Step::Control(RolloutAction::Abort) => self.abort()?,
            Step::Control(action) => drop(self.control(action)),
            Step::Scale(role, count) => {
                self.command(role, |key| Command::Scale { replicas: [(key, count)].into() });
                self.oracle.of(role).floor = self.oracle.of(role).floor.min(count);
            }
            Step::Restart(role) => self.restart(role),
            Step::StopAndStart(role) => self.stop_and_start(role)?,
            Step::Drain(number) | Step::Kill(number) => self.take_out(number, matches!(step, Step::Kill(_)))?,
            Step::Seconds(count) => (0..count).try_for_each(|_| self.tick().map(drop))?,
            Step::Rest => self.rest()?,
        }
        self.oracle.observe(&self.cluster.state)
    }

    /// Returns whether more is going to happen.
    fn tick(&mut self) -> Result<bool, Violation> {
        let mut is_busy = false;
        for _ in 0..100 {
            let before = self.cluster.state.clone();
            let plan = self.cluster.turn();
            if app(&before).revision != app(&self.cluster.state).revision {
                self.oracle.check_atomic(&before, &self.cluster.state, self.only)?;
            }
            self.oracle.observe(&self.cluster.state)?;
            // Rejected tasks are retried for ever, with a growing backoff.
            is_busy |= !plan.is_empty() || plan.wake_at.is_some_and(|at| at.since(self.cluster.now).0 < 8000);
            if plan.is_empty() {
                break;
            }
        }
        self.cluster.pass(1000);
        Ok(hosts::advance(&mut self.cluster) || is_busy)
    }

    fn rest(&mut self) -> Checked {
        for _ in 0..300 {
            if !self.tick()? {
                self.cluster.pass(15_000);
                return self.oracle.check_rest(&self.cluster);
            }
        }
        require(false, "the cluster comes to rest", self.cluster.plan())
    }

    fn key(&self, role: Role) -> Option<ServiceKey> {
        let (name, _) = server(&app(&self.cluster.state).spec, role)?;
        Some(ServiceKey { stack: stack_name("app"), service: name.clone() })
    }

    /// A rejection is no violation.
    fn command(&mut self, role: Role, command: impl FnOnce(ServiceKey) -> Command) {
        drop(self.key(role).map(|key| self.cluster.apply(command(key))));
    }

    fn release(&mut self, spec: StackSpec, only: Option<Role>, options: ReleaseOptions) -> Result<(), String> {
        let services = only.map(|role| {
            let names = spec.services.keys().chain(app(&self.cluster.state).spec.services.keys());
            names.filter(|name| name.as_str().starts_with(role)).cloned().collect::<BTreeSet<ServiceName>>()
        });
        let (spec, options) = (Box::new(spec), ReleaseOptions { retry: true, ..options });
        let command =
            Command::Release { spec, expected_revision: None, contents: Default::default(), services, options };
        self.cluster.apply(command).map(drop).map_err(|rejected| rejected.to_string())
    }

    fn deploy(&mut self, only: Option<Role>, atomic: bool) {
        let mut spec = stack("app", []);
        spec.services.extend(self.file.iter().flat_map(|definition| definition.spec().services));
        if let Some(role) = only {
            // `--service` neither removes nor renames.
            let Some((name, _)) = server(&spec, role) else { return };
            if self.key(role).is_some_and(|key| key.service != *name) {
                return;
            }
            spec.services.retain(|name, _| name.as_str().starts_with(role));
            let deployed = app(&self.cluster.state).spec.services.clone().into_iter();
            spec.services.extend(deployed.filter(|(name, _)| !name.as_str().starts_with(role)));
        }
        self.release(spec, only, ReleaseOptions { atomic, ..Default::default() }).unwrap();
        if app(&self.cluster.state).revision == self.cluster.state.revision {
            self.only = only;
        }
    }

    fn roll_back(&mut self, only: Option<Role>) -> Checked {
        let (before, key) = (self.cluster.state.clone(), only.and_then(|role| self.key(role)));
        // A new name has no earlier version.
        if only.is_some_and(|role| {
            key.is_none() || key.as_ref().map(|key| &key.service) != self.oracle.of(role).name.as_ref()
        }) {
            return Ok(());
        }
        let scope = key.as_ref().map_or(Scope::Stack, |key| Scope::Service(&key.service));
        let (target, spec) = match rollback::choose(app(&before), scope) {
            Some(Choice::Restore(target)) => {
                (target.revision, stack_impact::rollback::restored(app(&before), scope, &target).unwrap())
            }
            Some(Choice::Repeated(revision)) => (revision, StackSpec::clone(&app(&before).spec)),
            Some(Choice::Ambiguous(_)) => return Ok(()),
            None => return require(!self.oracle.has_failure_to_undo(&before, only), "a failure can be undone", only),
        };
        let options = ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), ..Default::default() };
        let result = self.release(spec, only, options);
        require(result.is_ok(), "a rollback is accepted", result)?;
        let after = &self.cluster.state;
        self.oracle.check_undo(&before, after, |role| only.is_none_or(|only| only == role))?;
        let again = rollback_of(app(after), scope).filter(|(_, spec)| *spec != *app(after).spec);
        require(again.is_none(), "a repeated rollback changes nothing", again.map(|(revision, _)| revision))
    }

    fn roll_back_to(&mut self, later: usize) {
        let is_good = |release: &Release| release.outcome == ReleaseOutcome::Succeeded && release.unproven.is_empty();
        let mut good =
            app(&self.cluster.state).versions.iter().filter(|version| version.release.as_ref().is_some_and(is_good));
        let Some((target, spec)) =
            good.nth_back(later).and_then(|version| Some((version.revision, version.spec.clone()?)))
        else {
            return;
        };
        let options = ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), ..Default::default() };
        self.release(StackSpec::clone(&spec), None, options).unwrap();
    }

    fn force(&mut self, role: Role) {
        let spec = Box::new(StackSpec::clone(&app(&self.cluster.state).spec));
        let options = ReleaseOptions { kind: ReleaseKind::Edit, force: true, ..Default::default() };
        self.command(role, |key| Command::Release {
            spec,
            expected_revision: None,
            contents: Default::default(),
            services: Some([key.service].into()),
            options,
        });
    }

    fn control(&mut self, action: RolloutAction) -> Result<(), String> {
        let command = stack_impact::rollback::rollout_command(&self.cluster.state, stack_name("app"), action, None);
        command.map_or(Ok(()), |command| self.cluster.apply(command).map(drop).map_err(|rejected| rejected.to_string()))
    }

    fn abort(&mut self) -> Checked {
        let before = self.cluster.state.clone();
        if let Err(reason) = self.control(RolloutAction::Abort) {
            return require(latest(&before).outcome == ReleaseOutcome::Succeeded, "an abort is accepted", reason);
        }
        let after = self.cluster.state.clone();
        self.oracle.check_abort(&before, &after)?;
        drop(self.control(RolloutAction::Abort));
        require(app(&after).spec == app(&self.cluster.state).spec, "a repeated abort changes nothing", ())
    }

    fn restart(&mut self, role: Role) {
        let state = &self.cluster.state;
        // The controller rejects these.
        let is_blocked = |key| verdict::held_back(state, &key).is_some() || state.services[&key].rollout.is_paused();
        if !self.key(role).is_some_and(is_blocked) {
            self.command(role, |key| Command::Restart { services: [key].into(), before: None });
        }
    }

    fn stop_and_start(&mut self, role: Role) -> Checked {
        let has_old_name = |key| oracle::tasks(&self.cluster.state, role).any(|task| task.service != key);
        let is_rolling = |key: ServiceKey| {
            let service = &self.cluster.state.services[&key];
            !service.rollout.is_halted()
                && !["migration", UNPLACEABLE].iter().any(|fate| service.spec.container.image.reference.contains(fate))
        };
        // Nothing starts a service that has left the stack file, and a stop completes a rollout that nothing holds up.
        if self.key(role).is_some_and(has_old_name)
            || (self.key(role).is_some_and(is_rolling) && !oracle::is_sound(&self.cluster.state, role))
        {
            self.oracle.of(role).floor = 0;
        }
        let declared = server(&app(&self.cluster.state).spec, role).map_or(0, |(_, service)| oracle::count(service));
        self.oracle.of(role).floor = self.oracle.of(role).floor.min(declared);
        for stopped in [true, false] {
            let expected = self.oracle.of(role);
            (expected.is_stopped, expected.may_pause) = (stopped, true);
            self.command(role, |key| Command::SetStopped { services: [key].into(), stopped, temporary: false });
            self.rest()?;
        }
        Ok(())
    }

    fn take_out(&mut self, number: u64, dies: bool) -> Checked {
        if self
            .cluster
            .state
            .nodes
            .values()
            .any(|node| (node.readiness, node.availability) != (Readiness::Ready, Availability::Active))
        {
            // A host that returns in the middle of a release may get its version of a global service.
            for role in ROLES.into_iter().filter(|role| !oracle::is_sound(&self.cluster.state, role)) {
                let is_global = |task: &Task| task.status.ready && matches!(task.slot, Slot::Node(_));
                if oracle::tasks(&self.cluster.state, role).any(is_global) {
                    self.oracle.of(role).floor = self.oracle.of(role).floor.saturating_sub(1);
                }
            }
            for number in 1..=3 {
                self.cluster.set_readiness(number, Readiness::Ready);
                self.cluster.set_availability(number, Availability::Active);
            }
            self.rest()?;
        }
        if dies {
            self.oracle.roles.values_mut().for_each(|expected| expected.may_pause = true);
            self.cluster.set_readiness(number, Readiness::Down);
        } else {
            self.cluster.set_availability(number, Availability::Drain);
        }
        Ok(())
    }

    /// Whatever has happened, a deploy of good versions succeeds.
    fn recover(&mut self) -> Checked {
        let edits = ROLES.map(|role| Step::Edit(role, Edit::Version(WORKS)));
        let promotions = [Step::Control(RolloutAction::Promote), Step::Rest].repeat(2);
        edits.into_iter().chain([DEPLOY, Step::Rest]).chain(promotions).try_for_each(|step| self.take(step))?;
        let release = latest(&self.cluster.state);
        require(release.outcome == ReleaseOutcome::Succeeded, "a good release succeeds", release)
    }

    fn describe(&self) -> String {
        let (state, mut lines) = (&self.cluster.state, Vec::new());
        for version in &app(state).versions {
            let Some(release) = &version.release else { continue };
            let unproven: Vec<&str> = release.unproven.iter().map(ServiceName::as_str).collect();
            lines.push(format!(
                "{} {:?} {:?} {:?} {unproven:?}",
                version.revision, release.kind, release.target, release.outcome
            ));
        }
        let active = state.tasks.values().filter(|task| task.is_active() && state.is_up(task.node));
        let tasks: BTreeSet<_> =
            active.map(|task| format!("{}.{}={}", task.service.service, task.slot, hosts::image(task))).collect();
        lines.push(Vec::from_iter(tasks).join(" "));
        lines.join("\n  ")
    }
}

fn run(steps: &[Step]) -> Checked {
    let mut team =
        Team { cluster: Cluster::of_nodes(3), file: ROLES.map(Definition::new), oracle: Oracle::default(), only: None };
    let play = AssertUnwindSafe(|| {
        [DEPLOY, Step::Rest].iter().chain(steps).chain(&[Step::Rest]).try_for_each(|step| team.take(*step))?;
        team.recover()
    });
    // The cluster asserts that its plans apply. Such a case is shrunk, too.
    let result = catch_unwind(play).unwrap_or_else(|_| require(false, "nothing panics", ()));
    result.map_err(|(rule, details)| (rule, format!("{details}\n  {}", team.describe())))
}

/// Leaves out every step that the violation does not need.
fn shrink(mut steps: Vec<Step>, rule: &str) -> Vec<Step> {
    for size in [16, 8, 4, 2, 1, 2, 1, 1] {
        for start in (0..steps.len()).step_by(size).rev() {
            let mut shorter = steps.clone();
            shorter.drain(start..steps.len().min(start + size));
            if run(&shorter).is_err_and(|(broken, _)| broken == rule) {
                steps = shorter;
            }
        }
    }
    steps
}

#[test]
fn releases_and_rollbacks_do_what_their_users_expect() {
    let mut violations = BTreeMap::<&str, Vec<u64>>::new();
    for seed in super::seeds(250) {
        if let Err((rule, _)) = run(&case::generate(seed)) {
            violations.entry(rule).or_default().push(seed);
        }
    }
    let mut report = Vec::new();
    for (rule, seeds) in violations {
        report.push(format!("\nVIOLATED by {} seeds: {rule}", seeds.len()));
        for seed in seeds.into_iter().take(3) {
            let steps = shrink(case::generate(seed), rule);
            report.push(format!("SIMULATION_SEED={seed} {steps:?}\n  {}", run(&steps).unwrap_err().1));
        }
    }
    assert!(report.is_empty(), "{}", report.join("\n"));
}
