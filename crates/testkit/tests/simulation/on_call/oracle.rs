//! What a user expects. It reads what the CLI shows: the stack's spec, the outcomes of releases, tasks and problems.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::spec::UpdateOrder;
use stack_model::{Availability, ServiceName, ServiceSpec, StackSpec, Task};
use stack_planner::release::Release;
use stack_planner::rollout::verdict::{Evaluation, evaluate};
use stack_planner::{Stack, State};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::stack_name;

use super::case::{CRASHES, DIES, MIGRATION_HANGS, ROLES, Role, UNPLACEABLE, WORKS};
use super::hosts::{image, is_migration};

/// The rule, and the details.
pub type Violation = (&'static str, String);
pub type Checked = Result<(), Violation>;

pub fn require(holds: bool, rule: &'static str, details: impl std::fmt::Debug) -> Checked {
    if holds { Ok(()) } else { Err((rule, format!("{details:?}"))) }
}

pub fn app(state: &State) -> &Stack {
    &state.stacks[&stack_name("app")]
}

pub fn latest(state: &State) -> &Release {
    app(state).latest_release().unwrap().1
}

pub fn server(spec: &StackSpec, role: Role) -> Option<(&ServiceName, &ServiceSpec)> {
    spec.services.iter().find(|(name, service)| name.as_str().starts_with(role) && !service.mode.is_job())
}

/// `None` if the stack lacks the role.
fn declared(state: &State, role: Role) -> Option<String> {
    server(&app(state).spec, role).map(|(_, service)| service.container.image.reference.clone())
}

pub fn is_sound(state: &State, role: Role) -> bool {
    declared(state, role).is_none_or(|image| image.ends_with(WORKS))
}

fn includes(release: &Release, role: Role) -> bool {
    release.services.iter().any(|name| name.as_str().starts_with(role))
}

pub fn tasks(state: &State, role: Role) -> impl Iterator<Item = &Task> {
    let running = state.tasks.values().filter(|task| task.is_active() && state.is_up(task.node));
    running.filter(move |task| image(task).starts_with(role) && !is_migration(task))
}

fn ready(state: &State, role: Role) -> u32 {
    tasks(state, role).filter(|task| task.status.ready).count().try_into().unwrap()
}

/// At most one of the three hosts is out.
pub fn count(service: &ServiceSpec) -> u32 {
    service.mode.slots().unwrap_or(2)
}

fn runs_as_declared(state: &State, role: Role) -> bool {
    let (expected, wanted) = (declared(state, role), server(&app(state).spec, role).map_or(0, |(_, one)| count(one)));
    tasks(state, role).all(|task| Some(image(task)) == expected.as_deref()) && ready(state, role) >= wanted
}

#[derive(Default)]
pub struct Expectation {
    /// The image of its last successful release, and those that were in place when a release of others succeeded or a rollback began.
    good: BTreeSet<Option<String>>,
    /// The images that have worked since, in releases that failed for other services.
    working: BTreeSet<Option<String>>,
    /// Its name in that release.
    pub name: Option<ServiceName>,
    /// How many replicas are ready once the cluster is at rest.
    pub floor: u32,
    /// Until the cluster is at rest, it may have no ready replica.
    pub may_pause: bool,
    pub is_stopped: bool,
}

#[derive(Default)]
pub struct Oracle {
    pub roles: BTreeMap<Role, Expectation>,
    /// The revision of the last release whose outcome was checked.
    judged: u64,
}

impl Oracle {
    pub fn of(&mut self, role: Role) -> &mut Expectation {
        self.roles.entry(role).or_default()
    }

    /// The rules for every moment.
    pub fn observe(&mut self, state: &State) -> Checked {
        self.check_outcome(state)?;
        for role in ROLES {
            let expected = self.of(role);
            expected.working.extend(runs_as_declared(state, role).then(|| declared(state, role)));
            if latest(state).kind == ReleaseKind::Rollback && is_sound(state, role) {
                expected.good.insert(declared(state, role));
            }
            let unmigrated = tasks(state, role).map(image).find(|image| image.contains("migration"));
            require(unmigrated.is_none(), "a version waits for its migration", unmigrated)?;
            let Some((_, service)) = server(&app(state).spec, role) else {
                expected.floor = 0;
                continue;
            };
            let (stops_first, image) =
                (service.update.order == UpdateOrder::StopFirst, &service.container.image.reference);
            expected.may_pause |= stops_first;
            if stops_first && (image.ends_with(CRASHES) || image.ends_with(DIES)) {
                expected.floor = 0;
            } else if !image.contains("migration") {
                expected.floor = expected.floor.min(count(service));
            }
            let is_exempt = expected.floor == 0 || expected.may_pause;
            require(is_exempt || ready(state, role) > 0, "start-first has no downtime", role)?;
        }
        Ok(())
    }

    fn check_outcome(&mut self, state: &State) -> Checked {
        let (version, release) = app(state).latest_release().unwrap();
        if release.ended_at.is_none() || std::mem::replace(&mut self.judged, version.revision) == version.revision {
            return Ok(());
        }
        if release.outcome != ReleaseOutcome::Succeeded {
            let by_users = ["was stopped", "which was rolled back"];
            let is_withdrawn =
                release.reason.as_ref().is_some_and(|reason| by_users.iter().any(|one| reason.contains(one)));
            let is_whole = ROLES.iter().all(|role| is_sound(state, role) && includes(release, role));
            let restores_sound = ROLES.iter().all(|role| is_sound(state, role) || !includes(release, role));
            let is_safe = release.kind == ReleaseKind::Rollback && restores_sound && self.of("api").floor > 0;
            return require(is_withdrawn || !(is_whole || is_safe), "a good release does not fail", &release.reason);
        }
        for role in ROLES {
            let expected = self.of(role);
            if includes(release, role) {
                require(expected.is_stopped || runs_as_declared(state, role), "success means that it runs", role)?;
                (expected.good, expected.working) = Default::default();
                expected.name = server(&app(state).spec, role).map(|(name, _)| name.clone());
                expected.floor = server(&app(state).spec, role).map_or(0, |(_, service)| count(service));
            }
            if includes(release, role) || is_sound(state, role) {
                expected.good.insert(declared(state, role));
            }
        }
        Ok(())
    }

    /// Whether a rollback of these roles has a failure to undo, and something to return to.
    pub fn has_failure_to_undo(&self, state: &State, only: Option<Role>) -> bool {
        let mut roles = self.roles.iter().filter(|(role, _)| only.is_none_or(|only| only == **role));
        roles.any(|(role, expected)| {
            !is_sound(state, role)
                && !expected.good.contains(&declared(state, role))
                && (only.is_none() || !expected.good.contains(&None))
        })
    }

    /// The rules for a rollback, an abort, and the rollback of an atomic release. `is_meant` selects the roles that it must restore.
    pub fn check_undo(&self, before: &State, after: &State, is_meant: impl Fn(Role) -> bool) -> Checked {
        let undone = latest(before);
        for (role, expected) in &self.roles {
            let (from, to) = (declared(before, role), declared(after, role));
            let details = (&from, &to, &expected.good);
            if from == to && (!is_meant(role) || (undone.kind == ReleaseKind::Rollback && is_sound(after, role))) {
                continue;
            }
            require(is_meant(role), "an undo changes no other service", details)?;
            let is_unfinished = undone.outcome != ReleaseOutcome::Succeeded && undone.kind != ReleaseKind::Rollback;
            if is_unfinished
                && (!expected.good.contains(&from) || ROLES.iter().any(|one| is_meant(one) && !is_sound(before, one)))
            {
                let is_partial = !ROLES.iter().all(|role| is_meant(role));
                let is_fit = expected.good.contains(&to) || (is_partial && expected.working.contains(&to));
                require(is_fit, "an undo restores the last success", details)?;
            }
            require(is_sound(after, role) || expected.good.contains(&to), "an undo restores no failure", details)?;
        }
        Ok(())
    }

    pub fn check_atomic(&self, before: &State, after: &State, only: Option<Role>) -> Checked {
        let failed = app(after).release_at(before.revision).and_then(|(_, release)| release.failed_service.as_ref());
        let has_others = |only| ROLES.into_iter().any(|role| role != only && declared(before, role).is_some());
        match only.filter(|only| has_others(*only) && failed.is_some_and(|failed| failed.as_str().starts_with(only))) {
            Some(only) => self.check_undo(before, after, |role| role == only),
            None => self.check_abort(before, after),
        }
    }

    pub fn check_abort(&self, before: &State, after: &State) -> Checked {
        let mut attempts = Vec::<&Release>::new();
        for release in app(before).versions.iter().rev().flat_map(|version| &version.release) {
            if attempts.last().is_some_and(|later| later.kind != ReleaseKind::Retry || !release.outcome.is_failure()) {
                break;
            }
            attempts.push(release);
        }
        let is_included = |role| attempts.iter().any(|release| includes(release, role));
        let is_whole = ROLES.into_iter().all(|role| is_included(role) || declared(before, role).is_none());
        self.check_undo(before, after, |role| is_whole || is_included(role))
    }

    /// The rules for a cluster in which nothing more happens by itself.
    pub fn check_rest(&mut self, Cluster { state, now, .. }: &Cluster) -> Checked {
        for (role, expected) in self.roles.iter_mut().filter(|(_, expected)| !expected.is_stopped) {
            require(ready(state, role) >= expected.floor, "the replicas are kept", (role, expected.floor))?;
            let stops_first = |task: &Task| Some(image(task)) != declared(state, role).as_deref();
            expected.may_pause &=
                tasks(state, role).any(stops_first) || latest(state).outcome != ReleaseOutcome::Succeeded;
        }
        let problems = stack_alerts::rules::find(state, *now);
        let keys = problems.iter().flat_map(|finding| finding.keys());
        let problems: Vec<&String> = keys.filter(|key| key.contains(":app")).collect();
        let is_drained = |task: &&Task| state.nodes[&task.node].availability == Availability::Drain;
        let staying =
            ROLES.iter().flat_map(|role| tasks(state, role)).filter(|task| task.status.ready).find(is_drained);
        let all_are_careful = self.roles.values().all(|expected| expected.floor > 0);
        require(staying.is_none() || !all_are_careful, "a drain ends", staying.map(image))?;
        if let Some(Evaluation::Waiting { reasons, needs_operator, .. }) = evaluate(state, app(state), *now) {
            let hangs = state.tasks.values().any(|task| task.is_active() && image(task).ends_with(MIGRATION_HANGS));
            let is_pending =
                ROLES.iter().filter_map(|role| declared(state, role)).any(|image| image.ends_with(UNPLACEABLE));
            return require(needs_operator || hangs || (is_pending && !problems.is_empty()), "a release ends", reasons);
        }
        let deviating =
            self.roles.iter().find(|(role, expected)| !expected.is_stopped && !runs_as_declared(state, role));
        if let Some((role, _)) = deviating {
            return require(!problems.is_empty(), "\"no problems\" is true", role);
        }
        let is_fine = ROLES.iter().all(|role| is_sound(state, role)) && latest(state).unproven.is_empty();
        let is_reminder = latest(state).kind == ReleaseKind::Rollback && problems == ["release:app"];
        require(problems.is_empty() || is_reminder || !is_fine, "there is no false alarm", problems)
    }
}
