//! Tests against the real kernel, in temporary network namespaces. Needs root.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test that cannot go on fails")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd as _;
use std::process::Stdio;

use ipnet::IpNet;
use nix::sched::{CloneFlags, setns, unshare};
use stack_netlink::nftables::{
    Action, AddressFamily, Chain, Condition, Family, Hook, ListedChain, Map, Nftables, Part, PartType, Rule, Table,
    Value, ValueType, difference,
};
use stack_netlink::{
    Conntrack, Filter, LinkChange, LinkKind, MacvlanMode, Neighbour, NewLink, PortFlag, Route, RouteKind, Rtnetlink,
    within,
};

/// A network namespace.
struct Namespace(File);

impl Namespace {
    fn new() -> Self {
        let made = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            File::open("/proc/thread-self/ns/net").unwrap()
        });
        Self(made.join().unwrap())
    }

    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    fn nft(&self, arguments: &[&str], input: &str) -> String {
        self.run(|| {
            let mut child = stack_testenv::command("nft");
            child.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut child = child.spawn().expect("Debian's nftables is installed");
            child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
            let output = child.wait_with_output().unwrap();
            assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
            String::from_utf8(output.stdout).unwrap()
        })
    }

    fn rtnetlink(&self) -> Rtnetlink {
        Rtnetlink::open_in(&self.0).unwrap()
    }
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn links_are_created_changed_and_removed() {
    let (here, there) = (Namespace::new(), Namespace::new());
    let socket = here.rtnetlink();
    assert_eq!(socket.link("none").unwrap(), None);
    assert!(!socket.remove_link("none").unwrap());
    assert!(socket.set_up("none").unwrap_err().is_absent());

    socket.make_link(&NewLink::new("switch", LinkKind::Bridge).address([2, 0, 0, 0, 0, 1]).mtu(1400)).unwrap();
    assert!(socket.make_link(&NewLink::new("switch", LinkKind::Bridge)).unwrap_err().is_present());
    let pair = LinkKind::Veth { peer: "eth0", netns: None, address: None };
    assert!(socket.make_link(&NewLink::new("a-name-that-is-too-long", pair)).is_err());
    socket.make_link(&NewLink::veth("port", "eth0", &there.0).mtu(1300)).unwrap();
    let (switch, port) = (socket.index_of("switch").unwrap(), socket.index_of("port").unwrap());
    socket.change_link(port, &[LinkChange::Master(Some(switch)), LinkChange::NoOwnAddress]).unwrap();
    let flags = [(PortFlag::Hairpin, true), (PortFlag::Learning, false), (PortFlag::Isolated, true)];
    let mut changes: Vec<LinkChange> = flags.map(|(flag, is_on)| LinkChange::Port(flag, is_on)).into();
    changes.push(LinkChange::Up);
    socket.change_link(port, &changes).unwrap();

    let found = socket.link_at(port).unwrap().unwrap();
    assert_eq!((found.name.as_str(), found.kind.as_str(), found.mtu, found.is_up), ("port", "veth", 1300, true));
    assert_eq!(
        (found.master, found.port_flags),
        (Some(switch), vec![PortFlag::Hairpin, PortFlag::UnicastFlood, PortFlag::Isolated])
    );
    let found = socket.link("switch").unwrap().unwrap();
    assert_eq!((found.kind.as_str(), found.mtu, found.address), ("bridge", 1300, Some([2, 0, 0, 0, 0, 1])));
    assert_eq!(there.rtnetlink().link("eth0").unwrap().unwrap().mtu, 1300);

    socket.change_link(port, &[LinkChange::Master(None), LinkChange::Down, LinkChange::Mtu(1280)]).unwrap();
    let found = socket.link("port").unwrap().unwrap();
    assert_eq!((found.master, found.is_up, found.mtu), (None, false, 1280));
    assert!(socket.remove_link("port").unwrap());
    let names: Vec<String> = socket.links().unwrap().into_iter().map(|link| link.name).collect();
    assert_eq!(names, ["lo", "switch"]);
    assert_eq!(there.rtnetlink().links().unwrap().len(), 1);
}

/// The kernel is still busy with each removal when the next round begins. Both sockets have the same port number, so the
/// inner one gets the echoes of the peer.
#[test]
fn name_and_address_of_a_removed_link_are_free_at_once() {
    let (here, there) = (Namespace::new(), Namespace::new());
    let (socket, inside) = (here.rtnetlink(), there.rtnetlink());
    let address: IpNet = "10.1.0.2/24".parse().unwrap();
    for _ in 0..40 {
        socket.make_link(&NewLink::veth("port", "eth0", &there.0)).unwrap();
        inside.add_address(inside.index_of("eth0").unwrap(), address).unwrap();
        assert!(socket.remove_link("port").unwrap());
        assert_eq!((socket.links().unwrap().len(), inside.links().unwrap().len()), (1, 1));
        assert_eq!(inside.addresses().unwrap(), []);
        // The late acknowledgement of a removal is not the response to another request.
        assert!(!socket.remove_link("port").unwrap());
        assert!(socket.remove_link("lo").unwrap_err().is_unsupported());
    }
}

#[test]
fn thread_is_back_in_its_namespace_after_a_result_an_error_and_a_panic() {
    let (here, there) = (Namespace::new(), Namespace::new());
    let current = || std::fs::read_link("/proc/thread-self/ns/net");
    let visited = there.run(current).unwrap();
    here.run(|| {
        let home = current().unwrap();
        assert_eq!(within(there.0.as_fd(), current).unwrap(), visited);
        assert_eq!(current().unwrap(), home);
        assert!(within(there.0.as_fd(), || File::open("/missing")).is_err());
        assert_eq!(current().unwrap(), home);
        assert!(std::panic::catch_unwind(|| within::<()>(there.0.as_fd(), || panic!("on purpose"))).is_err());
        assert_eq!(current().unwrap(), home);
        assert!(within(File::open("/dev/null").unwrap().as_fd(), current).is_err());
        assert_eq!(current().unwrap(), home);
    });
}

#[test]
fn sub_interface_is_created_in_its_target_namespace() {
    let (here, there) = (Namespace::new(), Namespace::new());
    let socket = here.rtnetlink();
    socket.make_link(&NewLink::new("up0", LinkKind::Veth { peer: "up1", netns: None, address: None })).unwrap();
    let kind = LinkKind::Macvlan { parent: socket.index_of("up0").unwrap(), mode: MacvlanMode::Bridge };
    match socket.make_link(&NewLink::new("eth0", kind).netns(&there.0).address([2, 0, 0, 0, 0, 9])) {
        Err(error) if error.is_unsupported() => stack_testenv::skip("this kernel has no macvlan"),
        made => made.unwrap(),
    }
    let found = there.rtnetlink().link("eth0").unwrap().unwrap();
    assert_eq!((found.kind.as_str(), found.address), ("macvlan", Some([2, 0, 0, 0, 0, 9])));
}

#[test]
fn addresses_and_routes_are_added_and_removed() {
    let place = Namespace::new();
    let socket = place.rtnetlink();
    socket.set_up("lo").unwrap();
    socket.make_link(&NewLink::new("up0", LinkKind::Veth { peer: "up1", netns: None, address: None })).unwrap();
    let link = socket.index_of("up0").unwrap();
    for name in ["up0", "up1"] {
        socket.set_up(name).unwrap();
    }
    let addresses = [net("192.0.2.1/24"), net("2001:db8::1/64")];
    for address in addresses {
        socket.add_address(link, address).unwrap();
        assert!(socket.add_address(link, address).unwrap_err().is_present());
        socket.ensure_address(link, address).unwrap();
    }
    let own = |socket: &Rtnetlink| -> Vec<IpNet> {
        let all = socket.addresses().unwrap().into_iter().filter(|(index, _)| *index == link);
        all.map(|(_, address)| address)
            .filter(|address| address.prefix_len() != 64 || addresses.contains(address))
            .collect()
    };
    assert_eq!(own(&socket), addresses);

    let routes = [
        Route::default4().by(Ipv4Addr::new(192, 0, 2, 9)),
        Route::default6().by(ip("2001:db8::9")).through(link).metric(7),
        Route::to(net("198.51.100.0/24")).through(link).from(ip("192.0.2.1")),
        Route::to(net("2001:db8:9::/48")).unreachable().metric(9),
    ];
    for route in &routes {
        socket.add_route(route).unwrap();
        assert!(socket.add_route(route).unwrap_err().is_present(), "{route:?}");
        socket.replace_route(route).unwrap();
    }
    let found = socket.main_routes().unwrap();
    for route in &routes {
        let same = |other: &&Route| other.to == route.to && other.kind == route.kind && other.gateway == route.gateway;
        let found = found.iter().find(same).unwrap_or_else(|| panic!("{route:?} is not among {found:?}"));
        assert!(route.metric.is_none() || found.metric == route.metric);
        assert!(found.link == Some(link) || found.kind == RouteKind::Unreachable);
    }
    let way = socket.route_to(ip("203.0.113.7")).unwrap().unwrap();
    assert_eq!((way.link, way.source, way.gateway), (Some(link), Some(ip("192.0.2.1")), Some(ip("192.0.2.9"))));
    for route in &routes {
        assert!(socket.remove_route(route).unwrap(), "{route:?}");
        assert!(!socket.remove_route(route).unwrap(), "{route:?}");
    }
    assert_eq!(socket.route_to(ip("203.0.113.7")).unwrap(), None);
    assert!(socket.remove_address(link, addresses[0]).unwrap());
    assert!(!socket.remove_address(link, addresses[0]).unwrap());
}

#[test]
fn neighbour_and_fdb_entries_are_stored() {
    let place = Namespace::new();
    let socket = place.rtnetlink();
    socket.make_link(&NewLink::new("switch", LinkKind::Bridge)).unwrap();
    let tunnel = LinkKind::Vxlan { id: 4097, local: ip("192.0.2.1"), port: 4789 };
    socket.make_link(&NewLink::new("tunnel", tunnel)).unwrap();
    let found = socket.link("tunnel").unwrap().unwrap();
    let (tunnel, vxlan) = (found.index, found.vxlan.unwrap());
    assert_eq!((vxlan.id, vxlan.local, vxlan.port), (4097, Some(ip("192.0.2.1")), 4789));
    assert!(vxlan.proxy && !vxlan.learning);
    let switch = socket.index_of("switch").unwrap();
    socket.make_link(&NewLink::new("up0", LinkKind::Veth { peer: "up1", netns: None, address: None })).unwrap();
    let port = socket.index_of("up0").unwrap();
    for link in [tunnel, port] {
        socket.change_link(link, &[LinkChange::Master(Some(switch)), LinkChange::Up]).unwrap();
    }
    let mac = |last| [2, 0, 0, 0, 0, last];
    let entries = [
        Neighbour::Forwarded { link: tunnel, mac: mac(2), host: Some(ip("192.0.2.2")) },
        Neighbour::Port { link: port, mac: mac(3) },
        Neighbour::Known { link: tunnel, address: ip("10.0.0.2"), mac: Some(mac(2)) },
        Neighbour::Known { link: tunnel, address: ip("fd00::2"), mac: Some(mac(2)) },
    ];
    assert_eq!(socket.add_neighbours(&entries).unwrap(), [Ok(()), Ok(()), Ok(()), Ok(())]);
    let again = socket.add_neighbours(&entries[2..]).unwrap();
    assert!(again.iter().all(|outcome| outcome.as_ref().is_err_and(|error| error.is_present())), "{again:?}");
    let is_listed = |entry: &Neighbour| socket.neighbours().unwrap().contains(entry);
    assert!(entries.iter().all(is_listed), "{:?}", socket.neighbours());

    let moved = Neighbour::Forwarded { link: tunnel, mac: mac(2), host: Some(ip("192.0.2.3")) };
    socket.replace_neighbour(&moved).unwrap();
    assert!(is_listed(&moved) && !is_listed(&entries[0]));
    for entry in [moved, entries[1], entries[2], entries[3]] {
        assert!(socket.remove_neighbour(&entry).unwrap(), "{entry:?}");
        assert!(!socket.remove_neighbour(&entry).unwrap(), "{entry:?}");
    }
    assert!(!entries.iter().any(is_listed));
}

/// One rule for each condition, and one for each action.
fn table() -> Table {
    let rule = |conditions: Vec<Condition>, action| Rule { conditions, action };
    let members = |keys: Vec<Vec<Part>>| keys.into_iter().map(|key| (key, Value::Member)).collect::<BTreeMap<_, _>>();
    let interface = |name: &str| Part::Interface(name.to_owned());
    let port = |number| vec![Part::Protocol(6), Part::Port(number)];
    let map = |name, key, value, elements| Map { name, key, value, elements };
    let (ipv4, ipv6) = (AddressFamily::Ipv4, AddressFamily::Ipv6);
    let with_address = |address| [port(80), vec![Part::from(address)]].concat();
    let maps = vec![
        map("links", &[PartType::Interface], ValueType::Nothing, members(vec![vec![interface("eth0")]])),
        map(
            "pairs",
            &[PartType::Interface, PartType::Interface],
            ValueType::Nothing,
            members(vec![vec![interface("a"), interface("b")]]),
        ),
        map("hosts4", &[PartType::Ipv4], ValueType::Nothing, members(vec![vec![Part::from(ip("192.0.2.1"))]])),
        map("hosts6", &[PartType::Ipv6], ValueType::Nothing, members(vec![vec![Part::from(ip("2001:db8::1"))]])),
        map("ports", &[PartType::Protocol, PartType::Port], ValueType::Nothing, members(vec![port(80), port(81)])),
        map(
            "published_at4",
            &[PartType::Protocol, PartType::Port, PartType::Ipv4],
            ValueType::Chain,
            [(with_address(ip("192.0.2.1")), Value::Goto("web".to_owned()))].into(),
        ),
        map(
            "published_at6",
            &[PartType::Protocol, PartType::Port, PartType::Ipv6],
            ValueType::Chain,
            [(with_address(ip("2001:db8::1")), Value::Goto("web".to_owned()))].into(),
        ),
        map(
            "published",
            &[PartType::Protocol, PartType::Port],
            ValueType::Chain,
            [(port(80), Value::Goto("web".to_owned()))].into(),
        ),
        map(
            "places",
            &[PartType::Ipv4],
            ValueType::Chain,
            [(vec![Part::from(ip("192.0.2.7"))], Value::Goto("web".to_owned()))].into(),
        ),
    ];
    let conditions = [
        vec![Condition::Input("eth0".to_owned())],
        vec![Condition::InputNot("eth0".to_owned()), Condition::Output("eth1".to_owned())],
        vec![Condition::OutputNot("eth1".to_owned()), Condition::InputIn("links")],
        vec![Condition::OutputIn("links"), Condition::PassesBetween("pairs")],
        vec![Condition::Source(net("192.0.2.0/24")), Condition::Destination(net("198.51.100.7/32"))],
        vec![Condition::Source(net("10.0.0.0/11")), Condition::Destination(net("10.64.0.0/10"))],
        vec![Condition::Source(net("2001:db8::/61")), Condition::Destination(net("2001:db8::7/128"))],
        vec![Condition::SourceIn(ipv4, "hosts4"), Condition::DestinationNotIn(ipv4, "hosts4")],
        vec![Condition::SourceIn(ipv6, "hosts6"), Condition::DestinationIn(ipv6, "hosts6")],
        vec![Condition::Family(ipv4), Condition::Protocol(132), Condition::Port(80)],
        vec![Condition::Family(ipv6), Condition::Protocol(58)],
        vec![Condition::New],
        vec![Condition::UdpPayloadStartsWith(0x73)],
        vec![Condition::Established],
        vec![Condition::DestinationTranslated],
        vec![Condition::OneIn(3)],
    ];
    let filter: Vec<Rule> = conditions.map(|conditions| rule(conditions, Action::Accept)).into();
    let rejections = vec![
        rule(vec![Condition::Protocol(6)], Action::Reset),
        rule(vec![Condition::Protocol(17)], Action::Refuse),
        rule(Vec::new(), Action::Drop),
    ];
    let targets = vec![
        rule(vec![Condition::Family(ipv4), Condition::Protocol(6)], Action::Translate(ip("192.0.2.7"), 8080)),
        rule(vec![Condition::Family(ipv6), Condition::Protocol(6)], Action::Translate(ip("2001:db8::7"), 8080)),
    ];
    let arriving = vec![
        rule(vec![Condition::DestinationIsLocal], Action::LookUpPort("published")),
        rule(Vec::new(), Action::LookUpPortAt(ipv4, "published_at4")),
        rule(Vec::new(), Action::LookUpPortAt(ipv6, "published_at6")),
        rule(Vec::new(), Action::LookUpDestination(ipv4, "places")),
        rule(vec![Condition::Protocol(6)], Action::Goto("web".to_owned())),
    ];
    let chain = |name: &str, hook, rules| Chain { name: name.to_owned(), hook, rules };
    let chains = vec![
        chain("web", None, targets),
        chain("arriving", Some(Hook::TranslatePrerouting), arriving),
        chain("leaving", Some(Hook::TranslatePostrouting), vec![rule(Vec::new(), Action::Masquerade)]),
        chain("early", Some(Hook::RawOutput), vec![rule(Vec::new(), Action::Untracked)]),
        chain("refusing", Some(Hook::FilterOutput), rejections),
        chain("passing", Some(Hook::FilterForward), filter),
    ];
    Table { name: "everything".to_owned(), maps, chains, ..Table::default() }
}

#[test]
fn netlink_table_matches_what_nft_builds_from_its_text() {
    let (ours, theirs) = (Namespace::new(), Namespace::new());
    let table = table();
    Nftables::open_in(&ours.0).unwrap().replace(&table).unwrap();
    theirs.nft(&["-f", "-"], &table.to_string());
    let list = ["list", "table", "inet", "everything"];
    let sorted = |text: String| -> Vec<String> {
        // Chains are listed in creation order.
        let mut blocks: Vec<String> = text.trim_end_matches(['}', '\n']).split("\n\n").map(str::to_owned).collect();
        blocks.sort_unstable();
        blocks
    };
    assert_eq!(sorted(ours.nft(&list, "")), sorted(theirs.nft(&list, "")));
}

#[test]
fn a_table_is_changed_and_compared() {
    let place = Namespace::new();
    let socket = Nftables::open_in(&place.0).unwrap();
    assert!(!socket.remove(Family::Inet, "everything").unwrap());
    let before = table();
    socket.replace(&before).unwrap();
    let first = socket.generation().unwrap();
    let has_all = |table: &Table| table.maps.iter().all(|map| socket.has_elements(table, map).unwrap());
    assert!(has_all(&before));
    assert_eq!(socket.generation().unwrap(), first);

    let mut after = before.clone();
    // Enough elements for several messages.
    after.maps[4].elements.extend((1000..2100).map(|port| (vec![Part::Protocol(17), Part::Port(port)], Value::Member)));
    after.maps[7].elements = [(vec![Part::Protocol(17), Part::Port(53)], Value::Goto("names".to_owned()))].into();
    let names = Rule { conditions: vec![Condition::Protocol(17)], action: Action::Accept };
    after.chains.insert(0, Chain { name: "names".to_owned(), hook: None, rules: vec![names] });
    socket.change(&after, &difference(&before, &after).unwrap()).unwrap();
    assert!(has_all(&after) && !has_all(&before));
    assert!(socket.generation().unwrap() > first);
    socket.change(&before, &difference(&after, &before).unwrap()).unwrap();
    assert!(has_all(&before));

    // A rejected transaction changes nothing, and the error names the step.
    let wrong = Map {
        name: "none",
        key: &[PartType::Port],
        value: ValueType::Nothing,
        elements: [(vec![Part::Port(1)], Value::Member)].into(),
    };
    let mut broken = before.clone();
    broken.maps[4].elements.clear();
    let mut changes = difference(&before, &broken).unwrap();
    changes.push(stack_netlink::nftables::Change::AddElements(&wrong, wrong.elements.iter().collect()));
    let rejection = socket.change(&broken, &changes).unwrap_err();
    assert!(rejection.is_absent() && rejection.to_string().contains("step 2 of 4"), "{rejection}");
    assert!(has_all(&before));
    place.nft(&["delete", "element", "inet", "everything", "ports", "{ tcp . 80 }"], "");
    assert!(!has_all(&before));
    assert!(socket.remove(Family::Inet, "everything").unwrap());
    assert_eq!(socket.tables(Family::Inet).unwrap(), Vec::<String>::new());
}

#[test]
fn a_table_is_replaced_in_place_unless_a_type_differs() {
    let place = Namespace::new();
    let (socket, table) = (Nftables::open_in(&place.0).unwrap(), table());
    let lines = || {
        let text = place.nft(&["list", "ruleset"], "");
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort_unstable();
        lines
    };
    let handle = || place.nft(&["--handle", "list", "ruleset"], "").lines().next().unwrap().to_owned();
    socket.replace(&table).unwrap();
    let (expected, first) = (lines(), handle());
    let changes = "add chain inet everything extra; add rule inet everything web counter; \
        add set inet everything other { type ipv4_addr; }; flush chain inet everything passing; \
        delete set inet everything hosts6; delete chain inet everything refusing; \
        delete element inet everything ports { tcp . 80 }; add element inet everything ports { udp . 1 }; \
        delete element inet everything places { 192.0.2.7 }; add element inet everything places { 192.0.2.7 : goto extra }; \
        add chain inet everything passing { policy drop; }";
    for changes in ["list tables", changes] {
        place.nft(&[changes], "");
        socket.replace(&table).unwrap();
        assert_eq!((lines(), handle()), (expected.clone(), first.clone()));
    }
    for changes in [
        "flush chain inet everything passing; delete set inet everything hosts6; \
         add set inet everything hosts6 { type ipv4_addr; }",
        "delete chain inet everything early; add chain inet everything early { type filter hook input priority 7; }",
        "add table inet everything { flags dormant; }",
    ] {
        place.nft(&[changes], "");
        socket.replace(&table).unwrap();
        assert_eq!(lines(), expected, "{changes}");
    }
}

#[test]
fn foreign_chain_is_amended() {
    let place = Namespace::new();
    place.nft(
        &["-f", "-"],
        "table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; tcp dport 22 accept comment \"theirs\"; }; }",
    );
    let socket = Nftables::open_in(&place.0).unwrap();
    let chain = ListedChain {
        family: Family::Ip,
        table: "filter".to_owned(),
        name: "FORWARD".to_owned(),
        sees_forwarded: true,
        drops_forwarded: true,
        drops_input: false,
    };
    assert_eq!(socket.chains().unwrap(), std::slice::from_ref(&chain));
    let rule = Rule { conditions: vec![Condition::Input("stack0".to_owned())], action: Action::Accept };
    socket.amend(&chain, &[], &[(rule, "ours: stack0".to_owned())]).unwrap();
    let rules = socket.rules(Family::Ip, "filter").unwrap();
    assert_eq!(rules.iter().map(|rule| rule.comment.as_str()).collect::<Vec<_>>(), ["theirs", "ours: stack0"]);
    let listed = place.nft(&["list", "table", "ip", "filter"], "");
    assert!(listed.contains("iifname \"stack0\" accept comment \"ours: stack0\""), "{listed}");
    socket.amend(&chain, &[rules[1].handle], &[]).unwrap();
    assert_eq!(socket.rules(Family::Ip, "filter").unwrap(), rules[..1]);
    assert_eq!(socket.rules(Family::Ip, "none").unwrap(), []);
}

#[test]
fn conntrack_entries_are_listed_and_deleted() {
    let place = Namespace::new();
    place.rtnetlink().set_up("lo").unwrap();
    // Nothing is tracked until a rule uses conntrack.
    place.nft(&["-f", "-"], "table inet t { chain c { type filter hook output priority 0; ct state new accept; }; }");
    let _open = place.run(|| {
        let listeners = ["127.0.0.1:0", "[::1]:0"].map(|address| TcpListener::bind(address).unwrap());
        let streams = listeners.each_ref().map(|listener| TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let server = UdpSocket::bind("127.0.0.1:5300").unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.send_to(b"?", "127.0.0.1:5300").unwrap();
        (listeners, streams, server, client)
    });
    let socket = Conntrack::open_in(&place.0).unwrap();
    assert_eq!(socket.connections(Filter::All).unwrap().len(), 3);
    let datagrams = socket.connections(Filter::Datagrams).unwrap();
    let [asked] = &datagrams[..] else { panic!("{datagrams:?}") };
    assert_eq!(
        (asked.protocol, asked.asked.destination_port, asked.answering.source),
        (17, Some(5300), Some(ip("127.0.0.1")))
    );
    assert!(!asked.is_closed && !asked.is_translated);
    assert_eq!(socket.connections(Filter::ReplySource(ip("127.0.0.1"))).unwrap().len(), 2);
    assert_eq!(socket.connections(Filter::ReplySource(ip("::1"))).unwrap().len(), 1);
    assert_eq!(socket.connections(Filter::ReplySource(ip("127.0.0.2"))).unwrap(), []);
    assert!(socket.forget(asked).unwrap());
    assert!(!socket.forget(asked).unwrap());
    assert_eq!(socket.connections(Filter::Datagrams).unwrap(), []);
}

#[test]
fn many_threads_share_a_socket() {
    let place = Namespace::new();
    let socket = place.rtnetlink();
    std::thread::scope(|scope| {
        for number in 0..8 {
            let socket = &socket;
            scope.spawn(move || {
                let name = format!("switch{number}");
                for _ in 0..20 {
                    socket.make_link(&NewLink::new(&name, LinkKind::Bridge)).unwrap();
                    assert_eq!(socket.link(&name).unwrap().unwrap().name, name);
                    assert!(socket.remove_link(&name).unwrap());
                }
            });
        }
    });
}
