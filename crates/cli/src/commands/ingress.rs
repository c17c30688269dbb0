//! `stack ingress`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use serde::Serialize;
use stack_api::Client;
use stack_api::bodies::StackQuery;
use stack_api::ingress::{AccessLogQuery, AccessLogView, AcmeRequest, IngressView, MaintenanceRequest, RouteView};
use stack_api::routes::{self, Route};
use stack_api::views::Written;
use stack_model::ingress::{DnsProvider, DnsSettings, IngressSettings};
use stack_model::{Content, StackName, Timestamp};

use crate::arguments::{AcmeArguments, DnsCommand, FileArguments, IngressCommand};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session};
use crate::stack_files::{Inputs, print_diagnostics, stack_file_failure};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits for the proxies, and a deploy for its certificates.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// DNS-01 waits for its records to spread.
const RENEW_TIMEOUT: Duration = Duration::from_secs(600);
/// The controller contacts the CA before it responds.
const ACCOUNT_TIMEOUT: Duration = Duration::from_secs(70);

pub async fn run(session: &Session, command: IngressCommand) -> Result<ExitCode, Failure> {
    match command {
        IngressCommand::Ls { stack, format } => list(&fetch(&session.reader()?, stack.as_deref()).await?, format),
        IngressCommand::Logs { host, tail, format } => {
            logs(session, AccessLogQuery { host, tail: Some(tail.into()) }, format).await
        }
        IngressCommand::Acme(arguments) => set_account(&session.client()?, arguments).await,
        IngressCommand::Dns(command) => set_dns(&session.client()?, command).await,
        IngressCommand::Renew { host } => renew(&session.client()?, &host.to_ascii_lowercase()).await,
        IngressCommand::Maintenance { host, off: true, .. } => {
            apply(&session.client()?, routes::END_MAINTENANCE, &[&host.to_ascii_lowercase()], None::<&()>).await
        }
        IngressCommand::Maintenance { host, page, off: false } => {
            let request = MaintenanceRequest { page: page.as_deref().map(read).transpose()? };
            apply(&session.client()?, routes::START_MAINTENANCE, &[&host.to_ascii_lowercase()], Some(&request)).await
        }
        IngressCommand::Set { trusted_proxies, access_log } => {
            let client = session.client()?;
            let current = fetch(&client, None).await?.settings;
            let settings = IngressSettings {
                trusted_proxies: trusted_proxies.unwrap_or(current.trusted_proxies),
                access_log: access_log.unwrap_or(current.access_log),
            };
            apply(&client, routes::SET_INGRESS, &[], Some(&settings)).await
        }
        IngressCommand::Import(files) => import(&files),
        IngressCommand::Ca => {
            let none = || {
                Failure::new(ExitCode::NotFound, "the internal CA does not exist yet")
                    .with_hint("deploy a route with `tls: internal`")
            };
            fetch(&session.reader()?, None).await?.internal_ca.map(|pem| output::data(pem.trim_end())).ok_or_else(none)
        }
    }
    .map(|()| ExitCode::Done)
}

fn import(files: &FileArguments) -> Result<(), Failure> {
    let imported = Inputs::read(files)?.with(files, stack_stackfile::import_routes).map_err(|diagnostics| {
        print_diagnostics(&diagnostics);
        stack_file_failure(&diagnostics)
    })?;
    print_diagnostics(&imported.warnings);
    output::data(imported.file.trim_end());
    imported.notes.iter().for_each(|note| output::hint(note));
    imported.untranslated.iter().for_each(|item| output::warning(&format!("not translated: {item}")));
    if imported.untranslated.is_empty() {
        return Ok(());
    }
    Err(Failure::new(ExitCode::Failed, "the translation is incomplete").with_hint(
        "complete the routes that are commented out, or leave those names to the old proxy with `host: '*'`",
    ))
}

pub(super) async fn fetch(client: &Client, stack: Option<&str>) -> Result<IngressView, Failure> {
    let query = StackQuery { stack: stack.map(str::to_owned) };
    Ok(client.call(routes::INGRESS, &[], Some(&query), None::<&()>, QUICK).await?)
}

fn read(path: &Path) -> Result<String, Failure> {
    let text = std::fs::read_to_string(path);
    let text =
        text.map_err(|error| Failure::new(ExitCode::Usage, format!("cannot read {}: {error}", path.display())))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Polls until the proxies serve the current routes and `is_done`, and returns the last view.
pub(super) async fn wait(
    client: &Client,
    stack: Option<&str>,
    timeout: Duration,
    is_done: impl Fn(&IngressView) -> bool,
) -> Result<IngressView, Failure> {
    let (deadline, mut generation) = (Instant::now() + timeout, None);
    loop {
        let view = match fetch(client, stack).await {
            // An election must not fail a change that is stored already.
            Err(failure) if failure.code == ExitCode::Unreachable && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            view => view?,
        };
        // Orders for other names may keep raising the generation.
        if is_done(&view) {
            let generation = *generation.get_or_insert(view.generation);
            if view.proxies.iter().all(|proxy| proxy.status.is_settled(generation)) {
                return Ok(IngressView { generation, ..view });
            }
        }
        if Instant::now() > deadline {
            return Ok(view);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Pure. Why hosts that are up, or those that are down, do not serve the current routes.
pub(super) fn proxy_problems(view: &IngressView, down: bool) -> Vec<String> {
    let problems = view.proxies.iter().filter(|proxy| proxy.down == down).filter_map(|proxy| {
        let is_behind = !proxy.status.is_settled(view.generation);
        let problem =
            proxy.status.problem.as_deref().or(is_behind.then_some("it does not have the latest routes yet"))?;
        Some(format!("the proxy on {}: {problem}", proxy.node_name))
    });
    problems.collect()
}

pub(super) fn warn_about_proxies(view: &IngressView) {
    [false, true].into_iter().flat_map(|down| proxy_problems(view, down)).for_each(|problem| output::warning(&problem));
}

/// A node that is down is only a warning: it gets the change when it returns.
pub(super) fn require_proxies(view: &IngressView) -> Result<(), Failure> {
    let problems = proxy_problems(view, false);
    if problems.is_empty() {
        warn_about_proxies(view);
        return Ok(());
    }
    Err(Failure::new(ExitCode::NotConverged, problems.join("; "))
        .with_hint("the change is stored; `stack doctor` names the remedy"))
}

/// Makes a change, and returns once all hosts that are up serve it.
async fn apply(
    client: &Client,
    route: Route,
    names: &[&str],
    body: Option<&(impl Serialize + Sync)>,
) -> Result<(), Failure> {
    let _: Written = client.call(route, names, None::<&()>, body, QUICK).await?;
    require_proxies(&wait(client, None, APPLY_TIMEOUT, |_| true).await?)
}

pub(super) fn target(view: &RouteView) -> String {
    view.route.redirect.clone().unwrap_or_else(|| view.route.upstream(&view.service))
}

/// Pure. The column of `stack ingress ls`.
fn certificate(view: &RouteView, now: Timestamp) -> String {
    let Some(certificate) = &view.certificate else { return "-".to_owned() };
    let state = match certificate.expires_at {
        Some(end) if end > now && certificate.ordering => format!("expires in {}, ordering", output::ago(now, end)),
        Some(end) if end > now => format!("expires in {}", output::ago(now, end)),
        Some(_) => "expired".to_owned(),
        None if certificate.problem.is_some() => "missing".to_owned(),
        None => "ordering".to_owned(),
    };
    let retry = certificate
        .next_order_at
        .filter(|_| certificate.problem.is_some())
        .map(|at| format!(", retry in {}", output::ago(now, at)));
    format!("{}, {state}{}", view.route.tls.as_str(), retry.unwrap_or_default())
}

pub(super) fn closed_addresses(view: &IngressView) -> impl Iterator<Item = (&StackName, &String)> {
    let stacks = view.proxies.iter().flat_map(|proxy| &proxy.status.restored).flat_map(|restored| &restored.closed);
    stacks.flat_map(|(stack, addresses)| addresses.iter().map(move |address| (stack, address)))
}

fn list(view: &IngressView, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(view);
    }
    let now = output::now();
    output::listing(format, &view.routes, &["URL", "TARGET", "BACKENDS", "CERTIFICATE"], |route| {
        let nodes: BTreeSet<&str> = route.backends.iter().map(|backend| backend.node_name.as_str()).collect();
        let backends = match route.backends.len() {
            _ if route.maintenance => "maintenance".to_owned(),
            _ if route.route.redirect.is_some() => "-".to_owned(),
            count if route.refused => format!("{count}, refusing connections"),
            0 => "0".to_owned(),
            count if nodes.len() > 3 => format!("{count} on {} hosts", nodes.len()),
            count => format!("{count} on {}", Vec::from_iter(nodes).join(", ")),
        };
        let former = route.served_by.as_ref().map(|former| format!(" (still {former})")).unwrap_or_default();
        vec![route.url.clone(), target(route) + &former, backends, certificate(route, now)]
    })?;
    let failed = view
        .routes
        .iter()
        .filter_map(|route| Some(format!("{}: {}", route.route.host, route.certificate.as_ref()?.problem.as_ref()?)));
    let closed =
        closed_addresses(view).map(|(stack, address)| format!("{address} is closed since a restore; deploy `{stack}`"));
    failed.chain(closed).collect::<BTreeSet<_>>().iter().for_each(|problem| output::warning(problem));
    if view.proxies.iter().flat_map(|proxy| &proxy.status.restored).any(|restored| !restored.is_compared) {
        output::warning(
            "new hosts keep the restored routes closed until a previous host returns, or their stack is deployed",
        );
    }
    warn_about_proxies(view);
    Ok(())
}

async fn logs(session: &Session, query: AccessLogQuery, format: Format) -> Result<(), Failure> {
    let view: AccessLogView =
        session.reader()?.call(routes::INGRESS_LOG, &[], Some(&query), None::<&()>, QUICK).await?;
    view.missing
        .iter()
        .for_each(|(node, reason)| output::warning(&format!("the requests to {node} are missing: {reason}")));
    if let Some(host) = query.host.filter(|_| view.lines.is_empty()) {
        output::hint(&format!("no request for {host} is in the log; `stack ingress ls` lists the host names"));
    }
    output::listing(
        format,
        &view.lines,
        &["TIME", "NODE", "CLIENT", "STATUS", "DURATION", "BYTES", "REQUEST"],
        |line| {
            let request = format!("{} {}{}", line.method, line.host, line.path).escape_debug().to_string();
            let (status, duration, bytes) =
                (line.status.to_string(), format!("{}ms", line.milliseconds), line.bytes.to_string());
            vec![
                super::job::utc(line.time),
                line.node_name.clone(),
                line.client.clone(),
                status,
                duration,
                bytes,
                request,
            ]
        },
    )
}

async fn set_account(client: &Client, arguments: AcmeArguments) -> Result<(), Failure> {
    let current = fetch(client, None).await?.acme;
    let settings = arguments.settings(arguments.root.as_deref().map(read).transpose()?, current.as_ref());
    let directory = settings.directory.clone();
    let is_same_ca = current.is_some_and(|current| current.directory == directory);
    let request = AcmeRequest { settings, accept_terms: arguments.accept_terms || is_same_ca };
    let written: Written = client.call(routes::SET_ACME, &[], None::<&()>, Some(&request), ACCOUNT_TIMEOUT).await?;
    output::progress(&format!(
        "{} account at {directory}",
        match (written.changed, is_same_ca) {
            (false, _) => "verified the",
            (true, true) => "updated the",
            (true, false) => "created an",
        }
    ));
    Ok(())
}

async fn set_dns(client: &Client, command: DnsCommand) -> Result<(), Failure> {
    let settings = match command {
        DnsCommand::Off => None,
        DnsCommand::Command { program, delay } => Some((DnsProvider::Command { program }, delay.delay)),
        DnsCommand::Client { program } => Some((DnsProvider::Client { program }, Duration::ZERO)),
        DnsCommand::Rfc2136 { server, key_name, key_file, algorithm, delay } => {
            let key = base64::engine::general_purpose::STANDARD.decode(read(&key_file)?.trim()).map_err(|_| {
                Failure::new(ExitCode::Usage, format!("{} is not base64", key_file.display()))
                    .with_hint("it must contain only the key's secret, without quotes")
            })?;
            Some((DnsProvider::Rfc2136 { server, key_name, algorithm, key: Content(key) }, delay.delay))
        }
    };
    let settings = settings.map(|(provider, delay)| DnsSettings { provider, delay: delay.into() });
    let route = if settings.is_some() { routes::SET_INGRESS_DNS } else { routes::REMOVE_INGRESS_DNS };
    let _: Written = client.call(route, &[], None::<&()>, settings.as_ref(), QUICK).await?;
    Ok(())
}

async fn renew(client: &Client, host: &str) -> Result<(), Failure> {
    let _: Written = client.call(routes::RENEW_CERTIFICATE, &[host], None::<&()>, None::<&()>, QUICK).await?;
    let find = |view: &IngressView| {
        view.routes.iter().find(|route| route.route.host == host).and_then(|route| route.certificate.clone())
    };
    let view =
        wait(client, None, RENEW_TIMEOUT, |view| find(view).is_none_or(|certificate| !certificate.ordering)).await?;
    let failed =
        |reason: &str| Failure::new(ExitCode::NotConverged, format!("{host} has no new certificate: {reason}"));
    let certificate = find(&view).ok_or_else(|| failed("its route was removed"))?;
    match (certificate.problem, certificate.expires_at.filter(|_| !certificate.ordering)) {
        (Some(problem), _) => Err(failed(&problem).with_hint("`stack doctor` names the remedy and the next attempt")),
        (None, None) => Err(failed("the order is still in progress")),
        (None, Some(end)) => {
            output::progress(&format!(
                "{host} has a new certificate, which expires in {}",
                output::ago(output::now(), end)
            ));
            require_proxies(&view)
        }
    }
}
