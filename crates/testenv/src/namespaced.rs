//! Real clusters for tests: namespaced hosts from `stack dev`, driven through `stack`.

use std::fmt::Debug;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::Value;

/// Generous, because operations that normally take a second can be this slow on a test machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// The longest pause between two attempts of [`NamespacedCluster::wait`].
const MAX_BACKOFF: Duration = Duration::from_millis(600);

/// One host, as `stack dev ls` lists it.
#[derive(Debug, Clone, Deserialize)]
pub struct ListedHost {
    /// `node1`, …
    pub name: String,
    /// The address that serves its published ports.
    pub address: std::net::Ipv4Addr,
    /// For `DOCKER_HOST`.
    pub docker_host: String,
    /// The daemon's own API.
    pub stackd_socket: PathBuf,
    pub state: String,
    /// The daemon's pid.
    pub pid: Option<i32>,
    /// The ports that its tasks publish.
    pub ports: Vec<Value>,
}

/// A cluster that is removed on drop, even if the test fails.
pub struct NamespacedCluster {
    name: String,
    directory: tempfile::TempDir,
    programs: PathBuf,
    /// Removes the cluster if the test is killed.
    watchdog: Option<Child>,
}

/// The options for creating a cluster.
#[derive(Debug, Clone)]
pub struct Shape {
    pub nodes: u8,
    pub controllers: u8,
    /// Extra flags for `stack dev up`.
    pub flags: Vec<String>,
}

impl Default for Shape {
    fn default() -> Self {
        Self { nodes: 3, controllers: 3, flags: Vec::new() }
    }
}

/// The directory of the workspace's binaries: `STACK_PROGRAMS`, or that of the test binary's profile.
#[must_use]
pub fn programs() -> PathBuf {
    if let Some(programs) = std::env::var_os("STACK_PROGRAMS") {
        return programs.into();
    }
    let test = std::env::current_exe().expect("the test has a path");
    // The depth of a test binary is private to cargo.
    let programs = test.ancestors().find(|directory| directory.join(".cargo-lock").exists());
    let programs = programs.expect("the test is below target/PROFILE").to_owned();
    for program in ["stack", "stackd", "stack-shim", "stack-tunnel", "stack-proxy"] {
        assert!(
            programs.join(program).is_file(),
            "{} is not built: `cargo build --workspace --bins` first, as `make test` does",
            programs.join(program).display()
        );
    }
    programs
}

impl NamespacedCluster {
    /// Creates a cluster and waits until all its hosts are ready.
    ///
    /// # Panics
    /// Panics on failure.
    #[must_use]
    pub fn up(shape: &Shape) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let name = format!("t{}-{}", std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
        // Socket paths are limited in length, so keep the directory name short.
        let directory = tempfile::Builder::new().prefix("stk").tempdir().expect("a temporary directory");
        let mut cluster = Self { name, directory, programs: programs(), watchdog: None };
        cluster.watchdog = Some(cluster.spawn_watchdog());
        let (nodes, controllers) = (shape.nodes.to_string(), shape.controllers.to_string());
        let mut arguments = vec!["dev", "up", "--nodes", &nodes, "--controllers", &controllers, "--timeout", "120"];
        arguments.extend(shape.flags.iter().map(String::as_str));
        let which = cluster.which();
        arguments.extend(which.iter().map(String::as_str));
        cluster.stack_ok(&arguments);
        cluster
    }

    /// The watchdog's stdin closes when this process exits. It has its own process group so that it survives a kill of
    /// the test.
    fn spawn_watchdog(&self) -> Child {
        let mut command = Command::new("sh");
        command.args(["-c", "read _; exec \"$0\" dev down \"$@\""]).arg(self.programs.join("stack")).args(self.which());
        command.env("STACK_CONFIG_DIR", self.directory.path().join("config"));
        command.stdin(Stdio::piped()).process_group(0).spawn().expect("sh runs")
    }

    fn which(&self) -> [String; 4] {
        let directory = self.directory.path().join("dev").display().to_string();
        ["--name".to_owned(), self.name.clone(), "--state-dir".to_owned(), directory]
    }

    /// A scratch directory for the test, removed with the cluster.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        self.directory.path()
    }

    /// The directory of one host.
    #[must_use]
    pub fn host_directory(&self, host: &str) -> PathBuf {
        self.directory.path().join("dev").join(host)
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// A `stack` command that targets this cluster.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.programs.join("stack"));
        command
            .args(arguments)
            .env("STACK_CONFIG_DIR", self.directory.path().join("config"))
            .env_remove("STACK_CONTEXT")
            .env_remove("STACK_SOCKET")
            .env_remove("STACK_TOKEN")
            .current_dir(self.directory.path())
            .stdin(Stdio::null());
        command
    }

    /// Runs `stack` and captures its output.
    ///
    /// # Panics
    /// Panics if it cannot be spawned.
    #[must_use]
    pub fn stack(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("stack runs")
    }

    /// Runs `stack` and returns its stdout.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub fn stack_ok(&self, arguments: &[&str]) -> String {
        let output = self.stack(arguments);
        assert!(output.status.success(), "stack {}: {}\n{}", arguments.join(" "), text(&output), self.logs());
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// Runs `stack … --format json` and parses the output.
    ///
    /// # Panics
    /// Panics if the command fails or prints invalid JSON.
    #[must_use]
    pub fn json(&self, arguments: &[&str]) -> Value {
        let mut with_format = arguments.to_vec();
        with_format.extend(["--format", "json"]);
        let printed = self.stack_ok(&with_format);
        serde_json::from_str(&printed).unwrap_or_else(|error| panic!("{error} in {printed}"))
    }

    /// `stack dev WHAT [HOST] …` for this cluster.
    pub fn dev(&self, arguments: &[&str]) -> String {
        let which = self.which();
        let mut all = vec!["dev"];
        all.extend(arguments);
        all.extend(which.iter().map(String::as_str));
        self.stack_ok(&all)
    }

    /// The current state of the hosts.
    ///
    /// # Panics
    /// Panics if they cannot be listed.
    #[must_use]
    pub fn hosts(&self) -> Vec<ListedHost> {
        serde_json::from_str(&self.dev(&["ls", "--format", "json"])).expect("hosts")
    }

    /// The current state of one host.
    ///
    /// # Panics
    /// Panics if there is no such host.
    #[must_use]
    pub fn host(&self, name: &str) -> ListedHost {
        self.hosts().into_iter().find(|host| host.name == name).expect("there is such a host")
    }

    /// Writes a stack file and returns its path.
    ///
    /// # Panics
    /// Panics if it cannot be written.
    #[must_use]
    pub fn file(&self, name: &str, text: &str) -> String {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).expect("written");
        path.display().to_string()
    }

    /// The last lines of every host's daemon, for a failed test.
    #[must_use]
    pub fn logs(&self) -> String {
        let mut logs = String::new();
        let Ok(hosts) = std::fs::read_dir(self.directory.path().join("dev")) else { return logs };
        for host in hosts.filter_map(Result::ok) {
            if let Ok(text) = std::fs::read_to_string(host.path().join("log/stackd.log")) {
                let lines: Vec<&str> = text.lines().collect();
                let last = lines[lines.len().saturating_sub(60)..].join("\n");
                logs.push_str(&format!("--- {}\n{last}\n", host.file_name().to_string_lossy()));
            }
        }
        logs
    }

    /// The running tasks of a service, as `stack ps` lists them.
    #[must_use]
    pub fn tasks(&self, service: &str) -> Vec<Value> {
        let rows = self.json(&["ps"]);
        let of_service = |row: &&Value| row["service"] == service && !row["id"].is_null();
        rows.as_array().map(|rows| rows.iter().filter(of_service).cloned().collect()).unwrap_or_default()
    }

    /// Waits until `count` tasks of a service are ready and returns them.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_ready(&self, service: &str, count: usize) -> Vec<Value> {
        self.wait(&format!("{count} ready tasks of {service}"), || {
            let tasks = self.tasks(service);
            let ready: Vec<Value> = tasks.iter().filter(|task| task["ready"] == true).cloned().collect();
            if ready.len() == count { Ok(ready) } else { Err(format!("{tasks:#?}")) }
        })
    }

    /// Retries `look` until it returns `Ok`.
    ///
    /// # Panics
    /// Panics on timeout, with the last error and the daemons' logs.
    pub fn wait<T, E: Debug>(&self, what: &str, mut look: impl FnMut() -> Result<T, E>) -> T {
        let until = Instant::now() + TIMEOUT;
        // Back off: most attempts spawn a client, which takes CPU from the clusters under test.
        let mut backoff = Duration::from_millis(50);
        loop {
            match look() {
                Ok(found) => return found,
                Err(seen) if Instant::now() > until => {
                    panic!("no {what} after {TIMEOUT:?}; last seen: {seen:?}\n{}", self.logs())
                }
                Err(_) => std::thread::sleep(backoff),
            }
            backoff = (backoff * 3 / 2).min(MAX_BACKOFF);
        }
    }

    /// Triggers the watchdog as if this process had died, and waits for it.
    ///
    /// # Panics
    /// Panics if the watchdog fails.
    pub fn trigger_watchdog(&mut self) {
        // `wait` closes its standard input first.
        let status = self.watchdog.take().expect("a watchdog").wait().expect("the watchdog ends");
        assert!(status.success(), "the watchdog failed: {status}");
    }

    /// Removes the cluster.
    ///
    /// # Panics
    /// Panics if anything could not be removed.
    pub fn down(self) {
        self.dev(&["down"]);
    }
}

impl Drop for NamespacedCluster {
    fn drop(&mut self) {
        if let Some(mut watchdog) = self.watchdog.take() {
            let _ = watchdog.kill();
            let _ = watchdog.wait();
        }
        let which = self.which();
        if std::thread::panicking() && std::env::var_os("STACK_KEEP").is_some() {
            self.directory.disable_cleanup(true);
            let message = format!("the cluster is kept until: stack dev down {}\n", which.join(" "));
            _ = std::io::Write::write_all(&mut std::io::stderr(), message.as_bytes());
            return;
        }
        let mut arguments = vec!["dev", "down"];
        arguments.extend(which.iter().map(String::as_str));
        let output = self.stack(&arguments);
        if !output.status.success() && !std::thread::panicking() {
            panic!("the cluster is not removed: {}", text(&output));
        }
    }
}

/// What a command printed, for a failed test.
#[must_use]
pub fn text(output: &Output) -> String {
    format!(
        "{}\nstdout: {}\nstderr: {}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// Sends one HTTP request over a new connection and returns the response body.
///
/// # Errors
/// Fails on a connection error or a status other than 200.
pub fn get(address: impl std::net::ToSocketAddrs, path: &str) -> std::io::Result<String> {
    use std::io::{Read, Write};

    let address = address.to_socket_addrs()?.next().ok_or(std::io::ErrorKind::AddrNotAvailable)?;
    let mut connection = std::net::TcpStream::connect_timeout(&address, Duration::from_secs(5))?;
    connection.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(connection, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.contains(" 200 ") => Ok(body.to_owned()),
        _ => Err(std::io::Error::other(response)),
    }
}
