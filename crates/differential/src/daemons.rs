//! Starts stackd and dockerd, each in an isolated network namespace. They exit with the sandbox.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, io, thread};

use nix::mount::{MsFlags, mount};
use serde_json::json;
use stack_testenv::sandbox;

use crate::client::{Client, poll};

pub struct Daemon {
    pub api: Client,
    /// Holds the daemon's state and the files of test cases.
    pub directory: PathBuf,
}

/// The daemon under test and the reference.
pub struct Daemons {
    pub ours: Daemon,
    pub docker: Daemon,
    pub buildx: PathBuf,
}

impl Daemons {
    pub fn start(directory: &Path, programs: &Path, docker_programs: &Path) -> io::Result<Self> {
        isolate(directory)?;
        let cgroup = sandbox::cgroup(directory);
        let (ours, docker) = (directory.join("stack"), directory.join("docker"));
        fs::create_dir(&ours)?;
        fs::create_dir(&docker)?;
        // Copy the binaries, so that a rebuild during a long run does not change what is tested.
        for name in ["stackd", "stack-shim"] {
            fs::copy(program(programs, name, "cargo build")?, ours.join(name))?;
        }
        let settings = format!(
            "state_dir = \"{0}/state\"\nrun_dir = \"{0}/run\"\ncgroup_parent = \"/{cgroup}/stack\"\n",
            ours.display()
        );
        fs::write(ours.join("settings"), settings)?;
        let settings = json!({
            "hosts": [format!("unix://{}/run/docker.sock", docker.display())],
            "data-root": docker.join("state"),
            "exec-root": docker.join("run"),
            "cgroup-parent": format!("/{cgroup}/docker"),
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "storage-driver": "overlay2",
            // No case sends packets, and each rule costs a process.
            "iptables": false,
            "ip6tables": false,
            "userland-proxy": false,
            // Garbage collection would make steps run again at random times.
            "builder": {"gc": {"enabled": false}},
        });
        fs::write(docker.join("settings"), settings.to_string())?;
        let dockerd = program(docker_programs, "dockerd", "scripts/test-clients")?;
        Ok(Self {
            buildx: program(docker_programs, "docker-buildx", "scripts/test-clients")?,
            ours: Daemon::start(&ours.join("stackd"), "--config", ours)?,
            docker: Daemon::start(&dockerd, "--config-file", docker)?,
        })
    }

    /// Runs an action on both daemons concurrently. Our result comes first.
    pub fn both<T: Send>(&self, action: impl Fn(&Daemon) -> io::Result<T> + Sync) -> io::Result<(T, T)> {
        thread::scope(|scope| {
            let docker = scope.spawn(|| action(&self.docker));
            let ours = action(&self.ours).map_err(|error| io::Error::other(format!("stackd: {error}")));
            let docker = docker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok((ours?, docker.map_err(|error| io::Error::other(format!("dockerd: {error}")))?))
        })
    }
}

fn program(directory: &Path, name: &str, remedy: &str) -> io::Result<PathBuf> {
    let path = directory.join(name);
    path.canonicalize().map_err(|error| io::Error::other(format!("{}: {error}; run `{remedy}`", path.display())))
}

impl Daemon {
    fn start(program: &Path, settings_flag: &str, directory: PathBuf) -> io::Result<Self> {
        let log = File::create(directory.join("log"))?;
        let beside = program.parent().unwrap_or(program).display();
        let tools = stack_testenv::tools().join("bin");
        let mut child = Command::new("unshare")
            .args(["--net", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"])
            .arg(program)
            .arg(settings_flag)
            .arg(directory.join("settings"))
            .env_clear()
            .env(
                "PATH",
                format!("{beside}:{}:{}:/usr/sbin:/sbin", tools.display(), env::var("PATH").unwrap_or_default()),
            )
            // Reduce Go garbage collection in Docker's binaries.
            .env("GOGC", "400")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let daemon = Self { api: Client { socket: directory.join("run/docker.sock") }, directory };
        poll("the start of a daemon", || match child.try_wait()? {
            Some(status) => Err(io::Error::other(format!("{}: {status}\n{}", program.display(), daemon.log_tail()))),
            None => Ok(daemon.check_alive().ok()),
        })?;
        Ok(daemon)
    }

    /// Fails with the tail of the log if the daemon does not respond.
    pub fn check_alive(&self) -> io::Result<()> {
        let response = self.api.call("GET /_ping").and_then(|response| response.success());
        response.map(drop).map_err(|error| io::Error::other(format!("{error}\n{}", self.log_tail())))
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.directory.join("log")).unwrap_or_else(|error| error.to_string());
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }
}

/// Must run in the sandbox. Hides the sockets of the machine's own daemons, and its DNS settings, which affect
/// results.
fn isolate(directory: &Path) -> io::Result<()> {
    // Use tmpfs, because both daemons sync often and on a disk each sync would wait for other programs' writes.
    mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    let resolv_conf = fs::canonicalize("/etc/resolv.conf")?;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    if let Some(parent) = resolv_conf.parent().filter(|parent| parent.starts_with("/run")) {
        fs::create_dir_all(parent)?;
        fs::write(&resolv_conf, "")?;
    }
    let fixed = directory.join("resolv.conf");
    fs::write(&fixed, "nameserver 192.0.2.53\nsearch host.test\n")?;
    mount(Some(&fixed), &resolv_conf, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(())
}
