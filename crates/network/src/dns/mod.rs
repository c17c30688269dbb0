//! The embedded DNS server for containers, at 127.0.0.11.
//!
//! Local networks and the cluster state publish names in a [`Directory`]. The logic is pure: `zone` resolves names,
//! `message` implements the wire format, `cache` stores upstream responses. [`NameServers`] opens sockets in each
//! container's namespace and serves them from `stackd`. `forward` and `exchange` query upstream servers.

mod cache;
mod client;
mod directory;
mod exchange;
mod forward;
mod message;
mod metrics;
mod resolv_conf;
mod server;
mod sockets;
mod zone;

pub use client::{Client, Upstream};
pub use directory::{Directory, Layer};
pub use metrics::NameMetrics;
pub use resolv_conf::{ResolverFile, ResolverOverrides, container_resolver_file};
pub use server::{NameServers, NameServersConfig};
pub use sockets::{NAME_SERVER, RedirectError, ServeError, Sockets};
pub use zone::{EndpointNames, Member, NetworkNames, ServiceNames, ServicePort};
