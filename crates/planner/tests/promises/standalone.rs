//! Planner guarantees for standalone containers on attachable networks.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use stack_impact::{assignment, network_document};
use stack_model::spec::NetworkSpec;
use stack_model::{AttachmentRequests, AttachmentResponse, Readiness, Wish};
use stack_planner::{Command, DeclarationId, Rejected, are_as_declared, attachment_responses};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

fn with_networks() -> Cluster {
    let mut cluster = Cluster::of_nodes(3);
    for (name, attachable) in [("shared", true), ("closed", false)] {
        let spec = NetworkSpec {
            attachable,
            subnets: vec![format!("10.{}.0.0/28", if attachable { 1 } else { 2 }).parse().expect("a subnet")],
            ..NetworkSpec::default()
        };
        cluster.must(Command::PutNetwork { name: name.to_owned(), spec });
    }
    cluster
}

fn wishes(network: &str, containers: &[&str]) -> AttachmentRequests {
    let request = |name: &str| Wish { names: vec![name.to_owned()], ..Wish::default() };
    let containers = containers.iter().map(|name| ((*name).to_owned(), request(name))).collect();
    BTreeMap::from([(network.to_owned(), containers)])
}

fn declare(cluster: &mut Cluster, number: u64, sequence: u64, standalone: &AttachmentRequests) {
    let output = DeclarationId { incarnation: 7, sequence };
    cluster.must(Command::DeclareStandalone {
        node: node(number),
        declaration: output,
        standalone: standalone.clone(),
    });
    assert!(are_as_declared(&cluster.state, node(number), standalone), "nothing is left to be done");
}

fn on(cluster: &Cluster, network: &str) -> BTreeSet<String> {
    network_document(&cluster.state, network).expect("the network").guests.into_keys().collect()
}

fn rejection(cluster: &Cluster, number: u64, standalone: &AttachmentRequests) -> String {
    for responses in attachment_responses(&cluster.state, node(number), standalone).into_values() {
        for response in responses.into_values() {
            if let AttachmentResponse::Refused(reason) = response {
                return reason;
            }
        }
    }
    String::new()
}

#[test]
fn a_host_joins_and_leaves_a_network_with_its_standalone_container() {
    let mut cluster = with_networks();
    declare(&mut cluster, 1, 1, &wishes("shared", &["one"]));
    declare(&mut cluster, 2, 1, &wishes("shared", &["two"]));
    assert!(assignment(&cluster.state, node(1)).networks.contains_key("shared"));
    assert!(!assignment(&cluster.state, node(3)).networks.contains_key("shared"));
    let document = network_document(&cluster.state, "shared").expect("the network");
    assert_eq!((document.hosts.len(), document.guests["two"].names.as_slice()), (2, ["two".to_owned()].as_slice()));
    // A repeated declaration changes nothing, and an older one is ignored.
    let before = cluster.state.networks["shared"].generation;
    assert!(are_as_declared(&cluster.state, node(1), &wishes("shared", &["one"])));
    declare(&mut cluster, 1, 5, &wishes("shared", &[]));
    assert!(cluster.state.networks["shared"].generation > before);
    let late = Command::DeclareStandalone {
        node: node(1),
        declaration: DeclarationId { incarnation: 7, sequence: 4 },
        standalone: wishes("shared", &["one"]),
    };
    cluster.must(late);
    assert_eq!(on(&cluster, "shared"), BTreeSet::from(["two".to_owned()]));
    assert!(!assignment(&cluster.state, node(1)).networks.contains_key("shared"));
    // A restarted daemon starts a new sequence with its current containers.
    let output = DeclarationId { incarnation: 8, sequence: 1 };
    cluster.must(Command::DeclareStandalone {
        node: node(1),
        declaration: output,
        standalone: wishes("shared", &["three"]),
    });
    assert_eq!(on(&cluster, "shared").len(), 2);
    // A host that is down keeps its addresses, since its containers may be running. A removed one does not.
    cluster.set_readiness(1, Readiness::Down);
    assert_eq!(on(&cluster, "shared").len(), 2);
    cluster.must(Command::RemoveNode { id: node(1), force: false });
    assert_eq!(on(&cluster, "shared"), BTreeSet::from(["two".to_owned()]));
}

#[test]
fn invalid_attachments_are_rejected_with_a_reason_and_the_rest_succeed() {
    let mut cluster = with_networks();
    let mut all = wishes("shared", &["one"]);
    all.extend(wishes("closed", &["one"]));
    all.extend(wishes("absent", &["one"]));
    declare(&mut cluster, 1, 1, &all);
    assert_eq!(on(&cluster, "shared").len(), 1);
    assert!(on(&cluster, "closed").is_empty());
    assert!(rejection(&cluster, 1, &wishes("closed", &["one"])).contains("network closed not manually attachable"));
    assert_eq!(rejection(&cluster, 1, &wishes("absent", &["one"])), "network absent not found");
    assert_eq!(rejection(&cluster, 1, &wishes("shared", &["one"])), "");

    let fixed = |address: [u8; 4]| {
        let request = Wish { names: Vec::new(), address: Some(address.into()), address6: None };
        BTreeMap::from([("shared".to_owned(), BTreeMap::from([("fixed".to_owned(), request)]))])
    };
    declare(&mut cluster, 2, 1, &fixed([10, 1, 0, 9]));
    let document = network_document(&cluster.state, "shared").expect("the network");
    assert_eq!(document.guests["fixed"].addresses, ["10.1.0.9".parse::<std::net::IpAddr>().expect("an address")]);
    assert!(rejection(&cluster, 3, &fixed([10, 1, 0, 9])).contains("on another host"));
    let other = |address| {
        let mut requests = fixed(address);
        let request = requests.get_mut("shared").and_then(|expected| expected.remove("fixed")).expect("the wish");
        BTreeMap::from([("shared".to_owned(), BTreeMap::from([("other".to_owned(), request)]))])
    };
    assert!(rejection(&cluster, 3, &other([10, 1, 0, 9])).contains("Address already in use"));
    assert!(rejection(&cluster, 3, &other([10, 9, 0, 9])).contains("no configured subnet contains"));

    // Fill the network until no address is left for another container or its host.
    let names: Vec<String> = (0..20).map(|number| format!("c{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    declare(&mut cluster, 3, 1, &wishes("shared", &names));
    assert_eq!(cluster.state.networks["shared"].free(), 0);
    assert!(rejection(&cluster, 3, &wishes("shared", &names)).contains("no free address"));
}

#[test]
fn a_network_is_kept_while_standalone_containers_are_attached() {
    let mut cluster = with_networks();
    declare(&mut cluster, 1, 1, &wishes("shared", &["one"]));
    let rejected = cluster.apply(Command::RemoveNetwork { name: "shared".to_owned() });
    assert!(matches!(rejected, Err(Rejected::NetworkHasStandalone { standalone: 1, .. })), "{rejected:?}");
    let spec = NetworkSpec { attachable: true, ipv6: true, ..NetworkSpec::default() };
    let rejected = cluster.apply(Command::PutNetwork { name: "shared".to_owned(), spec });
    assert!(matches!(rejected, Err(Rejected::NetworkHasStandalone { .. })), "{rejected:?}");
    declare(&mut cluster, 1, 2, &AttachmentRequests::new());
    cluster.must(Command::RemoveNetwork { name: "shared".to_owned() });

    // A stack's network outlives the stack while containers are attached.
    let mut spec = stack("app", [("web", service("web"))]);
    spec.networks.insert("default".to_owned(), NetworkSpec { attachable: true, ..NetworkSpec::default() });
    cluster.deploy(spec);
    cluster.settle_over_time();
    declare(&mut cluster, 2, 1, &wishes("app_default", &["one"]));
    cluster.must(Command::RemoveStack { stack: "app".parse().expect("a name") });
    cluster.settle_over_time();
    assert_eq!(on(&cluster, "app_default").len(), 1);
    declare(&mut cluster, 2, 2, &AttachmentRequests::new());
    assert!(!cluster.state.networks.contains_key("app_default"));
}

proptest! {
    /// For any declarations in any order, the network ends up with exactly the containers of each host's latest one,
    /// with unique addresses, and with only the hosts that have a container.
    #[test]
    fn the_latest_declaration_of_each_host_wins(
        words in prop::collection::vec((1u64..=3, 0u64..6, prop::collection::btree_set(0u8..6, 0..4)), 0..24),
    ) {
        let mut cluster = with_networks();
        let mut last: BTreeMap<u64, (u64, BTreeSet<u8>)> = BTreeMap::new();
        for (number, sequence, containers) in words {
            let names: Vec<String> = containers.iter().map(|container| format!("n{number}-{container}")).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let standalone = wishes("shared", &names);
            let output = DeclarationId { incarnation: 1, sequence };
            cluster.must(Command::DeclareStandalone { node: node(number), declaration: output, standalone });
            if last.get(&number).is_none_or(|(before, _)| *before < sequence) {
                last.insert(number, (sequence, containers));
            }
        }
        let expected: BTreeSet<String> = last
            .iter()
            .flat_map(|(number, (_, containers))| containers.iter().map(move |one| format!("n{number}-{one}")))
            .collect();
        let network = &cluster.state.networks["shared"];
        let document = network_document(&cluster.state, "shared").expect("the network");
        let has: BTreeSet<String> = document.guests.keys().cloned().collect();
        // 14 addresses: 3 hosts and up to 9 guests always fit.
        prop_assert_eq!(&has, &expected);
        let hosts: BTreeSet<_> = document.guests.values().map(|member| member.node).collect();
        prop_assert_eq!(hosts, document.hosts.keys().copied().collect::<BTreeSet<_>>());
        let all: Vec<_> = document.guests.values().flat_map(|member| &member.addresses)
            .chain(document.hosts.values().flat_map(|host| &host.addresses)).collect();
        prop_assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
        prop_assert_eq!(usize::try_from(network.capacity() - network.free()).unwrap_or(0), all.len());
        // The same holds after a serialization round trip.
        let text = serde_json::to_string(&cluster.state).expect("JSON");
        let read: stack_planner::State = serde_json::from_str(&text).expect("the state");
        prop_assert_eq!(read.networks["shared"].free(), network.free());
    }
}

#[test]
fn only_an_admitted_container_joins_a_network_that_is_not_attachable() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(stack("app", [("web", service("web:1").replicas(0))]));
    let service = stack_testkit::specs::key("app/web");
    cluster.must(Command::AdmitOneOff { service, node: node(1), container: "run".to_owned() });
    declare(&mut cluster, 2, 1, &wishes("app_default", &["run"]));
    assert!(on(&cluster, "app_default").is_empty(), "it is admitted on another host");
    declare(&mut cluster, 1, 1, &wishes("app_default", &["run", "other"]));
    assert_eq!(on(&cluster, "app_default"), ["run".to_owned()].into());
}
