//! Reachability and source addresses.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use ipnet::Ipv4Net;
use stack_netlink::{NewLink, Route, Rtnetlink};
use stack_network::PortBinding;
use stack_oci::Protocol;

use crate::bridges::machines::{
    HOST, Machine, OUTSIDE, address, ask_udp, container, networks, nft, on_a_host, port, route_past_published_ports,
    set_bridge_filtering, still_echoes,
};

#[test]
fn containers_reach_each_other_the_host_and_the_outside() {
    on_a_host(async |host, outside| {
        for filtered in [true, false] {
            set_bridge_filtering(filtered);
            let root = tempfile::tempdir().unwrap();
            let networks = networks(root.path()).await;
            let (one, at_one) = container(&networks, "one", &["default"], &[]).await;
            let (two, at_two) = container(&networks, "two", &["default"], &[]).await;
            assert_eq!(one.ask(address(&at_two), 80).unwrap(), ("two".into(), address(&at_one).to_string()));
            assert_eq!(two.ask(address(&at_one), 80).unwrap().0, "one");
            assert_eq!(host.ask(address(&at_one), 80).unwrap().0, "one");
            assert_eq!(one.ask(address(&at_one), 80).unwrap().0, "one");
            let service = if filtered { 8001 } else { 8002 };
            host.serve("host", service);
            outside.serve("world", service);
            assert_eq!(one.ask(at_one.endpoints[0].gateway.unwrap().into(), service).unwrap().0, "host");
            // External servers see the host's address, not the container's.
            assert_eq!(one.ask(OUTSIDE.into(), service).unwrap(), ("world".into(), HOST.to_string()));
            networks.remove_all().await.unwrap();
        }
    });
}

#[test]
fn networks_are_isolated_and_only_published_ports_are_exposed() {
    on_a_host(async |_host, outside| {
        for filtered in [true, false] {
            set_bridge_filtering(filtered);
            let root = tempfile::tempdir().unwrap();
            let networks = networks(root.path()).await;
            let (front, at_front) = container(&networks, "front", &["front"], &[]).await;
            let (back, at_back) = container(&networks, "back", &["back"], &[]).await;
            let (both, at_both) = container(&networks, "both", &["front", "back"], &[]).await;
            assert!(front.is_rejected(address(&at_back), 80));
            assert!(back.is_rejected(address(&at_front), 80));
            assert_eq!(both.ask(address(&at_front), 80).unwrap().0, "front");
            assert_eq!(both.ask(address(&at_back), 80).unwrap().0, "back");
            assert_eq!(back.ask(at_both.endpoints[1].addresses().next().unwrap(), 80).unwrap().0, "both");
            if filtered {
                route_past_published_ports(&outside).await;
            }
            assert!(outside.is_rejected(address(&at_front), 80));
            networks.remove_all().await.unwrap();
        }
    });
}

#[test]
fn a_published_port_answers_from_everywhere() {
    on_a_host(async |host, outside| {
        for filtered in [true, false] {
            set_bridge_filtering(filtered);
            let root = tempfile::tempdir().unwrap();
            let networks = networks(root.path()).await;
            let (web, at_web) = container(&networks, "web", &["default"], &[port(8080, false)]).await;
            let (near, _) = container(&networks, "near", &["default"], &[]).await;
            let (far, _) = container(&networks, "far", &["other"], &[]).await;
            let gateway = IpAddr::V4(at_web.endpoints[0].gateway.unwrap());
            // From outside, with the source address preserved.
            assert_eq!(outside.ask(HOST.into(), 8080).unwrap(), ("web".into(), OUTSIDE.to_string()));
            let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
            for place in [HOST.into(), loopback, gateway, IpAddr::V4(Ipv4Addr::new(127, 9, 9, 9))] {
                assert_eq!(host.ask(place, 8080).unwrap().0, "web", "from the host by {place}");
            }
            for (name, machine) in [("near", &near), ("far", &far), ("web", &web)] {
                for place in [HOST.into(), gateway] {
                    assert_eq!(machine.ask(place, 8080).unwrap().0, "web", "from {name} by {place}");
                }
            }
            // A container's loopback is separate from the host's.
            assert!(near.is_rejected(loopback, 8080));
            networks.remove_all().await.unwrap();
            assert!(outside.is_rejected(HOST.into(), 8080));
        }
    });
}

#[test]
fn a_port_at_one_address_answers_only_there() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let local = PortBinding { host_ip: Some(Ipv4Addr::LOCALHOST.into()), ..port(8080, false) };
        container(&networks, "local", &["default"], &[local]).await;
        assert_eq!(host.ask(Ipv4Addr::LOCALHOST.into(), 8080).unwrap().0, "local");
        assert!(outside.is_rejected(HOST.into(), 8080));
        assert!(host.is_rejected(HOST.into(), 8080));
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn a_shared_port_is_balanced_over_those_that_are_ready() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let mut machines = Vec::new();
        for id in ["one", "two", "three"] {
            machines.push(container(&networks, id, &["default"], &[port(8080, true)]).await);
        }
        let responses = |count: usize| {
            let mut responses: Vec<String> = (0..count).map(|_| outside.ask(HOST.into(), 8080).unwrap().0).collect();
            responses.sort();
            responses
        };
        // The chance that 120 connections miss one of three backends is below 1 in 10^20.
        let mut seen = responses(120);
        seen.dedup();
        assert_eq!(seen, ["one", "three", "two"]);
        let mut open = loop {
            let (response, stream) = outside.open(HOST.into(), 8080).unwrap();
            if response.0 == "two" {
                break stream;
            }
        };
        networks.set_ready("two", false).await.unwrap();
        assert!(responses(60).iter().all(|name| name != "two"));
        assert!(still_echoes(&mut open), "a connection outlives its server's readiness");
        networks.set_ready("two", true).await.unwrap();
        networks.detach("one").await.unwrap();
        networks.detach("three").await.unwrap();
        assert!(still_echoes(&mut open), "a connection outlives changes of others");
        assert!(responses(20).iter().all(|name| name == "two"));
        networks.set_ready("two", false).await.unwrap();
        assert!(outside.is_rejected(HOST.into(), 8080));
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn udp_client_follows_the_port_to_its_next_backend() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let binding = PortBinding { protocol: Protocol::Udp, container_port: 53, ..port(5353, false) };
        let socket = outside.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        // Once a network exists, the kernel tracks packets sent to the host.
        networks.create_network("default").await.unwrap();
        for id in ["one", "two"] {
            socket.send_to(b"to nobody", (HOST, 5353)).unwrap();
            let (machine, _) = container(&networks, id, &["default"], std::slice::from_ref(&binding)).await;
            machine.serve_udp(id, 53);
            assert_eq!(ask_udp(&socket, HOST.into(), 5353).unwrap(), (id.to_owned(), OUTSIDE.to_string()));
            networks.detach(id).await.unwrap();
        }
        // A backend that is no longer ready gets nothing, not even from existing clients.
        let shared = PortBinding { shared: true, ..binding };
        let mut machines = Vec::new();
        for id in ["three", "four"] {
            let (machine, _) = container(&networks, id, &["default"], std::slice::from_ref(&shared)).await;
            machine.serve_udp(id, 53);
            machines.push(machine);
        }
        let (first, _) = ask_udp(&socket, HOST.into(), 5353).unwrap();
        networks.set_ready(&first, false).await.unwrap();
        assert_ne!(ask_udp(&socket, HOST.into(), 5353).unwrap().0, first);
        networks.remove_all().await.unwrap();
    });
}

/// The ruleset that Docker leaves on a host.
const DROPPING: &str = "table ip filter {
    chain FORWARD { type filter hook forward priority filter; policy drop; ip saddr 203.0.113.0/24 drop comment \"theirs\"; }
}";

#[test]
fn firewall_with_a_drop_policy_lets_containers_through() {
    on_a_host(async |host, outside| {
        set_bridge_filtering(true);
        nft(&host, &["-f", "-"], DROPPING);
        let before = nft(&host, &["list", "table", "ip", "filter"], "");
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let (one, _) = container(&networks, "one", &["default"], &[port(8080, false)]).await;
        let (_two, at_two) = container(&networks, "two", &["default"], &[]).await;
        outside.serve("world", 8001);
        assert_eq!(one.ask(OUTSIDE.into(), 8001).unwrap().0, "world");
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "one");
        assert_eq!(one.ask(address(&at_two), 80).unwrap().0, "two");
        assert_eq!(networks.warnings(), Vec::<String>::new());
        // The rules are added once, and again after the firewall is recreated.
        let after = nft(&host, &["list", "table", "ip", "filter"], "");
        networks.reconcile().await.unwrap();
        assert_eq!(nft(&host, &["list", "table", "ip", "filter"], ""), after);
        nft(&host, &["flush", "chain", "ip", "filter", "FORWARD"], "");
        assert!(outside.is_rejected(HOST.into(), 8080));
        networks.reconcile().await.unwrap();
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "one");
        nft(&host, &["-f", "-"], "flush table ip filter\ndelete table ip filter\n");
        nft(&host, &["-f", "-"], DROPPING);
        networks.reconcile().await.unwrap();
        networks.detach("one").await.unwrap();
        networks.detach("two").await.unwrap();
        networks.remove_network("default").await.unwrap();
        assert_eq!(nft(&host, &["list", "table", "ip", "filter"], ""), before, "of ours nothing is left");
        // A user's own table is left alone.
        nft(&host, &["-f", "-"], "table inet mine { chain f { type filter hook forward priority 0; policy drop; }; }");
        networks.create_network("default").await.unwrap();
        assert!(networks.warnings()[0].contains("`inet mine f`"), "{:?}", networks.warnings());
        networks.remove_all().await.unwrap();
        assert_eq!(nft(&host, &["list", "table", "ip", "filter"], ""), before);
    });
}

#[test]
fn host_that_was_not_a_router_does_not_forward_for_neighbours() {
    on_a_host(async |host, outside| {
        // A machine behind the host, on another link.
        let behind = Machine::new();
        let far = Ipv4Addr::new(198, 51, 100, 2);
        let link = Rtnetlink::open_in(&host.netns).unwrap();
        link.make_link(&NewLink::veth("up1", "up1", &behind.netns)).unwrap();
        for (machine, address) in [(&host, Ipv4Addr::new(198, 51, 100, 1)), (&behind, far)] {
            let connection = Rtnetlink::open_in(&machine.netns).unwrap();
            let index = connection.index_of("up1").unwrap();
            connection.add_address(index, Ipv4Net::new_assert(address, 24)).unwrap();
            connection.set_up("up1").unwrap();
        }
        for (machine, gateway) in [(&outside, HOST), (&behind, Ipv4Addr::new(198, 51, 100, 1))] {
            let connection = Rtnetlink::open_in(&machine.netns).unwrap();
            connection.add_route(&Route::default4().by(gateway)).unwrap();
        }
        behind.serve("behind", 80);
        for was_router in [false, true] {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", if was_router { "1" } else { "0" }).unwrap();
            let root = tempfile::tempdir().unwrap();
            let networks = networks(root.path()).await;
            networks.adopt(&[]).await.unwrap();
            let (one, _) = container(&networks, "one", &["default"], &[port(8080, false)]).await;
            assert_eq!(outside.is_rejected(far.into(), 80), !was_router, "was a router: {was_router}");
            assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "one");
            assert_eq!(one.ask(far.into(), 80).unwrap().0, "behind");
            // The next daemon finds forwarding already enabled by this one.
            drop(networks);
            let networks = crate::bridges::machines::networks(root.path()).await;
            networks.adopt(&["one".to_owned()]).await.unwrap();
            assert_eq!(outside.is_rejected(far.into(), 80), !was_router, "was a router: {was_router}");
            networks.remove_all().await.unwrap();
        }
    });
}
