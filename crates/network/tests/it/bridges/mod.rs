//! Tests of host-local networks with real traffic. The host, its containers and an outside machine are network
//! namespaces.

mod ipv6;
mod joining;
mod lifecycle;
mod machines;
mod oracle;
mod parents;
mod traffic;
