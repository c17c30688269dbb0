//! A controller asks a host whether it reaches a TCP port of another one.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// `POST /v1/host/reach`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReachRequest {
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// At most 5,000.
    pub timeout_milliseconds: u64,
}

/// What an attempt to connect has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Reach {
    Accepted,
    /// By a reset, or by a firewall that rejects.
    Refused,
    /// No response in time, or no route.
    Silent,
}
