//! `stack doctor --bundle`: what a bug report needs. It has no specifications, no contents of files and no logs of tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use http::Method;
use serde::Serialize;
use serde_json::Value;
use stack_api::bodies::{StackQuery, TaskQuery};
use stack_api::examination::BundleView;
use stack_api::volumes::VolumesQuery;
use stack_api::{ErrorCode, routes};
use stack_impact::redaction::Redactor;
use stack_model::Node;
use stack_model::node::PROTOCOL_0_4;

use super::{
    Context, Failure, alerts, cluster, doctor, hosts, jobs, networks, nodes, releases, stacks, tasks, usage_history,
    volumes,
};

const HOST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_HOSTS: usize = 64;

type Part = (String, Result<Value, String>);

fn part(name: &str, view: Result<impl Serialize, Failure>) -> Part {
    let view = view.map_err(|failure| failure.0.message);
    (name.to_owned(), view.and_then(|view| serde_json::to_value(view).map_err(|error| error.to_string())))
}

/// Also asks a host that is down, because its log may say why.
async fn log_of(context: &Context, node: Node) -> Part {
    let name = format!("log/{}", node.name);
    if node.description.protocol < PROTOCOL_0_4 {
        return (name, Err("it runs an older release".to_owned()));
    }
    let lines = hosts::call::<Vec<String>>(context, &node, (Method::GET, routes::HOST_LOG.path), HOST_TIMEOUT).await;
    part(&name, lines.map(|lines| lines.into_iter().map(without_arguments).collect::<Vec<_>>()))
}

/// The log has the commands of `stack exec` and `stack run`, as text or JSON. No state tells which arguments are passwords.
fn without_arguments(line: String) -> String {
    let start = [r#" command="["#, r#""command":"["#].into_iter().find_map(|field| line.find(field));
    start.and_then(|start| line.get(..start)).map(|kept| format!("{kept} [redacted]")).unwrap_or(line)
}

/// A part that fails is named, and costs no other: a bundle is most needed when much is broken.
pub async fn collect(context: &Context) -> Result<BundleView, Failure> {
    let state = context.read().await?;
    let members: Vec<Node> = state.nodes.values().cloned().collect();
    let logs = futures::stream::iter(members).map(|node| log_of(context, node)).buffer_unordered(MAX_CONCURRENT_HOSTS);
    let (mut parts, examined, loads): (Vec<Part>, _, _) =
        tokio::join!(logs.collect(), doctor::examine(context), usage_history::loads(context));
    let history: BTreeMap<_, _> =
        state.stacks.iter().map(|(name, stack)| (name, releases::views(&state, stack))).collect();
    parts.extend([part("doctor", examined), part("loads", loads), part("releases", Ok(history))]);
    parts.push(part("cluster", cluster::show(context).await));
    parts.push(part("status", alerts::status(context).await));
    parts.push(part("nodes", nodes::list(context).await));
    parts.push(part("services", stacks::services(context, StackQuery::default()).await));
    parts.push(part("tasks", tasks::list(context, TaskQuery::default()).await));
    parts.push(part("jobs", jobs::list(context, StackQuery::default()).await));
    parts.push(part("networks", networks::list(context).await));
    parts.push(part("volumes", volumes::list(context, VolumesQuery::default()).await));
    // The views may be newer than the first state.
    let latest = context.store.state();
    let redacted = stack_spawn::spawn_blocking(move || {
        let (redactor, mut bundle) = (Redactor::of(&latest), BundleView::default());
        for (name, view) in parts {
            match view {
                Ok(mut view) => {
                    redactor.redact(&mut view);
                    bundle.parts.insert(name, view);
                }
                Err(reason) => drop(bundle.missing.insert(name, reason)),
            }
        }
        bundle
    });
    redacted.await.map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))
}
