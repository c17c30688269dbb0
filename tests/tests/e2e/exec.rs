//! Operator access to tasks on any host through any controller: commands, TTYs, files and connections.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, TIMEOUT, get, text};

use crate::{cluster, failover_cluster};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];

const FILE: &str = r#"name: shop
services:
  web:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo $$NODE > /www/index.html; exec httpd -f -p 127.0.0.1:8080 -h /www"]
    environment: {NODE: "{{.Node.Hostname}}"}
    stop_grace_period: 1s
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 100ms}}
  shell:
    image: busybox:test
    command: ["sh", "-c", "while read -r line; do echo \"heard $$line\"; done"]
    stdin_open: true
    tty: true
    stop_grace_period: 1s
  db:
    image: busybox:test
    command: ["sh", "-c", "echo rows > /data/file; exec sleep 1000000"]
    volumes: ["rows:/data"]
    secrets: [password]
    networks: [back]
    stop_grace_period: 1s
volumes: {rows: {}}
secrets: {password: {file: password}}
networks: {back: {attachable: true}}
"#;

/// A child process that is killed when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command with this input on stdin.
fn fed(mut command: Command, input: &[u8]) -> Output {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("runs");
    let (mut to, input) = (child.stdin.take().expect("a pipe"), input.to_vec());
    // Write and read concurrently, because neither direction is buffered in full.
    let writing = std::thread::spawn(move || to.write_all(&input));
    let output = child.wait_with_output().expect("ends");
    writing.join().expect("no panic").expect("all input is taken");
    output
}

/// Creates a context for the operator `eve` that knows only this controller.
fn through(cluster: &NamespacedCluster, host: &str) {
    let mut context: Value = serde_json::from_str(&cluster.stack_ok(&["context", "export", "eve"])).expect("JSON");
    context["remote"]["controllers"] = serde_json::json!([format!("{}:4600", cluster.host(host).address)]);
    let file = cluster.file("context.json", &context.to_string());
    cluster.stack_ok(&["context", "import", host, &file]);
}

/// Runs a command on its own TTY.
struct Terminal {
    child: Running,
    master: fs::File,
    seen: String,
    output: mpsc::Receiver<Vec<u8>>,
}

impl Terminal {
    fn new(mut command: Command, size: [u16; 2]) -> Self {
        let size = Winsize { ws_row: size[0], ws_col: size[1], ws_xpixel: 0, ws_ypixel: 0 };
        let pair = openpty(&size, None).expect("a terminal");
        let end = || Stdio::from(pair.slave.try_clone().expect("a descriptor"));
        let child = Running(command.stdin(end()).stdout(end()).stderr(end()).spawn().expect("runs"));
        drop(command);
        let master = fs::File::from(pair.master);
        let mut reader = master.try_clone().expect("a descriptor");
        let (sender, output) = mpsc::channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = reader.read(&mut buffer) {
                if sender.send(buffer[..length].to_vec()).is_err() {
                    return;
                }
            }
        });
        Self { child, master, seen: String::new(), output }
    }

    fn types(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).expect("typed");
    }

    #[track_caller]
    fn shows(&mut self, expected: &str) {
        while !self.seen.contains(expected) {
            match self.output.recv_timeout(TIMEOUT) {
                Ok(bytes) => self.seen.push_str(&String::from_utf8_lossy(&bytes)),
                Err(_) => panic!("no {expected:?} in {:?}", self.seen),
            }
        }
        self.seen = self.seen.split_once(expected).expect("found above").1.to_owned();
    }

    fn resize(&self, rows: u16, columns: u16) {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the file descriptor is open, and the call reads one struct of this type.
        let done = unsafe { nix::libc::ioctl(self.master.as_fd().as_raw_fd(), nix::libc::TIOCSWINSZ, &raw const size) };
        assert_eq!(done, 0);
        // This is not the child's controlling terminal, so the kernel does not send the signal.
        self.signal(Signal::SIGWINCH);
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.child.0.id()).expect("a pid")), signal).expect("sent");
    }

    #[track_caller]
    fn code(mut self) -> Option<i32> {
        let until = Instant::now() + TIMEOUT;
        loop {
            match self.child.0.try_wait().expect("asked") {
                Some(status) => return status.code(),
                None if Instant::now() > until => panic!(
                    "it goes on: {:?}",
                    String::from_utf8_lossy(&self.output.try_iter().flatten().collect::<Vec<_>>())
                ),
                None => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }
}

fn commands(cluster: &NamespacedCluster, controller: &str, task: &str, node: &str) {
    let exec = |arguments: &[&str], input: &[u8]| {
        let all = [&["--context", controller, "exec"], arguments].concat();
        fed(cluster.command(&all), input)
    };
    let script = "cat; echo $NODE $WORD $(pwd) $(id -u) >&2; exit 7";
    let output = exec(&["-i", "-e", "WORD=very-secret", "-w", "/tmp", "-u", "nobody", task, "sh", "-c", script], b"in");
    assert_eq!(output.status.code(), Some(7), "{}", text(&output));
    assert_eq!(output.stdout, b"in", "{}", text(&output));
    assert_eq!(String::from_utf8_lossy(&output.stderr), format!("{node} very-secret /tmp 65534\n"));
    let missing = exec(&[task, "no-such-program"], b"");
    assert_eq!(missing.status.code(), Some(127), "{}", text(&missing));
    // More than all buffers along the path can hold, in both directions at once.
    let bytes = Vec::from_iter(0..251_u8).repeat(24_000);
    let output = exec(&["-i", task, "cat"], &bytes);
    assert!(output.status.success() && output.stdout == bytes, "{} bytes, {}", output.stdout.len(), output.status);
}

fn files(cluster: &NamespacedCluster, controller: &str, task: &str) {
    let copy = |from: &str, to: &str| {
        cluster.stack_ok(&["--context", controller, "cp", from, to]);
    };
    let there = |command: &str| cluster.stack_ok(&["exec", task, "sh", "-c", command]);
    let local = tempfile::tempdir_in(cluster.scratch()).expect("a directory");
    let path = |name: &str| local.path().join(name).display().to_string();
    fs::create_dir_all(path("tree/deep")).expect("made");
    fs::write(path("tree/deep/file"), vec![7; 3_000_000]).expect("written");
    std::os::unix::fs::symlink("deep/file", path("tree/link")).expect("made");
    copy(&path("tree"), &format!("{task}:/tmp/copy"));
    copy(&path("tree/."), &format!("{task}:/tmp/copy"));
    copy(&path("tree/deep/file"), &format!("{task}:/tmp/copy/other"));
    assert_eq!(
        there("cd /tmp/copy && wc -c < other && readlink link && ls"),
        "3000000\ndeep/file\ndeep\nlink\nother\n"
    );
    copy(&format!("{task}:/tmp/copy"), &path("back"));
    copy(&format!("{task}:/tmp/copy/other"), &path("back/deep"));
    assert_eq!(fs::read(path("back/deep/other")).expect("it is there"), vec![7; 3_000_000]);
    assert_eq!(fs::read_link(path("back/link")).expect("a link"), std::path::Path::new("deep/file"));
    let archive = cluster.stack(&["--context", controller, "cp", &format!("{task}:/tmp/copy/deep"), "-"]);
    assert!(archive.status.success(), "{}", String::from_utf8_lossy(&archive.stderr));
    let taken = fed(cluster.command(&["--context", controller, "cp", "-", &format!("{task}:/var")]), &archive.stdout);
    assert!(taken.status.success(), "{}", text(&taken));
    assert_eq!(there("wc -c < /var/deep/file; rm -r /tmp/copy /var/deep"), "3000000\n");
    let missing = cluster.stack(&["--context", controller, "cp", &format!("{task}:/missing"), &path("x")]);
    assert_eq!(missing.status.code(), Some(6), "{}", text(&missing));
}

fn connections(cluster: &NamespacedCluster, controller: &str, task: &str, node: &str) {
    let mut command = cluster.command(&["--context", controller, "port-forward", task, "0:8080", "0:81"]);
    let mut forwarding = Running(command.stdout(Stdio::piped()).spawn().expect("runs"));
    let mut lines = BufReader::new(forwarding.0.stdout.take().expect("a pipe")).lines();
    let mut address = || {
        let line = lines.next().expect("a line").expect("text");
        line.split(' ').next().expect("an address").to_owned()
    };
    let (open, closed) = (address(), address());
    for _ in 0..3 {
        assert_eq!(get(&open, "/index.html").expect("an answer").trim(), node);
    }
    get(&closed, "/").expect_err("nothing listens there");
}

fn terminals(cluster: &NamespacedCluster, controller: &str, task: &str, node: &str) {
    let mut shell = Terminal::new(cluster.command(&["--context", controller, "exec", "-it", task, "sh"]), [33, 101]);
    shell.types("stty size\n");
    shell.shows("33 101");
    shell.resize(44, 132);
    // The command may start before the size arrives.
    shell.types("until stty size | grep 44; do sleep 0.1; done\n");
    shell.shows("44 132");
    // The key interrupts the command, not the shell.
    shell.types("sleep 731005\n");
    wait_for_sleeping(cluster, "731005", 1);
    shell.types("\x03");
    wait_for_sleeping(cluster, "731005", 0);
    shell.types("exit 9\n");
    assert_eq!(shell.code(), Some(9));

    let run = cluster.command(&["--context", controller, "run", "-it", "--node", node, "shop/web", "sh"]);
    let mut shell = Terminal::new(run, [25, 81]);
    shell.types("stty size; exit 4\n");
    shell.shows("25 81");
    assert_eq!(shell.code(), Some(4));

    let attach = || Terminal::new(cluster.command(&["--context", controller, "attach", "shop/shell"]), [24, 80]);
    for word in ["one", "two"] {
        let mut attached = attach();
        attached.types(&format!("{word}\n"));
        attached.shows(&format!("heard {word}"));
        attached.types("\x10\x11");
        assert_eq!(attached.code(), Some(0), "the keys leave");
    }
}

/// Counts the `sleep SECONDS` processes on all hosts.
fn sleeping(seconds: &str) -> usize {
    let processes = fs::read_dir("/proc").expect("it is mounted").filter_map(Result::ok);
    let lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    lines.filter(|line| *line == format!("sleep\0{seconds}\0").into_bytes()).count()
}

fn wait_for_sleeping(cluster: &NamespacedCluster, seconds: &str, count: usize) {
    cluster.wait(&format!("{count} of sleep {seconds}"), || match sleeping(seconds) {
        found if found == count => Ok(()),
        found => Err(found),
    });
}

fn one_off(cluster: &NamespacedCluster, controller: &str, node: &str) {
    let run = |arguments: &[&str]| cluster.stack(&[&["--context", controller, "run"], arguments].concat());
    let script = "echo $NODE $WORD; wget -qO - http://127.0.0.1:8080/; exit 3";
    let output = run(&["--node", node, "-e", "WORD=very-secret", "shop/web", "sh", "-c", script]);
    assert_eq!(output.status.code(), Some(3), "{}", text(&output));
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{node} very-secret\n{node}\n"), "{}", text(&output));
    // It runs only on the host with the data.
    let home = cluster.wait_ready("shop/db", 1)[0]["node"].clone();
    let output = run(&["shop/db", "sh", "-c", "cat /data/file /run/secrets/password; ping -c 1 db >&2"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "rows\nof the shop", "{}", text(&output));
    assert!(output.status.success(), "{}", text(&output));
    let elsewhere = if home == "node1" { "node2" } else { "node1" };
    let rejected = run(&["--node", elsewhere, "shop/db", "true"]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("`shop_rows` is on"), "{}", text(&rejected));
}

fn usage(cluster: &NamespacedCluster, controller: &str) {
    cluster.wait("samples of all hosts", || {
        let rows = cluster.json(&["--context", controller, "top", "shop/web", "--by", "task"]);
        let used = rows.as_array().expect("rows").iter().filter(|row| row["memory_bytes"].as_u64() > Some(0)).count();
        if used == 3 { Ok(()) } else { Err(rows) }
    });
}

/// Restarts and rollbacks reach the tasks on all hosts, and appear in the history and events.
fn changes(cluster: &NamespacedCluster, controller: &str) {
    let stack = |arguments: &[&str]| cluster.stack_ok(&[&["--context", controller], arguments].concat());
    let ids = || cluster.wait_ready("shop/web", 3).iter().map(|task| task["id"].to_string()).collect::<Vec<_>>();
    let before = ids();
    stack(&["restart", "shop_web"]);
    let events = stack(&["events", "--format", "json"]);
    assert!(ids().iter().all(|id| !before.contains(id) && events.contains(id)), "{events}");
    stack(&["deploy", "--detach", &cluster.file("shop.yml", &FILE.replace("{NODE:", "{NEW: x, NODE:"))]);
    stack(&["rollback", "shop/web"]);
    assert!(stack(&["history", "shop"]).contains("eve"));
    for node in HOSTS {
        assert_eq!(stack(&["exec", &format!("web.{node}"), "sh", "-c", "echo $NEW"]), "\n");
    }
}

/// Disconnects node2 in the middle of each kind of operation.
fn cut_off(cluster: &NamespacedCluster) {
    let begin = |context: &str, arguments: &[&str]| {
        let mut command = cluster.command(&[&["--context", context], arguments].concat());
        Running(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("runs"))
    };
    // Its context knows all controllers by now.
    let mut events = Terminal::new(cluster.command(&["--context", "node2", "events", "-f"]), [24, 80]);
    events.shows("shop/web");
    cluster.stack_ok(&["exec", "web.node2", "dd", "if=/dev/zero", "of=/tmp/large", "bs=1M", "count=100"]);
    let mut copy = begin("node3", &["cp", "web.node2:/tmp/large", "-"]);
    copy.0.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 512]).expect("the copy has begun");
    let exec = begin("node1", &["exec", "web.node2", "sleep", "731004"]);
    let run = begin("node3", &["run", "--node", "node2", "shop/web", "sleep", "731004"]);
    let shell = Terminal::new(
        cluster.command(&["--context", "node1", "exec", "-it", "web.node2", "sleep", "731004"]),
        [24, 80],
    );
    wait_for_sleeping(cluster, "731004", 3);
    let mut forward = begin("node1", &["port-forward", "web.node2", "0:8080"]);
    let line =
        BufReader::new(forward.0.stdout.as_mut().expect("a pipe")).lines().next().expect("a line").expect("text");
    let mut connection = std::net::TcpStream::connect(line.split(' ').next().expect("an address")).expect("connected");
    connection.set_read_timeout(Some(TIMEOUT)).expect("a timeout");

    cluster.dev(&["partition", "node2"]);
    for (name, mut client) in [("exec", exec), ("run", run), ("cp", copy)] {
        std::io::copy(client.0.stdout.as_mut().expect("a pipe"), &mut std::io::sink()).expect("read");
        let output = std::io::read_to_string(client.0.stderr.as_mut().expect("a pipe")).expect("text");
        assert_eq!(client.0.wait().expect("ends").code(), Some(5), "{name}: {output}");
        assert!(name == "cp" || output.contains("the connection to node2 was lost"), "{name}: {output}");
    }
    assert_eq!(shell.code(), Some(5));
    let end = connection.read(&mut [0]).map_err(|error| error.kind());
    assert!(matches!(end, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)), "{end:?}");
    wait_for_sleeping(cluster, "731004", 0);
    events.shows("node2 is down");
    let top = cluster.stack(&["--context", "node1", "top", "--by", "node", "--no-stream"]);
    assert!(text(&top).contains("node3") && String::from_utf8_lossy(&top.stderr).contains("node2"), "{}", text(&top));
    cluster.dev(&["heal", "node2"]);
}

#[test]
fn operators_reach_every_task_through_every_controller() {
    let cluster = failover_cluster(3, 3, &[]);
    let _ = cluster.file("password", "of the shop");
    let file = cluster.file("shop.yml", FILE);
    cluster.stack_ok(&["deploy", &file]);
    cluster.wait_ready("shop/web", 3);
    for controller in HOSTS {
        through(&cluster, controller);
        for node in HOSTS.into_iter().filter(|node| *node != controller) {
            let task = format!("web.{node}");
            commands(&cluster, controller, &task, node);
            files(&cluster, controller, &format!("shop_{task}"));
            connections(&cluster, controller, &task, node);
            terminals(&cluster, controller, &task, node);
            one_off(&cluster, controller, node);
        }
        usage(&cluster, controller);
    }
    for controller in HOSTS {
        changes(&cluster, controller);
    }

    // Attached operations end with their client, while detached ones continue.
    let long =
        |what: &[&str], seconds: &str| cluster.command(&[&["--context", "node1"], what, &["sleep", seconds]].concat());
    for (what, seconds) in [(&["exec", "web.node2"][..], "731001"), (&["run", "--node", "node2", "shop/web"], "731002")]
    {
        let client = Running(long(what, seconds).spawn().expect("runs"));
        wait_for_sleeping(&cluster, seconds, 1);
        drop(client);
        wait_for_sleeping(&cluster, seconds, 0);
    }
    cluster.stack_ok(&["exec", "-d", "web.node2", "sleep", "731003"]);
    wait_for_sleeping(&cluster, "731003", 1);

    cut_off(&cluster);
    assert_eq!(sleeping("731003"), 1);

    let unknown = cluster.stack(&["exec", "shop/wbe", "true"]);
    assert_eq!(unknown.status.code(), Some(6), "{}", text(&unknown));
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("did you mean `shop/web`?"), "{}", text(&unknown));

    // Everything is logged with its operator, but without variable values.
    let logs: Vec<String> = HOSTS
        .iter()
        .map(|host| fs::read_to_string(cluster.host_directory(host).join("log/stackd.log")).expect("a log"))
        .collect();
    for what in ["exec", "attach", "port-forward", "run", "copy from a task", "copy to a task", "restart", "rollback"] {
        let is_it = |line: &&str| {
            line.contains(&format!(": {what} ")) && line.contains("operator `eve`") && line.contains("shop/")
        };
        assert!(logs[0].lines().any(|line| is_it(&line)), "no {what} in the log");
    }
    assert!(logs.iter().all(|log| !log.contains("very-secret")));
    cluster.down();
}

/// Streams share a connection between hosts, on which h2 tolerates 100 empty frames.
#[test]
fn a_shell_survives_many_other_commands() {
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &crate::web(1, "hello"))]);
    let mut shell = Terminal::new(cluster.command(&["exec", "-it", "shop/web", "sh"]), [24, 80]);
    shell.shows("# ");
    for _ in 0..110 {
        cluster.stack_ok(&["exec", "shop/web", "sh", "-c", ":"]);
    }
    shell.types("exit 9\n");
    assert_eq!(shell.code(), Some(9));
    cluster.down();
}

#[test]
fn a_power_cut_closes_no_connection_and_fails_no_request_after_the_reboot() {
    let cluster = failover_cluster(2, 1, &[]);
    let file = "name: shop\nservices:\n  db: {image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s,\n    \
        volumes: ['rows:/data'], deploy: {placement: {constraints: ['node.role == worker']}}}\nvolumes: {rows: {}}";
    assert!(cluster.stack(&["deploy", &cluster.file("shop.yml", file), "--stable", "0s"]).status.success());
    assert_eq!(cluster.stack_ok(&["exec", "shop/db", "--", "touch", "/data/precious"]), "");
    let mut idle = std::net::TcpStream::connect(format!("{}:4600", cluster.host("node2").address)).unwrap();
    idle.set_nonblocking(true).unwrap();
    cluster.dev(&["kill", "node2"]);
    crate::storage::wait_for_readiness(&cluster, "node2", "down");
    assert_eq!(idle.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    cluster.dev(&["restart", "node2"]);
    crate::storage::wait_for_readiness(&cluster, "node2", "ready");
    assert!(cluster.stack_ok(&["volume", "backup", "shop_rows", "-"]).contains("precious"));
    cluster.down();
}
