//! Standby copies of volumes, and the rounds that update them. A move uses the same rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::inventory::{StandbyCopy, VolumeIdentity};
use stack_model::{Milliseconds, NodeId, Timestamp};
use utoipa::{IntoParams, ToSchema};

/// The standby copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StandbyView {
    /// The name of the host with the newest complete copy. None: there is no such copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// That copy has every write before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<Timestamp>,
    /// Why it is not updated or promoted, for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// A copy was promoted, and its host has not made it the volume yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub promoting: bool,
}

/// `POST /v1/volumes/{volume}/promote`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PromoteRequest {
    /// Name or id of the node with the copy. None: the newest copy.
    #[serde(default)]
    pub node: Option<String>,
}

/// A standby copy that counts from now on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PromotedView {
    /// The volumes of the copy.
    pub volumes: Vec<String>,
    /// The name of its host.
    pub node: String,
    /// It has every write before this time.
    pub taken_at: Timestamp,
    /// The name of the former host, if that is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_node: Option<String>,
    /// When that host was declared down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_since: Option<Timestamp>,
}

/// What happens to the containers of the volumes during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RoundMode {
    /// They run. The copy is inconsistent.
    Live,
    /// They run, and are paused for the last changes.
    Paused {
        /// The round fails after a pause of this length.
        max_pause: Milliseconds,
    },
    /// None runs, and none can start.
    Stopped,
}

/// `POST /v1/host/standbys/{copy}/offer`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OfferRoundRequest {
    /// The host that may have the changes.
    pub to: NodeId,
    /// Random.
    pub round: u64,
    /// See [`RoundMode`].
    pub mode: RoundMode,
    /// By name. Other volumes of these names are not sent.
    pub expected: BTreeMap<String, VolumeIdentity>,
    /// The time until the next round. The host keeps the hashes of the blocks somewhat longer.
    pub interval: Milliseconds,
}

/// A volume as its host has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OfferedVolume {
    /// Its id and generation.
    pub identity: VolumeIdentity,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// The response to an [`OfferRoundRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoundOffer {
    /// By name.
    pub volumes: BTreeMap<String, OfferedVolume>,
    /// The last round that this host has sent to the other one, if it still has its hashes.
    pub base: Option<u64>,
}

/// `POST /v1/host/standbys/{copy}/receive`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceiveRoundRequest {
    /// The host with the volumes.
    pub from: NodeId,
    /// Its address.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// As in the offer.
    pub round: u64,
    /// The response of that host.
    pub offer: RoundOffer,
    /// A time before the offer. None: the round is [`RoundMode::Live`].
    pub taken_at: Option<Timestamp>,
    /// For the last round of a move: the copy becomes the volumes, with this generation.
    pub generation: Option<u64>,
}

/// `POST /v1/host/standbys/{copy}/changes`, answered by the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ChangesQuery {
    /// As in the offer.
    pub round: u64,
    /// The round that the copy has. Without it the body is the index of the copy.
    pub base: Option<u64>,
}

/// `POST /v1/host/standbys/{copy}/promote`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostPromoteRequest {
    /// The volumes of the copy that are promoted.
    pub volumes: BTreeSet<String>,
    /// The revision of the promotion.
    pub generation: u64,
}

/// `POST /v1/host/standbys/{copy}/release`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReleaseStandbyRequest {
    /// As the host has reported it. A copy that has changed since stays.
    pub copy: StandbyCopy,
    /// It becomes volumes with other names.
    pub keep_data: bool,
}

/// `POST /v1/host/volumes/{volume}/set-aside`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetAsideRequest {
    /// A volume with a newer generation is not meant.
    pub until: u64,
}
