//! Repair after external changes, without touching anything else.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use stack_network::overlay::{OverlayContainer, OverlayFailure, OverlaySetError, Reconciled};
use stack_oci::Protocol;

use crate::overlay::cluster::{Cluster, links};
use crate::overlay::machines::{TIMEOUT, still_echoes};

const SERVICE: u8 = 100;
const BRIDGE: &str = "stacko001001";
const TUNNEL: &str = "stackx001001";

#[test]
fn each_kind_of_sabotage_is_repaired() {
    let mut cluster = Cluster::new(2);
    cluster.network("app", 1, true).tasks = [(1, 1), (2, 2)].into();
    cluster.serve("app", SERVICE, &[2]);
    cluster.tell();
    let [one, two] = [1, 2].map(|task| cluster.start(&["app"], task));
    let net = cluster.networks["app"].clone();
    let host = &cluster.host(1).machine;
    let mac = "02:42:0a:4d:01:02";
    let port = links(host).into_iter().find(|name| name.starts_with("stackp")).unwrap();
    let port = port.as_str();
    // Each entry is a program and its arguments.
    let sabotage: &[(&str, &[&str])] = &[
        ("ip", &["link", "delete", BRIDGE]),
        ("ip", &["link", "delete", TUNNEL]),
        ("ip", &["link", "delete", port]),
        ("ip", &["link", "set", BRIDGE, "down"]),
        ("ip", &["link", "set", TUNNEL, "down"]),
        ("ip", &["link", "set", port, "down"]),
        ("ip", &["link", "set", TUNNEL, "nomaster"]),
        ("ip", &["link", "set", port, "nomaster"]),
        ("ip", &["link", "set", TUNNEL, "mtu", "1300"]),
        ("ip", &["link", "set", BRIDGE, "mtu", "1300"]),
        ("ip", &["link", "set", BRIDGE, "address", "02:00:00:00:00:01"]),
        ("ip", &["link", "set", TUNNEL, "type", "vxlan", "learning"]),
        ("ip", &["address", "delete", "10.77.1.201/24", "dev", BRIDGE]),
        ("ip", &["address", "add", "10.77.1.99/24", "dev", BRIDGE]),
        ("ip", &["neighbour", "flush", "dev", TUNNEL, "nud", "permanent"]),
        (
            "ip",
            &["neighbour", "replace", "10.77.1.2", "lladdr", "02:42:00:00:00:09", "dev", TUNNEL, "nud", "permanent"],
        ),
        ("bridge", &["fdb", "delete", mac, "dev", TUNNEL, "dst", "192.0.2.2", "self"]),
        ("bridge", &["fdb", "replace", mac, "dev", TUNNEL, "dst", "192.0.2.77", "self"]),
        ("bridge", &["fdb", "add", "02:42:0a:4d:01:63", "dev", TUNNEL, "dst", "192.0.2.77", "self"]),
        ("bridge", &["fdb", "delete", "02:42:0a:4d:01:01", "dev", port, "master"]),
        ("bridge", &["link", "set", "dev", TUNNEL, "flood", "off"]),
        ("bridge", &["link", "set", "dev", port, "learning", "on"]),
        ("nft", &["delete", "table", "inet", "stack-overlay"]),
        ("nft", &["flush", "chain", "inet", "stack-overlay", "forward"]),
        ("nft", &["flush", "set", "inet", "stack-overlay", "peers4"]),
        ("nft", &["add", "rule", "inet", "stack-overlay", "arriving", "drop"]),
    ];
    let reaches = || {
        assert_eq!(one.ask(net.ipv4(2), 80).unwrap().0, "task2");
        assert_eq!(one.ask(net.ipv6(SERVICE), 80).unwrap().0, "task2");
        assert_eq!(two.ask(net.ipv4(1), 80).unwrap().0, "task1");
        assert_eq!(cluster.host(2).machine.ask(net.ipv4(1), 80).unwrap().0, "task1");
    };
    reaches();
    let nothing = Reconciled::default();
    assert_eq!(cluster.reconcile(1), nothing);
    for (program, arguments) in sabotage {
        host.command(program, arguments);
        assert_ne!(cluster.reconcile(1), nothing, "{program} {arguments:?}");
        reaches();
        assert_eq!(cluster.reconcile(1), nothing, "{program} {arguments:?}");
    }
    for arguments in [
        &["delete", "table", "inet", "stack-overlay"][..],
        &["flush", "map", "inet", "stack-overlay", "services4"],
        &["flush", "chain", "inet", "stack-overlay", "translate"],
    ] {
        one.command("nft", arguments);
        assert_ne!(cluster.reconcile(1), nothing, "{arguments:?}");
        reaches();
    }
    // Other programs' tables are left alone.
    one.command("nft", &["add", "table", "inet", "other"]);
    host.command("nft", &["add", "table", "inet", "other"]);
    assert_eq!(cluster.reconcile(1), nothing);
    host.command("nft", &["delete", "table", "inet", "other"]);
    cluster.remove();
}

#[test]
fn new_process_adopts_existing_state_without_interruption() {
    let mut cluster = Cluster::new(2);
    cluster.network("app", 1, true).tasks = [(1, 1), (2, 2), (3, 1)].into();
    cluster.serve("app", SERVICE, &[2]);
    cluster.tell();
    let [one, _two, three] = [1, 2, 3].map(|task| cluster.start(&["app"], task));
    let service = cluster.networks["app"].ipv4(SERVICE);
    let (_, mut stream) = one.open(service, 80).unwrap();
    let count = links(&cluster.host(1).machine).len();
    cluster.restart(1);
    // Links are left alone until the containers are adopted.
    cluster.emit_one(1);
    assert_eq!(links(&cluster.host(1).machine).len(), count);
    assert!(still_echoes(&mut stream));
    cluster.restart(1);
    let endpoint = cluster.endpoint("app", 1, "eth0");
    let netns = one.netns.try_clone().unwrap();
    let known = OverlayContainer { id: "task1".to_owned(), netns, endpoints: vec![endpoint] };
    cluster.host(1).overlay.adopt(vec![known]);
    cluster.emit_one(1);
    // The third task is now unknown, so its link is removed.
    assert_eq!(links(&cluster.host(1).machine).len(), count - 1);
    assert!(three.is_silent(service, 80));
    assert!(still_echoes(&mut stream));
    assert_eq!(one.ask(service, 80).unwrap().0, "task2");
    assert_eq!(cluster.reconcile(1), Reconciled::default());
    cluster.remove();
}

#[test]
fn network_with_a_routed_subnet_is_rejected_and_the_others_are_created() {
    let mut cluster = Cluster::new(2);
    cluster.network("app", 1, false).tasks = [(1, 1), (2, 2)].into();
    cluster.network("lan", 2, false);
    cluster.host(1).machine.command("ip", &["route", "add", "10.77.2.0/25", "dev", "up0"]);
    let value = cluster.value(1);
    let host = cluster.host(1);
    let error = host.machine.wait(|| host.overlay.set(value)).unwrap_err();
    let OverlaySetError::Failures(failures) = error else { panic!("{error}") };
    assert!(matches!(failures.failures[..], [OverlayFailure::SubnetTaken { .. }]), "{failures}");
    assert_eq!(host.overlay.problems().len(), 1);
    cluster.emit_one(2);
    let [one, _two] = [1, 2].map(|task| cluster.start(&["app"], task));
    assert_eq!(one.ask(cluster.networks["app"].ipv4(2), 80).unwrap().0, "task2");
    // The network is created once the route is gone.
    host.machine.command("ip", &["route", "delete", "10.77.2.0/25", "dev", "up0"]);
    assert_ne!(cluster.reconcile(1), Reconciled::default());
    assert!(host.overlay.problems().is_empty());
    cluster.remove();
}

#[test]
fn reconciliation_ignores_concurrent_attaches_and_detaches() {
    let mut cluster = Cluster::new(2);
    let tasks: Vec<u8> = (1..=12).collect();
    cluster.network("app", 1, true).tasks = tasks.iter().map(|task| (*task, 1)).chain([(50, 2)]).collect();
    cluster.serve("app", SERVICE, &[50]);
    cluster.tell();
    let _server = cluster.start(&["app"], 50);
    let service = cluster.networks["app"].ipv6(SERVICE);
    let ended = AtomicBool::new(false);
    let (cluster, count) = (&cluster, &AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let looks = scope.spawn(|| {
            while !ended.load(Ordering::Acquire) {
                // They must not count as external changes either, which would be logged.
                assert_eq!(cluster.reconcile(1).steps, 0, "look {count:?}");
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        let incarnations = tasks.iter().map(|&task| {
            scope.spawn(move || {
                // On a busy machine, the checks get the kernel's lock less often than the twelve tasks.
                for _ in (0..64).take_while(|incarnation| *incarnation < 8 || count.load(Ordering::Relaxed) <= 10) {
                    let machine = cluster.start(&["app"], task);
                    assert_eq!(machine.ask(service, 80).unwrap().0, "task50");
                    cluster.stop(1, task, machine);
                }
            })
        });
        let incarnations: Vec<_> = incarnations.collect();
        let outcomes: Vec<_> = incarnations.into_iter().map(|incarnation| incarnation.join()).collect();
        ended.store(true, Ordering::Release);
        looks.join().unwrap();
        assert!(count.load(Ordering::Relaxed) > 10, "only {count:?} looks");
        assert!(outcomes.iter().all(Result::is_ok));
    });
    assert_eq!(links(&cluster.host(1).machine).len(), 2, "the bridge and the tunnel are left");
    cluster.remove();
}

#[test]
fn no_connection_is_refused_while_a_new_process_takes_over() {
    let mut cluster = Cluster::new(1);
    let network = cluster.network("app", 1, false);
    network.tasks = [(1, 1), (2, 1)].into();
    network.published.insert((Protocol::Tcp, 8080), SERVICE);
    cluster.serve("app", SERVICE, &[2]);
    cluster.tell();
    let (tasks, outside) = ([1, 2].map(|task| cluster.start(&["app"], task)), cluster.outside());
    let targets = [
        (&tasks[0], SocketAddr::new(cluster.networks["app"].ipv4(SERVICE), 80)),
        (&outside, SocketAddr::new(cluster.underlay(1), 8080)),
    ];
    let ended = AtomicBool::new(false);
    let connect = |target: SocketAddr| {
        let mut failures = Vec::new();
        while !ended.load(Ordering::Acquire) {
            failures
                .extend(TcpStream::connect_timeout(&target, TIMEOUT).err().map(|error| format!("{target}: {error}")));
            std::thread::sleep(Duration::from_micros(200));
        }
        failures
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let clients = targets.map(|(machine, target)| scope.spawn(move || machine.run(|| connect(target))));
        let restarts = scope.spawn(|| {
            for _ in 0..100 {
                cluster.restart(1);
                let known = (1..).zip(&tasks).map(|(task, machine)| OverlayContainer {
                    id: format!("task{task}"),
                    netns: machine.netns.try_clone().unwrap(),
                    endpoints: vec![cluster.endpoint("app", task, "eth0")],
                });
                cluster.host(1).overlay.adopt(known.collect());
                cluster.emit_one(1);
            }
        });
        let restarts = restarts.join();
        ended.store(true, Ordering::Release);
        restarts.unwrap();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    assert_eq!(failures, Vec::<String>::new());
    cluster.remove();
}

#[test]
fn a_container_that_starts_again_is_reached_at_once() {
    let mut cluster = Cluster::new(1);
    cluster.network("app", 1, false).tasks = [(1, 1), (2, 1)].into();
    cluster.tell();
    let [client, server] = [1, 2].map(|task| cluster.start(&["app"], task));
    let address = cluster.networks["app"].ipv4(2);
    cluster.stop(1, 2, server);
    cluster.reconcile(1);
    assert_eq!(client.ask(address, 80).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    let server = cluster.start(&["app"], 2);
    assert_eq!(client.ask(address, 80).unwrap().0, "task2");
    assert_eq!(server.ask(cluster.networks["app"].ipv4(1), 80).unwrap().0, "task1");
    cluster.remove();
}

#[test]
fn addresses_of_a_network_that_was_created_again_work_for_their_next_owners() {
    let mut cluster = Cluster::new(2);
    cluster.network("app", 1, true).tasks = [(2, 2)].into();
    cluster.tell();
    // The hosts miss the removal between the two.
    cluster.network("app", 2, true).tasks = [(1, 1), (9, 2)].into();
    cluster.tell();
    cluster.network("next", 1, true).tasks = [(2, 2)].into();
    cluster.tell();
    let _two = cluster.start(&["next"], 2);
    for address in cluster.networks["next"].addresses(2) {
        assert_eq!(cluster.host(1).machine.ask(address, 80).unwrap().0, "task2");
    }

    let (host, gateway) = (cluster.host(1), cluster.networks["app"].ipv4(9));
    let mut value = cluster.value(1);
    let network = value.networks.get_mut("app").unwrap();
    network.neighbours.retain(|neighbour| neighbour.address != gateway);
    network.addresses[0] = ipnet::IpNet::new(gateway, 24).unwrap();
    host.machine.wait(|| host.overlay.set(value)).unwrap();
    host.machine.serve("host", 80);
    assert_eq!(host.machine.ask(gateway, 80).unwrap().0, "host");
    cluster.remove();
}
