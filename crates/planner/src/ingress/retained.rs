//! Pure. A new route may cover addresses that had different services: the longer paths that it replaces, or the names that fall to a
//! wildcard or are redirected to it. Each of them has a route of its own until the [`super::handover`]s of its host name end.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::ServiceKey;
use stack_model::ingress::{ANY_HOST, IngressRoute, Tls, serving_route, wildcard_of};

use super::Ingress;
use super::redirects::redirect_target;
use crate::state::State;

type Owned<'a> = (&'a ServiceKey, &'a IngressRoute);

pub(super) struct Address<'a> {
    pub(super) owner: &'a ServiceKey,
    pub(super) route: IngressRoute,
    /// What `strip_path` removes, if that is not the route's path.
    pub(super) prefix: Option<String>,
}

/// The routes of one host name.
pub(super) struct Site<'a> {
    pub(super) retained: Vec<Address<'a>>,
    /// Those that would get the requests otherwise.
    pub(super) wider: Vec<Address<'a>>,
}

struct Hosts<'a>(BTreeMap<&'a str, Vec<Owned<'a>>>);

impl<'a> Hosts<'a> {
    fn new(routes: impl Iterator<Item = Owned<'a>>) -> Self {
        let mut hosts = BTreeMap::<_, Vec<_>>::new();
        routes.for_each(|(key, route)| hosts.entry(route.host.as_str()).or_default().push((key, route)));
        Self(hosts)
    }

    /// A name with any route gets nothing from a wildcard.
    fn serving(&self, host: &str) -> &[Owned<'a>] {
        [host, &wildcard_of(host), ANY_HOST].into_iter().find_map(|name| self.0.get(name)).map_or(&[], Vec::as_slice)
    }

    /// A route for exactly this address that does the same.
    fn equivalent(&self, host: &str, path: &str, is_tcp: bool) -> Option<Address<'a>> {
        let routes = self.serving(host);
        let wider = serving_route(routes.iter().map(|one| one.1).filter(|route| route.is_tcp() == is_tcp), host, path)?;
        let (owner, _) = routes.iter().find(|(_, route)| std::ptr::eq(*route, wider))?;
        let tls = if wider.needs_dns() && wider.host != host { Tls::AcmeDns } else { wider.tls.clone() };
        let route = IngressRoute { host: host.to_owned(), path: path.to_owned(), tls, ..wider.clone() };
        let prefix = (wider.strip_path && wider.path != path).then(|| wider.path.clone());
        Some(Address { owner, route, prefix })
    }
}

/// The sites in which such addresses may fall to a service. `before` is the ingress before the entry.
pub(super) fn sites<'a>(before: &'a Ingress, state: &'a State, key: &'a ServiceKey) -> Vec<Site<'a>> {
    let stack = &key.stack;
    let old = before.of_stack(stack).flat_map(|(key, routed)| routed.routes.iter().map(move |route| (key, route)));
    let services = state.services_of(stack).filter(|(_, service)| !service.removing);
    let new = services.flat_map(|(key, service)| service.spec.ingress.iter().map(move |route| (key, route)));
    let (old, new) = (Hosts::new(old), Hosts::new(new));
    let hosts: BTreeSet<&str> = old.0.keys().chain(new.0.keys()).copied().collect();
    let mut changed: BTreeSet<&str> = hosts.into_iter().filter(|host| old.0.get(host) != new.0.get(host)).collect();
    let redirects = changed.iter().flat_map(|host| new.serving(host));
    let is_own = |name: &&str| {
        new.0.contains_key(wildcard_of(name).as_str()) && super::owner(state, name).is_none_or(|owner| owner == stack)
    };
    changed.extend(redirects.filter_map(|(_, route)| redirect_target(route)).filter(is_own).collect::<Vec<_>>());
    let site = |host: &str| {
        let declared = new.serving(host);
        let (_, own) = declared.iter().find(|(owner, _)| *owner == key)?;
        let retained = Some(routes(&old, &new, host)).filter(|routes| !routes.is_empty())?;
        let mut wider = if own.host == host { Vec::new() } else { routes(&old, &new, &own.host) };
        wider.extend(declared.iter().map(|(owner, route)| Address { owner, route: (*route).clone(), prefix: None }));
        Some(Site { retained, wider })
    };
    changed.into_iter().filter_map(site).collect()
}

fn routes<'a>(old: &Hosts<'a>, new: &Hosts<'a>, host: &str) -> Vec<Address<'a>> {
    let declared = new.0.get(host).cloned().unwrap_or_default();
    let own = || old.serving(host).iter().chain(new.serving(host));
    let targets = |name| old.serving(name).iter().filter_map(|(_, route)| redirect_target(route));
    let former_targets = targets(host).chain(targets(host).flat_map(targets));
    let leads_here = |(_, route): &Owned<'_>| redirect_target(route) == Some(host);
    let is_target = new.0.values().flatten().any(leads_here);
    let names = old.0.keys().chain(new.0.keys()).copied().take_while(|_| is_target);
    let redirected = names.filter(|name| new.serving(name).iter().any(leads_here));
    let related = former_targets.chain(redirected).flat_map(|name| old.serving(name).iter().chain(new.serving(name)));
    let mut paths: BTreeSet<&String> = own().chain(related).map(|(_, route)| &route.path).collect();
    paths.retain(|path| declared.iter().all(|(_, route)| route.path != **path));
    let had_tls = |path: &str| old.serving(host).iter().any(|(_, route)| route.path == path && route.tls != Tls::None);
    let tcp = paths.iter().filter(|path| **path == "/" || had_tls(path));
    let mut retained: Vec<_> = tcp.filter_map(|path| new.equivalent(host, path, true)).collect();
    // A name cannot have plain routes while its old tasks get HTTPS requests.
    if retained.is_empty() || old.serving(host).iter().any(|(_, route)| route.tls == Tls::None) {
        retained.extend(paths.into_iter().filter_map(|path| new.equivalent(host, path, false)));
    }
    // A removed name keeps its certificate.
    let suits = |route: &IngressRoute| route.tls.is_terminated() || own().all(|(_, route)| !route.is_tcp());
    if let Some((_, former)) = old.0.get(host).into_iter().flatten().find(|one| declared.is_empty() && suits(one.1)) {
        retained.iter_mut().filter(|one| suits(&one.route)).for_each(|one| one.route.tls = former.tls.clone());
    }
    retained
}
