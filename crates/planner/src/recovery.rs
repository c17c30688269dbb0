//! Pure. A state that goes on without the controllers that had it: after the loss of their majority, and from a backup.
//!
//! Hosts refuse documents that are older than those that they have. The revision therefore becomes higher than any that the former
//! controllers can reach, also if they come back and write.

use stack_model::{NodeId, Timestamp};

use crate::state::{ControllerMember, State};

/// A revision is at least the time in milliseconds times this. It is more than the sustained rate of changes of any cluster.
const REVISIONS_PER_MILLISECOND: u64 = 16;

/// Lets a state go on with other controllers. Hosts stay members, and so do those of the former controllers, without a vote.
/// `survivor`: the host that goes on, with its new Raft id. `None`: the next host that is added.
pub fn go_on_without_controllers(state: &mut State, now: Timestamp, survivor: Option<(NodeId, u64)>) {
    state.time = state.time.max(now);
    state.revision = (state.revision + 1).max(now.0.saturating_mul(REVISIONS_PER_MILLISECOND));
    state.controllers = survivor.into_iter().map(|(node, raft_id)| (node, ControllerMember { raft_id })).collect();
    let revision = state.revision;
    state.generations = state.nodes.keys().map(|node| (*node, revision)).collect();
    let names: Vec<String> = state.networks.keys().cloned().collect();
    for name in names {
        if let Some(network) = state.networks.get_mut(&name) {
            network.generation = revision;
        }
    }
    if !state.images.is_untouched() {
        state.images.generation = revision;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Entry, apply};

    #[test]
    fn documents_are_newer_than_those_of_the_former_controllers() {
        let mut state = State::default();
        let secret = || crate::Secret("secret".to_owned());
        let identity = crate::ClusterIdentity {
            cluster_id: "test".to_owned(),
            ca_certificate: String::new(),
            ca_key: secret(),
            worker_token: secret(),
            controller_token: secret(),
            encrypts_networks: false,
            address_pools: None,
        };
        apply(&mut state, Entry::new(1, Timestamp(5)), Command::Initialize { identity }).unwrap();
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
        let former = state.clone();
        go_on_without_controllers(&mut state, now, Some((nodes[1], 77)));
        assert_eq!(state.nodes, former.nodes);
        assert_eq!(state.controllers.keys().copied().collect::<Vec<_>>(), [nodes[1]]);
        assert!(state.generations.values().all(|generation| *generation == state.revision));
        assert!(state.revision > former.revision + 1_000_000_000);
        // JavaScript reads it without a loss.
        assert!(state.revision < 1 << 53);

        // The same backup a day later, after changes: newer again.
        let mut again = former;
        go_on_without_controllers(&mut again, Timestamp(now.0 + 86_400_000), None);
        assert!(again.revision > state.revision + 1_000_000_000);
        assert!(again.controllers.is_empty());
    }
}
