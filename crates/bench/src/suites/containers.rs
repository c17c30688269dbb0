//! Single containers, through the Docker API and Docker's client.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::daemon::{Daemon, Network};
use crate::floor::Floor;
use crate::http::Connection;
use crate::process::{Run, concurrently, cpu_seconds, mebibytes, wait_for, wait_until};
use crate::report::{Report, STACK, Unit, timed};
use crate::workspace::{IDLE, IMAGE, Workspace};

/// Lets a daemon end its background work, which would count for the next operation.
const SETTLE: Duration = Duration::from_millis(200);
const SAMPLES_PER_ROUND: usize = 3;

#[derive(clap::Args)]
pub struct Options {
    /// Leaves out the 50 containers at once, and measures the idle load for only a second.
    #[arg(long)]
    quick: bool,
}

pub fn run(workspace: &Workspace, options: &Options, report: &mut Report) -> Result<()> {
    let daemons = Daemon::swarms(workspace, report)?;
    sleep(Duration::from_secs(5));
    daemons.iter().try_for_each(|daemon| footprint(daemon, report))?;
    let mut floor = Floor::new(workspace)?;
    for _ in workspace.rounds() {
        idle_load(&daemons, Duration::from_secs(if options.quick { 1 } else { 20 }), report)?;
        for _ in 0..SAMPLES_PER_ROUND {
            sleep(SETTLE);
            report.time("create, start, wait and remove, network bridge", "floor", || floor.run())?;
        }
        for daemon in std::iter::repeat_n(&daemons, SAMPLES_PER_ROUND).flatten() {
            for network in ["bridge", "none"] {
                by_client(daemon, network, report)?;
                by_api(daemon, network, report)?;
            }
            replica(daemon, report)?;
        }
        daemons.iter().filter(|_| !options.quick).try_for_each(|daemon| many(daemon, report))?;
    }
    Ok(())
}

/// The engine logs each start as `started container=ID microseconds=decide=90 record=900 ...`.
pub fn phases(workspace: &Workspace, report: &mut Report) -> Result<()> {
    let daemon = Daemon::stackd(workspace, STACK, Network::Private, "", "info,stack_engine=debug")?;
    daemon.import_busybox()?;
    for _ in workspace.rounds().flat_map(|_| 0..SAMPLES_PER_ROUND) {
        by_api(&daemon, "bridge", &mut Report::default())?;
    }
    let log = fs::read_to_string(workspace.log(STACK))?;
    let starts: Vec<_> = log
        .lines()
        .filter(|line| line.contains(" started "))
        .filter_map(|line| line.split_once("microseconds="))
        .collect();
    ensure!(!starts.is_empty(), "the log of stackd has no phases");
    for (phase, microseconds) in
        starts.iter().flat_map(|(_, phases)| phases.split(' ')).filter_map(|phase| phase.split_once('='))
    {
        report.record(phase, STACK, Unit::Milliseconds, microseconds.parse::<f64>()? / 1000.0);
    }
    Ok(())
}

fn footprint(Daemon { name, pids, .. }: &Daemon<'_>, report: &mut Report) -> Result<()> {
    for (kind, field) in [("resident", "Rss"), ("proportional", "Pss"), ("anonymous", "Anonymous")] {
        report.record(
            &format!("idle daemon with a controller, {kind}"),
            name,
            Unit::Mebibytes,
            mebibytes(pids, "smaps_rollup", field)?,
        );
    }
    let bytes = pids.iter().map(|pid| Ok(fs::metadata(format!("/proc/{pid}/exe"))?.len())).sum::<Result<u64>>()?;
    report.record("daemon on disk", name, Unit::Megabytes, bytes as f64 / 1e6);
    Ok(())
}

fn idle_load(daemons: &[Daemon<'_>], time: Duration, report: &mut Report) -> Result<()> {
    let used = || daemons.iter().map(|daemon| cpu_seconds(&daemon.pids)).collect::<Result<Vec<_>>>();
    sleep(time / 10);
    let before = used()?;
    sleep(time);
    for (daemon, (before, after)) in daemons.iter().zip(before.into_iter().zip(used()?)) {
        let percent = 100.0 * (after - before) / time.as_secs_f64();
        report.record("idle daemon with a controller", &daemon.name, Unit::PercentOfCore, percent);
    }
    Ok(())
}

fn create(api: &mut Connection, network: &str, command: &[&str]) -> Result<String> {
    api.create("/containers/create", &json!({"Image": IMAGE, "Cmd": command, "HostConfig": {"NetworkMode": network}}))
}

fn start(api: &mut Connection, id: &str) -> Result<()> {
    api.call(&format!("POST /containers/{id}/start")).map(drop)
}

fn remove(api: &mut Connection, id: &str) -> Result<()> {
    api.call(&format!("DELETE /containers/{id}?force=1&v=1")).map(drop)
}

fn by_client(daemon: &Daemon<'_>, network: &str, report: &mut Report) -> Result<()> {
    sleep(SETTLE);
    let (_, client) = timed(|| daemon.docker("--version").run())?;
    let (_, whole) = timed(|| daemon.docker(&format!("run --rm --network {network} {IMAGE} true")).run())?;
    let work = format!("`docker run --rm busybox true`, network {network}");
    report.record(&work, &daemon.name, Unit::Milliseconds, whole);
    report.record(&format!("{work}, less the client's own start"), &daemon.name, Unit::Milliseconds, whole - client);
    Ok(())
}

fn by_api(daemon: &Daemon<'_>, network: &str, report: &mut Report) -> Result<()> {
    let (api, name) = (&mut daemon.api()?, &daemon.name);
    sleep(SETTLE);
    report.time(&format!("create, start, wait and remove, network {network}"), name, || {
        let id = create(api, network, &["true"])?;
        start(api, &id)?;
        api.call(&format!("POST /containers/{id}/wait"))?;
        remove(api, &id)
    })?;
    let id = report.time(&format!("create and start, network {network}"), name, || {
        let id = create(api, network, &IDLE)?;
        start(api, &id).map(|()| id)
    })?;
    if network == "none" {
        return remove(api, &id);
    }
    report.time("exec `true`", name, || {
        let exec = api.create(&format!("/containers/{id}/exec"), &json!({"Cmd": ["true"], "AttachStdout": true}))?;
        // The connection ends with the streams.
        daemon.api()?.send(&format!("POST /exec/{exec}/start"), "{}")
    })?;
    report.time("stop of a container that handles the signal", name, || {
        api.call(&format!("POST /containers/{id}/stop?t=10"))
    })?;
    report.time("removal right after the stop", name, || remove(api, &id))?;
    let id = create(api, network, &["true"])?;
    start(api, &id)?;
    api.call(&format!("POST /containers/{id}/wait"))?;
    sleep(SETTLE);
    report.time("removal of an ended container", name, || remove(api, &id))
}

/// The processes of the tasks that the Swarm API lists as running.
pub fn running_tasks(api: &mut Connection) -> Result<Vec<u64>> {
    let running = api.list("/tasks")?.into_iter().filter(|task| task["Status"]["State"] == "running");
    Ok(running.filter_map(|task| task["Status"]["ContainerStatus"]["PID"].as_u64()).filter(|pid| *pid > 0).collect())
}

pub fn wait_until_empty(api: &mut Connection) -> Result<()> {
    wait_until("the end of all tasks", || {
        Ok(api.list("/tasks")?.is_empty() && api.list("/containers/json?all=1")?.is_empty())
    })
}

fn replica(daemon: &Daemon<'_>, report: &mut Report) -> Result<()> {
    let api = &mut daemon.api()?;
    let task =
        json!({"ContainerSpec": {"Image": IMAGE, "Command": IDLE}, "RestartPolicy": {"Condition": "any", "Delay": 0}});
    sleep(SETTLE);
    let pid = report.time("service created -> 1 replica runs", &daemon.name, || {
        api.create(
            "/services/create",
            &json!({"Name": "bench", "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 1}}}),
        )?;
        wait_for("a task", || Ok(running_tasks(api)?.pop()))
    })?;
    sleep(SETTLE);
    report.time("container killed -> running again, restart delay 0", &daemon.name, || {
        kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)?;
        wait_until("a new task", || Ok(running_tasks(api)?.iter().any(|other| *other != pid)))
    })?;
    api.call("DELETE /services/bench")?;
    wait_until_empty(api)
}

fn many(daemon: &Daemon<'_>, report: &mut Report) -> Result<()> {
    let ids = (0..50).map(|_| create(&mut daemon.api()?, "bridge", &IDLE)).collect::<Result<Vec<_>>>()?;
    report.time("50 started at once", &daemon.name, || concurrently(&ids, |id| start(&mut daemon.api()?, id)))?;
    report.time("50 running ones removed at once", &daemon.name, || {
        concurrently(&ids, |id| remove(&mut daemon.api()?, id))
    })?;
    Ok(())
}
