//! Runs tasks as containers of the engine.

pub(crate) mod docker_socket;
pub mod engine_host;
mod host_addresses;
pub(crate) mod mounts;
pub mod shutdown;
mod sockets;
pub mod translate;
