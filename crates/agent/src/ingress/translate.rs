//! Pure. Converts the cluster's routes and this host's networks to the messages of the proxy.

use std::collections::BTreeMap;
use std::net::IpAddr;

use stack_model::ingress::{self, IngressDocument, IngressRoute, ServedRoute, Tls};
use stack_model::{EndpointState, Milliseconds, NodeId, ServiceKey, TaskId};
use stack_proxy::protocol::{Backends, Endpoint, Host, Route, Routes, Timeouts};

use super::options;
use crate::network::overlay::Serving;
use crate::reconcile::networks::HostNetworks;

/// Routes to the same port of a service share their backends, unless they exclude different tasks, or reach them on different ports.
pub(super) fn upstream(document: &IngressDocument, served: &ServedRoute) -> String {
    let ServedRoute { service, route, .. } = served;
    let exceptions = |served: &ServedRoute| -> BTreeMap<TaskId, Option<u16>> {
        let older =
            served.older.iter().flat_map(|older| &older.tasks).chain(served.previous.iter().flat_map(|old| &old.tasks));
        let ports = older.map(|task| (*task, served.port_of(*task))).filter(|(_, port)| *port != served.route.port);
        ports.chain(served.excluded.iter().map(|task| (*task, None))).collect()
    };
    let own = exceptions(served);
    let differs =
        |other: &ServedRoute| (&other.service, other.route.port) == (service, route.port) && exceptions(other) != own;
    if !own.is_empty() && document.routes.iter().any(differs) {
        return format!("{} for {}{}", route.upstream(service), route.host, route.path);
    }
    route.upstream(service)
}

pub(super) fn routes(document: &IngressDocument) -> Routes {
    let mut hosts: BTreeMap<String, Host> = BTreeMap::new();
    let identity_headers = options::identity_headers(document);
    for served in &document.routes {
        let route = &served.route;
        let host = hosts.entry(route.host.clone()).or_insert_with(|| Host {
            https: true,
            certificate: document
                .certificates
                .get(&route.host)
                .filter(|_| route.tls.is_terminated())
                .map(options::text),
            maintenance: document.maintenance.get(&route.host).cloned(),
            is_passed: document.passed_names.contains(&route.host),
            ..Host::default()
        });
        host.https &= route.tls != Tls::None;
        let hold = if served.is_stopped { Milliseconds(0) } else { route.hold.unwrap_or(IngressRoute::DEFAULT_HOLD) };
        // An unreadable list of users admits no one.
        let users = served.users.as_ref().and_then(|content| ingress::users(content).ok()).unwrap_or_default();
        let translated = Route {
            service: served.service.to_string(),
            upstream: upstream(document, served),
            redirect: route.redirect.clone(),
            strip_path: route.strip_path,
            sticky: route.sticky,
            allow: route.allow.clone(),
            users: route.basic_auth.is_some().then_some(users),
            hold: hold.to_duration(),
            timeout: route.timeout.unwrap_or(IngressRoute::DEFAULT_TIMEOUT).to_duration(),
            options: options::translate(document, served, identity_headers.get(&served.service)),
        };
        if route.is_tcp() {
            host.tcp.get_or_insert(translated);
        } else {
            host.routes.entry(route.path.clone()).or_insert(translated);
        }
    }
    for address in document.restored.iter().flat_map(|restored| restored.closed.values()).flatten() {
        close(&mut hosts, document, address);
    }
    Routes {
        generation: document.generation,
        hosts,
        challenges: document.challenges.clone(),
        alpn_challenges: document
            .alpn_challenges
            .iter()
            .map(|(host, pem)| (host.clone(), options::text(pem)))
            .collect(),
        is_drained: document.is_drained,
        trusted_proxies: document.settings.trusted_proxies.clone(),
        access_log: document.settings.access_log,
        timeouts: Timeouts::default(),
    }
}

/// The address may have only the route of a wildcard or of a shorter path, which stays open for the others.
fn close(hosts: &mut BTreeMap<String, Host>, document: &IngressDocument, address: &str) -> Option<()> {
    let (name, path) = address.split_at(address.find('/')?);
    let served = document.serving(name, path)?;
    let inherited = hosts.get(&served.route.host)?.clone();
    let host = hosts.entry(name.to_owned()).or_insert(inherited);
    let mut closed = Route { service: served.service.to_string(), ..Route::default() };
    closed.options.is_closed = true;
    host.tcp.iter_mut().for_each(|route| route.options.is_closed = true);
    host.routes.insert(path.to_owned(), closed);
    Some(())
}

pub(super) fn backends(node: NodeId, document: &IngressDocument, networks: &HostNetworks) -> Backends {
    let mut backends = Backends::default();
    // The address of each ready task on the first network that has it, and whether it runs on this host.
    let mut ready: BTreeMap<&ServiceKey, BTreeMap<TaskId, (IpAddr, bool)>> =
        document.routes.iter().map(|served| (&served.service, BTreeMap::new())).collect();
    let mut documents: Vec<_> = networks.assigned.keys().filter_map(|name| networks.whole(name)).collect();
    // The planner puts all hosts on the same one, so this host does not leave it.
    documents.sort_by_key(|(assigned, _)| assigned.internal);
    for (_, network) in documents {
        let serving = Serving { node, ready: &networks.ready, document: network };
        for (task, endpoint) in &network.endpoints {
            let Some(address) = endpoint.addresses.first() else { continue };
            if let Some(tasks) = ready.get_mut(&endpoint.service).filter(|_| serving.serves(*task, endpoint)) {
                tasks.entry(*task).or_insert((*address, endpoint.node == node));
            }
            // Also a task whose route has moved, changed its port or gone finishes its requests.
            if endpoint.state != EndpointState::NotReady || endpoint.node == node {
                backends.draining.insert(*address);
            }
        }
    }
    for served in &document.routes {
        let (Some(port), Some(tasks)) = (served.route.port, ready.get(&served.service)) else { continue };
        let endpoint = |(task, (address, is_local)): (&TaskId, &(IpAddr, bool))| {
            let address = (*address, served.port_of(*task).unwrap_or(port)).into();
            Endpoint { address, task: task.to_string(), preferred: *is_local && !served.has_canaries }
        };
        let tasks = tasks.iter().filter(|(task, _)| !served.excluded.contains(task));
        backends.ready.entry(upstream(document, served)).or_insert_with(|| tasks.map(endpoint).collect());
    }
    backends
}
