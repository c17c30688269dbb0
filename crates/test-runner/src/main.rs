//! Runs the workspace's tests, each in its own process and sandbox. `scripts/test` builds them and calls this.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

mod discovery;
mod dns;
mod outcome;
mod report;
mod rules;
mod sandbox;
mod scheduler;
mod shard;
mod supervisor;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;
use std::{fs, io, thread};

use clap::{Args, Parser};

use crate::rules::{Rules, Tier};
use crate::scheduler::Job;
use crate::shard::Shard;

#[derive(Parser)]
enum Command {
    /// Run the tests of a tier and of the tiers below it
    Run(Run),
    #[command(hide = true)]
    Supervise(supervisor::Options),
}

#[derive(Args)]
struct Run {
    #[arg(long)]
    tier: Tier,
    /// The output of `cargo build --tests --message-format json`
    #[arg(long)]
    artifacts: PathBuf,
    /// File for the result, wall time and CPU time of each test
    #[arg(long)]
    times: PathBuf,
    /// The number of CPUs to plan for [default: all]
    #[arg(long, env = "STACK_TEST_CPUS")]
    cpus: Option<NonZeroUsize>,
    /// Run only one part of the tests, such as `2/3`
    #[arg(long, env = "STACK_TEST_SHARD", default_value = "1/1")]
    shard: Shard,
    /// A line about an earlier step to include in the final summary
    #[arg(long)]
    note: Vec<String>,
    /// Run only the tests whose name contains one of these strings
    filters: Vec<String>,
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Run(options) => run(&options),
        Command::Supervise(options) => supervisor::supervise(&options).map(|()| true),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns true if no test failed.
fn run(options: &Run) -> io::Result<bool> {
    let start = Instant::now();
    if options.tier > Tier::Check && !nix::unistd::geteuid().is_root() {
        return Err(io::Error::other("host tests need root: run `make test`, which uses sudo"));
    }
    let tests = discovery::discover(&options.artifacts)?;
    let path = stack_testenv::repository().join("tests/tiers.toml");
    let rules = Rules::parse(&fs::read_to_string(&path)?, tests.iter().map(|test| test.id.as_str()))
        .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
    let matches = |id: &str| options.filters.is_empty() || options.filters.iter().any(|filter| id.contains(filter));
    let (jobs, higher): (Vec<_>, Vec<_>) = tests
        .into_iter()
        .filter(|test| matches(&test.id))
        .map(|test| Job { rule: rules.of(&test.id), test })
        .partition(|job| job.rule.tier <= options.tier);
    let higher: Vec<Tier> = higher.iter().map(|job| job.rule.tier).collect();
    if jobs.is_empty() {
        return Err(io::Error::other(format!("no test matches {:?}\n{}", options.filters, report::not_run(&higher))));
    }
    let cpus = options.cpus.map_or_else(thread::available_parallelism, Ok)?;
    let results = scheduler::run(options.shard.select(jobs), cpus.get())?;
    fs::write(&options.times, report::times(&results))?;
    print!("{}", report::summary(&results, &higher, &options.note, start.elapsed()));
    Ok(!results.iter().any(|result| result.outcome.is_failure()))
}
