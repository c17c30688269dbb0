//! Pure. Updates of a single replica whose relative mount is writable, and has no data so far. They treat it as shipped files, but
//! the old task may still write to it.

use stack_model::spec::UpdateOrder;
use stack_model::{ServiceKey, StackSpec};
use stack_planner::{State, matches_constraints};

use super::mounted::{Mounted, mounted};

pub(super) fn during_updates(state: &State, spec: &StackSpec) -> Vec<String> {
    let warning = |one: &Mounted<'_>| {
        let Mounted { service, name, .. } = one;
        let source = one.source.filter(|_| one.writes && !state.volumes.contains_key(name))?;
        let new = spec.services.get(*service).filter(|new| new.mode.slots() == Some(1) && !new.mode.is_job())?;
        let key = ServiceKey { stack: spec.name.clone(), service: one.service.clone() };
        let task = state.tasks_of(&key).find(|task| task.is_active() && task.spec.volumes.contains_key(one.key))?;
        let node = state.nodes.get(&task.node)?;
        if !matches_constraints(node, new) {
            return Some(format!(
                "`{service}` leaves {}. If it writes to `{source}` by its end, it stays down until `stack volume move {name} --to NODE`",
                node.name
            ));
        }
        (new.update.order == UpdateOrder::StartFirst && task.status.anonymous_volumes.is_empty()).then(|| {
            format!(
                "`{service}` has not written to `{source}` yet, so in an update both versions can. Add `:ro`, or use `order: stop-first`"
            )
        })
    };
    mounted(spec).iter().filter_map(warning).collect()
}
