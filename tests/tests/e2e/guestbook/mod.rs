//! `examples/guestbook` runs unchanged on three hosts, and keeps its rows.

use std::process::Command;

use stack_testenv::namespaced::{get, text};

use crate::releases::under_load::Application;
use crate::{cluster, failover_cluster};

pub const IMAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/guestbook/compose.yaml");
pub const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/guestbook");

#[test]
fn the_rows_survive_a_kill_a_restart_and_a_redeploy() {
    let archive = crate::databases::debian();
    let cluster = cluster(3, 3, &[]);
    cluster.stack_ok(&["image", "import", archive.to_str().unwrap(), "debian:test"]);
    cluster.stack_ok(&["build", IMAGES]);
    assert!(Command::new("cp").args(["-r", EXAMPLE]).arg(cluster.scratch()).status().unwrap().success());
    let deploy = || {
        let mut command = cluster.command(&["deploy", "--timeout", "5m", "guestbook/compose.yaml"]);
        let output = command.env("DATABASE_PASSWORD", "secret").output().unwrap();
        let message = text(&output);
        assert!(output.status.success(), "{message}\n{}", cluster.logs());
        assert!(!["warning:", "DATA WARNING", "note:", "[E0"].iter().any(|word| message.contains(word)), "{message}");
        message
    };
    let address = cluster.host("node1").address;
    let mut rows = "Welcome!\n".to_owned();
    let mut check = |after: &str| {
        cluster.wait_ready("guestbook/db", 1);
        assert_eq!(cluster.wait("the entries", || get((address, 8080), "/entries")), rows, "after {after}");
        let url = format!("http://{address}:8080/entries");
        let posted =
            Command::new("curl").args(["-sSf", "-m60", "-d", &format!("message={after}"), &url]).output().unwrap();
        assert!(posted.status.success(), "{}", text(&posted));
        rows.push_str(&format!("{after}\n"));
    };
    deploy();
    check("the deploy");
    assert!(deploy().contains("up to date"));

    let db = cluster.wait_ready("guestbook/db", 1).remove(0);
    let socket = cluster.host(db["node"].as_str().unwrap()).docker_host;
    let killed = stack_testenv::command("docker")
        .args(["--host", &socket, "kill", db["id"].as_str().unwrap()])
        .output()
        .unwrap();
    assert!(killed.status.success(), "{}", text(&killed));
    check("a kill");

    cluster.stack_ok(&["restart", "guestbook/db"]);
    check("a restart");

    let _ = cluster.file("guestbook/static/index.html", "new page");
    let _ = cluster.file("guestbook/data/notes.txt", "a file of the laptop");
    deploy();
    check("a redeploy");
    assert_eq!(get((address, 8080), "/").unwrap(), "new page");
    crate::ingress::trust_internal_ca(&cluster);
    assert_eq!(crate::ingress::curl(&cluster, "node3", &["https://guestbook.test/"]), "new page");
    let volumes = cluster.json(&["volume", "ls"]);
    let names: Vec<_> = volumes.as_array().unwrap().iter().map(|volume| &volume["name"]).collect();
    assert_eq!(names, ["guestbook_data"], "only the database is bound to a host");
    cluster.down();
}

#[test]
fn releases_fail_only_requests_to_a_lost_host_or_a_bad_canary() {
    let archive = crate::databases::debian();
    let cluster = failover_cluster(3, 1, &[]);
    cluster.stack_ok(&["image", "import", archive.to_str().unwrap(), "debian:test"]);
    cluster.stack_ok(&["build", IMAGES]);
    assert!(Command::new("cp").args(["-r", EXAMPLE]).arg(cluster.scratch()).status().unwrap().success());
    let _ = cluster.file("guestbook/.env", "DATABASE_PASSWORD=secret\n");
    let deploy = |version: &str| {
        let is_canary = version == "canary";
        // Python's file server accepts connections, and has no `/entries`.
        let command = if is_canary { "[python, -m, http.server, '8000']" } else { "[python, app.py]" };
        let text = format!(
            r#"services:
  proxy: {{deploy: {{placement: {{constraints: [node.role == controller]}}}}}}
  db: {{deploy: {{placement: {{constraints: [node.role == controller]}}}}}}
  web:
    command: {command}
    environment: {{V: "{version}"}}
    pre_stop: [{{command: [sleep, "2"]}}]
    pre_start: [{{command: [sh, -c, "[ $$V != failing ]"]}}]
    x-stack-canary: {}
    deploy: {{placement: {{constraints: [node.role == worker]}}, update_config: {{order: start-first, monitor: 1s}}}}
"#,
            u8::from(is_canary)
        );
        ["deploy", "guestbook/compose.yaml", &cluster.file("guestbook/release.yaml", &text)].map(str::to_owned).to_vec()
    };
    Application { cluster: &cluster, stack: "guestbook", path: "/entries", deploy: &deploy }.check();
    cluster.down();
}
