//! Bodies of the routes for rebalancing.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::{ServiceKey, Slot, TaskId};
use utoipa::ToSchema;

/// `POST /v1/rebalance`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebalanceRequest {
    /// The services whose tasks may move. `None` means all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<BTreeSet<ServiceKey>>,
    /// Only return the moves.
    #[serde(default)]
    pub dry_run: bool,
}

/// The moves of a rebalance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RebalanceView {
    pub moves: Vec<TaskMoveView>,
    /// The replicated services whose tasks cannot move.
    pub skipped: Vec<SkippedServiceView>,
}

/// The move of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskMoveView {
    pub service: ServiceKey,
    pub slot: Slot,
    /// The task that is replaced.
    pub task: TaskId,
    /// The name of its node.
    pub from: String,
    /// The name of the node of its successor.
    pub to: String,
}

/// A service that a rebalance leaves as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SkippedServiceView {
    pub service: ServiceKey,
    pub reason: String,
}
