//! A single stackd or dockerd.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use serde_json::json;
use stack_testenv::sandbox;

use crate::http::Connection;
use crate::process::{Background, Run};
use crate::report::{Report, STACK};
use crate::workspace::{IMAGE, Workspace};

pub const DOCKER: &str = "Docker";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// A namespace of its own, so that its rules and ports meet no others.
    Private,
    /// That of the benchmark, where registries listen.
    Shared,
}

pub struct Daemon<'a> {
    pub name: String,
    /// Docker's include containerd.
    pub pids: Vec<u32>,
    workspace: &'a Workspace,
    _process: Background,
}

impl<'a> Daemon<'a> {
    /// `settings` is TOML, and `log` a filter for `STACK_LOG`.
    pub fn stackd(workspace: &'a Workspace, name: &str, network: Network, settings: &str, log: &str) -> Result<Self> {
        let (directory, cgroup) = (workspace.directory.join(name), sandbox::cgroup(&workspace.directory));
        let (state, run) = (json!(directory.join("state")), json!(directory.join("run")));
        let settings = format!("state_dir = {state}\nrun_dir = {run}\ncgroup_parent = '/{cgroup}/{name}'\n{settings}");
        let mut command = Self::command(workspace, network);
        command.arg(workspace.programs.join("stackd")).env("STACK_LOG", log).env("NO_COLOR", "1");
        Self::start(
            workspace,
            name,
            command.arg("--config").arg(workspace.write(&format!("{name}/settings"), settings)?),
        )
    }

    pub fn dockerd(workspace: &'a Workspace, name: &str, network: Network) -> Result<Self> {
        let (directory, is_private) = (workspace.directory.join(name), network == Network::Private);
        let settings = json!({
            "hosts": [format!("unix://{}/run/docker.sock", directory.display())],
            "data-root": directory.join("state"),
            "exec-root": directory.join("run"),
            "pidfile": directory.join("pid"),
            "cgroup-parent": format!("/{}/{name}", sandbox::cgroup(&workspace.directory)),
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "userland-proxy": false,
            "bridge": if is_private { "" } else { "none" },
            "iptables": is_private,
            "ip6tables": is_private,
        });
        let mut command = Self::command(workspace, network);
        command.args(["dockerd", "--config-file"]).arg(workspace.write(&format!("{name}/settings"), settings)?);
        let mut daemon = Self::start(workspace, name, &mut command)?;
        daemon.pids.push(fs::read_to_string(directory.join("run/containerd/containerd.pid"))?.trim().parse()?);
        Ok(daemon)
    }

    /// dockerd as the peer of a report, unless the run is without it.
    pub fn peer(workspace: &'a Workspace, network: Network, report: &mut Report) -> Result<Option<Self>> {
        if !workspace.with_docker {
            return Ok(None);
        }
        let daemon = Self::dockerd(workspace, DOCKER, network)?;
        report.note(format!("Docker {}", daemon.docker("version --format {{.Server.Version}}").run()?.trim()));
        report.compare_with(DOCKER);
        Ok(Some(daemon))
    }

    /// stackd and its peer, each as a cluster of one host that has [`IMAGE`].
    pub fn swarms(workspace: &'a Workspace, report: &mut Report) -> Result<Vec<Self>> {
        let ours = Self::stackd(workspace, STACK, Network::Private, "", "info")?;
        ours.stack("cluster init --advertise 10.77.0.1:4600").run()?;
        ours.import_busybox()?;
        Ok(std::iter::once(ours).chain(Self::peer_swarm(workspace, report)?).collect())
    }

    pub fn peer_swarm(workspace: &'a Workspace, report: &mut Report) -> Result<Option<Self>> {
        let peer = Self::peer(workspace, Network::Private, report)?;
        if let Some(peer) = &peer {
            peer.docker("swarm init --advertise-addr 10.77.0.1").run()?;
            peer.import_busybox()?;
        }
        Ok(peer)
    }

    fn command(workspace: &Workspace, network: Network) -> Command {
        let mut command = workspace.command("env");
        if network == Network::Private {
            let script =
                "ip link set lo up; ip link add eth0 up type bridge; ip address add 10.77.0.1/24 dev eth0; exec \"$@\"";
            command.args(["unshare", "--net", "sh", "-ec", script, "sh"]);
        }
        command
    }

    fn start(workspace: &'a Workspace, name: &str, command: &mut Command) -> Result<Self> {
        let (mut process, socket) =
            (workspace.spawn(name, command)?, workspace.directory.join(name).join("run/docker.sock"));
        process
            .wait_until_ready(name, || Connection::open(&socket).and_then(|mut api| api.call("GET /info")).is_ok())?;
        Ok(Self { name: name.to_owned(), pids: vec![process.pid()], workspace, _process: process })
    }

    pub fn import_busybox(&self) -> Result<()> {
        self.docker("import").arg(&self.workspace.busybox).arg(IMAGE).run().map(drop)
    }

    /// Of the Docker API.
    pub fn socket(&self) -> PathBuf {
        self.workspace.directory.join(&self.name).join("run/docker.sock")
    }

    pub fn api(&self) -> Result<Connection> {
        Connection::open(&self.socket())
    }

    /// Docker's client, with arguments that spaces separate.
    pub fn docker(&self, words: &str) -> Command {
        let mut command = self.workspace.command("docker");
        command.env("DOCKER_HOST", format!("unix://{}", self.socket().display())).args(words.split(' '));
        command
    }

    /// Likewise our client.
    pub fn stack(&self, words: &str) -> Command {
        let mut command = self.workspace.command(self.workspace.programs.join("stack"));
        command.arg("--socket").arg(self.socket().with_file_name("stackd.sock")).args(words.split(' '));
        command
    }
}
