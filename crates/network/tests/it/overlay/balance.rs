//! Service VIPs.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use stack_netlink::{Conntrack, Filter, SockDiag};
use stack_network::overlay::{Reconciled, VirtualService};

use crate::overlay::cluster::Cluster;
use crate::overlay::machines::{Machine, ask_udp, still_echoes, wait_until};

const SERVICE: u8 = 100;
const MAX_CONNECTIONS: usize = 1_000_000;

/// Three tasks on two hosts behind one service.
fn three() -> (Cluster, [Machine; 3]) {
    let mut cluster = Cluster::new(2);
    let net = cluster.network("app", 1, true);
    net.tasks = [(1, 1), (2, 2), (3, 2)].into();
    cluster.serve("app", SERVICE, &[1, 2, 3]);
    cluster.tell();
    let tasks = [1, 2, 3].map(|task| cluster.start(&["app"], task));
    (cluster, tasks)
}

#[test]
fn each_backend_gets_its_share_and_sees_the_client_address() {
    let (cluster, [one, ..]) = three();
    let net = &cluster.networks["app"];
    for (service, own) in [(net.ipv4(SERVICE), net.ipv4(1)), (net.ipv6(SERVICE), net.ipv6(1))] {
        let mut responses = BTreeMap::new();
        for _ in 0..150 {
            let (name, seen) = one.ask(service, 80).unwrap();
            // The client is itself a backend, so it also connects to itself.
            assert_eq!(seen, own.to_string());
            *responses.entry(name).or_insert(0) += 1;
        }
        assert_eq!(responses.len(), 3, "{responses:?}");
        assert!(responses.values().all(|count| *count > 20), "{responses:?}");
        let responses: Vec<String> = (0..60).map(|_| one.ask_udp(service, 80, 4000).unwrap().0).collect();
        assert!(["task1", "task2", "task3"].iter().all(|name| responses.iter().any(|response| response == name)));
        one.command("busybox", &["ping", "-c", "1", "-W", "10", &service.to_string()]);
    }
    cluster.remove();
}

#[test]
fn connection_attempt_to_an_unreachable_task_is_retransmitted_to_another() {
    let (mut cluster, [one, ..]) = three();
    let conntrack = one.run(Conntrack::open).unwrap();
    for service in [cluster.networks["app"].ipv4(SERVICE), cluster.networks["app"].ipv6(SERVICE)] {
        // Task 4 has no container, so nothing replies for it, as on a host that has failed.
        cluster.place("app", 4, Some(2));
        cluster.serve("app", SERVICE, &[4]);
        cluster.tell();
        std::thread::scope(|scope| {
            let attempt = scope.spawn(|| one.ask(service, 80));
            wait_until("the first SYN", || !conntrack.connections(Filter::TranslatedUnreplied).unwrap().is_empty());
            // The next SYN, after a second, then meets a released address before its conntrack entry is deleted.
            std::thread::sleep(std::time::Duration::from_millis(750));
            cluster.place("app", 4, None);
            cluster.serve("app", SERVICE, &[2]);
            cluster.tell();
            assert_eq!(attempt.join().unwrap().unwrap().0, "task2");
        });
    }
    cluster.remove();
}

#[test]
fn a_host_that_knows_of_a_released_address_before_its_container_does_not_refuse_the_attempt() {
    let (mut cluster, [one, ..]) = three();
    let (service, released) = (cluster.networks["app"].ipv4(SERVICE), cluster.networks["app"].ipv4(4));
    cluster.place("app", 4, Some(2));
    cluster.serve("app", SERVICE, &[4]);
    cluster.tell();
    // The state between the updates of the two tables.
    let element = format!("add element inet stack-overlay lost4 {{ {released} }}");
    cluster.host(1).machine.command("nft", &[&element]);
    let attempt = one.run(|| TcpStream::connect_timeout(&SocketAddr::new(service, 80), Duration::from_secs(2)));
    assert_eq!(attempt.unwrap_err().kind(), ErrorKind::TimedOut);
    cluster.remove();
}

#[test]
fn a_task_that_is_drained_keeps_its_connections_and_gets_no_new_ones() {
    let (mut cluster, [one, ..]) = three();
    let service = cluster.networks["app"].ipv4(SERVICE);
    let mut held: Vec<_> = (0..30).map(|_| one.open(service, 80).unwrap()).collect();
    assert!(held.iter().any(|((name, _), _)| name == "task2"));
    // Long-lived client sockets, as resolvers and loggers have.
    let sockets: Vec<_> = (0..30).map(|_| one.udp(service)).collect();
    for socket in &sockets {
        ask_udp(socket, service, 80, 10).unwrap();
    }
    cluster.serve("app", SERVICE, &[1, 3]);
    cluster.tell();
    assert!(held.iter_mut().all(|(_, stream)| still_echoes(stream)));
    for _ in 0..30 {
        assert_ne!(one.ask(service, 80).unwrap().0, "task2");
    }
    // UDP has no connections to drain.
    for socket in &sockets {
        assert_ne!(ask_udp(socket, service, 80, 10).unwrap().0, "task2");
    }
    cluster.remove();
}

#[test]
fn connections_are_refused_only_while_there_is_no_backend() {
    let (mut cluster, [one, ..]) = three();
    let net = cluster.networks["app"].clone();
    cluster.serve("app", SERVICE, &[]);
    cluster.tell();
    for service in [net.ipv4(SERVICE), net.ipv6(SERVICE)] {
        let start = Instant::now();
        assert_eq!(one.ask(service, 80).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        let socket = one.udp(service);
        assert!(ask_udp(&socket, service, 80, 10).is_err());
        assert!(start.elapsed().as_secs() < 3, "{:?}", start.elapsed());
    }
    let socket = one.udp(net.ipv4(SERVICE));
    assert!(ask_udp(&socket, net.ipv4(SERVICE), 80, 10).is_err());
    cluster.serve("app", SERVICE, &[2]);
    cluster.tell();
    assert_eq!(one.ask(net.ipv4(SERVICE), 80).unwrap().0, "task2");
    assert_eq!(one.ask(net.ipv6(SERVICE), 80).unwrap().0, "task2");
    assert_eq!(ask_udp(&socket, net.ipv4(SERVICE), 80, 10).unwrap().0, "task2");
    cluster.remove();
}

#[test]
fn a_connection_to_a_task_that_is_gone_is_reset_and_new_ones_never_reach_it() {
    let (mut cluster, [one, two, _three]) = three();
    let service = cluster.networks["app"].ipv4(SERVICE);
    let mut held: Vec<_> = (0..30).map(|_| one.open(service, 80).unwrap()).collect();
    cluster.stop(2, 2, two);
    cluster.place("app", 2, None);
    cluster.serve("app", SERVICE, &[1, 3]);
    cluster.tell();
    let (lost, mut kept): (Vec<_>, Vec<_>) = held.drain(..).partition(|((name, _), _)| name == "task2");
    assert!(!lost.is_empty());
    for (_, mut stream) in lost {
        wait_until("a connection to a task that is gone ends", || !still_echoes(&mut stream));
    }
    assert!(kept.iter_mut().all(|(_, stream)| still_echoes(stream)));
    for _ in 0..30 {
        assert_ne!(one.ask(service, 80).unwrap().0, "task2");
    }
    cluster.remove();
}

#[test]
fn a_reader_learns_of_the_end_of_a_task_that_had_unsent_data() {
    if !SockDiag::open_in(Machine::new().netns).is_ok_and(|sockets| sockets.can_destroy()) {
        stack_testenv::skip("this kernel cannot destroy orphaned sockets");
    }
    let (mut cluster, [one, two, _three]) = three();
    cluster.serve("app", SERVICE, &[2]);
    cluster.tell();
    let net = &cluster.networks["app"];
    let readers = [(net.ipv4(SERVICE), net.ipv4(2)), (net.ipv6(SERVICE), net.ipv6(2))].map(|(service, task)| {
        let listener = two.run(|| TcpListener::bind((task, 81))).unwrap();
        let reader = one.run(|| TcpStream::connect((service, 81))).unwrap();
        let (mut writer, _) = listener.accept().unwrap();
        writer.set_nonblocking(true).unwrap();
        while writer.write(&[0; 8192]).is_ok() {}
        reader
    });
    cluster.stop(2, 2, two);
    for mut reader in readers {
        reader.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let end = std::io::copy(&mut reader, &mut std::io::sink()).map_err(|error| error.kind());
        assert_eq!(end, Err(ErrorKind::ConnectionReset));
    }
    cluster.remove();
}

#[test]
fn a_client_of_a_sticky_service_stays_with_its_task() {
    let (mut cluster, [one, ..]) = three();
    let net = cluster.networks.get_mut("app").unwrap();
    net.sticky.insert(SERVICE);
    let services = [net.ipv4(SERVICE), net.ipv6(SERVICE)];
    cluster.tell();
    for service in services {
        let (first, _) = one.ask(service, 80).unwrap();
        for _ in 0..20 {
            assert_eq!(one.ask(service, 80).unwrap().0, first);
        }
        // Adding and removing another task has no effect.
        let other = if first == "task3" { 2 } else { 3 };
        cluster.serve("app", SERVICE, if other == 3 { &[1, 2] } else { &[1, 3] });
        cluster.tell();
        assert_eq!(one.ask(service, 80).unwrap().0, first);
        cluster.serve("app", SERVICE, &[1, 2, 3]);
        cluster.tell();
    }
    cluster.remove();
}

#[test]
fn no_connection_fails_while_the_backends_change() {
    let (mut cluster, [one, ..]) = three();
    let service = cluster.networks["app"].ipv4(SERVICE);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let mut asked = 0;
            while !stop.load(Ordering::Relaxed) {
                one.ask(service, 80).unwrap();
                asked += 1;
            }
            asked
        });
        for round in 0..60 {
            let backends: &[u8] = [&[1, 2][..], &[2, 3], &[3], &[1, 2, 3]][round % 4];
            cluster.serve("app", SERVICE, backends);
            cluster.tell();
        }
        stop.store(true, Ordering::Relaxed);
        assert!(asking.join().unwrap() > 20);
    });
    cluster.remove();
}

/// A packet meets a commit only within microseconds, so this needs many of both. A closed port answers fastest, and leaves no
/// conntrack entry; the VIP itself never answers.
#[test]
fn a_packet_that_meets_a_commit_is_translated() {
    let (mut cluster, [one, ..]) = three();
    let closed = SocketAddr::new(cluster.networks["app"].ipv4(SERVICE), 81);
    let stop = AtomicBool::new(false);
    let connect = || {
        let attempts = (0..MAX_CONNECTIONS).take_while(|_| !stop.load(Ordering::Relaxed));
        let mut errors = attempts.map(|_| TcpStream::connect(closed).unwrap_err().kind());
        errors.find(|error| *error != ErrorKind::ConnectionRefused)
    };
    std::thread::scope(|scope| {
        let client = scope.spawn(|| one.run(connect));
        for backends in [&[1, 2, 3][..], &[1]].into_iter().cycle().take(200) {
            cluster.serve("app", SERVICE, backends);
            cluster.emit_one(1);
        }
        stop.store(true, Ordering::Relaxed);
        assert_eq!(client.join().unwrap(), None);
    });
    cluster.remove();
}

/// Applied in one transaction, a message of more than a megabyte.
#[test]
fn a_host_has_thousands_of_services() {
    const COUNT: u32 = 5_000;
    let mut cluster = Cluster::new(1);
    cluster.network("front", 1, false).tasks.insert(10, 1);
    cluster.tell();
    let client = cluster.start(&["front"], 10);
    let host = cluster.host(1);
    let mut value = cluster.value(1);
    let network = value.networks.get_mut("front").unwrap();
    // A subnet large enough for all services, which contains the other addresses.
    network.addresses = vec!["10.77.1.201/8".parse().unwrap()];
    let address = |number: u32| IpAddr::V4(Ipv4Addr::from_bits(0x0a80_0000 + number));
    network.services = (0..COUNT)
        .map(|number| VirtualService {
            addresses: vec![address(number * 4)],
            // Only the last service has a real backend.
            backends: if number + 1 == COUNT {
                vec![network_task()]
            } else {
                (1..4).map(|task| address(number * 4 + task)).collect()
            },
            sticky: false,
        })
        .collect();
    host.machine.wait(|| host.overlay.set(value)).unwrap();
    assert_eq!(cluster.reconcile(1), Reconciled::default(), "the kernel has all of it");
    let (server, _) = client.ask(address((COUNT - 1) * 4), 80).unwrap();
    assert_eq!(server, "task10");
    cluster.stop(1, 10, client);
    cluster.remove();
}

fn network_task() -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 77, 1, 10))
}
