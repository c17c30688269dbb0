//! Each volume belongs to the stack that declares it.

use stack_model::NodeDescription;
use stack_model::access::ObjectKind;
use stack_model::node::{PROTOCOL, PROTOCOL_0_3};
use stack_model::spec::VolumeSpec;
use stack_planner::Command;
use stack_planner::access::owners;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::stack;

use crate::groups::mounting;

fn set_protocol(cluster: &mut Cluster, protocol: u32) {
    let known = &cluster.state.nodes[&node(1)];
    let (address, description) = (known.address, NodeDescription { protocol, ..known.description.clone() });
    cluster.must(Command::DescribeNode { id: node(1), address, description });
}

#[test]
fn names_with_dots_have_their_own_owners_also_after_an_upgrade() {
    for protocol in [PROTOCOL_0_3, PROTOCOL] {
        let mut cluster = Cluster::of_nodes(1);
        set_protocol(&mut cluster, protocol);
        for (name, volume) in [("a", "prod.a"), ("b", "prod.b"), ("c", "prod.a.2"), ("d", "prod.d-{{.Task.Slot}}")] {
            let mut spec = stack(name, [("db", mounting("db", &["x"]))]);
            spec.volumes.insert("x".to_owned(), VolumeSpec { name: Some(volume.to_owned()), ..Default::default() });
            cluster.deploy(spec);
            cluster.settle_over_time();
        }
        set_protocol(&mut cluster, PROTOCOL);
        let owner =
            |volume| owners::owner(&cluster.state, ObjectKind::Volume, volume).map_or("", |stack| stack.as_str());
        let volumes = ["prod.a.1.replaced-7", "prod.b", "prod.a.2", "prod.d-3", "prod.e", "prod"];
        assert_eq!(volumes.map(owner), ["a", "b", "c", "d", "", ""]);
    }
}
