//! Queries the proxies of all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::ingress::{ProxyRequest, ProxyStatus, ProxyView};
use stack_api::routes::{self, Route};
use stack_model::ingress::RestoredRoutes;
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Milliseconds, Node, Readiness, Timestamp};
use stack_planner::alerts::AlertChange;
use stack_planner::ingress::IngressChange;
use stack_planner::{Command, State};
use stack_store::{ProposeError, Store};

use super::Control;
use super::driver::{Next, Pass, Step};

/// The start of the problem of a host that was not reached.
pub(crate) const UNREACHABLE: &str = "the state of its proxy is unknown";
const TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Without a health check, a task is ready before it listens.
const STARTUP_GRACE: Milliseconds = Milliseconds::from_seconds(3);
/// Working routes are probed, too: a client may give up before it gets a 502.
const PASSES_PER_ROUND: u8 = 6;
const MAX_SINGLE_PROBES: usize = 2;

pub(crate) async fn ask<R: DeserializeOwned>(
    store: &Store,
    node: &Node,
    route: Route,
    request: &(impl Serialize + Sync),
) -> Result<R, String> {
    let mesh = store.mesh();
    if node.description.protocol < PROTOCOL_0_3 {
        return Err("it runs an older release, which has no ingress".to_owned());
    }
    let body = serde_json::to_vec(request).map_err(|error| error.to_string())?;
    let json = (http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    let response = mesh.post((node.id, node.address), route.path, [json].into_iter().collect(), body.into(), TIMEOUT);
    let bytes = response.await.map_err(|error| stack_api::error::full_text(&error))?;
    serde_json::from_slice(&bytes).map_err(|error| error.to_string())
}

/// The responses of the nodes that are up, sorted by their names.
pub(crate) async fn ask_all<R: DeserializeOwned>(
    store: &Store,
    state: &State,
    route: Route,
    request: &(impl Serialize + Sync),
) -> Vec<(String, Result<R, String>)> {
    let nodes = state.nodes.values().filter(|node| node.readiness == Readiness::Ready);
    let responses = join_all(nodes.map(|node| async { (node.name.clone(), ask(store, node, route, request).await) }));
    let mut responses = responses.await;
    responses.sort_by(|(one, _), (other, _)| one.cmp(other));
    responses
}

/// Also probes the backends of one stack, or of all.
pub(crate) async fn statuses(store: &Store, state: &State, stack: Option<&str>) -> Vec<ProxyView> {
    let request = ProxyRequest {
        preflight: false,
        probe: Some(stack.map(|stack| format!("{stack}/")).unwrap_or_default()),
        connect: None,
    };
    let failed = |reason: String| ProxyStatus { problem: Some(reason), ..ProxyStatus::default() };
    let responses = ask_all(store, state, routes::HOST_INGRESS, &request).await.into_iter();
    let up = responses.map(|(node_name, response)| ProxyView {
        node_name,
        down: false,
        status: response.unwrap_or_else(|reason| failed(format!("{UNREACHABLE}: {reason}"))),
    });
    let down = state.nodes.values().filter(|node| node.readiness == Readiness::Down).map(|node| {
        let status = failed(
            "the node is down; if the proxy still runs, it serves its previous routes and access rules".to_owned(),
        );
        ProxyView { node_name: node.name.clone(), down: true, status }
    });
    up.chain(down).collect()
}

/// Pure. A host without a status may be the one that knows later rules.
fn merge_closed_routes(known: &RestoredRoutes, statuses: &[Option<ProxyStatus>], is_awaited: bool) -> RestoredRoutes {
    let mut found = known.clone();
    statuses.iter().flatten().flat_map(|status| &status.restored).for_each(|of_host| found.merge(of_host));
    let is_settled =
        |status: &Option<ProxyStatus>| status.as_ref().is_some_and(|status| status.is_settled(known.since));
    found.is_compared |= !is_awaited && statuses.iter().all(is_settled);
    found
}

/// After a restore, what one host has closed is closed on all, and reported.
async fn collect_closed_routes(store: &Store, state: &State) -> Result<(), ProposeError> {
    let Some(known) = state.ingress.restored.as_deref().filter(|_| state.controllers_support(PROTOCOL_0_4)) else {
        return Ok(());
    };
    let responses = ask_all::<ProxyStatus>(store, state, routes::HOST_INGRESS, &ProxyRequest::default()).await;
    let is_awaited = state.nodes.values().any(|node| state.is_pending(node.id) && node.readiness == Readiness::Ready);
    let statuses: Vec<_> = responses.into_iter().map(|(_, status)| status.ok()).collect();
    let found = merge_closed_routes(known, &statuses, is_awaited);
    if found != *known {
        store.propose(&Command::ChangeIngress { change: IngressChange::Close(found) }).await?;
    }
    Ok(())
}

/// Probes the backends of routes: soon after a task has become ready or a request has failed, and otherwise once in a round.
#[derive(Default)]
pub(super) struct RouteProbes {
    /// For each upstream that accepts connections, since when its newest task was ready at that probe.
    working: BTreeMap<String, Timestamp>,
    passes: u8,
}

impl Step for RouteProbes {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let (store, known) =
            (&control.inner.store, BTreeSet::from_iter(state.alerts.refusing_upstreams.keys().cloned()));
        self.passes = (self.passes + 1) % PASSES_PER_ROUND;
        if self.passes == 0 {
            self.working.clear();
        }
        let failing: BTreeSet<String> = control
            .inner
            .resources
            .lock()
            .values_mut()
            .flat_map(|report| std::mem::take(&mut report.failing_services))
            .collect();
        let (mut suspects, mut refusing, mut working) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        for (key, routed, route) in state.ingress.routes() {
            let (key, upstream) = stack_impact::backends::backend(routed, key, route);
            // Only a successful probe ends a problem, not the lack of a backend.
            refusing.extend(known.get(&upstream).cloned());
            let times = state.tasks_of(key).filter(|task| task.is_active()).filter_map(|task| task.ready_since);
            let is_due = |since: &Timestamp| known.contains(&upstream) || store.time().since(*since) >= STARTUP_GRACE;
            let Some(newest) = times.filter(is_due).max() else { continue };
            let is_verified = self.working.get(&upstream) == Some(&newest)
                && !known.contains(&upstream)
                && !failing.contains(&key.to_string());
            if is_verified { &mut working } else { &mut suspects }.insert(upstream, newest);
        }
        // Each request goes to all hosts.
        let prefixes =
            if suspects.len() > MAX_SINGLE_PROBES { vec![String::new()] } else { suspects.keys().cloned().collect() };
        let mut accepts = BTreeMap::<String, bool>::new();
        for prefix in prefixes {
            let request = ProxyRequest { preflight: false, probe: Some(prefix), connect: None };
            let responses = ask_all::<ProxyStatus>(store, &state, routes::HOST_INGRESS, &request).await;
            for (upstream, result) in
                responses.into_iter().flat_map(|(_, status)| status).flat_map(|status| status.accepts)
            {
                *accepts.entry(upstream).or_default() |= result;
            }
        }
        for (upstream, newest) in suspects {
            match accepts.get(&upstream) {
                Some(true) => {
                    refusing.remove(&upstream);
                    working.insert(upstream, newest);
                }
                Some(false) => _ = refusing.insert(upstream),
                None => {}
            }
        }
        self.working = working;
        collect_closed_routes(store, &state).await?;
        if refusing != known && state.controllers_support(PROTOCOL_0_4) {
            store.propose(&Command::ChangeAlerts { change: AlertChange::RefusingUpstreams(refusing) }).await?;
        }
        Ok(Next::after(PROBE_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_routes_stay_closed_while_a_host_does_not_respond() {
        let (known, settled) =
            (RestoredRoutes::default(), ProxyStatus { generation: Some(1), ..ProxyStatus::default() });
        assert!(!merge_closed_routes(&known, &[Some(settled.clone()), None], false).is_compared);
        assert!(merge_closed_routes(&known, &[Some(settled)], false).is_compared);
    }
}
