//! The operations of the ingress.

use std::os::unix::fs::PermissionsExt as _;

use stack_api::ErrorCode;
use stack_api::bodies::StackQuery;
use stack_api::ingress::{
    AccessLogLine, AccessLogQuery, AccessLogView, AcmeRequest, BackendView, CertificateView, IngressRequest,
    IngressResponse, IngressView, MaintenanceRequest, ProxyView, RouteView,
};
use stack_api::routes;
use stack_api::views::Written;
use stack_certificates::{acme, x509};
use stack_impact::ingress::{awaited_names, document_for};
use stack_impact::protocol;
use stack_impact::substitutes;
use stack_model::ingress::{DnsProvider, DnsSettings, IngressSettings};
use stack_model::{Readiness, ServiceKey};
use stack_planner::ingress::certificates::{Issuer, schedule};
use stack_planner::ingress::{self, AcmeAccount, IngressChange};
use stack_planner::{Command, State};

use super::session::{long_poll, long_poll_timeout, only_the_leader};
use super::{Context, Failure, admission};
use crate::control::proxies;
use crate::control::turns::Urgency;
use crate::control::wakeups::Scope;

const MAINTENANCE_PAGE: &str = "<!doctype html>\n<meta name=\"viewport\" content=\"width=device-width\">\n<title>Maintenance</title>\n\
    <body style=\"font-family: sans-serif; text-align: center; margin-top: 20vh\">\n<h1>Down for maintenance</h1>\n\
    <p>Please try again in a few minutes.</p>\n";

/// Pure. The routes of all stacks or of one, sorted by host and path.
pub(super) fn route_views(state: &State, stack: Option<&str>, proxies: &[ProxyView]) -> Vec<RouteView> {
    let (due, awaited) = (schedule(&state.ingress), awaited_names(&state.ingress));
    let withheld = substitutes::withheld_names(state, state.time, x509::inspect);
    let backends = |key: &ServiceKey| {
        let tasks = state.tasks_of(key).filter(|task| task.is_active() && task.status.ready);
        let tasks = tasks.filter_map(|task| Some((task.id, state.nodes.get(&task.node)?)));
        let reachable = tasks.filter(|(_, node)| node.readiness == Readiness::Ready);
        reachable.map(|(task, node)| BackendView { task, node_name: node.name.clone() }).collect()
    };
    let routes = state.ingress.routes().filter(|(key, ..)| stack.is_none_or(|stack| key.stack.as_str() == stack));
    let views = routes.map(|(key, routed, route)| {
        let certificate = match Issuer::of(&route.tls) {
            Some(issuer) => {
                let record = state.ingress.records(issuer).get(&route.host);
                let next_order_at = due.get(&(issuer, route.host.as_str())).map(|(_, at)| state.time.max(*at));
                Some(CertificateView {
                    ordering: next_order_at == Some(state.time) && record.is_none_or(|record| record.failure.is_none()),
                    expires_at: record.and_then(|record| Some(record.issued.as_ref()?.not_after)),
                    next_order_at,
                    problem: record.and_then(|record| Some(record.failure.as_ref()?.reason.clone())),
                })
            }
            None => route.tls.is_terminated().then(|| {
                let validity = ingress::certificate(state, routed, route).and_then(|pem| x509::validity(&pem).ok());
                CertificateView { expires_at: validity.map(|(_, end)| end), ..CertificateView::default() }
            }),
        };
        let upstream = route.upstream(key);
        let accepts = proxies.iter().filter_map(|proxy| proxy.status.accepts.get(&upstream)).max();
        // Until the leader has seen a repair too, the next release would record this one as broken, and rollbacks would skip it.
        let was_refused = state.alerts.refusing_upstreams.contains_key(&upstream);
        // The client may have no right to see the service of another stack.
        let former = routed.predecessor(route).filter(|old| old.service.stack == key.stack);
        let wildcard = awaited.get(route.host.as_str()).map(ToString::to_string);
        let wildcard = wildcard.or_else(|| withheld.get(&route.host).cloned());
        let in_force = routed.earlier.iter().find(|earlier| earlier.are_in_force && route.port.is_some());
        let older =
            in_force.and_then(|earlier| stack_impact::earlier_routes::older_tasks(earlier, state, &key.stack, route));
        let older = older.map(|older| older.route.upstream(key)).filter(|old| *old != upstream);
        RouteView {
            refused: accepts.is_some_and(|accepts| !accepts || was_refused),
            url: route.url(),
            service: key.clone(),
            route: route.clone(),
            served_by: wildcard.or_else(|| former.map(|old| old.route.upstream(&old.service))).or(older),
            backends: if route.port.is_some() { backends(former.map_or(key, |old| &old.service)) } else { Vec::new() },
            certificate,
            maintenance: state.ingress.maintenance.contains_key(&route.host),
        }
    });
    let mut views: Vec<RouteView> = views.collect();
    views.sort_by(|one, other| (&one.route.host, &one.route.path).cmp(&(&other.route.host, &other.route.path)));
    views
}

pub async fn show(context: &Context, query: StackQuery) -> Result<IngressView, Failure> {
    let state = context.read().await?;
    if let Some(name) = query.stack.as_ref().filter(|name| state.stacks.keys().all(|stack| stack.as_str() != *name)) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no stack `{}`", name.escape_debug())));
    }
    let (ingress, stack) = (&state.ingress, query.stack.as_deref());
    let has_routes = ingress.services.keys().any(|key| stack.is_none_or(|stack| key.stack.as_str() == stack));
    let mut proxies = if has_routes { proxies::statuses(&context.store, &state, stack).await } else { Vec::new() };
    let mut routes = route_views(&state, stack, &proxies);
    routes.retain(|route| context.sees(Some(&route.service.stack)));
    for status in proxies.iter_mut().map(|proxy| &mut proxy.status).filter(|_| !context.sees(None)) {
        status.certificate_errors.retain(|host, _| routes.iter().any(|view| view.route.host == *host));
        if let Some(restored) = &mut status.restored {
            restored.closed.retain(|stack, _| context.sees(Some(stack)));
            restored.confirmed.clear();
            restored.revoked.clear();
        }
        status.accepts.retain(|upstream, _| routes.iter().any(|view| view.route.upstream(&view.service) == *upstream));
    }
    Ok(IngressView {
        generation: ingress.generation,
        routes,
        proxies,
        settings: IngressSettings::clone(&ingress.settings),
        acme: ingress.account.as_ref().map(|account| account.settings.clone()),
        dns: ingress.dns.as_ref().map(|dns| match &dns.provider {
            DnsProvider::Rfc2136 { server, .. } => server.clone(),
            DnsProvider::Command { program } | DnsProvider::Client { program } => program.display().to_string(),
        }),
        internal_ca: ingress.internal_ca.as_deref().and_then(x509::public_part),
    })
}

async fn change(context: &Context, change: IngressChange) -> Result<Written, Failure> {
    context.write(Command::ChangeIngress { change }).await
}

pub async fn set_settings(context: &Context, settings: IngressSettings) -> Result<Written, Failure> {
    change(context, IngressChange::Settings(settings)).await
}

/// Registers or verifies the account first, so that wrong settings fail now and not at the first order.
pub async fn set_account(
    context: &Context,
    AcmeRequest { settings, accept_terms }: AcmeRequest,
) -> Result<Written, Failure> {
    let state = context.read().await?;
    admission::require_on_controllers(&state, protocol::ROUTES)?;
    if !accept_terms {
        let failure =
            Failure::new(ErrorCode::BadRequest, "an account requires accepting the terms of service of the CA");
        return Err(failure.with_hint("read them, then add `--accept-terms`"));
    }
    if !reqwest::Url::parse(&settings.directory)
        .is_ok_and(|url| url.as_str() == settings.directory && url.scheme() == "https")
    {
        let failure = Failure::new(ErrorCode::BadRequest, "the ACME directory is not an https URL");
        return Err(failure.with_hint("use one such as `https://acme-v02.api.letsencrypt.org/directory`"));
    }
    let current = state.ingress.account.as_deref().filter(|account| account.settings.directory == settings.directory);
    let credentials = match current {
        Some(account) => acme::refresh(&settings, &account.credentials).await,
        None => acme::register(&settings).await,
    };
    let credentials = credentials
        .map_err(|error| Failure::new(ErrorCode::Unprocessable, format!("cannot set up the account: {error}")))?;
    let account = AcmeAccount { settings, credentials };
    if current == Some(&account) {
        return Ok(Written { revision: state.revision, changed: false });
    }
    change(context, IngressChange::Account(account)).await
}

pub async fn set_dns(context: &Context, settings: DnsSettings) -> Result<Written, Failure> {
    if let DnsProvider::Command { program } | DnsProvider::Client { program } = &settings.provider
        && !tokio::fs::metadata(program)
            .await
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    {
        let failure = Failure::new(
            ErrorCode::Unprocessable,
            format!("{} is not a program on this controller", program.display()),
        );
        return Err(failure.with_hint("install it on every controller, and use its absolute path"));
    }
    change(context, IngressChange::Dns(Some(settings))).await
}

pub async fn remove_dns(context: &Context) -> Result<Written, Failure> {
    change(context, IngressChange::Dns(None)).await
}

pub async fn start_maintenance(context: &Context, host: String, body: MaintenanceRequest) -> Result<Written, Failure> {
    change(context, IngressChange::Maintenance { host, page: body.page.or_else(|| Some(MAINTENANCE_PAGE.to_owned())) })
        .await
}

pub async fn end_maintenance(context: &Context, host: String) -> Result<Written, Failure> {
    change(context, IngressChange::Maintenance { host, page: None }).await
}

pub async fn renew(context: &Context, host: String) -> Result<Written, Failure> {
    change(context, IngressChange::Renew { host }).await
}

pub async fn access_log(context: &Context, query: AccessLogQuery) -> Result<AccessLogView, Failure> {
    let state = context.read().await?;
    let down = state.nodes.values().filter(|node| node.readiness == Readiness::Down);
    let mut view = AccessLogView {
        lines: Vec::new(),
        missing: down.map(|node| (node.name.clone(), "it is down".to_owned())).collect(),
    };
    for (node, response) in
        proxies::ask_all::<Vec<AccessLogLine>>(&context.store, &state, routes::HOST_INGRESS_LOG, &query).await
    {
        match response {
            Ok(lines) => {
                view.lines.extend(lines.into_iter().map(|line| AccessLogLine { node_name: node.clone(), ..line }))
            }
            Err(reason) => drop(view.missing.insert(node, reason)),
        }
    }
    let stack_of = |line: &AccessLogLine| Some(line.service.as_ref()?.parse::<ServiceKey>().ok()?.stack);
    view.lines.retain(|line| context.sees(stack_of(line).as_ref()));
    view.lines.sort_by_key(|line| line.time);
    view.lines.drain(..view.lines.len().saturating_sub(query.lines()));
    Ok(view)
}

/// The long poll of a node.
pub async fn document(
    context: &Context,
    deadline: super::Deadline,
    IngressRequest { node, known }: IngressRequest,
) -> Result<IngressResponse, Failure> {
    only_the_leader(context)?;
    context.store.read_barrier().await?;
    let state = long_poll(context, (node, Scope::Cluster), deadline, |state| {
        (state.ingress.generation != known && !state.is_pending(node)).then_some(Urgency::Documents)
    })
    .await?;
    // An expiry changes no generation. The host needs the substitute before its next poll has ended.
    let horizon = context.store.time() + stack_model::Milliseconds::from(long_poll_timeout(context) * 3 / 2);
    let state = state.or_else(|| {
        let state = context.store.state();
        let is_due = !state.is_pending(node) && substitutes::has_expired_certificate(&state, horizon, x509::inspect);
        is_due.then_some(state)
    });
    let document = state.map(|state| {
        let mut document = document_for(&state, node);
        substitutes::fill(&state, &mut document, horizon, x509::inspect);
        document
    });
    Ok(IngressResponse { document })
}
