//! `stack cluster upgrade` on hosts that have programs of their own.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use stack_model::node::PROTOCOL;
use stack_model::upgrade::PROGRAMS;
use stack_testenv::namespaced::{NamespacedCluster, get, programs, text};

use crate::{cluster, web};

const PUBLIC_KEY: &str = "age1y7gyatha8uect5ndkhzmuk6hyty2l84m2p4xwwdn8lmcqg2ljgmsxmx6dw";

fn run(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", text(&output));
}

/// Programs in memory: the writeback of that many debug binaries stalls every fsync on the machine.
pub struct Shelf(tempfile::TempDir);

impl Shelf {
    pub fn new() -> Self {
        let shelf = Self(tempfile::tempdir().unwrap());
        run(Path::new("/"), &format!("mount -t tmpfs -o size=4g tmpfs {}", shelf.0.path().display()));
        fs::create_dir(shelf.path("present")).unwrap();
        for name in PROGRAMS {
            fs::copy(programs().join(name), shelf.path("present").join(name)).unwrap();
        }
        shelf
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// A directory with the present programs.
    fn link(&self, name: &str) -> PathBuf {
        run(self.0.path(), &format!("mkdir -p {name}; ln present/* {name}"));
        self.path(name)
    }

    /// A release in which these programs have other digests.
    fn release(&self, name: &str, changed: &[&str]) -> String {
        let directory = self.link(&format!("{name}/bin"));
        for program in changed {
            run(&directory, &format!("rm {program}; strip -o {program} ../../present/{program}"));
            OpenOptions::new().append(true).open(directory.join(program)).unwrap().write_all(name.as_bytes()).unwrap();
        }
        self.path(name).display().to_string()
    }

    /// A release with `broken-daemon.c`, and with these of its macros changed.
    pub fn broken_release(&self, name: &str, macros: &[(&str, &str)]) -> String {
        let (directory, protocol) = (self.link(name), PROTOCOL.to_string());
        let defaults =
            [("VERSION", r#"'"9.0.0"'"#), ("PROTOCOL", &protocol), ("OLDEST", "0"), ("CHECK", "0"), ("HANGS", "0")];
        let macros: BTreeMap<_, _> = defaults.into_iter().chain(macros.iter().copied()).collect();
        let flags: Vec<String> = macros.iter().map(|(name, value)| format!("-D{name}={value}")).collect();
        fs::write(directory.join("stackd.c"), include_str!("broken-daemon.c")).unwrap();
        run(&directory, &format!("rm stackd; gcc {} -o stackd stackd.c", flags.join(" ")));
        directory.display().to_string()
    }
}

impl Drop for Shelf {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

/// Hosts with their programs on the shelf, and one replica of `shop/web` for each.
fn hosts(shelf: &Shelf, nodes: u8, controllers: u8, flags: &[&str]) -> NamespacedCluster {
    let cluster = cluster(nodes, controllers, flags);
    for host in cluster.hosts() {
        std::os::unix::fs::symlink(shelf.link(&host.name), cluster.host_directory(&host.name).join("bin")).unwrap();
        cluster.dev(&["restart", &host.name, "--daemon"]);
    }
    wait_for_calm(&cluster);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &web(nodes.into(), "hello"))]);
    cluster.wait_ready("shop/web", nodes.into());
    cluster
}

fn wait_for_calm(cluster: &NamespacedCluster) {
    cluster.wait("a cluster without problems", || {
        let status = cluster.stack(&["status"]);
        if status.status.success() && text(&status).contains("no problems") { Ok(()) } else { Err(text(&status)) }
    });
}

/// The id and the restart count of every task that the cluster remembers.
fn tasks(cluster: &NamespacedCluster) -> Vec<String> {
    let rows = cluster.json(&["ps", "--all"]);
    let mut tasks: Vec<_> =
        rows.as_array().unwrap().iter().map(|row| format!("{} {}", row["id"], row["restarts"])).collect();
    tasks.sort();
    tasks
}

#[track_caller]
fn upgrade(cluster: &NamespacedCluster, arguments: &str, code: i32) -> String {
    let words: Vec<&str> = ["cluster", "upgrade"].into_iter().chain(arguments.split_whitespace()).collect();
    let output = cluster.stack(&words);
    assert_eq!(output.status.code(), Some(code), "{arguments}: {}\n{}", text(&output), cluster.logs());
    text(&output)
}

#[track_caller]
fn assert_says(printed: &str, part: &str) {
    assert!(printed.contains(part), "no `{part}` in {printed}");
}

/// The kernel says that the daemon of a host is the installed one, and all installed programs are those in `directory`.
fn assert_runs(cluster: &NamespacedCluster, host: &str, directory: &Path) {
    let installed = cluster.host_directory(host).join("bin");
    let daemon = format!("/proc/{}/exe", cluster.host(host).pid.expect("a daemon"));
    assert_eq!(fs::metadata(daemon).unwrap().ino(), installed.join("stackd").metadata().unwrap().ino(), "{host}");
    run(&installed, &PROGRAMS.map(|name| format!("cmp {name} {}/{name}", directory.display())).join("\n"));
}

fn progress(cluster: &NamespacedCluster) -> Value {
    let output = cluster.stack(&["cluster", "upgrade", "--status", "--format", "json"]);
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn restarting_host(cluster: &NamespacedCluster) -> String {
    cluster.wait("a restart", || {
        let upgrade = progress(cluster);
        let host = upgrade["hosts"].as_array().into_iter().flatten().find(|host| host["progress"] == "restarting");
        host.map(|host| host["node"].as_str().unwrap().to_owned()).ok_or_else(|| upgrade.clone())
    })
}

fn leader(cluster: &NamespacedCluster) -> String {
    let nodes = cluster.json(&["node", "ls"]);
    nodes.as_array().unwrap().iter().find(|node| node["leader"] == true).unwrap()["name"].as_str().unwrap().to_owned()
}

/// Without backoff, because a trial may last only two seconds.
fn wait_for_file(cluster: &NamespacedCluster, host: &str, name: &str) {
    let path = cluster.host_directory(host).join("bin/.stack-upgrade").join(name);
    cluster.wait(name, || {
        let appears = |_| {
            std::thread::sleep(Duration::from_millis(10));
            path.exists()
        };
        (0..1000).any(appears).then_some(()).ok_or(())
    });
}

#[test]
fn all_hosts_get_a_tarball_while_no_request_fails_and_no_task_restarts() {
    let shelf = Shelf::new();
    let cluster = hosts(&shelf, 4, 3, &[]);
    let release = shelf.release("stack-next", &PROGRAMS);
    run(shelf.0.path(), "tar -cf - stack-next | gzip -1 >next.tar.gz; sha256sum next.tar.gz >SHA256SUMS");
    let (before, first_leader, is_done) = (tasks(&cluster), leader(&cluster), AtomicBool::new(false));
    let addresses: Vec<_> = cluster.hosts().iter().map(|host| (host.address, 8080)).collect();
    cluster.wait("the port", || addresses.iter().try_for_each(|address| get(address, "/").map(drop)));
    let (tarball, key) = (shelf.path("next.tar.gz").display().to_string(), cluster.file("key", PUBLIC_KEY));
    let (output, responses) = std::thread::scope(|scope| {
        let traffic = scope.spawn(|| {
            let request = |address| {
                std::thread::sleep(Duration::from_millis(20));
                get(address, "/")
            };
            addresses.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed)).map(request).collect::<Vec<_>>()
        });
        let output =
            cluster.stack(&["cluster", "upgrade", &tarball, "--backup", "before.age", "--recipients-file", &key]);
        is_done.store(true, Ordering::Relaxed);
        (output, traffic.join().unwrap())
    });
    let printed = text(&output);
    assert!(output.status.success(), "{printed}\n{}", cluster.logs());
    let failures: Vec<_> = responses.iter().filter(|response| response.is_err()).collect();
    assert!(responses.len() > 100 && failures.is_empty(), "{failures:?} of {}", responses.len());
    assert_eq!(tasks(&cluster), before);
    let order: Vec<&str> = printed.lines().filter_map(|line| line.strip_suffix(": upgraded")).collect();
    assert_eq!(order[2..], [first_leader.as_str(), "node4"], "{printed}");
    assert!(cluster.scratch().join("before.age").metadata().unwrap().len() > 1000);
    let new = Path::new(&release).join("bin");
    cluster.hosts().iter().for_each(|host| assert_runs(&cluster, &host.name, &new));
    assert_says(&cluster.stack_ok(&["audit"]), "cluster upgrade");

    // The new programs start containers, and are those of the next boot.
    cluster.stack_ok(&["restart", "shop/web"]);
    cluster.dev(&["restart", "node4"]);
    assert_runs(&cluster, "node4", &new);
    wait_for_calm(&cluster);
    assert!(!upgrade(&cluster, &release, 0).contains("restarting"));
    assert_says(&upgrade(&cluster, "--status", 0), "has succeeded");
    cluster.stack_ok(&["cluster", "confirm-upgrade"]);
    upgrade(&cluster, "--status", 6);
    cluster.down();
}

#[test]
fn an_upgrade_survives_its_client_and_the_leader() {
    let shelf = Shelf::new();
    let cluster = hosts(&shelf, 3, 3, &[]);
    let (release, lost) = (shelf.release("next", &["stack-shim"]), leader(&cluster));
    let mut command = cluster.command(&["cluster", "upgrade", &release, "--no-backup"]);
    let mut client = command.stderr(Stdio::null()).spawn().unwrap();
    let first = restarting_host(&cluster);
    client.kill().unwrap();
    client.wait().unwrap();
    cluster.dev(&["kill", &lost]);

    // The next leader finishes that host, and restarts no other while a controller is missing.
    cluster.wait("the next leader", || {
        let upgrade = progress(&cluster);
        let is_waiting = upgrade["waiting"].as_str().is_some_and(|reason| reason.starts_with(&lost));
        is_waiting.then_some(()).ok_or(upgrade)
    });
    assert_runs(&cluster, &first, &Path::new(&release).join("bin"));
    upgrade(&cluster, "--status", 8);
    assert_says(&text(&cluster.stack(&["status"])), "waits");
    assert_says(&upgrade(&cluster, &shelf.release("other", &["stack-tunnel"]), 1), "an upgrade is in progress");
    assert_says(&text(&cluster.stack(&["cluster", "confirm-upgrade"])), "it is in progress");

    cluster.dev(&["restart", &lost]);
    assert_says(&upgrade(&cluster, &release, 0), "following the upgrade");
    cluster.hosts().iter().for_each(|host| assert_runs(&cluster, &host.name, &Path::new(&release).join("bin")));
    cluster.down();
}

#[test]
fn a_daemon_that_exits_or_hangs_is_replaced_by_the_previous_one_and_its_tasks_stay() {
    let shelf = Shelf::new();
    // The hanging daemon is silent for much longer.
    let cluster = hosts(&shelf, 3, 3, &["--set", "node_timeout=10s"]);
    let before = tasks(&cluster);
    for (hangs, reason) in [("0", "the new stackd has exited"), ("1", "has not returned to the cluster within")] {
        let release = shelf.broken_release(&format!("broken{hangs}"), &[("HANGS", hangs)]);
        let printed = upgrade(&cluster, &format!("{release} --no-backup --host-timeout 15s"), 4);
        assert_says(&printed, "after 0 of 3 hosts");
        assert_says(&printed, reason);
        assert_says(&text(&cluster.stack(&["status"])), reason);
        cluster.hosts().iter().for_each(|host| assert_runs(&cluster, &host.name, &shelf.path("present")));
        assert_eq!(tasks(&cluster), before);
    }
    cluster.stack_ok(&["cluster", "confirm-upgrade"]);
    wait_for_calm(&cluster);
    assert_eq!(fs::read_dir(shelf.path("node1/.stack-upgrade")).unwrap().count(), 0);
    cluster.down();
}

#[test]
fn the_only_controller_boots_its_previous_programs_after_a_power_cut() {
    let shelf = Shelf::new();
    let cluster = hosts(&shelf, 1, 1, &[]);
    let release = shelf.broken_release("broken", &[("HANGS", "1")]);
    upgrade(&cluster, &format!("{release} --no-backup --detach --host-timeout 10m"), 0);
    wait_for_file(&cluster, "node1", "trial.json");
    cluster.dev(&["restart", "node1"]);
    assert_says(&upgrade(&cluster, "", 4), "or the host was restarted");
    assert_runs(&cluster, "node1", &shelf.path("present"));
    cluster.down();
}

#[test]
fn a_stopped_upgrade_continues_with_the_remaining_hosts() {
    let shelf = Shelf::new();
    let cluster = hosts(&shelf, 3, 1, &[]);
    let (release, before) = (shelf.release("next", &["stack-shim"]), tasks(&cluster));
    let (new, previous) = (Path::new(&release).join("bin"), shelf.path("present"));
    upgrade(&cluster, &format!("{release} --no-backup --detach"), 0);
    assert_eq!(restarting_host(&cluster), "node1");
    upgrade(&cluster, "--abort", 0);
    assert_says(&upgrade(&cluster, "", 4), "aborted after 1 of 3 hosts");
    assert_says(&text(&cluster.stack(&["status"])), "not upgraded: node2, node3");

    // The new daemon of a worker starts, but cannot register.
    upgrade(&cluster, &format!("{release} --no-backup --detach --host-timeout 20s"), 0);
    wait_for_file(&cluster, "node3", "trial.json");
    cluster.dev(&["partition", "node3"]);
    wait_for_file(&cluster, "node3", "timed-out.json");
    cluster.dev(&["heal", "node3"]);
    assert_says(&upgrade(&cluster, "", 4), "after 1 of 2 hosts: node3 runs its previous programs");
    assert_runs(&cluster, "node2", &new);
    assert_runs(&cluster, "node3", &previous);

    assert!(!upgrade(&cluster, &format!("{release} --no-backup"), 0).contains("node2"));
    assert_runs(&cluster, "node3", &new);
    assert_eq!(tasks(&cluster), before);
    wait_for_calm(&cluster);
    cluster.down();
}

#[test]
fn an_upgrade_that_cannot_work_restarts_no_daemon() {
    let shelf = Shelf::new();
    let cluster = hosts(&shelf, 2, 1, &["--set", "node_timeout=10s"]);
    let rejects = |release: &str, reason| assert_says(&upgrade(&cluster, &format!("{release} --no-backup"), 1), reason);
    let (release, later) = (shelf.release("next", &["stack-shim"]), (PROTOCOL + 1).to_string());
    let older = shelf.broken_release("older", &[("VERSION", r#"'"0.0.1"'"#)]);
    rejects(&older, "0.0.1 is older than");
    assert_says(&upgrade(&cluster, &format!("{older} --downgrade --dry-run"), 0), "can be upgraded");
    rejects(&shelf.broken_release("unreadable", &[("PROTOCOL", "1")]), "cannot read the log");
    rejects(&shelf.broken_release("far", &[("PROTOCOL", "99"), ("OLDEST", &later)]), "releases between them");
    rejects(&shelf.broken_release("failing", &[("CHECK", "1")]), "the new stackd does not run there");
    let damaged = shelf.release("damaged", &["stack-shim"]);
    run(Path::new(&damaged), "truncate -s 100000 bin/stack-shim");
    rejects(&damaged, "stack-shim: the file is truncated");
    run(Path::new(&damaged), "cp /bin/false bin/stack-shim");
    rejects(&damaged, "the new stack-shim does not run there");
    run(Path::new(&damaged), "cp bin/stack-tunnel bin/stack-shim");
    rejects(&damaged, "names another program");

    let foreign = shelf.link("arm");
    for name in PROGRAMS {
        fs::remove_file(foreign.join(name)).unwrap();
        fs::write(
            foreign.join(name),
            [&b"\x7fELF"[..], &[0; 14], &[if cfg!(target_arch = "x86_64") { 183 } else { 62 }], &[0; 45]].concat(),
        )
        .unwrap();
    }
    rejects(foreign.to_str().unwrap(), "no release is for its architecture");

    run(shelf.0.path(), "used=$(df -k --output=used . | tail -1); mount -o remount,size=$((used + 10000))k $PWD");
    rejects(&release, "MiB free, and the upgrade needs");
    run(shelf.0.path(), "mount -o remount,size=4g $PWD");

    let settings = cluster.host_directory("node2").join("stackd.toml");
    let valid = fs::read_to_string(&settings).unwrap();
    fs::write(&settings, format!("mistyped = 1\n{valid}")).unwrap();
    rejects(&release, "mistyped");
    fs::write(&settings, valid).unwrap();

    // Without a terminal, there is no passphrase for the backup.
    assert_says(&upgrade(&cluster, &release, 2), "--passphrase-file");
    let token = cluster.stack_ok(&["token", "create", "ci", "--role", "deployer"]);
    let mut as_deployer = cluster.command(&["cluster", "upgrade", &release, "--no-backup"]);
    assert_says(&text(&as_deployer.env("STACK_TOKEN", token.trim()).output().unwrap()), "admin");

    fs::remove_file(cluster.host_directory("node2").join("bin")).unwrap();
    cluster.dev(&["restart", "node2", "--daemon"]);
    rejects(&release, "node2: it shares its programs");
    cluster.dev(&["kill", "node2"]);
    cluster.wait("a host that is down", || {
        Some(cluster.json(&["node", "ls"])).filter(|nodes| nodes[1]["readiness"] == "down").ok_or(())
    });
    rejects(&release, "node2: it is down");
    upgrade(&cluster, "--status", 6);
    assert!(!cluster.logs().contains("on trial"));
    cluster.down();
}
