//! Tests of the DNS server with real sockets. Hosts, containers and upstream servers are network namespaces.

mod machines;
mod names;
#[path = "../namespace/mod.rs"]
mod namespace;
mod outage;
mod upstream;
