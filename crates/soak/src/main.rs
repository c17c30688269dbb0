//! A generated operator: it works with clusters of `stack dev` as a user would, and tries to lose their data.
//!
//! It uses none of our crates, so it shares no assumption with the product and can test the programs of any commit.
//! `case` says what to do, `operator` does it, and `oracle` judges the result.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the report is the purpose of this program")]

mod case;
mod clock;
mod listing;
mod operator;
mod oracle;
mod rows;
mod runner;
mod scenario;
mod shrink;
mod transcript;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, io};

use clap::Parser;

use crate::case::Case;
use crate::operator::{Options, Programs};
use crate::runner::Runner;
use crate::scenario::Scenario;

/// Operates generated projects on clusters of `stack dev`. Needs root, jq, curl, openssl, docker and pebble. Exits with 1 if a rule was violated, and
/// with 2 if a case could not be carried out.
#[derive(Parser)]
struct Arguments {
    /// Starting seeds, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    seeds: Vec<u64>,
    /// Number of consecutive seeds to run from each starting seed.
    #[arg(long, default_value_t = 1)]
    count: u64,
    /// Instead of a count: starts further seeds for this long.
    #[arg(long, conflicts_with = "count")]
    minutes: Option<u64>,
    /// Instead of seeds: runs saved cases.
    #[arg(long, value_name = "FILE.json", num_args = 1.., conflicts_with = "minutes")]
    replay: Vec<PathBuf>,
    /// Generates failing releases, outages and replaced controllers, instead of work on storage.
    #[arg(long)]
    incidents: bool,
    /// Generates releases and failures of hosts while requests flow through every host.
    #[arg(long, conflicts_with = "incidents")]
    traffic: bool,
    /// Generates work on storage that is shared by pinned, spread or global services.
    #[arg(long, conflicts_with_all = ["incidents", "traffic"])]
    apart: bool,
    /// Generates work on volumes with `failover: auto`, in both modes.
    #[arg(long, conflicts_with_all = ["incidents", "traffic", "apart"])]
    failover: bool,
    /// Number of clusters at once.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Time to shrink each kind of violation.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    shrink: u64,
    /// How long the cluster may take to report or repair something.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    /// Prints each command and its output.
    #[arg(long)]
    verbose: bool,
    /// Directory containing stack, stackd and the programs that they start.
    #[arg(long, env = "STACK_PROGRAMS", default_value = "target/debug")]
    programs: PathBuf,
    /// A static busybox, for the image of the services.
    #[arg(long, env = "BUSYBOX", default_value = "target/clients/bin/busybox")]
    busybox: PathBuf,
    /// Directory for the scripts, cases and logs of violations.
    #[arg(long, default_value = "target/soak")]
    output: PathBuf,
    /// Only prints the commands of `stack` that the cases have.
    #[arg(long)]
    list_commands: bool,
}

fn main() -> ExitCode {
    run(&Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::from(2)
    })
}

fn run(arguments: &Arguments) -> io::Result<ExitCode> {
    let cases = cases(arguments)?;
    if arguments.list_commands {
        let commands = cases
            .flat_map(|(_, case)| if let Scenario::Storage(case) = case { case.steps } else { Vec::new() })
            .flat_map(|step| step.action.commands());
        BTreeSet::from_iter(commands).iter().for_each(|command| println!("{command}"));
        return Ok(ExitCode::SUCCESS);
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(io::Error::other("clusters need root: use `make soak` or sudo"));
    }
    clock::catch_interrupts()?;
    // Otherwise the lines would find an installed `stack`.
    existing(&arguments.programs.join("stack"))?;
    let programs = Programs { directory: existing(&arguments.programs)?, busybox: existing(&arguments.busybox)? };
    let runner = Runner {
        options: Options { programs, timeout: Duration::from_secs(arguments.timeout), verbose: arguments.verbose },
        jobs: arguments.jobs,
        shrink_time: Duration::from_secs(arguments.shrink),
        output: arguments.output.clone(),
    };
    let summary = runner.run(cases)?;
    Ok(ExitCode::from(if summary.has_violations() { 1 } else { 2 * u8::from(summary.has_errors()) }))
}

fn existing(path: &Path) -> io::Result<PathBuf> {
    path.canonicalize().map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
}

/// The cases with their names.
fn cases(arguments: &Arguments) -> io::Result<Box<dyn Iterator<Item = (String, Scenario)> + Send + '_>> {
    if !arguments.replay.is_empty() {
        let read = |path: &PathBuf| {
            let name = path.file_prefix().unwrap_or_default().to_string_lossy();
            Ok((format!("{name}-again"), serde_json::from_slice(&fs::read(existing(path)?)?)?))
        };
        return Ok(Box::new(arguments.replay.iter().map(read).collect::<io::Result<Vec<_>>>()?.into_iter()));
    }
    let end = arguments.minutes.map(|minutes| Instant::now() + Duration::from_secs(60 * minutes));
    let offsets = (0..).take_while(move |offset| end.map_or(*offset < arguments.count, |end| Instant::now() < end));
    let seeds = offsets.flat_map(|offset: u64| arguments.seeds.iter().map(move |first| first.wrapping_add(offset)));
    Ok(Box::new(seeds.map(|seed| {
        if arguments.traffic {
            (format!("traffic-{seed}"), Scenario::Incidents(case::traffic::generate(seed)))
        } else if arguments.incidents {
            (format!("incidents-{seed}"), Scenario::Incidents(case::incidents::generate(seed)))
        } else if arguments.failover {
            (format!("failover-{seed}"), Scenario::Storage(Case::generate_with_failover(seed)))
        } else if arguments.apart {
            (format!("apart-{seed}"), Scenario::Storage(Case::generate_apart(seed)))
        } else {
            (format!("seed-{seed}"), Scenario::Storage(Case::generate(seed)))
        }
    })))
}
