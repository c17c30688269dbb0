//! Updates under adverse conditions: an unresponsive registry, a failing version, data on one host, and an absurd
//! replica count.

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};
use stack_testenv::registry::Registry;

use crate::failures::gateway;
use crate::forwarder::Forwarder;
use crate::{cluster, failover_cluster};

fn nodes(cluster: &NamespacedCluster, service: &str) -> Vec<String> {
    let running = |task: &&Value| task["ready"] == true;
    cluster.tasks(service).iter().filter(running).filter_map(|task| Some(task["node"].as_str()?.to_owned())).collect()
}

#[test]
fn an_update_while_the_registry_is_down_runs_where_the_image_is() {
    let mut registry = Registry::start().expect("a registry");
    let forwarder = Forwarder::start(registry.address().parse().expect("an address"));
    let cluster = cluster(3, 1, &["--insecure-registry", &format!("gateway:{}", forwarder.port)]);
    let reference = format!("{}:{}/team/app:1", gateway(&cluster), forwarder.port);
    registry
        .put_image("team/app", "1", &stack_testenv::root::busybox_tar(), &serde_json::json!({}))
        .expect("it is taken");
    let file = |version: u32, replicas: u32| {
        let text = format!(
            r#"name: shop
services:
  app:
    image: {reference}
    init: true
    command: [sleep, "1000000"]
    environment: {{VERSION: "{version}"}}
    stop_grace_period: 1s
    deploy: {{replicas: {replicas}, update_config: {{monitor: 1s}}}}
"#
        );
        cluster.file(&format!("app-{version}.yml"), &text)
    };
    cluster.stack_ok(&["deploy", &file(1, 1)]);
    let home = nodes(&cluster, "shop/app");
    registry.stop();
    cluster.stack_ok(&["deploy", &file(2, 1)]);
    assert_eq!(nodes(&cluster, "shop/app"), home, "the only host that has the image");
    // An extra replica runs on another host, which gets the image from the first.
    cluster.stack_ok(&["scale", "shop/app=2"]);
    let both = nodes(&cluster, "shop/app");
    assert!(both.len() == 2 && both[0] != both[1], "{both:?}");
    cluster.down();
}

#[test]
fn update_keeps_data_and_replicas_and_a_typo_crashes_no_controller() {
    let cluster = failover_cluster(3, 3, &[]);
    let file = |version: u32, command: &str| {
        let text = format!(
            r#"name: shop
services:
  db:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo {version} >> /data/starts; exec sleep 1000000"]
    volumes: ["rows:/data"]
    stop_grace_period: 1s
  web:
    image: busybox:test
    init: true
    command: ["sh", "-c", "{command}"]
    stop_grace_period: 1s
    deploy: {{replicas: 3, update_config: {{failure_action: rollback, monitor: 5s}}}}
volumes: {{rows: }}
"#
        );
        cluster.file(&format!("shop-{version}.yml"), &text)
    };
    cluster.stack_ok(&["deploy", &file(1, "exec sleep 1000000")]);
    let home = nodes(&cluster, "shop/db").remove(0);
    let before: Vec<String> = cluster.tasks("shop/web").iter().map(|task| task["id"].to_string()).collect();

    // A version of `web` that dies after a second reaches only one replica.
    let output = cluster.stack(&["deploy", &file(2, "sleep 1")]);
    assert_eq!(output.status.code(), Some(4), "{}", text(&output));
    cluster.wait("the rollback", || {
        let ready = nodes(&cluster, "shop/web").len();
        if ready == 3 { Ok(()) } else { Err(ready) }
    });
    let kept = cluster.tasks("shop/web").iter().filter(|task| before.contains(&task["id"].to_string())).count();
    assert!(kept >= 2, "{kept} of 3 replicas were never touched");

    // `db` was replaced on the host that has its data.
    assert_eq!(nodes(&cluster, "shop/db"), [home.as_str()]);
    let rows = cluster.host_directory(&home).join("state/volumes/shop_rows/_data/starts");
    assert_eq!(std::fs::read_to_string(rows).expect("the volume"), "1\n2\n");

    // A typo is rejected with the limit in the message, and has no other effect.
    let output = cluster.stack(&["scale", "shop/web=4294967295"]);
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("10000"), "{}", text(&output));
    assert_eq!(nodes(&cluster, "shop/web").len(), 3);

    // Its host loses power. The task waits for its data and reports that, until the data is abandoned.
    let mut volumes = cluster.json(&["volume", "ls"]);
    let size = volumes[0].as_object_mut().and_then(|volume| volume.remove("size_bytes"));
    assert!(size.is_some_and(|size| size.as_u64() > Some(0)), "{volumes}");
    let expected = serde_json::json!([{
        "name": "shop_rows", "nodes": [home], "state": "current", "copies": [{"node": home, "state": "current"}],
        "services": ["shop/db"], "bound": {home.as_str(): ["shop/db"]}, "only_on": [home]
    }]);
    assert_eq!(volumes, expected);
    let drained = text(&cluster.stack(&["node", "drain", &home]));
    assert!(drained.contains("shop/db stays on the node: its volume shop_rows exists only there"), "{drained}");
    cluster.stack_ok(&["node", "activate", &home]);
    assert_eq!(nodes(&cluster, "shop/db"), [home.as_str()]);
    let rejected = cluster.stack(&["volume", "forget", "shop_rows"]);
    assert!(text(&rejected).contains("in use by `shop/db`"), "{}", text(&rejected));
    cluster.dev(&["kill", &home]);
    cluster.wait("the reason", || {
        let reported = cluster.stack_ok(&["ps", "shop"]);
        let is_told = reported.contains(&format!("volume `shop_rows` is on {home}, which has been down"));
        if is_told { Ok(()) } else { Err(reported) }
    });
    assert_eq!(nodes(&cluster, "shop/db"), [""; 0]);
    cluster.stack_ok(&["volume", "forget", "shop_rows"]);
    let elsewhere = cluster.wait("the task elsewhere", || {
        let found = nodes(&cluster, "shop/db");
        if found.len() == 1 && found[0] != home { Ok(found[0].clone()) } else { Err(found) }
    });
    let rows = cluster.host_directory(&elsewhere).join("state/volumes/shop_rows/_data/starts");
    assert_eq!(std::fs::read_to_string(rows).expect("the volume"), "2\n");
    cluster.down();
}
