//! Deterministic simulation of whole clusters: controllers, agents and hosts in memory, in virtual time, with fault
//! injection.
//!
//! The code under test is real: [`apply`](stack_planner::apply()), [`plan`](stack_planner::plan()),
//! [`assignment`](stack_impact::assignment()), the [steps of the leader](stack_leader) and the agent's
//! [`pass`](stack_agent::pass()). The rest is modelled: a leader whose plans may be stale, heartbeats, messages that are late, lost, duplicated or reordered, and disks that
//! survive crashes.
//!
//! A run has two phases. While faults are injected, *safety* is checked after every log entry and every agent step.
//! Then the faults stop and *liveness* is checked: within bounded virtual time the cluster reaches the desired state,
//! or correctly reports why it cannot, and stays quiescent.

mod access;
mod agents;
mod alerts;
mod backups;
mod controllers;
mod data;
mod faults;
mod images;
mod ingress;
mod invariants;
mod kept;
mod networks;
mod operator;
mod placement;
mod releases;
mod sidecars;
mod standby;
mod workload;
mod world;

use std::fmt;

pub use invariants::{check_pass, check_transition};
pub use world::Summary;
use world::World;

/// The inputs of a run. The same settings produce the same run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// The source of all randomness.
    pub seed: u64,
    /// Whether to inject faults in addition to user commands.
    pub faults: bool,
    /// Whether to record a trace, which slows the run down.
    pub traced: bool,
}

/// An invariant violation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Violation {
    /// The settings that reproduce it.
    pub settings: Settings,
    /// Virtual milliseconds since the start of the run.
    pub at: u64,
    /// Which invariant was violated, and how.
    pub what: String,
    /// The last lines of the trace before the violation.
    pub trace: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.trace {
            writeln!(formatter, "{line}")?;
        }
        let Settings { seed, faults, .. } = self.settings;
        writeln!(formatter, "seed {seed} (faults: {faults}) after {} virtual ms: {}", self.at, self.what)?;
        write!(formatter, "replay: SIMULATION_SEED={seed} make check TESTS=testkit/simulation")
    }
}

/// Simulates rollouts and drains without other activity, and checks that no more slots are unavailable than the update policy
/// allows, and that no alert opens.
///
/// # Errors
/// Returns the violated invariant and its trace.
pub fn run_rollouts(seed: u64, traced: bool) -> Result<Summary, Violation> {
    let settings = Settings { seed, faults: false, traced };
    let mut world = World::new(settings);
    // Evaluating the rules doubles the time of a run.
    world.pager = seed.is_multiple_of(5).then(alerts::Pager::default);
    match world.play_rollouts() {
        Ok(summary) => Ok(summary),
        Err(_) if !traced => run_rollouts(seed, true),
        Err(what) => Err(Violation { settings, at: world.now, what, trace: world.story() }),
    }
}

/// Simulates data-related commands in random order: stack file edits, moves, prunes, drains, removals, and restores of
/// old cluster backups. Checks that no row is lost unless the operator discarded it, and that every service runs again.
///
/// # Errors
/// Returns the violated invariant and its trace.
pub fn run_operator(settings: Settings) -> Result<Summary, Violation> {
    let mut world = World::new(settings);
    world.operator.is_active = true;
    match world.play() {
        Ok(summary) => Ok(summary),
        Err(_) if !settings.traced => run_operator(Settings { traced: true, ..settings }),
        Err(what) => Err(Violation { settings, at: world.now, what, trace: world.story() }),
    }
}

/// Simulates several clients that release good and bad versions, with jobs, canaries, drains and host losses. Checks that a stuck
/// rollout does not stop healing, and that every release ends or says why it waits.
///
/// # Errors
/// Returns the violated invariant and its trace.
pub fn run_releases(settings: Settings) -> Result<Summary, Violation> {
    let mut world = World::new(settings);
    match world.play_releases() {
        Ok(summary) => Ok(summary),
        Err(_) if !settings.traced => run_releases(Settings { traced: true, ..settings }),
        Err(what) => Err(Violation { settings, at: world.now, what, trace: world.story() }),
    }
}

/// Simulates a cluster whose services have generic resources and affinities, whose hosts limit their tasks, and which is rebalanced.
///
/// # Errors
/// Returns the violated invariant and its trace.
pub fn run_placement(settings: Settings) -> Result<Summary, Violation> {
    let mut world = World::new(settings);
    world.has_placement_rules = true;
    match world.play() {
        Ok(summary) => Ok(summary),
        Err(_) if !settings.traced => run_placement(Settings { traced: true, ..settings }),
        Err(what) => Err(Violation { settings, at: world.now, what, trace: world.story() }),
    }
}

/// Simulates a cluster in which services become sidecars and cease to be, in subnets so small that networks must grow. With
/// `has_operator`, the commands are those of [`run_operator`], and the data belongs to sidecars.
///
/// # Errors
/// Returns the violated invariant and its trace.
pub fn run_sidecars(settings: Settings, has_operator: bool) -> Result<Summary, Violation> {
    let mut world = World::new(settings);
    (world.has_sidecars, world.operator.is_active) = (true, has_operator);
    match world.play() {
        Ok(summary) => Ok(summary),
        Err(_) if !settings.traced => run_sidecars(Settings { traced: true, ..settings }, has_operator),
        Err(what) => Err(Violation { settings, at: world.now, what, trace: world.story() }),
    }
}

/// Simulates a cluster with alerts and silences. Checks that a receiver is told of each problem and of its end, once.
///
/// # Errors
/// Returns the violated invariant and its trace.
pub fn run_alerts(settings: Settings) -> Result<Summary, Violation> {
    let mut world = World::new(settings);
    world.pager = Some(alerts::Pager::default());
    match world.play() {
        Ok(summary) => Ok(summary),
        Err(_) if !settings.traced => run_alerts(Settings { traced: true, ..settings }),
        Err(what) => Err(Violation { settings, at: world.now, what, trace: world.story() }),
    }
}

/// Simulates one cluster from its seed.
///
/// # Errors
/// Returns the violated invariant and its trace.
pub fn run(settings: Settings) -> Result<Summary, Violation> {
    let mut world = World::new(settings);
    match world.play() {
        Ok(summary) => Ok(summary),
        // Repeat the run with tracing enabled.
        Err(_) if !settings.traced => run(Settings { traced: true, ..settings }),
        Err(what) => Err(Violation { settings, at: world.now, what, trace: world.story() }),
    }
}
