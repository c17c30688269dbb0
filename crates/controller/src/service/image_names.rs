//! The state from which the names of images are resolved.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stack_api::ErrorCode;
use stack_identity::mesh::with_request_id;
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Milliseconds, NodeId};
use stack_planner::State;

use super::{Context, Deadline, Failure, hosts};
use crate::control::image_names::{IMAGE_NAMES, MAX_WAIT};

/// What the leader has beyond its own wait.
const ROUND_TRIP: Duration = Duration::from_secs(2);

pub(super) struct ImageNames {
    pub(super) state: Arc<State>,
    /// Names a node that has not registered its names in time.
    pub(super) warning: Option<String>,
}

/// The nodes that are late, or `None` if no leader has answered.
async fn ask_leader(context: &Context, deadline: Deadline) -> Option<BTreeSet<NodeId>> {
    let (store, timeout) = (&context.store, deadline.first_step(MAX_WAIT));
    if !store.state().controllers_support(PROTOCOL_0_4) {
        return Some(BTreeSet::new());
    }
    let leader = store.leader()?;
    if leader.node == store.node() {
        return context.control.await_image_names(timeout).await;
    }
    let mut headers = with_request_id(&context.request_id);
    headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    let (target, body) = ((leader.node, leader.address), hosts::to_json(&Milliseconds::from(timeout)).ok()?.into());
    let response = store.mesh().post(target, IMAGE_NAMES, headers, body, timeout + ROUND_TRIP).await;
    serde_json::from_slice(&response.ok()?).ok()?
}

/// Reads the state once the hosts have registered the names that they gave without a leader.
pub(super) async fn read(context: &Context, deadline: Deadline) -> Result<ImageNames, Failure> {
    let mut late = ask_leader(context, deadline).await;
    if late.is_none() {
        // A read waits for the end of an election.
        context.read().await?;
        late = ask_leader(context, deadline).await;
    }
    let late = late.ok_or_else(|| Failure::new(ErrorCode::Unavailable, "the leader does not respond"))?;
    let state = context.read().await?;
    let warning = late.iter().find_map(|node| state.nodes.get(node)).map(|node| {
        format!(
            "node `{}` has not registered the names of its images yet: if this image was loaded or tagged there, deploy again",
            node.name
        )
    });
    Ok(ImageNames { state, warning })
}
