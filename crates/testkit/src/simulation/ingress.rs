//! The invariants of the ingress.

use std::collections::BTreeMap;

use stack_impact::ingress::document;
use stack_model::Task;
use stack_model::ingress::{IngressDocument, IngressRoute, RouteProtocol};
use stack_planner::{State, is_current};

/// The route of a version. Its options follow from the version, so that they take no dice.
pub(super) fn route(host: &str, port: u16, version: &str) -> IngressRoute {
    let (mut route, number) = (IngressRoute::new(host, port), version.bytes().map(u32::from).sum::<u32>());
    route.allow = "192.0.2.0/24".parse().into_iter().filter(|_| number % 2 == 0).collect();
    route.options.protocol = if number % 5 == 0 { RouteProtocol::Https } else { RouteProtocol::Http };
    route.options.compress = number % 3 == 0;
    route
}

/// No entry takes an access rule from a task that is to be replaced.
fn check_protection(before: &IngressDocument, after: &IngressDocument, state: &State) -> Result<(), String> {
    for new in after.routes.iter().filter(|served| served.route.allow.is_empty()) {
        let old = before.serving(&new.route.host, &new.route.path).filter(|old| !old.route.allow.is_empty());
        let Some((old, service)) = old.zip(state.services.get(&new.service)) else { continue };
        let was_protected = |task: &&Task| {
            let version = task.spec.container.command.iter().flatten().last();
            old.service == new.service
                && !old.excluded.contains(&task.id)
                && version.is_some_and(|version| !route("", 0, version).allow.is_empty())
        };
        let is_exposed =
            |task: &&Task| task.is_active() && !new.excluded.contains(&task.id) && !is_current(service, task);
        if let Some(task) = state.tasks_of(&new.service).filter(was_protected).find(is_exposed) {
            return Err(format!("t{} of {} has lost its access rule", task.id.bits(), new.service));
        }
    }
    Ok(())
}

/// Runs after each log entry.
pub(super) fn check(before: &State, after: &State) -> Result<(), String> {
    let (earlier, served) = (document(before), document(after));
    check_protection(&earlier, &served, after)?;
    if served.generation == before.ingress.generation && served != earlier {
        return Err("the routes changed without a new generation".to_owned());
    }
    let services = after.services.iter().filter(|(_, service)| !service.removing);
    let desired = services.flat_map(|(key, service)| service.spec.ingress.iter().map(move |route| (key, route)));
    if !desired.clone().map(|(_, route)| &route.host).eq(served.routes.iter().map(|served| &served.route.host)) {
        return Err(format!("the served routes are not those of the services: {:?}", served.routes));
    }
    for ((key, route), served) in desired.zip(&served.routes) {
        let (owner, mut tasks) = (after.services.get(key), after.tasks_of(&served.service));
        let is_handed_over = after.ingress.services.get(key).is_some_and(|routed| routed.predecessor(route).is_none());
        let is_new = |task: &Task| owner.is_some_and(|owner| is_current(owner, task));
        let is_right = if is_handed_over {
            let allow = if route.allow.is_empty() { &served.route.allow } else { &route.allow }.clone();
            served.service == *key
                && served.route == IngressRoute { allow, ..route.clone() }
                && !tasks.any(|task| is_new(task) && served.excluded.contains(&task.id))
        } else {
            served.service.stack == key.stack
                && (tasks.any(|task| task.is_active() && !served.excluded.contains(&task.id))
                    || !after.tasks_of(key).any(|task| task.is_active() && task.status.ready && is_new(task)))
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
