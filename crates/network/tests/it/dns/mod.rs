//! Tests of the DNS server with real sockets. Hosts, containers and upstream servers are network namespaces.

mod machines;
mod names;
mod outage;
mod upstream;
