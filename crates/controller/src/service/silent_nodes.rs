//! Confirms the hosts of a stack. The state shows the tasks of a host that has just died as ready.

use std::collections::BTreeSet;

use stack_api::ErrorCode;
use stack_identity::mesh::with_request_id;
use stack_model::node::PROTOCOL_0_4;
use stack_model::{NodeId, StackName};

use super::{Context, Failure, hosts};
use crate::control::probes::{MAX_CONFIRMATION, SILENT_NODES};

/// The names of the nodes that are up and have running tasks of the stack, but do not respond.
pub async fn of_stack(context: &Context, name: StackName) -> Result<Vec<String>, Failure> {
    let state = context.read().await?;
    let tasks = state.services_of(&name).flat_map(|(key, _)| state.tasks_of(key));
    let running = tasks.filter(|task| task.is_active() && task.status.ready && state.is_up(task.node));
    let nodes: BTreeSet<NodeId> = running.map(|task| task.node).collect();
    let leader = context.store.leader().and_then(|leader| Some((state.nodes.get(&leader.node)?, leader.address)));
    let silent: BTreeSet<NodeId> = match leader {
        None => return Err(Failure::new(ErrorCode::Unavailable, "the cluster currently has no leader")),
        Some((leader, _)) if leader.id == context.store.node() => context.control.silent_among(nodes).await,
        Some((leader, _)) if leader.description.protocol < PROTOCOL_0_4 => BTreeSet::new(),
        Some((leader, address)) => {
            let mut headers = with_request_id(&context.request_id);
            headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
            let (mesh, body) = (context.store.mesh(), hosts::to_json(&nodes)?.into());
            let response = mesh.post((leader.id, address), SILENT_NODES, headers, body, 2 * MAX_CONFIRMATION).await;
            let parsed = response.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
            parsed.unwrap_or_else(|| [leader.id].into())
        }
    };
    Ok(silent.iter().filter_map(|node| Some(state.nodes.get(node)?.name.clone())).collect())
}
