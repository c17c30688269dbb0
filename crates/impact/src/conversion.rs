//! Pure. What `stack cluster encrypt-networks` converts, and when it must not.

use std::collections::BTreeSet;

use stack_model::node::PROTOCOL_0_4;
use stack_planner::networks::encryption::{is_encrypted, unable};
use stack_planner::{Command, Network, State};

/// The networks that differ from the requested setting: those to convert, and those that stay as they are.
#[must_use]
pub fn select(state: &State, encrypted: bool) -> (BTreeSet<String>, BTreeSet<String>) {
    let differing = state.networks.iter().filter(|(_, network)| is_encrypted(network) != encrypted);
    // The record of a network outside of stack files does not say whether its user asked for encryption.
    differing
        .map(|(name, _)| name.clone())
        .partition(|name| follows_default(state, name, &state.networks[name]).unwrap_or(encrypted))
}

/// Undoes the pending conversion to `encrypted`, also for the networks that have been created with its default.
#[must_use]
pub fn undo(state: &State, encrypted: bool) -> Command {
    let is_affected = |(name, network): &(&String, &Network)| {
        state.conversion.as_ref().is_some_and(|pending| match follows_default(state, name, network) {
            Some(true) if pending.previous_default != encrypted => true,
            Some(true) | None => pending.networks.contains(*name),
            Some(false) => false,
        })
    };
    let networks = state.networks.iter().filter(is_affected).map(|(name, _)| name.clone());
    Command::EndConversion { encrypted, undo: Some(networks.collect()) }
}

/// `None` if no stack file describes the network.
fn follows_default(state: &State, name: &str, network: &Network) -> Option<bool> {
    let stack = &state.stacks.get(network.stack.as_ref()?)?.spec;
    let declared = stack.networks.iter().find(|(key, spec)| stack.name.full_name(spec.name.as_ref(), key) == name);
    match declared {
        Some((_, spec)) => (!spec.external).then_some(spec.encrypted.is_none()),
        None => (stack.name.full_name(None, "default") == name).then_some(true),
    }
}

/// Why some host would lose its networks, with a remedy.
#[must_use]
pub fn obstacle(state: &State, encrypted: bool) -> Option<(String, &'static str)> {
    state.nodes.values().find_map(|node| {
        let name = &node.name;
        if node.description.protocol < PROTOCOL_0_4 {
            Some((
                format!("{name} runs an older release, which cannot convert networks"),
                "upgrade `stackd` on it first",
            ))
        } else if state.is_pending(node.id) {
            Some((
                format!("{name} has not reported since the restore"),
                "wait for it, or remove it with `stack node rm`",
            ))
        } else {
            let reason = unable(node).filter(|_| encrypted)?;
            Some((format!("{name} cannot join encrypted networks: {reason}"), "`stack doctor` has the remedy"))
        }
    })
}
