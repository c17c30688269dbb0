//! Leases, automatic promotion and synchronous copies.

mod faults;
mod fences;
mod hosts;
mod ledger;
mod operations;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::{Value, json};
use stack_testenv::namespaced::{NamespacedCluster, programs, text};

use self::ledger::{Ledger, uptime};
use crate::failover_cluster;

const SYNC: &str = r#"{"failover": "auto", "mode": "sync", "size": "256M"}"#;
const ROUNDS: &str = r#"{"failover": "auto", "max_loss": "1m", "every": "2s"}"#;

/// What a service commits its rows to. Each logs a row as acknowledged when its commit has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Database {
    /// A file and `fsync`, which needs only BusyBox.
    File,
    /// In WAL mode.
    Sqlite,
    /// With a rollback journal.
    DefaultSqlite,
    Postgres,
}

/// A service with one volume of the same name.
#[derive(Debug, Clone)]
struct Service {
    name: &'static str,
    database: Database,
    /// The value of `x-stack-standby`, or `null`.
    standby: &'static str,
}

impl Service {
    const fn file(name: &'static str, standby: &'static str) -> Self {
        Self { name, database: Database::File, standby }
    }

    fn volume(&self) -> String {
        format!("shop_{}", self.name)
    }

    fn key(&self) -> String {
        format!("shop/{}", self.name)
    }

    fn program(&self, verb: &'static str) -> Vec<&'static str> {
        match self.database {
            Database::File => vec!["sh", "/programs/rows.sh", verb],
            Database::Sqlite => vec!["python3", "/programs/rows.py", verb, "sqlite"],
            Database::DefaultSqlite => vec!["python3", "/programs/rows.py", verb, "sqlite-default"],
            Database::Postgres => vec!["python3", "/programs/rows.py", verb, "postgres"],
        }
    }
}

/// A cluster whose daemons have switches for their fences, and a wall clock for each host.
struct Site {
    cluster: NamespacedCluster,
    switches: tempfile::TempDir,
    /// In `/tmp`, because another host path would keep a volume from moving.
    acks: tempfile::TempDir,
}

impl Site {
    fn up(nodes: u8, flags: &[&str]) -> Self {
        if let Some(missing) = ["/dev/fuse", "/dev/loop-control"].iter().find(|node| !fs::exists(node).unwrap()) {
            stack_testenv::skip(format!("this machine has no {missing}"));
        }
        let switches = tempfile::tempdir().unwrap();
        let script = format!(
            "#!/bin/sh\nhere=${{0%/*}}\n[ ! -e $here/environment ] || . $here/environment\n\
             STACK_CRASH_POINTS=$here exec '{}' \"$@\"\n",
            programs().join("stackd").display()
        );
        let stackd = switches.path().join("stackd");
        fs::write(&stackd, script).unwrap();
        fs::set_permissions(&stackd, fs::Permissions::from_mode(0o755)).unwrap();
        for program in ["stack-shim", "stack-tunnel", "stack-proxy"] {
            std::os::unix::fs::symlink(programs().join(program), switches.path().join(program)).unwrap();
        }
        let cluster = failover_cluster(nodes, 3, &[&["--stackd", stackd.to_str().unwrap()], flags].concat());
        fs::create_dir(cluster.scratch().join("programs")).unwrap();
        let _ = cluster.file("programs/rows.sh", include_str!("rows.sh"));
        let _ = cluster.file("programs/rows.py", include_str!("rows.py"));
        Self { cluster, switches, acks: tempfile::tempdir_in("/tmp").unwrap() }
    }

    /// For tests that lose no host. A busy machine then causes no failover.
    fn calm(nodes: u8) -> Self {
        Self::up(nodes, &["--set", "node_timeout=60s", "--set", "raft_multiplier=4"])
    }

    fn switch_off(&self, fence: &str) {
        fs::write(self.switches.path().join(format!("off.{fence}")), "").unwrap();
    }

    /// The logs of acknowledged rows are outside of every host's disk, like a client's. Each has its own directory, because a shared one
    /// would tie the services to one host.
    fn stack_file(&self, services: &[Service], change: impl FnOnce(&mut Value)) -> String {
        let mut file = json!({"name": "shop"});
        for service in services {
            let acks = self.acks.path().join(service.name);
            fs::create_dir_all(&acks).unwrap();
            fs::set_permissions(&acks, fs::Permissions::from_mode(0o777)).unwrap();
            let (image, user, target) = match service.database {
                Database::File => ("busybox:test", "0", "/data"),
                Database::Sqlite | Database::DefaultSqlite | Database::Postgres => {
                    ("pg:1", "postgres", "/var/lib/postgresql/data")
                }
            };
            file["services"][service.name] = json!({
                "image": image,
                "user": user,
                "init": true,
                "command": service.program("write"),
                "environment": {"HOST": "{{.Node.Hostname}}", "DATA": target},
                "volumes": [format!("{}:{target}", service.name), "./programs:/programs:ro", format!("{}:/acks", acks.display())],
                "stop_grace_period": "2s",
                "deploy": {"update_config": {"monitor": "1s"}},
            });
            let standby: Value = serde_json::from_str(service.standby).unwrap();
            file["volumes"][service.name] =
                if standby.is_null() { json!({}) } else { json!({"x-stack-standby": standby}) };
        }
        change(&mut file);
        self.cluster.file("shop.yml", &file.to_string())
    }

    fn deploy(&self, services: &[Service], change: impl FnOnce(&mut Value)) -> String {
        let output = self.cluster.stack(&["deploy", "--timeout", "5m", &self.stack_file(services, change)]);
        assert!(output.status.success(), "{}\n{}", text(&output), self.cluster.logs());
        text(&output)
    }

    /// `null` while the cluster does not answer.
    fn volume(&self, service: &Service) -> Value {
        let listed = self.cluster.stack(&["volume", "ls", "--format", "json"]);
        let is_current = listed.status.success() && !text(&listed).contains("last known state");
        let volumes: Vec<Value> = serde_json::from_slice(&listed.stdout).unwrap_or_default();
        volumes.into_iter().find(|volume| is_current && volume["name"] == service.volume()).unwrap_or_default()
    }

    /// Returns the host of the volume and that of its copy, once that would take over.
    fn wait_until_armed(&self, service: &Service) -> [String; 2] {
        self.cluster.wait(&format!("protection of {}", service.name), || {
            let volume = self.volume(service);
            let hosts = [&volume["nodes"][0], &volume["standby"]["node"]]
                .map(|host| host.as_str().unwrap_or_default().to_owned());
            let is_armed = volume["standby"]["armed"] == true && volume["standby"]["problem"].is_null();
            if is_armed { Ok(hosts) } else { Err(volume) }
        })
    }

    fn ledger(&self, service: &Service) -> Ledger {
        Ledger::read(&self.acks.path().join(service.name))
    }

    /// Waits for an acknowledged commit that begins after this call. Returns its host.
    fn wait_for_commit(&self, service: &Service, is_meant: impl Fn(&str) -> bool) -> String {
        let since = uptime();
        self.cluster.wait(&format!("a commit of {}", service.name), || {
            self.ledger(service).first_after(since, &is_meant).map(|ack| ack.host.clone()).ok_or("none")
        })
    }

    /// Compares the rows that the service has now with those that were acknowledged. Only those in a reported window may be missing.
    fn audit(&self, service: &Service, windows: &[ledger::Window]) -> Result<(), String> {
        let ledger = self.ledger(service);
        let rows = self.cluster.wait("the rows", || {
            let output = self.cluster.stack(&[&["exec", &*service.key()][..], &service.program("list")].concat());
            if output.status.success() {
                Ok(String::from_utf8_lossy(&output.stdout).into_owned())
            } else {
                Err(text(&output))
            }
        });
        ledger.check_rows(&rows, windows).map_err(|violation| format!("{}: {violation}", service.name))
    }

    fn wait_for_status(&self, expected: &str) {
        self.cluster.wait(expected, || {
            let status = text(&self.cluster.stack(&["status"]));
            status.contains(expected).then_some(()).ok_or(status)
        });
    }
}
