//! The resource usage of the tasks on all nodes.

use std::time::Duration;

use axum::http::Method;
use futures::future::join_all;
use stack_api::routes;
use stack_api::tasks::usage::{HostUsage, NodeUsage};
use stack_model::Readiness;
use stack_model::node::PROTOCOL_0_2;

use super::{Context, Failure, hosts};

/// A host that does not respond within this time is shown without its usage.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn all(context: &Context) -> Result<Vec<NodeUsage>, Failure> {
    let state = context.read().await?;
    // Without quorum, readiness is unknown, so query all hosts.
    let is_old = context.store.allows_stale_reads();
    let responses = state.nodes.values().map(async |node| {
        let response = if node.description.protocol < PROTOCOL_0_2 {
            Err("it runs an older release".to_owned())
        } else if !is_old && node.readiness != Readiness::Ready {
            Err("the node is down".to_owned())
        } else {
            hosts::call(context, node, (Method::GET, routes::HOST_USAGE.path), HOST_TIMEOUT)
                .await
                .map_err(|failure| failure.0.message)
        };
        let (usage, problem) = match response {
            Ok(HostUsage { mut tasks, processors, cpu_millis, memory_bytes, memory_total_bytes }) => {
                tasks.retain(|task| context.sees(Some(&task.service.stack)));
                (Some(HostUsage { processors, cpu_millis, memory_bytes, memory_total_bytes, tasks }), None)
            }
            Err(problem) => (None, Some(problem)),
        };
        NodeUsage { node: node.id, name: node.name.clone(), usage, problem }
    });
    let mut nodes = join_all(responses).await;
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(nodes)
}
