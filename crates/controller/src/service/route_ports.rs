//! Probes running tasks for the changes that no rollout holds back: a URL that now leads to a closed port, or in the wrong protocol.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures::future::join_all;
use stack_api::ingress::{ProxyRequest, ProxyStatus, TaskProbe};
use stack_api::{ErrorCode, routes};
use stack_model::ingress::{IngressRoute, serving_route};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Node, ServiceKey, StackSpec, Task};
use stack_planner::ingress::RoutedService;
use stack_planner::volumes::reconciliation::is_same_spec;
use stack_planner::{Command, State};

use super::ingress_checks::routes_of;
use super::{Context, Failure, admission};
use crate::control::proxies;

/// For each route.
const MAX_PROBES: usize = 3;

/// The tasks that a route would reach at once.
struct Target<'a> {
    route: &'a IngressRoute,
    service: ServiceKey,
    tasks: Vec<(&'a Node, TaskProbe)>,
}

/// Pure. The new route that the visitors of an old one come to, directly or by a redirect.
fn successor<'a>(spec: &'a StackSpec, old: &IngressRoute) -> Option<&'a IngressRoute> {
    let serving =
        |host: &str| serving_route(routes_of(spec).filter(|route| route.is_tcp() == old.is_tcp()), host, &old.path);
    let first = serving(&old.host);
    let redirected = first.and_then(|route| route.redirect.as_ref()?.split('/').nth(2));
    redirected.map_or(first, serving)
}

/// Pure. The working URLs that get another service, port or protocol.
fn new_targets<'a>(state: &'a State, command: &'a Command) -> Vec<Target<'a>> {
    let (Command::PutStack { spec, .. } | Command::Release { spec, .. } | Command::EditStack { spec, .. }) = command
    else {
        return Vec::new();
    };
    let after = LazyCell::new(|| admission::applied(state, command));
    let own = state.ingress.routes().filter(|(key, ..)| key.stack == spec.name);
    let present: Vec<_> = own.map(|(key, routed, old)| (key, routed, old, successor(spec, old))).collect();
    let routes = spec.services.iter().flat_map(|(name, new)| new.ingress.iter().map(move |route| (name, route)));
    let targets = routes.filter_map(|(name, route)| {
        let (service, port) = (ServiceKey { stack: spec.name.clone(), service: name.clone() }, route.port?);
        let protocol = match route.options.backend_ca {
            Some(_) => route.backend_protocol(&after.as_ref()?.ingress.services.get(&service)?.secrets),
            None => route.backend_protocol(&BTreeMap::new()),
        };
        let wider = serving_route(
            present.iter().map(|one| one.2).filter(|old| old.is_tcp() == route.is_tcp()),
            &route.host,
            &route.path,
        );
        let is_affected = |&(key, routed, old, next): &(&ServiceKey, &RoutedService, &IngressRoute, _)| {
            // In an unfinished release, the old tasks may not have got the present port yet.
            (next == Some(route) || wider == Some(old))
                && (old.upstream(key) != route.upstream(&service)
                    || old.backend_protocol(&routed.secrets) != protocol
                    || routed.is_in_transition())
                && old.port.is_some()
                && !state.alerts.refusing_upstreams.contains_key(&old.upstream(key))
        };
        // Such as the proxy that a site is leaving.
        let has_foreign_wildcard = || {
            let all = state.ingress.routes().map(|(.., old)| old);
            let old = serving_route(all, &route.host, &route.path).filter(|old| old.port.is_some());
            old.is_some_and(|old| present.iter().all(|own| own.2.host != old.host))
        };
        (present.iter().any(is_affected) || (wider.is_none() && has_foreign_wildcard())).then_some(())?;
        let version = &after.as_ref()?.services.get(&service)?.task_spec;
        let ca = protocol.as_ref().and_then(|protocol| after.as_ref()?.contents.get(protocol.ca.as_ref()?));
        let stays = |task: &&Task| task.is_active() && task.status.ready && is_same_spec(&task.spec, version);
        let tasks = state.tasks_of(&service).filter(stays).filter_map(|task| {
            let (node, address) = endpoint(state, task, port)?;
            Some((node, TaskProbe { address, protocol: protocol.clone(), ca: ca.cloned() }))
        });
        Some(Target { route, tasks: tasks.take(MAX_PROBES).collect(), service })
    });
    targets.collect()
}

/// Pure. The host that can probe a port of a task, and the address.
fn endpoint<'a>(state: &'a State, task: &Task, port: u16) -> Option<(&'a Node, SocketAddr)> {
    let node =
        state.nodes.get(&task.node).filter(|node| state.is_up(node.id) && state.supports(node.id, PROTOCOL_0_4))?;
    let is_internal = |name: &String| state.networks.get(name).is_some_and(|network| network.spec.internal);
    let (_, addresses) = task.addresses.iter().min_by_key(|(name, _)| is_internal(name))?;
    Some((node, SocketAddr::new(*addresses.first()?, port)))
}

async fn all_refuse(context: &Context, tasks: Vec<(&Node, TaskProbe)>) -> bool {
    let probes: Vec<_> = tasks.into_iter().map(|(node, probe)| accepts(context, node, probe)).collect();
    join_all(probes).await.into_iter().flatten().max() == Some(false)
}

async fn accepts(context: &Context, node: &Node, probe: TaskProbe) -> Option<bool> {
    let address = probe.address;
    let request = ProxyRequest { connect: Some(probe), ..ProxyRequest::default() };
    let status: ProxyStatus = proxies::ask(&context.store, node, routes::HOST_INGRESS, &request).await.ok()?;
    status.accepts.get(&address.to_string()).copied()
}

pub(super) async fn check(context: &Context, command: &Command) -> Result<(), Failure> {
    let state = context.store.state();
    for Target { route, service, tasks } in new_targets(&state, command) {
        if all_refuse(context, tasks).await {
            let message = format!(
                "this would break {}: no task of {} accepts connections in its protocol",
                route.url(),
                route.upstream(&service)
            );
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(
                "correct `port`, `protocol`, `backend_ca` or `backend_name`, or deploy a version that suits them",
            ));
        }
    }
    Ok(())
}
