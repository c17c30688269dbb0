//! Simulated clusters from many seeds. `SIMULATION_SEED=n` repeats one, `SIMULATION_SEEDS=n` sets their number.

mod leases;
mod on_call;

use stack_testkit::simulation::{
    Settings, Summary, run, run_alerts, run_operator, run_placement, run_releases, run_rollouts, run_sidecars,
};

const SEEDS: u64 = 200;

fn from_environment(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

/// The seeds for a test that runs `percent` of the configured number.
fn seeds(percent: u64) -> std::ops::Range<u64> {
    let count = from_environment("SIMULATION_SEEDS").unwrap_or(SEEDS) * percent / 100;
    from_environment("SIMULATION_SEED").map_or(0..count.max(1), |seed| seed..seed + 1)
}

/// Seeds that have found defects.
fn regressions(seeds: &[u64]) -> impl Iterator<Item = u64> {
    seeds.iter().copied().filter(|_| from_environment("SIMULATION_SEED").is_none())
}

fn play(faults: bool, seeds: impl Iterator<Item = u64>) -> Summary {
    let mut total = Summary::default();
    for seed in seeds {
        match run(Settings { seed, faults, traced: false }) {
            Ok(summary) => {
                total.entries += summary.entries;
                total.commands += summary.commands;
                total.tasks += summary.tasks;
                total.steps += summary.steps;
                total.faults += summary.faults;
                total.skipped += summary.skipped;
                total.failed_rollouts += summary.failed_rollouts;
                total.unplaced += summary.unplaced;
            }
            Err(violation) => panic!("\n{violation}"),
        }
    }
    total
}

#[test]
fn clusters_recover_from_all_faults() {
    let total = play(true, seeds(100).chain(regressions(&[458, 570, 582])));
    println!("{total:?}");
    if from_environment("SIMULATION_SEED").is_none() {
        assert!(total.faults > seeds(100).end * 3 && total.skipped > 0, "the seeds are too tame: {total:?}");
        assert!(total.failed_rollouts > 0 && total.unplaced > 0, "the seeds are too tame: {total:?}");
    }
}

#[test]
fn a_receiver_is_told_of_each_problem_and_its_end_once() {
    let play = |seed: u64| run_alerts(Settings { seed, faults: true, traced: false });
    let notifications: u64 =
        seeds(20).map(|seed| play(seed).unwrap_or_else(|violation| panic!("\n{violation}")).notifications).sum();
    assert!(
        notifications > seeds(20).end || from_environment("SIMULATION_SEED").is_some(),
        "the seeds are too tame: {notifications}"
    );
}

#[test]
fn user_commands_alone_violate_no_invariant() {
    let total = play(false, seeds(30));
    assert_eq!(total.faults, 0);
}

#[test]
fn a_rollout_never_stops_more_tasks_than_its_policy_allows() {
    for seed in seeds(75) {
        if let Err(violation) = run_rollouts(seed, false) {
            panic!("\n{violation}");
        }
    }
}

#[test]
fn releases_are_judged_correctly_and_never_stop_healing() {
    let play = |seed: u64| run_releases(Settings { seed, faults: !seed.is_multiple_of(4), traced: false });
    let runs: Vec<Summary> = seeds(50)
        .chain(regressions(&[226]))
        .map(|seed| play(seed).unwrap_or_else(|violation| panic!("\n{violation}")))
        .collect();
    let counters: [fn(&Summary) -> u64; 4] =
        [|run| run.successful_releases, |run| run.failed_releases, |run| run.frozen_rollouts, |run| run.due_times];
    let totals = counters.map(|counter| runs.iter().map(counter).sum::<u64>());
    let is_varied = totals.iter().all(|total| *total >= seeds(5).end);
    assert!(is_varied || from_environment("SIMULATION_SEED").is_some(), "the seeds are too tame: {totals:?}");
}

#[test]
fn capacities_and_affinities_hold_while_tasks_are_rebalanced() {
    let play = |seed: u64| run_placement(Settings { seed, faults: seed % 2 == 1, traced: false });
    let moves: u64 = seeds(40)
        .chain(regressions(&[121]))
        .map(|seed| play(seed).unwrap_or_else(|violation| panic!("\n{violation}")).moves)
        .sum();
    assert!(moves >= seeds(5).end || from_environment("SIMULATION_SEED").is_some(), "only {moves} moves");
}

fn play_sidecars(has_operator: bool, failed_seeds: &[u64]) {
    let play = |seed: u64| run_sidecars(Settings { seed, faults: seed % 2 == 1, traced: false }, has_operator);
    let summaries = seeds(25)
        .chain(regressions(failed_seeds))
        .map(|seed| play(seed).unwrap_or_else(|violation| panic!("\n{violation}")));
    let (starts, grown) = summaries.fold((0, 0), |sum, run| (sum.0 + run.sidecars, sum.1 + run.grown_networks));
    let is_varied = starts >= seeds(25).end && grown >= seeds(5).end;
    assert!(is_varied || from_environment("SIMULATION_SEED").is_some(), "{starts} sidecars, {grown} added subnets");
}

#[test]
fn sidecars_stay_with_their_partners_while_networks_grow() {
    play_sidecars(false, &[52, 62, 99]);
}

#[test]
fn no_operator_command_loses_a_row_of_a_sidecar() {
    play_sidecars(true, &[61, 63, 83, 89, 128, 133]);
}

#[test]
fn no_operator_command_loses_a_row() {
    let play = |seed: u64| run_operator(Settings { seed, faults: seed % 2 == 1, traced: false });
    let regressions = [21, 229, 335, 541].into_iter().filter(|_| from_environment("SIMULATION_SEED").is_none());
    let summaries =
        seeds(100).chain(regressions).map(|seed| play(seed).unwrap_or_else(|violation| panic!("\n{violation}")));
    let totals =
        summaries.fold((0, 0, 0), |sum, run| (sum.0 + run.restores, sum.1 + run.promotions, sum.2 + run.backups));
    let (restores, promotions, backups) = totals;
    let is_varied = restores >= seeds(50).end && promotions.min(backups) >= seeds(5).end;
    assert!(is_varied || from_environment("SIMULATION_SEED").is_some(), "restores, promotions and backups: {totals:?}");
}
