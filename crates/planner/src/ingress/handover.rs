//! Pure. A route that a release moves to another service of the stack. It stays with its former service until the new one can serve
//! it, and never leads to a task of a version that did not have it. So does a path or a name that is split off. A change
//! to, from or between kinds of TCP routes is such a move within one service.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::ingress::{ANY_HOST, IngressRoute, PreviousPort, Tls, serving_route};
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::FailureAction;
use stack_model::{ContentId, ServiceKey, ServiceSpec, StackSpec, Task, TaskId};

use super::earlier::{EarlierRoutes, with_redirects_in_force};
use super::redirects::{final_route, keep_local_redirects, redirect_target, redirected_to};
use super::retained::{self, Address};
use super::{Ingress, RoutedService, foreign_wildcards, protection, proxied_networks};
use crate::rollout::transfers::has_ready_task;
use crate::rollout::{is_current, stable};
use crate::state::{Service, State};
use crate::volumes::reconciliation::is_same_spec;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The index in [`super::RoutedService::routes`].
    pub route: usize,
    /// The revision that moved the route.
    pub since: u64,
    /// The service that still gets the requests.
    pub predecessor: Option<Predecessor>,
    /// The tasks of the service that gets the requests whose versions are from the other side of the move.
    pub excluded: BTreeSet<TaskId>,
    /// For a [`retained`] route: the shorter path that its `strip_path` removes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    pub service: ServiceKey,
    pub port: u16,
    /// As that service had it.
    pub route: IngressRoute,
    /// The content that its `basic_auth` had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<ContentId>,
    /// See [`super::RoutedService::previous_ports`].
    pub previous: Option<PreviousPort>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<EarlierRoutes>,
    /// The revision at which it got the route, if it has tasks from before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    /// The revision at which it lost the route, if that has moved again since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// Its later versions that differ from one with the route only by a restart.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub restarts: BTreeSet<u64>,
    /// The networks that all hosts stay on to reach its tasks.
    pub networks: BTreeSet<String>,
    /// It answered a `forward_auth` on this port, which now names another service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_login: bool,
}

/// What the proxy must know before it has chosen a task.
pub fn kind(route: &IngressRoute) -> [bool; 3] {
    [route.is_tcp(), route.tls == Tls::Passthrough, route.options.proxy_protocol]
}

impl Predecessor {
    pub(super) fn of((owner, routed, route): OwnedRoute<'_>, from: Option<u64>) -> Option<Self> {
        Some(Self {
            service: owner.clone(),
            port: route.port?,
            route: routed.for_tasks(route),
            users: route.basic_auth.as_ref().and_then(|name| routed.secrets.get(name)).cloned(),
            previous: routed.previous_ports.get(&route.port?).cloned(),
            earlier: routed.earlier.clone(),
            from,
            until: None,
            restarts: BTreeSet::new(),
            networks: BTreeSet::new(),
            was_login: false,
        })
    }

    pub(super) fn had_route(&self, version: u64, since: u64) -> bool {
        (self.from.unwrap_or(0)..self.until.unwrap_or(since)).contains(&version) || self.restarts.contains(&version)
    }

    /// Returns its tasks that had the route before the revision `since`, and its others.
    fn follow<'a>(&mut self, state: &'a State, service: &Service, since: u64) -> (Vec<&'a Task>, Vec<&'a Task>) {
        let tasks = || state.tasks_of(&self.service);
        let is_same =
            |task: &Task| self.had_route(task.spec_version, since) && is_same_spec(&task.spec, &service.task_spec);
        // The history also has tasks from before the service got the route, and a rollback returns to their version.
        let earlier = tasks().filter(|task| task.spec_version != service.version);
        let last = earlier.max_by_key(|task| (task.is_active(), task.ended_at.is_none(), task.ended_at));
        if !self.had_route(service.version, since) && tasks().filter(|task| task.is_active()).chain(last).any(is_same) {
            self.restarts.insert(service.version);
        }
        let (had_route, later): (Vec<_>, _) = tasks().partition(|task| self.had_route(task.spec_version, since));
        self.earlier.iter_mut().for_each(|earlier| earlier.find_tasks(&had_route));
        (had_route, later)
    }

    /// Behind a redirect, its tasks had another name than the one that they now serve.
    #[must_use]
    pub fn with_own_host(&self, served: &IngressRoute) -> IngressRoute {
        let is_direct = serving_route([&self.route].into_iter(), &served.host, &self.route.path).is_some();
        IngressRoute { host: if is_direct { served } else { &self.route }.host.clone(), ..served.clone() }
    }

    /// The route for its tasks. It has its new options at once, unless they would expose those tasks or not suit them.
    #[must_use]
    pub fn serves(&self, new: &IngressRoute) -> IngressRoute {
        let old = &self.route;
        let mut served = if old.is_tcp() || new.is_tcp() { old } else { new }.clone().with_transport_of(old);
        (served.host, served.path, served.strip_path) = (new.host.clone(), new.path.clone(), old.strip_path);
        served.redirect = None;
        served.options.rewrites.clone_from(&old.options.rewrites);
        served.options.request_headers.clone_from(&old.options.request_headers);
        // The rule of one path must not close the connections of a whole site.
        let is_one_of_many = old.is_tcp() && !new.is_tcp() && old.host != new.host;
        served.allow.clone_from(if is_one_of_many || new.allows_more_than(old) { &old.allow } else { &new.allow });
        served.basic_auth = old.basic_auth.clone().or(served.basic_auth);
        served.options.forward_auth = served.options.forward_auth.take().or_else(|| old.options.forward_auth.clone());
        protection::keep_identity_headers(&mut served, old);
        keep_local_redirects(&mut served, old);
        with_redirects_in_force(&self.earlier, served)
    }
}

/// The routes of a service, and their unfinished handovers. `before` is the ingress before the entry.
pub(super) fn all(
    before: &Ingress,
    state: &State,
    key: &ServiceKey,
    service: &Service,
) -> (Vec<IngressRoute>, Vec<Handover>) {
    let mut routes = service.spec.ingress.clone();
    if !state.controllers_support(PROTOCOL_0_4) {
        return (routes, Vec::new());
    }
    let can_move = |(_, route): &(usize, &IngressRoute)| route.port.is_some() || !service.spec.mode.is_job();
    let declared = routes.iter().enumerate().filter(can_move);
    let mut handovers: Vec<_> = declared.filter_map(|route| handover(before, state, (key, service), route)).collect();
    for site in retained::sites(before, state, key) {
        let is_moving = site.retained.iter().chain(&site.wider).any(|Address { owner, route, .. }| {
            let service = state.services.get(*owner);
            service.is_some_and(|one| handover(before, state, (owner, one), (0, route)).is_some())
        });
        for Address { route, prefix, .. } in site.retained.into_iter().filter(|one| one.owner == key && is_moving) {
            let found = handover(before, state, (key, service), (routes.len(), &route));
            handovers.push(Handover { route: routes.len(), prefix, ..found.unwrap_or_default() });
            routes.push(route);
        }
    }
    (routes, handovers)
}

fn handover(
    before: &Ingress,
    state: &State,
    (key, service): (&ServiceKey, &Service),
    (index, route): (usize, &IngressRoute),
) -> Option<Handover> {
    let (since, predecessor) = origin(before, state, key, route)?;
    let is_unfit = |task: &&Task| task.spec_version < since && !is_current(service, task);
    let is_ready = state.tasks_of(key).any(|task| task.is_active() && task.status.ready && !is_unfit(&task));
    // To stop a service that has not worked yet is no reason to give it the route.
    let is_idle = (service.stopped || service.spec.mode.slots() == Some(0))
        && (since == state.revision || stable::is_unproven(state, key) != Some(true));
    // The service of a backup may have lost the route long ago, and has had no request since the restore.
    let reopens = before.is_closed(&key.stack, route) && !state.ingress.is_closed(&key.stack, route);
    let kept = predecessor.and_then(|mut predecessor| {
        if predecessor.service.stack != key.stack {
            let is_served =
                is_ready && !service.rollout.has_canaries() && !foreign_wildcards::awaits_login(state, key, route);
            let is_done =
                is_served || (is_idle && route.port.is_none()) || foreign_wildcards::had_moved(before, key, route);
            return (!is_done).then(|| (predecessor, state.tasks_of(key).filter(is_unfit).collect()));
        }
        let old = state.services.get(&predecessor.service).filter(|_| !reopens)?;
        let (had_route, later) = predecessor.follow(state, old, since);
        // A removed path may have become another one of its service.
        let is_ready = is_ready
            && (service.spec.ingress.contains(route) || is_updated(state, &predecessor.service, old))
            && !is_premature(before, state, &predecessor.service, route);
        // The leader decides how long a removed service serves. See `crate::renames`.
        let is_needed = old.removing || !(is_idle || (is_ready && !service.rollout.has_canaries()));
        let mut versions = old.rollout.stable().map(|stable| stable.version).into_iter().chain([old.version]);
        let may_return = !old.removing && !is_ready && versions.any(|version| predecessor.had_route(version, since));
        let networks = proxied_networks(state, &predecessor.service, old);
        (is_needed && (may_return || had_route.iter().any(|task| task.is_active())))
            .then_some((Predecessor { networks, ..predecessor }, later))
    });
    let (predecessor, excluded) = match kept {
        Some((predecessor, later)) => (Some(predecessor), later),
        None => (None, state.tasks_of(key).filter(is_unfit).collect()),
    };
    let excluded: BTreeSet<TaskId> =
        excluded.into_iter().filter(|task| !task.status.phase.is_terminal()).map(|task| task.id).collect();
    let may_heal = service.rollout.stable().is_some_and(|stable| stable.version < since) && service.version >= since;
    let is_unfinished = predecessor.is_some() || !excluded.is_empty() || may_heal;
    is_unfinished.then_some(Handover { route: index, since, predecessor, excluded, prefix: None })
}

/// Whether the newest version of a service can serve all its requests.
pub(super) fn is_updated(state: &State, key: &ServiceKey, service: &Service) -> bool {
    service.rollout.stable().is_none() || (!service.rollout.has_canaries() && has_ready_task(state, key, service))
}

/// Whether a redirect would take the visitors of `giver` to a route that cannot serve them yet.
fn is_premature(before: &Ingress, state: &State, giver: &ServiceKey, route: &IngressRoute) -> bool {
    let Some(host) = redirect_target(route) else { return false };
    let services = || state.services_of(&giver.stack).filter(|(_, service)| !service.removing);
    let routes: Vec<_> = services().flat_map(|(_, service)| &service.spec.ingress).collect();
    let target = final_route(routes.into_iter(), host, &route.path).filter(|target| target.host != ANY_HOST);
    let owner = target.and_then(|target| services().find(|(_, service)| service.spec.ingress.contains(target)));
    let site = target.map_or(host, |target| &target.host);
    services().any(|(key, _)| excludes_old_tasks(before, state, key, target, (site, &route.path)))
        || target.zip(owner).is_some_and(|(target, (key, service))| {
            let predecessor = || handover(before, state, (key, service), (0, target))?.predecessor;
            key != giver
                && stable::is_unproven(state, key) == Some(true)
                && !has_ready_task(state, key, service)
                && predecessor().is_none_or(|old| old.service != *giver)
        })
}

/// Whether a service has `target`, or a path of `site` below `path`, for which it has no task yet.
fn excludes_old_tasks(
    before: &Ingress,
    state: &State,
    key: &ServiceKey,
    target: Option<&IngressRoute>,
    (site, path): (&str, &str),
) -> bool {
    let is_updating = |service: &&Service| !service.removing && !is_updated(state, key, service);
    let Some(service) = state.services.get(key).filter(is_updating) else { return false };
    let retained = retained::sites(before, state, key).into_iter().flat_map(|site| site.retained);
    let retained: Vec<_> = retained.filter(|one| one.owner == key).map(|one| one.route).collect();
    let is_below = |one: &IngressRoute| one.host == site && std::path::Path::new(&one.path).starts_with(path);
    let reached = service.spec.ingress.iter().chain(&retained).filter(|one| Some(*one) == target || is_below(one));
    let mut handovers =
        reached.filter(|one| one.port.is_some()).filter_map(|one| handover(before, state, (key, service), (0, one)));
    handovers.any(|one| one.predecessor.is_none() && !one.excluded.is_empty())
}

type OwnedRoute<'a> = (&'a ServiceKey, &'a RoutedService, &'a IngressRoute);

/// The route to tasks that the visitors of an address ended at.
pub(super) fn visited<'a>(before: &'a Ingress, key: &ServiceKey, host: &str, path: &str) -> Option<OwnedRoute<'a>> {
    let routes: Vec<_> = before.of_stack(&key.stack).flat_map(|(_, routed)| &routed.routes).collect();
    before.same_address(key, final_route(routes.into_iter(), host, path)?).next()
}

/// The routes to tasks whose visitors are now redirected to `new`.
fn redirected_sites<'a>(
    before: &'a Ingress,
    state: &State,
    key: &ServiceKey,
    new: &IngressRoute,
) -> Vec<OwnedRoute<'a>> {
    let services = state.services_of(&key.stack).filter(|(_, service)| !service.removing && new.port.is_some());
    let users: Vec<_> = services.flat_map(|(_, service)| &service.spec.ingress).collect();
    let former = before.of_stack(&key.stack).flat_map(|(_, routed)| &routed.routes);
    redirected_to(&users, former, new).filter_map(|host| visited(before, key, host, &new.path)).collect()
}

/// For a new address that other routes now depend on, as the target of a redirect or as their login: the route of the other service
/// that has had those requests.
fn replaced_dependency<'a>(
    before: &'a Ingress,
    state: &State,
    key: &ServiceKey,
    new: &IngressRoute,
) -> Option<OwnedRoute<'a>> {
    let mut sites = redirected_sites(before, state, key, new).into_iter();
    // Of sites that are merged, none may get the visitors of another.
    let redirected =
        sites.next().filter(|(owner, _, old)| sites.all(|other| (other.0, other.2.port) == (owner, old.port)));
    let redirected = redirected.filter(|(owner, _, old)| *owner != key && old.port.is_some() && kind(old) == kind(new));
    redirected.or_else(|| renamed_login(before, state, key, new))
}

/// The route of the removed service that has answered the checks which now go to `new`.
fn renamed_login<'a>(
    before: &'a Ingress,
    state: &State,
    key: &ServiceKey,
    new: &IngressRoute,
) -> Option<OwnedRoute<'a>> {
    let services = state.services_of(&key.stack).filter(|(_, service)| !service.removing && new.port.is_some());
    services.flat_map(|(_, service)| &service.spec.ingress).find_map(|user| {
        let auth = user.options.forward_auth.as_ref().filter(|auth| auth.key(&key.stack).as_ref() == Some(key))?;
        let (.., was) = before.same_address(key, user).next()?;
        let (owner, index) = before.authenticator(&key.stack, was)?;
        let (routed, own) = (before.services.get(owner)?, &state.services.get(key)?.spec.ingress);
        let is_rename = state.services.get(owner)?.removing
            && was.options.forward_auth.as_ref()?.path == auth.path
            && own.iter().find(|route| route.can_authenticate(auth)) == Some(new);
        let old = routed.routes.get(index).filter(|old| is_rename && old.port.is_some() && kind(old) == kind(new))?;
        (owner != key).then_some((owner, routed, old))
    })
}

/// Whether a service with `failure_action: rollback` gets an address while another one gives up a route. Its rollback alone could
/// leave that site without any.
pub(crate) fn needs_atomic_release(old: &StackSpec, new: &StackSpec) -> bool {
    let has_own = |service: &ServiceSpec, other: Option<&ServiceSpec>| {
        let others = || other.iter().flat_map(|other| &other.ingress).filter(|route| route.port.is_some());
        service.ingress.iter().any(|route| route.port.is_some() && !others().any(|one| one.has_same_address(route)))
    };
    let mut takers = new.services.iter().filter(|(name, service)| {
        service.update.failure_action == FailureAction::Rollback
            && old.services.get(*name).is_some_and(|was| has_own(service, Some(was)))
    });
    takers
        .any(|(taker, _)| old.services.iter().any(|(name, was)| name != taker && has_own(was, new.services.get(name))))
}

/// The route that has had the requests of this one. Port 443 of a name has either a TCP route or HTTP routes, so one kind
/// replaces the other.
pub(super) fn replaced<'a>(before: &'a Ingress, key: &ServiceKey, route: &IngressRoute) -> Option<OwnedRoute<'a>> {
    let on_same_port = |old: &&IngressRoute| (old.tls == Tls::None) == (route.tls == Tls::None);
    before.same_address(key, route).next().filter(|(.., old)| on_same_port(old)).or_else(|| {
        let mut routes: Vec<_> = before.of_stack(&key.stack).flat_map(|(_, routed)| &routed.routes).collect();
        let host = &serving_route(routes.iter().copied(), &route.host, &route.path)?.host;
        routes.retain(|old| old.host == *host);
        let old = serving_route(routes.iter().copied().filter(on_same_port), host, &route.path).or_else(|| {
            serving_route(routes.iter().copied().filter(|old| kind(old) == kind(route)), host, &route.path)
        })?;
        before.same_address(key, old).next()
    })
}

/// The revision at which a route came from another service, and that service if it may still get the requests.
fn origin(
    before: &Ingress,
    state: &State,
    key: &ServiceKey,
    route: &IngressRoute,
) -> Option<(u64, Option<Predecessor>)> {
    let found = replaced(before, key, route);
    let is_redirect = |(_, routed, old): OwnedRoute<'_>| old.port.is_none() && routed.predecessor(old).is_none();
    let found = match found {
        Some(found) if route.port.is_some() && is_redirect(found) => {
            match visited(before, key, &route.host, &route.path).filter(|(.., old)| kind(old) == kind(route)) {
                Some(target) => Some(target).filter(|(owner, ..)| *owner != key),
                None => replaced_dependency(before, state, key, route)
                    .or_else(|| Some(found).filter(|(.., old)| (&old.host, &old.path) == (&route.host, &route.path))),
            }
        }
        // All visitors of the protected site need a login, and few the path that it takes from that site.
        Some(found) if !found.2.has_same_address(route) => renamed_login(before, state, key, route).or(Some(found)),
        Some(found) => Some(found),
        None => replaced_dependency(before, state, key, route),
    };
    let Some((owner, routed, former)) = found else {
        // A new address waits for the tasks of its kind, and for those that need no access rule.
        let routed = before.services.get(key);
        let routes = routed.iter().flat_map(|routed| &routed.routes);
        let spoken = routes.filter_map(|old| match routed?.predecessor(old) {
            Some(kept) => (kept.service.stack == key.stack).then_some(&kept.route),
            None => Some(old),
        });
        let (service, spoken) = (state.services.get(key)?, spoken.filter(|old| old.port == route.port));
        // A further site may need the new tasks. A renamed one has no other name to be served by.
        let is_added = service.version == state.revision
            && spoken.clone().all(|old| service.spec.ingress.iter().any(|new| new.host == old.host));
        let on_port: Vec<_> = spoken.map(kind).collect();
        let is_other_kind = !on_port.is_empty() && !on_port.contains(&kind(route));
        let is_bypass = protection::is_bypassed(routed, service, route);
        let can_serve = !(on_port.is_empty() || is_other_kind || is_bypass || is_added);
        let wildcard = if can_serve { None } else { foreign_wildcards::predecessor(before, state, key, route) };
        // Old tasks must not get the visitors of another service, which a redirect brings.
        let is_merged = replaced(before, key, route).is_none()
            && redirected_sites(before, state, key, route).iter().any(|(owner, ..)| *owner != key);
        return (is_other_kind || is_bypass || is_merged || wildcard.is_some()).then_some((state.revision, wildcard));
    };
    let has_unfit = |last: &Handover| {
        let stable = state.services.get(owner).and_then(|service| service.rollout.stable());
        last.excluded.iter().filter_map(|id| state.tasks.get(id)).any(Task::is_active)
            || stable.is_some_and(|stable| stable.version < last.since)
    };
    let has_stayed = owner == key && kind(former) == kind(route);
    // The tasks of a version in which the address was a redirect have not had it.
    let was_redirect = former.port.is_none() && route.port.is_some();
    let (since, predecessor) = match routed.handover(former) {
        Some(Handover { since, predecessor, .. }) if has_stayed && !(was_redirect && predecessor.is_some()) => {
            (*since, predecessor.clone())
        }
        Some(Handover { since, predecessor: Some(first), .. }) => {
            (state.revision, Some(Predecessor { until: first.until.or(Some(*since)), ..first.clone() }))
        }
        None if has_stayed && (route.port.is_some() || former.port.is_none()) => return None,
        last => {
            let from = last.filter(|last| has_unfit(last)).map(|last| last.since);
            let mut logins = before.routes().filter_map(|(user, _, route)| before.authenticator(&user.stack, route));
            let mut users = state.services_of(&key.stack).filter(|(_, one)| !one.removing);
            let asks = |one: &IngressRoute| one.options.forward_auth.as_ref()?.key(&key.stack);
            let was_login = logins
                .any(|(login, at)| login == owner && routed.routes.get(at).and_then(|one| one.port) == former.port)
                && !users.any(|(_, one)| one.spec.ingress.iter().filter_map(asks).any(|login| login == *owner));
            let old = Predecessor::of((owner, routed, former), from);
            (state.revision, old.map(|old| Predecessor { was_login, ..old }))
        }
    };
    // Another name may be in use already.
    let predecessor = predecessor.filter(|old| old.service.stack == key.stack || former.host == route.host);
    let service = state.services.get(key)?;
    let has_returned = predecessor.as_ref().is_some_and(|old| {
        let is_unfit =
            |task: &Task| task.is_active() && !is_current(service, task) && !old.had_route(task.spec_version, since);
        old.service == *key
            && kind(&old.route) == kind(route)
            && (route.port.is_none() || !state.tasks_of(key).any(is_unfit))
    });
    (!has_returned || is_premature(before, state, key, route)).then_some((since, predecessor))
}
