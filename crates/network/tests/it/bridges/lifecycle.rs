//! Persistence, adoption, validation, repair and removal.

use std::net::{Ipv4Addr, TcpListener};

use ipnet::Ipv4Net;
use stack_netlink::{LinkChange, Route, Rtnetlink};
use stack_network::PortBinding;

use crate::bridges::machines::{
    HOST, Machine, OUTSIDE, address, container, links, networks, nft, on_a_host, port, request,
};

/// The error and its causes in one line.
fn text(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

#[test]
fn port_in_use_is_rejected_until_released() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        container(&networks, "one", &["default"], &[port(8080, false)]).await;
        let other = Machine::new();
        let attempt = async |ports: &[_]| networks.attach("two", &other.netns, &request(&["default"], ports)).await;
        let taken = attempt(&[port(9000, false), port(8080, true)]).await.unwrap_err();
        assert_eq!(text(&taken), "Bind for 0.0.0.0:8080 failed: port is already allocated (tcp, by container one)");
        // In use by a host process, on one address or on all.
        for at in [Ipv4Addr::UNSPECIFIED, HOST] {
            let listener = TcpListener::bind((at, 8081)).unwrap();
            let taken = attempt(&[port(9000, false), port(8081, false)]).await.unwrap_err();
            assert_eq!(
                text(&taken),
                "failed to bind host port 0.0.0.0:8081/tcp: address already in use by another process on this host"
            );
            drop(listener);
        }
        // The failed requests leaked neither their first port nor their addresses.
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9000)).unwrap();
        assert_eq!(networks.list()[0].containers.len(), 1);
        // Other processes cannot bind a published port.
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080)).unwrap_err();
        networks.detach("one").await.unwrap();
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080)).unwrap();
        attempt(&[port(8080, false)]).await.unwrap();
        other.serve("two", 80);
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "two");
        assert_eq!(host.ask(HOST.into(), 8080).unwrap().0, "two");
        // Ports with connections in TIME_WAIT count as free.
        networks.detach("two").await.unwrap();
        attempt(&[port(8080, false)]).await.unwrap();
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn random_port_is_free_and_reported() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let mut seen = Vec::new();
        for id in ["one", "two"] {
            let (_, got) = container(&networks, id, &["default"], &[port(0, false)]).await;
            let number = got.ports[0].host_port;
            assert!((32768..=60999).contains(&number), "{number}");
            assert_eq!(outside.ask(HOST.into(), number).unwrap().0, id);
            seen.push(number);
        }
        assert_ne!(seen[0], seen[1]);
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn one_port_of_a_range_is_taken_and_conflicts_are_named() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let range = PortBinding { host_port_last: Some(8003), ..port(8000, false) };
        // A process has one port of the range, and a container another.
        let _listener = TcpListener::bind((HOST, 8001)).unwrap();
        container(&networks, "two", &["default"], &[port(8002, false)]).await;
        let (_, first) = container(&networks, "first", &["default"], std::slice::from_ref(&range)).await;
        let (_, second) = container(&networks, "second", &["default"], std::slice::from_ref(&range)).await;
        assert_eq!((first.ports[0].host_port, second.ports[0].host_port), (8000, 8003));
        assert_eq!(first.ports[0].host_port_last, None);
        assert_eq!(outside.ask(HOST.into(), 8003).unwrap().0, "second");
        let machine = Machine::new();
        let third = request(&["default"], std::slice::from_ref(&range));
        let rejection = text(&networks.attach("third", &machine.netns, &third).await.unwrap_err());
        assert_eq!(
            rejection,
            "Bind for 0.0.0.0:8000-8003 failed: all ports are allocated (tcp: 8000 by container first, 8001 by another \
             process on this host, or by this container, 8002 by container two, and 1 more)"
        );
        networks.detach("first").await.unwrap();
        let third = networks.attach("third", &machine.netns, &third).await.unwrap();
        assert_eq!(third.ports[0].host_port, 8000);
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn restart_keeps_live_containers_and_drops_dead_ones() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let before = networks(root.path()).await;
        let (_one, at_one) = container(&before, "one", &["default"], &[port(8080, false)]).await;
        let (_two, _) = container(&before, "two", &["default", "other"], &[port(8081, false)]).await;
        before.set_ready("one", false).await.unwrap();
        drop(before);
        // Traffic continues while no engine runs.
        assert_eq!(outside.ask(HOST.into(), 8081).unwrap().0, "two");
        let after = networks(root.path()).await;
        assert_eq!(after.attachment("one"), Some(at_one.clone()));
        let adopted = after.adopt(&["one".to_owned()]).await.unwrap();
        assert_eq!((adopted.kept, adopted.forgotten), (vec!["one".to_owned()], vec!["two".to_owned()]));
        assert_eq!(after.attachment("two"), None);
        assert_eq!(links(&host).await.len(), 3, "two bridges and one link");
        assert!(outside.is_rejected(HOST.into(), 8081));
        // Readiness is persisted too.
        assert!(outside.is_rejected(HOST.into(), 8080));
        after.set_ready("one", true).await.unwrap();
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "one");
        // The port and address are reserved again.
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080)).unwrap_err();
        let (three, at_three) = container(&after, "three", &["default"], &[]).await;
        assert_ne!(address(&at_three), address(&at_one));
        assert_eq!(three.ask(address(&at_one), 80).unwrap().0, "one");
        after.remove_all().await.unwrap();
        assert_eq!(links(&host).await, Vec::<String>::new());
    });
}

#[test]
fn external_changes_are_repaired() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let (one, _) = container(&networks, "one", &["default"], &[port(8080, false)]).await;
        let (_two, at_two) = container(&networks, "two", &["default"], &[]).await;
        let reachable = || outside.ask(HOST.into(), 8080).is_ok_and(|response| response.0 == "one");
        assert!(reachable());

        nft(&host, &["flush", "ruleset"], "");
        assert!(outside.is_rejected(HOST.into(), 8080));
        networks.reconcile().await.unwrap();
        assert!(reachable());

        nft(&host, &["flush", "chain", "inet", "stack", "published-ports"], "");
        assert!(outside.is_rejected(HOST.into(), 8080));
        networks.reconcile().await.unwrap();
        assert!(reachable());

        let routes = Rtnetlink::open_in(&host.netns).unwrap();
        routes.remove_link("stack0").unwrap();
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
        networks.reconcile().await.unwrap();
        assert!(reachable());
        assert_eq!(one.ask(address(&at_two), 80).unwrap().0, "two");
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn torn_record_is_moved_aside() {
    on_a_host(async |_host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let before = networks(root.path()).await;
        container(&before, "one", &["default"], &[]).await;
        drop(before);
        let record = root.path().join("containers/one.json");
        let whole = std::fs::read(&record).unwrap();
        std::fs::write(&record, &whole[..whole.len() / 2]).unwrap();
        let after = networks(root.path()).await;
        assert_eq!(after.warnings().len(), 1);
        assert!(after.warnings()[0].contains("one.json"), "{:?}", after.warnings());
        after.adopt(&[]).await.unwrap();
        container(&after, "one", &["default"], &[]).await;
        after.remove_all().await.unwrap();
    });
}

#[test]
fn concurrent_containers_get_distinct_addresses() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        for name in ["default", "other"] {
            networks.create_network(name).await.unwrap();
        }
        let machines: Vec<Machine> = (0..20).map(|_| Machine::new()).collect();
        let ids: Vec<String> = (0..20).map(|index| format!("c{index}")).collect();
        let attached =
            futures::future::try_join_all(
                ids.iter().zip(&machines).map(|(id, machine)| {
                    let networks = &networks;
                    async move {
                        networks.attach(id, &machine.netns, &request(&["default", "other"], &[port(0, false)])).await
                    }
                }),
            )
            .await
            .unwrap();
        let mut addresses: Vec<String> = attached
            .iter()
            .flat_map(|got| &got.endpoints)
            .map(|endpoint| endpoint.address.unwrap().to_string())
            .collect();
        addresses.sort();
        addresses.dedup();
        assert_eq!(addresses.len(), 40);
        for ((id, machine), got) in ids.iter().zip(&machines).zip(&attached) {
            machine.serve(id, 80);
            assert_eq!(&outside.ask(HOST.into(), got.ports[0].host_port).unwrap().0, id);
        }
        futures::future::try_join_all(ids.iter().map(|id| networks.detach(id))).await.unwrap();
        assert_eq!(links(&host).await.len(), 2, "the bridges stay until their networks are removed");
        networks.remove_network("default").await.unwrap();
        networks.remove_network("other").await.unwrap();
        assert_eq!(links(&host).await, Vec::<String>::new());
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn subnets_avoid_host_routes() {
    on_a_host(async |host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let routes = Rtnetlink::open_in(&host.netns).unwrap();
        let there = Route::to(Ipv4Net::new_assert(Ipv4Addr::new(172, 30, 0, 0), 21));
        routes.add_route(&there.through(routes.index_of("up0").unwrap())).unwrap();
        let networks = networks(root.path()).await;
        let made = networks.create_network("default").await.unwrap();
        assert_eq!(made.subnet.unwrap().to_string(), "172.30.8.0/22");
        assert_eq!(networks.create_network("default").await.unwrap(), made);
        let (_one, _) = container(&networks, "one", &["default"], &[]).await;
        let rejection = networks.remove_network("default").await.unwrap_err();
        assert_eq!(text(&rejection), "the network `default` has 1 containers; remove them first");
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn detach_succeeds_after_the_namespace_is_gone() {
    on_a_host(async |host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let machine = Machine::new();
        networks.create_network("default").await.unwrap();
        networks.attach("one", &machine.netns, &request(&["default"], &[port(8080, false)])).await.unwrap();
        drop(machine);
        networks.detach("one").await.unwrap();
        networks.detach("one").await.unwrap();
        networks.detach("never-was").await.unwrap();
        assert_eq!(links(&host).await, ["stack0"]);
        networks.remove_all().await.unwrap();
        networks.remove_all().await.unwrap();
        assert_eq!(nft(&host, &["list", "tables"], ""), "");
    });
}

/// Compile-time check that the futures are `Send`, since the daemon's tasks move between threads.
#[test]
fn futures_are_send() {
    fn any_thread<T: Send>(_: T) {}
    on_a_host(async |host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        any_thread(&networks);
        any_thread(networks.attach("one", &host.netns, &request(&[], &[])));
        any_thread(networks.detach("one"));
        any_thread(networks.set_ready("one", true));
        any_thread(networks.adopt(&[]));
        any_thread(networks.reconcile());
        any_thread(networks.remove_network("default"));
        any_thread(networks.remove_all());
    });
}

#[test]
fn invalid_requests_are_rejected_with_a_reason() {
    on_a_host(async |_host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let machine = Machine::new();
        let rejected =
            async |id: &str, request: &_| text(&networks.attach(id, &machine.netns, request).await.unwrap_err());
        assert_eq!(rejected("one", &request(&["a"], &[])).await, "network a not found");
        networks.create_network("a").await.unwrap();
        let with_ports = request(&[], &[port(80, false)]);
        assert_eq!(rejected("one", &with_ports).await, "container one publishes ports but is not on any network");
        let twice = request(&["a", "a"], &[]);
        assert_eq!(rejected("one", &twice).await, "container one lists the network `a` twice");
        assert!(rejected("../etc/passwd", &request(&["a"], &[])).await.contains("invalid container id"));
        assert!(rejected("one", &request(&["a\nb"], &[])).await.contains("invalid network name"));
        let elsewhere = stack_network::PortBinding { host_ip: Some("203.0.113.9".parse().unwrap()), ..port(80, false) };
        assert!(rejected("one", &request(&["a"], &[elsewhere])).await.contains("this host has no such address"));
        networks.attach("one", &machine.netns, &request(&["a"], &[])).await.unwrap();
        assert!(rejected("one", &request(&["a"], &[])).await.contains("is already attached to its networks"));
        networks.remove_all().await.unwrap();
        let unusable = stack_network::NetworkConfig { prefix: "Much-too-long".to_owned(), ..Default::default() };
        let error = stack_network::Networks::open(root.path(), unusable).await.unwrap_err();
        assert!(text(&error).contains("lower-case letters and digits"), "{error}");
    });
}

#[test]
fn full_network_reports_no_free_address() {
    on_a_host(async |_host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let config = stack_network::NetworkConfig { subnet_length: 29, ..Default::default() };
        let networks = stack_network::Networks::open(root.path(), config).await.unwrap();
        networks.create_network("small").await.unwrap();
        let machines: Vec<Machine> = (0..6).map(|_| Machine::new()).collect();
        for (index, machine) in machines.iter().enumerate().take(5) {
            networks.attach(&format!("c{index}"), &machine.netns, &request(&["small"], &[])).await.unwrap();
        }
        let full = networks.attach("c5", &machines[5].netns, &request(&["small"], &[])).await.unwrap_err();
        assert_eq!(text(&full), "the network `small` (172.30.0.0/29) has no free address; 5 are in use");
        networks.detach("c2").await.unwrap();
        networks.attach("c5", &machines[5].netns, &request(&["small"], &[])).await.unwrap();
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn published_ports_answer_again_after_all_tables_were_flushed() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = std::sync::Arc::new(networks(root.path()).await);
        let (one, _) = container(&networks, "one", &["default"], &[port(8080, false)]).await;
        outside.serve("world", 8001);
        let keeping = {
            let networks = std::sync::Arc::clone(&networks);
            stack_spawn::spawn(async move { networks.keep().await })
        };
        // Reloading the nftables service does this.
        nft(&host, &["flush", "ruleset"], "");
        let until = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while outside.is_rejected(HOST.into(), 8080) {
            assert!(std::time::Instant::now() < until, "the port does not answer again");
        }
        assert_eq!(one.ask(OUTSIDE.into(), 8001).unwrap(), ("world".into(), HOST.to_string()));
        keeping.abort();
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn bridge_mtu_matches_the_default_route_link() {
    on_a_host(async |host, _outside| {
        let link = Rtnetlink::open_in(&host.netns).unwrap();
        let up0 = link.index_of("up0").unwrap();
        link.change_link(up0, &[LinkChange::Mtu(1400)]).unwrap();
        link.add_route(&Route::default4().by(OUTSIDE)).unwrap();
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let mtu = async |machine: &Machine, name: &str| {
            let connection = Rtnetlink::open_in(&machine.netns).unwrap();
            connection.link(name).unwrap().unwrap().mtu
        };
        let (one, _) = container(&networks, "one", &["default"], &[]).await;
        assert_eq!((mtu(&host, "stack0").await, mtu(&one, "eth0").await), (1400, 1400));
        // Later containers get the same MTU as existing ones.
        link.change_link(up0, &[LinkChange::Mtu(1500)]).unwrap();
        let (two, _) = container(&networks, "two", &["default"], &[]).await;
        assert_eq!(mtu(&two, "eth0").await, 1400);
        networks.remove_all().await.unwrap();
    });
}

#[test]
fn a_network_has_room_for_as_many_containers_as_a_bridge_has_ports() {
    on_a_host(async |_host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let networks = networks(root.path()).await;
        let made = networks.create_network("default").await.unwrap();
        assert_eq!(made.subnet.unwrap().hosts().count(), 1022, "one of them is the bridge's");
        networks.remove_all().await.unwrap();
    });
}
