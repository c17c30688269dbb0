//! Moves running tasks to nodes with fewer of them.

use stack_api::ErrorCode;
use stack_api::rebalance::{RebalanceRequest, RebalanceView, SkippedServiceView, TaskMoveView};
use stack_model::{NodeId, TaskId};
use stack_planner::plan::rebalance::{Proposal, propose};
use stack_planner::{Command, State};

use super::{Context, Failure};

fn views(state: &State, moves: impl Iterator<Item = (TaskId, NodeId)>) -> Vec<TaskMoveView> {
    let name = |id: NodeId| state.nodes.get(&id).map_or_else(|| id.short(), |node| node.name.clone());
    let view = |(id, to)| {
        let task = state.tasks.get(&id)?;
        Some(TaskMoveView {
            service: task.service.clone(),
            slot: task.slot,
            task: id,
            from: name(task.node),
            to: name(to),
        })
    };
    let mut views: Vec<TaskMoveView> = moves.filter_map(view).collect();
    views.sort_by(|one, other| (&one.service, one.slot).cmp(&(&other.service, other.slot)));
    views
}

pub async fn begin(context: &Context, request: RebalanceRequest) -> Result<RebalanceView, Failure> {
    let RebalanceRequest { services, dry_run } = request;
    let state = context.read().await?;
    if let Some(key) = services.iter().flatten().find(|key| !state.services.contains_key(*key)) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no service {key}")));
    }
    let snapshot = state.clone();
    let choose = move || propose(&snapshot, |key| services.as_ref().is_none_or(|services| services.contains(key)));
    let Proposal { moves, skipped } = stack_spawn::spawn_blocking(choose)
        .await
        .map_err(|error| Failure::new(ErrorCode::Internal, format!("cannot choose the moves: {error}")))?;
    let skipped =
        skipped.into_iter().map(|(service, reason)| SkippedServiceView { service, reason: reason.to_owned() });
    let view = RebalanceView { moves: views(&state, moves.clone().into_iter()), skipped: skipped.collect() };
    if !dry_run && !moves.is_empty() {
        let node_timeout =
            (context.store.tuning().node_timeout + context.control.heartbeat_delay().to_duration()).into();
        context.propose(Command::Rebalance { moves, node_timeout }).await?;
    }
    Ok(view)
}

pub async fn unfinished(context: &Context) -> Result<Vec<TaskMoveView>, Failure> {
    let state = context.read().await?;
    let moves = state.services.values().flat_map(|service| &service.moves);
    Ok(views(&state, moves.map(|(task, requested)| (*task, requested.to))))
}
