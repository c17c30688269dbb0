//! Pulls and pushes with a registry on the same machine.

use std::fs;
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::cluster::{Cluster, idle_services};
use crate::daemon::{DOCKER, Daemon, Network};
use crate::generated_image::{self, Shape};
use crate::process::{Background, Run, concurrently, mebibytes};
use crate::report::{Report, STACK, Unit, timed};
use crate::workspace::Workspace;

const SOURCE: u16 = 5000;
const TARGET: u16 = 5001;

#[derive(clap::Args)]
pub struct Options {
    #[command(flatten)]
    image: Shape,
    /// Number of hosts that pull a quarter of that at once. 0 leaves this out.
    #[arg(long, default_value_t = 10)]
    hosts: usize,
}

pub fn run(workspace: &Workspace, Options { image, hosts }: &Options, report: &mut Report) -> Result<()> {
    let _source = registry(workspace, SOURCE)?;
    report.note(format!("{} layers, {} files, {} MB", image.layers, image.files, image.megabytes));
    publish(workspace, "large", image)?;
    one_host(workspace, report)?;
    if *hosts > 0 {
        let small = Shape { files: image.files.div_ceil(4), megabytes: image.megabytes.div_ceil(4), ..*image };
        publish(workspace, "small", &small)?;
        many_hosts(workspace, &format!("{hosts} hosts pull {} MB at once", small.megabytes), *hosts, report)?;
    }
    Ok(())
}

/// An empty one.
fn registry(workspace: &Workspace, port: u16) -> Result<Background> {
    let name = format!("registry{port}");
    let content = workspace.directory.join(&name);
    if content.exists() {
        fs::remove_dir_all(&content)?;
    }
    let settings = json!({
        "version": "0.1",
        "log": {"level": "warn", "accesslog": {"disabled": true}},
        "storage": {"filesystem": {"rootdirectory": content}},
        "http": {"addr": format!("0.0.0.0:{port}")},
    });
    let settings = workspace.write(&format!("{name}.yml"), settings)?;
    let mut process = workspace.spawn(&name, workspace.command("docker-registry").arg("serve").arg(settings))?;
    process.wait_until_ready(&name, || TcpStream::connect(("127.0.0.1", port)).is_ok())?;
    Ok(process)
}

fn publish(workspace: &Workspace, name: &str, shape: &Shape) -> Result<()> {
    let (directory, repository) = (workspace.directory.join("image"), format!("http://127.0.0.1:{SOURCE}/v2/{name}"));
    let put = |file: &str, media_type: &str, url: &str| {
        workspace
            .command("curl")
            .args(["-sSf", "-H", &format!("Content-Type: {media_type}"), url, "-T"])
            .arg(directory.join(file))
            .run()
    };
    for (file, digest) in generated_image::write(&directory, shape)? {
        let head =
            workspace.command("curl").args(["-sSfi", "-XPOST", &format!("{repository}/blobs/uploads/")]).run()?;
        let upload =
            head.lines().find_map(|line| line.strip_prefix("Location: ")).context("no location for an upload")?;
        put(&file, "application/octet-stream", &format!("{upload}&digest={digest}"))?;
    }
    put("manifest.json", "application/vnd.docker.distribution.manifest.v2+json", &format!("{repository}/manifests/1"))?;
    Ok(fs::remove_dir_all(directory)?)
}

/// A transfer reports its failure in the body, after a status of 200.
fn transfer(daemon: &Daemon<'_>, request: &str) -> Result<()> {
    let progress = String::from_utf8(daemon.api()?.call(request)?)?;
    ensure!(!progress.contains("\"error"), "{request}: {}", progress.lines().last().unwrap_or_default());
    Ok(())
}

fn pull(name: &str) -> String {
    format!("POST /images/create?fromImage=127.0.0.1:{SOURCE}/{name}&tag=1")
}

/// Returns its milliseconds.
fn measure(daemon: &Daemon<'_>, work: &str, request: &str, report: &mut Report) -> Result<f64> {
    nix::unistd::sync();
    // Resets `VmHWM`.
    daemon.pids.iter().try_for_each(|pid| fs::write(format!("/proc/{pid}/clear_refs"), "5"))?;
    let ((), milliseconds) = timed(|| transfer(daemon, request))?;
    report.record(work, &daemon.name, Unit::Milliseconds, milliseconds);
    report.record(
        &format!("{work}, peak memory of the daemon"),
        &daemon.name,
        Unit::Mebibytes,
        mebibytes(&daemon.pids, "status", "VmHWM")?,
    );
    Ok(milliseconds)
}

fn one_host(workspace: &Workspace, report: &mut Report) -> Result<()> {
    let mut daemons = Vec::new();
    for (name, layers, prefix) in [(STACK, "directories", "bd"), ("stack-erofs", "erofs", "be")] {
        let settings = format!("images.layers = '{layers}'\nnetwork.prefix = '{prefix}'");
        daemons.push(Daemon::stackd(workspace, name, Network::Shared, &settings, "info")?);
    }
    daemons.extend(Daemon::peer(workspace, Network::Shared, report)?);
    let [source, target] = [SOURCE, TARGET].map(|port| format!("127.0.0.1:{port}/large"));
    for _ in workspace.rounds() {
        for daemon in &daemons {
            let pulled = measure(daemon, "pull", &pull("large"), report)?;
            let (_, ran) = timed(|| daemon.docker(&format!("run --rm --network none {source}:1 /busybox true")).run())?;
            report.record("pull and run", &daemon.name, Unit::Milliseconds, pulled + ran);
            let _target = registry(workspace, TARGET)?;
            daemon.docker(&format!("tag {source}:1 {target}:1")).run()?;
            measure(daemon, "push to an empty registry", &format!("POST /images/{target}/push?tag=1"), report)?;
            daemon.docker(&format!("rmi {source}:1 {target}:1")).run()?;
        }
        // The first one finds more free memory.
        daemons.rotate_left(1);
    }
    Ok(())
}

fn many_hosts(workspace: &Workspace, work: &str, hosts: usize, report: &mut Report) -> Result<()> {
    let flags = format!("--nodes {hosts} --controllers 1 --insecure-registry gateway:{SOURCE}");
    let cluster = Cluster::up(workspace, &workspace.programs, "many", &flags)?;
    // The image has no shell, so a global service mounts it.
    let mut file = idle_services(1, &json!({"mode": "global"}));
    file["services"]["s1"]["volumes"] =
        json!([{"type": "image", "source": format!("{}:{SOURCE}/small:1", cluster.gateway()), "target": "/data"}]);
    report.time(work, STACK, || cluster.deploy(file)?.args(["--timeout=10m", "--stable=0s"]).run())?;
    drop(cluster);
    if workspace.with_docker {
        let start = |number| Daemon::dockerd(workspace, &format!("docker{number}"), Network::Shared);
        let daemons = (0..hosts).map(start).collect::<Result<Vec<_>>>()?;
        report.time(work, DOCKER, || concurrently(&daemons, |daemon| transfer(daemon, &pull("small"))))?;
    }
    Ok(())
}
