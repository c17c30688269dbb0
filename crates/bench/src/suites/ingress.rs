//! CPU time and memory of proxies with TLS. Each gets the last CPU, and h2load and the server get the others.

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use super::proxies::{self, HTTPS, Proxy, URL};
use crate::process::{Run, cpu_seconds, mebibytes};
use crate::report::{Report, Unit};
use crate::workspace::Workspace;

const CONNECTIONS: usize = 10_000;
/// The work, its number of requests, and the flags of h2load.
const LOADS: [(&str, u32, &str); 3] = [
    ("HTTP/1.1 requests", 30_000, "--h1 -c32"),
    ("HTTP/2 requests", 30_000, "-c8 -m8"),
    ("new connections", 1000, "--h1 -c1000 -r20 --rate-period=20ms"),
];

#[derive(clap::Args)]
pub struct Options {
    /// The columns of the report.
    #[arg(long, value_delimiter = ',', default_value = "stack,stack-log,stack-routes,nginx,nginx-log,caddy,traefik")]
    proxies: Vec<Proxy>,
}

pub fn run(workspace: &Workspace, options: &Options, report: &mut Report) -> Result<()> {
    let cpu = reserve_cpu()?;
    let certificate = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench.test \
                       -addext subjectAltName=DNS:bench.test -out tls.crt -keyout tls.key";
    workspace.command("openssl").args(certificate.split(' ')).run()?;
    let _server = proxies::server(workspace)?;
    report.compare_with(Proxy::Nginx.name());
    for round in workspace.rounds() {
        for proxy in &options.proxies {
            let process = proxy.start(workspace, cpu)?;
            let (name, pid) = (proxy.name(), process.pid());
            sleep(Duration::from_secs(2));
            report.record("idle", name, Unit::Mebibytes, mebibytes(&[pid], "status", "VmRSS")?);
            // A warm-up, which opens the connections to the server.
            per_cpu_second(workspace, pid, 5000, "--h1 -c32")?;
            for (work, count, flags) in LOADS {
                report.record(
                    &format!("{work} for each CPU second"),
                    name,
                    Unit::PerSecond,
                    per_cpu_second(workspace, pid, count, flags)?,
                );
            }
            if round == 1 && !matches!(proxy, Proxy::NginxLog | Proxy::StackLog | Proxy::StackRoutes) {
                report.record("with 10,000 idle connections", name, Unit::Mebibytes, with_connections(workspace, pid)?);
            }
        }
    }
    Ok(())
}

/// Keeps later children off the last CPU, unless it is the only one.
fn reserve_cpu() -> Result<usize> {
    let mut set = sched_getaffinity(Pid::this())?;
    let mut cpus: Vec<usize> = (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu) == Ok(true)).collect();
    let last = cpus.pop().context("no CPU")?;
    if !cpus.is_empty() {
        set.unset(last)?;
        sched_setaffinity(Pid::this(), &set)?;
    }
    Ok(last)
}

fn h2load(workspace: &Workspace, flags: &str) -> Command {
    let mut command = workspace.command("h2load");
    command.args(flags.split(' ')).args(["--connect-to", HTTPS, URL]);
    command
}

fn per_cpu_second(workspace: &Workspace, pid: u32, count: u32, flags: &str) -> Result<f64> {
    let before = cpu_seconds(&[pid])?;
    let summary = h2load(workspace, &format!("-n{count} {flags}")).run()?;
    ensure!(summary.contains(&format!(" {count} 2xx")), "requests have failed:\n{summary}");
    Ok(f64::from(count) / (cpu_seconds(&[pid])? - before).max(0.01))
}

/// Each connection has made one request.
fn with_connections(workspace: &Workspace, pid: u32) -> Result<f64> {
    let flags = format!("--h1 -c{CONNECTIONS} -n{} --rps=0.001 -r10 --rate-period=20ms", 2 * CONNECTIONS);
    let mut client = workspace.spawn("h2load", &mut h2load(workspace, &flags))?;
    client.wait_until_ready("h2load", || {
        fs::read_dir(format!("/proc/{pid}/fd")).is_ok_and(|files| files.count() > CONNECTIONS)
    })?;
    sleep(Duration::from_secs(3));
    mebibytes(&[pid], "status", "VmRSS")
}
