//! Reachability between hosts.

use std::net::IpAddr;

use stack_network::overlay::Reconciled;

use crate::overlay::cluster::{Cluster, DesiredNetwork, own, underlay_ipv4};
use crate::overlay::machines::{Machine, carries};

/// Counts a host's outgoing overlay packets: all of them, and those with a multicast or broadcast inner frame. The
/// inner destination MAC starts 16 bytes into the UDP packet.
fn watch(machine: &Machine) {
    machine.command("nft", &["add table inet watch"]);
    machine.command("nft", &["add chain inet watch out { type filter hook postrouting priority 500; }"]);
    machine.command("nft", &["add rule inet watch out udp dport 4792 counter comment \"all\""]);
    machine.command("nft", &["add rule inet watch out udp dport 4792 @th,128,8 & 1 == 1 counter comment \"group\""]);
}

fn watched(machine: &Machine, comment: &str) -> u64 {
    let listed = machine.command("nft", &["list", "chain", "inet", "watch", "out"]);
    let counted = listed
        .lines()
        .find(|line| line.contains(&format!("comment \"{comment}\"")))
        .and_then(|line| line.split_once("packets ")?.1.split(' ').next()?.parse().ok());
    let Some(counted) = counted else { panic!("no counter `{comment}`: {listed}") };
    counted
}

#[test]
fn containers_of_a_network_talk_across_hosts_and_nothing_is_flooded() {
    for ipv6_underlay in [false, true] {
        let mut cluster = Cluster::with_underlay(2, ipv6_underlay);
        cluster.network("app", 1, true).tasks = [(1, 1), (2, 2), (3, 1)].into();
        cluster.hosts.iter().for_each(|host| watch(&host.machine));
        cluster.tell();
        let net = cluster.networks["app"].clone();
        let [one, two, three] = [1, 2, 3].map(|task| cluster.start(&["app"], task));
        let addresses: [fn(&DesiredNetwork, u8) -> IpAddr; 2] = [DesiredNetwork::ipv4, DesiredNetwork::ipv6];
        for address in addresses {
            for (from, machine) in [(1, &one), (3, &three)] {
                let expected = ("task2".to_owned(), address(&net, from).to_string());
                assert_eq!(machine.ask(address(&net, 2), 80).unwrap(), expected);
                assert_eq!(machine.ask_udp(address(&net, 2), 80, 9000).unwrap(), expected);
                let (_, mut stream) = machine.open(address(&net, 2), 80).unwrap();
                assert!(carries(&mut stream, 3_000_000));
            }
            assert_eq!(two.ask(address(&net, 1), 80).unwrap().0, "task1");
            assert_eq!(one.ask(address(&net, 3), 80).unwrap().0, "task3");
            // A host reaches containers on other hosts through the overlay.
            assert_eq!(cluster.host(2).machine.ask(address(&net, 1), 80).unwrap().0, "task1");
            assert!(one.is_silent(address(&net, 9), 80));
        }
        for host in &cluster.hosts {
            assert!(watched(&host.machine, "all") > 1000);
            assert_eq!(watched(&host.machine, "group"), 0);
            host.machine.command("nft", &["delete table inet watch"]);
        }
        cluster.remove();
    }
}

#[test]
fn networks_are_isolated_and_a_container_can_join_two() {
    let mut cluster = Cluster::new(3);
    cluster.network("front", 1, true).tasks = [(1, 1), (2, 2), (5, 3)].into();
    cluster.network("back", 2, true).tasks = [(3, 2), (4, 3), (5, 3)].into();
    let secret = cluster.network("secret", 3, true);
    secret.tasks = [(6, 1), (7, 2)].into();
    secret.internal = true;
    cluster.tell();
    let [front, back, secret] = ["front", "back", "secret"].map(|name| cluster.networks[name].clone());
    let [one, two] = [1, 2].map(|task| cluster.start(&["front"], task));
    let [three, four] = [3, 4].map(|task| cluster.start(&["back"], task));
    let five = cluster.start(&["front", "back"], 5);
    let [six, seven] = [6, 7].map(|task| cluster.start(&["secret"], task));
    let outside = cluster.outside();
    outside.serve("outside", 80);
    let beyond = cluster.outside_addresses();
    let addresses: [fn(&DesiredNetwork, u8) -> IpAddr; 2] = [DesiredNetwork::ipv4, DesiredNetwork::ipv6];
    for (index, at) in addresses.into_iter().enumerate() {
        assert_eq!(one.ask(at(&front, 2), 80).unwrap().0, "task2");
        assert_eq!(three.ask(at(&back, 4), 80).unwrap().0, "task4");
        assert_eq!(five.ask(at(&front, 1), 80).unwrap(), ("task1".into(), at(&front, 5).to_string()));
        assert_eq!(five.ask(at(&back, 3), 80).unwrap(), ("task3".into(), at(&back, 5).to_string()));
        assert_eq!(four.ask(at(&back, 5), 80).unwrap().0, "task5");
        assert_eq!(six.ask(at(&secret, 7), 80).unwrap().0, "task7");
        // Both on the same host and across hosts.
        assert!(two.is_silent(at(&back, 3), 80));
        assert!(one.is_silent(at(&back, 4), 80));
        assert!(three.is_silent(at(&front, 1), 80));
        assert!(one.is_silent(at(&secret, 6), 80));
        assert!(six.is_silent(at(&front, 1), 80));
        // External servers see the host's address. An internal network cannot reach them.
        let host = cluster.host_addresses(1)[index].to_string();
        assert_eq!(one.ask(beyond[index], 80).unwrap(), ("outside".into(), host));
        assert!(six.is_silent(beyond[index], 80) && seven.is_silent(beyond[index], 80));
    }
    // Nor can traffic get in, whether by routes or by packets with a spoofed host address.
    outside.command("ip", &["route", "add", "10.77.0.0/16", "via", &underlay_ipv4(1).to_string()]);
    assert!(outside.is_silent(front.ipv4(1), 80));
    assert!(outside.is_silent(front.ipv4(own(1)), 8080));
    cluster.remove();
}

#[test]
fn host_accepts_overlay_packets_only_from_network_members() {
    let mut cluster = Cluster::new(2);
    cluster.network("app", 1, false).tasks = [(1, 1)].into();
    cluster.tell();
    let one = cluster.start(&["app"], 1);
    one.command("busybox", &["true"]);
    let net = cluster.networks["app"].clone();
    let outside = cluster.outside();
    // A non-member that knows the VNI, the port and all addresses.
    let mac = |last: u8| format!("02:42:0a:4d:01:{last:02x}");
    outside.command(
        "ip",
        &[
            "link",
            "add",
            "stolen",
            "type",
            "vxlan",
            "id",
            "4097",
            "dstport",
            "4792",
            "local",
            "192.0.2.99",
            "nolearning",
        ],
    );
    outside.command("ip", &["link", "set", "stolen", "address", &mac(own(2)), "up"]);
    outside.command("ip", &["address", "add", &format!("{}/24", net.ipv4(own(2))), "dev", "stolen"]);
    outside.command("ip", &["neighbour", "add", &net.ipv4(1).to_string(), "lladdr", &mac(1), "dev", "stolen"]);
    outside.command("bridge", &["fdb", "add", &mac(1), "dev", "stolen", "dst", "192.0.2.1", "self"]);
    let counted = || {
        let listed = cluster.host(1).machine.command("ip", &["-s", "link", "show", "stackx001001"]);
        let after = listed.lines().skip_while(|line| !line.contains("RX:")).nth(1).unwrap();
        after.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    assert!(outside.is_silent(net.ipv4(1), 80));
    assert_eq!(counted(), 0);
    // The same packet from a member host reaches the device.
    assert_eq!(cluster.host(2).machine.ask(net.ipv4(1), 80).unwrap().0, "task1");
    assert!(counted() > 0);
    cluster.remove();
}

/// When a host with a smaller MTU joins, the interfaces of running containers are lowered too.
#[test]
fn containers_follow_network_mtu_changes() {
    let mut cluster = Cluster::new(2);
    cluster.network("app", 1, true).tasks = [(1, 1), (2, 2)].into();
    cluster.tell();
    let net = cluster.networks["app"].clone();
    let [one, two] = [1, 2].map(|task| cluster.start(&["app"], task));
    for mtu in [1300, 1450] {
        for number in [1, 2] {
            let mut value = cluster.value(number);
            value.networks.values_mut().for_each(|network| network.mtu = mtu);
            let host = cluster.host(number);
            host.machine.wait(|| host.overlay.set(value)).unwrap();
            assert_eq!(cluster.reconcile(number), Reconciled::default());
        }
        for machine in [&one, &two] {
            let shown = machine.command("ip", &["link", "show", "eth0"]);
            assert!(shown.contains(&format!("mtu {mtu} ")), "{shown}");
        }
        let (_, mut stream) = one.open(net.ipv4(2), 80).unwrap();
        assert!(carries(&mut stream, 1 << 20));
    }
    cluster.stop(1, 1, one);
    cluster.stop(2, 2, two);
    cluster.remove();
}

#[test]
fn overlay_works_between_hosts_behind_nat() {
    let mut cluster = Cluster::behind_translation(2);
    cluster.network("app", 1, false).tasks = [(1, 1), (2, 2)].into();
    cluster.tell();
    let net = cluster.networks["app"].clone();
    let [one, two] = [1, 2].map(|task| cluster.start(&["app"], task));
    assert_eq!(one.ask(net.ipv4(2), 80).unwrap(), ("task2".into(), net.ipv4(1).to_string()));
    assert_eq!(two.ask_udp(net.ipv4(1), 80, 9000).unwrap().0, "task1");
    let host = cluster.host(1);
    assert_eq!(host.machine.wait(|| host.overlay.mtu_of(cluster.underlay(1))).unwrap(), Some(1500));
    assert_eq!(cluster.reconcile(1), Reconciled::default(), "nothing is left to do");
    cluster.remove();
}
