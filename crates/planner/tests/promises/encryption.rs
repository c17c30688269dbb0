//! Planner guarantees for encrypted networks, one example each.

use stack_impact::{conversion, network_document};
use stack_model::spec::{NetworkAttachment, NetworkSpec};
use stack_model::{NodeDescription, NodeEncryption, Readiness, StackSpec, TunnelKey};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::{Command, acknowledged_announcement, is_acknowledgement_awaited};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

fn describe(cluster: &mut Cluster, number: u64, encryption: Option<NodeEncryption>) {
    let present = &cluster.state.nodes[&node(number)];
    let mut description = present.description.clone();
    description.encryption = encryption;
    let command = Command::DescribeNode { id: node(number), address: present.address, description };
    cluster.must(command);
}

fn announce(cluster: &mut Cluster, number: u64, announcement: u64, names: &[&str]) {
    let key = |name: &&str| TunnelKey { public_key: (*name).to_owned(), port: 4794 };
    let keys = names.iter().map(key).collect();
    describe(cluster, number, Some(NodeEncryption { announcement, keys, unable: None }));
}

fn secret_stack(replicas: u32) -> StackSpec {
    let web = service("web").replicas(replicas).with(|spec| {
        spec.networks.insert("secret".to_owned(), NetworkAttachment::default());
    });
    let mut stack = stack("app", [("web", web)]);
    let secret = NetworkSpec { encrypted: Some(true), ..NetworkSpec::default() };
    stack.networks.insert("secret".to_owned(), secret);
    stack
}

/// Three nodes that support encryption, with two tasks on an encrypted network on the first two.
fn cluster() -> Cluster {
    let mut cluster = Cluster::of_nodes(3);
    for number in 1..=3 {
        announce(&mut cluster, number, 1, &[&format!("key-{number}")]);
    }
    cluster.deploy(secret_stack(2));
    cluster.settle_over_time();
    assert!(!cluster.state.networks["app_secret"].hosts.contains_key(&node(3)));
    cluster
}

fn acknowledge(cluster: &mut Cluster, number: u64) {
    let revision = cluster.state.revision;
    assert!(is_acknowledgement_awaited(&cluster.state, node(number), revision));
    cluster.must(Command::AcknowledgeNetworks { node: node(number), revision });
    assert!(!is_acknowledgement_awaited(&cluster.state, node(number), revision));
}

#[test]
fn a_new_key_is_acknowledged_by_all_peers() {
    let mut cluster = cluster();
    assert_eq!(acknowledged_announcement(&cluster.state, node(1)), 1);
    // A node without encrypted networks needs no acknowledgements.
    announce(&mut cluster, 3, 2, &["key-3", "key-new"]);
    assert_eq!(acknowledged_announcement(&cluster.state, node(3)), 2);

    announce(&mut cluster, 1, 2, &["key-1", "key-new"]);
    let document = network_document(&cluster.state, "app_secret").expect("the network");
    assert_eq!(document.generation, cluster.state.revision, "the others hear of it");
    let reported: Vec<&str> = document.hosts[&node(1)].keys.iter().map(|key| key.public_key.as_str()).collect();
    assert_eq!(reported, ["key-1", "key-new"]);
    assert_eq!(acknowledged_announcement(&cluster.state, node(1)), 0);
    assert!(!is_acknowledgement_awaited(&cluster.state, node(3), cluster.state.revision), "it sends nothing there");
    acknowledge(&mut cluster, 2);
    assert_eq!(acknowledged_announcement(&cluster.state, node(1)), 2);
    // A peer that joins later must also acknowledge.
    cluster.deploy(secret_stack(3));
    cluster.decide();
    assert!(cluster.state.networks["app_secret"].hosts.contains_key(&node(3)));
    assert_eq!(acknowledged_announcement(&cluster.state, node(1)), 0);
    acknowledge(&mut cluster, 3);
    assert_eq!(acknowledged_announcement(&cluster.state, node(1)), 2);
}

#[test]
fn a_down_peer_is_not_waited_for() {
    let mut cluster = cluster();
    announce(&mut cluster, 1, 2, &["key-1", "key-new"]);
    cluster.set_readiness(2, Readiness::Down);
    assert_eq!(acknowledged_announcement(&cluster.state, node(1)), 2);
    cluster.set_readiness(2, Readiness::Ready);
    assert_eq!(acknowledged_announcement(&cluster.state, node(1)), 0, "it is back, and knows the key when it says so");
}

#[test]
fn a_node_behind_nat_gets_no_new_service_of_an_unencrypted_network() {
    let plain = |name: &str, replicas| {
        let mut stack = secret_stack(replicas);
        (stack.name, stack.networks.get_mut("secret").unwrap().encrypted) = (name.parse().unwrap(), Some(false));
        stack
    };
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(plain("old", 1));
    cluster.settle_over_time();
    let present = &cluster.state.nodes[&node(1)];
    let description = NodeDescription { behind_nat: true, ..present.description.clone() };
    cluster.must(Command::DescribeNode { id: node(1), address: present.address, description });
    cluster.deploy(plain("old", 2));
    cluster.deploy(plain("new", 1));
    cluster.settle_over_time();
    let active = cluster.state.tasks.values().filter(|task| task.is_active());
    assert_eq!(active.map(|task| task.service.stack.as_str()).collect::<Vec<_>>(), ["old", "old"]);
    let reasons = format!("{:?} {:?}", cluster.decide(), cluster.state.services);
    assert!(reasons.contains("is behind NAT"), "{reasons}");
}

#[test]
fn a_node_without_encryption_gets_no_task_and_the_reason_is_reported() {
    let mut cluster = cluster();
    let unable = Some("no TUN".to_owned());
    describe(&mut cluster, 3, Some(NodeEncryption { unable, ..NodeEncryption::default() }));
    cluster.deploy(secret_stack(6));
    cluster.settle_over_time();
    assert!(cluster.state.tasks.values().filter(|task| task.is_active()).all(|task| task.node != node(3)));

    describe(&mut cluster, 1, None);
    describe(&mut cluster, 2, None);
    cluster.deploy(secret_stack(7));
    let plan = cluster.decide();
    let reasons = format!("{:?} {:?}", plan, cluster.state.services);
    assert!(reasons.contains("cannot join its encrypted networks (no TUN)"), "{reasons}");
    assert!(reasons.contains("it has not reported encryption support yet"), "{reasons}");
    // It gets a task as soon as it announces a key.
    announce(&mut cluster, 3, 1, &["key-3"]);
    cluster.settle_over_time();
    assert_eq!(cluster.state.tasks.values().filter(|task| task.is_active() && task.node == node(3)).count(), 1);
}

#[test]
fn networks_use_the_cluster_default_and_only_encrypted_ones_carry_keys() {
    let mut cluster = cluster();
    let made = |cluster: &mut Cluster, name: &str, encrypted: Option<bool>| {
        let spec = NetworkSpec { encrypted, ..NetworkSpec::default() };
        cluster.must(Command::PutNetwork { name: name.to_owned(), spec });
        cluster.state.networks[name].spec.encrypted
    };
    assert_eq!(made(&mut cluster, "one", None), Some(false));
    cluster.state.identity.as_mut().expect("a cluster").encrypts_networks = true;
    assert_eq!(made(&mut cluster, "two", None), Some(true));
    assert_eq!(made(&mut cluster, "three", Some(false)), Some(false));

    cluster.deploy(stack("plain", [("web", service("web"))]));
    cluster.state.identity.as_mut().expect("a cluster").encrypts_networks = false;
    cluster.deploy(stack("clear", [("web", service("web"))]));
    cluster.settle_over_time();
    let keys = |name: &str| {
        let document = network_document(&cluster.state, name).expect("the network");
        document.hosts.values().all(|host| host.keys.len() == 1)
    };
    assert!(keys("plain_default"));
    assert!(!keys("clear_default"));
}

#[test]
fn encryption_changes_only_while_the_network_is_empty() {
    let mut cluster = cluster();
    let mut changed = secret_stack(2);
    changed.networks.get_mut("secret").expect("the network").encrypted = Some(false);
    let rejected = cluster.refused(changed).to_string();
    assert!(rejected.contains("app_secret"), "{rejected}");
    let spec = NetworkSpec { encrypted: Some(false), ..NetworkSpec::default() };
    cluster.must(Command::PutNetwork { name: "made".to_owned(), spec: spec.clone() });
    let spec = NetworkSpec { encrypted: Some(true), ..spec };
    cluster.must(Command::PutNetwork { name: "made".to_owned(), spec });
    assert_eq!(cluster.state.networks["made"].spec.encrypted, Some(true));
}

#[test]
fn a_conversion_keeps_tasks_and_explicit_settings_and_survives_a_restore() {
    let mut cluster = cluster();
    let file = stack("blog", [("web", service("web").replicas(3))]);
    let mut plain = stack("plain", [("web", service("web"))]);
    plain.networks.insert("default".to_owned(), NetworkSpec { encrypted: Some(false), ..NetworkSpec::default() });
    cluster.deploy(file.clone());
    cluster.deploy(plain);
    cluster.must(Command::PutNetwork { name: "outside".to_owned(), spec: NetworkSpec::default() });
    cluster.settle_over_time();
    let select = |cluster: &Cluster, encrypted| {
        let (converted, kept) = conversion::select(&cluster.state, encrypted);
        [converted, kept].map(|names| Vec::from_iter(names).join(" "))
    };
    assert_eq!(select(&cluster, true), ["blog_default outside", "plain_default"]);
    let (backup, tasks) = (cluster.state.clone(), cluster.active("blog/web"));
    let networks = conversion::select(&cluster.state, true).0;
    cluster.must(Command::SetEncryption { encrypted: true, networks, tentative: false });
    cluster.deploy(file.clone());
    cluster.settle_over_time();
    assert_eq!(cluster.active("blog/web"), tasks);
    assert_eq!(select(&cluster, false), ["blog_default", "app_secret outside"]);

    let lost = std::mem::replace(&mut cluster.state, backup);
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    assert!(conversion::obstacle(&cluster.state, true).is_some());
    for number in 1..=3 {
        cluster.must(crate::recovery::first_report(&lost, node(number)));
    }
    cluster.deploy(file);
    assert_eq!(select(&cluster, true), ["outside", "plain_default"]);

    assert_eq!(conversion::obstacle(&cluster.state, true), None);
    describe(&mut cluster, 3, None);
    assert_eq!([true, false].map(|encrypted| conversion::obstacle(&cluster.state, encrypted).is_some()), [true, false]);
}

#[test]
fn an_undo_covers_repeated_commands_and_new_networks_and_follows_no_confirmation() {
    let mut cluster = cluster();
    cluster.deploy(stack("blog", [("web", service("web"))]));
    cluster.must(Command::PutNetwork { name: "outside".to_owned(), spec: NetworkSpec::default() });
    let convert = |cluster: &mut Cluster| {
        let networks = conversion::select(&cluster.state, true).0;
        cluster.must(Command::SetEncryption { encrypted: true, networks, tentative: true });
    };
    let plain = |cluster: &Cluster| Vec::from_iter(conversion::select(&cluster.state, true).0).join(" ");
    convert(&mut cluster);
    cluster.deploy(stack("late", [("web", service("web"))]));
    for (name, encrypted) in [("made", None), ("explicit", Some(true))] {
        cluster.must(Command::PutNetwork {
            name: name.to_owned(),
            spec: NetworkSpec { encrypted, ..NetworkSpec::default() },
        });
    }
    convert(&mut cluster);
    cluster.must(conversion::undo(&cluster.state, false));
    assert_eq!(plain(&cluster), "");
    cluster.must(conversion::undo(&cluster.state, true));
    assert_eq!(plain(&cluster), "blog_default late_default made outside");
    assert!(!cluster.state.identity.as_ref().expect("a cluster").encrypts_networks);

    convert(&mut cluster);
    let late = conversion::undo(&cluster.state, true);
    cluster.must(Command::EndConversion { encrypted: true, undo: None });
    cluster.must(late);
    assert_eq!(plain(&cluster), "");
}
