//! Pure. Rejects changes of routes that the old tasks of the same release could not serve safely.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use stack_api::ErrorCode;
use stack_certificates::x509;
use stack_impact::backends::{Login, login, moved_login_port, unsettled_login};
use stack_impact::early_redirects::{premature, secure_targets};
use stack_model::ingress::{ForwardAuth, IngressRoute, Tls, serving_route};
use stack_model::{ServiceKey, ServiceName, StackName, StackSpec, TaskId, TaskSpec, Timestamp};
use stack_planner::State;

use super::Failure;
use super::ingress_checks::routes_of;

pub(super) fn check(state: &State, spec: &StackSpec, apply: impl FnOnce() -> Option<State>) -> Result<(), Failure> {
    let after = LazyCell::new(apply);
    check_login_ports(state, spec, |key| after.as_ref().is_some_and(|after| keeps_tasks(state, after, key)))?;
    check_change_of_kind(state, spec, |name| {
        let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        after.as_ref().is_none_or(|after| keeps_tasks(state, after, &key))
    })?;
    check_old_login_tasks(state, &spec.name, || after.as_ref())?;
    let mut changed = routes_of(spec).filter(|route| has_new_login_path(state, spec, route));
    let Some((route, login)) = changed.find_map(|route| Some((route, old_login(state, after.as_ref()?, spec, route)?)))
    else {
        return Ok(());
    };
    // Many logins answer an unknown path with their portal, and so with 200.
    let message = format!(
        "the old tasks of `{login}` would get the new `forward_auth.path` of {}, and might admit everyone",
        route.url()
    );
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(
        "first finish a release of the login that answers the old and the new path, or add the new login as another service with another route",
    ))
}

/// Rejects a redirect that would send the visitors of a working URL to a failing handshake.
pub(super) fn check_redirects(
    state: &State,
    spec: &StackSpec,
    now: Timestamp,
    apply: impl FnOnce() -> Option<State>,
) -> Result<(), Failure> {
    let known: BTreeSet<_> =
        state.ingress.of_stack(&spec.name).flat_map(|(_, routed)| &routed.routes).flat_map(redirects).collect();
    // The current files must be accepted after a restore, which has lost the later certificates.
    let is_relevant = !state.unverified.stacks.contains(&spec.name)
        && routes_of(spec).flat_map(redirects).any(|one| !known.contains(&one));
    let Some(after) = is_relevant.then(apply).flatten() else { return Ok(()) };
    let Some((route, target)) = premature((state, &after), &spec.name, now, x509::inspect) else { return Ok(()) };
    let message = format!("{} would redirect its visitors to {target}, which has no certificate yet", route.url());
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(format!(
        "first deploy the route of {target} beside the present one, and add the redirect once `stack ingress ls` shows its certificate"
    )))
}

fn redirects(route: &IngressRoute) -> impl Iterator<Item = (&str, &str, &str)> {
    secure_targets(route).map(|target| (route.host.as_str(), route.path.as_str(), target))
}

fn keeps_tasks(state: &State, after: &State, key: &ServiceKey) -> bool {
    let Some(new) = after.services.get(key) else { return true };
    state.services.get(key).is_some_and(|present| {
        // A deploy is checked before its images are pinned, and again afterwards.
        let mut task_spec = TaskSpec::clone(&new.task_spec);
        for (image, pinned) in task_spec.container.images_mut().zip(present.task_spec.container.images()) {
            image.digest = image.digest.take().or_else(|| pinned.digest.clone());
        }
        !present.rollout.is_unfinished() && *present.task_spec == task_spec
    })
}

/// Whether a route has a `forward_auth.path` that its login is not known to answer.
fn has_new_login_path(state: &State, spec: &StackSpec, route: &IngressRoute) -> bool {
    let Some(auth) = &route.options.forward_auth else { return false };
    let is_same = |other: &ForwardAuth| other.path.split('?').next() == auth.path.split('?').next();
    let asks = |stack: &StackName, other: &IngressRoute| {
        other
            .options
            .forward_auth
            .as_ref()
            .is_some_and(|other| is_same(other) && other.key(stack) == auth.key(&spec.name))
    };
    let stack = state.stacks.get(&spec.name);
    let old = stack.and_then(|stack| serving_route(routes_of(&stack.spec), &route.host, &route.path));
    let is_known = match old.map(|old| (&old.options.forward_auth, &old.basic_auth)) {
        Some((Some(old), _)) => is_same(old),
        Some((None, Some(_))) => false,
        // A rollback must be able to close an address that a release has opened.
        Some((None, None)) | None => {
            let mut history = stack.iter().flat_map(|stack| &stack.versions).flat_map(|version| &version.spec);
            history.any(|earlier| routes_of(earlier).any(|other| asks(&spec.name, other)))
        }
    };
    !is_known && !state.ingress.routes().any(|(key, _, other)| asks(&key.stack, other))
}

/// The service that would answer a route's `forward_auth` with tasks that a release replaces.
fn old_login<'a>(state: &State, after: &'a State, spec: &StackSpec, route: &IngressRoute) -> Option<&'a ServiceKey> {
    let Login { service: key, server, .. } = login(&after.ingress, &spec.name, route)?;
    let is_replaced = state.services.get(key).is_some_and(|login| {
        if key.stack == spec.name {
            return !keeps_tasks(state, after, key);
        }
        state.tasks_of(key).any(|task| task.is_active() && task.spec.container != login.task_spec.container)
    });
    (server != key || is_replaced).then_some(server)
}

fn check_login_ports(
    state: &State,
    spec: &StackSpec,
    keeps_tasks: impl Fn(&ServiceKey) -> bool,
) -> Result<(), Failure> {
    if let Some(key) = unsettled_login(state, spec) {
        let message = format!(
            "the last release of `{key}` has not succeeded, and its rollback would move the checks to another port"
        );
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint("set `forward_auth.port`"));
    }
    let Some((key, old, new)) = moved_login_port(state, spec, keeps_tasks) else { return Ok(()) };
    let message =
        format!("the `forward_auth` checks of `{key}` would move from port {old} to {new}, that of its first route");
    Err(Failure::new(ErrorCode::Conflict, message)
        .with_hint(format!("keep a route with port {old} as the first one; to move the checks, add one for {new} and set `forward_auth.port`")))
}

/// The tasks of a stack that get `forward_auth` checks, each with its port for them and that of the newest version.
fn login_tasks(state: &State, stack: &StackName) -> BTreeSet<(TaskId, u16, u16)> {
    let routes = stack_impact::ingress::document(state).routes;
    let logins = routes.iter().filter_map(|served| routes.get(served.authenticator?));
    let tasks = logins.filter(|login| login.service.stack == *stack).flat_map(|login| {
        let tasks =
            state.tasks_of(&login.service).filter(|task| task.is_active() && !login.excluded.contains(&task.id));
        tasks.filter_map(|task| Some((task.id, login.port_of(task.id)?, login.route.port?)))
    });
    tasks.collect()
}

/// Old tasks get checks on the port that the address of the login's new route had in their version.
fn check_old_login_tasks<'a>(
    state: &State,
    stack: &StackName,
    after: impl FnOnce() -> Option<&'a State>,
) -> Result<(), Failure> {
    let mut logins =
        state.ingress.routes().filter_map(|(user, _, route)| state.ingress.authenticator(&user.stack, route));
    let Some(after) = logins.any(|(login, _)| login.stack == *stack).then(after).flatten() else { return Ok(()) };
    let before = login_tasks(state, stack);
    let moved = login_tasks(after, stack).into_iter().find_map(|(task, port, declared)| {
        let mut old = before.range((task, 0, 0)..=(task, u16::MAX, u16::MAX)).map(|(_, old, _)| *old).peekable();
        let first = *old.peek()?;
        (port != declared && old.all(|old| old != port)).then_some((&state.tasks.get(&task)?.service, first, port))
    });
    let Some((key, old, new)) = moved else { return Ok(()) };
    let message = format!(
        "the old tasks of `{key}` would get `forward_auth` checks on port {new} instead of {old}, and might admit everyone"
    );
    Err(Failure::new(ErrorCode::Conflict, message)
        .with_hint(format!("keep its present route to port {old} as the first one until its tasks are replaced")))
}

/// While a release changes a name between HTTP and TCP, the old tasks keep only the route for `/`, and a TCP route has no
/// logins. So further paths, logins and a route for port 80 must wait for a release that changes only routes.
fn check_change_of_kind(
    state: &State,
    spec: &StackSpec,
    keeps_tasks: impl Fn(&ServiceName) -> bool,
) -> Result<(), Failure> {
    let Some(stack) = state.stacks.get(&spec.name) else { return Ok(()) };
    let kept = state.ingress.routes().filter_map(|(key, routed, route)| {
        Some(&routed.predecessor(route).filter(|old| old.service.stack == key.stack)?.route)
    });
    let all = routes_of(&stack.spec).chain(kept).chain(routes_of(spec)).filter(|route| route.tls != Tls::None);
    let has_plain = |host: &str| {
        routes_of(&stack.spec).chain(routes_of(spec)).any(|route| route.host == host && route.tls == Tls::None)
    };
    let needs_http = |route: &&IngressRoute| {
        let has_login = route.basic_auth.is_some() || route.options.forward_auth.is_some();
        route.path != "/" || has_login || (!route.is_tcp() && has_plain(&route.host))
    };
    let serving = |spec, host: &str| serving_route(routes_of(spec), host, "/").map(|route| &route.host);
    let loses_tasks = |host: &str| {
        let is_own = |route: &IngressRoute| route.host == host || Some(&route.host) == serving(spec, host);
        spec.services.iter().any(|(name, new)| new.ingress.iter().any(is_own) && !keeps_tasks(name))
    };
    let has_https_wildcard = |host: &str| {
        [&*stack.spec, spec].into_iter().any(|spec| {
            let wildcard = serving(spec, host);
            routes_of(spec).any(|route| Some(&route.host) == wildcard && route.tls.is_terminated() && !route.is_tcp())
        })
    };
    let mut changing = all.clone().filter(|route| route.is_tcp()).filter(|tcp| {
        all.clone().filter(needs_http).any(|http| http.host == tcp.host)
            || (has_plain(&tcp.host) && has_https_wildcard(&tcp.host))
    });
    let Some(tcp) = changing.find(|tcp| loses_tasks(&tcp.host)) else { return Ok(()) };
    let message = format!(
        "{} has paths or logins, or a route for plain HTTP, and cannot change between HTTP and TCP while its tasks are replaced",
        tcp.host
    );
    Err(Failure::new(ErrorCode::Conflict, message)
        .with_hint("first deploy tasks that listen for both, then change only the routes"))
}
