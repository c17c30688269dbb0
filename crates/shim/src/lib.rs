//! Formats between the engine and `stack-shim`: launch document, protocol, log files.
//!
//! A shim is the parent of one container and survives the engine. A newer engine therefore reads what an older shim writes:
//! fields are only added, with defaults.

pub mod accounts;
pub mod copy_up;
pub mod credentials;
pub mod identity;
pub mod launch;
pub mod log_record;
pub mod mount_calls;
pub mod protocol;
pub mod root_path;
pub mod stream;
pub mod user_namespace;
