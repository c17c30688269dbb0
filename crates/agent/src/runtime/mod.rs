//! Runs tasks as containers of the engine.

pub(crate) mod docker_socket;
pub mod engine_host;
pub(crate) mod mounts;
pub mod shutdown;
pub mod translate;
