//! Subnets are sized by use, and networks grow.

use std::collections::BTreeSet;

use stack_impact::assignment;
use stack_model::NodeDescription;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3};
use stack_planner::{Command, State};
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{service, stack, stack_name};

use crate::releases::deployed;

fn subnets(cluster: &Cluster, network: &str) -> Vec<String> {
    cluster.state.networks[network].all_subnets().map(ToString::to_string).collect()
}

fn set_protocol(cluster: &mut Cluster, number: u64, protocol: u32) {
    let found = cluster.state.nodes[&node(number)].clone();
    let description = NodeDescription { protocol, ..found.description };
    cluster.must(Command::DescribeNode { id: found.id, address: found.address, description });
}

#[test]
fn a_network_grows_around_its_neighbours_and_keeps_its_addresses() {
    let mut cluster = deployed(2, stack("app", [("web", service("web").replicas(3))]));
    cluster.deploy(stack("other", [("web", service("web"))]));
    let before = cluster.active("app/web");
    cluster.scale("app/web", 200);
    cluster.settle_over_time();
    assert_eq!(subnets(&cluster, "app_default"), ["10.72.0.0/26", "10.72.0.128/26", "10.72.1.0/25"]);
    let tasks = cluster.active("app/web");
    assert_eq!(tasks[..3], before);
    let assigned = &assignment(&cluster.state, node(1)).networks["app_default"];
    let addresses = tasks.iter().map(|task| assigned.with_prefix_length(task.addresses["app_default"][0]).unwrap());
    let usable = addresses.filter(|address| ![address.network(), address.broadcast()].contains(&address.addr()));
    assert_eq!(usable.collect::<BTreeSet<_>>().len(), 200);

    cluster.must(Command::RemoveStack { stack: stack_name("app") });
    cluster.settle_over_time();
    cluster.deploy(stack("large", [("web", service("web").replicas(150))]));
    assert_eq!(subnets(&cluster, "large_default"), ["10.72.1.0/24"]);
}

#[test]
fn ten_thousand_stacks_fit_on_a_thousand_nodes() {
    let mut cluster = Cluster::of_nodes(1);
    let mut state = State::clone(&cluster.state);
    let first = state.nodes[&node(1)].clone();
    state
        .nodes
        .extend((2..=1_000).map(|number| (node(number), stack_model::Node { id: node(number), ..first.clone() })));
    for number in 0..10_000 {
        let spec = Box::new(stack(&format!("app{number}"), [("web", service("web").replicas(10))]));
        let entry = stack_planner::Entry::new(state.revision + 1, cluster.now);
        let command = Command::PutStack { spec, expected_revision: None, contents: Default::default() };
        stack_planner::apply(&mut state, entry, command).unwrap();
    }
    cluster.state = state;
    assert_eq!(subnets(&cluster, "app9999_default"), ["10.201.195.192/26"]);
}

#[test]
fn hosts_of_an_earlier_release_get_only_networks_of_one_subnet() {
    let mut cluster = deployed(1, stack("grown", [("web", service("web").replicas(1))]));
    cluster.scale("grown/web", 70);
    cluster.settle_over_time();
    cluster.join(2, 1000, GIB);
    set_protocol(&mut cluster, 2, PROTOCOL_0_2);
    cluster.scale("grown/web", 150);
    cluster.deploy(stack("new", [("web", service("web").replicas(2))]));
    cluster.settle_over_time();
    assert_eq!(cluster.spread("grown/web"), [150, 0]);
    assert_eq!(subnets(&cluster, "new_default"), ["10.72.4.0/22"]);
    assert!(assignment(&cluster.state, node(2)).networks.values().all(|network| network.subnets.is_empty()));
}

#[test]
fn a_snapshot_has_each_task_specification_once_when_all_controllers_can_read_that() {
    let mut cluster = deployed(2, stack("app", [("web", service("web").replicas(30))]));
    for (protocol, is_shared) in [(PROTOCOL_0_3, true), (PROTOCOL_0_2, false)] {
        set_protocol(&mut cluster, 1, protocol);
        let stored = serde_json::to_value(&cluster.state).unwrap();
        assert!(stored["tasks"].as_array().unwrap().iter().all(|task| task.get("spec").is_none() == is_shared));
        assert_eq!(stored["task_specs"].as_array().map(Vec::len), is_shared.then_some(1));
        assert_eq!(serde_json::from_value::<State>(stored).unwrap(), cluster.state);
    }
}
