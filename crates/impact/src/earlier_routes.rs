//! Pure. The requests of tasks that a release replaces.

use stack_model::StackName;
use stack_model::ingress::{IngressRoute, OlderTasks, serving_route};
use stack_planner::State;
use stack_planner::ingress::earlier::EarlierRoutes;
use stack_planner::ingress::handover::kind;
use stack_planner::ingress::redirects::{final_route, redirected_to};

/// How the tasks of earlier routes get the requests of a present route.
#[must_use]
pub fn older_tasks(
    earlier: &EarlierRoutes,
    state: &State,
    stack: &StackName,
    new: &IngressRoute,
) -> Option<OlderTasks> {
    let routes = earlier.routes.iter().filter(|old| old.port.is_some() && kind(old) == kind(new));
    let visited = |host| final_route(earlier.routes.iter().filter(|old| kind(old) == kind(new)), host, &new.path);
    let redirected = || {
        let present: Vec<_> = state.ingress.of_stack(stack).flat_map(|(_, routed)| &routed.routes).collect();
        let hosts: Vec<_> = redirected_to(&present, earlier.routes.iter(), new).collect();
        let mut all = [new.host.as_str()].into_iter().chain(hosts.iter().copied());
        hosts
            .iter()
            .find_map(|host| visited(*host))
            .or_else(|| all.find_map(|host| serving_route(routes.clone(), host, &new.path)))
    };
    let route = visited(new.host.as_str()).or_else(redirected).cloned().or_else(|| {
        // The address is new, but the protocol of the port is known.
        let known = routes.clone().find(|old| old.port == new.port)?;
        Some(new.clone().with_transport_of(known))
    })?;
    let backend_ca =
        route.options.backend_ca.as_ref().and_then(|name| state.contents.get(earlier.roots.get(name)?)).cloned();
    Some(OlderTasks { tasks: earlier.tasks.clone(), route, backend_ca })
}
