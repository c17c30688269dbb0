//! Host shutdown: stops all containers gracefully, dependants first.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use stack_engine::Engine;
use stack_engine::container::{Container, ContainerState};
use stack_model::{AssignedTask, TaskId};

use crate::hooks;
use crate::labels::TASK_LABEL;
use crate::reconcile::ledger::SharedLedger;

fn task_of(container: &Container) -> Option<TaskId> {
    container.labels.get(TASK_LABEL)?.parse().ok()
}

fn is_running(container: &Container) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

fn grace(container: &Container) -> Duration {
    container.config.stop_grace.unwrap_or(hooks::DEFAULT_GRACE)
}

/// Pure. The groups that stop one after another. Standalone containers may use any task, so they are in the first.
fn stop_order<T>(mut left: Vec<(T, Option<&AssignedTask>)>) -> Vec<Vec<(T, Option<&AssignedTask>)>> {
    let mut groups = Vec::new();
    while !left.is_empty() {
        let tasks: Vec<&AssignedTask> = left.iter().filter_map(|(_, task)| *task).collect();
        let is_needed = |task: &AssignedTask| {
            let partner = task.spec.container.sidecar.as_ref().map(|sidecar| &sidecar.partner);
            let own = partner.unwrap_or(&task.service.service);
            // A sidecar depends on its partner, and stops with it.
            let is_beside =
                |other: &AssignedTask| other.spec.container.sidecar.as_ref().is_some_and(|one| one.partner == *own);
            tasks.iter().any(|other| {
                other.service.stack == task.service.stack && other.depends_on.contains(own) && !is_beside(other)
            })
        };
        let group: Vec<_> = left.extract_if(.., |(_, task)| !task.is_some_and(is_needed)).collect();
        // Tasks of different versions can form a cycle.
        groups.push(if group.is_empty() { std::mem::take(&mut left) } else { group });
    }
    groups
}

/// Stops every container the same way as a normal task stop, running its `pre_stop` commands first. The shutdown is
/// recorded on disk first, so that the next agent does not mistake a clean exit for completed work. The agent's loop must have
/// stopped. `ledger` is set if the host is in a cluster. `expect` is told how long the next group may take.
pub async fn end_with_host(engine: &Engine, ledger: Option<SharedLedger>, expect: impl Fn(Duration)) {
    let containers = engine.list();
    let mut assigned = BTreeMap::new();
    if let Some(ledger) = ledger {
        let tasks: Vec<TaskId> = containers.iter().filter(|one| is_running(one)).filter_map(task_of).collect();
        assigned = ledger
            .change(move |ledger| {
                let mut memory = ledger.memory().clone();
                memory.end_with_host(tasks);
                ledger.set_memory(memory);
                ledger.assignment().tasks.clone()
            })
            .await;
    }
    let task = |container| task_of(container).and_then(|task| assigned.get(&task)).filter(|_| is_running(container));
    for group in stop_order(containers.iter().map(|container| (container, task(container))).collect()) {
        // Once for `pre_stop`, and once for the exit.
        expect(group.iter().map(|(container, _)| grace(container).saturating_mul(2)).max().unwrap_or_default());
        let ends = group.iter().map(|(container, task)| async {
            let hooks = task.map(|task| task.spec.container.pre_stop.as_slice()).unwrap_or_default();
            // Stop the container anyway.
            if let Err(reason) = hooks::run(engine, &container.id, hooks, grace(container)).await {
                tracing::warn!(container = %container.id, "`pre_stop`: {reason}");
            }
        });
        join_all(ends).await;
        engine.end_with_host(&Vec::from_iter(group.iter().map(|(container, _)| container.id.clone()))).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dependants_stop_first_and_a_sidecar_with_its_partner() {
        let task = |service: &str, depends_on: &[&str], partner: Option<&str>| -> AssignedTask {
            let sidecar = partner.map(|partner| json!({"partner": partner, "network": true}));
            let spec = json!({"container": {"image": {"reference": "any"}, "sidecar": sidecar}});
            let slot = json!({"replica": 1});
            let task =
                json!({"service": service, "slot": slot, "spec": spec, "desired": "running", "depends_on": depends_on});
            serde_json::from_value(task).unwrap()
        };
        let tasks = [
            task("shop/db", &[], None),
            task("shop/vpn", &["db"], Some("db")),
            task("shop/api", &["db"], None),
            task("shop/web", &["api", "elsewhere"], None),
            task("blog/db", &[], None),
            task("loop/a", &["b"], None),
            task("loop/b", &["a"], None),
        ];
        let all = tasks.iter().map(|task| (task.service.to_string(), Some(task))).chain([("plain".to_owned(), None)]);
        let names = |group: Vec<(String, _)>| Vec::from_iter(group.into_iter().map(|(name, _)| name)).join(" ");
        assert_eq!(
            Vec::from_iter(stop_order(all.collect()).into_iter().map(names)),
            ["shop/web blog/db plain", "shop/api", "shop/db shop/vpn", "loop/a loop/b"]
        );
    }
}
