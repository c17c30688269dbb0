//! The directory, the programs and the settings of a run.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use nix::mount::{MsFlags, mount};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;

use crate::process::{Background, Run, proc_field};

/// The name under which daemons import [`Workspace::busybox`].
pub const IMAGE: &str = "busybox:bench";
/// A command that idles until SIGTERM.
pub const IDLE: [&str; 3] = ["sh", "-c", "trap 'exit 0' TERM; sleep 100000 & wait"];

pub struct Workspace {
    pub directory: PathBuf,
    pub programs: PathBuf,
    pub busybox: PathBuf,
    pub with_docker: bool,
    runs: u32,
    search_path: OsString,
}

impl Workspace {
    /// Must run in the sandbox.
    pub fn enter(directory: PathBuf, programs: &Path, runs: u32, with_docker: bool) -> Result<Self> {
        let programs = programs.canonicalize().with_context(|| format!("{}: run `make build`", programs.display()))?;
        let tools = stack_testenv::tools();
        ensure!(tools.join("bin/busybox").exists(), "the test clients are missing: run `make test-packages`");
        // `bin` has wrapper scripts, which would slow Docker's runc. An installed program comes first.
        let mut search_path = vec![programs.clone(), tools.join("new")];
        search_path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
        search_path.extend(["/usr/sbin".into(), "/sbin".into(), tools.join("bin")]);
        // Hides the sockets of the machine's own daemons.
        mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
        let (_, files) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, files, files)?;
        let (busybox, search_path) = (stack_testenv::root::busybox_tar_file(&directory), env::join_paths(search_path)?);
        let workspace = Self { directory, programs, busybox, with_docker, runs, search_path };
        workspace.command("ip").args(["link", "set", "lo", "up"]).run()?;
        workspace.write(".docker/config.json", json!({"cliPluginsExtraDirs": [tools.join("new")]}))?;
        fs::create_dir(workspace.directory.join("logs"))?;
        Ok(workspace)
    }

    /// Counts from 1, and shows the progress.
    pub fn rounds(&self) -> impl Iterator<Item = u32> {
        (1..=self.runs).inspect(|round| eprintln!("round {round} of {}", self.runs))
    }

    /// It inherits no variable, so that it cannot reach the user's own clusters or daemons.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", &self.search_path).env("HOME", &self.directory).env("TMPDIR", &self.directory);
        command.current_dir(&self.directory).stdin(Stdio::null());
        command
    }

    pub fn write(&self, name: &str, content: impl ToString) -> Result<PathBuf> {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().unwrap_or(&self.directory))?;
        fs::write(&path, content.to_string()).with_context(|| path.display().to_string())?;
        Ok(path)
    }

    pub fn log(&self, name: &str) -> PathBuf {
        self.directory.join("logs").join(name)
    }

    /// Its output goes to [`Self::log`].
    pub fn spawn(&self, name: &str, command: &mut Command) -> Result<Background> {
        let log = File::create(self.log(name))?;
        let child = command.stdout(log.try_clone()?).stderr(log).spawn();
        Ok(Background(child.with_context(|| format!("cannot run {:?}", command.get_program()))?))
    }

    pub fn print_logs(&self) {
        for log in fs::read_dir(self.directory.join("logs")).into_iter().flatten().flatten() {
            let text = fs::read_to_string(log.path()).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("--- {}\n{}", log.file_name().display(), lines[lines.len().saturating_sub(5)..].join("\n"));
        }
    }

    pub fn machine(&self) -> Result<String> {
        let (cores, memory) = (thread::available_parallelism()?, proc_field("meminfo", "MemTotal")? >> 20);
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let kernel = kernel.split(['-', '+', '\n']).next().unwrap_or_default();
        let file_system = self.command("findmnt").args(["--noheadings", "--output=FSTYPE", "--target=."]).run()?;
        Ok(format!("{cores} cores, {memory} GiB, {}, kernel {kernel}; rounds: {}", file_system.trim(), self.runs))
    }
}
