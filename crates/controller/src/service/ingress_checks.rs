//! Rejects routes that could not work, and explains those that do not.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use stack_api::examination::{Finding, Verdict};
use stack_api::ingress::{ProxyRequest, ProxyStatus, RouteView};
use stack_api::{ErrorCode, routes};
use stack_certificates::x509;
use stack_model::ingress::{self, IngressRoute, Tls};
use stack_model::{Content, Contents, FileKind, Milliseconds, ServiceName, StackName, StackSpec, Timestamp};
use stack_planner::State;
use stack_planner::ingress::secrets::last_external_name;
use stack_planner::ingress::{are_ports_published, join_pem};

use super::{Context, Failure};
use crate::control::proxies;

/// A certificate from a secret is reported this long before it expires.
const EXPIRY_WARNING: Milliseconds = Milliseconds::from_seconds(14 * 86_400);
/// How far the clock of a certificate's issuer may be ahead.
const CLOCK_SKEW: Milliseconds = Milliseconds::from_seconds(60);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// `stack doctor` looks up at most this many names, those with failed orders first.
const MAX_LOOKUPS: usize = 48;
const CONCURRENT_LOOKUPS: usize = 16;

pub(super) fn routes_of(spec: &StackSpec) -> impl Iterator<Item = &IngressRoute> + Clone {
    spec.services.values().flat_map(|service| &service.ingress)
}

/// Pure. Checks the certificate and the users of a route. Secrets without a content are left to `apply`.
fn check_secrets<'a>(
    (state, now): (&State, Timestamp),
    route: &IngressRoute,
    content: impl Fn(&String) -> Option<&'a Content>,
) -> Result<(), Failure> {
    let invalid = |name: &String, reason: String| {
        Failure::new(
            ErrorCode::Unprocessable,
            format!("the secret `{name}` of {} is not usable: {reason}", route.url()),
        )
    };
    if let Tls::Secret { certificate, .. } = &route.tls
        && let Some(files) = route.tls.secrets().map(|name| Some(content(name)?.0.as_slice())).collect()
    {
        let hint =
            "use the chain with the host's certificate first, and its key; one secret with both can be updated at once";
        let pem = join_pem(files);
        x509::check(&pem, &route.host).map_err(|error| invalid(certificate, error.to_string()).with_hint(hint))?;
        // One that is served already must not block other changes of the stack.
        let is_served = || {
            state.ingress.routes().any(|(_, routed, other)| {
                other.host == route.host
                    && stack_planner::ingress::certificate(state, routed, other).as_ref() == Some(&pem)
            })
        };
        let problem = match x509::validity(&pem) {
            Ok((_, end)) if end < now => Some("the certificate has expired"),
            Ok((start, _)) if start > now + CLOCK_SKEW => Some("the certificate is not yet valid"),
            Ok(_) | Err(_) => None,
        };
        if let Some(problem) = problem.filter(|_| !is_served()) {
            return Err(invalid(certificate, problem.to_owned())
                .with_hint("use a current one, or correct the controllers' clocks"));
        }
    }
    if let Some((name, roots)) = route.options.backend_ca.as_ref().and_then(|name| Some((name, content(name)?))) {
        x509::validity(&join_pem(vec![&roots.0])).map_err(|error| invalid(name, error.to_string()))?;
    }
    let Some((name, content)) = route.basic_auth.as_ref().and_then(|name| Some((name, content(name)?))) else {
        return Ok(());
    };
    ingress::users(content)
        .map(drop)
        .map_err(|reason| invalid(name, reason).with_hint("create it with `htpasswd -nB USER`"))
}

fn content_of<'a>(state: &'a State, spec: &StackSpec, sent: &'a Contents, key: &String) -> Option<&'a Content> {
    let file = spec.secrets.get(key)?;
    let stored = state.secrets.get(file.name.as_ref().unwrap_or(key)).filter(|_| file.external);
    let id = stored.map(|stored| &stored.content).or(file.content.as_ref())?;
    sent.get(id).or_else(|| state.contents.get(id))
}

/// Pure. The admission of a stack's routes.
pub(super) fn check_stack(state: &State, spec: &StackSpec, sent: &Contents, now: Timestamp) -> Result<(), Failure> {
    for route in routes_of(spec) {
        let missing = |what: &str| {
            Failure::new(ErrorCode::Conflict, format!("{} needs {what}, and the cluster has none", route.url()))
        };
        if route.tls.is_acme() && state.ingress.account.is_none() {
            let hint =
                "run `stack ingress acme --email ADDRESS --accept-terms` once, or set `tls: internal` or `tls: none`";
            return Err(missing("an ACME account").with_hint(hint));
        }
        if route.needs_dns() && state.ingress.dns.is_none() {
            return Err(missing("a DNS provider for its certificate")
                .with_hint("set one with `stack ingress dns`, or use a secret"));
        }
        let foreign = route.options.forward_auth.as_ref().and_then(|auth| auth.key(&spec.name));
        if let Some(key) = foreign.filter(|key| key.stack != spec.name)
            && state.ingress.authenticator(&spec.name, route).is_none()
        {
            return Err(
                missing(&format!("a route to `{key}` for its `forward_auth`")).with_hint("deploy that stack first")
            );
        }
        check_new_authenticator(state, &spec.name, route)?;
        check_secrets((state, now), route, |key| content_of(state, spec, sent, key))?;
    }
    keep_authenticators(state, &spec.name, Some(spec))
}

/// Pure. A release does not wait for the services of another stack, and would close a site and succeed.
fn check_new_authenticator(state: &State, stack: &StackName, route: &IngressRoute) -> Result<(), Failure> {
    let of = |route| state.ingress.authenticator(stack, route).map(|(key, _)| key);
    let Some(key) = of(route).filter(|key| key.stack != *stack) else { return Ok(()) };
    let mut tasks = state.tasks_of(key).filter(|task| task.is_active() && state.is_up(task.node));
    let is_ready_or_starting = tasks.any(|task| task.status.ready || !task.status.has_had_failure());
    if is_ready_or_starting
        || state.ingress.routes().any(|(_, _, old)| old.has_same_address(route) && of(old) == Some(key))
    {
        return Ok(());
    }
    let message = format!("{} would be closed: `{key}` has no ready task for its `forward_auth`", route.url());
    Err(Failure::new(ErrorCode::Conflict, message)
        .with_hint(format!("start it first; `stack ps {key}` shows its tasks")))
}

/// Pure. Rejects a new version of a stack, or its removal, if a route would lose its authentication service.
pub(super) fn keep_authenticators(state: &State, stack: &StackName, new: Option<&StackSpec>) -> Result<(), Failure> {
    let foreign = state.ingress.routes().map(|(key, _, route)| (&key.stack, route)).filter(|(user, _)| *user != stack);
    // The change of one service does not validate the routes of the others.
    for (user, route) in foreign.chain(new.into_iter().flat_map(routes_of).map(|route| (stack, route))) {
        let own = state.ingress.authenticator(user, route).filter(|(key, _)| key.stack == *stack);
        let (Some((key, _)), Some(auth)) = (own, &route.options.forward_auth) else { continue };
        let service = new.and_then(|spec| spec.services.get(&key.service));
        if !service.is_some_and(|service| service.ingress.iter().any(|route| route.can_authenticate(auth))) {
            let message = format!("{} needs `{key}` and its route for `forward_auth`", route.url());
            return Err(Failure::new(ErrorCode::Conflict, message)
                .with_hint("change or remove that route first; for a rename, keep both services until then"));
        }
    }
    Ok(())
}

fn foreign_wildcards<'a>(state: &'a State, stack: &StackName) -> Vec<&'a IngressRoute> {
    let foreign = state.ingress.routes().filter(|(key, _, route)| key.stack != *stack && route.host.starts_with('*'));
    foreign.map(|(.., route)| route).collect()
}

/// Pure. Warnings about protected addresses that fall to another stack. No task of the release holds that up.
pub(super) fn opened_addresses(state: &State, spec: &StackSpec) -> Vec<String> {
    let wildcards = foreign_wildcards(state, &spec.name);
    let opened = state.ingress.of_stack(&spec.name).flat_map(|(_, routed)| &routed.routes).filter_map(|old| {
        let all = routes_of(spec).chain(wildcards.iter().copied());
        let new = ingress::serving_route_as(all, &old.host, &old.path, old.is_tcp())?;
        let rule = new.lost_rule(old).filter(|_| wildcards.contains(&new))?;
        let (wildcard, url) = (&new.host, old.url());
        Some(format!(
            "the route `{wildcard}` of another stack gets {url} at once, without `{rule}`, even if the release fails"
        ))
    });
    opened.collect()
}

/// Pure. Rejects a change of some services that would hand a protected path to the open route of another one. No stack file asks for
/// that result.
pub(super) fn check_partial(
    state: &State,
    spec: &StackSpec,
    is_changed: impl Fn(&ServiceName) -> bool,
) -> Result<(), Failure> {
    let wildcards = foreign_wildcards(state, &spec.name);
    for (key, _, old) in state.ingress.routes().filter(|(key, ..)| key.stack == spec.name && is_changed(&key.service)) {
        let all = routes_of(spec).chain(wildcards.iter().copied());
        let new = ingress::serving_route_as(all, &old.host, &old.path, old.is_tcp());
        let Some((new, rule)) = new.and_then(|new| Some((new, new.lost_rule(old)?))) else { continue };
        let owner = match spec.services.iter().find(|(_, service)| service.ingress.contains(new)) {
            Some((owner, _)) if is_changed(owner) => continue,
            Some((owner, _)) => format!("`{owner}`"),
            None => format!("the route `{}` of another stack", new.host),
        };
        let message = format!("without the route of `{key}`, {owner} would serve {} without `{rule}`", old.url());
        return Err(Failure::new(ErrorCode::Conflict, message)
            .with_hint("deploy, roll back or remove the whole stack with `stack` instead"));
    }
    Ok(())
}

/// Pure. The admission of the new content of an external secret.
pub(super) fn check_update(
    state: &State,
    kind: FileKind,
    name: &str,
    content: &Content,
    now: Timestamp,
) -> Result<(), Failure> {
    let none = Contents::new();
    for spec in state.stacks.values().map(|stack| &stack.spec).filter(|_| kind == FileKind::Secret) {
        let is_updated = |key: &String| last_external_name(state, &spec.name, key) == Some(name);
        let kept = state.ingress.kept_routes(&spec.name);
        for route in routes_of(spec).chain(kept).filter(|route| route.secrets().any(is_updated)) {
            check_secrets((state, now), route, |key| {
                if is_updated(key) { Some(content) } else { content_of(state, spec, &none, key) }
            })?;
        }
    }
    Ok(())
}

/// Rejects the cluster's first route if a host could not start its proxy. Published ports are left to the planner, because the
/// same deploy may give them up.
pub(super) async fn preflight(context: &Context, state: &State, spec: &StackSpec) -> Result<(), Failure> {
    if routes_of(spec).next().is_none() || !state.ingress.services.is_empty() || are_ports_published(state) {
        return Ok(());
    }
    let request = ProxyRequest { preflight: true, ..ProxyRequest::default() };
    let statuses = proxies::ask_all::<ProxyStatus>(&context.store, state, routes::HOST_INGRESS, &request).await;
    if !statuses.is_empty() && statuses.iter().all(|(_, status)| status.as_ref().is_ok_and(|status| status.disabled)) {
        let failure =
            Failure::new(ErrorCode::Conflict, "no host would serve the routes: the ingress is disabled on all of them");
        return Err(failure.with_hint("remove `ingress.enabled = false` from stackd.toml on at least one host"));
    }
    let Some((node, problem)) = statuses.into_iter().find_map(|(node, status)| Some((node, status.ok()?.problem?)))
    else {
        return Ok(());
    };
    Err(Failure::new(ErrorCode::Conflict, format!("the ingress cannot start on {node}: {problem}"))
        .with_hint(PROXY_REMEDY))
}

const PROXY_REMEDY: &str =
    "free ports 80 and 443 on that host, or set `ingress.listen` or `ingress.enabled = false` in its stackd.toml";

/// The findings about each node's proxy, and those about routes and certificates.
pub(super) async fn examine(context: &Context, state: &State) -> (BTreeMap<String, Vec<Finding>>, Vec<Finding>) {
    if state.ingress.services.is_empty() {
        return Default::default();
    }
    let proxies = proxies::statuses(&context.store, state, None).await;
    let mut views = super::ingress::route_views(state, None, &proxies);
    let refused = views.iter().filter(|view| view.refused).map(|view| {
        let text = format!("no task of {} accepts connections for {}", view.route.upstream(&view.service), view.url);
        Finding::of(
            "ingress",
            Verdict::Failure,
            text,
            "set `port` to that of the container, which must listen on 0.0.0.0",
        )
    });
    let refused: Vec<Finding> = refused.collect();
    views.dedup_by(|one, other| one.route.host == other.route.host);
    views.sort_by_key(|view| view.certificate.as_ref().is_none_or(|certificate| certificate.problem.is_none()));
    // Other names may exist only in the DNS of their users.
    let public = views.iter().filter(|view| view.route.tls.is_acme() && !view.route.needs_dns());
    let public: Vec<String> = public.take(MAX_LOOKUPS).map(|view| view.route.host.clone()).collect();
    let lookups =
        futures::stream::iter(public).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS).collect::<BTreeMap<_, _>>();
    let addresses = lookups.await;
    let own: Vec<IpAddr> = state.nodes.values().map(|node| node.address.ip()).collect();
    let now = context.store.time();
    let of_routes =
        views.iter().filter_map(|view| of_host(view, addresses.get(&view.route.host).map(Vec::as_slice), &own, now));
    // Another finding reports a node that is down.
    let of_proxies =
        proxies.into_iter().filter(|proxy| !proxy.down).map(|proxy| (proxy.node_name, of_proxy(&proxy.status)));
    (of_proxies.collect(), of_routes.chain(refused).collect())
}

async fn look_up(host: String) -> (String, Vec<IpAddr>) {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host.as_str(), 0))).await;
    let addresses = found.into_iter().flatten().flatten().map(|address| address.ip()).collect();
    (host, addresses)
}

fn of_proxy(status: &ProxyStatus) -> Vec<Finding> {
    let failure = |text: String, remedy: &str| Finding::of("ingress", Verdict::Failure, text, remedy);
    let certificates = status.certificate_errors.iter();
    let certificates = certificates
        .map(|(host, error)| failure(format!("the certificate of {host} is not usable: {error}"), "replace it"));
    let proxy = match &status.problem {
        Some(problem) if problem.starts_with(proxies::UNREACHABLE) => {
            Some(failure(problem.clone(), "start `stackd` there"))
        }
        Some(problem) if status.pid.is_some() => {
            Some(failure(format!("the proxy: {problem}"), "add and save that rule"))
        }
        Some(problem) => Some(failure(format!("the proxy does not work: {problem}"), PROXY_REMEDY)),
        None => status
            .generation
            .map(|_| Finding::fine("ingress", format!("the proxy has {} connections", status.connections))),
    };
    proxy.into_iter().chain(certificates).collect()
}

/// Pure. `addresses` is what the name resolves to, if it was looked up. A foreign address alone is no fault: it may be that of a load
/// balancer, or of NAT.
fn of_host(view: &RouteView, addresses: Option<&[IpAddr]>, own: &[IpAddr], now: Timestamp) -> Option<Finding> {
    let (host, certificate) = (&view.route.host, view.certificate.as_ref()?);
    let finding = |verdict, text: String, remedy: String| Some(Finding::of("ingress", verdict, text, remedy));
    let is_valid = certificate.expires_at.is_some_and(|end| end > now);
    let verdict = if is_valid { Verdict::Warning } else { Verdict::Failure };
    let foreign: Vec<String> =
        addresses.into_iter().flatten().filter(|address| !own.contains(address)).map(ToString::to_string).collect();
    let port = if view.route.tls == Tls::AcmeTls { 443 } else { 80 };
    let is_of_ca = certificate
        .problem
        .as_ref()
        .is_some_and(|text| text.starts_with("the CA responded") || text.starts_with("cannot reach"));
    let dns = match addresses.filter(|_| !is_of_ca) {
        Some([]) => format!("{host} has no A or AAAA record: point one at the hosts"),
        Some(_) if !foreign.is_empty() => {
            format!(
                "{host} resolves to {}, which no host has: correct the record, or forward port {port} from there",
                foreign.join(", ")
            )
        }
        Some(_) => format!("open TCP port {port} of all hosts to the internet"),
        None => "correct the cause".to_owned(),
    };
    if let Some(problem) = &certificate.problem {
        let next =
            certificate.next_order_at.map_or(Milliseconds(0), |at| Milliseconds::from_seconds(at.since(now).0 / 1000));
        let remedy = format!("{dns}; the next attempt is in {next}, or now with `stack ingress renew {host}`");
        return finding(verdict, format!("the last order for {host} failed: {problem}"), remedy);
    }
    if addresses.is_some_and(<[IpAddr]>::is_empty) {
        return finding(
            Verdict::Warning,
            format!("{host} does not resolve, so its certificate cannot be renewed"),
            dns,
        );
    }
    let end =
        certificate.expires_at.filter(|end| certificate.next_order_at.is_none() && end.since(now) < EXPIRY_WARNING)?;
    let when =
        if is_valid { format!("expires in {} days", end.since(now).0 / 86_400_000) } else { "has expired".to_owned() };
    finding(
        verdict,
        format!("the certificate of {host} {when}"),
        "put a new one into its secret, and deploy".to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use stack_api::ingress::CertificateView;

    use super::*;

    const DAY: u64 = 86_400_000;

    fn explain(certificate: CertificateView, addresses: Option<&[IpAddr]>) -> String {
        let route = IngressRoute::new("a.test", 80);
        let service = "shop/web".parse().unwrap();
        let view = RouteView {
            url: route.url(),
            service,
            route,
            served_by: None,
            backends: Vec::new(),
            refused: false,
            certificate: Some(certificate),
            maintenance: false,
        };
        let finding = of_host(&view, addresses, &[[192, 0, 2, 1].into()], Timestamp(DAY));
        finding
            .map(|finding| format!("{:?}: {} -> {}", finding.verdict, finding.text, finding.remedy.unwrap()))
            .unwrap_or_default()
    }

    #[test]
    fn a_failed_order_is_explained_with_its_dns_record() {
        let failed = CertificateView {
            ordering: false,
            expires_at: None,
            next_order_at: Some(Timestamp(DAY + 60_000)),
            problem: Some("404".to_owned()),
        };
        let foreign: &[IpAddr] = &[[192, 0, 2, 1].into(), [203, 0, 113, 9].into()];
        assert_eq!(
            explain(failed.clone(), Some(foreign)),
            "Failure: the last order for a.test failed: 404 -> a.test resolves to 203.0.113.9, which no host has: correct the record, or \
             forward port 80 from there; the next attempt is in 1m, or now with `stack ingress renew a.test`"
        );
        assert!(explain(failed.clone(), Some(&[])).contains("has no A or AAAA record"));
        assert_eq!(
            explain(CertificateView { expires_at: Some(Timestamp(5 * DAY)), problem: None, ..failed }, Some(foreign)),
            ""
        );
    }

    #[test]
    fn neither_a_busy_ca_nor_an_unreachable_host_is_blamed_on_ports_or_dns() {
        let problem = Some("the CA responded with 503".to_owned());
        assert!(
            explain(CertificateView { problem, ..CertificateView::default() }, Some(&[]))
                .contains("-> correct the cause")
        );
        let status =
            ProxyStatus { problem: Some(format!("{}: timeout", proxies::UNREACHABLE)), ..ProxyStatus::default() };
        assert_eq!(of_proxy(&status)[0].remedy.as_deref(), Some("start `stackd` there"));
    }

    #[test]
    fn a_certificate_is_accepted_only_while_it_is_valid() {
        let day = |number: u64| Timestamp((20_000 + number) * DAY);
        let pem = x509::issue(&x509::new_ca("test", day(0)).unwrap(), "a.test", day(30)).unwrap();
        let tls = Tls::Secret { certificate: "site".to_owned(), key: None };
        let route = IngressRoute { tls, ..IngressRoute::new("a.test", 80) };
        let check =
            |now| check_secrets((&State::default(), day(now)), &route, |_| Some(&pem)).map_err(|error| error.0.message);
        assert!(check(1).unwrap_err().ends_with("is not yet valid"));
        assert_eq!(check(30), Ok(()));
        assert!(check(200).unwrap_err().ends_with("has expired"));
    }

    #[test]
    fn a_certificate_from_a_secret_is_reported_before_it_expires() {
        let own = |days: u64| CertificateView { expires_at: Some(Timestamp(days * DAY)), ..CertificateView::default() };
        assert_eq!(explain(own(16), None), "");
        assert!(explain(own(4), None).starts_with("Warning: the certificate of a.test expires in 3 days"));
        assert!(explain(own(0), None).starts_with("Failure: the certificate of a.test has expired"));
    }
}
