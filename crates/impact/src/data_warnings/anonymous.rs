//! Pure. The anonymous volumes that hold data of a service.

use stack_model::ServiceKey;
use stack_planner::State;
use stack_planner::volumes::copies::{deployed_users, irreplaceable};
use stack_planner::volumes::{anonymous, inventory};

/// The anonymous volumes with data that a service uses, each with its path.
pub(super) fn used_by<'a>(state: &'a State, key: &ServiceKey) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    anonymous::of_service(state, key).filter_map(|name| {
        let (mount, node) = anonymous::attachment(state, name)?;
        let is_used = !deployed_users(state, name).is_empty() && !inventory::is_empty(state, name, node);
        is_used.then_some((name.as_str(), mount.path.as_str()))
    })
}

/// The anonymous volumes with data that a service has left when its stack was removed, each with its path.
pub(super) fn left_by<'a>(state: &'a State, key: &ServiceKey) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    anonymous::of_service(state, key).filter_map(|name| {
        let path = &state.volumes.get(name)?.anonymous()?.path;
        let is_left = anonymous::attachment(state, name).is_none() && !irreplaceable(state, name).is_empty();
        is_left.then_some((name.as_str(), path.as_str()))
    })
}
