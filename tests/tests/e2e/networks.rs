//! Overlay networks: DNS, VIPs, published ports, and updates without lost requests.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, get, text};

use crate::container::{addresses, asked, inside, within};
use crate::{cluster, failover_cluster};

/// `web` on `front`, `hidden` on `back`, and a client of `front` on every host.
fn file(replicas: u32, greeting: &str, order: &str) -> String {
    format!(
        r#"name: net
services:
  web:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo \"$$GREETING $$NODE\" > /www/index.html; exec httpd -f -p 8080 -h /www"]
    environment:
      GREETING: "{greeting}"
      NODE: "{{{{.Node.Hostname}}}}"
    networks: {{front: {{aliases: [shop-front]}}}}
    ports: ["8080:8080"]
    stop_grace_period: 10s
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8080/"]
      interval: 1s
      timeout: 20s
      start_period: 60s
      start_interval: 200ms
    deploy:
      replicas: {replicas}
      update_config: {{order: {order}, parallelism: 1, monitor: 500ms}}
  hidden:
    image: busybox:test
    init: true
    command: ["httpd", "-f", "-p", "8080", "-h", "/"]
    stop_grace_period: 1s
    networks: [back]
  client:
    image: busybox:test
    init: true
    command: ["sleep", "100000"]
    stop_grace_period: 1s
    networks: [front]
    deploy: {{mode: global}}
networks:
  front: {{enable_ipv6: true}}
  back: {{}}
"#
    )
}

#[test]
fn services_reach_each_other_on_every_host_but_not_across_networks() {
    let cluster = cluster(3, 3, &[]);
    let path = cluster.file("net.yml", &file(3, "one", "stop-first"));
    cluster.stack_ok(&["deploy", &path]);
    let web = cluster.wait_ready("net/web", 3);
    let clients = cluster.wait_ready("net/client", 3);
    let hidden = cluster.wait_ready("net/hidden", 1);
    assert_eq!(web.iter().map(|task| task["node"].to_string()).collect::<BTreeSet<_>>().len(), 3);

    let mut virtual_addresses = BTreeSet::new();
    for client in &clients {
        // One address per family for the service name, the stack-qualified name and the alias.
        for name in ["web", "web.net", "shop-front", "WEB"] {
            let found = cluster.wait("a name", || match addresses(client, name) {
                Ok(found) if found.len() == 2 => Ok(found),
                other => Err(format!("{name}: {other:?}")),
            });
            virtual_addresses.insert(found);
        }
        let tasks = cluster.wait("the tasks", || match addresses(client, "tasks.web") {
            Ok(found) if found.len() == 6 => Ok(found),
            other => Err(format!("{other:?}")),
        });
        assert!(tasks.is_disjoint(virtual_addresses.first().expect("the address")));
        // The name reaches every task on any host, over both address families.
        for address in virtual_addresses.first().expect("the address") {
            let mut hosts = BTreeSet::new();
            cluster.wait("every task to answer", || {
                let response = asked(client, SocketAddr::new(*address, 8080));
                let response = response.map_err(|error| format!("{address}: {error}"))?;
                hosts.insert(response);
                if hosts.len() == 3 { Ok(()) } else { Err(format!("{hosts:?}")) }
            });
        }
        let response = inside(client, &["/bin/busybox", "wget", "-q", "-O", "-", "http://web:8080/"]);
        assert!(response.as_ref().is_ok_and(|response| response.starts_with("one node")), "{response:?}");
        // A service on another network is neither resolvable nor reachable.
        assert!(addresses(client, "hidden").is_err(), "{:?}", addresses(client, "hidden"));
        let hidden_address = addresses(&hidden[0], "tasks.hidden").expect("its own name");
        let hidden_address = *hidden_address.first().expect("an address");
        // Something outside may respond on that address, but it must not be the service.
        let reached = std::thread::scope(|scope| {
            let ask = move || get(SocketAddr::new(hidden_address, 8080), "/etc/hostname").is_ok();
            scope.spawn(move || within(client, ask)).join().expect("no panic")
        });
        assert!(!reached, "a client of `front` reaches {hidden_address} on `back`");
    }
    assert_eq!(virtual_addresses.len(), 1, "{virtual_addresses:?}");

    // With one replica every host still publishes its port.
    cluster.stack_ok(&["scale", "net/web=1"]);
    let left = cluster.wait_ready("net/web", 1);
    let node = left[0]["node"].as_str().expect("a node").to_owned();
    for host in cluster.hosts() {
        let response = cluster.wait("an answer", || get((host.address, 8080), "/"));
        assert_eq!(response.trim(), format!("one {node}"));
    }
    // With zero replicas the name still resolves, and connections are refused immediately.
    cluster.stack_ok(&["scale", "net/web=0"]);
    cluster.wait_ready("net/web", 0);
    let address = virtual_addresses.first().expect("the address").first().copied().expect("IPv4");
    cluster.wait("a refusal", || {
        let error = asked(&clients[0], SocketAddr::new(address, 8080)).expect_err("nobody serves");
        if error.kind() == std::io::ErrorKind::ConnectionRefused { Ok(()) } else { Err(error.to_string()) }
    });
    cluster.stack_ok(&["rm", "net"]);
    assert_eq!(cluster.json(&["network", "ls"]).as_array().map(Vec::len), Some(0));
    cluster.down();
}

#[test]
fn two_stacks_share_a_manually_created_network() {
    let cluster = cluster(2, 1, &[]);
    let stack = |name: &str, service: &str, command: &str| {
        format!(
            r#"name: {name}
services:
  {service}: {{image: "busybox:test", init: true, command: [{command}], networks: [shared], stop_grace_period: 1s}}
networks:
  shared: {{external: true}}
"#
        )
    };
    let server = cluster.file("server.yml", &stack("one", "server", r#"httpd, "-f", "-p", "8080", "-h", /www"#));
    let client = cluster.file("client.yml", &stack("two", "client", r#"sleep, "100000""#));
    let rejected = cluster.stack(&["deploy", &server]);
    assert!(!rejected.status.success());
    assert!(text(&rejected).contains("stack network create"), "{}", text(&rejected));

    cluster.stack_ok(&["network", "create", "shared", "--subnet", "192.168.77.0/24", "--label", "team=web"]);
    cluster.stack_ok(&["deploy", &server]);
    cluster.stack_ok(&["deploy", &client]);
    cluster.wait_ready("one/server", 1);
    let client = cluster.wait_ready("two/client", 1);
    let found = cluster.wait("the name", || match addresses(&client[0], "server.one") {
        Ok(found) if found.len() == 1 => Ok(found),
        other => Err(format!("{other:?}")),
    });
    let network = cluster.stack_ok(&["network", "inspect", "shared"]);
    let network: Value = serde_json::from_str(&network).expect("JSON");
    assert_eq!(network["subnets"], serde_json::json!(["192.168.77.0/24"]));
    assert_eq!(network["labels"]["team"], "web");
    assert_eq!(network["tasks"].as_array().map(Vec::len), Some(2), "{network:#}");
    let virtual_address = found.first().expect("an address").to_string();
    let services = network["services"].as_array().expect("services");
    assert!(services.iter().any(|service| service["addresses"][0] == virtual_address.as_str()), "{network:#}");

    let rejected = cluster.stack(&["network", "rm", "shared"]);
    assert!(!rejected.status.success(), "{}", text(&rejected));
    cluster.stack_ok(&["rm", "one"]);
    cluster.stack_ok(&["rm", "two"]);
    cluster.stack_ok(&["network", "rm", "shared"]);
    assert_eq!(cluster.stack(&["network", "inspect", "shared"]).status.code(), Some(6));
    cluster.down();
}

/// The conntrack entries for an address in the calling thread's network namespace that were not closed cleanly.
fn tracked(address: SocketAddr) -> String {
    let (host, port) = (format!("dst={} ", address.ip()), format!("dport={} ", address.port()));
    let connections = std::fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap_or_default();
    let open = connections.lines().filter(|line| line.contains(&host) && line.contains(&port));
    let open: Vec<&str> = open.filter(|line| !line.contains("TIME_WAIT") && !line.contains(" CLOSE ")).collect();
    open.join("; ")
}

/// Sends requests until stopped, and records the failures.
fn ask(stop: &AtomicBool, failed: &Mutex<Vec<String>>, asked: &AtomicUsize, who: &str, address: SocketAddr) {
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        if let Err(error) = get(address, "/") {
            let took = began.elapsed();
            let tracked = tracked(address);
            let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let failure = format!("{who} at {address}, at {at:.3?} of Unix time, for {took:.3?}: {error}; {tracked}");
            failed.lock().expect("no panic").push(failure);
        }
        asked.fetch_add(1, Ordering::Relaxed);
        // The hosts share the CPUs with their clients.
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn update_under_load(cluster: &NamespacedCluster, change: &[&str]) {
    let clients = cluster.wait_ready("net/client", 3);
    under_load(cluster, &clients, || {
        let output = cluster.stack(change);
        assert!(output.status.success(), "{}\n{}", text(&output), cluster.logs());
    });
}

/// While `change` runs, the clients continuously request the service's VIP, and an external client requests every
/// host's published port. No request may fail.
fn under_load(cluster: &NamespacedCluster, clients: &[Value], change: impl FnOnce()) {
    let address = *addresses(&clients[0], "web").expect("a name").first().expect("IPv4");
    let hosts = cluster.hosts();
    let (stop, asked, failed) = (AtomicBool::new(false), AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        let (stop, asked, failed) = (&stop, &asked, &failed);
        for client in clients {
            let who = format!("the client on {}", client["node"]);
            scope.spawn(move || within(client, || ask(stop, failed, asked, &who, SocketAddr::new(address, 8080))));
        }
        for host in &hosts {
            scope.spawn(move || ask(stop, failed, asked, "from outside", SocketAddr::new(host.address.into(), 8080)));
        }
        let before = asked.load(Ordering::Relaxed);
        let changed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(change));
        stop.store(true, Ordering::Relaxed);
        if let Err(panic) = changed {
            std::panic::resume_unwind(panic);
        }
        assert!(asked.load(Ordering::Relaxed) > before, "nobody asked anything");
    });
    let failed = failed.into_inner().expect("no panic");
    assert!(
        failed.is_empty(),
        "{} of {} requests failed: {:#?}\n{}",
        failed.len(),
        asked.into_inner(),
        &failed[..failed.len().min(20)],
        cluster.logs()
    );
}

#[test]
fn no_request_fails_while_a_host_is_drained_and_reactivated() {
    let cluster = cluster(3, 3, &[]);
    let path = cluster.file("net.yml", &file(6, "one", "stop-first"));
    cluster.stack_ok(&["deploy", &path]);
    cluster.wait_ready("net/web", 6);
    // Only the clients that are not on the drained host.
    let clients: Vec<Value> =
        cluster.wait_ready("net/client", 3).into_iter().filter(|client| client["node"] != "node2").collect();
    let on_node2 = || cluster.tasks("net/web").iter().filter(|task| task["node"] == "node2").count();
    assert!(on_node2() > 0);
    under_load(&cluster, &clients, || {
        cluster.stack_ok(&["node", "drain", "node2"]);
        cluster.wait("all six elsewhere", || {
            let ready = cluster.tasks("net/web").iter().filter(|task| task["ready"] == true).count();
            let left = on_node2();
            if ready == 6 && left == 0 { Ok(()) } else { Err((ready, left)) }
        });
        cluster.stack_ok(&["node", "activate", "node2"]);
        // The host serves tasks again.
        let path = cluster.file("two.yml", &file(9, "one", "stop-first"));
        cluster.stack_ok(&["deploy", &path]);
        cluster.wait("tasks on the host", || if on_node2() > 0 { Ok(()) } else { Err("none") });
    });
    cluster.down();
}

#[test]
fn no_request_fails_while_a_service_is_replaced_or_scaled() {
    let cluster = cluster(3, 3, &[]);
    let path = cluster.file("net.yml", &file(6, "one", "stop-first"));
    cluster.stack_ok(&["deploy", &path]);
    cluster.wait_ready("net/web", 6);
    let path = cluster.file("two.yml", &file(6, "two", "stop-first"));
    update_under_load(&cluster, &["deploy", &path]);
    let path = cluster.file("three.yml", &file(6, "three", "start-first"));
    update_under_load(&cluster, &["deploy", &path]);
    update_under_load(&cluster, &["scale", "net/web=2"]);
    cluster.down();
}

#[test]
fn no_request_fails_on_a_host_that_learns_late_of_a_scaling() {
    let cluster = cluster(2, 1, &[]);
    let on_node1 = file(2, "one", "stop-first")
        .replace("replicas: 2", "replicas: 2\n      placement: {constraints: [node.hostname==node1]}");
    cluster.stack_ok(&["deploy", &cluster.file("net.yml", &on_node1)]);
    let clients = cluster.wait_ready("net/client", 2);
    let daemon = Pid::from_raw(cluster.host("node2").pid.expect("a daemon"));
    under_load(&cluster, &clients, || {
        kill(daemon, Signal::SIGSTOP).expect("stopped");
        cluster.stack_ok(&["scale", "net/web=1", "--detach"]);
        // The fault itself: longer than a host may hold back its acknowledgement.
        std::thread::sleep(Duration::from_secs(13));
        kill(daemon, Signal::SIGCONT).expect("continued");
        cluster.wait_ready("net/web", 1);
    });
    cluster.down();
}

/// Queries the container's DNS server for a name's IPv4 addresses. Like a resolver, it retries lost packets but treats
/// a refusal as final. Call it in the container's network namespace.
fn ask_name(name: &str) -> Result<Vec<Ipv4Addr>, String> {
    // RFC 1035: an id, recursion desired, one question.
    let mut query = vec![0x5a, 0xa5, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).map_err(|error| error.to_string())?);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let failed = |error: std::io::Error| error.to_string();
    let socket = UdpSocket::bind("0.0.0.0:0").map_err(failed)?;
    socket.connect("127.0.0.11:53").map_err(failed)?;
    socket.set_read_timeout(Some(Duration::from_secs(1))).map_err(failed)?;
    let mut response = [0; 512];
    for _ in 0..60 {
        socket.send(&query).map_err(failed)?;
        match socket.recv(&mut response) {
            Ok(length) if response[3] & 0x0f == 0 => {
                // Each of our answer records is a name pointer, type, class, TTL, a length of 4 and the address.
                let records = response.get(query.len()..length).unwrap_or_default().as_chunks::<16>().0.iter();
                let found =
                    records.take(usize::from(response[7])).map(|one| Ipv4Addr::new(one[12], one[13], one[14], one[15]));
                return Ok(found.collect());
            }
            Ok(_) => return Err(format!("the answer has the code {}", response[3] & 0x0f)),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(failed(error)),
        }
    }
    Err("no answer".to_owned())
}

#[test]
fn stackd_restart_does_not_disrupt_traffic() {
    let cluster = failover_cluster(2, 1, &["--set", "slow_node_timeout=0s"]);
    let path = cluster.file("net.yml", &file(2, "one", "stop-first"));
    cluster.stack_ok(&["deploy", &path]);
    cluster.wait_ready("net/web", 2);
    let clients = cluster.wait_ready("net/client", 2);
    let address = within_thread(&clients[0], || ask_name("web")).expect("a name")[0];
    let hosts = cluster.hosts();
    let (stop, asked, failed) = (AtomicBool::new(false), AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        let (stop, asked, failed) = (&stop, &asked, &failed);
        for client in &clients {
            let who = format!("the client on {}", client["node"]);
            let service = SocketAddr::new(address.into(), 8080);
            scope.spawn(move || within(client, || ask(stop, failed, asked, &who, service)));
            scope.spawn(move || {
                within(client, || {
                    while !stop.load(Ordering::Relaxed) {
                        match ask_name("web") {
                            Ok(found) if found == [address] => {}
                            other => failed.lock().expect("no panic").push(format!("{}: {other:?}", client["node"])),
                        }
                        asked.fetch_add(1, Ordering::Relaxed);
                    }
                });
            });
        }
        for host in &hosts {
            scope.spawn(move || ask(stop, failed, asked, "from outside", SocketAddr::new(host.address.into(), 8080)));
        }
        for (name, until_replaced) in [("node1", false), ("node2", false), ("node2", true)] {
            cluster.dev(&["kill", name, "--daemon"]);
            if until_replaced {
                // The returning host stops a task that its own load balancer still uses.
                cluster.wait("both replicas on node1", || {
                    let tasks = cluster.tasks("net/web");
                    let ready = tasks.iter().filter(|task| task["node"] == "node1" && task["ready"] == true).count();
                    if ready == 2 { Ok(()) } else { Err(ready) }
                });
            }
            let before = asked.load(Ordering::Relaxed);
            // DNS queries wait, but load balancing and published ports keep working without the daemon.
            cluster.wait("requests without a daemon", || {
                if asked.load(Ordering::Relaxed) > before + 20 { Ok(()) } else { Err("few were made") }
            });
            cluster.dev(&["restart", name, "--daemon"]);
            cluster.wait_ready("net/web", 2);
            let before = asked.load(Ordering::Relaxed);
            cluster.wait("requests after the restart", || {
                if asked.load(Ordering::Relaxed) > before + 200 { Ok(()) } else { Err("few were made") }
            });
        }
        stop.store(true, Ordering::Relaxed);
    });
    let failed = failed.into_inner().expect("no panic");
    assert!(
        failed.is_empty(),
        "{} of {} failed: {:#?}\n{}",
        failed.len(),
        asked.into_inner(),
        &failed[..failed.len().min(20)],
        cluster.logs()
    );
    cluster.down();
}

/// Like [`within`], for a thread that must stay in its own namespace.
fn within_thread<T: Send>(task: &Value, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(|| within(task, work)).join().expect("no panic"))
}

/// The source and destination from the PROXY protocol header that an echo server received.
fn proxied(address: SocketAddr) -> Result<(SocketAddr, SocketAddr, SocketAddr), String> {
    let failed = |error: std::io::Error| format!("{address}: {error}");
    let mut connection = TcpStream::connect_timeout(&address, Duration::from_secs(5)).map_err(failed)?;
    connection.set_read_timeout(Some(Duration::from_secs(10))).map_err(failed)?;
    connection.write_all(b"hello").map_err(failed)?;
    connection.shutdown(Shutdown::Write).map_err(failed)?;
    let mut echoed = Vec::new();
    connection.read_to_end(&mut echoed).map_err(failed)?;
    let wrong = || format!("{address} was sent {echoed:02x?}");
    let rest = echoed.strip_prefix(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c").ok_or_else(wrong)?;
    if rest.len() != 17 || !rest.ends_with(b"hello") {
        return Err(wrong());
    }
    let socket = |ip: &[u8], port: &[u8]| {
        SocketAddr::from(([ip[0], ip[1], ip[2], ip[3]], u16::from_be_bytes([port[0], port[1]])))
    };
    let own = connection.local_addr().map_err(failed)?;
    Ok((socket(&rest[..4], &rest[8..10]), socket(&rest[4..8], &rest[10..12]), own))
}

/// The client address as our server sees it.
fn who(address: SocketAddr) -> Result<IpAddr, String> {
    let failed = |error: std::io::Error| format!("{address}: {error}");
    let mut connection = TcpStream::connect_timeout(&address, Duration::from_secs(5)).map_err(failed)?;
    connection.set_read_timeout(Some(Duration::from_secs(10))).map_err(failed)?;
    connection.write_all(b"GET /cgi-bin/who HTTP/1.0\r\n\r\n").map_err(failed)?;
    let mut response = String::new();
    connection.read_to_string(&mut response).map_err(failed)?;
    let last = response.lines().last().unwrap_or_default().trim_matches(['[', ']']);
    last.parse().map(|seen: IpAddr| seen.to_canonical()).map_err(|_| format!("{address}: {response}"))
}

#[test]
fn servers_see_the_client_address() {
    let cluster = cluster(2, 1, &[]);
    let path = cluster.file(
        "who.yml",
        r#"name: who
services:
  seen:
    image: busybox:test
    init: true
    command: ["sh", "-c", "mkdir -p /www/cgi-bin; printf '#!/bin/sh\\necho Content-Type: text/plain\\necho\\necho $$REMOTE_ADDR\\n' > /www/cgi-bin/who; chmod 755 /www/cgi-bin/who; exec httpd -f -p 8080 -h /www"]
    ports: [{target: 8080, published: 8080}, {target: 8080, published: 8081, mode: host}]
    stop_grace_period: 1s
    deploy: {placement: {constraints: [node.hostname == node1]}}
  proxied:
    image: busybox:test
    init: true
    command: ["nc", "-ll", "-p", "9000", "-e", "cat"]
    ports: [{target: 9000, published: 9000, x-stack-proxy-protocol: v2}]
    stop_grace_period: 1s
    deploy: {placement: {constraints: [node.hostname == node1]}}
  many:
    image: busybox:test
    init: true
    hostname: "many-{{.Task.Slot}}"
    command: ["sh", "-c", "hostname > /www/index.html; exec httpd -f -p 8080 -h /www"]
    ports: [{target: 8080, published: 8082}]
    stop_grace_period: 1s
    deploy: {replicas: 4, x-stack-session-affinity: client-ip}
  client:
    image: busybox:test
    init: true
    command: ["sleep", "100000"]
    stop_grace_period: 1s
    deploy: {mode: global}
"#,
    );
    cluster.stack_ok(&["deploy", &path]);
    cluster.wait_ready("who/many", 4);
    let clients = cluster.wait_ready("who/client", 2);
    let [one, two] = ["node1", "node2"].map(|name| cluster.host(name).address);
    let mut octets = one.octets();
    octets[3] = 1;
    // This machine's address on the hosts' link.
    let own = Ipv4Addr::from(octets);

    // On the task's host, either mode preserves the client's address.
    for port in [8080, 8081] {
        assert_eq!(cluster.wait("an answer", || who(SocketAddr::from((one, port)))), IpAddr::from(own), "port {port}");
    }
    // Through another host without the PROXY protocol, the server sees that host. In mode `host` the port is not
    // published there.
    let seen = cluster.wait("an answer", || who(SocketAddr::from((two, 8080))));
    assert_ne!(seen, IpAddr::from(own));
    assert!(who(SocketAddr::from((two, 8081))).is_err());
    // With the PROXY protocol, the server sees the client through every host.
    for host in [one, two] {
        let (from, to, from_here) = cluster.wait("an echo", || proxied(SocketAddr::from((host, 9000))));
        assert_eq!((from, to), (from_here, SocketAddr::from((host, 9000))));
        assert_eq!(from.ip(), IpAddr::from(own));
    }
    // Through a VIP, the server sees the client's container.
    for client in &clients {
        let seen = within_thread(client, || who(SocketAddr::from((ask_name("seen")?[0], 8080)))).expect("an answer");
        let own = inside(client, &["/bin/busybox", "ip", "-o", "addr"]).expect("its addresses");
        assert!(own.contains(&format!(" {seen}/")), "{seen} is none of {own}");
    }
    // Session affinity: one client always reaches one task, from inside and outside.
    let stays = |ask: &(dyn Fn() -> Result<String, String> + Sync)| {
        (0..20).map(|_| ask()).collect::<Result<BTreeSet<String>, String>>().map(|responses| responses.len())
    };
    for client in &clients {
        let asked = within_thread(client, || {
            let address = ask_name("many")?[0];
            stays(&|| get((address, 8080), "/").map_err(|error| error.to_string()))
        });
        assert_eq!(asked, Ok(1));
    }
    assert_eq!(stays(&|| get((one, 8082), "/").map_err(|error| error.to_string())), Ok(1));
    // A per-task host name resolves to that task from every host.
    for client in &clients {
        for name in ["many-1", "many-4"] {
            let ask = || get((ask_name(name)?[0], 8080), "/").map_err(|error| error.to_string());
            assert_eq!(within_thread(client, ask).as_deref(), Ok(format!("{name}\n").as_str()));
        }
    }

    // The port is kept while a task is replaced.
    cluster.stack_ok(&["scale", "who/proxied=0"]);
    cluster.wait("a refusal", || match proxied(SocketAddr::from((two, 9000))) {
        Err(error) if error.contains("refused") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.stack_ok(&["scale", "who/proxied=1"]);
    cluster.wait("an echo", || proxied(SocketAddr::from((two, 9000))));
    cluster.down();
}

/// Runs a command in a host's network namespace.
pub fn on_host(cluster: &NamespacedCluster, host: &str, command: &[&str]) -> Result<String, String> {
    let daemon = cluster.host(host).pid.ok_or("the daemon runs")?.to_string();
    let output = Command::new("nsenter")
        .args(["--target", &daemon, "--net", "--"])
        .args(command)
        .output()
        .map_err(|error| error.to_string())?;
    if output.status.success() { Ok(String::from_utf8_lossy(&output.stdout).into_owned()) } else { Err(text(&output)) }
}

#[test]
fn dying_task_only_breaks_its_own_connections() {
    let cluster = cluster(3, 3, &[]);
    let path = cluster.file("net.yml", &file(3, "one", "stop-first"));
    cluster.stack_ok(&["deploy", &path]);
    let web = cluster.wait_ready("net/web", 3);
    let clients = cluster.wait_ready("net/client", 3);
    let address = within_thread(&clients[0], || ask_name("web")).expect("a name")[0];
    let (stop, asked) = (AtomicBool::new(false), AtomicUsize::new(0));
    let failed = Mutex::new(Vec::new());
    let (killed, settled) = std::thread::scope(|scope| {
        let (stop, asked, failed) = (&stop, &asked, &failed);
        for client in &clients {
            scope.spawn(move || {
                within(client, || {
                    while !stop.load(Ordering::Relaxed) {
                        let began = Instant::now();
                        if let Err(error) = get((address, 8080), "/") {
                            failed.lock().expect("no panic").push((began..Instant::now(), error));
                        }
                        asked.fetch_add(1, Ordering::Relaxed);
                    }
                });
            });
        }
        let some = |what: &str, count: usize| {
            let before = asked.load(Ordering::Relaxed);
            cluster.wait(what, || if asked.load(Ordering::Relaxed) > before + count { Ok(()) } else { Err("few") });
        };
        some("requests before", 100);
        let victim = i32::try_from(web[0]["pid"].as_i64().expect("a pid")).expect("a pid");
        let killed = Instant::now();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(victim), nix::sys::signal::Signal::SIGKILL).expect("killed");
        // Wait until the failure is detected and all hosts know that the task is down, or up again.
        cluster.wait("the restart", || {
            let same = cluster.tasks("net/web").into_iter().find(|task| task["id"] == web[0]["id"]);
            let same = same.ok_or("it is gone")?;
            if same["restarts"] == 1 && same["ready"] == true { Ok(()) } else { Err("not yet") }
        });
        let settled = Instant::now();
        some("requests afterwards", 300);
        stop.store(true, Ordering::Relaxed);
        (killed, settled)
    });
    let failed = failed.into_inner().expect("no panic");
    let stray: Vec<_> = failed.iter().filter(|(at, _)| at.end < killed || at.start > settled).collect();
    assert!(stray.is_empty(), "failed while nothing was wrong: {stray:#?}");
    // Neither its open connections nor those made before its host removed it may hang.
    let timeouts = [ErrorKind::TimedOut, ErrorKind::WouldBlock];
    let hung: Vec<_> = failed.iter().filter(|(_, error)| timeouts.contains(&error.kind())).collect();
    assert!(hung.is_empty(), "killed at {killed:?}, ready at {settled:?}: {hung:#?}");
    assert!(failed.len() * 5 < asked.into_inner(), "{} requests failed: {failed:#?}", failed.len());
    cluster.down();
}

#[test]
fn externally_removed_network_state_is_restored() {
    let cluster = cluster(2, 1, &[]);
    let path = cluster.file("net.yml", &file(2, "one", "stop-first"));
    cluster.stack_ok(&["deploy", &path]);
    cluster.wait_ready("net/web", 2);
    let clients = cluster.wait_ready("net/client", 2);
    let works = |what: &str| {
        for client in &clients {
            cluster.wait(what, || {
                within_thread(client, || {
                    // Reach both tasks, on whichever host, including through each host's published port.
                    let mut seen = BTreeSet::new();
                    let address = ask_name("web")?[0];
                    for _ in 0..40 {
                        seen.insert(get((address, 8080), "/").map_err(|error| error.to_string())?);
                    }
                    if seen.len() == 2 { Ok(()) } else { Err(format!("{seen:?}")) }
                })
            });
        }
        for host in cluster.hosts() {
            cluster.wait(what, || get((host.address, 8080), "/"));
        }
    };
    works("before");
    let links = on_host(&cluster, "node1", &["ip", "-o", "link", "show", "type", "bridge"]).expect("bridges");
    let bridges: Vec<&str> = links.lines().filter_map(|line| line.split(": ").nth(1)).collect();
    assert!(!bridges.is_empty(), "{links}");
    for bridge in bridges {
        on_host(&cluster, "node1", &["ip", "link", "delete", bridge]).expect("deleted");
    }
    works("without its bridges");
    let links = on_host(&cluster, "node2", &["ip", "-o", "link", "show", "type", "vxlan"]).expect("tunnels");
    for tunnel in links.lines().filter_map(|line| line.split(": ").nth(1)) {
        on_host(&cluster, "node2", &["ip", "link", "delete", tunnel]).expect("deleted");
    }
    works("without its tunnels");
    let tables = on_host(&cluster, "node2", &["nft", "list", "tables"]).expect("tables");
    assert!(tables.contains("stack-overlay"), "{tables}");
    on_host(&cluster, "node2", &["nft", "delete", "table", "inet", "stack-overlay"]).expect("deleted");
    works("without its table");
    inside_network(&clients[0], &["nft", "delete", "table", "inet", "stack-overlay"]);
    works("without a container's table");
    cluster.down();
}

/// Runs a local command in the network namespace of a task's container.
fn inside_network(task: &Value, command: &[&str]) {
    let pid = task["pid"].as_i64().expect("it runs").to_string();
    let status =
        Command::new("nsenter").args(["--target", &pid, "--net", "--"]).args(command).status().expect("it runs");
    assert!(status.success(), "{command:?}");
}

/// Replies to each UDP packet with `text` from inside a task, until the task's network is gone.
fn serve_udp(task: &Value, text: &'static str) {
    let socket = within_thread(task, || UdpSocket::bind("0.0.0.0:9000")).expect("a port of the task's own");
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, peer)) = socket.recv_from(&mut buffer) {
            if socket.send_to(text.as_bytes(), peer).is_err() {
                return;
            }
        }
    });
}

#[test]
fn long_lived_udp_client_reaches_the_current_task() {
    let cluster = cluster(2, 1, &[]);
    let file = |version: &str| {
        let text = format!(
            r#"name: datagrams
services:
  echo:
    image: busybox:test
    init: true
    command: ["sleep", "100000"]
    environment: {{VERSION: "{version}"}}
    stop_grace_period: 1s
    ports: ["18090:9000/udp"]
"#
        );
        cluster.file(&format!("{version}.yml"), &text)
    };
    let sockets: Vec<UdpSocket> = cluster
        .hosts()
        .iter()
        .map(|host| {
            let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
            socket.connect((host.address, 18090)).expect("an address");
            socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a time");
            socket
        })
        .collect();
    // They send continuously, like syslog or VoIP clients, even before the port is published and while no task is
    // serving.
    let responses = |text: &str| {
        for socket in &sockets {
            cluster.wait("an answer", || {
                let mut buffer = [0; 64];
                socket.send(b"?").map_err(|error| error.to_string())?;
                let length = socket.recv(&mut buffer).map_err(|error| error.to_string())?;
                let response = String::from_utf8_lossy(buffer.get(..length).unwrap_or_default()).into_owned();
                if response == text { Ok(()) } else { Err(response) }
            });
        }
    };
    let going_on = Arc::new(());
    let (watched, clients) = (Arc::downgrade(&going_on), sockets.iter().map(|socket| socket.try_clone()));
    let clients: Vec<UdpSocket> = clients.collect::<Result<_, _>>().expect("the same sockets");
    std::thread::spawn(move || {
        while watched.upgrade().is_some() {
            clients.iter().for_each(|socket| drop(socket.send(b"!")));
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    let mut previous = Value::Null;
    for version in ["one", "two"] {
        // The second release may wait for the socket that this test binds.
        cluster.stack_ok(&["deploy", &file(version), "--detach"]);
        let task = cluster.wait("the new task", || {
            let task = cluster.wait_ready("datagrams/echo", 1).remove(0);
            if task["id"] == previous { Err(task.to_string()) } else { Ok(task) }
        });
        previous = task["id"].clone();
        serve_udp(&task, version);
        responses(version);
    }
    cluster.stack_ok(&["rollout", "status", "datagrams", "--wait"]);
    drop(going_on);
    cluster.down();
}
