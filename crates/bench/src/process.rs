//! Running programs, waiting for them, and reading their usage from `/proc`.

use std::fs;
use std::process::{Child, Command};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, SysconfVar, sysconf};

/// Only a hang should reach it.
pub const TIMEOUT: Duration = Duration::from_secs(900);

pub trait Run {
    /// Returns the standard output, or fails with the standard error.
    fn run(&mut self) -> Result<String>;
}

impl Run for Command {
    fn run(&mut self) -> Result<String> {
        let output = self.output().with_context(|| format!("cannot run {:?}", self.get_program()))?;
        let words: Vec<_> = std::iter::once(self.get_program()).chain(self.get_args()).collect();
        ensure!(output.status.success(), "{words:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// A process that ends on drop, so that it takes no CPU from later measurements.
pub struct Background(pub Child);

impl Background {
    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Fails as soon as the process exits.
    pub fn wait_until_ready(&mut self, name: &str, mut is_ready: impl FnMut() -> bool) -> Result<()> {
        wait_until(name, || {
            ensure!(self.0.try_wait()?.is_none(), "{name} has exited");
            Ok(is_ready())
        })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(30);
        if matches!(self.0.try_wait(), Ok(None)) {
            _ = kill(Pid::from_raw(self.pid().cast_signed()), Signal::SIGTERM);
        }
        while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < deadline {
            sleep(Duration::from_millis(20));
        }
        _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Pauses for 2 % of the time so far, which bounds both the error of a measurement and the load of polling.
pub fn wait_for<T>(what: &str, mut check: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(found) = check()? {
            return Ok(found);
        }
        ensure!(start.elapsed() < TIMEOUT, "timeout while waiting for {what}");
        sleep((start.elapsed() / 50).max(Duration::from_millis(1)));
    }
}

pub fn wait_until(what: &str, mut check: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_for(what, || Ok(check()?.then_some(())))
}

/// Gives each item a thread.
pub fn concurrently<T: Sync, R: Send>(items: &[T], action: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| action(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// The first number after `NAME:` in a file below `/proc`.
pub fn proc_field(file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{file}")).with_context(|| format!("/proc/{file}"))?;
    let value = text
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix(':')?.split_whitespace().next());
    Ok(value.with_context(|| format!("/proc/{file} has no {name}"))?.parse()?)
}

/// The sum of a field in KiB, such as `Rss` of `smaps_rollup`.
pub fn mebibytes(pids: &[u32], file: &str, name: &str) -> Result<f64> {
    pids.iter().map(|pid| Ok(proc_field(&format!("{pid}/{file}"), name)? as f64 / 1024.0)).sum()
}

/// User and system time, without that of children.
pub fn cpu_seconds(pids: &[u32]) -> Result<f64> {
    let mut ticks = 0.0;
    for pid in pids {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        for field in stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2) {
            ticks += field.parse::<f64>()?;
        }
    }
    Ok(ticks / sysconf(SysconfVar::CLK_TCK)?.context("no clock rate")? as f64)
}
