//! Runs generated cases against stackd and a real dockerd, compares the results, and shrinks each difference.
//!
//! It uses none of our crates, so it sees the product as a client does and can test the binaries of any commit.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the report is the purpose of this program")]

mod archive;
mod base_image;
mod builds;
mod client;
mod compare;
mod containers;
mod daemons;
mod deliberate;
mod random;
mod runner;
mod shrink;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, ValueEnum};

use crate::daemons::Daemons;

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Kind {
    All,
    Builds,
    Containers,
}

/// Compares stackd with dockerd. Needs root. Exits with 1 if there are differences, and with 2 if the comparison could
/// not run.
#[derive(Parser)]
struct Arguments {
    /// The kind of cases to generate.
    #[arg(long, value_enum, default_value = "all")]
    kind: Kind,
    /// Starting seeds, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    seeds: Vec<u64>,
    /// Number of consecutive seeds to run from each starting seed.
    #[arg(long, default_value_t = 1)]
    count: u64,
    /// Number of cases to run in parallel.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Maximum number of runs to shrink one difference.
    #[arg(long, default_value_t = 60)]
    shrink: usize,
    /// Prints each case and all its differences.
    #[arg(long)]
    verbose: bool,
    /// Directory containing stackd and stack-shim.
    #[arg(long, env = "STACK_PROGRAMS", default_value = "target/debug")]
    programs: PathBuf,
    /// Directory containing dockerd, containerd and docker-buildx.
    #[arg(long, env = "DOCKER_PROGRAMS", default_value = "target/clients/new")]
    docker_programs: PathBuf,
    /// The directory for all files. Set when the program re-executes itself in the sandbox.
    #[arg(long, hide = true)]
    sandbox: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match &arguments.sandbox {
        // Avoid TMPDIR, which may be too long for socket paths.
        None => stack_testenv::sandbox::run_self(Path::new("/var/tmp"), "differential"),
        Some(directory) => run(&arguments, directory),
    };
    result.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::from(2)
    })
}

fn run(arguments: &Arguments, directory: &Path) -> io::Result<ExitCode> {
    let daemons = Daemons::start(directory, &arguments.programs, &arguments.docker_programs)?;
    daemons.both(base_image::import)?;
    let options = runner::Options {
        seeds: arguments.seeds.iter().flat_map(|first| *first..first.saturating_add(arguments.count)).collect(),
        jobs: arguments.jobs,
        max_shrink_runs: arguments.shrink,
        verbose: arguments.verbose,
    };
    let mut equal = true;
    if arguments.kind != Kind::Containers {
        equal &= runner::run::<builds::Project>(&daemons, &options)?;
    }
    if arguments.kind != Kind::Builds {
        equal &= runner::run::<containers::Sequence>(&daemons, &options)?;
    }
    Ok(if equal { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
