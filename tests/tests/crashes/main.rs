//! Kills the real daemon at every step that changes a host, and restarts it. Each operation must then be either
//! complete or rolled back, and complete if it was acknowledged. Running containers must survive, and nothing may be
//! left after the final removal. `shims` kills a container's shim in the same way while the daemon is paused.
//!
//! The steps are the `crash_point!`s in the sources. Each scenario runs once to discover its steps, and then once per
//! step with a crash there.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a test that cannot go on fails"
)]

mod earlier;
mod scenarios;
mod shims;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use scenarios::{GROUPS, Group, Host, Scenario};
use world::HostSnapshot;

/// How long a host may take to converge after a crash.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of running a scenario without a crash.
struct Baseline {
    before: HostSnapshot,
    /// The acceptable states after the change.
    after: Vec<HostSnapshot>,
    /// The crash points it passes, with their counts.
    points: BTreeMap<String, usize>,
}

fn play(host: &mut Host, scenario: &Scenario) -> Baseline {
    (scenario.before)(host).unwrap();
    let before = host.world.at_rest();
    host.world.note_points();
    (scenario.act)(host).unwrap();
    let mut after = vec![host.world.at_rest()];
    let mut points = BTreeMap::new();
    for point in host.world.noted_points() {
        *points.entry(point).or_default() += 1;
    }
    for more in scenario.or {
        more(host).unwrap();
        after.push(host.world.at_rest());
    }
    host.clear();
    if let Err(seen) = host.world.becomes(&[&host.clean.clone()], SETTLE_TIMEOUT) {
        panic!("`{}` leaves without any crash: {}", scenario.name, seen.against(&host.clean));
    }
    Baseline { before, after, points }
}

/// Kills the daemon at one point in a scenario. Returns the problems found afterwards.
fn crash(host: &mut Host, scenario: &Scenario, played: &Baseline, point: &str, times: usize) -> Vec<String> {
    let mut wrong = Vec::new();
    (scenario.before)(host).unwrap();
    host.world.at_rest();
    host.world.arm(point, times);
    let is_acknowledged = (scenario.act)(host).is_ok();
    if !host.world.has_crashed(SETTLE_TIMEOUT) {
        wrong.push("was not come by again".to_owned());
    } else {
        host.world.start();
    }
    if !host.is_bystander_untouched() {
        wrong.push("another container does not go on".to_owned());
    }
    let ignored = scenario.ignored;
    let mut allowed: Vec<HostSnapshot> = played.after.clone();
    if !is_acknowledged {
        allowed.push(played.before.clone());
    }
    let closest = |seen: &HostSnapshot| {
        let differences = allowed.iter().map(|one| seen.without(ignored).against(&one.without(ignored)));
        differences.min_by_key(|difference| difference.0.len()).unwrap()
    };
    let deadline = std::time::Instant::now() + SETTLE_TIMEOUT;
    loop {
        let difference = closest(&host.world.see());
        if difference.0.is_empty() {
            break;
        }
        if std::time::Instant::now() >= deadline {
            let received = if is_acknowledged { "after it was acknowledged, " } else { "" };
            wrong.push(format!("{received}neither whole nor gone: {difference}"));
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    host.clear();
    let clean = host.clean.clone();
    if let Err(seen) = host.world.becomes(&[&clean], SETTLE_TIMEOUT) {
        wrong.push(format!("left when all is removed: {}", seen.against(&clean)));
        // Reset the baseline, so that later cases are judged independently.
        host.clean = seen;
    }
    wrong
}

fn crash_everywhere(name: &str) {
    let Group { scenarios, .. } = GROUPS.iter().find(|group| group.name == name).unwrap();
    let mut missed: BTreeSet<String> = points().into_iter().filter(|point| group_of(point) == Some(name)).collect();
    let expected = std::env::var("CRASH_SCENARIO").ok();
    let mut failures = Vec::new();
    let mut count = 0;
    let mut host = Host::make(name);
    for scenario in scenarios.iter().filter(|one| expected.as_ref().is_none_or(|expected| expected == one.name)) {
        let played = play(&mut host, scenario);
        missed.retain(|point| !played.points.contains_key(point));
        for (point, &times) in &played.points {
            let moments: BTreeSet<usize> = [1, times].into();
            for moment in moments {
                count += 1;
                for wrong in crash(&mut host, scenario, &played, point, moment) {
                    eprintln!("{} at {point} ({moment}): {wrong}", scenario.name);
                    failures.push(format!("{} at {point} ({moment}): {wrong}", scenario.name));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{} of {count} crashes:\n{}", failures.len(), failures.join("\n"));
    assert!(expected.is_some() || missed.is_empty(), "no scenario of `{name}` reaches {missed:?}: add one");
    eprintln!("{count} crashes of {name}");
}

/// Runs a test on its own thread, so that it can enter a separate network namespace.
fn apart(test: impl FnOnce() + Send + 'static) {
    if let Err(panic) = std::thread::spawn(test).join() {
        std::panic::resume_unwind(panic);
    }
}

#[test]
fn a_host_of_the_first_format_opens() {
    apart(|| earlier::format_1::host_opens(None));
}

#[test]
fn a_host_of_the_first_format_opens_after_its_certificate_expired() {
    apart(|| earlier::format_1::host_opens(Some("+200d")));
}

#[test]
fn a_host_of_the_second_format_opens() {
    apart(|| earlier::format_2::host_opens(None));
}

#[test]
fn a_host_of_the_second_format_opens_after_its_certificate_expired() {
    apart(|| earlier::format_2::host_opens(Some("+200d")));
}

#[test]
fn backups_of_the_second_format_open() {
    apart(earlier::format_2::backups_open);
}

#[test]
fn daemon_killed_while_creating_containers() {
    apart(|| crash_everywhere("making"));
}

#[test]
fn daemon_killed_while_stopping_and_removing_containers() {
    apart(|| crash_everywhere("ending"));
}

#[test]
fn daemon_killed_while_changing_containers() {
    apart(|| crash_everywhere("changing"));
}

#[test]
fn daemon_killed_while_adding_and_removing_images() {
    apart(|| crash_everywhere("images"));
}

#[test]
fn daemon_killed_while_adding_and_removing_volumes_and_networks() {
    apart(|| crash_everywhere("surroundings"));
}

#[test]
fn shim_killed_at_each_step_of_the_container_lifecycle() {
    apart(shims::killed_at_every_step);
}

#[test]
fn a_shim_killed_at_any_moment_of_a_start() {
    apart(shims::killed_at_any_moment);
}

#[test]
fn restart_policies_apply_after_a_shim_is_killed() {
    apart(shims::killed_under_a_policy);
}

/// The names of the crash points under a directory.
fn points_in(directory: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            points_in(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let calls = text.split("crash_point!(\"").skip(1);
            found.extend(calls.filter_map(|call| Some(call.split_once('"')?.0.to_owned())));
        }
    }
}

/// All crash points of our crates.
fn points() -> Vec<String> {
    let mut points = Vec::new();
    points_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates"), &mut points);
    points
}

/// The group of scenarios that must reach a point.
fn group_of(point: &str) -> Option<&'static str> {
    let prefix = point.split('.').next().unwrap_or_default();
    let of = |name: &str| GROUPS.iter().find(|group| group.reaches.contains(&name)).map(|group| group.name);
    of(point).or_else(|| of(prefix))
}

#[test]
fn every_point_belongs_to_a_group_that_must_reach_it() {
    let points = points();
    let all: BTreeSet<&String> = points.iter().collect();
    assert!(all.len() > 50, "{all:?}");
    assert_eq!(all.len(), points.len(), "two points have one name");
    // These need a cluster. See `e2e/moves.rs` and `e2e/access/encryption_at_rest.rs`.
    let is_here = |point: &&String| !point.starts_with("transfer.") && !point.starts_with("keyring.");
    let without: Vec<_> = all.into_iter().filter(is_here).filter(|point| group_of(point).is_none()).collect();
    assert!(without.is_empty(), "add {without:?} to a group of `scenarios.rs`");
}
