//! macvlan, ipvlan and their parent interfaces.
#![expect(clippy::unwrap_used, reason = "what fails here fails the test")]

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use stack_netlink::{IpvlanMode as KernelMode, IpvlanReach as KernelReach, LinkKind, NewLink, Route, Rtnetlink};
use stack_network::{
    AttachError, Driver, FurtherSubnet, IpvlanMode, IpvlanReach, MacAddress, MacvlanMode, NetworkEndpoint,
    NetworkError, NetworkSettings,
};

use crate::bridges::machines::{
    HOST, HOST6, Machine, OUTSIDE, OUTSIDE6, address, container, link6, links, networks, on_a_host, port, request,
};

/// An address of the outside machine that is not on any container's subnet.
const FAR: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

fn macvlan(parent: Option<&str>, mode: MacvlanMode) -> NetworkSettings {
    NetworkSettings {
        driver: Driver::Macvlan { parent: parent.map(str::to_owned), mode },
        subnet: Some("192.0.2.0/24".parse().unwrap()),
        range: Some("192.0.2.16/28".parse().unwrap()),
        gateway: Some(OUTSIDE),
        auxiliary: [("host".to_owned(), HOST.into())].into(),
        ..NetworkSettings::default()
    }
}

fn ipvlan(parent: Option<&str>, mode: IpvlanMode) -> NetworkSettings {
    NetworkSettings {
        driver: Driver::Ipvlan { parent: parent.map(str::to_owned), mode, reach: IpvlanReach::Bridge },
        ..macvlan(None, MacvlanMode::Bridge)
    }
}

fn endpoint(name: &str) -> NetworkEndpoint {
    NetworkEndpoint { name: name.to_owned(), ..NetworkEndpoint::default() }
}

fn connection(machine: &Machine) -> Rtnetlink {
    Rtnetlink::open_in(&machine.netns).unwrap()
}

/// Whether this kernel supports VLAN, dummy and ipvlan links.
async fn kinds() -> [bool; 3] {
    let scratch = Machine::new();
    let connection = connection(&scratch);
    let ipvlan = LinkKind::Ipvlan { parent: 1, mode: KernelMode::L2, reach: KernelReach::Bridge };
    [LinkKind::Vlan { parent: 1, id: 7 }, LinkKind::Dummy, ipvlan]
        .map(|kind| !connection.make_link(&NewLink::new("probe", kind)).is_err_and(|error| error.is_unsupported()))
}

#[test]
fn macvlan_containers_appear_as_separate_machines() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let index = connection(&outside).index_of("lo").unwrap();
        connection(&outside).add_address(index, Ipv4Net::new_assert(FAR, 32)).unwrap();
        outside.serve("world", 8001);
        let host = Machine { netns: std::fs::File::open("/proc/thread-self/ns/net").unwrap() };
        host.serve("host", 80);
        link6(&host, &outside).await;
        let settings = NetworkSettings {
            ipv6: true,
            subnet6: Some("2001:db8::/64".parse().unwrap()),
            gateway6: Some(OUTSIDE6),
            auxiliary: [("host".to_owned(), HOST.into()), ("host6".to_owned(), HOST6.into())].into(),
            ..macvlan(Some("up0"), MacvlanMode::Bridge)
        };
        let made = all.make_network("lan", &settings).await.unwrap();
        assert_eq!((made.link.as_str(), made.made_parent, made.is_internal()), ("up0", false, false));
        let (one, at_one) = container(&all, "one", &["lan"], &[port(8080, false)]).await;
        let (two, at_two) = container(&all, "two", &["lan"], &[port(8080, false)]).await;
        // No host ports are published, so both may request the same port.
        assert_eq!((at_one.ports.len(), at_two.ports.len()), (0, 0));
        assert_eq!(address(&at_one), IpAddr::from([192, 0, 2, 16]));
        assert_eq!(one.ask(address(&at_two), 80).unwrap(), ("two".to_owned(), "192.0.2.16".to_owned()));
        assert_eq!(outside.ask(address(&at_two), 80).unwrap(), ("two".to_owned(), "192.0.2.2".to_owned()));
        assert_eq!(one.ask(OUTSIDE.into(), 8001).unwrap(), ("world".to_owned(), "192.0.2.16".to_owned()));
        assert_eq!(two.ask(FAR.into(), 8001).unwrap(), ("world".to_owned(), "192.0.2.17".to_owned()));
        one.serve6("one6", 81);
        let six = IpAddr::V6(at_one.endpoints[0].ipv6.unwrap().net.addr());
        assert_eq!(two.ask(six, 81).unwrap().0, "one6");
        assert_eq!(outside.ask(six, 81).unwrap().0, "one6");
        // A parent and its sub-interfaces cannot reach each other.
        assert!(one.is_rejected(HOST.into(), 80) && host.is_rejected(address(&at_one), 80));
        assert!(!all.ruleset_text().contains("up0"), "{}", all.ruleset_text());

        let rejection = all.remove_network("lan").await.unwrap_err();
        assert!(matches!(rejection, NetworkError::InUse { count: 2, .. }), "{rejection}");
        // The state survives an engine restart.
        drop(all);
        let all = networks(root.path()).await;
        all.adopt(&["one".to_owned(), "two".to_owned()]).await.unwrap();
        assert_eq!(one.ask(address(&at_two), 80).unwrap().0, "two");
        all.detach("one").await.unwrap();
        all.detach("two").await.unwrap();
        drop((one, two));
        all.remove_network("lan").await.unwrap();
        assert_eq!(std::fs::read_dir(root.path().join("networks")).unwrap().count(), 0);
        assert!(links(&host).await.is_empty());
        all.remove_all().await.unwrap();
    });
}

#[test]
fn a_container_joins_a_macvlan_beside_a_bridge_and_leaves_it() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        all.make_network("lan", &macvlan(Some("up0"), MacvlanMode::Bridge)).await.unwrap();
        let (web, _) = container(&all, "web", &["front"], &[port(8080, false)]).await;
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "web");
        let expected = NetworkEndpoint {
            address: Some([192, 0, 2, 77].into()),
            mac: Some(MacAddress([2, 0, 0, 0, 0, 7])),
            priority: 5,
            ..endpoint("lan")
        };
        let joined = all.connect("web", &web.netns, &expected).await.unwrap();
        assert_eq!((joined.interface.as_str(), joined.mac.as_str()), ("eth1", "02:00:00:00:00:07"));
        assert_eq!(outside.ask([192, 0, 2, 77].into(), 80).unwrap().0, "web");
        // Published ports cannot be served while the default route bypasses the host.
        assert!(!all.ruleset_text().contains("dnat ip to"), "{}", all.ruleset_text());
        all.disconnect("web", Some(&web.netns), "lan").await.unwrap();
        assert!(outside.is_rejected([192, 0, 2, 77].into(), 80));
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "web");
        // The IP and MAC addresses are free immediately.
        all.connect("web", &web.netns, &expected).await.unwrap();
        assert_eq!(outside.ask([192, 0, 2, 77].into(), 80).unwrap().0, "web");
        let gone = connection(&web).remove_link("eth1");
        gone.unwrap();
        all.detach("web").await.unwrap();
        // They are also free after a container that is still being torn down.
        let again = Machine::new();
        let mut wish = request(&[], &[]);
        wish.networks.push(expected.clone());
        all.attach("again", &again.netns, &wish).await.unwrap();
        all.detach("again").await.unwrap();
        let third = Machine::new();
        {
            let mut attaching = std::pin::pin!(all.attach("third", &third.netns, &wish));
            let early = tokio::time::timeout(std::time::Duration::from_millis(300), &mut attaching).await;
            assert!(early.is_err(), "the link-layer address is taken: {early:?}");
            drop(again);
            attaching.await.unwrap();
        }
        all.detach("third").await.unwrap();
        all.remove_all().await.unwrap();
    });
}

#[test]
fn macvlan_mode_determines_reachability() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        outside.serve("world", 8001);
        all.make_network("private", &macvlan(Some("up0"), MacvlanMode::Private)).await.unwrap();
        let (one, _) = container(&all, "one", &["private"], &[]).await;
        let (two, at_two) = container(&all, "two", &["private"], &[]).await;
        assert!(one.is_rejected(address(&at_two), 80));
        assert_eq!(two.ask(OUTSIDE.into(), 8001).unwrap().0, "world");
        let rejection = all.make_network("pass", &on("10.9.0.0/24", MacvlanMode::Passthru)).await.unwrap_err();
        assert_eq!(
            rejection.to_string(),
            "cannot use mode passthru, macvlan network private is already using parent interface up0"
        );
        let beside = all.make_network("beside", &on("10.9.0.0/24", MacvlanMode::Bridge)).await.unwrap();
        assert_eq!(beside.link, "up0");
        all.remove_network("beside").await.unwrap();
        let rejection =
            all.make_network("beside", &macvlan(Some("up0"), MacvlanMode::Bridge)).await.unwrap_err().to_string();
        assert!(rejection.contains("Pool overlaps with other one on this address space"), "{rejection}");
        for (id, machine) in [("one", one), ("two", two)] {
            all.detach(id).await.unwrap();
            // The running server keeps the namespace alive.
            connection(&machine).remove_link("eth0").unwrap();
        }
        all.remove_network("private").await.unwrap();

        let pass = all.make_network("pass", &macvlan(Some("up0"), MacvlanMode::Passthru)).await.unwrap();
        assert!(pass.settings.driver.parent() == Some("up0"));
        let (_alone, at_alone) = container(&all, "alone", &["pass"], &[]).await;
        assert_eq!(outside.ask(address(&at_alone), 80).unwrap().0, "alone");
        let other = Machine::new();
        let rejection = all.attach("other", &other.netns, &request(&["pass"], &[])).await.unwrap_err();
        assert!(matches!(&rejection, AttachError::ForOne { owner, .. } if owner == "alone"), "{rejection}");
        let rejection = all.make_network("more", &on("10.9.0.0/24", MacvlanMode::Bridge)).await.unwrap_err();
        assert_eq!(
            rejection.to_string(),
            "macvlan network pass is already using parent interface up0 in mode passthru"
        );
        all.remove_all().await.unwrap();
    });
}

fn on(subnet: &str, mode: MacvlanMode) -> NetworkSettings {
    NetworkSettings {
        driver: Driver::Macvlan { parent: Some("up0".to_owned()), mode },
        subnet: Some(subnet.parse().unwrap()),
        ..NetworkSettings::default()
    }
}

#[test]
fn several_subnets_of_a_family_are_used_one_after_the_other() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let further = |subnet: &str, gateway: &str| FurtherSubnet {
            subnet: subnet.parse().unwrap(),
            range: None,
            gateway: gateway.parse().ok(),
        };
        let settings = NetworkSettings {
            // Room for two addresses.
            range: Some("192.0.2.16/31".parse().unwrap()),
            ipv6: true,
            subnet6: Some("fd00:2::/64".parse().unwrap()),
            further: vec![further("198.51.100.0/24", "198.51.100.1"), further("fd00:3::/64", "")],
            ..macvlan(Some("up0"), MacvlanMode::Bridge)
        };
        let made = all.make_network("lan", &settings).await.unwrap();
        assert_eq!(made.subnets().count(), 4);
        // The outside machine is the router of both subnets.
        let connection = connection(&outside);
        let index = connection.index_of("up0").unwrap();
        connection.add_address(index, Ipv4Net::new_assert(FAR, 24)).unwrap();
        let mut given = Vec::new();
        let mut machines = Vec::new();
        for id in ["one", "two", "three"] {
            let machine = Machine::new();
            let got = all.attach(id, &machine.netns, &request(&["lan"], &[])).await.unwrap();
            let endpoint = &got.endpoints[0];
            given.push((endpoint.address.unwrap().to_string(), endpoint.gateway.unwrap().to_string()));
            assert!(endpoint.ipv6.unwrap().net.to_string().starts_with("fd00:2::"), "{endpoint:?}");
            machines.push(machine);
        }
        let expected = [("192.0.2.16/24", OUTSIDE.to_string()), ("192.0.2.17/24", OUTSIDE.to_string())];
        assert_eq!(given[..2], expected.map(|(address, gateway)| (address.to_owned(), gateway)));
        assert_eq!(given[2], ("198.51.100.2/24".to_owned(), FAR.to_string()));
        outside.serve("router", 8001);
        assert_eq!(machines[2].ask(FAR.into(), 8001).unwrap(), ("router".to_owned(), "198.51.100.2".to_owned()));
        // A requested address may be in any of the subnets.
        let mut asked = request(&["lan"], &[]);
        asked.networks[0].address = Some("198.51.100.77".parse().unwrap());
        asked.networks[0].address6 = Some("fd00:3::77".parse().unwrap());
        let machine = Machine::new();
        let got = all.attach("four", &machine.netns, &asked).await.unwrap();
        assert_eq!(got.endpoints[0].ipv6.unwrap().gateway.to_string(), "fd00:3::1");
        asked.networks[0].address = Some("203.0.113.7".parse().unwrap());
        let rejection = all.attach("five", &Machine::new().netns, &asked).await.unwrap_err();
        assert!(rejection.to_string().ends_with("`lan` has 192.0.2.0/24, 198.51.100.0/24"), "{rejection}");
        for id in ["one", "two", "three", "four"] {
            all.detach(id).await.unwrap();
        }
        all.remove_all().await.unwrap();
        drop(host);
    });
}

#[test]
fn macvlan_without_addresses_connects_at_layer_2() {
    on_a_host(async |_host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let settings = NetworkSettings {
            driver: Driver::Macvlan { parent: Some("up0".to_owned()), mode: MacvlanMode::Bridge },
            without_ipv4: true,
            ..NetworkSettings::default()
        };
        all.make_network("frames", &settings).await.unwrap();
        let machine = Machine::new();
        let got = all.attach("one", &machine.netns, &request(&["frames"], &[])).await.unwrap();
        assert_eq!(got.endpoints[0].addresses().count(), 0);
        assert_eq!(links(&machine).await, ["eth0"]);
        let other = Machine::new();
        let beside = all.attach("two", &other.netns, &request(&["frames"], &[])).await.unwrap();
        assert_ne!(got.endpoints[0].mac, beside.endpoints[0].mac);
        let third = ipvlan(Some("up0"), IpvlanMode::L3);
        let third = NetworkSettings { subnet: None, range: None, gateway: None, without_ipv4: true, ..third };
        let third = NetworkSettings { auxiliary: [].into(), ..third };
        let rejection = all.make_network("routes", &third).await.unwrap_err();
        assert_eq!(rejection.to_string(), "invalid network config: IPv4 or IPv6 must be enabled");
        all.detach("one").await.unwrap();
        all.detach("two").await.unwrap();
        all.remove_all().await.unwrap();
    });
}

#[test]
fn missing_parent_is_reported() {
    on_a_host(async |host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let parents = [
            (
                "up7",
                "up7 was not found on this host: only VLAN interfaces, such as eth0.10, can be created automatically",
            ),
            ("up7.10", "up7.10 was not found on this host: its VLANs can be created once the interface up7 exists"),
            ("up0.5000", "vlan id must be between 1 and 4094, received: 5000"),
            ("lo", "loopback interface is not a valid macvlan parent link"),
        ];
        for (parent, text) in parents {
            let rejection = all.make_network("lan", &macvlan(Some(parent), MacvlanMode::Bridge)).await.unwrap_err();
            assert!(rejection.to_string().contains(text), "{rejection}");
        }
        assert!(all.list().is_empty());
        all.make_network("lan", &macvlan(Some("up0"), MacvlanMode::Bridge)).await.unwrap();
        connection(&host).remove_link("up0").unwrap();
        let one = Machine::new();
        let rejection = all.attach("one", &one.netns, &request(&["lan"], &[])).await.unwrap_err();
        assert!(rejection.to_string().contains("requested parent interface up0 was not found"), "{rejection}");
        // The daemon still starts, and the network can be removed.
        drop(all);
        let all = networks(root.path()).await;
        let reported = all.adopt(&[]).await.unwrap_err().to_string();
        assert!(reported.contains("up0 was not found"), "{reported}");
        all.remove_network("lan").await.unwrap();
        all.remove_all().await.unwrap();
    });
}

#[test]
fn vlan_and_dummy_parents_are_created_and_removed_with_their_networks() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let [has_vlan, has_dummy, _] = kinds().await;
        let vlan = |subnet: &str| NetworkSettings {
            driver: Driver::Macvlan { parent: Some("up0.10".to_owned()), mode: MacvlanMode::Bridge },
            subnet: Some(subnet.parse().unwrap()),
            ..NetworkSettings::default()
        };
        match all.make_network("tagged", &vlan("10.10.0.0/24")).await {
            Ok(made) => {
                assert!(has_vlan && made.made_parent, "{made:?}");
                all.make_network("too", &vlan("10.11.0.0/24")).await.unwrap();
                let out = connection(&outside);
                let parent = out.index_of("up0").unwrap();
                out.make_link(&NewLink::new("up0.10", LinkKind::Vlan { parent, id: 10 })).unwrap();
                let index = out.index_of("up0.10").unwrap();
                out.add_address(index, Ipv4Net::new_assert([10, 10, 0, 99].into(), 24)).unwrap();
                out.set_up("up0.10").unwrap();
                let (_web, at_web) = container(&all, "web", &["tagged"], &[]).await;
                assert_eq!(outside.ask(address(&at_web), 80).unwrap().1, "10.10.0.99");
                all.detach("web").await.unwrap();
                all.remove_network("tagged").await.unwrap();
                assert_eq!(links(&host).await, ["up0.10"]);
                // A deleted parent is recreated.
                connection(&host).remove_link("up0.10").unwrap();
                drop(all);
                let all = networks(root.path()).await;
                all.adopt(&[]).await.unwrap();
                assert_eq!(links(&host).await, ["up0.10"]);
                all.remove_network("too").await.unwrap();
                assert!(links(&host).await.is_empty());
            }
            Err(error) => {
                assert!(!has_vlan && error.to_string().contains("does not support vlan interfaces"), "{error}")
            }
        }
        let all = networks(root.path()).await;
        let internal = NetworkSettings { internal: true, ..macvlan(Some("up0"), MacvlanMode::Bridge) };
        for settings in [macvlan(None, MacvlanMode::Bridge), internal] {
            match all.make_network("inner", &settings).await {
                Ok(made) => {
                    assert!(
                        has_dummy && made.is_internal() && made.link == format!("dm-{}", &made.id[..12]),
                        "{made:?}"
                    );
                    assert_eq!(links(&host).await, std::slice::from_ref(&made.link));
                    let (one, _) = container(&all, "one", &["inner"], &[]).await;
                    let (_two, at_two) = container(&all, "two", &["inner"], &[]).await;
                    assert_eq!(one.ask(address(&at_two), 80).unwrap().0, "two");
                    assert!(one.is_rejected(OUTSIDE.into(), 8001));
                    all.detach("one").await.unwrap();
                    all.detach("two").await.unwrap();
                    all.remove_network("inner").await.unwrap();
                }
                Err(error) => {
                    assert!(!has_dummy && error.to_string().contains("does not support dummy interfaces"), "{error}");
                }
            }
            assert!(links(&host).await.is_empty());
        }
        all.remove_all().await.unwrap();
    });
}

#[test]
fn ipvlan_containers_share_the_parent_mac_address() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        outside.serve("world", 8001);
        match all.make_network("lan", &ipvlan(Some("up0"), IpvlanMode::L2)).await {
            Ok(_) => {}
            Err(error) => {
                let reported = error.to_string();
                assert!(!kinds().await[2] && reported.contains("does not support ipvlan interfaces"), "{reported}");
                assert!(all.list().is_empty());
                stack_testenv::skip("this kernel has no ipvlan; only the rejection was checked");
            }
        }
        let (one, at_one) = container(&all, "one", &["lan"], &[]).await;
        let (two, at_two) = container(&all, "two", &["lan"], &[]).await;
        assert_eq!(at_one.endpoints[0].mac, "");
        assert_eq!(one.ask(address(&at_two), 80).unwrap().0, "two");
        assert_eq!(outside.ask(address(&at_one), 80).unwrap().0, "one");
        assert_eq!(two.ask(OUTSIDE.into(), 8001).unwrap(), ("world".to_owned(), "192.0.2.17".to_owned()));
        let rejection = all.make_network("too", &ipvlan(Some("up0"), IpvlanMode::L2)).await.unwrap_err();
        assert!(rejection.to_string().contains("network lan is already using parent interface up0"), "{rejection}");
        let third = Machine::new();
        let mut wish = request(&["lan"], &[]);
        wish.networks[0].mac = Some(MacAddress([2, 0, 0, 0, 0, 7]));
        let rejection = all.attach("third", &third.netns, &wish).await.unwrap_err();
        assert!(rejection.to_string().contains("do not support custom mac address"), "{rejection}");
        for (id, machine) in [("one", one), ("two", two)] {
            all.detach(id).await.unwrap();
            // The running server keeps the namespace alive.
            connection(&machine).remove_link("eth0").unwrap();
        }
        all.remove_network("lan").await.unwrap();

        // In L3 mode the host's kernel routes: other machines need a route, and containers have no gateway.
        let routed = NetworkSettings {
            subnet: Some("10.77.0.0/24".parse().unwrap()),
            range: None,
            gateway: None,
            auxiliary: [].into(),
            ..ipvlan(Some("up0"), IpvlanMode::L3)
        };
        all.make_network("routed", &routed).await.unwrap();
        let (_web, at_web) = container(&all, "web", &["routed"], &[]).await;
        assert!(at_web.endpoints[0].routes_by_interface);
        let index = connection(&outside).index_of("up0").unwrap();
        let route = Route::to(Ipv4Net::new_assert([10, 77, 0, 0].into(), 24)).through(index).by(HOST);
        connection(&outside).add_route(&route).unwrap();
        assert_eq!(outside.ask(address(&at_web), 80).unwrap().0, "web");
        all.remove_all().await.unwrap();
        assert!(links(&host).await.is_empty());
    });
}
