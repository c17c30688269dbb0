//! The parent process of one test. It enforces the timeout and, as a subreaper, kills every process that the test
//! leaves behind.

use std::ffi::OsString;
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::errno::Errno;
use nix::libc;
use nix::sys::resource::{Resource, UsageWho, getrusage, setrlimit};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, kill, killpg, sigaction};
use nix::sys::time::TimeValLike as _;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, alarm, geteuid, setsid};
use serde::{Deserialize, Serialize};

use crate::outcome::Exit;
use crate::{dns, sandbox};

/// How long the watchdogs of a killed test have to remove its clusters.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// A background test can be starved for long. This many timeouts end one that is blocked.
const BACKGROUND_WALL_FACTOR: u32 = 10;

/// Set by SIGINT, SIGTERM and SIGHUP.
pub static INTERRUPTED: AtomicBool = AtomicBool::new(false);
static TIMED_OUT: AtomicBool = AtomicBool::new(false);

#[derive(clap::Args)]
pub struct Options {
    /// In seconds.
    #[arg(long)]
    timeout: u32,
    /// For the temporary files of the test.
    #[arg(long)]
    directory: PathBuf,
    #[arg(long)]
    root: bool,
    #[arg(long)]
    network: bool,
    /// Runs the test with the lowest priority. The timeout then limits its CPU time.
    #[arg(long)]
    background: bool,
    program: PathBuf,
    arguments: Vec<OsString>,
}

/// What the supervisor writes to standard output. The output of the test goes to standard error.
#[derive(Serialize, Deserialize)]
pub struct Usage {
    pub exit: Exit,
    pub cpu: Duration,
}

extern "C" fn on_signal(signal: i32) {
    let flag = if signal == Signal::SIGALRM as i32 { &TIMED_OUT } else { &INTERRUPTED };
    flag.store(true, Ordering::Relaxed);
}

pub fn catch_interrupts() -> io::Result<()> {
    // No SA_RESTART, so that a signal interrupts `waitpid`.
    let action = SigAction::new(SigHandler::Handler(on_signal), SaFlags::empty(), SigSet::empty());
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGALRM] {
        // SAFETY: the handler only stores to an atomic.
        unsafe { sigaction(signal, &action) }?;
    }
    Ok(())
}

pub fn supervise(options: &Options) -> io::Result<()> {
    catch_interrupts()?;
    nix::sys::prctl::set_child_subreaper(true)?;
    nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?;
    let test = Pid::from_raw(sandboxed(options)?.spawn()?.id().cast_signed());
    alarm::set(options.timeout.saturating_mul(if options.background { BACKGROUND_WALL_FACTOR } else { 1 }));
    let exit = wait_for(test)?;
    alarm::cancel();
    if !matches!(exit, Exit::Code(_)) {
        // The group may be empty already.
        let _ = killpg(test, Signal::SIGKILL);
        reap_all(|| {});
    }
    if !reap_all(kill_children) {
        return Err(io::Error::other("processes of the test survive SIGKILL"));
    }
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let cpu = Duration::from_micros((usage.user_time() + usage.system_time()).num_microseconds().unsigned_abs());
    Ok(serde_json::to_writer(io::stdout(), &Usage { exit, cpu })?)
}

fn sandboxed(options: &Options) -> io::Result<Command> {
    let mut test = Command::new(&options.program);
    test.args(&options.arguments).stdout(io::stderr().as_fd().try_clone_to_owned()?);
    if options.background {
        run_in_background(&mut test, options.timeout);
    } else {
        test.process_group(0);
    }
    test.env("TMPDIR", &options.directory);
    // Docker's clients spend nearly half of a short command on garbage collection.
    test.env("GOGC", "off").env("GOMEMLIMIT", "256MiB");
    sandbox::clean_environment(&mut test, options.network);
    let no_privileges =
        |error| io::Error::other(format!("no sandbox: {error}; host tests need root with all capabilities"));
    if options.root {
        sandbox::protect_checkout().map_err(no_privileges)?;
        if !options.network {
            sandbox::isolate_network().map_err(no_privileges)?;
            dns::serve(&options.directory)?;
        }
        test.env("HOME", &options.directory).env("INSTA_UPDATE", "no");
    } else if geteuid().is_root() {
        // This fails for root in an unprivileged container, which can still run this tier.
        let _ = sandbox::isolate_network();
        sandbox::drop_privileges(&mut test, &options.directory)?;
    }
    Ok(test)
}

fn run_in_background(test: &mut Command, cpu_seconds: u32) {
    let lower_priority = move || {
        // With autogroups the kernel shares the CPUs among sessions first, and each daemon of a cluster has its own.
        setsid()?;
        // Kernels without autogroups lack the file.
        let _ = fs::write("/proc/self/autogroup", "19");
        // SAFETY: the call takes no pointers.
        Errno::result(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 19) })?;
        setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
        Ok(setrlimit(Resource::RLIMIT_CPU, cpu_seconds.into(), u64::from(cpu_seconds) + 1)?)
    };
    // SAFETY: the closure only makes system calls. The standard library does not allocate for so short a path.
    unsafe { test.pre_exec(lower_priority) };
}

/// Also reaps the orphans of the test.
fn wait_for(test: Pid) -> io::Result<Exit> {
    loop {
        if INTERRUPTED.load(Ordering::Relaxed) {
            return Ok(Exit::Interrupted);
        }
        if TIMED_OUT.load(Ordering::Relaxed) {
            return Ok(Exit::Timeout);
        }
        match waitpid(None, None) {
            Ok(WaitStatus::Exited(pid, code)) if pid == test => return Ok(Exit::Code(code)),
            Ok(WaitStatus::Signaled(pid, Signal::SIGXCPU, _)) if pid == test => return Ok(Exit::Timeout),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == test => return Ok(Exit::Signal(signal as i32)),
            // EINVAL: an orphan was killed by a real-time signal, which nix cannot represent.
            Ok(_) | Err(Errno::EINTR | Errno::EINVAL) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns whether all children exited in time. Calls `while_some_run` repeatedly until then.
fn reap_all(while_some_run: impl Fn()) -> bool {
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    while Instant::now() < deadline {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Err(Errno::ECHILD) => return true,
            Ok(WaitStatus::StillAlive) => {
                while_some_run();
                thread::sleep(Duration::from_millis(10));
            }
            _ => {}
        }
    }
    false
}

/// A child keeps its pid until it is reaped, so this cannot hit another process.
fn kill_children() {
    let parent = format!("PPid:\t{}", std::process::id());
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        if fs::read_to_string(entry.path().join("status")).is_ok_and(|status| status.lines().any(|line| line == parent))
        {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}
