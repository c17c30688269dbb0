//! pgbench on a plain volume, on one with `mode: sync`, and with PostgreSQL's own synchronous replication between the same hosts.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::process::{Run, wait_until};
use crate::report::{Report, STACK, Unit};
use crate::workspace::Workspace;

const PEER: &str = "PostgreSQL's replication";
const PLAIN: &str = "plain volume";
/// The subjects, with the names and ports of their services.
const SERVERS: [(&str, &str, u16); 3] = [(PLAIN, "plain", 5001), (STACK, "mirrored", 5002), (PEER, "primary", 5003)];
const DATA: &str = "/var/lib/postgresql/data";

#[derive(clap::Args)]
#[group(skip)]
pub struct Options {
    /// Leaves out moves, backups and rounds.
    #[arg(long)]
    pub pgbench_only: bool,
    /// The length of one run of pgbench. 0 leaves it out.
    #[arg(long, default_value_t = 15)]
    pgbench_seconds: u32,
    #[arg(long, value_delimiter = ',', default_value = "1,8")]
    pgbench_clients: Vec<u32>,
}

/// The hosts' own network, so that the peer's replication passes no tunnel. It is not encrypted either.
fn server(name: &str, port: u16, constraint: &str, initialise: &str) -> Value {
    let start = format!(
        "exec /pg/postgres -p {port} -c listen_addresses='*' -c unix_socket_directories=/tmp -c max_wal_size=512MB"
    );
    json!({
        "image": "pg:bench",
        "user": "postgres",
        "init": true,
        "network_mode": "host",
        "environment": {"PGDATA": format!("{DATA}/main"), "PGHOST": "/tmp", "PGPORT": port.to_string()},
        "command": ["sh", "-ec", format!("{initialise}; {start}")],
        "volumes": [format!("{name}:{DATA}")],
        "healthcheck": {"test": "/pg/pg_isready", "interval": "1h", "start_period": "5m", "start_interval": "500ms"},
        "deploy": {"placement": {"constraints": [constraint]}},
    })
}

fn deploy(cluster: &Cluster<'_>) -> Result<()> {
    let initdb = "/pg/initdb -A trust; echo 'host replication all all trust' >>$$PGDATA/pg_hba.conf";
    let follow = format!(
        "until /pg/pg_basebackup -h {} -p 5003 -D $$PGDATA -R -c fast; do sleep 1; done",
        cluster.hosts[1].address
    );
    let mut file = json!({"services": {"replica": server("replica", 5004, "node.hostname == node3", &follow)}, "volumes": {"replica": {}}});
    for (_, name, port) in SERVERS {
        // The mirror's replica must match the constraints too.
        let constraint = if name == "mirrored" { "node.labels.data == yes" } else { "node.hostname == node2" };
        (file["services"][name], file["volumes"][name]) = (server(name, port, constraint, initdb), json!({}));
    }
    file["volumes"]["mirrored"]["x-stack-standby"] = json!({"mode": "sync", "size": "2G"});
    cluster.stack("node label node2 data=yes").run()?;
    cluster.deploy(file)?.args(["--timeout", "5m"]).run()?;
    cluster.stack("node label node3 data=yes").run()?;
    let settings = ["-c", "alter system set synchronous_standby_names = '*'", "-c", "select pg_reload_conf()"];
    cluster.stack("exec bench/primary -- /pg/psql").args(settings).run().map(drop)
}

/// A figure counts only if both copies were synchronous before and after it.
fn are_synchronous(cluster: &Cluster<'_>) -> Result<bool> {
    let volumes: Vec<Value> = serde_json::from_str(&cluster.stack("volume ls --format json").run()?)?;
    let state =
        cluster.stack("exec bench/primary -- /pg/psql -Atc").arg("select sync_state from pg_stat_replication").run()?;
    Ok(volumes.iter().any(|volume| volume["standby"]["in_sync"] == true) && state.trim() == "sync")
}

pub fn run(workspace: &Workspace, options: &Options, report: &mut Report) -> Result<()> {
    let image = stack_testenv::tools().join("images/services.tar");
    if options.pgbench_seconds == 0 {
        return Ok(());
    }
    anyhow::ensure!(image.exists(), "the image with PostgreSQL is missing: run `scripts/test-images services`");
    report.note(format!("pgbench at scale 10, {} s for each figure", options.pgbench_seconds));
    report.compare_with(PEER);
    let cluster = Cluster::up(workspace, &workspace.programs, "pg", "--nodes 3 --controllers 1")?;
    cluster.stack("image import").arg(image).arg("pg:bench").run()?;
    deploy(&cluster)?;
    for (_, name, _) in SERVERS {
        cluster.stack(&format!("exec bench/{name} -- /pg/pgbench -iq -s 10")).run()?;
        cluster.stack(&format!("exec bench/{name} -- /pg/psql -c checkpoint")).run()?;
    }
    wait_until("both copies", || are_synchronous(&cluster))?;
    for _ in workspace.rounds() {
        for (clients, (subject, name, _)) in
            options.pgbench_clients.iter().flat_map(|clients| SERVERS.map(|one| (clients, one)))
        {
            let command = format!("exec bench/{name} -- /pg/pgbench -n -c {clients} -T {}", options.pgbench_seconds);
            let output = cluster.stack(&command).run()?;
            anyhow::ensure!(are_synchronous(&cluster)?, "a copy has fallen out of sync");
            let rate = output.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
            let work = format!("pgbench, {clients} {}", if *clients == 1 { "client" } else { "clients" });
            report.record(&work, subject, Unit::PerSecond, rate.context("pgbench has printed no rate")?);
        }
    }
    Ok(())
}
