//! A state that continues without its previous controllers.

use stack_model::{NodeId, Timestamp};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::{Command, Entry, apply};
use stack_testkit::cluster::Cluster;

#[test]
fn documents_are_newer_than_those_of_the_previous_controllers() {
    let mut state = Cluster::of_nodes(0).state;
    let nodes = [1, 2, 3].map(NodeId::from_bits);
    for (index, id) in nodes.into_iter().enumerate() {
        let command = Command::AddNode {
            id,
            role: stack_model::NodeRole::Controller,
            address: ([192, 0, 2, 1], 4600).into(),
            description: Default::default(),
            raft_id: Some(10 + index as u64),
        };
        apply(&mut state, Entry::new(index as u64 + 2, Timestamp(5)), command).unwrap();
    }
    let now = Timestamp(1_790_000_000_000);
    let previous = state.clone();
    recover_without_controllers(&mut state, now, Some((nodes[1], 77)));
    assert_eq!(state.nodes, previous.nodes);
    assert_eq!(state.controllers.keys().copied().collect::<Vec<_>>(), [nodes[1]]);
    assert!(state.generations.values().all(|generation| *generation == state.revision));
    assert!(state.revision > previous.revision + 1_000_000_000);
    // The revision fits into a JavaScript number.
    assert!(state.revision < 1 << 53);

    // Restoring the same backup a day later, after changes, gives a higher revision again.
    let mut again = previous;
    recover_without_controllers(&mut again, Timestamp(now.0 + 86_400_000), None);
    assert!(again.revision > state.revision + 1_000_000_000);
    assert!(again.controllers.is_empty());
}
