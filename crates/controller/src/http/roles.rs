//! Promotes and demotes nodes. The state changes first. The host learns of it by its next heartbeat, and asks for a certificate.

use axum::Json;
use axum::extract::State;
use rand::Rng as _;
use stack_api::ErrorCode;
use stack_api::changes::SetRoleRequest;
use stack_api::session::{RoleRequest, RoleResponse, Seat};
use stack_api::views::Written;
use stack_model::node::CHANGES_ROLES;
use stack_model::{NodeId, NodeRole};
use stack_planner::Command;

use super::error::known_to_all;
use super::extract::{Body, Named, RequestId};
use super::session::{is_left_behind, left_behind, only_the_leader};
use super::speaker::OwnBody;
use super::stacks::{find_node, written};
use super::{Context, Failure, cluster, nodes};
use crate::identity::Subject;

pub(super) fn seat(state: &stack_planner::State, node: NodeId) -> Seat {
    Seat { raft_id: state.controllers.get(&node).map(|controller| controller.raft_id) }
}

pub(super) async fn set(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    Body(body): Body<SetRoleRequest>,
) -> Result<Json<Written>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    let node = find_node(&state, &text)?;
    known_to_all(&state, CHANGES_ROLES, "change roles")?;
    if node.description.protocol < CHANGES_ROLES {
        let message = format!("{} has an earlier release, and cannot change its role", node.name);
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint("update `stackd` on it first"));
    }
    if is_left_behind(&state, node.id) {
        return Err(left_behind());
    }
    let raft_id = match body.role {
        NodeRole::Controller => {
            super::error::readable_by_new_controller(&state, node.description.protocol)?;
            Some(rand::rng().random_range(1..u64::MAX))
        }
        NodeRole::Worker => {
            nodes::keep_majority(&context, &state, node)?;
            None
        }
    };
    tracing::info!(node = node.name, role = body.role.as_str(), "change of a role");
    Ok(written(context.store.propose_as(&Command::SetRole { id: node.id, raft_id }, &request).await?))
}

/// Certifies a host for the role that the state gives it.
pub(super) async fn certify(
    State(context): State<Context>,
    OwnBody(body): OwnBody<RoleRequest>,
) -> Result<Json<RoleResponse>, Failure> {
    only_the_leader(&context)?;
    context.store.read_barrier().await?;
    let state = context.store.state();
    if is_left_behind(&state, body.node) {
        return Err(left_behind());
    }
    let (role, seat) = (find_node(&state, &body.node.to_string())?.role, seat(&state, body.node));
    // The host drops its log after this answer. Until Raft has let it go, the others may need its vote.
    let members = context.store.membership().members;
    if members.iter().any(|(id, member)| member.node == body.node && Some(*id) != seat.raft_id) {
        return Err(Failure::new(
            ErrorCode::Conflict,
            "the controller of this host is still a member of the Raft group",
        ));
    }
    let Json(issued) = cluster::issue(&context, &body.certificate_request, &Subject::Node { id: body.node, role })?;
    Ok(Json(RoleResponse { role, seat, certificate: issued.certificate }))
}
