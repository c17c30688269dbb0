//! Pure. The maintenance of a host name outlives its routes while a rollback can restore them.

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_model::ingress::wildcard_of;
use stack_model::node::PROTOCOL_0_4;

use super::owner;
use crate::state::{Stack, State};

fn had_route(stack: &Stack, host: &str) -> bool {
    let earlier = stack.versions.iter().filter_map(|version| version.spec.as_ref());
    let mut routes = earlier.flat_map(|spec| spec.services.values()).flat_map(|service| &service.ingress);
    !stack.removing && routes.any(|route| route.host == host)
}

/// Ends the maintenance of names that cannot return, or that another stack has taken.
pub(super) fn track(before: &State, state: &mut State) {
    let stays = |host: &str| match owner(state, host) {
        Some(stack) => {
            owner(before, host).is_some() || state.stacks.get(stack).is_some_and(|stack| had_route(stack, host))
        }
        None => state.controllers_support(PROTOCOL_0_4) && state.stacks.values().any(|stack| had_route(stack, host)),
    };
    let ended: Vec<String> = state.ingress.maintenance.keys().filter(|host| !stays(host)).cloned().collect();
    ended.iter().for_each(|host| drop(state.ingress.maintenance.remove(host)));
    if !state.ingress.maintenance.is_empty() && state.controllers_support(PROTOCOL_0_4) {
        inherit(before, state);
    }
}

/// A name that its stack takes from a wildcard of its own stays in the maintenance of that.
fn inherit(before: &State, state: &mut State) {
    let owners: BTreeMap<&str, _> =
        before.ingress.routes().map(|(key, _, route)| (route.host.as_str(), &key.stack)).collect();
    let new = state.ingress.routes().filter(|(.., route)| !owners.contains_key(route.host.as_str()));
    let inherited = new.filter_map(|(key, _, route)| {
        let (wildcard, stack) = owners.get_key_value(wildcard_of(&route.host).as_str())?;
        let page = before.ingress.maintenance.get(*wildcard).filter(|_| **stack == key.stack)?;
        Some((route.host.clone(), Arc::clone(page)))
    });
    for (host, page) in inherited.collect::<Vec<_>>() {
        state.ingress.maintenance.entry(host).or_insert(page);
    }
}
