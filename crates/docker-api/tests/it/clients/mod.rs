//! Tests the API over a real engine and a Unix socket, with raw requests and the real Docker CLI.

mod bollard_library;
mod changes;
mod cluster_registry;
mod commit;
mod compose;
mod copying;
mod docker_29;
mod docker_py;
mod events;
mod generated;
mod grpc;
mod host_settings;
mod hostile_copies;
mod image_mounts;
mod images;
mod isolation;
mod lifecycle;
mod logging;
mod lookups;
mod macvlan;
mod networks;
mod node;
pub mod served;
mod testcontainers;
mod usage;
mod users;
mod volumes;
