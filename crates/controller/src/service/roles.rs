//! Promotes and demotes nodes. The state changes first; the host sees its new role in the next heartbeat response, and
//! requests a new certificate.

use rand::RngExt as _;
use stack_api::ErrorCode;
use stack_api::changes::SetRoleRequest;
use stack_api::session::{RoleRequest, RoleResponse, Seat};
use stack_api::views::Written;
use stack_identity::Subject;
use stack_model::{NodeId, NodeRole};
use stack_planner::Command;

use super::nodes::find_node;
use super::session::{is_left_behind, left_behind, only_the_leader};
use super::{Context, Failure, cluster, nodes};

pub(super) fn seat(state: &stack_planner::State, node: NodeId) -> Seat {
    Seat { raft_id: state.controllers.get(&node).map(|controller| controller.raft_id) }
}

pub async fn set(context: &Context, text: String, body: SetRoleRequest) -> Result<Written, Failure> {
    let state = context.read().await?;
    let node = find_node(&state, &text)?;
    if is_left_behind(&state, node.id) {
        return Err(left_behind());
    }
    let raft_id = match body.role {
        NodeRole::Controller => Some(rand::rng().random_range(1..u64::MAX)),
        NodeRole::Worker => {
            nodes::keep_quorum(context, &state, node)?;
            None
        }
    };
    tracing::info!(node = node.name, role = body.role.as_str(), "role change");
    context.write(Command::SetRole { id: node.id, raft_id }).await
}

/// Issues a host a certificate for its role in the state.
pub async fn certify(context: &Context, body: RoleRequest) -> Result<RoleResponse, Failure> {
    only_the_leader(context)?;
    let state = context.read().await?;
    if is_left_behind(&state, body.node) {
        return Err(left_behind());
    }
    let (role, seat) = (find_node(&state, &body.node.to_string())?.role, seat(&state, body.node));
    // The host deletes its log after this response, but the other controllers may need its vote until it has left the
    // Raft group.
    let members = context.store.membership().members;
    if members.iter().any(|(id, member)| member.node == body.node && Some(*id) != seat.raft_id) {
        return Err(Failure::new(ErrorCode::Conflict, "this host's controller is still a Raft member"));
    }
    let issued = cluster::issue(context, &body.certificate_request, &Subject::Node { id: body.node, role })?;
    Ok(RoleResponse { role, seat, certificate: issued.certificate })
}
