//! Pure. While another task serves a route, a new task is ready only once it accepts connections on the route's port.
//! The same holds for a published port that has a listener or gets another target, also in another service.

use std::collections::BTreeSet;

use stack_model::ingress::{AwaitedPort, BackendProtocol, IngressRoute, RouteProtocol};
use stack_model::node::PROTOCOL_0_4;
use stack_model::report::Port;
use stack_model::spec::Protocol;
use stack_model::{NodeId, ServiceSpec, Slot, Task};

use super::{is_current, policy, published_ports};
use crate::schedule::is_on_drained_node;
use crate::state::{Service, State};
use crate::volumes::groups::Member;

/// None if no other task would be left: one dead route must not take down the other addresses of its service.
pub(crate) fn awaited_ports(
    state: &State,
    (key, service): Member<'_>,
    (slot, node): (Slot, NodeId),
    stopped: Option<&Task>,
) -> BTreeSet<AwaitedPort> {
    let is_newest = state.services.get(key).is_some_and(|newest| newest.version == service.version);
    if !state.supports(node, PROTOCOL_0_4) {
        return BTreeSet::new();
    }
    if let Some(lost) = lost_before_ready(state, (key, service), slot) {
        return lost.awaited_ports.clone();
    }
    let serves = |task: &&Task| task.is_active() && task.status.ready && state.is_up(task.node);
    let batch = usize::try_from(policy(service).parallelism).ok().filter(|batch| *batch > 0).unwrap_or(usize::MAX);
    // A drain takes down one replica at a time.
    let batch = if stopped.is_some_and(|task| is_on_drained_node(state, task)) { 1 } else { batch };
    let stops_first = stopped.is_some_and(|task| serves(&task));
    let others = || state.tasks_of(key).filter(serves).filter(|task| is_newest || is_current(service, task));
    let is_served = others().nth(if stops_first { batch } else { 0 }).is_some();
    if !is_newest {
        let peer = others().next().filter(|_| is_served);
        return peer.map(|peer| of_stable(state, (key, service), peer)).unwrap_or_default();
    }
    let givers =
        state.services_of(&key.stack).take_while(|_| !service.spec.ports.is_empty()).filter_map(|(other, giver)| {
            let old = giver.rollout.stable().map(|stable| &stable.spec).or(giver.removing.then_some(&giver.spec))?;
            (if other == key { is_served } else { state.tasks_of(other).any(|task| serves(&task)) }).then_some(old)
        });
    let targets = givers.flat_map(|old| changed_targets(old, &service.spec)).map(Port::tcp);
    let targets = targets.chain(published_ports::awaited(state, (key, service), is_served)).map(AwaitedPort::from);
    let Some(routed) = state.ingress.services.get(key) else { return targets.collect() };
    let routes = routed.routes.iter().filter(|route| {
        let giver = routed.predecessor(route).map(|old| &old.service).filter(|giver| *giver != key);
        (is_served || giver.is_some_and(|giver| state.tasks_of(giver).any(|task| serves(&task))))
            && !state.alerts.refusing_upstreams.contains_key(&route.upstream(key))
    });
    // That probe is a request, so plain HTTP with the same routes does without it. A new version may bring another certificate.
    let is_probed = |spoken: &BackendProtocol| routed.is_in_transition() || spoken.protocol != RouteProtocol::Http;
    let protocol = |route: &IngressRoute| route.backend_protocol(&routed.secrets).filter(is_probed);
    let ports: BTreeSet<_> = routes.map(|route| route.port).collect();
    // A retained route has another host name, and `awaits_former_port` knows only the declared ones.
    let declared = service.spec.ingress.iter().filter(|route| ports.contains(&route.port));
    declared
        .filter_map(|route| Some(AwaitedPort { port: route.port?, protocol: protocol(route), is_udp: false }))
        .chain(targets)
        .collect()
}

/// The tasks that served for such a one may have been lost with it, so its successor awaits the same ports.
fn lost_before_ready<'a>(state: &'a State, (key, service): Member<'a>, slot: Slot) -> Option<&'a Task> {
    let last = state.tasks_in(key, slot).filter(|task| is_current(service, task)).max_by_key(|task| task.revision)?;
    let is_unproven = !last.status.ready && last.was_ready_for.is_none() && !last.awaited_ports.is_empty();
    (is_unproven && !state.is_up(last.node) && !awaits_former_port(state, service, last)).then_some(last)
}

/// The stable version may lack listeners of the new one, so it awaits only what `peer`, a task of its own, serves.
fn of_stable(state: &State, member @ (key, service): Member<'_>, peer: &Task) -> BTreeSet<AwaitedPort> {
    let mut targets = published_ports::awaited(state, member, true);
    targets.retain(|target| {
        peer.spec.watched_ports().any(|one| one.1 == *target && peer.listens_for(one.0) == Some(true))
    });
    // A removed route is no longer probed, and may never have worked.
    let kept = || state.services_of(&key.stack).flat_map(|(_, other)| &other.spec.ingress);
    let routes = service.spec.ingress.iter().filter(|route| kept().any(|other| other.has_same_address(route)));
    let routes = routes.filter(|route| !state.alerts.refusing_upstreams.contains_key(&route.upstream(key)));
    routes.filter_map(|route| route.port).map(Port::tcp).chain(targets).map(AwaitedPort::from).collect()
}

/// The container ports that published TCP ports have moved to.
fn changed_targets(old: &ServiceSpec, new: &ServiceSpec) -> impl Iterator<Item = u16> {
    let old = || old.ports.iter();
    let tcp = new.ports.iter().filter(|new| new.protocol == Protocol::Tcp && new.published.is_some());
    let kept = tcp.filter(move |new| old().any(|old| (old.published, old.protocol) == (new.published, new.protocol)));
    kept.map(|new| new.target).filter(move |target| old().all(|old| old.target != *target))
}

/// Correcting a route does not change the task's spec.
pub(crate) fn awaits_former_port(state: &State, service: &Service, task: &Task) -> bool {
    let protocol = |route: &IngressRoute| route.backend_protocol(&state.ingress.services.get(&task.service)?.secrets);
    let is_former = |awaited: &AwaitedPort| {
        let mut routes = service.spec.ingress.iter().filter(|route| route.port == Some(awaited.port));
        !routes.any(|route| awaited.protocol.is_none() || awaited.protocol == protocol(route))
            && (awaited.protocol.is_some() || service.spec.ports.iter().all(|port| port.target != awaited.port))
    };
    !task.status.ready && task.was_ready_for.is_none() && task.awaited_ports.iter().any(is_former)
}

pub(crate) fn has_timed_out(state: &State, service: &Service, task: &Task) -> bool {
    task.status.listen_timed_out && task.is_active() && !awaits_former_port(state, service, task)
}
