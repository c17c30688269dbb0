//! `stack status` for a host whose proxy does not work, while those of the others do.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use stack_testenv::namespaced::{NamespacedCluster, text};

use super::{curl, deploy, deploy_ok, proxy_pid, shop};
use crate::cluster;
use crate::container::enter;
use crate::networks::on_host;

fn site(version: &str) -> String {
    shop(
        version,
        "{placement: {constraints: [node.hostname == node1]}}",
        &["{host: shop.test, port: 8080, tls: none}"],
        "",
    )
}

fn wait_for_status(cluster: &NamespacedCluster, expected: &[&str]) {
    cluster.wait("the status", || {
        let status = cluster.stack_ok(&["status"]);
        expected.iter().all(|part| status.contains(part)).then_some(()).ok_or(status)
    });
}

#[test]
fn an_output_firewall_that_blocks_the_proxy_is_named_with_its_remedy() {
    let cluster = crate::unencrypted(cluster(2, 1, &[]));
    deploy_ok(&cluster, &site("one"));
    let nft = |rules: &str| on_host(&cluster, "node2", &["nft", rules]).unwrap();
    let wall = "table inet wall { chain out { type filter hook output priority 0; meta skuid 0 accept; oifname \"stack*\" drop; }; }";
    nft(wall);
    wait_for_status(&cluster, &["critical: the proxy on node2 does not work", "the output firewall"]);
    cluster.dev(&["restart", "node2", "--daemon"]);
    let output = deploy_ok(&cluster, &site("two"));
    assert!(output.contains("the proxy on node2: the output firewall"), "{output}");
    assert!(cluster.stack_ok(&["status"]).contains("the proxy on node2"));
    on_host(&cluster, "node1", &["nft", wall]).unwrap();
    let (code, output) = deploy(&cluster, &site("two"));
    assert!(code == 4 && output.contains("the proxy on node1: the output firewall"), "{output}");
    on_host(&cluster, "node1", &["nft", "delete table inet wall"]).unwrap();
    nft("flush chain inet wall out; add rule inet wall out oifname \"stack*\" reject with tcp reset");
    let doctor = cluster.stack(&["doctor"]);
    assert!(!doctor.status.success() && text(&doctor).contains("the output firewall"), "{}", text(&doctor));
    nft(
        "insert rule inet wall out oifname \"stack*\" accept; add rule inet wall out meta skuid 65534 udp dport 4792 drop",
    );
    let blocked_tunnel = || text(&cluster.stack(&["doctor"]));
    cluster.wait("the tunnel to be named", || blocked_tunnel().contains("udp dport 4792").then_some(()).ok_or(()));
    nft("insert rule inet wall out udp dport 4792-4795 accept");
    wait_for_status(&cluster, &["no problems"]);
    assert_eq!(curl(&cluster, "node2", &["http://shop.test/"]), "two");
    cluster.down();
}

#[test]
fn a_proxy_that_has_lost_its_port_is_a_problem() {
    let cluster = cluster(2, 1, &[]);
    deploy_ok(&cluster, &site("one"));
    let pid = |number: i64| Pid::from_raw(number.try_into().unwrap());
    let (daemon, proxy) = (cluster.host("node2").pid.unwrap().into(), proxy_pid(&cluster, "node2").as_i64().unwrap());
    kill(pid(daemon), Signal::SIGSTOP).unwrap();
    kill(pid(proxy), Signal::SIGKILL).unwrap();
    let bind = move || {
        enter(daemon);
        std::net::TcpListener::bind("0.0.0.0:80")
    };
    let other = cluster.wait("the free port", || std::thread::spawn(bind).join().unwrap());
    kill(pid(daemon), Signal::SIGCONT).unwrap();
    wait_for_status(&cluster, &["critical: the proxy on node2 does not work", "80"]);
    drop(other);
    wait_for_status(&cluster, &["no problems"]);
    cluster.down();
}
