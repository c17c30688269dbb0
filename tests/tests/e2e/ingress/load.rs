//! Requests to one host during every planned change.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use stack_testenv::namespaced::{NamespacedCluster, programs, text};

use super::{curl, deploy_ok, proxy_pid, shop, trust_internal_ca};
use crate::cluster;

const BATCH: usize = 200;
/// Bounds the load if the test hangs.
const MAX_BATCHES: usize = 5_000;

#[derive(Default)]
struct Load {
    requests: AtomicUsize,
    failures: Mutex<Vec<String>>,
    is_over: AtomicBool,
}

impl Load {
    /// Repeats a client, which returns its number of requests or its report of a failure.
    fn run(&self, client: impl Fn() -> Result<usize, String>) {
        for _ in (0..MAX_BATCHES).take_while(|_| !self.is_over.load(SeqCst)) {
            match client() {
                Ok(requests) => drop(self.requests.fetch_add(requests, SeqCst)),
                Err(report) => self.failures.lock().unwrap().push(report),
            }
        }
    }

    /// Waits for further requests, and requires that none has failed so far.
    fn check(&self, cluster: &NamespacedCluster, phase: &str, requests: usize) {
        let goal = self.requests.load(SeqCst) + requests.max(2 * BATCH);
        while let count = self.requests.load(SeqCst)
            && count < goal
        {
            cluster.wait("requests", || {
                (self.requests.load(SeqCst) > count || !self.failures.lock().unwrap().is_empty())
                    .then_some(())
                    .ok_or(())
            });
            let failures = self.failures.lock().unwrap().clone();
            assert!(failures.is_empty(), "{phase}: {}\n{}", failures.join("\n"), cluster.logs());
        }
    }
}

/// Stops the load when the test ends, also by a panic.
struct Stop<'a>(&'a Load);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

fn no_request_fails(min_requests: usize) {
    // A copy of the program that the test can replace.
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("stack-proxy");
    let install = || {
        std::fs::copy(programs().join("stack-proxy"), program.with_extension("new")).unwrap();
        std::fs::rename(program.with_extension("new"), &program).unwrap();
    };
    install();
    // On a busy machine, a restart of `stackd` can take long enough to count as the loss of its host.
    let cluster =
        cluster(3, 1, &["--set", "node_timeout=60s", "--set", &format!("ingress.program={}", program.display())]);
    let version = |version: &str, replicas: u32| {
        let policy = format!("{{replicas: {replicas}, update_config: {{monitor: 1s}}}}");
        shop(version, &policy, &["{host: shop.test, port: 8080, tls: internal, hold: 55s}"], "")
    };
    deploy_ok(&cluster, &version("1", 3));
    trust_internal_ca(&cluster);
    let (load, address) = (Load::default(), cluster.host("node3").address);
    std::thread::scope(|scope| {
        let _stop = Stop(&load);
        scope.spawn(|| {
            load.run(|| {
                let mut h2load = stack_testenv::command("h2load");
                h2load.args([
                    "--h1",
                    "-c4",
                    &format!("-n{BATCH}"),
                    &format!("--connect-to={address}:443"),
                    "https://shop.test/",
                ]);
                let report = text(&h2load.output().unwrap());
                if report.contains(&format!("{BATCH} succeeded, 0 failed")) { Ok(BATCH) } else { Err(report) }
            });
        });
        // These cannot be repeated, and one is always in progress.
        scope.spawn(|| {
            load.run(|| {
                let response = curl(&cluster, "node3", &["--http2", "-d", "x", "https://shop.test/cgi-bin/slow"]);
                if response == "slow" { Ok(1) } else { Err(response) }
            });
        });
        let check = |phase: &str| load.check(&cluster, phase, min_requests / 5);

        deploy_ok(&cluster, &version("2", 3));
        check("rolling update");
        cluster.stack_ok(&["scale", "shop/web=1"]);
        deploy_ok(&cluster, &version("3", 1));
        assert_eq!(curl(&cluster, "node3", &["https://shop.test/"]), "3");
        check("replaced single replica");
        let node = cluster.wait_ready("shop/web", 1)[0]["node"].as_str().unwrap().to_owned();
        cluster.stack_ok(&["node", "drain", &node, "--wait"]);
        check("drain");

        let pid = proxy_pid(&cluster, "node3");
        cluster.dev(&["restart", "node3", "--daemon"]);
        assert_eq!(proxy_pid(&cluster, "node3"), pid);
        check("restart of stackd");
        install();
        cluster.dev(&["restart", "node3", "--daemon"]);
        assert_ne!(proxy_pid(&cluster, "node3"), pid);
        check("upgrade of the proxy");
    });
    assert_eq!(load.failures.into_inner().unwrap(), Vec::<String>::new());
    cluster.down();
}

#[test]
fn no_request_fails_during_updates_drains_restarts_and_upgrades() {
    no_request_fails(2_000);
}

#[test]
fn none_of_100000_requests_fails() {
    no_request_fails(100_000);
}

#[test]
fn no_request_fails_while_a_host_shuts_down() {
    // To this `stackd`, every SIGTERM comes from a systemd that shuts the host down.
    let directory = tempfile::tempdir().unwrap();
    let start = "mount -t tmpfs none /run && mkdir -p /run/systemd/system && PATH=${0%/*}:$PATH exec";
    let stackd = format!("{start} '{}' \"$@\"", programs().join("stackd").display());
    for (name, script) in [("stackd", stackd.as_str()), ("systemctl", "echo stopping")] {
        std::fs::write(directory.path().join(name), format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(directory.path().join(name), Permissions::from_mode(0o755)).unwrap();
    }
    std::os::unix::fs::symlink(programs().join("stack-shim"), directory.path().join("stack-shim")).unwrap();
    let cluster = cluster(3, 1, &["--stackd", directory.path().join("stackd").to_str().unwrap()]);
    let policy = "{replicas: 2, placement: {constraints: ['node.hostname != node3'], max_replicas_per_node: 1}}";
    deploy_ok(&cluster, &shop("1", policy, &["{host: shop.test, port: 8080, tls: none}"], "    ports: ['8081:8080']"));
    let health = || curl(&cluster, "node2", &["http://any.test/.well-known/stack-health"]);
    let load = Load::default();
    std::thread::scope(|scope| {
        let _stop = Stop(&load);
        for url in ["http://shop.test/cgi-bin/slow", "http://shop.test:8081/cgi-bin/slow"].repeat(2) {
            let (cluster, load) = (&cluster, &load);
            scope.spawn(move || {
                load.run(|| {
                    Some(curl(cluster, "node3", &["-d", "x", url])).filter(|page| page != "slow").map_or(Ok(1), Err)
                });
            });
        }
        let pid = cluster.host("node2").pid;
        assert!(Command::new("kill").arg(pid.unwrap().to_string()).status().unwrap().success());
        cluster.wait("a failing health URL", || health().contains("drained").then_some(()).ok_or(()));
        cluster.wait("the end of the daemon", || (cluster.host("node2").pid != pid).then_some(()).ok_or(()));
    });
    assert_eq!(load.failures.into_inner().unwrap(), Vec::<String>::new());
    assert!(load.requests.into_inner() > 0);

    // Its own task is the only one, and no leader says so.
    cluster.dev(&["kill", "node1"]);
    cluster.dev(&["restart", "node2"]);
    cluster.wait("a working health URL", || Some(health()).filter(|page| page != "ok").map_or(Ok(()), Err));
    assert_eq!(curl(&cluster, "node2", &["http://shop.test/"]), "1");
    cluster.down();
}
