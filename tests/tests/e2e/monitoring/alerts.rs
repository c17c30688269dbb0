//! Alerts at real receivers.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use stack_testenv::namespaced::{NamespacedCluster, text};

use super::{leader, restart_daemon, try_json};
use crate::{disk, failover_cluster};

/// The address at which the hosts reach the test.
fn gateway(cluster: &NamespacedCluster) -> Ipv4Addr {
    Ipv4Addr::from_bits(cluster.host("node1").address.to_bits() & !0xFF | 1)
}

fn run(cluster: &NamespacedCluster, line: &str) -> String {
    cluster.stack_ok(&line.split(' ').collect::<Vec<_>>())
}

/// Adds a receiver at a new port.
fn listen(cluster: &NamespacedCluster, name: &str, kind: &str) -> TcpListener {
    let listener = TcpListener::bind((gateway(cluster), 0)).unwrap();
    let file = cluster.file("url", &format!("\u{feff}http://{}/url-secret\r\n", listener.local_addr().unwrap()));
    run(cluster, &format!("alert add {kind} {name} {file}"));
    listener
}

/// The bodies that a receiver has got.
#[derive(Clone, Default)]
struct Webhook(Arc<Mutex<Vec<Value>>>);

impl Webhook {
    fn serve(listener: TcpListener) -> Self {
        let webhook = Self::default();
        let bodies = webhook.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut reader = BufReader::new(&stream);
                let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
                let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last();
                let mut body = vec![0; length.unwrap_or(0)];
                if reader.read_exact(&mut body).is_ok() {
                    bodies.0.lock().unwrap().push(serde_json::from_slice(&body).unwrap_or_default());
                    let _ = (&stream).write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
                }
            }
        });
        webhook
    }

    fn bodies(&self) -> Vec<Value> {
        self.0.lock().unwrap().clone()
    }

    /// `STATUS KIND SUBJECT` of each notification, once there are that many.
    fn wait(&self, cluster: &NamespacedCluster, count: usize) -> Vec<String> {
        cluster.wait("notifications", || {
            let bodies = self.bodies();
            let all = bodies.iter().flat_map(|body| body["notifications"].as_array().unwrap());
            let line = |one: &Value| {
                let problem = &one["alert"]["problem"];
                [&one["status"], &problem["kind"], &problem["subject"]].map(|word| word.as_str().unwrap()).join(" ")
            };
            let lines: Vec<String> = all.map(line).collect();
            if lines.len() >= count { Ok(lines) } else { Err(lines) }
        })
    }
}

/// Starts a mail server, which ends with its input, and adds it as the receiver `mail`.
fn mail_server(cluster: &NamespacedCluster) -> Child {
    let address = gateway(cluster).to_string();
    let request =
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mail -keyout key.pem -out cert.pem";
    let extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", &format!("subjectAltName=IP:{address}")];
    let made = Command::new("openssl")
        .args(request.split(' '))
        .args(extensions)
        .current_dir(cluster.scratch())
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", text(&made));
    let mut server = stack_testenv::command("python-smtp");
    server
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/monitoring/mail_server.py"))
        .arg(&address)
        .arg(cluster.scratch());
    let mut server = server.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let port = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let line = format!(
        "alert add mail mail --server {address}:{port} --from stack@a.test --to ops@a.test -u stack --ca cert.pem"
    );
    for (password, test) in [("wrong\n", Some(1)), ("pass word\n", Some(0))] {
        let password = std::fs::File::open(cluster.file("password", password)).unwrap();
        assert!(cluster.command(&line.split(' ').collect::<Vec<_>>()).stdin(password).status().unwrap().success());
        let output = cluster.stack(&["alert", "test", "mail"]);
        assert_eq!(output.status.code(), test, "{}", text(&output));
    }
    server
}

fn wait_until_delivered(cluster: &NamespacedCluster, notifications: usize) {
    cluster.wait("the record of the deliveries", || {
        let view = try_json(cluster, "alert ls")?;
        let mut receivers = view["receivers"].as_array().unwrap().iter().filter(|one| one["name"] != "hanging");
        let is_done = view["notifications"].as_array().unwrap().len() >= notifications
            && receivers.all(|one| one["undelivered"] == 0);
        if is_done { Ok(()) } else { Err(view.to_string()) }
    });
}

fn sleepers(version: u32) -> String {
    format!(
        "name: shop\nservices:\n  web:\n    image: busybox:test\n    init: true\n    command: [sleep, '100000{version}']\n    \
         deploy: {{replicas: 20, update_config: {{parallelism: 5, monitor: 1s}}}}\n"
    )
}

#[test]
fn a_lost_host_with_20_tasks_is_one_message_and_one_resolution() {
    let cluster = failover_cluster(3, 3, &[]);
    run(&cluster, "alert set --delay 12s --disk-percent 100 --cluster-name größe");
    // It accepts connections and never responds.
    let _hanging = listen(&cluster, "hanging", "webhook");
    let webhook = Webhook::serve(listen(&cluster, "hook", "webhook"));
    let heartbeats = Webhook::serve(listen(&cluster, "alive", "heartbeat --every 1s"));
    let mut mail = mail_server(&cluster);

    let victim = leader(&cluster);
    let others: Vec<String> =
        cluster.hosts().into_iter().map(|host| host.name).filter(|name| *name != victim).collect();
    others.iter().for_each(|name| drop(run(&cluster, &format!("node pause {name}"))));
    for version in [1, 2] {
        run(&cluster, &format!("deploy {}", cluster.file("shop.yml", &sleepers(version))));
    }
    others.iter().for_each(|name| drop(run(&cluster, &format!("node activate {name}"))));
    cluster.dev(&["kill", &victim]);
    webhook.wait(&cluster, 1);
    let text = webhook.bodies()[0]["text"].to_string();
    assert!(text.contains("20 tasks were rescheduled") && text.contains("the quorum is at risk"), "{text}");
    wait_until_delivered(&cluster, 1);
    cluster.wait_ready("shop/web", 20);

    restart_daemon(&cluster, &leader(&cluster));
    let beats = heartbeats.bodies().len();
    cluster.wait("heartbeats of the next leader", || (heartbeats.bodies().len() > beats + 15).then_some(()).ok_or(()));
    cluster.dev(&["restart", &victim]);
    wait_until_delivered(&cluster, 2);
    assert_eq!(webhook.wait(&cluster, 2), ["firing", "resolved"].map(|status| format!("{status} host_down {victim}")));
    let mails = std::fs::read_to_string(cluster.scratch().join("mails")).unwrap();
    let titles: Vec<Value> =
        mails.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["title"].clone()).collect();
    let expected = [json!("[größe] test of alerts")]
        .into_iter()
        .chain(webhook.bodies().into_iter().map(|body| body["title"].clone()));
    assert_eq!(titles, expected.collect::<Vec<_>>());

    let listing = run(&cluster, "alert ls");
    assert!(listing.contains("2 undelivered: no response within 15 s"), "{listing}");
    let shown = [listing, run(&cluster, "alert ls --format json"), run(&cluster, "audit"), cluster.logs()].concat();
    assert!(!shown.contains("url-secret") && !shown.contains("pass word"), "{shown}");
    drop(mail.stdin.take());
    mail.wait().unwrap();
    cluster.down();
}

const FAULTS: &str = r#"name: shop
services:
  web:
    image: busybox:test
    command: [sh, -c, "until [ -e /tmp/broken ]; do sleep 0.2; done; exit 3"]
    volumes: ["flags:/tmp"]
    stop_grace_period: 1s
  worker:
    image: busybox:test
    init: true
    command: [sleep, "100000"]
    mem_limit: 16m
    memswap_limit: 16m
  report:
    image: busybox:test
    command: ["false"]
    restart: "no"
    x-stack-schedule: "0 0 29 2 *"
    deploy: {mode: replicated-job}
volumes:
  flags:
"#;

#[test]
fn faults_are_explained_silenced_and_resolved() {
    let cluster = failover_cluster(1, 1, &[]);
    disk::give_small_disk(&cluster, "node1");
    run(&cluster, &format!("deploy {}", cluster.file("shop.yml", FAULTS)));
    run(&cluster, "alert set --delay 2s");
    let webhook = Webhook::serve(listen(&cluster, "hook", "webhook"));
    assert!(run(&cluster, "status --exit-code").ends_with("no problems\n"));
    for (line, code) in [
        ("silence shpo", 6),
        ("set --delay 0s", 1),
        ("add slack x https://a.test/secret", 2),
        ("rm x", 6),
        ("unsilence 1", 6),
    ] {
        let output = cluster.stack(&["alert"].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
        assert!(output.status.code() == Some(code) && !text(&output).contains("a.test"), "{line}: {}", text(&output));
    }

    let silence = run(&cluster, "alert silence shop --kind job_failed");
    assert!(!cluster.stack(&["job", "run", "shop/report"]).status.success());
    // The container may end before the command does.
    let _ = cluster.stack(&["exec", "shop/web", "touch", "/tmp/broken"]);
    assert_eq!(webhook.wait(&cluster, 1), ["firing crash_loop shop/web"]);
    let status = cluster.stack(&["status", "--exit-code"]);
    for line in [
        "critical: shop/web keeps crashing",
        "web.1 on node1: ended with exit code 3",
        "failed in its last run",
        "silenced for",
    ] {
        assert!(status.status.code() == Some(4) && text(&status).contains(line), "{}", text(&status));
    }
    run(&cluster, &format!("alert unsilence {}", silence.trim()));
    assert_eq!(webhook.wait(&cluster, 2)[1], "firing job_failed shop/report");

    let filler = disk::fill_to(&cluster, "node1", 91);
    assert_eq!(webhook.wait(&cluster, 3)[2], "firing disk_full node1");
    let token = run(&cluster, "token create other --role viewer --stack blog");
    for command in [&["status"][..], &["alert", "ls", "--all"]] {
        let seen = text(&cluster.command(command).env("STACK_TOKEN", token.trim()).output().unwrap());
        assert!(seen.contains("the disk of node1") && !seen.contains("shop") && !seen.contains("hook"), "{seen}");
    }
    filler.remove();
    // The container outlives it.
    assert_eq!(cluster.stack(&["exec", "shop/worker", "busybox", "tail", "/dev/zero"]).status.code(), Some(137));
    assert!(webhook.wait(&cluster, 5).contains(&"firing out_of_memory shop/worker".to_owned()));
    assert_eq!(cluster.tasks("shop/worker")[0]["restarts"], 0);
    run(&cluster, "rm shop");
    let mut resolved = webhook.wait(&cluster, 8);
    resolved.retain(|line| line.starts_with("resolved"));
    resolved.sort();
    assert_eq!(
        resolved,
        [
            "resolved crash_loop shop/web",
            "resolved disk_full node1",
            "resolved job_failed shop/report",
            "resolved out_of_memory shop/worker"
        ]
    );
    cluster.down();
}
