//! Benchmarks container operations through the Docker API of one or more daemons: `container_benchmark
//! [--one-at-a-time | --services] ROUNDS NAME=SOCKET...`.
//!
//! Each daemon must have the image `busybox:bench`, and for `--services` be the only host of a swarm. The daemons take turns
//! within each round, so that background load affects them equally. Prints one line per measurement: row, daemon and
//! milliseconds.

#![allow(clippy::expect_used, clippy::print_stdout, reason = "a benchmark may panic on any failure")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// Number of containers started at once.
const AT_ONCE: usize = 50;
/// Number of concurrent requests per daemon.
const CLIENTS: usize = 50;

/// The pause between two requests that wait for a state, and how long they are repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause in which a daemon ends its background work, so that it is not measured as part of the next operation.
const SETTLE: Duration = Duration::from_millis(200);

/// A command that idles until SIGTERM.
const IDLE: [&str; 3] = ["sh", "-c", "trap 'exit 0' TERM; sleep 100000 & wait"];

/// A keep-alive connection to a daemon.
struct Connection {
    stream: BufReader<UnixStream>,
}

impl Connection {
    fn open(socket: &str) -> Self {
        let stream = UnixStream::connect(socket).expect("the daemon is listening");
        Self { stream: BufReader::new(stream) }
    }

    /// Sends a request and returns the response status and body.
    fn ask(&mut self, method: &str, path: &str, body: &Value) -> (u16, Vec<u8>) {
        let text = if body.is_null() { String::new() } else { body.to_string() };
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{text}",
            text.len()
        );
        self.stream.get_mut().write_all(head.as_bytes()).expect("the daemon accepts the request");
        let mut line = String::new();
        self.stream.read_line(&mut line).expect("the daemon responds");
        let status = line.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("an HTTP status");
        let (mut length, mut chunked) = (0, false);
        loop {
            line.clear();
            self.stream.read_line(&mut line).expect("the daemon responds");
            let lower = line.trim().to_lowercase();
            match lower.split_once(": ") {
                Some(("content-length", value)) => length = value.parse().expect("a length"),
                Some(("transfer-encoding", "chunked")) => chunked = true,
                Some(_) => {}
                None => break,
            }
        }
        let mut body = Vec::new();
        loop {
            if chunked {
                line.clear();
                self.stream.read_line(&mut line).expect("a chunk");
                length = usize::from_str_radix(line.trim(), 16).expect("a chunk length");
            }
            let start = body.len();
            body.resize(start + length, 0);
            self.stream.read_exact(body.get_mut(start..).unwrap_or_default()).expect("the whole body");
            if chunked {
                line.clear();
                self.stream.read_line(&mut line).expect("the end of a chunk");
            }
            if !chunked || length == 0 {
                return (status, body);
            }
        }
    }

    fn must(&mut self, method: &str, path: &str, body: &Value) -> Value {
        let (status, response) = self.ask(method, path, body);
        assert!((200..400).contains(&status), "{method} {path}: {status} {}", String::from_utf8_lossy(&response));
        serde_json::from_slice(&response).unwrap_or(Value::Null)
    }

    fn create(&mut self, network: &str, command: &[&str]) -> String {
        let config = json!({"Image": "busybox:bench", "Cmd": command, "HostConfig": {"NetworkMode": network}});
        let made = self.must("POST", "/containers/create", &config);
        made.get("Id").and_then(Value::as_str).expect("an id").to_owned()
    }

    fn act(&mut self, id: &str, action: &str) {
        self.must("POST", &format!("/containers/{id}/{action}"), &Value::Null);
    }

    /// Repeats a request until `find` finds something in the listed objects.
    fn wait_for<T>(&mut self, path: &str, find: impl Fn(&[Value]) -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            let listed = self.must("GET", path, &Value::Null);
            if let Some(found) = find(listed.as_array().expect("a list")) {
                return found;
            }
            assert!(began.elapsed() < TIMEOUT, "{path} is still {listed}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits for a running task whose process is not `other`, and returns its process.
    fn running_task(&mut self, other: i64) -> i64 {
        self.wait_for("/tasks", |tasks| {
            let running = tasks.iter().filter(|task| task.pointer("/Status/State") == Some(&json!("running")));
            let mut pids = running.filter_map(|task| task.pointer("/Status/ContainerStatus/PID")?.as_i64());
            pids.find(|pid| *pid > 0 && *pid != other)
        })
    }

    fn remove(&mut self, id: &str) {
        self.must("DELETE", &format!("/containers/{id}?force=1&v=1"), &Value::Null);
    }
}

/// A daemon under test.
struct Daemon {
    name: String,
    socket: String,
}

impl Daemon {
    fn report(&self, row: &str, began: Instant) {
        println!("{row} {} {:.2}", self.name, began.elapsed().as_secs_f64() * 1000.0);
    }

    fn round(&self) {
        let mut daemon = Connection::open(&self.socket);
        for (network, row) in [("bridge", ""), ("none", "_alone")] {
            std::thread::sleep(SETTLE);
            // The full lifecycle of a short-lived container.
            let began = Instant::now();
            let id = daemon.create(network, &["true"]);
            daemon.act(&id, "start");
            daemon.act(&id, "wait");
            daemon.remove(&id);
            self.report(&format!("api_run{row}"), began);
            let began = Instant::now();
            let id = daemon.create(network, &IDLE);
            self.report(&format!("api_create{row}"), began);
            let starting = Instant::now();
            daemon.act(&id, "start");
            self.report(&format!("api_start{row}"), starting);
            self.report(&format!("api_create_start{row}"), began);
            if row.is_empty() {
                let began = Instant::now();
                let path = format!("/containers/{id}/exec");
                let exec = daemon.must("POST", &path, &json!({"Cmd": ["true"], "AttachStdout": true}));
                let exec = exec.get("Id").and_then(Value::as_str).expect("an id").to_owned();
                // Use a separate connection, because it is hijacked for the streams and closed when they end.
                let mut streams = UnixStream::connect(&self.socket).expect("the daemon is listening");
                let body = json!({"Detach": false, "Tty": false}).to_string();
                let head = format!(
                    "POST /exec/{exec}/start HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\n\
                     Connection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                );
                streams.write_all(head.as_bytes()).expect("the daemon accepts the request");
                streams.read_to_end(&mut Vec::new()).expect("the end of the streams");
                self.report("api_exec", began);
                let began = Instant::now();
                daemon.act(&id, "stop?t=10");
                self.report("api_stop", began);
                let began = Instant::now();
                daemon.remove(&id);
                self.report("api_remove", began);
            } else {
                daemon.remove(&id);
            }
        }
    }

    /// Creates a service, kills its process, and removes it.
    fn service(&self) {
        let mut daemon = Connection::open(&self.socket);
        let specification = json!({
            "Name": "bench",
            "TaskTemplate": {
                "ContainerSpec": {"Image": "busybox:bench", "Command": IDLE},
                "RestartPolicy": {"Condition": "any", "Delay": 0},
            },
            "Mode": {"Replicated": {"Replicas": 1}},
        });
        let began = Instant::now();
        daemon.must("POST", "/services/create", &specification);
        let pid = daemon.running_task(0);
        self.report("api_service", began);
        std::thread::sleep(SETTLE);
        let began = Instant::now();
        kill(Pid::from_raw(pid.try_into().expect("a pid")), Signal::SIGKILL).expect("the process runs");
        daemon.running_task(pid);
        self.report("api_heal", began);
        daemon.must("DELETE", "/services/bench", &Value::Null);
        for path in ["/tasks", "/containers/json?all=1"] {
            daemon.wait_for(path, |left| left.is_empty().then_some(()));
        }
        std::thread::sleep(SETTLE);
    }

    /// Starts and removes many containers concurrently.
    fn bulk(&self) {
        let mut daemon = Connection::open(&self.socket);
        let ids: Vec<String> = (0..AT_ONCE).map(|_| daemon.create("bridge", &IDLE)).collect();
        let began = Instant::now();
        self.at_once(&ids, |daemon, id| daemon.act(id, "start"));
        self.report("api_start_many", began);
        let began = Instant::now();
        self.at_once(&ids, Connection::remove);
        self.report("api_remove_many", began);
    }

    fn at_once(&self, ids: &[String], work: impl Fn(&mut Connection, &str) + Sync) {
        let share = ids.len().div_ceil(CLIENTS);
        std::thread::scope(|scope| {
            for some in ids.chunks(share) {
                let work = &work;
                scope.spawn(move || {
                    let mut daemon = Connection::open(&self.socket);
                    some.iter().for_each(|id| work(&mut daemon, id));
                });
            }
        });
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let usage = "usage: container_benchmark [--one-at-a-time | --services] ROUNDS NAME=SOCKET...";
    let (kinds, rest): (&[fn(&Daemon)], _) = match arguments.split_first() {
        Some((first, rest)) if first == "--one-at-a-time" => (&[Daemon::round], rest),
        Some((first, rest)) if first == "--services" => (&[Daemon::service], rest),
        _ => (&[Daemon::round, Daemon::bulk], arguments.as_slice()),
    };
    let (rounds, daemons) = rest.split_first().expect(usage);
    let rounds: usize = rounds.parse().expect(usage);
    let named = daemons.iter().map(|daemon| daemon.split_once('=').expect(usage));
    let daemons: Vec<Daemon> =
        named.map(|(name, socket)| Daemon { name: name.to_owned(), socket: socket.to_owned() }).collect();
    for _ in 0..rounds {
        for kind in kinds {
            daemons.iter().for_each(kind);
        }
    }
}
