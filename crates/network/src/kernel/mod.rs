//! All netlink calls for local networks. They contain no decision logic.
//!
//! Every function opens a socket in the calling thread's network namespace, or in the given one.

mod children;
mod conntrack;
mod firewall;
mod links;
mod rules;
pub mod settings;

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

pub use children::{delete_child, has_child, has_kind, make_child, make_parent};
pub use conntrack::{delete_flows, flush_flows_to, flush_relayed_flows, flush_stale_flows, flush_unreplied_flows};
pub use firewall::{CHAIN_WARNING, Firewalls, OwnLinks, close_firewalls, open_firewalls};
pub use links::{
    LinkPlan, assign_address6, default_route_mtu, delete_link, ensure_bridge, host_routes, join_bridge, link_index,
    loopback_up, make_link, open_in, other_links, own_links, set_default_routes,
};
pub use rules::{Rules, RulesSocket};

/// A failed kernel request.
#[derive(Debug, thiserror::Error)]
#[error("the kernel refused to {what}")]
pub struct KernelError {
    /// The request, as a verb phrase that completes the message.
    pub what: String,
    pub source: Rejection,
}

/// The underlying error of a failed kernel request.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    #[error(transparent)]
    Netlink(#[from] stack_netlink::Error),
    /// From any other system call.
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Returns a closure that adds a description of the request to an error.
pub fn refused<E: Into<Rejection>>(what: impl FnOnce() -> String) -> impl FnOnce(E) -> KernelError {
    move |source| KernelError { what: what(), source: source.into() }
}

/// Runs `work` inside a network namespace. Afterwards the calling thread is in its own.
///
/// # Errors
/// Fails if the namespace cannot be entered, or if `work` fails.
pub fn inside<T: Send>(netns: &File, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    stack_netlink::within(netns.as_fd(), work)
}
