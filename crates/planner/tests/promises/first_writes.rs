//! Services whose first write to a shared relative mount comes while they leave their host.

use stack_impact::data_warnings;
use stack_model::lifecycle::Dependency;
use stack_model::{Availability, StackSpec};
use stack_testkit::specs::{service, ship, stack};

use crate::disks::Hosts;

#[derive(Debug, Clone, Copy)]
enum Peer {
    None,
    Writer,
    Reader,
    Replicas,
    Dependent,
    Dependency,
}

/// `pins` says which of the two services must run on the second node.
fn spec(name: &str, peer: Peer, pins: [bool; 2], tag: &str) -> StackSpec {
    let mut spec = stack("shop", []);
    for (own, is_pinned) in [name, "b"].into_iter().zip(pins) {
        let one = service(&format!("{}:{tag}", &own[..1])).start_first();
        let one = if is_pinned { one.only_where("node.hostname", "node-2") } else { one };
        let one = match (own == "b", peer) {
            (true, Peer::None) => continue,
            (true, Peer::Replicas) => one.replicas(2),
            (true, Peer::Dependent) => {
                one.with(|one| one.depends_on = [(name.parse().unwrap(), Dependency::default())].into())
            }
            (false, Peer::Dependency) => {
                one.with(|one| one.depends_on = [("b".parse().unwrap(), Dependency::default())].into())
            }
            _ => one,
        };
        spec.services.extend(stack("shop", [(own, one)]).services);
        ship(&mut spec, own, "data", "1");
    }
    spec.services.values_mut().last().unwrap().container.mounts[0].read_only = matches!(peer, Peer::Reader);
    spec
}

fn on_first_node(spec: StackSpec, writers: &'static [&'static str]) -> Hosts {
    let mut hosts = Hosts::new(2);
    hosts.late_writers = Some(writers);
    hosts.cluster.set_availability(2, Availability::Pause);
    hosts.cluster.deploy(spec);
    hosts.settle();
    hosts.cluster.set_availability(2, Availability::Active);
    hosts.cluster.pass(1_000);
    hosts
}

fn violation(mut hosts: Hosts, tasks: usize) -> Option<String> {
    hosts.settle();
    let running = hosts.running();
    let mut written = hosts.copies.iter().filter(|(_, copy)| !copy.rows.is_empty());
    let is_hidden = written.any(|((node, _), _)| running.iter().any(|task| task.node != *node));
    let reasons =
        Vec::from_iter(hosts.cluster.state.services.keys().map(|key| hosts.cluster.unplaced(&key.to_string())));
    (is_hidden || running.len() != tasks)
        .then(|| format!("{} run, hidden rows: {is_hidden}, {reasons:?}", running.len()))
}

#[test]
fn all_tasks_run_again_with_what_any_has_saved() {
    let mut found = Vec::new();
    for peer in [Peer::None, Peer::Writer, Peer::Reader, Peer::Replicas, Peer::Dependent, Peer::Dependency] {
        for writers in [&[][..], &["a"], &["b"], &["a", "b"]] {
            let before = on_first_node(spec("a", peer, [false; 2], "1"), writers);
            let pinned = [[true, true], [true, false], [false, true]].map(|pins| (Availability::Active, pins));
            for (availability, pins) in
                pinned.into_iter().chain([(Availability::Drain, [false; 2]), (Availability::Pause, [false; 2])])
            {
                for (name, tag) in [("a", "1"), ("a", "2"), ("a2", "1")] {
                    let mut hosts = before.clone();
                    hosts.cluster.set_availability(1, availability);
                    hosts.cluster.deploy(spec(name, peer, pins, tag));
                    let case = format!("{peer:?} {writers:?} {availability:?} {pins:?} {name}:{tag}");
                    let tasks = before.running().len();
                    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| violation(hosts, tasks)));
                    found.extend(
                        result.unwrap_or_else(|_| Some("panic".to_owned())).map(|text| format!("{case}: {text}")),
                    );
                }
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn a_drain_does_not_wait_for_the_replica_that_waits_for_its_move() {
    let mut spec = stack("shop", [("a", service("a").replicas(2))]);
    ship(&mut spec, "a", "data", "1");
    let mut hosts = on_first_node(spec, &["a"]);
    hosts.cluster.set_availability(1, Availability::Drain);
    assert_eq!(violation(hosts, 2), None);
}

#[test]
fn a_deploy_warns_if_a_first_write_would_not_follow() {
    let file = |name: &str, replicas: Option<u32>, node: &str| {
        let one = service("a").only_where("node.hostname", node);
        let mut spec = stack("shop", [(name, replicas.map_or(one.clone().global(), |count| one.replicas(count)))]);
        ship(&mut spec, name, "data", "1");
        spec
    };
    let modes = [Some(1), Some(2), None];
    for old in modes {
        let state = on_first_node(file("a", old, "node-1"), &[]).cluster.state;
        let is_warned = |spec| {
            data_warnings::of_stack(&state, (&spec, &Default::default()), None, &|_| true)
                .concat()
                .contains("may stay on node-1")
        };
        assert!(!is_warned(file("a", old, "node-1")));
        for new in modes {
            let expected = [old, new] != [Some(1); 2];
            assert_eq!(
                ["a", "a2"].map(|name| is_warned(file(name, new, "node-2"))),
                [expected; 2],
                "{old:?} to {new:?}"
            );
        }
    }
}
