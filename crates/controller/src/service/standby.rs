//! Standby copies of volumes, for operators.

use std::collections::BTreeMap;

use stack_api::standby::{PromoteRequest, PromotedView, StandbyView};
use stack_model::Readiness;
use stack_planner::Command;
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::{self, reconciliation, standby};

use super::nodes::find_node;
use super::{Context, Failure};

/// Pure. `status` comes from [`standby::status`].
pub(super) fn view(
    state: &stack_planner::State,
    status: &BTreeMap<String, Option<String>>,
    name: &str,
) -> Option<StandbyView> {
    let (home, newest) = (state.volumes.get(name)?, standby::newest(state, name));
    let promoting = home.promotion().is_some();
    (promoting || newest.is_some() || status.contains_key(name)).then(|| StandbyView {
        node: newest.and_then(|found| state.nodes.get(&found.node)).map(|node| node.name.clone()),
        taken_at: newest.map(|found| found.taken_at),
        problem: match status.get(name) {
            _ if promoting => home.standby_problem.clone(),
            Some(problem) => problem.clone(),
            None => Some("it is no longer kept in sync".to_owned()),
        },
        promoting,
    })
}

pub async fn promote(
    context: &Context,
    name: String,
    PromoteRequest { node }: PromoteRequest,
) -> Result<PromotedView, Failure> {
    let state = context.read().await?;
    let node = node.map(|node| find_node(&state, &node).map(|node| node.id)).transpose()?;
    let found = standby::promotable(&state, &name, node)?;
    let promoted = standby::promoted(&state, &name, &found);
    for task in promoted.iter().flat_map(|name| volumes::tasks(&state, name)) {
        reconciliation::check_replaceable(&state, &task.service)?;
    }
    let change = VolumeChange::Promote { node: found.node };
    context.propose(Command::ChangeVolume { name: name.clone(), change }).await?;
    let previous = standby::source(&state, &name).and_then(|node| state.nodes.get(&node));
    Ok(PromotedView {
        volumes: promoted.into_iter().map(str::to_owned).collect(),
        node: find_node(&state, &found.node.to_string())?.name.clone(),
        taken_at: found.taken_at,
        former_node: previous.map(|node| node.name.clone()),
        down_since: previous.filter(|node| node.readiness == Readiness::Down).map(|node| node.readiness_since),
    })
}
