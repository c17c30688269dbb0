//! Pure. Published ports, and the networks of a stack.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use stack_oci::Protocol;
use utoipa::ToSchema;

use super::is_false;
use crate::report::Port;

/// One port that hosts publish.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishedPort {
    /// The container port.
    pub target: u16,
    /// The host port. `None` allocates a free one from `published_within` at deploy time.
    #[serde(default)]
    pub published: Option<u16>,
    /// The inclusive range to allocate the host port from; defaults to 30000 to 32767.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_within: Option<(u16, u16)>,
    #[serde(default)]
    pub protocol: Protocol,
    /// Whether each task owns the port on its host.
    #[serde(default)]
    pub mode: PublishMode,
    /// The host address to bind. `None` binds all addresses.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub host_ip: Option<IpAddr>,
    /// Prefix connections with a PROXY protocol v2 header that carries the client address. TCP only.
    #[serde(default, skip_serializing_if = "is_false")]
    pub proxy_protocol: bool,
}

impl PublishedPort {
    #[must_use]
    pub fn host_port(&self) -> Option<Port> {
        Some(Port { number: self.published?, protocol: self.protocol })
    }

    #[must_use]
    pub const fn target_port(&self) -> Port {
        Port { number: self.target, protocol: self.protocol }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(value: &i64) -> bool {
    *value == 0
}

/// Whether each task owns a published port on its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PublishMode {
    /// All tasks of the service on a host share the port.
    #[default]
    Ingress,
    /// One task per host owns the port; the planner never places a second task there.
    Host,
}

/// A service's attachment to one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkAttachment {
    /// Additional DNS names of the service on this network.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// A static address in the network's IPv4 subnet, for a single-task service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
    /// A static address in the network's IPv6 subnet, for a single-task service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub ipv6_address: Option<Ipv6Addr>,
    /// The interface name in the container; defaults to `eth` and a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface_name: Option<String>,
    /// Interfaces are numbered in order of descending priority.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub priority: i64,
    /// The non-internal network with the highest value provides the default route.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gateway_priority: i64,
}

/// One network of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    /// The name in the cluster; defaults to `STACK_KEY`.
    #[serde(default)]
    pub name: Option<String>,
    /// Labels of the network.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Created outside this stack; the deploy is rejected if it does not exist.
    #[serde(default)]
    pub external: bool,
    /// The network has no external connectivity and publishes no ports.
    #[serde(default)]
    pub internal: bool,
    /// Standalone containers may attach to it.
    #[serde(default)]
    pub attachable: bool,
    /// Whether traffic between hosts is encrypted. `None` uses the cluster's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// The network has no IPv4 subnet. This implies an IPv6 subnet, regardless of `ipv6`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_ipv4: bool,
    /// The network has an IPv6 subnet.
    #[serde(default)]
    pub ipv6: bool,
    /// The MTU of the containers' interfaces in bytes. `None` derives it from the underlay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The subnets, at most one per address family. A missing one is allocated from the cluster's pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub subnets: Vec<IpNet>,
}
