//! How long a service does not respond while its volume is copied, and how much a round sends.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use nix::unistd::sync;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::process::{Run, TIMEOUT, proc_field, wait_until};
use crate::report::{Report, Unit, timed};
use crate::workspace::{IMAGE, Workspace};

const BLOCK_BYTES: u64 = 8192;
/// 50,000 of them are 2 GiB.
const FILE_BYTES: u64 = 42_949;
const PORT: u16 = 8080;

#[derive(clap::Args)]
pub struct Options {
    /// Each is created on a loop device.
    #[arg(long, value_delimiter = ',', default_value = "ext4,xfs")]
    file_systems: Vec<String>,
    /// The contents of the volume.
    #[arg(long, value_delimiter = ',', default_value = "small,large")]
    shapes: Vec<Shape>,
    /// Its size.
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u64).range(8..=1 << 20))]
    mebibytes: u64,
    #[command(flatten)]
    pgbench: super::pgbench::Options,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Shape {
    /// Directories of 100 files.
    Small,
    /// One file.
    Large,
}

struct Content {
    shape: Shape,
    bytes: u64,
}

impl Content {
    fn directories(&self) -> u64 {
        self.bytes / FILE_BYTES / 100
    }

    /// A script that rewrites 1 % of the files, or random blocks.
    fn writer(&self) -> String {
        let (count, write) = match self.shape {
            Shape::Small => (self.directories(), format!("head -c {FILE_BYTES} /dev/urandom 1<>/data/$$n/0")),
            Shape::Large => {
                let seek = format!("$$((RANDOM * {} / 32768))", self.bytes / BLOCK_BYTES);
                (100, format!("dd if=/dev/urandom of=/data/large bs=8k count=1 conv=notrunc seek={seek} 2>/dev/null"))
            }
        };
        format!("for n in $$(seq {count}); do {write}; usleep 2000; done")
    }

    fn fill(&self, data: &Path) -> Result<()> {
        if self.shape == Shape::Large {
            return write_random(&data.join("large"), 0, self.bytes).map(drop);
        }
        for directory in (1..=self.directories()).map(|number| data.join(number.to_string())) {
            fs::create_dir(&directory)?;
            (0..100).try_for_each(|file| write_random(&directory.join(file.to_string()), 0, FILE_BYTES).map(drop))?;
        }
        Ok(())
    }

    /// Returns the number of bytes.
    fn change_one_percent(&self, data: &Path) -> Result<u64> {
        if self.shape == Shape::Small {
            return (1..=self.directories())
                .map(|number| write_random(&data.join(format!("{number}/1")), 0, FILE_BYTES))
                .sum();
        }
        let blocks = usize::try_from(self.bytes / BLOCK_BYTES)?;
        let chosen = rand::seq::index::sample(&mut rand::rng(), blocks, blocks / 100);
        chosen.iter().map(|block| write_random(&data.join("large"), block as u64 * BLOCK_BYTES, BLOCK_BYTES)).sum()
    }
}

fn write_random(path: &Path, offset: u64, bytes: u64) -> Result<u64> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    Ok(io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut file)?)
}

pub fn run(workspace: &Workspace, options: &Options, report: &mut Report) -> Result<()> {
    super::pgbench::run(workspace, &options.pgbench, report)?;
    if options.pgbench.pgbench_only {
        return Ok(());
    }
    report.note(format!("a volume of {} MiB", options.mebibytes));
    for (kind, shape) in
        options.file_systems.iter().flat_map(|kind| options.shapes.iter().map(move |shape| (kind, *shape)))
    {
        let content = Content { shape, bytes: options.mebibytes << 20 };
        let disk = workspace.directory.join("disk");
        File::create(&disk)?.set_len(content.bytes * 8 + (4 << 30))?;
        workspace.command(format!("mkfs.{kind}")).args(["-q", "disk"]).run()?;
        workspace.command("mount").args(["-o", "loop,X-mount.mkdir", "disk", "m"]).run()?;
        fs::remove_file(disk)?;
        let subject = match shape {
            Shape::Small => format!("{} files, {kind}", content.directories() * 100),
            Shape::Large => format!("one file, {kind}"),
        };
        let cluster = Cluster::up(workspace, &workspace.programs, "m", "--nodes 3 --controllers 1")?;
        Database { cluster, content }.measure(&subject, report)?;
        workspace.command("umount").args(["--recursive", "m"]).run()?;
    }
    Ok(())
}

/// A service on one of two workers. It writes while `/data/busy` exists.
struct Database<'a> {
    cluster: Cluster<'a>,
    content: Content,
}

impl Database<'_> {
    fn measure(&self, subject: &str, report: &mut Report) -> Result<()> {
        let (cluster, workspace) = (&self.cluster, self.cluster.workspace);
        self.deploy(&json!({}))?;
        let (mut home, mut other) = if self.data(1).exists() { (1, 2) } else { (2, 1) };
        self.content.fill(&self.data(home))?;
        File::create(self.data(home).join("busy"))?;
        for _ in workspace.rounds() {
            let down = self.longest_outage(|| {
                cluster.stack("volume move bench_rows --to").arg(&cluster.hosts[other].name).run().map(drop)
            })?;
            report.record("move: down", subject, Unit::Milliseconds, down);
            (home, other) = (other, home);
            wait_until("the removal of the source", || Ok(!self.data(other).exists()))?;
            let paused = self.longest_outage(|| cluster.stack("volume backup bench_rows /dev/null").run().map(drop))?;
            report.record("backup: paused", subject, Unit::Milliseconds, paused);
        }
        self.deploy(&json!({"x-stack-standby": {"every": "8s", "max_pause": "60s"}}))?;
        self.wait_for_round()?;
        for _ in workspace.rounds() {
            report.record(
                "standby round: paused",
                subject,
                Unit::Milliseconds,
                self.longest_outage(|| self.wait_for_round())?,
            );
        }
        let data = self.data(home);
        fs::remove_file(data.join("busy"))?;
        self.wait_for_round()?;
        self.rsync(&data)?;
        let received = || proc_field(&format!("{}/net/dev", cluster.pid(other)?), "eth0");
        for _ in workspace.rounds() {
            self.wait_for_round()?;
            let (before, changed) = (received()?, self.content.change_one_percent(&data)? as f64);
            self.wait_for_round()?;
            report.record(
                "standby round: sent / changed",
                subject,
                Unit::Ratio,
                (received()? - before) as f64 / changed,
            );
            let (sent, milliseconds) = timed(|| self.rsync(&data))?;
            report.record("rsync: sent / changed", subject, Unit::Ratio, sent / changed);
            report.record("rsync: last pass", subject, Unit::Milliseconds, milliseconds);
        }
        Ok(())
    }

    fn deploy(&self, volume: &Value) -> Result<()> {
        let script = format!(
            "httpd -h /; while true; do if [ -e /data/busy ]; then {}; else sleep 0.1; fi; done",
            self.content.writer()
        );
        let service = json!({
            "image": IMAGE,
            "init": true,
            "command": ["sh", "-c", script],
            "volumes": ["rows:/data"],
            "ports": [format!("{PORT}:80")],
            "deploy": {"placement": {"constraints": ["node.role == worker"]}},
        });
        self.cluster.deploy(json!({"services": {"db": service}, "volumes": {"rows": volume}}))?.run().map(drop)
    }

    fn data(&self, host: usize) -> PathBuf {
        self.cluster.directory.join("hosts").join(&self.cluster.hosts[host].name).join("state/volumes/bench_rows/_data")
    }

    fn wait_for_round(&self) -> Result<()> {
        let start = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
        wait_until("a standby round", || {
            sleep(Duration::from_millis(200));
            Ok(self
                .cluster
                .api(0)?
                .list("/v1/volumes")?
                .iter()
                .any(|volume| volume["standby"]["taken_at"].as_u64() > Some(start)))
        })
    }

    /// The milliseconds between two responses, until the first one after the action.
    fn longest_outage(&self, action: impl FnOnce() -> Result<()> + Send) -> Result<f64> {
        let address = SocketAddr::from((self.cluster.hosts[0].address, PORT));
        sync();
        wait_until("a response", || Ok(probe(address).is_ok()))?;
        scope(|scope| {
            let (action, mut last, mut longest) = (scope.spawn(action), Instant::now(), Duration::ZERO);
            loop {
                sleep(Duration::from_millis(10));
                let is_done = action.is_finished();
                if probe(address).is_ok() {
                    (longest, last) = (longest.max(last.elapsed()), Instant::now());
                    if is_done {
                        action.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                        return Ok(longest.as_secs_f64() * 1000.0);
                    }
                }
                ensure!(last.elapsed() < TIMEOUT, "the service no longer responds");
            }
        })
    }

    /// Updates a local copy durably, and returns the bytes in both directions.
    fn rsync(&self, data: &Path) -> Result<f64> {
        let workspace = self.cluster.workspace;
        let flags = ["-aHAX", "--delete", "--inplace", "--no-whole-file", "--stats", "--no-human-readable"];
        let stats = workspace.command("rsync").args(flags).arg(data).arg("m/rsync").run()?;
        workspace.command("sync").args(["-f", "m/rsync"]).run()?;
        let total = |prefix| {
            stats.lines().find_map(|line| line.strip_prefix(prefix)?.parse::<f64>().ok()).context("no totals of rsync")
        };
        Ok(total("Total bytes sent: ")? + total("Total bytes received: ")?)
    }
}

fn probe(address: SocketAddr) -> io::Result<()> {
    let timeout = Duration::from_millis(100);
    let mut connection = TcpStream::connect_timeout(&address, timeout)?;
    connection.set_read_timeout(Some(timeout))?;
    connection.write_all(b"HEAD / HTTP/1.0\r\n\r\n")?;
    connection.read_exact(&mut [0])
}
