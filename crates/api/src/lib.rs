//! The contract between `stack`, the controllers and the hosts: routes, bodies, the error body, a typed client and the
//! OpenAPI document. Both ends are built from this crate, so they cannot disagree.

pub mod access;
pub mod alerts;
pub mod backups;
pub mod bodies;
pub mod builds;
pub mod changes;
pub mod client;
pub mod clock;
pub mod error;
pub mod examination;
pub mod ingress;
pub mod jobs;
pub mod stale_read;
#[deprecated = "renamed to `stale_read`"]
pub mod old_state {
    pub use crate::stale_read::*;
}
pub mod openapi;
pub mod operation;
pub mod pinned;
pub mod reach;
pub mod rebalance;
pub mod recovery;
pub mod releases;
pub mod routes;
pub mod session;
pub mod shipping;
pub mod standby;
pub mod task_log;
pub mod tasks;
pub mod token;
pub mod upgrades;
pub mod usage_history;
pub mod views;
pub mod volumes;

pub use client::{Client, ClientError, Endpoint, Identity};
pub use error::{ErrorBody, ErrorCode};
pub use stale_read::StaleRead;
pub use task_log::{LOG_RECORDS, LogBlock, TaskLog};

/// The header that carries a request's id from the CLI to every hop: 8 to 64 characters of `0-9a-zA-Z-`.
pub const REQUEST_ID_HEADER: &str = "x-request-id";

/// The header with the caller's timeout in milliseconds. If a request would take longer, the server fails it early with
/// a reason.
pub const TIMEOUT_HEADER: &str = "x-stack-timeout";

/// In responses to operators: the current controller addresses, comma-separated.
pub const CONTROLLERS_HEADER: &str = "x-stack-controllers";

/// In responses to operators whose certificate is past half of its lifetime, or is from an earlier CA.
pub const RENEW_HEADER: &str = "x-stack-renew";
/// The content type of JSON lines.
pub const JSON_LINES: &str = "application/x-ndjson";

/// The default port of `stackd`.
pub const DEFAULT_PORT: u16 = 4600;
