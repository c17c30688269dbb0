//! Networks with custom settings, and containers that join and leave them.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use stack_netlink::{LinkChange, Route, Rtnetlink};
use stack_network::{AttachError, NetworkEndpoint, NetworkError, NetworkSettings, PortBinding};

use crate::bridges::machines::{HOST, address, container, links, networks, on_a_host, port, request};

#[expect(clippy::unwrap_used, reason = "what fails here fails the test")]
fn on(subnet: &str) -> NetworkSettings {
    NetworkSettings { subnet: Some(subnet.parse().unwrap()), ..NetworkSettings::default() }
}

fn endpoint(name: &str) -> NetworkEndpoint {
    NetworkEndpoint { name: name.to_owned(), ..NetworkEndpoint::default() }
}

#[test]
fn published_port_and_default_route_follow_the_primary_network() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        all.make_network("b", &on("10.50.0.0/24")).await.unwrap();
        all.make_network("a", &on("10.51.0.0/24")).await.unwrap();
        let (web, _) = container(&all, "web", &["b"], &[port(8080, false)]).await;
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "web");
        let joined = all.connect("web", &web.netns, &endpoint("a")).await.unwrap();
        assert_eq!(
            (joined.interface.as_str(), joined.address.unwrap().to_string()),
            ("eth1", "10.51.0.2/24".to_owned())
        );
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap(), ("web".to_owned(), "192.0.2.2".to_owned()));
        assert!(all.ruleset_text().contains("dnat ip to 10.51.0.2:80"), "{}", all.ruleset_text());
        outside.serve("world", 8001);
        assert_eq!(web.ask(crate::bridges::machines::OUTSIDE.into(), 8001).unwrap().0, "world");
        let twice = all.connect("web", &web.netns, &endpoint("a")).await.unwrap_err();
        assert!(matches!(twice, AttachError::Connected { .. }), "{twice}");
        all.disconnect("web", Some(&web.netns), "a").await.unwrap();
        assert!(all.ruleset_text().contains("dnat ip to 10.50.0.2:80"));
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "web");
        // On reconnecting, the interface gets the free number.
        let again = all.connect("web", &web.netns, &NetworkEndpoint { priority: 3, ..endpoint("a") }).await.unwrap();
        assert_eq!(again.interface, "eth1");
        // The state survives an engine restart.
        drop(all);
        let all = networks(root.path()).await;
        all.adopt(&["web".to_owned()]).await.unwrap();
        assert_eq!(all.attachment("web").unwrap().endpoints.len(), 2);
        assert_eq!(outside.ask(HOST.into(), 8080).unwrap().0, "web");
        all.detach("web").await.unwrap();
        all.remove_network("a").await.unwrap();
        all.remove_network("b").await.unwrap();
        assert_eq!(links(&host).await, Vec::<String>::new());
        all.remove_all().await.unwrap();
    });
}

#[test]
fn configuration_network_cannot_be_removed_while_in_use() {
    on_a_host(async |_host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let kept = all.make_template("kept", &on("10.53.0.0/24")).await.unwrap();
        let wrong = NetworkSettings { mtu: Some(1), ..on("10.54.0.0/24") };
        assert!(matches!(all.make_template("wrong", &wrong).await.unwrap_err(), NetworkError::Settings { .. }));
        for taken in
            [all.make_network("kept", &on("10.54.0.0/24")).await.err(), all.make_template("kept", &wrong).await.err()]
        {
            assert!(matches!(taken, Some(NetworkError::Exists { .. } | NetworkError::Settings { .. })), "{taken:?}");
        }
        let settings = NetworkSettings { made_from: Some("kept".to_owned()), ..kept.settings.clone() };
        all.make_network("made", &settings).await.unwrap();
        drop(all);
        let all = networks(root.path()).await;
        all.adopt(&[]).await.unwrap();
        assert_eq!(all.templates(), [kept]);
        let rejection = all.remove_template("kept").await.unwrap_err();
        assert!(matches!(rejection, NetworkError::TemplateInUse { .. }), "{rejection}");
        all.remove_network("made").await.unwrap();
        all.remove_template("kept").await.unwrap();
        all.remove_template("kept").await.unwrap();
        assert_eq!(std::fs::read_dir(root.path().join("templates")).unwrap().count(), 0);
        all.remove_all().await.unwrap();
    });
}

#[test]
fn settings_persist_and_host_conflicts_are_rejected() {
    on_a_host(async |host, _outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let settings = NetworkSettings {
            range: Some("10.52.4.0/30".parse().unwrap()),
            gateway: Some(Ipv4Addr::new(10, 52, 0, 9)),
            auxiliary: [("x".to_owned(), Ipv4Addr::new(10, 52, 4, 0).into())].into(),
            bridge: Some("mine".to_owned()),
            labels: [("a".to_owned(), "b".to_owned())].into(),
            ..on("10.52.0.0/16")
        };
        let made = all.make_network("n", &settings).await.unwrap();
        assert_eq!((made.id.len(), made.settings == settings), (64, true));
        for (name, other) in [("n", on("10.60.0.0/24")), ("m", on("10.52.9.0/24")), ("m", on("192.0.2.0/24"))] {
            let rejection = all.make_network(name, &other).await.unwrap_err();
            assert!(matches!(rejection, NetworkError::Exists { .. } | NetworkError::Overlap { .. }), "{rejection}");
        }
        let mut got = Vec::new();
        for id in ["one", "two", "three"] {
            got.push(address(&container(&all, id, &["n"], &[]).await.1).to_string());
        }
        assert_eq!(got, ["10.52.4.1", "10.52.4.2", "10.52.4.3"]);
        let machine = crate::bridges::machines::Machine::new();
        let full = all.attach("four", &machine.netns, &request(&["n"], &[])).await.unwrap_err();
        assert!(matches!(full, AttachError::NoAddress { .. }), "{full}");
        let mut fixed = request(&["n"], &[]);
        for (expected, fine) in
            [([10, 52, 4, 1], false), ([10, 53, 0, 1], false), ([10, 52, 0, 9], false), ([10, 52, 200, 1], true)]
        {
            fixed.networks[0].address = Some(expected.into());
            assert_eq!(all.attach("four", &machine.netns, &fixed).await.is_ok(), fine, "{expected:?}");
        }
        drop(all);
        let all = networks(root.path()).await;
        all.adopt(&[]).await.unwrap();
        assert_eq!(all.list()[0].network, made);
        assert_eq!(links(&host).await, ["mine"]);
        all.remove_all().await.unwrap();
        assert_eq!(links(&host).await, Vec::<String>::new());
    });
}

#[test]
fn internal_networks_and_isolated_containers() {
    on_a_host(async |_host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        all.make_network("inner", &NetworkSettings { internal: true, ..on("10.54.0.0/24") }).await.unwrap();
        all.make_network("alone", &NetworkSettings { isolated: true, ..on("10.55.0.0/24") }).await.unwrap();
        let (one, _) = container(&all, "one", &["inner"], &[]).await;
        let (_two, at_two) = container(&all, "two", &["inner"], &[]).await;
        let (three, _) = container(&all, "three", &["alone"], &[]).await;
        let (_four, at_four) = container(&all, "four", &["alone"], &[port(8084, false)]).await;
        outside.serve("world", 8001);
        assert_eq!(one.ask(address(&at_two), 80).unwrap().0, "two");
        assert!(one.is_rejected(crate::bridges::machines::OUTSIDE.into(), 8001));
        assert!(one.is_rejected(HOST.into(), 8084));
        assert_eq!(three.ask(crate::bridges::machines::OUTSIDE.into(), 8001).unwrap().0, "world");
        assert!(three.is_rejected(address(&at_four), 80));
        assert_eq!(outside.ask(HOST.into(), 8084).unwrap().0, "four");
        // Even an explicit route does not help.
        let connection = Rtnetlink::open_in(&one.netns).unwrap();
        connection.add_route(&Route::default4().by(Ipv4Addr::new(10, 54, 0, 1))).unwrap();
        assert!(one.is_rejected(crate::bridges::machines::OUTSIDE.into(), 8001));
        assert!(one.is_rejected(HOST.into(), 8084));
        all.remove_all().await.unwrap();
    });
}

#[test]
fn a_port_on_the_loopback_of_the_host_is_not_reached_from_the_link() {
    on_a_host(async |host, outside| {
        let root = tempfile::tempdir().unwrap();
        let all = networks(root.path()).await;
        let local = PortBinding { host_ip: Some(Ipv4Addr::LOCALHOST.into()), ..port(8080, false) };
        container(&all, "local", &["default"], &[local]).await;
        assert_eq!(host.ask(Ipv4Addr::LOCALHOST.into(), 8080).unwrap().0, "local");
        // A machine on the link that sends packets for 127.0.0.1 to the host.
        outside.run(|| std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1")).unwrap();
        let connection = Rtnetlink::open_in(&outside.netns).unwrap();
        connection.change_link(1, &[LinkChange::Down]).unwrap();
        connection.add_route(&Route::to(Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 32)).by(HOST)).unwrap();
        assert!(outside.is_rejected(Ipv4Addr::LOCALHOST.into(), 8080));
        assert!(all.ruleset_text().contains("iifname != \"lo\" ip daddr 127.0.0.0/8 drop"));
        all.remove_all().await.unwrap();
    });
}
