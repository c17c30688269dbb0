//! Usage and events outlive containers and daemons.

use std::time::Duration;

use stack_api::usage_history::{UsageHistoryQuery, UsageHistoryView};
use stack_api::{Client, routes};
use stack_testenv::namespaced::{NamespacedCluster, text};

use super::restart_daemon;
use crate::{failover_cluster, ingress};

const SHOP: &str = r#"name: shop
services:
  web:
    image: busybox:test
    init: true
    command: [sh, -c, "echo hello > /www/index.html; httpd -p 8080 -h /www; while :; do :; done"]
    x-stack-ingress: [{host: shop.test, port: 8080, tls: none}]
    deploy: {resources: {limits: {cpus: "0.05"}}}
"#;

fn history(cluster: &NamespacedCluster, token: &str, seconds: u32) -> UsageHistoryView {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let query = UsageHistoryQuery { seconds: Some(seconds), ..UsageHistoryQuery::default() };
    cluster.wait("the usage of all hosts", || {
        let client = Client::with_token(&token.parse().unwrap()).unwrap();
        let call = client.call(routes::USAGE_HISTORY, &[], Some(&query), None::<&()>, Duration::from_secs(30));
        let view: UsageHistoryView = runtime.block_on(call).map_err(|error| error.to_string())?;
        if view.missing.is_empty() { Ok(view) } else { Err(format!("{view:?}")) }
    })
}

#[test]
fn usage_outlives_its_service_and_the_daemon() {
    let cluster = failover_cluster(2, 1, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", SHOP)]);
    let token = |name: &str| cluster.stack_ok(&["token", "create", name, "--role", "viewer", "--stack", name]);
    let (own, other) = (token("shop"), token("blog"));
    cluster.wait("CPU, memory and requests", || {
        assert_eq!(ingress::curl(&cluster, "node2", &["http://shop.test/"]), "hello");
        let view = history(&cluster, &own, 3600);
        let usage = view.services.first().map(|service| service.usage);
        usage.filter(|usage| usage.requests > 0.0 && usage.cpu > 0.0 && usage.memory_bytes > 0.0).ok_or(view)
    });
    cluster.stack_ok(&["rm", "shop"]);
    for host in ["node1", "node2"] {
        restart_daemon(&cluster, host);
    }
    for (seconds, step) in [(86_400, 60), (30 * 86_400, 1800)] {
        // A viewer's history is that of the stacks that exist.
        let admin = cluster.wait("a token", || {
            let output = cluster.stack(&["token", "create", &format!("all{step}"), "--role", "viewer"]);
            String::from_utf8(output.stdout.clone()).ok().filter(|_| output.status.success()).ok_or(text(&output))
        });
        let view = history(&cluster, &admin, seconds);
        let usage = view.services[0].usage;
        assert_eq!((view.step_seconds, view.services[0].service.to_string()), (step, "shop/web".to_owned()));
        assert!(!view.points.is_empty() && usage.requests > 0.0 && usage.errors == 0.0, "{view:?}");
        assert!((0.0001..0.1).contains(&usage.cpu) && usage.cpu <= usage.cpu_peak * 1.5, "{view:?}");
    }
    assert_eq!(history(&cluster, &other, 3600).points, []);
    cluster.down();
}

#[test]
fn events_survive_restarts_and_a_controller_gets_those_of_its_downtime() {
    let cluster = failover_cluster(3, 3, &[]);
    let socket = cluster.host("node3").stackd_socket.display().to_string();
    let wait_for_events = || {
        cluster.wait("each event once", || {
            let events = text(&cluster.stack(&["--socket", &socket, "events"]));
            let counts = ["secret before created", "secret during created", "secret during removed"]
                .map(|line| events.matches(line).count());
            if counts == [1; 3] { Ok(()) } else { Err(events) }
        });
    };
    let file = cluster.file("content", "x");
    cluster.stack_ok(&["secret", "create", "before", &file]);
    cluster.dev(&["kill", "node3"]);
    cluster.wait("a quorum", || {
        Some(cluster.stack(&["secret", "create", "during", &file])).filter(|output| output.status.success()).ok_or(())
    });
    cluster.stack_ok(&["secret", "rm", "during"]);
    cluster.dev(&["restart", "node3"]);
    wait_for_events();
    // Without its peers, it has only its own files.
    for host in ["node1", "node2"] {
        cluster.dev(&["kill", host]);
    }
    restart_daemon(&cluster, "node3");
    wait_for_events();
    cluster.down();
}
