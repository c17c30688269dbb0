//! A test host: a `stackd` with its own network namespace, cgroups and directories. Everything is removed at the end,
//! even after a failure.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use stack_testenv::namespaced::programs;

/// The timeout for every wait, generous enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a host must stay unchanged to count as settled.
const REST: Duration = Duration::from_millis(120);
/// The name prefix of bridges.
const PREFIX: &str = "crash";

/// The daemon died before responding. Holds the error that showed it.
#[derive(Debug)]
pub struct DaemonGone(#[allow(dead_code, reason = "told where nobody killed it")] pub String);

/// One host.
pub struct World {
    place: tempfile::TempDir,
    group: String,
    /// The offset of the daemon's clock.
    clock: Option<&'static str>,
    daemon: Option<Child>,
    /// The containers' parent cgroup in each hierarchy.
    groups: Vec<PathBuf>,
    /// Whether requests may fail, because the test kills processes that the daemon depends on.
    pub may_reject: AtomicBool,
}

impl World {
    /// Moves this thread into a new network namespace and starts a daemon there.
    pub fn make(name: &str) -> Self {
        Self::with(name, None, |place| {
            // EROFS layers add more crash points, for their mounts.
            format!(
                "state_dir = {:?}\nrun_dir = {:?}\nimages.layers = \"erofs\"\n",
                place.join("state"),
                place.join("run")
            )
        })
    }

    /// Like `make`, with custom settings. The callback may populate the `state` and `run` directories first.
    pub fn with(name: &str, clock: Option<&'static str>, settings: impl FnOnce(&Path) -> String) -> Self {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        run(Command::new("ip").args(["link", "set", "lo", "up"]));
        // The parent interface for macvlan networks.
        run(Command::new("ip").args(["link", "add", "parent0", "type", "veth", "peer", "name", "beyond0"]));
        run(Command::new("ip").args(["address", "add", "192.0.2.10/24", "dev", "parent0"]));
        let group = format!("stack-crash-{name}-{}", std::process::id());
        let place = tempfile::Builder::new().prefix(&group).tempdir().unwrap();
        for directory in ["state", "run", "points"] {
            fs::create_dir(place.path().join(directory)).unwrap();
        }
        let settings = settings(place.path());
        let settings = format!("{settings}cgroup_parent = \"/{group}\"\n\n[network]\nprefix = \"{PREFIX}\"\n");
        fs::write(place.path().join("stackd.toml"), settings).unwrap();
        let may_reject = AtomicBool::new(false);
        let mut world = Self { place, group, clock, daemon: None, groups: Vec::new(), may_reject };
        world.start();
        world
    }

    pub fn path(&self) -> &Path {
        self.place.path()
    }

    fn point_file(&self, name: &str) -> PathBuf {
        self.path().join("points").join(name)
    }

    /// Starts the daemon and waits until it responds.
    pub fn start(&mut self) {
        let log = File::options().create(true).append(true).open(self.path().join("log")).unwrap();
        let program = programs().join("stackd");
        let mut command = Command::new(program);
        if let Some(clock) = self.clock {
            let library = stack_testenv::libfaketime();
            command.env("LD_PRELOAD", library).env("FAKETIME", clock).env("DONT_FAKE_MONOTONIC", "1");
        }
        let child = command
            .arg("--config")
            .arg(self.path().join("stackd.toml"))
            .env("STACK_CRASH_POINTS", self.path().join("points"))
            .env("RUST_LOG", "info")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.daemon = Some(child);
        let deadline = Instant::now() + TIMEOUT;
        while !matches!(self.ask("GET", "/_ping", None), Ok((200, _))) {
            let ended = self.daemon.as_mut().unwrap().try_wait().unwrap();
            assert!(ended.is_none(), "the daemon has ended: {ended:?}\n{}", self.log());
            assert!(Instant::now() < deadline, "the daemon does not answer\n{}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Kills the daemon and starts it again.
    pub fn restart(&mut self) {
        let mut daemon = self.daemon.take().unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
        self.start();
    }

    pub fn log(&self) -> String {
        let text = fs::read_to_string(self.path().join("log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }

    /// Starts recording the crash points that are reached.
    pub fn note_points(&self) {
        fs::write(self.point_file("reached"), "").unwrap();
    }

    /// The crash points recorded so far, in order.
    pub fn noted_points(&self) -> Vec<String> {
        let text = fs::read_to_string(self.point_file("reached")).unwrap();
        fs::remove_file(self.point_file("reached")).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    /// Makes the daemon crash when it reaches this point for the `times`th time from now.
    pub fn arm(&self, point: &str, times: usize) {
        fs::write(self.point_file("armed.new"), format!("{point} {times}\n")).unwrap();
        fs::rename(self.point_file("armed.new"), self.point_file("armed")).unwrap();
    }

    /// Makes the daemon pause when it reaches this point for the `times`th time from now.
    pub fn hold(&self, point: &str, times: usize) {
        fs::write(self.point_file("held.new"), format!("{point} {times}\n")).unwrap();
        fs::rename(self.point_file("held.new"), self.point_file("held")).unwrap();
    }

    /// Whether the daemon is paused at the point.
    pub fn is_held(&self) -> bool {
        self.point_file("holding").exists()
    }

    /// Resumes the daemon, or cancels a pending pause.
    pub fn release(&self) {
        for name in ["held", "holding"] {
            let _ = fs::remove_file(self.point_file(name));
        }
    }

    /// A container's shims, either for its main process (`run`) or for execs (`exec`).
    pub fn shims(&self, container: &str, kind: &str) -> Vec<i32> {
        let place = self.path().to_str().unwrap();
        let is_meant = |pid: &i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let words: Vec<_> = line.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word)).collect();
            words[0].ends_with("stack-shim")
                && words.get(1).is_some_and(|word| *word == kind)
                && words.iter().any(|word| word.contains(container))
        };
        pids_of(place).into_iter().filter(is_meant).collect()
    }

    /// The processes in a container's cgroups.
    pub fn members(&self, container: &str) -> Vec<i32> {
        assert!(!self.groups.is_empty(), "`see` finds the cgroups, and a container must have run before");
        let all = self.groups.iter().flat_map(|parent| directories(parent));
        let own = all.filter(|group| group.to_string_lossy().contains(container));
        let members = own.flat_map(|group| {
            let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
            text.lines().filter_map(|line| line.parse().ok()).collect::<Vec<i32>>()
        });
        let mut members: Vec<i32> = members.collect();
        members.sort_unstable();
        members.dedup();
        members
    }

    /// Whether the daemon crashed at the armed point.
    pub fn has_crashed(&mut self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let ended = loop {
            match self.daemon.as_mut().unwrap().try_wait().unwrap() {
                Some(status) => break Some(status),
                None if Instant::now() >= deadline => break None,
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        };
        fs::remove_file(self.point_file("armed")).unwrap();
        ended.as_ref().and_then(ExitStatus::signal) == Some(libc::SIGKILL)
    }

    /// Sends a request to the daemon's Docker socket and returns the status and body.
    pub fn ask(&self, method: &str, path: &str, body: Option<(&str, &[u8])>) -> io::Result<(u16, Vec<u8>)> {
        let mut stream = UnixStream::connect(self.path().join("run/docker.sock"))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let (kind, bytes) = body.unwrap_or(("application/json", b""));
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\nX-Registry-Auth: e30=\r\n\
             Content-Type: {kind}\r\nContent-Length: {}\r\n\r\n",
            bytes.len()
        );
        stream.write_all(head.as_bytes())?;
        stream.write_all(bytes)?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        let cut = || io::Error::from(io::ErrorKind::UnexpectedEof);
        let end = response.windows(4).position(|window| window == b"\r\n\r\n").ok_or_else(cut)?;
        let head = String::from_utf8_lossy(&response[..end]).to_lowercase();
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(cut)?;
        let rest = &response[end + 4..];
        let body =
            if head.contains("transfer-encoding: chunked") { chunks(rest).ok_or_else(cut)? } else { rest.into() };
        Ok((status, body))
    }

    /// Sends a request that must succeed unless the daemon dies.
    pub fn request(&self, method: &str, path: &str, body: Option<(&str, &[u8])>) -> Result<Value, DaemonGone> {
        let (status, response) =
            self.ask(method, path, body).map_err(|error| DaemonGone(format!("{method} {path}: {error}")))?;
        let text = String::from_utf8_lossy(&response);
        let is_fine = (200..400).contains(&status) && !text.contains("errorDetail");
        if !is_fine && self.may_reject.load(Ordering::Relaxed) {
            return Err(DaemonGone(format!("{method} {path}: {status} {text}")));
        }
        assert!(is_fine, "{method} {path}: {status} {text}\n{}", self.log());
        Ok(serde_json::from_slice(&response).unwrap_or(Value::Null))
    }

    pub fn post(&self, path: &str, body: &Value) -> Result<Value, DaemonGone> {
        let text = body.to_string();
        let body = (!body.is_null()).then_some(("application/json", text.as_bytes()));
        self.request("POST", path, body)
    }

    pub fn get(&self, path: &str) -> Value {
        self.request("GET", path, None).expect("the daemon runs")
    }

    /// Deletes an object that may already be gone.
    pub fn delete(&self, path: &str) {
        let (status, text) = self.ask("DELETE", path, None).expect("the daemon runs");
        let text = String::from_utf8_lossy(&text);
        assert!(matches!(status, 200..=299 | 404), "DELETE {path}: {status} {text}\n{}", self.log());
    }

    /// The PID of a running container's main process.
    pub fn pid(&self, container: &str) -> i64 {
        self.get(&format!("/containers/{container}/json"))["State"]["Pid"].as_i64().unwrap()
    }

    /// Takes a snapshot once the host has settled.
    pub fn at_rest(&mut self) -> HostSnapshot {
        let deadline = Instant::now() + TIMEOUT;
        let mut before = self.see();
        loop {
            std::thread::sleep(REST);
            let now = self.see();
            if now == before && now.is_cleared_up() {
                return now;
            }
            assert!(Instant::now() < deadline, "it does not come to rest: {}", now.against(&before));
            before = now;
        }
    }

    /// Waits until the host matches one of these snapshots.
    pub fn becomes(&mut self, expected: &[&HostSnapshot], timeout: Duration) -> Result<(), HostSnapshot> {
        let deadline = Instant::now() + timeout;
        loop {
            let now = self.see();
            if expected.iter().any(|seen| **seen == now) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(now);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Takes a snapshot of the host, from the daemon's API, the kernel and the disk.
    pub fn see(&mut self) -> HostSnapshot {
        let mut seen = HostSnapshot::default();
        self.see_answers(&mut seen);
        self.see_files(&mut seen);
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        let place = self.path().to_str().unwrap().to_owned();
        let layers = format!("{place}/state/images/layers/");
        let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(4));
        // Layers are mounted on first use, and again after a crash.
        for mount in mounts.filter(|path| path.starts_with(&place) && !path.starts_with(&layers)) {
            seen.add(format!("mount {}", mount.trim_start_matches(&place)));
        }
        if self.groups.is_empty() {
            self.groups = groups(&self.group);
        }
        for parent in &self.groups {
            for group in directories(parent) {
                seen.add(format!("group {}", group.strip_prefix(parent).unwrap().display()));
                let limits = ["memory.max", "memory.limit_in_bytes"].map(|name| fs::read_to_string(group.join(name)));
                limits.iter().flatten().for_each(|limit| seen.add(format!("limit {}", limit.trim())));
            }
        }
        for line in fs::read_to_string("/proc/thread-self/net/dev").unwrap().lines().skip(2) {
            let name = line.split(':').next().unwrap().trim();
            // A bridge's name contains a number, and a container interface's name contains its address.
            let is_bridge = name.strip_prefix(PREFIX).is_some_and(|rest| rest.len() < 5);
            seen.add(if name.starts_with(PREFIX) && !is_bridge { "link".to_owned() } else { format!("link {name}") });
        }
        let rules =
            stack_testenv::command("nft").args(["list", "ruleset"]).output().expect("Debian's nftables is installed");
        for line in String::from_utf8_lossy(&rules.stdout).lines() {
            seen.add(format!("rule {}", line.trim()));
        }
        for arguments in processes_of(&place) {
            seen.add(format!("process {} {}", arguments[0], arguments.get(1).cloned().unwrap_or_default()));
        }
        seen
    }

    fn see_answers(&self, seen: &mut HostSnapshot) {
        for container in self.get("/containers/json?all=1").as_array().unwrap() {
            let id = container["Id"].as_str().unwrap();
            let Ok((200, response)) = self.ask("GET", &format!("/containers/{id}/json"), None) else { continue };
            let found: Value = serde_json::from_slice(&response).unwrap();
            let networks: Vec<&String> =
                found["NetworkSettings"]["Networks"].as_object().map(|all| all.keys().collect()).unwrap_or_default();
            seen.add(format!(
                "container {} {} memory {} networks {networks:?}",
                found["Name"], found["State"]["Status"], found["HostConfig"]["Memory"]
            ));
        }
        for volume in self.get("/volumes")["Volumes"].as_array().unwrap() {
            seen.add(format!("volume {}", volume["Name"].as_str().unwrap()));
        }
        for network in self.get("/networks").as_array().unwrap() {
            seen.add(format!("network {}", network["Name"].as_str().unwrap()));
        }
        for image in self.get("/images/json?all=1").as_array().unwrap() {
            seen.add(format!("image {}", image["RepoTags"]));
        }
    }

    fn see_files(&self, seen: &mut HostSnapshot) {
        let mut left = vec![self.path().join("state"), self.path().join("run")];
        while let Some(directory) = left.pop() {
            for entry in fs::read_dir(&directory).into_iter().flatten().filter_map(Result::ok) {
                let path = entry.path();
                let short = path.strip_prefix(self.path()).unwrap().to_str().unwrap().to_owned();
                seen.add(format!("file {short}"));
                // The contents of these directories do not belong to the engine, or are removed with them.
                let is_content =
                    ["_data", "upper", "work", "logs", "exec", "root"].iter().any(|name| short.ends_with(name));
                if !is_content && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    left.push(path);
                }
            }
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        let place = self.path().to_str().unwrap().to_owned();
        for parent in groups(&self.group) {
            let mut all = directories(&parent);
            all.reverse();
            for group in all.iter().chain([&parent]) {
                let deadline = Instant::now() + Duration::from_secs(10);
                while group.exists() && fs::remove_dir(group).is_err() && Instant::now() < deadline {
                    // Frozen processes cannot be killed.
                    let _ = fs::write(group.join("freezer.state"), "THAWED");
                    for pid in fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default().lines() {
                        let _ = kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL);
                    }
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
        }
        for pid in pids_of(&place) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap_or_default();
        // Its directories may also be mounted elsewhere, with submounts.
        let fields = |line: &str| Some((line.split(' ').nth(3)?.to_owned(), line.split(' ').nth(4)?.to_owned()));
        let mounts: Vec<(String, String)> = mounts.lines().filter_map(fields).collect();
        let elsewhere =
            mounts.iter().filter(|(source, _)| source.starts_with(&place)).map(|(_, target)| target.clone());
        let places: Vec<String> = elsewhere.chain([place.clone()]).collect();
        for (_, mount) in mounts.iter().rev().filter(|(_, target)| places.iter().any(|place| target.starts_with(place)))
        {
            let _ = nix::mount::umount2(mount.as_str(), nix::mount::MntFlags::MNT_DETACH);
        }
    }
}

/// A snapshot of a host: one line per object, with a count. Generated names are omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSnapshot(BTreeMap<String, u32>);

impl HostSnapshot {
    fn add(&mut self, line: String) {
        *self.0.entry(without_generated_ids(&line)).or_default() += 1;
    }

    /// Whether nothing is left from the last run of a stopped container.
    fn is_cleared_up(&self) -> bool {
        let count = |is_meant: &dyn Fn(&str) -> bool| -> u32 {
            self.0.iter().filter(|(line, _)| is_meant(line)).map(|(_, count)| count).sum()
        };
        let runs = |line: &str| line.contains("\" \"running\"") || line.contains("\" \"paused\"");
        count(&|line| line.starts_with("container ") && runs(line)) == count(&|line| line == "file run/containers/#")
    }

    /// A copy without the lines that have these prefixes.
    pub fn without(&self, beginnings: &[&str]) -> Self {
        let is_kept = |line: &String| !beginnings.iter().any(|beginning| line.starts_with(beginning));
        Self(self.0.iter().filter(|(line, _)| is_kept(line)).map(|(line, count)| (line.clone(), *count)).collect())
    }

    /// The differences from another snapshot.
    pub fn against(&self, other: &Self) -> Difference {
        let mut lines = Vec::new();
        for line in self.0.keys().chain(other.0.keys().filter(|line| !self.0.contains_key(*line))) {
            let count = |seen: &Self| i64::from(seen.0.get(line).copied().unwrap_or(0));
            match count(self) - count(other) {
                0 => {}
                more @ 1.. => lines.push(format!("+{more} {line}")),
                less => lines.push(format!("{less} {line}")),
            }
        }
        Difference(lines)
    }
}

/// The differences between two snapshots.
pub struct Difference(pub Vec<String>);

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.join("; "))
    }
}

/// Masks addresses and ids of twelve or more digits, which differ on every run.
fn without_generated_ids(line: &str) -> String {
    let mut plain = String::new();
    let is_part = |character: char| character.is_ascii_hexdigit() || character == '.';
    let mut rest = line;
    while let Some(start) = rest.find(is_part) {
        plain.push_str(&rest[..start]);
        let length = rest[start..].find(|character| !is_part(character)).unwrap_or(rest.len() - start);
        let word = &rest[start..start + length];
        let is_address = word.split('.').count() == 4 && word.split('.').all(|part| part.parse::<u8>().is_ok());
        let longest = word.split('.').map(str::len).max().unwrap_or(0);
        plain.push_str(if is_address || longest >= 12 { "#" } else { word });
        rest = &rest[start + length..];
    }
    plain + rest
}

fn chunks(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|window| window == b"\r\n")?;
        let length = usize::from_str_radix(std::str::from_utf8(&rest[..end]).ok()?.trim(), 16).ok()?;
        if length == 0 {
            return Some(body);
        }
        body.extend_from_slice(rest.get(end + 2..end + 2 + length)?);
        rest = rest.get(end + 4 + length..)?;
    }
}

/// Every cgroup directory with this name.
fn groups(name: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![PathBuf::from("/sys/fs/cgroup")];
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().filter_map(Result::ok) {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if entry.file_name() == *name { found.push(entry.path()) } else { left.push(entry.path()) }
            }
        }
    }
    found
}

fn directories(above: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![above.to_owned()];
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().filter_map(Result::ok) {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.push(entry.path());
                left.push(entry.path());
            }
        }
    }
    found
}

/// The processes with `text` among their arguments.
fn pids_of(text: &str) -> Vec<i32> {
    let processes = fs::read_dir("/proc").unwrap().filter_map(Result::ok);
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(text)
    })
    .collect()
}

fn processes_of(text: &str) -> Vec<Vec<String>> {
    let arguments = |pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).split('\0').map(str::to_owned).collect::<Vec<_>>()
    };
    pids_of(text).into_iter().map(arguments).filter(|words| words[0].ends_with("stack-shim")).collect()
}

/// Runs a program that must succeed and returns its output.
pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
