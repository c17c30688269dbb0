//! Pure. The routes that hosts get.

mod versions;

use std::collections::{BTreeMap, BTreeSet};

use stack_model::ingress::{
    ANY_HOST, IngressDocument, IngressRoute, IngressSettings, OlderTasks, RestoredRoutes, ServedRoute, Tls, wildcard_of,
};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Node, NodeId, StackName};
use stack_planner::State;
use stack_planner::ingress::earlier::{EarlierRoutes, with_redirects_in_force};
use stack_planner::ingress::protection::{FormerRoute, has_login, keep_identity_headers, with_lost_rules};
use stack_planner::ingress::redirects::redirect_target;
use stack_planner::ingress::{Ingress, RoutedService, certificate, is_drained, owner};

use crate::backends::login;

/// [`document`] with what only this host gets.
#[must_use]
pub fn document_for(state: &State, node: NodeId) -> IngressDocument {
    let is_current =
        |node: &&Node| node.description.protocol >= PROTOCOL_0_4 && state.controllers_support(PROTOCOL_0_4);
    let was_absent = state.reconciliation.as_ref().is_some_and(|found| found.absent.contains(&node));
    let node = state.nodes.get(&node).filter(is_current);
    // That such a host has the routes of the backup does not show that no later ones exist.
    let restored = node
        .and(state.ingress.restored.as_deref())
        .map(|restored| RestoredRoutes { backup: restored.backup + u64::from(was_absent), ..restored.clone() });
    IngressDocument { is_drained: node.is_some_and(is_drained), restored, ..document(state) }
}

/// What every host serves.
#[must_use]
pub fn document(state: &State) -> IngressDocument {
    let ingress = &state.ingress;
    let mut document = IngressDocument {
        generation: ingress.generation,
        maintenance: maintenance_pages(state),
        settings: IngressSettings::clone(&ingress.settings),
        ..IngressDocument::default()
    };
    let mut first_routes = BTreeMap::new();
    for (index, (key, ..)) in ingress.routes().enumerate() {
        first_routes.entry(key).or_insert(index);
    }
    let mut diverted = BTreeSet::new();
    let mut authenticator = |stack: &StackName, route: &IngressRoute| {
        let login = login(ingress, stack, route)?;
        let position = first_routes.get(login.service)? + login.index;
        diverted.extend(login.is_diverted.then_some(position));
        Some(position)
    };
    for (key, routed, route) in ingress.routes() {
        let predecessor = routed.predecessor(route).filter(|old| old.service.stack == key.stack);
        let served = predecessor.map_or_else(
            || with_redirects_in_force(&routed.earlier, route.clone()),
            |old| versions::for_predecessor(state, old, route),
        );
        if !document.certificates.contains_key(&route.host) {
            document.certificates.extend(certificate(state, routed, &served).map(|pem| (route.host.clone(), pem)));
        }
        let order =
            ingress.acme.get(&route.host).filter(|_| !route.needs_dns()).and_then(|record| record.order.as_ref());
        document.challenges.extend(order.and_then(|order| order.challenge.clone()));
        let proof = order.filter(|_| route.tls == Tls::AcmeTls).and_then(|order| order.alpn_certificate.clone());
        document.alpn_challenges.extend(proof.map(|pem| (route.host.clone(), pem)));
        // Without its content, the route rejects every user.
        let content = |name: &String| routed.secrets.get(name).and_then(|id| state.contents.get(id)).cloned();
        document.routes.push(ServedRoute {
            service: predecessor.map_or(key, |old| &old.service).clone(),
            users: served.basic_auth.as_ref().and_then(content).map(|users| match predecessor {
                Some(old) => versions::users_of_predecessor(state, (old, route), users, content),
                None => users,
            }),
            backend_ca: served.options.backend_ca.as_ref().and_then(content),
            authenticator: authenticator(&key.stack, &served),
            has_canaries: routed.has_canaries,
            is_stopped: routed.is_stopped,
            previous: match predecessor {
                Some(old) => old.previous.clone(),
                None => route.port.and_then(|port| routed.previous_ports.get(&port)).cloned(),
            },
            excluded: routed.handover(route).map(|one| one.excluded.clone()).unwrap_or_default(),
            prefix: predecessor.map(|old| old.route.path.clone()).or_else(|| routed.handover(route)?.prefix.clone()),
            older: match predecessor {
                Some(old) => older_tasks(state, &key.stack, &old.earlier, &old.with_own_host(&served)),
                None => older_tasks(state, &key.stack, &routed.earlier, &served),
            },
            route: served,
        });
    }
    keep_removed_paths(state, &mut document);
    enforce_former_rules(state, &mut document, &mut authenticator);
    document.routes.iter_mut().for_each(|served| versions::separate(state, served, &mut authenticator));
    diverted.into_iter().for_each(|position| _ = add_direct_login(state, &mut document, position));
    withhold(&mut document, awaited_names(ingress).into_keys().map(str::to_owned).collect());
    if ingress.services.values().any(RoutedService::is_in_transition)
        && state.nodes.values().any(|node| node.description.protocol < PROTOCOL_0_4)
    {
        for served in &mut document.routes {
            (served.excluded, served.prefix, served.older) = Default::default();
        }
    }
    document
}

/// Sends the checks that would follow the route at `position` to the tasks of its own service. Of several routes with one address,
/// visitors get only the first.
fn add_direct_login(state: &State, document: &mut IngressDocument, position: usize) -> Option<()> {
    let (key, routed, route) = state.ingress.routes().nth(position)?;
    let ca = route.options.backend_ca.as_ref().and_then(|name| state.contents.get(routed.secrets.get(name)?));
    let diverted = document.routes.get(position)?.clone();
    // A TCP route does not hide an HTTP route, so the site stays closed.
    let direct = (!diverted.route.is_tcp()).then(|| {
        document.routes.push(ServedRoute {
            service: key.clone(),
            route: diverted.route.clone().with_transport_of(route),
            backend_ca: ca.cloned(),
            previous: route.port.and_then(|port| routed.previous_ports.get(&port)).cloned(),
            excluded: BTreeSet::new(),
            older: Vec::new(),
            ..diverted
        });
        document.routes.len() - 1
    });
    for served in document.routes.iter_mut().filter(|served| served.authenticator == Some(position)) {
        served.authenticator = direct;
    }
    Some(())
}

/// The new names with a route that cannot be served yet, each with the wildcard of another stack that has had its requests.
#[must_use]
pub fn awaited_names(ingress: &Ingress) -> BTreeMap<&str, &str> {
    let names = ingress.routes().filter_map(|(key, routed, route)| {
        let old = routed.predecessor(route).filter(|old| old.service.stack != key.stack)?;
        Some((route.host.as_str(), old.route.host.as_str()))
    });
    names.collect()
}

/// The name of the wildcard route that gets the requests of `host` if that has none of its own.
pub(crate) fn wider_name(host: &str, has_routes: impl Fn(&str) -> bool) -> Option<String> {
    [wildcard_of(host), ANY_HOST.to_owned()].into_iter().find(|name| name != host && has_routes(name))
}

/// Leaves names to the wildcards of other stacks, except those in maintenance, and those with the login of a name that is served.
/// A wildcard of their own stack could bypass their access rules.
pub(crate) fn withhold(document: &mut IngressDocument, mut names: BTreeSet<String>) {
    while !names.is_empty() {
        let served = || document.routes.iter().filter(|served| !names.contains(&served.route.host));
        let owners: BTreeMap<_, _> = served().map(|one| (one.route.host.as_str(), &one.service.stack)).collect();
        let logins = served().filter_map(|one| document.routes.get(one.authenticator?));
        let unfit = document.routes.iter().filter(|one| {
            let wider = wider_name(&one.route.host, |name| owners.contains_key(name));
            wider.is_none_or(|name| owners.get(name.as_str()) == Some(&&one.service.stack))
                || document.maintenance.contains_key(&one.route.host)
        });
        let needed: BTreeSet<String> = logins.chain(unfit).map(|one| one.route.host.clone()).collect();
        if names.is_disjoint(&needed) {
            break;
        }
        names = &names - &needed;
    }
    let is_withheld = |served: &ServedRoute| names.contains(&served.route.host);
    let positions = document.routes.iter().enumerate().filter(|(_, served)| is_withheld(served));
    let removed: Vec<usize> = positions.map(|(index, _)| index).collect();
    document.routes.retain(|served| !is_withheld(served));
    for login in document.routes.iter_mut().flat_map(|served| &mut served.authenticator) {
        *login -= removed.partition_point(|index| index < login);
    }
}

fn older_tasks(state: &State, stack: &StackName, earlier: &[EarlierRoutes], route: &IngressRoute) -> Vec<OlderTasks> {
    earlier.iter().filter_map(|earlier| crate::earlier_routes::older_tasks(earlier, state, stack, route)).collect()
}

/// The pages of the names that have routes.
fn maintenance_pages(state: &State) -> BTreeMap<String, String> {
    let routed = state.ingress.maintenance.iter().filter(|(host, _)| owner(state, host).is_some());
    routed.map(|(host, page)| (host.clone(), page.to_string())).collect()
}

/// Adds the former rules. `authenticator` finds the route that answers a `forward_auth`.
fn enforce_former_rules(
    state: &State,
    document: &mut IngressDocument,
    mut authenticator: impl FnMut(&StackName, &IngressRoute) -> Option<usize>,
) {
    let protected = state.ingress.services.iter().filter_map(|(key, routed)| Some((key, routed.protection.as_ref()?)));
    let all = protected.flat_map(|(key, kept)| kept.routes.iter().map(move |former| (key, &kept.tasks, former)));
    all.clone()
        .for_each(|(.., FormerRoute { route, .. })| _ = document.split_off(&route.host, &route.path, route.is_tcp()));
    for (key, tasks, FormerRoute { route: former, users }) in all {
        let mut own = document.routes.iter_mut().filter(|served| served.service.stack == key.stack);
        let Some(served) = own.find(|served| served.route.has_same_address(former)) else { continue };
        let mut route = with_lost_rules(&served.route, former);
        if !has_login(&served.route) {
            served.users = users.as_ref().and_then(|id| state.contents.get(id)).cloned();
            served.authenticator = authenticator(&key.stack, &route);
            // Its authentication service went with the rule, so requests wait for the new tasks.
            if served.authenticator.is_none() && served.service == *key && route.options.forward_auth.take().is_some() {
                served.excluded.extend(tasks);
            }
        }
        served.route = route;
    }
    for served in &mut document.routes {
        served.older.iter().for_each(|older| keep_identity_headers(&mut served.route, &older.route));
    }
}

/// The addresses that the earlier routes of a service may have told apart, while its present ones do not.
fn merged_addresses<'a>(
    ingress: &'a Ingress,
    stack: &StackName,
    routes: &'a [IngressRoute],
    earlier: &'a [EarlierRoutes],
) -> Vec<(&'a str, &'a String)> {
    let is_kept = |old: &IngressRoute| {
        let is_same = |new: &IngressRoute| new.has_same_address(old) && new.port.is_some() == old.port.is_some();
        !old.host.starts_with('*') && routes.iter().any(is_same)
    };
    let old = earlier.iter().flat_map(|earlier| &earlier.routes);
    let redirects = || ingress.of_stack(stack).flat_map(|(_, other)| &other.routes).filter(|one| one.port.is_none());
    let knows_redirects = |earlier: &EarlierRoutes| redirects().all(|one| earlier.routes.contains(one));
    if old.clone().all(is_kept) && earlier.iter().all(knows_redirects) {
        return Vec::new();
    }
    let (mut hosts, mut paths): (BTreeSet<_>, BTreeSet<_>) =
        old.chain(routes).map(|route| (route.host.as_str(), &route.path)).unzip();
    for redirect in redirects() {
        let Some(target) = redirect_target(redirect) else { continue };
        if hosts.contains(target) || hosts.contains(wildcard_of(target).as_str()) {
            hosts.insert(target);
            paths.insert(&redirect.path);
        }
    }
    hosts.into_iter().flat_map(|host| paths.iter().map(move |path| (host, *path))).collect()
}

/// A removed path falls to a shorter one, and a name to or from a wildcard. If that has the same service, its older tasks get the
/// address as they did.
fn keep_removed_paths(state: &State, document: &mut IngressDocument) {
    let predecessors = state.ingress.routes().filter_map(|(key, routed, route)| {
        let old = routed.predecessor(route).filter(|old| old.service.stack == key.stack && route.port.is_none())?;
        Some((&old.service, std::slice::from_ref(route), &old.earlier))
    });
    let owners = state.ingress.services.iter().map(|(key, routed)| (key, &routed.routes[..], &routed.earlier));
    for (key, routes, earlier) in predecessors.chain(owners) {
        let addresses = merged_addresses(&state.ingress, &key.stack, routes, earlier).into_iter();
        for ((host, path), is_tcp) in addresses.flat_map(|address| [(address, false), (address, true)]) {
            let wider = document.serving_as(host, path, is_tcp);
            let Some(wider) = wider.filter(|one| one.service == *key && one.route.is_tcp() == is_tcp) else { continue };
            let address = IngressRoute { host: host.to_owned(), path: path.clone(), ..wider.route.clone() };
            let older = older_tasks(state, &key.stack, earlier, &address);
            let is_known = |one: &OlderTasks| earlier.iter().any(|earlier| earlier.routes.contains(&one.route));
            if address.port.is_some()
                && older != wider.older
                && older.iter().any(is_known)
                && let Some(served) = document.split_off(host, path, is_tcp)
            {
                // A predecessor also knows tasks that a rollback has made current again.
                served
                    .older
                    .retain(|one| older.iter().all(|new| one.tasks != new.tasks && one.tasks.is_disjoint(&new.tasks)));
                served.older.extend(older);
                served.route = with_redirects_in_force(earlier, served.route.clone());
            }
        }
    }
}
