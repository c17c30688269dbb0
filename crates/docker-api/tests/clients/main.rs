//! Tests the API over a real engine and a Unix socket, with raw requests and the real Docker CLI.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is how a test fails, in its helpers too")]

#[path = "../../../engine/tests/support/mod.rs"]
mod support;

#[allow(dead_code, reason = "the tests of the registry use the rest")]
#[path = "../../../registry/tests/registry/support.rs"]
mod cluster;

mod changes;
mod cluster_registry;
mod commit;
mod compose;
mod copying;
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
mod served;
mod usage;
mod users;
mod volumes;
