//! Services on one host, each side through its own client.

use anyhow::{Result, ensure};
use serde_json::json;

use super::containers::{running_tasks, wait_until_empty};
use crate::cluster::{Cluster, idle_services};
use crate::daemon::{DOCKER, Daemon};
use crate::process::{Run, mebibytes, proc_field, wait_for, wait_until};
use crate::report::{Report, STACK, Unit, timed};
use crate::workspace::{IDLE, IMAGE, Workspace};

/// It has one stack at a time.
trait Orchestrator {
    const NAME: &str;

    fn create(&self, workspace: &Workspace, services: usize, replicas: usize) -> Result<()>;
    fn scale(&self, replicas: usize) -> Result<()>;
    /// The processes of the running tasks.
    fn running(&self) -> Result<Vec<u64>>;
    /// Returns when the containers are gone.
    fn remove(&self) -> Result<()>;

    fn wait_for_tasks(&self, count: usize) -> Result<Vec<u64>> {
        wait_for("the tasks", || Ok(Some(self.running()?).filter(|pids| pids.len() == count)))
    }
}

impl Orchestrator for Cluster<'_> {
    const NAME: &'static str = STACK;

    fn create(&self, _: &Workspace, services: usize, replicas: usize) -> Result<()> {
        self.deploy(idle_services(services, &json!({"replicas": replicas})))?.arg("--detach").run().map(drop)
    }

    fn scale(&self, replicas: usize) -> Result<()> {
        self.stack(&format!("scale --detach bench/s1={replicas}")).run().map(drop)
    }

    fn running(&self) -> Result<Vec<u64>> {
        let tasks = self.api(0)?.list("/v1/tasks")?;
        Ok(tasks.iter().filter(|task| task["ready"] == true).filter_map(|task| task["pid"].as_u64()).collect())
    }

    fn remove(&self) -> Result<()> {
        self.stack("rm --detach bench").run()?;
        wait_until("the end of all tasks", || Ok(self.api(0)?.list("/v1/tasks")?.is_empty()))
    }
}

impl Orchestrator for Daemon<'_> {
    const NAME: &'static str = DOCKER;

    fn create(&self, workspace: &Workspace, services: usize, replicas: usize) -> Result<()> {
        if services == 1 {
            let flags = "--detach --no-resolve-image --name bench_s1 --label com.docker.stack.namespace=bench";
            return self
                .docker(&format!("service create {flags} --replicas {replicas} {IMAGE}"))
                .args(IDLE)
                .run()
                .map(drop);
        }
        let file = workspace.write("swarm.yml", idle_services(services, &json!({"replicas": replicas})))?;
        self.docker("stack deploy --detach --resolve-image never bench -c").arg(file).run().map(drop)
    }

    fn scale(&self, replicas: usize) -> Result<()> {
        self.docker(&format!("service scale --detach bench_s1={replicas}")).run().map(drop)
    }

    fn running(&self) -> Result<Vec<u64>> {
        running_tasks(&mut self.api()?)
    }

    fn remove(&self) -> Result<()> {
        self.docker("stack rm bench").run()?;
        wait_until_empty(&mut self.api()?)
    }
}

pub fn run(workspace: &Workspace, report: &mut Report) -> Result<()> {
    let cluster = Cluster::up(workspace, &workspace.programs, "one", "--nodes 1 --controllers 1")?;
    let peer = Daemon::peer_swarm(workspace, report)?;
    for _ in workspace.rounds() {
        round(workspace, &cluster, report)?;
        logs(&cluster, report)?;
        peer.iter().try_for_each(|peer| round(workspace, peer, report))?;
    }
    for (name, pids) in
        std::iter::once((STACK, vec![cluster.pid(0)?])).chain(peer.iter().map(|peer| (DOCKER, peer.pids.clone())))
    {
        report.record(
            "daemon after this work, resident",
            name,
            Unit::Mebibytes,
            mebibytes(&pids, "smaps_rollup", "Rss")?,
        );
    }
    Ok(())
}

fn round<O: Orchestrator>(workspace: &Workspace, subject: &O, report: &mut Report) -> Result<()> {
    let start = |services, replicas| {
        subject.create(workspace, services, replicas).and_then(|()| subject.wait_for_tasks(services * replicas))
    };
    for (work, services, replicas) in [
        ("service created -> 1 replica runs", 1, 1),
        ("service created -> 20 replicas run", 1, 20),
        ("service created -> 100 replicas run", 1, 100),
        ("stack of 5 services -> running", 5, 1),
    ] {
        report.time(work, O::NAME, || start(services, replicas))?;
        subject.remove()?;
    }
    start(1, 10)?;
    let pids =
        report.time("scale 10 -> 50", O::NAME, || subject.scale(50).and_then(|()| subject.wait_for_tasks(50)))?;
    let shims = pids
        .iter()
        .map(|pid| Ok(proc_field(&format!("{pid}/status"), "PPid")?.try_into()?))
        .collect::<Result<Vec<u32>>>()?;
    for (kind, field) in [("resident", "Rss"), ("proportional", "Pss")] {
        let each = mebibytes(&shims, "smaps_rollup", field)? / shims.len() as f64;
        report.record(&format!("shim of a running container, {kind}"), O::NAME, Unit::Mebibytes, each);
    }
    report.time("remove 50", O::NAME, || subject.remove())
}

fn logs(cluster: &Cluster<'_>, report: &mut Report) -> Result<()> {
    let script = format!("seq -w 1000000 | sed 's/^/{}/'; echo end; exec sleep 100000", "0".repeat(92));
    let logging = json!({"driver": "local", "options": {"max-size": "1g"}});
    let service = json!({"image": IMAGE, "command": ["sh", "-c", script], "init": true, "logging": logging});
    cluster.deploy(json!({"services": {"s1": service}}))?.run()?;
    wait_until("a million lines", || Ok(cluster.stack("logs bench --no-prefix -n 1").run()? == "end\n"))?;
    let (log, milliseconds) = timed(|| cluster.stack("logs bench --no-prefix").run())?;
    ensure!(log.len() == 100_000_004, "the log has {} bytes", log.len());
    report.record(
        "`stack logs` of 1 million lines of 100 bytes",
        STACK,
        Unit::MegabytesPerSecond,
        log.len() as f64 / 1000.0 / milliseconds,
    );
    cluster.remove()
}
