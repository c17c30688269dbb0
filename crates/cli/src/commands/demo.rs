//! `stack demo`: a tour on three temporary local hosts. Prints each command before running it, and needs only the
//! release binaries.

use std::fs::{self, DirBuilder, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use stack_api::views::VolumeView;
use tokio::process::Command;

use crate::failure::{ExitCode, Failure};
use crate::output;

const APPLICATION: &str = include_str!("../../../../examples/visits/app.yml");
/// Stacks for the console: one that works, and a release of it that crashes.
const REPORTS: &str = include_str!("../../../../examples/visits/reports.yml");
/// A stack whose data survives its host, and the host name of its route.
const COUNTER: &str = include_str!("../../../../examples/visits/counter.yml");
const COUNTER_SITE: &str = "counter.test";
/// The demo application's binaries. Each image contains just one of them.
const PROGRAMS: [&str; 2] = ["web", "worker"];
/// The host name of its route.
const SITE: &str = "visits.test";
const DEMO_VISITS: usize = 3600;
/// Timeout for every wait in the demo.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A task in the output of `stack ps --format json`.
#[derive(Debug, Deserialize)]
struct Task {
    id: Option<String>,
    name: String,
    service: String,
    node: Option<String>,
    ready: bool,
    restarts: u32,
    pid: Option<i32>,
}

/// A host in the output of `stack dev ls --format json`.
#[derive(Debug, Deserialize)]
struct Host {
    address: Ipv4Addr,
    state: String,
}

/// A node in the output of `stack node ls --format json`.
#[derive(Debug, Deserialize)]
struct Node {
    readiness: String,
}

/// The environment that the demo runs in.
struct Stage {
    program: PathBuf,
    directory: PathBuf,
    name: String,
}

pub async fn run(with_console: bool) -> Result<ExitCode, Failure> {
    if !Uid::effective().is_root() {
        return Err(Failure::new(ExitCode::Failed, "the demo requires root: its hosts are namespaces on this machine")
            .with_hint("sudo stack demo"));
    }
    if with_console {
        super::console::embedded_assets()?;
    }
    let program = std::env::current_exe()?;
    let images = find_programs(&program)?;
    let name = format!("demo-{}", std::process::id());
    let stage = Stage { program, directory: std::env::temp_dir().join(format!("stack-{name}")), name };
    DirBuilder::new().mode(0o700).create(&stage.directory)?;
    let outcome = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => if with_console { Ok(()) } else { Err(Failure::new(ExitCode::Failed, "interrupted")) },
        outcome = async { if with_console { stage.serve_console(&images).await } else { stage.play(&images).await } } => outcome,
    };
    if outcome.is_err() {
        stage.show_logs();
    }
    let removed = stage.dev(&["down"]).await;
    fs::remove_dir_all(&stage.directory)?;
    outcome.and(removed).map(|()| ExitCode::Done)
}

/// Looks next to this binary (a build tree), then in the package install location.
fn find_programs(program: &Path) -> Result<PathBuf, Failure> {
    let here = program.parent().unwrap_or(Path::new("/"));
    let places = [here.to_owned(), here.join("../lib/stack")];
    let is_whole = |place: &&PathBuf| PROGRAMS.iter().all(|name| place.join(format!("visits-{name}")).is_file());
    places.iter().find(is_whole).cloned().ok_or_else(|| {
        let message =
            format!("the example binaries visits-web and visits-worker were not found next to {}", program.display());
        Failure::new(ExitCode::Failed, message)
            .with_hint("a release installs them in lib/stack; `make demo` builds them")
    })
}

fn heading(text: &str) {
    let style = anstyle::Style::new().bold();
    output::data(&format!("\n{style}# {text}{style:#}"));
}

impl Stage {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        // Use a separate config directory so that the user's contexts are not modified.
        command.args(arguments).env("STACK_CONFIG_DIR", self.directory.join("config")).stdin(Stdio::null());
        command.env_remove("STACK_CONTEXT").env_remove("STACK_SOCKET").kill_on_drop(true);
        command
    }

    /// Shows a command and runs it.
    async fn show(&self, arguments: &[&str]) -> Result<(), Failure> {
        output::data(&format!("$ stack {}", arguments.join(" ")));
        let status = self.command(arguments).args(["--context", &self.name]).status().await?;
        if status.success() {
            return Ok(());
        }
        Err(Failure::new(ExitCode::Failed, format!("`stack {}` failed with {status}", arguments.join(" "))))
    }

    /// Shows a command of `stack dev` and runs it.
    async fn dev(&self, arguments: &[&str]) -> Result<(), Failure> {
        output::data(&format!("$ stack dev {}", arguments.join(" ")));
        let status = self.dev_command(arguments).status().await?;
        if status.success() {
            return Ok(());
        }
        Err(Failure::new(ExitCode::Failed, format!("`stack dev {}` failed with {status}", arguments.join(" "))))
    }

    fn dev_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(&["dev"]);
        command.args(arguments).args(["--name", &self.name, "--state-dir"]).arg(self.directory.join("hosts"));
        command
    }

    async fn read<T: DeserializeOwned>(mut command: Command) -> Result<T, Failure> {
        let Output { status, stdout, stderr } = command.args(["--format", "json"]).output().await?;
        if !status.success() {
            return Err(Failure::new(ExitCode::Failed, String::from_utf8_lossy(&stderr).trim().to_owned()));
        }
        serde_json::from_slice(&stdout)
            .map_err(|error| Failure::new(ExitCode::Failed, format!("cannot parse the command output: {error}")))
    }

    async fn tasks(&self) -> Result<Vec<Task>, Failure> {
        Self::read(self.command(&["ps", "visits", "--context", &self.name])).await
    }

    async fn hosts(&self) -> Result<Vec<Ipv4Addr>, Failure> {
        let hosts: Vec<Host> = Self::read(self.dev_command(&["ls"])).await?;
        Ok(hosts.into_iter().filter(|host| host.state == "running").map(|host| host.address).collect())
    }

    /// Waits until the tasks satisfy `holds` and returns the elapsed time.
    async fn wait_for(&self, what: &str, holds: impl Fn(&[Task]) -> bool) -> Result<Duration, Failure> {
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            // The cluster may have no leader while a host is down.
            if self.tasks().await.is_ok_and(|tasks| holds(&tasks)) {
                return Ok(began.elapsed());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Err(Failure::new(ExitCode::NotConverged, format!("timed out after {} s: {what}", TIMEOUT.as_secs())))
    }

    /// Visits a site through every host. Returns the pages.
    async fn visit_all(&self, site: &str) -> Result<Vec<String>, Failure> {
        let (ca, mut pages) =
            (self.command(&["ingress", "ca", "--context", &self.name]).output().await?.stdout, Vec::new());
        for address in self.hosts().await? {
            let began = Instant::now();
            let page = loop {
                match tokio::time::timeout(Duration::from_secs(2), visit(site, address, &ca)).await {
                    Ok(Ok(page)) => break page,
                    // The host may still be restarting.
                    _ if began.elapsed() < TIMEOUT => tokio::time::sleep(Duration::from_millis(100)).await,
                    _ => {
                        return Err(Failure::new(
                            ExitCode::Failed,
                            format!("https://{site}/ is not responding at {address}"),
                        ));
                    }
                }
            };
            output::data(&format!("https://{site}/ at {address}: {}", page.trim_end()));
            pages.push(page);
        }
        Ok(pages)
    }

    /// Deploys the counter. Returns its host once another one can take over, or `None` if this machine cannot mirror a volume.
    async fn deploy_counter(&self) -> Result<Option<String>, Failure> {
        let nodes: Vec<serde_json::Value> = Self::read(self.command(&["node", "ls", "--context", &self.name])).await?;
        if let Some(problem) = nodes.iter().find_map(|node| node.pointer("/description/mirror_problem")?.as_str()) {
            output::data(&format!("skipped, because this machine cannot mirror a volume: {problem}"));
            return Ok(None);
        }
        let file = self.directory.join("counter.yml");
        fs::write(&file, COUNTER)?;
        self.show(&["deploy", &file.to_string_lossy()]).await?;
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            let volumes: Vec<VolumeView> = Self::read(self.command(&["volume", "ls", "--context", &self.name])).await?;
            let is_armed =
                |volume: &VolumeView| volume.standby.as_ref().is_some_and(|standby| standby.armed == Some(true));
            if let Some(volume) = volumes.into_iter().find(is_armed) {
                self.show(&["volume", "ls"]).await?;
                return Ok(volume.nodes.into_iter().next());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(Failure::new(ExitCode::NotConverged, "the counter's volume has no standby copy"))
    }

    /// The counts that the hosts serve, one after another.
    async fn count_visits(&self) -> Result<Vec<u64>, Failure> {
        let count = |page: &String| page.split_whitespace().next_back()?.parse().ok();
        Ok(self.visit_all(COUNTER_SITE).await?.iter().filter_map(count).collect())
    }

    fn import_file(&self, images: &Path, name: &str) -> std::io::Result<PathBuf> {
        let path = self.directory.join(format!("{name}.tar"));
        let mut archive = tar::Builder::new(File::create(&path)?);
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_mode(0o755);
        header.set_size(0);
        for directory in ["data", "etc"] {
            archive.append_data(&mut header, directory, std::io::empty())?;
        }
        archive.append_path_with_name(images.join(format!("visits-{name}")), format!("visits-{name}"))?;
        archive.into_inner()?.sync_all()?;
        Ok(path)
    }

    /// Starts the hosts and the application. Returns its stack file.
    async fn set_up(&self, images: &Path) -> Result<String, Failure> {
        heading("Three hosts: network namespaces, each with an address, a state directory and a real stackd");
        self.dev(&["up", "--nodes", "3"]).await?;
        self.show(&["node", "ls"]).await?;

        heading("Images without a registry: each is one static binary");
        for name in PROGRAMS {
            let file = self.import_file(images, name)?;
            let (entrypoint, image) = (format!("/visits-{name}"), format!("visits-{name}:1"));
            self.show(&["image", "import", &file.to_string_lossy(), &image, "--entrypoint", &entrypoint]).await?;
        }

        heading("Deploy");
        let file = self.directory.join("app.yml");
        fs::write(&file, APPLICATION)?;
        let file = file.to_string_lossy().into_owned();
        self.show(&["deploy", &file]).await?;
        Ok(file)
    }

    async fn serve_console(&self, images: &Path) -> Result<(), Failure> {
        self.set_up(images).await?;
        heading("A second stack, and a release of it that crashes: find the cause in the console, and roll it back");
        let file = self.directory.join("reports.yml");
        fs::write(&file, REPORTS)?;
        self.show(&["deploy", &file.to_string_lossy()]).await?;
        fs::write(&file, REPORTS.replace(r#"EVERY: "3""#, "EVERY: often"))?;
        self.show(&["deploy", &file.to_string_lossy(), "--detach", "--message", "Report more often"]).await?;

        heading("To lose a host, run this in another terminal. `restart` instead of `kill` brings it back");
        let (program, hosts) = (self.program.display(), self.directory.join("hosts"));
        output::data(&format!("sudo {program} dev kill node3 --name {} --state-dir {}", self.name, hosts.display()));

        heading("Open this URL. Ctrl-C removes the cluster");
        let ca = self.command(&["ingress", "ca", "--context", &self.name]).output().await?.stdout;
        let addresses = self.hosts().await?;
        // Some requests for the charts. They fail while a host is down.
        let visits = async {
            for address in addresses.iter().cycle().take(DEMO_VISITS) {
                let _ = tokio::time::timeout(Duration::from_secs(1), visit(SITE, *address, &ca)).await;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            served = self.show(&["console", "--no-open"]) => served,
            never = visits => never,
        }
    }

    async fn play(&self, images: &Path) -> Result<(), Failure> {
        let ready = |tasks: &[Task]| tasks.iter().filter(|task| task.service == "visits/web" && task.ready).count();
        let file = self.set_up(images).await?;
        self.show(&["ps", "visits"]).await?;

        heading("Every host serves HTTPS for the name in the stack file");
        self.show(&["ingress", "ls"]).await?;
        self.visit_all(SITE).await?;

        heading("Deploy the same file again: nothing changes");
        self.show(&["deploy", &file]).await?;

        heading("A container is killed: it restarts on the same host");
        let tasks = self.tasks().await?;
        let victim = tasks.iter().find_map(|task| Some((task, task.pid.filter(|_| task.service == "visits/web")?)));
        let Some((victim, pid)) = victim else {
            return Err(Failure::new(ExitCode::Failed, "no visits/web task is running"));
        };
        output::data(&format!(
            "killing process {pid} of {} on {}",
            victim.name,
            victim.node.as_deref().unwrap_or("its host")
        ));
        kill(Pid::from_raw(pid), Signal::SIGKILL).map_err(std::io::Error::from)?;
        self.wait_for("the task has not restarted", |tasks| {
            tasks.iter().any(|task| task.id == victim.id && task.restarts > 0 && task.ready) && ready(tasks) == 3
        })
        .await?;
        self.show(&["ps", "visits"]).await?;

        heading("A second stack counts visits in a volume that is mirrored to another host");
        let data_host = self.deploy_counter().await?;
        let counted = if data_host.is_some() { self.count_visits().await?.pop() } else { None };
        let lost = data_host.as_deref().unwrap_or("node3");

        heading("A host loses power: its tasks are rescheduled");
        self.dev(&["kill", lost]).await?;
        let elsewhere = |tasks: &[Task]| {
            let there = |task: &&Task| task.service == "visits/web" && task.ready && task.node.as_deref() != Some(lost);
            tasks.iter().filter(there).count() == 3
        };
        let took = self.wait_for("web does not have three ready tasks on the other hosts", elsewhere).await?;
        output::data(&format!("healed after {} ms", took.as_millis()));
        self.show(&["ps", "visits"]).await?;
        self.visit_all(SITE).await?;

        if let Some(counted) = counted {
            heading("That host had the counter's data: the mirror takes over, and the count continues");
            if self.count_visits().await?.first().is_none_or(|count| *count <= counted) {
                return Err(Failure::new(ExitCode::Failed, format!("the count has not continued after {counted}")));
            }
            self.show(&["volume", "ls"]).await?;
        }

        heading("The host returns, and no task is duplicated");
        self.dev(&["restart", lost]).await?;
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            let nodes: Result<Vec<Node>, Failure> =
                Self::read(self.command(&["node", "ls", "--context", &self.name])).await;
            if nodes.is_ok_and(|nodes| nodes.iter().all(|node| node.readiness == "ready")) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.show(&["node", "ls"]).await?;
        self.show(&["logs", "visits/web", "--tail", "2"]).await?;

        heading("Remove the stacks, then the hosts");
        if data_host.is_some() {
            self.show(&["rm", "counter"]).await?;
        }
        self.show(&["rm", "visits"]).await
    }

    /// Prints the last lines of each daemon's log after a failure.
    fn show_logs(&self) {
        let Ok(hosts) = fs::read_dir(self.directory.join("hosts")) else { return };
        for host in hosts.flatten() {
            let Ok(text) = fs::read_to_string(host.path().join("log/stackd.log")) else { continue };
            let lines: Vec<&str> = text.lines().collect();
            output::progress(&format!("--- {}", host.file_name().to_string_lossy()));
            for line in &lines[lines.len().saturating_sub(20)..] {
                output::progress(line);
            }
        }
    }
}

/// Fetches the page that a host serves.
async fn visit(site: &str, address: Ipv4Addr, ca: &[u8]) -> reqwest::Result<String> {
    stack_tls::install_provider();
    let client = reqwest::Client::builder().no_proxy().resolve(site, (address, 443).into());
    let client = client.tls_certs_only([reqwest::Certificate::from_pem(ca)?]).build()?;
    client.get(format!("https://{site}/")).send().await?.error_for_status()?.text().await
}
