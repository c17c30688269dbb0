//! Host shutdown: stops the containers of tasks gracefully.

use std::time::Duration;

use stack_engine::Engine;
use stack_engine::container::{ContainerId, ContainerState};
use stack_model::TaskId;

use crate::hooks;
use crate::labels::TASK_LABEL;
use crate::reconcile::ledger::SharedLedger;

/// Stops every container the same way as a normal task stop, running its `pre_stop` commands first. Neither the
/// commands nor the stop may exceed `longest`. The shutdown is recorded on disk first, so that the next agent does not
/// mistake a clean exit for completed work. The agent's loop must have stopped. `ledger` is set if the host is in a
/// cluster.
pub async fn end_with_host(engine: &Engine, ledger: Option<SharedLedger>, longest: Duration) {
    if let Some(ledger) = ledger {
        let running: Vec<(TaskId, ContainerId)> = engine
            .list()
            .into_iter()
            .filter(|container| matches!(container.state, ContainerState::Running { .. }))
            .filter_map(|container| Some((container.labels.get(TASK_LABEL)?.parse().ok()?, container.id)))
            .collect();
        let tasks: Vec<TaskId> = running.iter().map(|(task, _)| *task).collect();
        let assigned = ledger
            .change(move |ledger| {
                let mut memory = ledger.memory().clone();
                memory.end_with_host(tasks);
                ledger.set_memory(memory);
                ledger.assignment().tasks.clone()
            })
            .await;
        let before = running.iter().map(|(task, container)| {
            let assigned = assigned.get(task);
            async move {
                let hooks = assigned.map(|assigned| assigned.spec.container.pre_stop.as_slice()).unwrap_or_default();
                let grace = engine.inspect(container).and_then(|container| container.config.stop_grace);
                let grace = grace.unwrap_or(hooks::DEFAULT_GRACE).min(longest);
                // Stop the container anyway.
                if let Err(reason) = hooks::run(engine, container, hooks, grace).await {
                    tracing::warn!(%container, "`pre_stop`: {reason}");
                }
            }
        });
        futures::future::join_all(before).await;
    }
    engine.end_with_host(longest).await;
}
