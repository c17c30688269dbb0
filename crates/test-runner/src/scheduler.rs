//! Runs as many tests in parallel as their CPU demands allow.

use std::collections::VecDeque;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{env, io, thread};

use crate::discovery::Test;
use crate::outcome::{Exit, Outcome};
use crate::report::TestResult;
use crate::rules::{Rule, Tier};
use crate::supervisor::{self, INTERRUPTED, Usage};

/// Passed tests that are faster than this are not printed.
const SLOW: Duration = Duration::from_secs(5);
/// Demands are averages. Without this margin CPUs would be idle whenever several tests wait at once.
const BUDGET_PERCENT: usize = 150;

pub struct Job {
    pub test: Test,
    pub rule: Rule,
}

/// Numbered jobs that start in order, as far as their demands fit a budget.
struct Lane {
    queue: VecDeque<(usize, Job)>,
    budget: usize,
    running: usize,
    demand: usize,
}

impl Lane {
    fn new(queue: VecDeque<(usize, Job)>, budget: usize) -> Self {
        Self { queue, budget, running: 0, demand: 0 }
    }

    fn start(&mut self) -> Option<(usize, Job)> {
        let (number, job) =
            self.queue.pop_front_if(|(_, job)| self.running == 0 || self.demand + job.rule.cpu <= self.budget)?;
        self.running += 1;
        self.demand += job.rule.cpu;
        Some((number, job))
    }

    fn finish(&mut self, cpu: usize) {
        self.running -= 1;
        self.demand -= cpu;
    }
}

pub fn run(mut jobs: Vec<Job>, cpus: usize) -> io::Result<Vec<TestResult>> {
    supervisor::catch_interrupts()?;
    // /tmp is often a tmpfs, which cannot hold the state of a host. The name is short because paths of sockets are limited.
    let scratch = tempfile::Builder::new().prefix("s").rand_bytes(4).tempdir_in("/var/tmp")?;
    fs::set_permissions(scratch.path(), Permissions::from_mode(0o755))?;
    jobs.sort_by_key(|job| job.rule.order);
    let total = jobs.len();
    println!("running {total} tests on {cpus} CPUs");
    let (background, foreground) = jobs.into_iter().enumerate().partition(|(_, job)| job.rule.background);
    let mut lanes = [Lane::new(foreground, cpus * BUDGET_PERCENT), Lane::new(background, cpus * 100)];
    let (sender, receiver) = mpsc::channel();
    let mut results = Vec::new();
    loop {
        for (index, lane) in lanes.iter_mut().enumerate() {
            while !INTERRUPTED.load(Ordering::Relaxed)
                && let Some((number, job)) = lane.start()
            {
                let (sender, directory) = (sender.clone(), scratch.path().join(number.to_string()));
                thread::spawn(move || sender.send((index, job.rule.cpu, run_one(&job, &directory))).ok());
            }
        }
        if lanes.iter().all(|lane| lane.running == 0) {
            break;
        }
        let (index, cpu, (result, output)) = receiver.recv().map_err(io::Error::other)?;
        lanes[index].finish(cpu);
        if result.wall >= SLOW || matches!(result.outcome, Outcome::Failed(_) | Outcome::Skipped(_)) {
            println!("[{:4}/{total}] {}", results.len() + 1, result.line());
        }
        if result.outcome.is_failure() && !INTERRUPTED.load(Ordering::Relaxed) {
            println!("--- output of {}\n{}\n---", result.id, output.trim());
        }
        results.push(result);
    }
    if INTERRUPTED.load(Ordering::Relaxed) {
        return Err(io::Error::other(format!("interrupted after {} of {total} tests", results.len())));
    }
    Ok(results)
}

fn run_one(job: &Job, directory: &Path) -> (TestResult, String) {
    let start = Instant::now();
    let log = directory.with_extension("log");
    let usage = spawn_supervisor(job, directory, &log);
    let output = String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()).into_owned();
    let (outcome, cpu) = match usage {
        Ok(Usage { exit, cpu }) => {
            if exit == Exit::Interrupted {
                INTERRUPTED.store(true, Ordering::Relaxed);
            }
            (Outcome::new(exit, &output), cpu)
        }
        Err(error) => (Outcome::Failed(error.to_string()), Duration::ZERO),
    };
    // Anything left is retried when the run's directory is removed.
    let _ = fs::remove_dir_all(directory);
    (TestResult { id: job.test.id.clone(), outcome, wall: start.elapsed(), cpu }, output)
}

fn spawn_supervisor(Job { test, rule }: &Job, directory: &Path, log: &Path) -> io::Result<Usage> {
    fs::create_dir(directory)?;
    // Re-execute this binary, even if a build has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.args(["supervise", "--timeout", &rule.timeout_seconds.to_string(), "--directory"]).arg(directory);
    command.args((rule.tier > Tier::Check).then_some("--root")).args(rule.network.then_some("--network"));
    command.args(rule.background.then_some("--background"));
    command.arg("--").arg(&test.binary).args(["--exact", &test.name, "--nocapture"]);
    let path = format!(
        "{}:{}:/usr/sbin:/sbin",
        stack_testenv::tools().join("bin").display(),
        env::var("PATH").unwrap_or_default()
    );
    command
        .env("PATH", path)
        .env("CARGO_MANIFEST_DIR", &test.package)
        .env("INSTA_WORKSPACE_ROOT", stack_testenv::repository());
    let output = command.current_dir(&test.package).stdin(Stdio::null()).stderr(File::create(log)?).output()?;
    serde_json::from_slice(&output.stdout)
        .map_err(|_| io::Error::other(format!("its supervisor failed: {}", output.status)))
}
