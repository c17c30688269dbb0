//! Runs the seeds of one generator, groups their differences by aspect, and reports a small case for each group.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use std::{io, thread};

use crate::compare::Difference;
use crate::daemons::Daemons;
use crate::deliberate;
use crate::random::Random;
use crate::shrink::shrink;

/// Number of cases between prunes of the build caches, which slow down as they grow.
const BATCH: usize = 50;
/// Maximum number of differences printed per group.
const MAX_EXAMPLES: usize = 4;

/// An input for both daemons. `Display` shows how to reproduce it by hand.
pub trait Case: Display + Sized {
    /// The value of `--kind`.
    const KIND: &str;

    fn generate(random: &mut Random) -> Self;

    /// Variants with one part removed, largest reduction first.
    fn smaller(&self) -> Vec<Self>;

    /// `name` is unique per run, which keeps names and cache entries separate from other runs.
    fn run(&self, daemons: &Daemons, name: &str) -> io::Result<Outcome>;
}

#[derive(Default)]
pub struct Outcome {
    pub differences: Vec<Difference>,
    /// Number of builds or commands compared.
    pub steps: usize,
    /// How many of them failed in Docker. A generator whose cases mostly fail tests little.
    pub failed_steps: usize,
}

pub struct Options {
    pub seeds: Vec<u64>,
    pub jobs: u8,
    pub max_shrink_runs: usize,
    pub verbose: bool,
}

#[derive(Default)]
struct Report {
    /// For each aspect, the seeds and their differences.
    groups: BTreeMap<String, BTreeMap<u64, Vec<Difference>>>,
    /// Seeds whose difference did not reproduce.
    unstable: BTreeSet<u64>,
    /// The seeds that hit each deliberate difference, keyed by its reason.
    deliberate: BTreeMap<&'static str, BTreeSet<u64>>,
    steps: usize,
    failed_steps: usize,
}

impl Report {
    fn different(&self) -> BTreeSet<u64> {
        self.groups.values().flat_map(BTreeMap::keys).copied().collect()
    }
}

struct Runner<'a> {
    daemons: &'a Daemons,
    options: &'a Options,
    runs: AtomicUsize,
    report: Mutex<Report>,
}

/// Returns true if no case had an unlisted difference.
pub fn run<C: Case>(daemons: &Daemons, options: &Options) -> io::Result<bool> {
    let runner = Runner { daemons, options, runs: AtomicUsize::new(0), report: Mutex::default() };
    let (start, mut done) = (Instant::now(), 0);
    for seeds in options.seeds.chunks(BATCH) {
        runner.in_parallel(seeds, |seed| runner.check::<C>(*seed));
        daemons.both(|daemon| daemon.check_alive().and_then(|()| daemon.api.call("POST /build/prune?all=1")))?;
        done += seeds.len();
        let different = runner.report().different().len();
        println!("{}: {done} cases, {different} differ, {} s", C::KIND, start.elapsed().as_secs());
    }
    let report = std::mem::take(&mut *runner.report());
    runner.in_parallel(&Vec::from_iter(&report.groups), |(aspect, seeds)| runner.explain::<C>(aspect, seeds));
    for (reason, seeds) in &report.deliberate {
        println!("deliberate, in {} cases: {reason}", seeds.len());
    }
    let (different, Report { steps, failed_steps, unstable, .. }) = (report.different(), &report);
    println!(
        "{}: {} of {done} cases equal; {steps} steps, {failed_steps} fail in Docker; different: {different:?}; unstable: {unstable:?}",
        C::KIND,
        done - different.len(),
    );
    Ok(different.is_empty())
}

impl Runner<'_> {
    fn report(&self) -> MutexGuard<'_, Report> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn in_parallel<T: Sync>(&self, items: &[T], action: impl Fn(&T) + Sync) {
        let next = AtomicUsize::new(0);
        thread::scope(|scope| {
            for _ in 0..self.options.jobs {
                scope.spawn(|| {
                    while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                        action(item);
                    }
                });
            }
        });
    }

    /// Runs a case and filters out its deliberate differences.
    fn run_once<C: Case>(&self, seed: u64, case: &C) -> Outcome {
        let name = format!("{}{:06}", C::KIND, self.runs.fetch_add(1, Ordering::Relaxed));
        let mut outcome = case.run(self.daemons, &name).unwrap_or_else(|error| Outcome {
            differences: vec![Difference::error(error.to_string())],
            ..Outcome::default()
        });
        let text = case.to_string();
        outcome.differences.retain(|difference| {
            let Some(reason) = deliberate::reason(difference, &text) else { return true };
            self.report().deliberate.entry(reason).or_default().insert(seed);
            false
        });
        outcome
    }

    fn check<C: Case>(&self, seed: u64) {
        let case = C::generate(&mut Random(seed));
        let Outcome { mut differences, steps, failed_steps } = self.run_once(seed, &case);
        if self.options.verbose {
            println!("seed {seed}:\n{case}{}", lines(differences.iter()));
        }
        // Docker has its own races and internal timeouts, so a new aspect counts only if it differs in three runs.
        let known: BTreeSet<String> = self.report().groups.keys().cloned().collect();
        for _ in 0..2 {
            if differences.iter().all(|difference| known.contains(difference.aspect())) {
                break;
            }
            let again = self.run_once(seed, &case).differences;
            let is_gone = |first: &mut Difference| again.iter().all(|second| second.aspect() != first.aspect());
            let gone: Vec<Difference> = differences.extract_if(.., is_gone).collect();
            if !gone.is_empty() {
                println!("seed {seed} is unstable:\n{}", lines(gone.iter().take(MAX_EXAMPLES)));
                self.report().unstable.insert(seed);
            }
        }
        let mut report = self.report();
        report.steps += steps;
        report.failed_steps += failed_steps;
        for difference in differences {
            let group = report.groups.entry(difference.aspect().to_owned()).or_default();
            if group.is_empty() {
                println!("seed {seed} differs:\n{difference}");
            }
            group.entry(seed).or_default().push(difference);
        }
    }

    /// Prints a group, with the shrunk case of one seed.
    fn explain<C: Case>(&self, aspect: &str, seeds: &BTreeMap<u64, Vec<Difference>>) {
        let cases = seeds.iter().map(|(seed, found)| (*seed, C::generate(&mut Random(*seed)), found.clone()));
        let Some((seed, case, mut found)) = cases.min_by_key(|(_, case, _)| case.to_string().len()) else { return };
        let case = shrink(case, self.options.max_shrink_runs, C::smaller, |candidate| {
            let mut differences = self.run_once(seed, candidate).differences;
            differences.retain(|difference| difference.aspect() == aspect);
            let fails = !differences.is_empty();
            if fails {
                found = differences;
            }
            fails
        });
        let mut text = format!("\n== {aspect} differs with seeds {:?}\nFrom seed {seed}:\n{case}", seeds.keys());
        text += &lines(found.iter().take(MAX_EXAMPLES));
        // One aspect can have several causes.
        let others = seeds.iter().filter(|(other, _)| **other != seed);
        let others = others.filter_map(|(other, differences)| Some((other, differences.first()?)));
        text.extend(others.take(MAX_EXAMPLES).map(|(other, first)| format!("Also seed {other}:\n{first}\n")));
        println!("{text}");
    }
}

fn lines<'a>(differences: impl Iterator<Item = &'a Difference>) -> String {
    differences.map(|difference| format!("{difference}\n")).collect()
}
