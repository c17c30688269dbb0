//! The rotation of the CA.

use stack_testenv::namespaced::{NamespacedCluster, text};

use super::{Bearer, admin, eventually, idle, leader, list, task_ids, under_load};
use crate::{cluster, failover_cluster, identities};

fn wait_until_all_have_the_current_ca(cluster: &NamespacedCluster) {
    cluster.wait("the end of the rotation", || {
        let ca: serde_json::Value =
            serde_json::from_str(&eventually(cluster, "cluster ca --format json")).expect("JSON");
        let is_done =
            ca["is_rotating"] == false && ["pending_nodes", "down_nodes"].iter().all(|key| ca[key][0].is_null());
        if is_done && list(cluster, "node ls").iter().all(|node| node["readiness"] == "ready") {
            Ok(())
        } else {
            Err(ca)
        }
    });
}

#[test]
fn a_rotation_survives_kills_at_each_step_and_restarts_no_task() {
    stack_testenv::require(&["docker"]);
    let cluster = cluster(4, 3, &["--set", "node_timeout=120s"]);
    let _ = cluster.file("password", "open-sesame");
    let file = cluster.file(
        "shop.yml",
        &idle("shop", "    scale: 4\n    secrets: [password]\nsecrets: {password: {file: password}}\n"),
    );
    admin(&cluster, &format!("deploy {file}"));
    let (tasks, ci) = (task_ids(&cluster, "shop/app", 4), Bearer::create(&cluster, "ci --role viewer"));
    let first = admin(&cluster, "cluster ca");
    let (old_token, old_key) =
        (admin(&cluster, "cluster token --quiet"), identities::identity(&cluster, "node4").1.key);

    under_load(&cluster, || {
        let kill_leader = || {
            let leader = leader(&cluster);
            cluster.dev(&["kill", &leader, "--daemon"]);
            cluster.dev(&["restart", &leader, "--daemon"]);
        };
        // The worker's daemon is off, so the rotation stays between its two log entries.
        cluster.dev(&["kill", "node4", "--daemon"]);
        admin(&cluster, "cluster rotate-ca --detach");
        kill_leader();
        cluster.wait("only the worker is pending", || {
            let ca = eventually(&cluster, "cluster ca --format json");
            let ca: serde_json::Value = serde_json::from_str(&ca).expect("JSON");
            assert_eq!(ca["is_rotating"], true, "{ca}\n{}", cluster.logs());
            if ca["pending_nodes"] == serde_json::json!(["node4"]) { Ok(()) } else { Err(ca) }
        });
        kill_leader();
        cluster.dev(&["restart", "node4", "--daemon"]);
        kill_leader();
        wait_until_all_have_the_current_ca(&cluster);
        kill_leader();
        wait_until_all_have_the_current_ca(&cluster);
    });
    let second = admin(&cluster, "cluster ca");
    assert_ne!(first, second);
    assert_ne!(admin(&cluster, "cluster token --quiet"), old_token);
    assert_ne!(identities::identity(&cluster, "node4").1.key, old_key, "{}", cluster.logs());

    let mut docker = std::process::Command::new("docker");
    let output = docker
        .args(["--host", &cluster.host("node1").docker_host, "swarm", "ca", "--rotate"])
        .output()
        .expect("docker runs");
    assert!(output.status.success(), "{}", text(&output));
    wait_until_all_have_the_current_ca(&cluster);
    assert_ne!(admin(&cluster, "cluster ca"), second);

    // The ids of secrets are independent of the CA, so the same file changes nothing.
    admin(&cluster, &format!("deploy {file}"));
    assert_eq!(task_ids(&cluster, "shop/app", 4), tasks);
    ci.ok("logs shop/app");
    cluster.down();
}

#[test]
fn hosts_that_were_off_during_two_rotations_return_by_themselves() {
    let cluster = failover_cluster(4, 3, &[]);
    for host in ["node3", "node4"] {
        cluster.dev(&["kill", host]);
    }
    eventually(&cluster, "cluster rotate-ca");
    eventually(&cluster, "cluster rotate-ca");
    for host in ["node3", "node4"] {
        cluster.dev(&["restart", host]);
    }
    wait_until_all_have_the_current_ca(&cluster);
    // The controller that returned is needed for the quorum.
    cluster.dev(&["kill", "node1"]);
    eventually(&cluster, "token create later --role viewer");
    cluster.down();
}
