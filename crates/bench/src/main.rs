//! Measures the real programs beside their peers, and prints one report.
//!
//! It links no crate of the product but `netlink`, so it also measures the programs of another commit. Each suite runs in a sandbox, whose end removes
//! its daemons, mounts and interfaces.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the report is the purpose of this program")]

mod cluster;
mod daemon;
mod floor;
mod generated_image;
mod http;
mod process;
mod report;
mod suites;
mod workspace;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use stack_testenv::sandbox;

use crate::report::Report;
use crate::suites::Suite;
use crate::workspace::Workspace;

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Markdown,
    /// With every sample.
    Json,
}

/// Benchmarks of stack beside its peers. Needs root. The report goes to standard output, the progress to standard error.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    suite: Suite,
    /// Number of rounds.
    #[arg(long, global = true, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Directory of stack, stackd and their helpers.
    #[arg(long, global = true, env = "STACK_PROGRAMS", default_value = "target/release")]
    programs: PathBuf,
    /// Where the daemons keep their state. Use a short path on a disk.
    #[arg(long, global = true, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Does not start dockerd.
    #[arg(long, global = true)]
    no_docker: bool,
    /// Format of the report.
    #[arg(long, global = true, value_enum, default_value = "markdown")]
    format: Format,
    /// Set when the program re-executes itself in the sandbox.
    #[arg(long, global = true, hide = true)]
    sandbox: Option<PathBuf>,
}

fn main() -> ExitCode {
    run(Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(arguments: Arguments) -> Result<ExitCode> {
    let Some(directory) = arguments.sandbox else {
        arguments.suite.download()?;
        return Ok(sandbox::run_self(&arguments.directory, "bench")?);
    };
    let workspace = Workspace::enter(directory, &arguments.programs, arguments.runs, !arguments.no_docker)?;
    let mut report = Report::default();
    report.note(workspace.machine()?);
    arguments.suite.run(&workspace, &mut report).inspect_err(|_| workspace.print_logs())?;
    match arguments.format {
        Format::Markdown => print!("{report}"),
        Format::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(ExitCode::SUCCESS)
}
