//! All netlink calls for overlay networks. They contain no decision logic.
//!
//! Every function operates on the given network namespace, regardless of the calling thread's.

mod connections;
mod links;
mod observe;
mod orphans;
mod ports;
mod routes;
mod underlay;

use crate::kernel::settings;

pub use connections::Tracked;
pub use links::Links;
pub use observe::{observe, other_routes};
pub use orphans::drain_orphans;
pub use ports::{make_port, remove_port, set_inner_mtu};
pub use routes::add_link_routes;
pub use settings::enable_ip_forwarding;
pub use underlay::{mtu_of, own_address};
