//! Host-local networks, overlay networks, DNS and encryption.
//!
//! [`Networks`] stores each container's allocations and reconciles the kernel with them. `request` has the types;
//! `addressing`, `ports` and `ruleset` hold the pure logic; `kernel` applies it; `records` and `reservation` manage
//! files and ports; `loopback` has the relays. The networks `none` and `host` do not use this crate.

mod access;
mod addressing;
mod connect;
mod create;
pub mod dns;
mod driver;
pub mod encryption;
mod errors;
mod events;
mod firewall_repair;
mod forwarding;
mod ipam;
pub(crate) mod kernel;
mod loopback;
mod names;
mod networks;
pub mod overlay;
mod parents;
mod ports;
mod presence;
mod records;
mod request;
mod reservation;
mod ruleset;
mod socket_tables;
pub(crate) mod streams;
mod templates;
pub(crate) mod udp_flows;

pub use access::{GrantError, OverlayAccess, OverlayGrant};
pub use driver::{Driver, IpvlanMode, IpvlanReach, MacvlanMode};
pub use errors::{AttachError, Failure, Failures, NetworkError, OpenError};
pub use events::{ChangedNetwork, NetworkChange, NetworkListener};
pub use forwarding::SettingError;
pub(crate) use kernel::inside as in_namespace;
pub use kernel::{CHAIN_WARNING, Firewalls, KernelError, Rejection};
pub use names::DEFAULT_NETWORK;
pub use networks::{Adopted, Networks};
pub use ports::{HostPort, PortError};
pub use presence::{OwnLink, present_links, remove_from_kernel};
pub use records::RecordError;
pub use request::{
    Attachment, ContainerRecord, Endpoint, FurtherSubnet, GatewayMode, Ipv4Part, Ipv6Part, MacAddress, MacAddressError,
    NetworkConfig, NetworkConfigError, NetworkEndpoint, NetworkRecord, NetworkRequest, NetworkSettings, NetworkStatus,
    NetworkTemplate, Pool, PortBinding,
};
pub use reservation::ReservationError;
pub use socket_tables::listening_sockets;
pub use stack_oci::Protocol;
