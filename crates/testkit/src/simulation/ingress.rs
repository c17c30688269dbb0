//! The invariants of the ingress.

use std::collections::BTreeMap;

use stack_model::Task;
use stack_planner::ingress::document;
use stack_planner::{State, is_current};

/// Runs after each log entry.
pub(super) fn check(before: &State, after: &State) -> Result<(), String> {
    let served = document(after);
    if served.generation == before.ingress.generation && served != document(before) {
        return Err("the routes changed without a new generation".to_owned());
    }
    let services = after.services.iter().filter(|(_, service)| !service.removing);
    let desired = services.flat_map(|(key, service)| service.spec.ingress.iter().map(move |route| (key, route)));
    if !desired.clone().map(|(_, route)| &route.host).eq(served.routes.iter().map(|served| &served.route.host)) {
        return Err(format!("the served routes are not those of the services: {:?}", served.routes));
    }
    for ((key, route), served) in desired.zip(&served.routes) {
        let (owner, mut tasks) = (after.services.get(key), after.tasks_of(&served.service));
        let is_right = if served.service == *key {
            let is_new = |task: &Task| owner.is_some_and(|owner| is_current(owner, task));
            served.route == *route && !tasks.any(|task| is_new(task) && served.excluded.contains(&task.id))
        } else {
            served.service.stack == key.stack
                && tasks.any(|task| task.is_active() && !served.excluded.contains(&task.id))
        };
        if !is_right {
            return Err(format!("a route of {key} is kept from its tasks: {served:?}"));
        }
    }
    let mut owners = BTreeMap::new();
    for served in &served.routes {
        let (key, host) = (&served.service, &served.route.host);
        if *owners.entry(host).or_insert(&key.stack) != &key.stack {
            return Err(format!("{host} belongs to two stacks"));
        }
        let is_on_all_hosts = |name: &String| {
            after
                .networks
                .get(name)
                .is_some_and(|network| after.nodes.keys().all(|node| network.hosts.contains_key(node)))
        };
        let mut ready = after.tasks_of(key).filter(|task| task.is_active() && task.status.ready);
        if let Some(task) = ready.find(|task| !task.addresses.keys().any(is_on_all_hosts)) {
            return Err(format!("not every proxy can reach t{} of {key}", task.id.bits()));
        }
    }
    match served.maintenance.keys().find(|host| !owners.contains_key(host)) {
        Some(host) => Err(format!("{host} is in maintenance without a route")),
        None => Ok(()),
    }
}
