//! The listings that dashboards and proxies poll.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::daemon::Daemon;
use crate::process::{Run, cpu_seconds, wait_until};
use crate::report::{Report, Unit};
use crate::workspace::{IMAGE, Workspace};

const REPLICAS: usize = 5;
const LISTINGS: [&str; 2] = ["/services", "/tasks"];
const POLLING_SECONDS: u32 = 10;

#[derive(clap::Args)]
pub struct Options {
    /// Number of services, each with 5 tasks that wait for a label of the node.
    #[arg(long, default_value = "1000")]
    services: std::num::NonZeroUsize,
    /// Also measures stackd with those tasks running.
    #[arg(long)]
    running: bool,
}

pub fn run(workspace: &Workspace, options: &Options, report: &mut Report) -> Result<()> {
    let services = options.services.get();
    ensure!(!options.running || services <= 300, "one host runs the tasks of at most 300 services: set --services");
    let daemons = Daemon::swarms(workspace, report)?;
    report.note(format!("{services} services"));
    for daemon in &daemons {
        (0..services).try_for_each(|number| create(daemon, number))?;
        wait_for_tasks(daemon, "pending", services)?;
    }
    for round in workspace.rounds() {
        daemons.iter().try_for_each(|daemon| measure(daemon, &daemon.name, round, report))?;
    }
    if options.running {
        let ours = &daemons[0];
        ours.stack(&format!("node label {} run=yes", ours.docker("node ls -q").run()?.trim())).run()?;
        wait_for_tasks(ours, "running", services)?;
        workspace.rounds().try_for_each(|round| measure(ours, "stack-running", round, report))?;
    }
    Ok(())
}

/// Ten services share a stack and its network.
fn create(daemon: &Daemon<'_>, number: usize) -> Result<()> {
    let (mut api, stack) = (daemon.api()?, format!("s{}", number / 10));
    if number.is_multiple_of(10) {
        api.create("/networks/create", &json!({"Name": stack, "Driver": "overlay"}))?;
    }
    let service = json!({
        "Name": format!("{stack}_web{number}"),
        "Labels": {"com.docker.stack.namespace": stack, "traefik.enable": "true"},
        "Mode": {"Replicated": {"Replicas": REPLICAS}},
        "TaskTemplate": {
            "Networks": [{"Target": stack}],
            "Placement": {"Constraints": ["node.labels.run==yes"]},
            "ContainerSpec": {"Image": IMAGE, "Args": ["sleep", "3600"], "Env": ["A=1", "B=2"], "StopSignal": "SIGKILL"},
        },
    });
    api.create("/services/create", &service).map(drop)
}

fn wait_for_tasks(daemon: &Daemon<'_>, state: &str, services: usize) -> Result<()> {
    wait_until(&format!("{state} tasks"), || {
        Ok(daemon.api()?.list("/tasks")?.iter().filter(|task| task["Status"]["State"] == state).count()
            == services * REPLICAS)
    })
}

fn measure(daemon: &Daemon<'_>, subject: &str, round: u32, report: &mut Report) -> Result<()> {
    for (sample, path) in LISTINGS.repeat(3).into_iter().enumerate() {
        // No cached response has this query.
        let unique = format!("{subject}-{round}-{sample}");
        let list = || daemon.api()?.call(&format!("GET {path}?{unique}"));
        report.time(&format!("`{path}`, first request"), subject, list)?;
        daemon.docker(&format!("service update --detach --no-resolve-image --label-add run={unique} s0_web0")).run()?;
        report.time(&format!("`{path}` again, after a change of one service"), subject, list)?;
    }
    LISTINGS.iter().try_for_each(|path| daemon.api()?.call(&format!("GET {path}")).map(drop))?;
    let share = cpu_share(daemon, &LISTINGS)? - cpu_share(daemon, &[])?;
    report.record("both each second, without changes", subject, Unit::PercentOfCore, share * 100.0);
    Ok(())
}

fn cpu_share(daemon: &Daemon<'_>, polled: &[&str]) -> Result<f64> {
    let before = cpu_seconds(&daemon.pids)?;
    for _ in 0..POLLING_SECONDS {
        let start = Instant::now();
        polled.iter().try_for_each(|path| daemon.api()?.call(&format!("GET {path}")).map(drop))?;
        sleep(Duration::from_secs(1).saturating_sub(start.elapsed()));
    }
    Ok((cpu_seconds(&daemon.pids)? - before) / f64::from(POLLING_SECONDS))
}
