//! Hosts that leave a cluster and form another one.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;

use stack_testenv::namespaced::{self, TIMEOUT};

use super::{Docker, ask, get, with_shop};

#[test]
fn a_swarm_is_reset_with_other_ports_and_pools_while_clients_stay_connected() {
    let cluster = with_shop(2, 1);
    let [manager, worker] = ["node1", "node2"].map(|host| Docker::on(&cluster, host));
    let address = cluster.host("node1").address;
    let mut events = UnixStream::connect(&manager.socket).unwrap();
    events.set_read_timeout(Some(TIMEOUT)).unwrap();
    events.write_all(b"GET /events HTTP/1.0\r\n\r\n").unwrap();
    assert_eq!(manager.ok("service ls -q").lines().count(), 2);
    cluster.wait("the published port", || namespaced::get((address, 8080), "/"));

    assert_eq!(ask(&manager.socket, "POST", "/swarm/leave", None).0, 503);
    for host in [&worker, &manager] {
        host.ok("swarm leave --force");
        assert_eq!(get(&host.socket, "/info")["Swarm"]["LocalNodeState"], "inactive");
        assert_eq!(host.ok("ps -aq"), "");
        let secrets = std::fs::read_dir(std::path::Path::new(&host.socket).with_file_name("files"));
        assert_eq!(secrets.into_iter().flatten().count(), 0);
    }

    manager.refuses("swarm init --listen-addr 127.0.0.1", "listen only on 127.0.0.1");
    manager.refuses("swarm init --default-addr-pool 10.33.0.0/25", "subnet size 24");
    let made = manager.ok(
        "swarm init --listen-addr 0.0.0.0:12377 --default-addr-pool 10.33.0.0/16 --default-addr-pool-mask-length 26",
    );
    let join = made.lines().find_map(|line| line.trim().strip_prefix("docker ")).unwrap();
    assert!(join.ends_with(&format!("{address}:12377")), "{join}");
    worker.ok(&format!("{join} --listen-addr 0.0.0.0:12378"));
    assert_eq!(manager.ok("service ls -q"), "");
    manager.ok("network create -d overlay --attachable second");
    manager.ok("service create -q --no-resolve-image --init --update-monitor 100ms --name again --network second \
         --constraint node.role==worker busybox:test sh -c 'echo hello | tee /www/index.html; exec httpd -f -h /www'");
    assert_eq!(get(&manager.socket, "/networks/second")["IPAM"]["Config"][0]["Subnet"], "10.33.0.0/26");
    manager.shows("run --rm --network second busybox:test wget -qO- again", &["hello"]);
    let is_creation = |line: String| line.contains(r#""Type":"service""#) && line.contains("again");
    assert!(BufReader::new(events).lines().map_while(Result::ok).any(is_creation));

    cluster.dev(&["kill", "node2"]);
    cluster.dev(&["restart", "node2"]);
    let stored = (cluster.host("node2").address, 12378);
    cluster.wait("the stored listen address", || std::net::TcpStream::connect(stored));
    cluster.down();
}
