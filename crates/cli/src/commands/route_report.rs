//! What a command that waits for a release says about the routes of its stack.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::ingress::RouteView;
use stack_api::views::StackDetail;
use stack_api::{Client, routes};
use stack_model::Timestamp;
use stack_model::ingress::{ANY_HOST, IngressRoute, Tls, serving_route, serving_route_as, wildcard_of};
use stack_model::report::LISTEN_TIMEOUT;

use super::ingress::{
    APPLY_TIMEOUT, closed_addresses, fetch, proxy_problems, require_proxies, target, wait, warn_about_proxies,
};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::QUICK;

/// The previous routes serve only warnings, and must not delay the error of a cluster without a quorum.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The routes of a stack before a release.
#[derive(Default)]
pub struct RouteReport {
    routes: Vec<RouteView>,
    /// The addresses that a restore has closed.
    closed: BTreeSet<String>,
    /// The warnings about hosts that are down.
    stale_proxies: Vec<String>,
}

impl RouteReport {
    pub async fn begin(client: &Client, stack: &str) -> Self {
        // A new stack, or a controller of an older release, has no routes.
        let view = tokio::time::timeout(BEGIN_TIMEOUT, fetch(client, Some(stack))).await;
        let Ok(Ok(view)) = view else { return Self::default() };
        let closed =
            closed_addresses(&view).filter(|(owner, _)| owner.as_str() == stack).map(|(_, address)| address.clone());
        Self { closed: closed.collect(), stale_proxies: proxy_problems(&view, true), routes: view.routes }
    }

    pub const fn had_routes(&self) -> bool {
        !self.routes.is_empty()
    }

    /// A failed release has changed the routes too.
    pub async fn warn_after_failure(&self, client: &Client, stack: &str) {
        if self.had_routes()
            && let Ok(Ok(view)) = tokio::time::timeout(BEGIN_TIMEOUT, fetch(client, Some(stack))).await
        {
            let rules = lost_rules(&self.routes, &view.routes)
                .map(|text| format!("{text}, except for tasks that were to be replaced"));
            rules
                .chain(warnings(&self.routes, &view.routes, output::now()))
                .for_each(|warning| output::warning(&warning));
            self.warn_of_shadowed(client, &view.routes).await;
            for address in &self.closed {
                output::warning(&if closed_addresses(&view).any(|(_, closed)| closed == address) {
                    stays_closed(address)
                } else {
                    format!("{address} was closed since a restore, and is open with the access rules of this release")
                });
            }
        }
    }

    /// The wildcard may belong to another stack.
    async fn warn_of_shadowed(&self, client: &Client, routes: &[RouteView]) {
        let [old, new] =
            [&self.routes[..], routes].map(|views| BTreeSet::from_iter(views.iter().map(|view| &view.route.host)));
        if old != new
            && let Ok(all) = fetch(client, None).await
        {
            let hosts = new_hosts_without_root(&self.routes, routes);
            let shadowed = hosts.iter().filter_map(|host| shadowed(host, &all.routes));
            shadowed
                .chain(lost_between_stacks(&self.routes, routes, &all.routes))
                .for_each(|warning| output::warning(&warning));
        }
    }

    pub async fn warn_after_removal(&self, client: &Client) {
        self.warn_of_shadowed(client, &[]).await;
        self.stale_proxies.iter().for_each(|warning| output::warning(warning));
    }

    /// [`Self::finish`] for a command that has no stack file to tell whether there are routes.
    pub async fn finish_if_routed(self, client: &Client, stack: &str, time_left: Duration) -> Result<(), Failure> {
        let detail: Result<StackDetail, _> = client.invoke(routes::STACK, &[stack], QUICK).await;
        let has_none = detail.is_ok_and(|detail| detail.spec.services.values().all(|one| one.ingress.is_empty()));
        if has_none && !self.had_routes() { Ok(()) } else { self.finish(client, stack, time_left).await }
    }

    /// Prints the URLs once they are served. A missing certificate is only a warning, because DNS records often follow the first deploy.
    pub async fn finish(self, client: &Client, stack: &str, time_left: Duration) -> Result<(), Failure> {
        let is_ordering = |route: &RouteView| {
            route.certificate.as_ref().is_some_and(|found| found.expires_at.is_none() && found.ordering)
        };
        let mut view =
            wait(client, Some(stack), APPLY_TIMEOUT.min(time_left), |view| !view.routes.iter().any(is_ordering))
                .await?;
        if let Some(route) = view.routes.iter().find(|route| route.refused) {
            output::progress(&format!("waiting for {} to accept connections", target(route)));
            let timeout = LISTEN_TIMEOUT.to_duration().min(time_left);
            view = wait(client, Some(stack), timeout, |view| !view.routes.iter().any(|route| route.refused)).await?;
        }
        view.routes.iter().for_each(|route| output::progress(&format!("{} -> {}", route.url, target(route))));
        lost_rules(&self.routes, &view.routes).for_each(|warning| output::warning(&warning));
        warnings(&self.routes, &view.routes, output::now()).iter().for_each(|warning| output::warning(warning));
        self.warn_of_shadowed(client, &view.routes).await;
        view.routes.iter().filter_map(unserved).for_each(|warning| output::warning(&warning));
        for address in &self.closed {
            let (host, path) = address.split_at(address.find('/').unwrap_or(0));
            let [old, new] = [&self.routes, &view.routes].map(|views| {
                let route = serving_route(views.iter().map(|view| &view.route), host, path)?;
                views.iter().find(|view| view.route == *route).map(|view| (&view.service, route))
            });
            if closed_addresses(&view).any(|(_, closed)| closed == address) {
                output::warning(&stays_closed(address));
            } else if new.is_some() && old == new {
                output::warning(&format!(
                    "{address} is no longer closed by the restore, and the file has its route as the backup did: check its access rules, passwords and maintenance"
                ));
            }
        }
        if let Some(route) = view.routes.iter().find(|route| route.refused) {
            let message = format!(
                "{} does not work: no task of {} accepts connections in its protocol",
                route.url,
                target(route)
            );
            return Err(Failure::new(ExitCode::NotConverged, message).with_hint(
                "`port`, `protocol` and `backend_ca` must suit the container, which must listen on 0.0.0.0; a slow start needs a health check",
            ));
        }
        let serves = view.proxies.iter().any(|one| one.status.generation.is_some() && one.status.problem.is_none());
        if !view.routes.is_empty() && !serves {
            return require_proxies(&view);
        }
        warn_about_proxies(&view);
        // The view of a stack without routes has no proxies.
        self.stale_proxies.iter().filter(|_| view.routes.is_empty()).for_each(|warning| output::warning(warning));
        Ok(())
    }
}

fn stays_closed(address: &str) -> String {
    format!(
        "{address} stays closed since a restore, until a deploy of the whole stack has replaced the old tasks or protects it"
    )
}

fn unserved(view: &RouteView) -> Option<String> {
    if let Some(wildcard) = view.served_by.as_ref().filter(|former| former.starts_with('*')) {
        return Some(format!(
            "{} stays with `{wildcard}` until its name has a certificate, and all its routes can be served",
            view.url
        ));
    }
    (view.route.port.is_some() && view.backends.is_empty()).then(|| format!("{} has no ready task", view.url))
}

fn successor<'a>(old: &RouteView, after: &'a [RouteView]) -> Option<&'a RouteView> {
    let route =
        serving_route_as(after.iter().map(|new| &new.route), &old.route.host, &old.route.path, old.route.is_tcp())?;
    after.iter().find(|new| new.route == *route)
}

fn new_hosts_without_root<'a>(before: &[RouteView], after: &'a [RouteView]) -> BTreeSet<&'a str> {
    let mut hosts: BTreeSet<&str> = after.iter().map(|view| view.route.host.as_str()).collect();
    for view in after.iter().filter(|view| view.route.path == "/").chain(before) {
        hosts.remove(view.route.host.as_str());
    }
    hosts
}

/// Pure. A name with a route of its own gets nothing from a wildcard.
fn shadowed(host: &str, all: &[RouteView]) -> Option<String> {
    let wider = &serving_route(all.iter().map(|view| &view.route).filter(|route| route.host != host), host, "/")?.host;
    Some(format!("`{wider}` no longer serves {host}, so its other paths get 404; add a route for its `/`"))
}

/// A new route also takes addresses from a shorter path or a wildcard, without their rules.
fn lost_rules(before: &[RouteView], after: &[RouteView]) -> impl Iterator<Item = String> {
    let all = || before.iter().chain(after).map(|view| &view.route);
    let mut lost = BTreeSet::new();
    for host in all().map(|route| &route.host).collect::<BTreeSet<_>>() {
        let names = [host.as_str(), &wildcard_of(host), ANY_HOST];
        for route @ IngressRoute { path, .. } in all().filter(|route| names.contains(&route.host.as_str())) {
            let [old, new] = [before, after]
                .map(|views| serving_route_as(views.iter().map(|view| &view.route), host, path, route.is_tcp()));
            if let Some((old, rule)) = old.zip(new).and_then(|(old, new)| Some((old, new.lost_rule(old)?))) {
                let url = IngressRoute { host: host.clone(), path: path.clone(), ..old.clone() }.url();
                lost.insert(format!("{url} no longer has `{rule}`"));
            }
        }
    }
    lost.into_iter()
}

/// Pure. The further rules that a stack's names lose by coming from or going to the wildcard of another one.
fn lost_between_stacks(before: &[RouteView], after: &[RouteView], all: &[RouteView]) -> Vec<String> {
    let own = before.iter().chain(after).next().map(|view| &view.service.stack);
    let wildcards = all.iter().filter(|view| Some(&view.service.stack) != own && view.route.host.starts_with('*'));
    let [old, new] = [before, after].map(|views| Vec::from_iter(views.iter().chain(wildcards.clone()).cloned()));
    let known: BTreeSet<String> = lost_rules(before, after).collect();
    let has_tls = |views: &[RouteView], host: &str| {
        serving_route_as(views.iter().map(|view| &view.route), host, "/", true).map(|route| route.tls != Tls::None)
    };
    let taken = after.iter().map(|view| &view.route.host).filter(|host| has_tls(before, host).is_none());
    let plain = taken.filter(|host| has_tls(&old, host) == Some(true) && has_tls(&new, host) == Some(false));
    let lost_tls: BTreeSet<String> = plain.map(|host| format!("{host} no longer has TLS")).collect();
    lost_rules(&old, &new).filter(|warning| !known.contains(warning)).chain(lost_tls).collect()
}

/// Pure. Lost routes, and hosts that visitors cannot use.
fn warnings(before: &[RouteView], after: &[RouteView], now: Timestamp) -> BTreeSet<String> {
    let lost = before.iter().filter_map(|old| match successor(old, after) {
        None if old.maintenance => {
            Some(format!("{} no longer has a route, nor its maintenance page: a wildcard may serve it", old.url))
        }
        None => Some(format!("{} no longer has a route", old.url)),
        Some(new) if old.maintenance && !new.maintenance => {
            Some(format!("{} is no longer in maintenance", old.route.host))
        }
        Some(new) => {
            let has_tls = after.iter().any(|one| one.route.host == new.route.host && one.route.tls != Tls::None);
            (old.route.tls != Tls::None && !has_tls).then(|| format!("{} no longer has TLS", old.route.host))
        }
    });
    let unusable = after.iter().filter_map(|view| {
        let host = &view.route.host;
        if view.maintenance {
            return Some(format!(
                "{host} shows its maintenance page; `stack ingress maintenance {host} --off` ends that"
            ));
        }
        let certificate = view.certificate.as_ref()?;
        match (certificate.expires_at, &certificate.problem) {
            (Some(end), None) => (end <= now).then(|| format!("the certificate of {host} has expired")),
            (Some(_), Some(problem)) => Some(format!("the certificate of {host} was not renewed: {problem}")),
            (None, Some(problem)) => Some(format!("{host} has no certificate: {problem}; see `stack doctor`")),
            (None, None) => Some(format!("{host} has no certificate yet; `stack ingress ls` shows the order")),
        }
    });
    lost.chain(unusable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(host: &str, path: &str, basic_auth: Option<&str>) -> RouteView {
        let route = IngressRoute {
            path: path.to_owned(),
            basic_auth: basic_auth.map(str::to_owned),
            ..IngressRoute::new(host, 80)
        };
        let service = "shop/web".parse().unwrap();
        RouteView {
            url: route.url(),
            service,
            route,
            served_by: None,
            backends: Vec::new(),
            refused: false,
            certificate: None,
            maintenance: false,
        }
    }

    #[test]
    fn a_path_that_takes_its_name_from_a_wildcard_is_named() {
        let all = [view("*.a.test", "/", None), view("x.a.test", "/docs", None), view("b.test", "/docs", None)];
        assert_eq!(new_hosts_without_root(&all[2..], &all), ["x.a.test"].into());
        assert!(shadowed("x.a.test", &all).unwrap().starts_with("`*.a.test` no longer serves x.a.test"));
        assert_eq!(shadowed("b.test", &all), None);
    }

    #[test]
    fn a_new_route_that_opens_a_protected_address_is_named() {
        for (host, path, url) in [("x.a.test", "/", "x.a.test/admin"), ("*.a.test", "/admin/up", "*.a.test/admin/up")] {
            let all = [view("*.a.test", "/admin", Some("staff")), view(host, path, None)];
            assert_eq!(
                Vec::from_iter(lost_rules(&all[..1], &all)),
                [format!("https://{url} no longer has `basic_auth`")]
            );
            assert_eq!(lost_rules(&all, &all).next(), None);
        }
    }

    #[test]
    fn a_login_that_is_lost_to_or_from_the_wildcard_of_another_stack_is_named() {
        let foreign = |users| [RouteView { service: "other/web".parse().unwrap(), ..view("*.a.test", "/", users) }];
        let (own, staff) = (|users| [view("x.a.test", "/", users)], Some("staff"));
        let warning = ["https://x.a.test/ no longer has `basic_auth`"];
        assert_eq!(lost_between_stacks(&[], &own(None), &foreign(staff)), warning);
        assert_eq!(lost_between_stacks(&own(staff), &[], &foreign(None)), warning);
        assert!(lost_between_stacks(&own(staff), &own(None), &foreign(staff)).is_empty());
        let mut plain = own(None);
        plain[0].route.tls = Tls::None;
        assert_eq!(lost_between_stacks(&[], &plain, &foreign(None)), ["x.a.test no longer has TLS"]);
    }

    #[test]
    fn the_loss_of_tls_or_of_a_maintenance_is_named() {
        let before = [view("a.test", "/", None), RouteView { maintenance: true, ..view("b.test", "/", None) }];
        let mut after = [view("a.test", "/", None), view("*.test", "/", None)];
        after[0].route.tls = Tls::None;
        assert_eq!(
            Vec::from_iter(warnings(&before, &after, Timestamp(0))),
            ["a.test no longer has TLS", "b.test is no longer in maintenance"]
        );
        assert!(warnings(&before[1..], &[], Timestamp(0)).first().unwrap().contains("nor its maintenance page"));
    }

    #[test]
    fn a_lost_route_or_access_rule_is_named() {
        let before = [view("a.test", "/admin", Some("staff")), view("a.test", "/api", None), view("b.test", "/", None)];
        let after = [view("a.test", "/", None)];
        assert_eq!(
            Vec::from_iter(lost_rules(&before, &after).chain(warnings(&before, &after, Timestamp(0)))),
            ["https://a.test/admin no longer has `basic_auth`", "https://b.test/ no longer has a route"]
        );
        assert_eq!(warnings(&before, &before, Timestamp(0)), BTreeSet::new());
    }
}
