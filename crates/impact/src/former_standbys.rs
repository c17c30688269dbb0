//! Pure. Standby copies that have outlived their volume.

use stack_model::NodeId;
use stack_planner::State;
use stack_planner::volumes::copies::{deployed_users, is_former_standby};

/// A standby copy that its host has set aside, because its volume was lost or replaced. It may have data that no other copy has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormerStandby<'a> {
    pub name: &'a str,
    /// The volume that it was a copy of.
    pub original: &'a str,
    pub node: NodeId,
}

/// See [`FormerStandby`].
pub fn former_standbys(state: &State) -> impl Iterator<Item = FormerStandby<'_>> {
    let reported = state.inventories.iter().flat_map(|(node, copies)| copies.iter().map(move |copy| (*node, copy)));
    reported.filter_map(move |(node, (name, copy))| {
        let is_former = is_former_standby(name, copy);
        let (original, _) = name.rsplit_once('.').filter(|_| is_former && deployed_users(state, name).is_empty())?;
        Some(FormerStandby { name, original, node })
    })
}
