//! The contract between `stack`, the controllers and the hosts: routes, bodies, the error body, a typed client and the
//! OpenAPI document. Both ends are built from this crate, so they cannot disagree.

pub mod backups;
pub mod bodies;
pub mod builds;
pub mod changes;
pub mod client;
pub mod clock;
pub mod error;
pub mod examination;
pub mod old_state;
pub mod openapi;
pub mod operation;
pub mod recovery;
pub mod routes;
pub mod session;
pub mod shipping;
pub mod standby;
pub mod task_log;
pub mod tasks;
pub mod views;
pub mod volumes;

pub use client::{Client, ClientError, Endpoint, Identity};
pub use error::{ErrorBody, ErrorCode};
pub use old_state::OldState;
pub use task_log::{LOG_RECORDS, LogBlock, TaskLog};

/// The header that carries a request's id from the CLI to every hop: 8 to 64 characters of `0-9a-zA-Z-`.
pub const REQUEST_ID_HEADER: &str = "x-request-id";

/// For how many milliseconds the caller waits for the answer: what takes longer is refused before, with the reason.
pub const TIMEOUT_HEADER: &str = "x-stack-timeout";

/// In answers to operators: where the controllers listen now, divided by commas.
pub const CONTROLLERS_HEADER: &str = "x-stack-controllers";

/// What an answer is that comes as lines of JSON.
pub const JSON_LINES: &str = "application/x-ndjson";

/// The port that `stackd` listens on unless told otherwise.
pub const DEFAULT_PORT: u16 = 4600;
