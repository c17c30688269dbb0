//! `stackd`: the daemon for every host. It only wires up the engine, agent, controller and sockets.

mod access;
mod backup_images;
mod backups;
mod capacity;
mod configuration;
mod controller_supervisor;
mod daemon;
mod description;
mod docker_cluster;
mod docker_link;
mod drain;
mod encryption_at_rest;
mod engine_id;
mod failover;
mod format;
mod ingress;
mod listen_address;
mod member_tasks;
mod membership;
mod memory;
mod metrics;
mod nat;
mod reach;
mod recovery;
mod registration;
mod registry;
mod registry_access;
mod resolver;
mod role;
mod sharing;
mod shutdown;
mod state_directory;
mod switch;
mod tear_down;
mod upgrade;

use std::process::ExitCode;

use clap::Parser;
use stack_agent::recent_log::RecentLog;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;

use configuration::{Arguments, Configuration, LogFormat};
use daemon::Ending;

fn main() -> ExitCode {
    if let Some(code) = stack_mirror::process::run_if_requested() {
        return code;
    }
    stack_program::use_builtin_nss();
    if let Some(code) = upgrade::run_instead_of_daemon() {
        return code;
    }
    let configuration = match Configuration::read(Arguments::parse()) {
        Ok(configuration) => configuration,
        Err(error) => return fail(&error),
    };
    memory::share_arenas();
    start_log(configuration.log_format);
    // Use few threads, because the work is mostly I/O and every thread costs memory on every host.
    // Volumes are scanned recursively up to a limit on depth, and unoptimised frames are several times as large.
    let stack_bytes = if cfg!(debug_assertions) { 16 << 20 } else { 2 << 20 };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_stack_size(stack_bytes)
        .enable_all()
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error),
    };
    match runtime.block_on(daemon::run(configuration)) {
        Ok(Ending::Final) => ExitCode::SUCCESS,
        Ok(Ending::Restart) => {
            drop(runtime);
            fail(&restart_daemon())
        }
        Err(error) => {
            tracing::error!(error = %daemon::chain(error.as_ref()), "stackd is exiting");
            ExitCode::FAILURE
        }
    }
}

/// Re-executes this program, or the new one of an upgrade. Returns only on failure.
fn restart_daemon() -> std::io::Error {
    use std::os::unix::process::CommandExt as _;
    let program = upgrade::trial_program().or_else(|| std::env::current_exe().ok().filter(|path| path.exists()));
    let mut arguments = std::env::args_os();
    let name = arguments.next();
    let mut command = std::process::Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    if let Some(name) = name {
        command.arg0(name);
    }
    command.args(arguments).exec()
}

/// `STACK_LOG` sets the log filter, with the syntax that `tracing_subscriber` documents for `RUST_LOG`.
fn start_log(format: LogFormat) {
    let filter = EnvFilter::try_from_env("STACK_LOG").unwrap_or_else(|_| EnvFilter::new("info,openraft=error"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer((|| RecentLog).and(std::io::stderr));
    match format {
        LogFormat::Text => log.with_ansi(false).init(),
        LogFormat::Json => log.json().init(),
    }
}

#[allow(clippy::print_stderr, reason = "logging is not set up yet")]
fn fail(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::from(2)
}
