//! Pure. Published ports, and the networks of a stack.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use stack_oci::Protocol;
use utoipa::ToSchema;

use super::is_false;

/// One port that hosts publish.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishedPort {
    /// In the container.
    pub target: u16,
    /// On the host; `None`: a free one of `published_within`, drawn when the stack is deployed.
    #[serde(default)]
    pub published: Option<u16>,
    /// The first and the last port of the hosts of which one was asked for; `None`: 30000 to 32767.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_within: Option<(u16, u16)>,
    /// The protocol.
    #[serde(default)]
    pub protocol: Protocol,
    /// Whether each task owns the port on its host.
    #[serde(default)]
    pub mode: PublishMode,
    /// Only on this address of the host; `None`: on all.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub host_ip: Option<IpAddr>,
    /// Connections begin with a header of the PROXY protocol, version 2, which says who asks. TCP only.
    #[serde(default, skip_serializing_if = "is_false")]
    pub proxy_protocol: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(value: &i64) -> bool {
    *value == 0
}

/// Whether each task owns a published port on its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PublishMode {
    /// All tasks of the service on a host share it.
    #[default]
    Ingress,
    /// One task per host has it; the planner places no second one there.
    Host,
}

/// How a service is on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkAttachment {
    /// Further names of the service there.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// The address of its only task there, in the network's IPv4 subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
    /// The address of its only task there, in the network's IPv6 subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub ipv6_address: Option<Ipv6Addr>,
    /// The name of the interface in the container; `None`: `eth` and a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface_name: Option<String>,
    /// Networks with more come first: interfaces are numbered in that order.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub priority: i64,
    /// Of the networks that lead outside, that with most has the default route.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gateway_priority: i64,
}

/// One network of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    /// The name in the cluster; `STACK_KEY` unless said otherwise.
    #[serde(default)]
    pub name: Option<String>,
    /// Labels of the network.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// It exists without this stack; a deploy is refused where it does not.
    #[serde(default)]
    pub external: bool,
    /// No way out of it, and nothing on it is published.
    #[serde(default)]
    pub internal: bool,
    /// Containers that are no tasks may be on it too.
    #[serde(default)]
    pub attachable: bool,
    /// Whether what leaves a host is encrypted; `None`: as the cluster does it where nothing is said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// It has no IPv4 subnet; then it has an IPv6 one, whatever is said of that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_ipv4: bool,
    /// It has an IPv6 subnet.
    #[serde(default)]
    pub ipv6: bool,
    /// Of the containers' interfaces, in bytes; `None`: what fits between the hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// At most one of each family; a family without one takes it from the cluster's pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub subnets: Vec<IpNet>,
}
