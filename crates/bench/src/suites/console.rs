//! The console, and what its history and the alerts cost an idle host.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::json;

use crate::cluster::{Cluster, idle_services};
use crate::process::{Background, Run, cpu_seconds};
use crate::report::{Report, STACK, Unit};
use crate::workspace::{IMAGE, Workspace};

const TWO_HOSTS: &str = "--nodes 2 --controllers 1";

/// A line of `benchmark.ts`.
#[derive(Deserialize)]
struct Samples {
    work: String,
    unit: Unit,
    values: Vec<f64>,
}

pub fn run(workspace: &Workspace, report: &mut Report) -> Result<()> {
    let cluster = Cluster::up(workspace, &workspace.programs, "small", TWO_HOSTS)?;
    cluster.stack("image import").arg(&workspace.busybox).arg("busybox:test").run()?;
    // A controller with simulated agents. It prints a token, and ends with its input.
    let mut large = workspace.command(workspace.programs.join("examples/agents_benchmark"));
    let large = large.arg("serve").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut large = Background(large.context("cannot run agents_benchmark: use `make bench-console`")?);
    let token =
        large.0.stdout.as_mut().and_then(|output| BufReader::new(output).lines().next()).context("no token")??;
    let tools = stack_testenv::tools();
    let mut browser = workspace.command(tools.join("console/node"));
    browser
        .arg(tools.join("console/benchmark.mjs"))
        .env("CHROMIUM", tools.join("bin/chromium"))
        .env("LARGE_TOKEN", token);
    browser.env("STACK", workspace.programs.join("stack")).env("STACK_CONFIG_DIR", cluster.directory.join("config"));
    for _ in workspace.rounds() {
        for line in browser.run()?.lines() {
            let Samples { work, unit, values } = serde_json::from_str(line).with_context(|| line.to_owned())?;
            values.into_iter().for_each(|value| report.record(&work, STACK, unit, value));
        }
        cluster.stack("rm noisy").run()?;
    }
    Ok(())
}

#[derive(clap::Args)]
pub struct IdleOptions {
    /// Directory of other programs, whose hosts are measured at the same time, without alerts.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Length of a round.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

pub fn idle(workspace: &Workspace, options: &IdleOptions, report: &mut Report) -> Result<()> {
    let mut clusters = vec![(STACK, Cluster::up(workspace, &workspace.programs, "new", TWO_HOSTS)?)];
    if let Some(programs) = &options.baseline {
        clusters.push(("baseline", Cluster::up(workspace, &std::path::absolute(programs)?, "old", TWO_HOSTS)?));
        report.compare_with("baseline");
    }
    let mut file = idle_services(20, &json!({"mode": "global"}));
    let route = json!({"host": "idle.test", "port": 80, "tls": "internal"});
    file["services"]["site"] =
        json!({"image": IMAGE, "init": true, "command": ["httpd", "-f"], "x-stack-ingress": [route]});
    let mut daemons = Vec::new();
    for (subject, cluster) in &clusters {
        cluster.deploy(file.clone())?.run()?;
        daemons.extend([(subject, "leader", cluster.pid(0)?), (subject, "worker", cluster.pid(1)?)]);
    }
    let (_, ours) = &clusters[0];
    workspace.write("receiver/index.html", "")?;
    let _receiver = workspace
        .spawn("receiver", workspace.command("busybox").args(["httpd", "-f", "-p", "8099", "-h", "receiver"]))?;
    let url = workspace.write("url", format!("http://{}:8099/", ours.gateway()))?;
    for kind in ["webhook", "heartbeat"] {
        ours.stack(&format!("alert add {kind} {kind}")).stdin(File::open(&url)?).run()?;
    }
    sleep(Duration::from_secs(30));
    for _ in workspace.rounds() {
        let before = daemons.iter().map(|(.., pid)| cpu_seconds(&[*pid])).collect::<Result<Vec<_>>>()?;
        sleep(Duration::from_secs(options.seconds.into()));
        for ((subject, role, pid), before) in daemons.iter().zip(before) {
            let share = (cpu_seconds(&[*pid])? - before) / f64::from(options.seconds);
            report.record(
                &format!("idle {role} with 20 services and a route"),
                subject,
                Unit::PercentOfCore,
                share * 100.0,
            );
        }
    }
    Ok(())
}
