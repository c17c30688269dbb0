//! Settings that come from Docker's clients: address pools, platforms, and edits without a change.

use stack_model::address_pools::AddressPools;
use stack_model::swarm::Platform;
use stack_planner::{Command, Rejected};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{key, service, stack};

fn pools(pools: &[&str], subnet_size: u8) -> AddressPools {
    AddressPools { pools: pools.iter().map(|pool| pool.parse().expect("a subnet")).collect(), subnet_size }
}

#[test]
fn subnets_come_from_the_chosen_pools_in_order() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.state.identity.as_mut().unwrap().address_pools = Some(pools(&["10.9.0.0/25", "10.8.0.0/26"], 26));
    for (name, subnet) in [("a", "10.9.0.0/26"), ("b", "10.9.0.64/26"), ("c", "10.8.0.0/26")] {
        cluster.deploy(stack(name, [("web", service("web"))]));
        assert_eq!(cluster.state.networks[&format!("{name}_default")].subnets[0].to_string(), subnet);
    }
    assert!(matches!(cluster.refused(stack("d", [("web", service("web"))])), Rejected::NoFreeSubnet { .. }));
}

#[test]
fn unusable_pools_are_refused() {
    assert_eq!(pools(&["10.0.0.0/29"], 29).check(), Ok(()));
    for wrong in [pools(&[], 24), pools(&["10.0.0.0/25"], 24), pools(&["10.0.0.0/8"], 30), pools(&["96.0.0.0/3"], 24)] {
        assert!(wrong.check().is_err(), "{wrong:?}");
    }
}

#[test]
fn tasks_run_only_on_their_platforms() {
    let only = |architectures: &[&str]| {
        let platforms =
            architectures.iter().map(|name| Platform { os: String::new(), architecture: (*name).to_owned() }).collect();
        service("web").with(|spec| spec.placement.platforms = platforms)
    };
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(stack(
        "app",
        [("fits", only(&["s390x", "x86_64"])), ("waits", only(&["s390x"])), ("all", only(&["s390x"]).global())],
    ));
    cluster.settle_over_time();
    assert_eq!(["app/fits", "app/waits", "app/all"].map(|name| cluster.active(name).len()), [1, 0, 0]);
    assert!(cluster.unplaced("app/waits").contains("unsupported platform linux/amd64"));
}

#[test]
fn an_edit_without_a_change_gives_only_a_new_stamp() {
    let (mut cluster, spec) = (Cluster::of_nodes(1), stack("app", [("web", service("web"))]));
    let revision = cluster.deploy(spec.clone()).revision;
    let service = Some(key("app/web").service);
    let applied =
        cluster.must(Command::EditStack { spec: Box::new(spec), expected_revision: revision, service, force: false });
    let web = cluster.service("app/web");
    assert_eq!((applied.changed, applied.revision, web.version), (true, revision, revision));
    assert!(web.record.as_ref().unwrap().stamp.revision > revision);
}
