//! Encrypted networks: no plaintext between hosts, and key rotation without packet loss.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::container::{addresses, asked, enter, pid};
use crate::networks::on_host;
use crate::{cluster, failover_cluster};

/// The marker to look for in captured traffic.
const SECRET: &str = "the-launch-code-is-0000";

/// Two tasks per service, one on each host, on an optionally encrypted network.
fn file(encrypted: bool) -> String {
    format!(
        r#"name: vault
services:
  web:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo {SECRET} > /www/index.html; exec httpd -f -p 8080 -h /www"]
    stop_grace_period: 1s
    networks: [inner]
    deploy: {{mode: global}}
  client:
    image: busybox:test
    init: true
    command: ["sleep", "100000"]
    stop_grace_period: 1s
    networks: [inner]
    deploy: {{mode: global}}
networks:
  inner: {{enable_ipv6: true, x-stack-encrypted: {encrypted}}}
"#
    )
}

fn daemon(cluster: &NamespacedCluster, host: &str) -> i64 {
    cluster.host(host).pid.expect("it runs").into()
}

/// Runs a command and parses its JSON output.
fn inspected(cluster: &NamespacedCluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.stack_ok(arguments)).expect("JSON")
}

/// Captures all traffic on a host's interface while `work` runs.
fn captured(host: i64, work: impl FnOnce()) -> Vec<u8> {
    let stop = AtomicBool::new(false);
    let ready = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let listening = scope.spawn(|| {
            enter(host);
            let any = i32::from(u16::try_from(libc::ETH_P_ALL).expect("a number").to_be());
            // SAFETY: the system call takes only integers.
            let socket = unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, any) };
            assert!(socket >= 0, "{}", std::io::Error::last_os_error());
            // SAFETY: the descriptor was opened above and has no other owner.
            let socket = unsafe { OwnedFd::from_raw_fd(socket) };
            // SAFETY: the interface name is a C string that outlives the call.
            let index = unsafe { libc::if_nametoindex(c"eth0".as_ptr()) };
            assert!(index > 0, "the host has no eth0");
            // SAFETY: all fields are plain data for which zero is valid.
            let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
            address.sll_family = u16::try_from(libc::AF_PACKET).expect("a number");
            address.sll_protocol = u16::try_from(libc::ETH_P_ALL).expect("a number").to_be();
            address.sll_ifindex = i32::try_from(index).expect("a number");
            // SAFETY: the address outlives the call and its length is correct.
            let bound = unsafe {
                libc::bind(
                    socket.as_raw_fd(),
                    (&raw const address).cast(),
                    u32::try_from(size_of::<libc::sockaddr_ll>()).expect("a number"),
                )
            };
            assert_eq!(bound, 0, "{}", std::io::Error::last_os_error());
            let mut socket = std::fs::File::from(socket);
            setsockopt(&socket, sockopt::ReceiveTimeout, &nix::sys::time::TimeVal::new(0, 100_000)).expect("a timeout");
            let mut everything = Vec::new();
            let mut frame = vec![0; 65536];
            ready.store(true, Ordering::Release);
            while !stop.load(Ordering::Acquire) {
                if let Ok(length) = socket.read(&mut frame) {
                    everything.extend_from_slice(&frame[..length]);
                }
            }
            // Drain the frames captured so far.
            while let Ok(length) = recv(socket.as_raw_fd(), &mut frame, MsgFlags::MSG_DONTWAIT) {
                everything.extend_from_slice(&frame[..length]);
            }
            everything
        });
        while !ready.load(Ordering::Acquire) && !listening.is_finished() {
            std::thread::sleep(Duration::from_millis(5));
        }
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        stop.store(true, Ordering::Release);
        if let Err(panic) = worked {
            std::panic::resume_unwind(panic);
        }
        listening.join().expect("no panic")
    })
}

fn has(haystack: &[u8], needle: &str) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle.as_bytes())
}

/// Deploys and waits until each client resolves all tasks of `web` in both address families.
fn deployed(cluster: &NamespacedCluster, encrypted: bool, tasks: usize) -> (Vec<Value>, BTreeSet<IpAddr>) {
    let path = cluster.file("vault.yml", &file(encrypted));
    cluster.stack_ok(&["deploy", &path]);
    cluster.wait_ready("vault/web", tasks);
    let clients = cluster.wait_ready("vault/client", tasks);
    let mut all = BTreeSet::new();
    for client in &clients {
        all = cluster.wait("the tasks", || match addresses(client, "tasks.web") {
            Ok(found) if found.len() == 2 * tasks => Ok(found),
            other => Err(format!("{other:?}")),
        });
    }
    (clients, all)
}

/// Every client sends a request to every task, over both address families.
fn all_ask(cluster: &NamespacedCluster, clients: &[Value], all: &BTreeSet<IpAddr>) {
    for client in clients {
        for address in all {
            cluster.wait("an answer", || match asked(client, SocketAddr::new(*address, 8080)) {
                Ok(response) if response.contains(SECRET) => Ok(()),
                other => Err(format!("{} at {address}: {other:?}", client["node"])),
            });
        }
    }
}

fn links(host: i64) -> String {
    let output = Command::new("nsenter").args(["--net", "--target", &host.to_string(), "ip", "-br", "link"]).output();
    text(&output.expect("ip runs"))
}

#[test]
fn encrypted_network_sends_no_plaintext_between_hosts() {
    let cluster = failover_cluster(2, 1, &[]);
    let host = daemon(&cluster, "node2");
    // Control case: the capture does see plaintext on an unencrypted network.
    let (clients, all) = deployed(&cluster, false, 2);
    let plain = captured(host, || all_ask(&cluster, &clients, &all));
    assert!(has(&plain, SECRET), "{} bytes were captured", plain.len());
    let rejected = cluster.stack(&["deploy", &cluster.file("vault.yml", &file(true))]);
    assert!(!rejected.status.success(), "a network that is in use does not change: {}", text(&rejected));
    cluster.stack_ok(&["rm", "vault"]);

    let (clients, all) = deployed(&cluster, true, 2);
    let sealed = captured(host, || all_ask(&cluster, &clients, &all));
    assert!(sealed.len() > 1000, "{} bytes were captured", sealed.len());
    assert!(!has(&sealed, SECRET), "{} bytes were captured", sealed.len());
    // Neither request headers nor the VXLAN port are visible, only the tunnel.
    assert!(!has(&sealed, "GET / HTTP"));
    let network = inspected(&cluster, &["network", "inspect", "vault_inner"]);
    assert_eq!(network["encrypted"], true, "{network:#}");

    // Traffic continues while the daemon is dead, because the tunnel is independent of it.
    cluster.dev(&["kill", "node2", "--daemon"]);
    let address = all.first().expect("an address");
    for client in &clients {
        let response = asked(client, SocketAddr::new(*address, 8080));
        assert!(response.as_ref().is_ok_and(|response| response.contains(SECRET)), "{response:?}");
    }
    cluster.dev(&["restart", "node2", "--daemon"]);
    cluster.wait_ready("vault/web", 2);
    all_ask(&cluster, &clients, &all);

    // Without the tunnel, traffic stops instead of falling back to plaintext.
    let host = daemon(&cluster, "node2");
    let lost = captured(host, || {
        let removed = Command::new("nsenter")
            .args(["--net", "--target", &host.to_string(), "ip", "link", "delete", "stackw0"])
            .output()
            .expect("ip runs");
        assert!(removed.status.success(), "{}", text(&removed));
        // The tunnel is restored.
        all_ask(&cluster, &clients, &all);
    });
    assert!(!has(&lost, SECRET));

    cluster.stack_ok(&["rm", "vault"]);
    cluster.wait("the tunnels to go", || {
        let links = links(host);
        if links.contains("stackw") { Err(links) } else { Ok(()) }
    });
    cluster.down();
}

/// Continuously sends numbered lines over one connection and reads them back, counting the replies.
fn talk(address: SocketAddr, stop: &AtomicBool, done: &AtomicUsize) -> Result<(), String> {
    let failed = |what: &str, error: std::io::Error| format!("{what} at {address}: {error}");
    let mut stream = std::net::TcpStream::connect(address).map_err(|error| failed("connect", error))?;
    stream.set_read_timeout(Some(Duration::from_secs(30))).map_err(|error| failed("set", error))?;
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        let line = number.to_be_bytes();
        stream.write_all(&line).map_err(|error| failed("write", error))?;
        let mut response = [0; 8];
        stream.read_exact(&mut response).map_err(|error| failed("read", error))?;
        if response != line {
            return Err(format!("{address}: another answer than {number}"));
        }
        number += 1;
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn tunnels_pass_jumbo_frames() {
    let cluster = cluster(2, 1, &[]);
    for host in ["node1", "node2"] {
        let link = on_host(&cluster, host, &["ip", "-j", "link", "show", "eth0"]).unwrap();
        let index = serde_json::from_str::<Value>(&link).unwrap()[0]["link_index"].as_u64().unwrap();
        let outer = format!("ip link set $(ip -o link | sed -n 's/^{index}: \\([^@]*\\)@.*/\\1/p') mtu 9000");
        assert!(std::process::Command::new("sh").args(["-c", &outer]).status().unwrap().success());
        on_host(&cluster, host, &["ip", "link", "set", "eth0", "mtu", "9000"]).unwrap();
        cluster.dev(&["restart", host, "--daemon"]);
    }
    let (clients, all) = deployed(&cluster, true, 2);
    let task = clients[0]["id"].as_str().unwrap();
    assert_eq!(cluster.stack_ok(&["exec", task, "cat", "/sys/class/net/eth0/mtu"]).trim(), "8870");
    for address in all.iter().filter(|address| address.is_ipv4()) {
        cluster.wait("a large echo", || {
            let ping = cluster.stack(&["exec", task, "--", "ping", "-c1", "-W2", "-s8800", &address.to_string()]);
            ping.status.success().then_some(()).ok_or(text(&ping))
        });
    }
    cluster.down();
}

#[test]
fn keys_rotate_under_load_without_loss() {
    let cluster = cluster(2, 1, &["--set", "encryption.rotate_after=\"5s\""]);
    let file = r#"name: echo
services:
  server:
    image: busybox:test
    init: true
    command: ["nc", "-ll", "-p", "7000", "-e", "cat"]
    networks: [inner]
    deploy: {mode: global}
  client: {image: "busybox:test", init: true, command: [sleep, "100000"], networks: [inner], deploy: {mode: global}}
networks:
  inner: {driver_opts: {encrypted: ""}}
"#;
    cluster.stack_ok(&["deploy", &cluster.file("echo.yml", file)]);
    cluster.wait_ready("echo/server", 2);
    let clients = cluster.wait_ready("echo/client", 2);
    let all = cluster.wait("the tasks", || match addresses(&clients[0], "tasks.server") {
        Ok(found) if found.len() == 2 => Ok(found),
        other => Err(format!("{other:?}")),
    });
    let keys = || -> Vec<Value> {
        let nodes = cluster.json(&["node", "ls"]);
        let names =
            nodes.as_array().expect("nodes").iter().map(|node| node["name"].as_str().expect("a name").to_owned());
        names
            .map(|name| inspected(&cluster, &["node", "inspect", &name])["description"]["encryption"].clone())
            .collect()
    };
    let before = keys();
    let (stop, done) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let (stop, done) = (&stop, &done);
        let talks: Vec<_> = clients
            .iter()
            .flat_map(|client| all.iter().map(move |address| (pid(client), SocketAddr::new(*address, 7000))))
            .map(|(client, address)| {
                scope.spawn(move || {
                    enter(client);
                    talk(address, stop, done)
                })
            })
            .collect();
        // Wait until both hosts have rotated their key twice.
        let rotated = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            cluster.wait("other keys", || {
                if talks.iter().any(|talk| talk.is_finished()) {
                    return Ok(());
                }
                let now = keys();
                let announcements = now.iter().map(|keys| keys["announcement"].as_u64().unwrap_or(0));
                if announcements.min() >= Some(7) { Ok(()) } else { Err(format!("{now:?}")) }
            });
        }));
        stop.store(true, Ordering::Relaxed);
        for talk in talks {
            let outcome = talk.join().expect("no panic");
            assert_eq!(outcome, Ok(()), "after {} lines\n{}", done.load(Ordering::Relaxed), cluster.logs());
        }
        if let Err(panic) = rotated {
            std::panic::resume_unwind(panic);
        }
    });
    let after = keys();
    for (before, after) in before.iter().zip(&after) {
        assert_ne!(before["keys"][0], after["keys"][0]);
    }
    assert!(done.load(Ordering::Relaxed) > 1000, "{done:?} lines");
    cluster.down();
}

#[test]
fn networks_are_converted_under_running_tasks_unless_a_firewall_drops_the_tunnels() {
    let cluster = crate::unencrypted(cluster(2, 1, &[]));
    let host = daemon(&cluster, "node2");
    let path = cluster.file("vault.yml", &file(false).replace(", x-stack-encrypted: false", ""));
    cluster.stack_ok(&["deploy", &path]);
    cluster.stack_ok(&["network", "create", "outside"]);
    let (clients, servers) = (cluster.wait_ready("vault/client", 2), cluster.wait_ready("vault/web", 2));
    let all =
        cluster.wait("the tasks", || addresses(&clients[0], "tasks.web").ok().filter(|all| all.len() == 4).ok_or(()));
    let is_plain = || has(&captured(host, || all_ask(&cluster, &clients, &all)), SECRET);
    let encrypted = || {
        ["vault_inner", "outside"].map(|name| inspected(&cluster, &["network", "inspect", name])["encrypted"] == true)
    };
    let nft = stack_testenv::command("nft").get_program().to_str().unwrap().to_owned();
    let nft = |rules: &str| on_host(&cluster, "node2", &[&nft, rules]).unwrap();

    nft("table inet wall { chain in { type filter hook input priority 0; udp dport 4794-4795 drop; }; }");
    let blocked = cluster.stack(&["cluster", "encrypt-networks"]);
    assert!(
        blocked.status.code() == Some(1) && text(&blocked).contains("UDP ports of WireGuard"),
        "{}",
        text(&blocked)
    );
    assert_eq!((is_plain(), encrypted()), (true, [false, false]));
    nft("delete table inet wall");

    // Its request is incomplete until after the conversion.
    let remote = servers.iter().find(|server| server["node"] != clients[0]["node"]).unwrap();
    let name = format!("vault_web.{}", remote["id"].as_str().unwrap());
    let (client, address) = (pid(&clients[0]), *addresses(&clients[0], &name).unwrap().first().unwrap());
    let connect = move || {
        enter(client);
        std::net::TcpStream::connect((address, 8080)).unwrap()
    };
    let mut connection = std::thread::spawn(connect).join().unwrap();
    connection.write_all(b"GET / HTTP/1.0\r\n").unwrap();
    cluster.stack_ok(&["cluster", "encrypt-networks"]);
    let mut response = String::new();
    connection.write_all(format!("{}\r\n", format!("Padding: {}\r\n", "x".repeat(500)).repeat(8)).as_bytes()).unwrap();
    connection.read_to_string(&mut response).unwrap();
    assert!(response.contains(SECRET), "{response}");
    cluster.stack_ok(&["deploy", &path]);
    assert_eq!((is_plain(), encrypted()), (false, [true, true]));

    nft("table inet wall { chain in { type filter hook input priority 0; iifname eth0 udp dport 4792 drop; }; }");
    let blocked = cluster.stack(&["cluster", "encrypt-networks", "--off"]);
    assert!(blocked.status.code() == Some(1) && text(&blocked).contains("without encryption"), "{}", text(&blocked));
    assert_eq!((is_plain(), encrypted()), (false, [true, true]));
    nft("delete table inet wall");

    let back = text(&cluster.stack(&["cluster", "encrypt-networks", "--off"]));
    assert!(back.contains("network outside has a setting of its own"), "{back}");
    assert_eq!((is_plain(), encrypted()), (true, [false, true]));
    let pids = |tasks: &[Value]| BTreeSet::from_iter(tasks.iter().map(pid));
    assert_eq!(pids(&cluster.wait_ready("vault/web", 2)), pids(&servers));
    cluster.down();
}

#[test]
fn the_leader_undoes_the_failed_conversion_of_a_lost_client() {
    let cluster = crate::unencrypted(cluster(2, 1, &[]));
    cluster.stack_ok(&["deploy", &cluster.file("vault.yml", &file(false).replace(", x-stack-encrypted: false", ""))]);
    let clients = cluster.wait_ready("vault/client", 2);
    let all =
        cluster.wait("the tasks", || addresses(&clients[0], "tasks.web").ok().filter(|all| all.len() == 4).ok_or(()));
    let wall = "table inet wall { chain in { type filter hook input priority 0; iifname \"stackw*\" drop; }; }";
    on_host(&cluster, "node2", &["nft", wall]).unwrap();
    let wait_for = |name: &str, encrypted: bool| {
        cluster.wait(name, || {
            (inspected(&cluster, &["network", "inspect", name])["encrypted"] == encrypted).then_some(()).ok_or(())
        });
    };

    let mut client = cluster.command(&["cluster", "encrypt-networks"]).spawn().unwrap();
    wait_for("vault_inner", true);
    client.kill().unwrap();
    client.wait().unwrap();
    wait_for("vault_inner", false);
    cluster.stack_ok(&["cluster", "encrypt-networks", "--off"]);
    all_ask(&cluster, &clients, &all);
    cluster.down();
}
