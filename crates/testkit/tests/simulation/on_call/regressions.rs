//! Shrunk cases that have found defects. Unlike seeds, they survive a change of the generator.

use stack_model::release::RolloutAction::{Abort, Pause, Resume};

use super::case::Flag::{Absent, AutomaticRollback, Canary, Global, Migration, NeedsApi, Renamed, StopFirst};
use super::case::Step::{Control, Drain, Kill, Rest, Restart, Rollback, Seconds, StopAndStart};
use super::case::{
    CRASHES, DIES, Edit, Fate, Flag, MIGRATION_FAILS, MIGRATION_HANGS, REJECTED, Role, Step, UNPLACEABLE, WORKS,
};
use super::{DEPLOY, run};

const ATOMIC: Step = Step::Deploy { only: None, atomic: true };

fn new(role: Role, fate: Fate) -> Step {
    Step::Edit(role, Edit::Version(fate))
}

fn toggle(role: Role, flag: Flag) -> Step {
    Step::Edit(role, Edit::Toggle(flag))
}

fn only(role: Role) -> Step {
    Step::Deploy { only: Some(role), atomic: false }
}

#[track_caller]
fn check(parts: &[&[Step]]) {
    if let Err((rule, details)) = run(&parts.concat()) {
        panic!("VIOLATED: {rule}: {details}");
    }
}

fn failed(role: Role, fate: Fate) -> [Step; 3] {
    [new(role, fate), DEPLOY, Rest]
}

#[test]
fn old_tasks_stay_until_all_new_slots_work() {
    check(&[&[toggle("api", Global)], &failed("web", CRASHES), &[Rollback(None)]]);
    check(&[&[toggle("web", Global)], &failed("web", CRASHES), &[Control(Resume)]]);
    check(&[&[toggle("web", Global)], &failed("web", CRASHES), &[StopAndStart("web")]]);
    check(&[&[toggle("web", Renamed), toggle("web", Canary)], &failed("web", CRASHES)]);
    check(&[&failed("api", REJECTED), &[StopAndStart("api")]]);
    check(&[&failed("api", DIES), &failed("api", DIES), &[StopAndStart("api")]]);
    check(&[&failed("api", UNPLACEABLE), &[StopAndStart("api")]]);
    let single = [Step::Edit("web", Edit::Replicas(1)), toggle("web", StopFirst), DEPLOY, Rest];
    for flag in [Renamed, Global] {
        check(&[&single, &[toggle("web", flag)], &failed("web", UNPLACEABLE)]);
    }
    let paused = [new("web", WORKS), DEPLOY, Seconds(3), Control(Pause)];
    check(&[&[toggle("web", Renamed)], &failed("web", CRASHES), &paused]);
}

#[test]
fn old_tasks_are_replaced_while_they_stay() {
    for fault in (1..=3).flat_map(|host| [Drain(host), Kill(host)]) {
        for edit in [toggle("web", Renamed), toggle("web", Global), Step::Edit("web", Edit::Replicas(1))] {
            check(&[&[edit], &failed("web", MIGRATION_HANGS), &[fault]]);
        }
        check(&[&failed("web", UNPLACEABLE), &[fault]]);
        for flag in [Renamed, AutomaticRollback] {
            check(&[&failed("web", CRASHES), &[toggle("web", flag), DEPLOY, fault]]);
        }
    }
}

#[test]
fn an_undo_beside_failures_restores_the_last_success() {
    let superseded = [new("web", WORKS), only("web"), new("web", MIGRATION_HANGS)];
    check(&[&superseded, &failed("mail", MIGRATION_FAILS), &[only("mail"), Control(Abort)]]);
    check(&[&failed("mail", CRASHES), &[new("api", WORKS), only("api"), Rest, Control(Resume), Rollback(None)]]);
    let hanging = [new("web", MIGRATION_HANGS), new("mail", MIGRATION_HANGS), DEPLOY];
    check(&[&hanging, &[Rollback(Some("web")), Control(Abort)]]);
    let partly_undone = [toggle("api", Migration), new("mail", CRASHES), DEPLOY, Rest, Rollback(Some("api")), Rest];
    check(&[&partly_undone, &[toggle("mail", Absent)], &failed("web", CRASHES), &[DEPLOY, Control(Abort)]]);
    check(&[&partly_undone, &[toggle("mail", Renamed), DEPLOY, Rest, only("mail"), Control(Abort)]]);
    let resumed = [only("api"), Control(Abort), Rest, Control(Resume), Control(Abort)];
    check(&[&[new("web", MIGRATION_HANGS)], &failed("api", CRASHES), &resumed]);
    let waiting = [toggle("web", Canary), new("web", WORKS), new("mail", WORKS), DEPLOY, Rest];
    check(&[&waiting, &[new("api", CRASHES), Step::Deploy { only: Some("api"), atomic: true }]]);
    let restarted = [toggle("web", AutomaticRollback), new("web", MIGRATION_HANGS), DEPLOY, Restart("web")];
    check(&[&restarted, &failed("web", CRASHES)]);
}

#[test]
fn a_release_does_not_wait_for_an_earlier_failure() {
    for fate in [CRASHES, MIGRATION_FAILS] {
        check(&[&failed("api", fate), &[new("web", WORKS), toggle("web", NeedsApi), only("web")]]);
    }
    check(&[&[toggle("web", NeedsApi), DEPLOY, Rest, new("web", WORKS), ATOMIC, StopAndStart("api")]]);
}

#[test]
fn a_service_that_a_failure_has_left_behind_is_a_problem() {
    check(&[&[new("web", CRASHES), toggle("web", Canary), DEPLOY, StopAndStart("api")]]);
    for next in [Restart("api"), Rollback(Some("mail"))] {
        check(&[&[toggle("api", AutomaticRollback), new("mail", WORKS)], &failed("api", CRASHES), &[next]]);
    }
}
