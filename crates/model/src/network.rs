//! Pure. Overlay networks: one host's configuration, and the document with all members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, TaskId};
use crate::name::ServiceKey;
use crate::node::TunnelKey;
use crate::spec::{EndpointMode, PublishedPort};
use crate::task::Slot;
use crate::time::{Milliseconds, Timestamp};

/// One host's configuration for a network: enough to create it, without the other members. Part of the host's
/// assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AssignedNetwork {
    /// The revision that created the network, so a recreated network with the same name has a different id.
    pub id: u64,
    /// The VXLAN network identifier, 24 bits, unique in the cluster.
    pub vni: u32,
    /// The host's own addresses with prefix lengths, IPv4 first. They are its containers' gateways.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpNet>,
    /// All IPv4 subnets in the order of their allocation, if the network has grown to more than one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub subnets: Vec<IpNet>,
    /// The network has no external connectivity.
    pub internal: bool,
    /// Traffic between hosts is encrypted.
    pub encrypted: bool,
    /// The MTU of the containers' interfaces in bytes. `None` derives it from the underlay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
}

impl AssignedNetwork {
    /// All subnets of the network.
    pub fn all_subnets(&self) -> impl Iterator<Item = IpNet> {
        let own = self.addresses.iter().map(IpNet::trunc).filter(|subnet| !self.subnets.contains(subnet));
        self.subnets.iter().copied().chain(own)
    }

    /// An address of the network with the prefix length of its subnet.
    #[must_use]
    pub fn with_prefix_length(&self, address: IpAddr) -> Option<IpNet> {
        IpNet::new(address, self.all_subnets().find(|subnet| subnet.contains(&address))?.prefix_len()).ok()
    }
}

/// The complete, versioned membership of one network. Every host on the network has a copy, and uses only that for DNS,
/// load balancing and forwarding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkDocument {
    /// The network's full name.
    pub name: String,
    /// As in [`AssignedNetwork::id`].
    pub id: u64,
    /// As in [`AssignedNetwork::subnets`]. The document may arrive first, with members in a new subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub subnets: Vec<IpNet>,
    /// Increases with every change to this document.
    pub generation: u64,
    /// The hosts on the network.
    pub hosts: BTreeMap<NodeId, NetworkHost>,
    /// The tasks on the network.
    pub endpoints: BTreeMap<TaskId, NetworkEndpoint>,
    /// The services on the network.
    pub services: BTreeMap<ServiceKey, NetworkService>,
    /// The standalone containers on the network, by container id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub guests: BTreeMap<String, NetworkGuest>,
}

/// A standalone container on an overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkGuest {
    /// The node that runs it.
    pub node: NodeId,
    /// Its addresses on the network, IPv4 first.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// Its DNS names on the network. The first is used for reverse lookups.
    pub names: Vec<String>,
}

/// A host's request to attach one of its containers to a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Wish {
    /// The requested DNS names.
    pub names: Vec<String>,
    /// The requested IPv4 address. `None` allocates a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
    /// The requested IPv6 address. `None` derives it from the IPv4 address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address6: Option<Ipv6Addr>,
}

/// All of a host's standalone containers that are or should be on overlay networks, by network and container.
pub type AttachmentRequests = BTreeMap<String, BTreeMap<String, Wish>>;

#[deprecated = "renamed to `AttachmentRequests`"]
pub type GuestWishes = AttachmentRequests;

/// The response to one attachment request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AttachmentResponse {
    /// The allocated addresses, IPv4 first.
    #[schema(value_type = Vec<String>)]
    Addresses(Vec<IpAddr>),
    /// The request was rejected for this reason.
    Refused(String),
}

#[deprecated = "renamed to `AttachmentResponse`"]
pub type GuestAnswer = AttachmentResponse;

/// One host on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkHost {
    /// The host's underlay address.
    #[schema(value_type = String)]
    pub underlay: IpAddr,
    /// Its own addresses on the network.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// The host's underlay MTU in bytes, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The keys for sending to this host, preferred one first. Set only for encrypted networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<TunnelKey>,
    /// As in [`crate::NodeDescription`]. Set only for encrypted networks whose hosts all have [`crate::node::PROTOCOL_0_4`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// As in [`crate::NodeDescription`], under the same conditions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub private_addresses: Vec<SocketAddr>,
}

/// Whether a task receives new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EndpointState {
    /// It is not ready to serve traffic.
    NotReady,
    /// It serves traffic.
    Serving,
    /// It is about to stop: existing connections continue, but it receives no new ones.
    Draining,
}

/// One task on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkEndpoint {
    /// The service that the task belongs to.
    pub service: ServiceKey,
    pub slot: Slot,
    /// The node that runs it.
    pub node: NodeId,
    /// Its addresses on the network, IPv4 first.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// Whether it receives new connections.
    pub state: EndpointState,
    /// Additional DNS names of this task. Set only if all hosts on the network support it
    /// ([`crate::node::PROTOCOL_0_2`]).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Replaces [`NetworkService::published`] for a task of a version with other networks or target ports. Set only if all hosts on
    /// the network support it ([`crate::node::PROTOCOL_0_4`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Vec<PublishedPort>>,
}

/// One service on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkService {
    /// Its VIPs on the network, IPv4 first. They are allocated in every endpoint mode.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// What the service's name resolves to.
    pub endpoint_mode: EndpointMode,
    /// Whether a client address sticks to one task while that task is ready.
    #[serde(default, skip_serializing_if = "crate::spec::is_false")]
    pub sticky: bool,
    /// Its DNS names on the network: the key in the stack file and its aliases.
    pub names: BTreeSet<String>,
    /// The ports published through this network: by every host in `ingress` mode, and by each task's own host in `host`
    /// mode.
    #[serde(default)]
    pub published: Vec<PublishedPort>,
}

/// The state of a task that should stop but may still receive new connections from some hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Draining {
    /// From this revision on, network documents route no new connections to the task.
    pub revision: u64,
    /// When draining began, in cluster time.
    pub since: Timestamp,
}

impl Draining {
    /// How long the leader waits for a host that is not down. Such a host still sends connections to the task, so this outlasts
    /// an election, a stalled disk and a lost long poll.
    pub const ACKNOWLEDGEMENT_TIMEOUT: Milliseconds = Milliseconds::from_seconds(60);
    /// How long a host holds back its acknowledgement, once it has learnt of the change.
    pub const MAX_WAIT: Milliseconds = Milliseconds::from_seconds(10);
    #[deprecated = "renamed to `MAX_WAIT`"]
    pub const LONGEST: Milliseconds = Self::MAX_WAIT;
}

impl NetworkDocument {
    /// The service's ready endpoints, ordered by task id.
    pub fn serving<'a>(&'a self, service: &'a ServiceKey) -> impl Iterator<Item = &'a NetworkEndpoint> {
        self.endpoints
            .values()
            .filter(move |endpoint| endpoint.service == *service && endpoint.state == EndpointState::Serving)
    }
}
