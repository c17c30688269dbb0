//! Overlay networks on one host: a desired state that is applied to the kernel.
//!
//! Each host has a bridge and a VXLAN device per network. The cluster state contains all addresses and their hosts, so
//! there is no MAC learning and no flooding: the VXLAN device proxies ARP and NDP for known addresses and drops
//! everything else. VIPs are load-balanced in each client's namespace, so servers see the client's address. Published
//! ports are nftables rules on the host.
//!
//! `request` has the input; `state`, `rules` and `services` compute the desired state and `difference` the changes (all
//! pure); `kernel` applies them; [`Overlay`] ties them together.

mod containers;
mod difference;
pub mod echo;
mod errors;
mod kernel;
mod names;
mod overlay_networks;
mod port_claims;
mod relays;
mod released;
mod request;
mod rules;
mod services;
mod state;
#[cfg(test)]
mod tests;

pub use errors::{OverlayAttachError, OverlayFailure, OverlayFailures, OverlayOpenError, OverlaySetError};
pub(crate) use names::is_own as is_own_link;
pub use overlay_networks::{Overlay, OverlayContainer, Reconciled};
pub use port_claims::PortConflict;
pub use request::{
    DEFAULT_PORT, Ingress, Neighbour, OVERHEAD_IPV4, OVERHEAD_IPV6, OverlayConfig, OverlayConfigError, OverlayEndpoint,
    OverlayError, OverlayErrorReason, OverlayNetwork, Overlays, VirtualService, link_address,
};
pub use rules::PROBE_MAGIC;
