//! Formats shared by the engine and `stack-shim`: launch document, protocol, log files.
//!
//! A shim is the parent of one container and outlives the engine. A newer engine must therefore read what an older shim
//! writes: only add fields, with defaults.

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
