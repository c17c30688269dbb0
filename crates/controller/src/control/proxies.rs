//! Queries the proxies of all hosts.

use std::time::Duration;

use futures::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::ingress::{ProxyRequest, ProxyStatus, ProxyView};
use stack_api::routes::{self, Route};
use stack_model::Readiness;
use stack_model::node::PROTOCOL_0_3;
use stack_planner::State;

use crate::store::Store;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The responses of the nodes that are up, sorted by their names.
pub(crate) async fn ask_all<R: DeserializeOwned>(
    store: &Store,
    state: &State,
    route: Route,
    request: &(impl Serialize + Sync),
) -> Vec<(String, Result<R, String>)> {
    let mesh = store.mesh();
    let nodes = state.nodes.values().filter(|node| node.readiness == Readiness::Ready);
    let responses = join_all(nodes.map(|node| async {
        let ask = async {
            if node.description.protocol < PROTOCOL_0_3 {
                return Err("it runs an older release, which has no ingress".to_owned());
            }
            let body = serde_json::to_vec(request).map_err(|error| error.to_string())?;
            let json = (http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
            let response =
                mesh.post((node.id, node.address), route.path, [json].into_iter().collect(), body.into(), TIMEOUT);
            let bytes = response.await.map_err(|error| stack_api::error::full_text(&error))?;
            serde_json::from_slice(&bytes).map_err(|error| error.to_string())
        };
        (node.name.clone(), ask.await)
    }));
    let mut responses = responses.await;
    responses.sort_by(|(one, _), (other, _)| one.cmp(other));
    responses
}

/// Also probes the backends of one stack, or of all.
pub(crate) async fn statuses(store: &Store, state: &State, stack: Option<&str>) -> Vec<ProxyView> {
    let request =
        ProxyRequest { preflight: false, probe: Some(stack.map(|stack| format!("{stack}/")).unwrap_or_default()) };
    let failed = |reason: String| ProxyStatus { problem: Some(reason), ..ProxyStatus::default() };
    let responses = ask_all(store, state, routes::HOST_INGRESS, &request).await.into_iter();
    let up = responses.map(|(node_name, response)| ProxyView {
        node_name,
        down: false,
        status: response.unwrap_or_else(failed),
    });
    let down = state.nodes.values().filter(|node| node.readiness == Readiness::Down).map(|node| {
        let status = failed(
            "the node is down; if the proxy still runs, it serves its previous routes and access rules".to_owned(),
        );
        ProxyView { node_name: node.name.clone(), down: true, status }
    });
    up.chain(down).collect()
}
