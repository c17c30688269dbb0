//! A cluster of `stack dev`.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use stack_testenv::namespaced::ListedHost;
use stack_testenv::sandbox;

use crate::http::Connection;
use crate::process::Run;
use crate::workspace::{IDLE, IMAGE, Workspace};

/// Removed on drop.
pub struct Cluster<'a> {
    pub workspace: &'a Workspace,
    /// Has `config` and `hosts`.
    pub directory: PathBuf,
    /// As they were at the start.
    pub hosts: Vec<ListedHost>,
    name: String,
    program: PathBuf,
}

impl<'a> Cluster<'a> {
    /// Creates it below the directory `name` of the workspace, and imports [`IMAGE`].
    pub fn up(workspace: &'a Workspace, programs: &Path, name: &str, flags: &str) -> Result<Self> {
        let (directory, program) = (workspace.directory.join(name), programs.join("stack"));
        // The sandbox finds the cgroups of an interrupted run by its own name.
        let unique = format!("{}-{name}", sandbox::cgroup(&workspace.directory));
        let mut cluster = Self { workspace, directory, hosts: Vec::new(), name: unique, program };
        cluster.dev(&format!("up --isolated --timeout 120 {flags}"))?;
        cluster.hosts = serde_json::from_str(&cluster.dev("ls --format json")?)?;
        cluster.stack("image import").arg(&workspace.busybox).arg(IMAGE).run()?;
        Ok(cluster)
    }

    /// The client, with arguments that spaces separate.
    pub fn stack(&self, words: &str) -> Command {
        let mut command = self.workspace.command(&self.program);
        command.env("STACK_CONFIG_DIR", self.directory.join("config")).args(words.split(' '));
        command
    }

    pub fn dev(&self, words: &str) -> Result<String> {
        self.stack(&format!("dev {words} --name {} --state-dir", self.name)).arg(self.directory.join("hosts")).run()
    }

    /// `stack deploy` of the stack `bench`.
    pub fn deploy(&self, mut file: Value) -> Result<Command> {
        file["name"] = "bench".into();
        let mut command = self.stack("deploy");
        command.arg(self.workspace.write("bench.yml", file)?);
        Ok(command)
    }

    /// The local API of a host, by its index.
    pub fn api(&self, host: usize) -> Result<Connection> {
        Connection::open(&self.hosts[host].stackd_socket)
    }

    pub fn pid(&self, host: usize) -> Result<u32> {
        Ok(self.hosts[host].pid.context("a host has no daemon")?.cast_unsigned())
    }

    /// The address at which hosts reach the benchmark.
    pub fn gateway(&self) -> Ipv4Addr {
        let [a, b, c, _] = self.hosts[0].address.octets();
        Ipv4Addr::new(a, b, c, 1)
    }

    /// The operator's context, which has its certificate and key.
    pub fn context(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&fs::read(self.directory.join(format!("config/contexts/{}.json", self.name)))?)?)
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        for host in &self.hosts {
            let log = self.directory.join("hosts").join(&host.name).join("log/stackd.log");
            _ = fs::copy(log, self.workspace.log(&host.name));
        }
        if let Err(error) = self.dev("down") {
            eprintln!("warning: {error:#}");
        }
    }
}

/// A stack file with the idle services `s1`, `s2` and so on.
pub fn idle_services(count: usize, deploy: &Value) -> Value {
    let service = |number| (format!("s{number}"), json!({"image": IMAGE, "command": IDLE, "deploy": deploy}));
    json!({"services": (1..=count).map(service).collect::<Value>()})
}
