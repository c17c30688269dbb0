//! Standby copies of volumes, and the rounds that update them. A move uses the same rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::failover::{Failover, PairingStatus};
use stack_model::inventory::{StandbyCopy, VolumeIdentity};
use stack_model::{Milliseconds, NodeId, Timestamp};
use utoipa::{IntoParams, ToSchema};

/// The standby copy of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StandbyView {
    /// The name of the host with the newest complete copy, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The newest complete copy contains every write before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<Timestamp>,
    /// A human-readable reason why the copy is not being updated or promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// A copy was promoted, but its host has not turned it into the volume yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub promoting: bool,
    /// For a volume with `mode: sync`: whether the copy has every fsynced write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync: Option<bool>,
    /// Its synchronous copy is being brought up to date, and nothing hinders that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catching_up: bool,
    /// For a volume with `failover: auto`: whether the loss of its host would now lead to a promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub armed: Option<bool>,
    /// A human-readable reason why it would not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_problem: Option<String>,
    /// The last automatic promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failover: Option<Failover>,
}

/// `POST /v1/volumes/{volume}/promote`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PromoteRequest {
    /// Name or id of the node with the copy; defaults to the newest copy.
    #[serde(default)]
    pub node: Option<String>,
}

/// A standby copy that is now authoritative.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PromotedView {
    /// The volumes of the copy.
    pub volumes: Vec<String>,
    /// The name of its host.
    pub node: String,
    /// The copy contains every write before this time.
    pub taken_at: Timestamp,
    /// The name of the previous host, if it is still a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_node: Option<String>,
    /// When that host was declared down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_since: Option<Timestamp>,
    /// The copy has every fsynced write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_sync: bool,
}

/// What happens to the containers of the volumes during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RoundMode {
    /// The containers keep running, so the copy is inconsistent.
    Live,
    /// The containers are paused only while the final changes are copied.
    Paused {
        /// The round fails if the pause exceeds this.
        max_pause: Milliseconds,
    },
    /// The containers are stopped and cannot start.
    Stopped,
}

/// `POST /v1/host/standbys/{copy}/offer`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OfferRoundRequest {
    /// The host that may fetch the changes.
    pub to: NodeId,
    /// A random round id.
    pub round: u64,
    /// See [`RoundMode`].
    pub mode: RoundMode,
    /// The expected volume identities, by name. A different volume with the same name is not sent.
    pub expected: BTreeMap<String, VolumeIdentity>,
    /// The time until the next round. The host keeps the block hashes slightly longer.
    pub interval: Milliseconds,
}

/// A volume on the source host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OfferedVolume {
    /// Its id and generation.
    pub identity: VolumeIdentity,
    pub labels: BTreeMap<String, String>,
    /// The generation at which the volume sent its first standby round or was first mirrored, and the number of rounds since. A copy that has received more
    /// is newer than its source, whose disk was rolled back. Earlier releases do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<u64>>)]
    pub sent_rounds: Option<(u64, u64)>,
}

impl OfferedVolume {
    /// Whether a copy with this volume may take the place of one with `copied`. That must not have other data, or newer data.
    #[must_use]
    pub fn supersedes(&self, copied: &Self) -> bool {
        self.continues(copied)
            && self.identity.generation >= copied.identity.generation
            && (self.sent_rounds.is_none() || self.sent_rounds >= copied.sent_rounds)
    }

    /// The same between a round and a replica. During a conversion either may be offered last, so only a promotion counts as newer.
    #[must_use]
    pub fn continues(&self, copied: &Self) -> bool {
        let first = |volume: &Self| volume.sent_rounds.map(|(generation, _)| generation);
        self.identity.id == copied.identity.id && (self.sent_rounds.is_none() || first(self) >= first(copied))
    }

    /// The value of `sent_rounds` after the offered round, if that is a standby round.
    #[must_use]
    pub fn next_round(&self) -> Option<(u64, u64)> {
        self.sent_rounds.map(|(generation, rounds)| (generation, rounds.saturating_add(1)))
    }
}

/// The response to an [`OfferRoundRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoundOffer {
    /// The offered volumes, by name.
    pub volumes: BTreeMap<String, OfferedVolume>,
    /// The last round that this host sent to the receiver, if the host still has that round's block hashes.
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
    /// The round id from the offer.
    pub round: u64,
    /// The source host's response to the offer request.
    pub offer: RoundOffer,
    /// A timestamp taken before the offer. `None` for a [`RoundMode::Live`] round.
    pub taken_at: Option<Timestamp>,
    /// Set for the last round of a move, after which the copy is converted into regular volumes with this generation.
    pub generation: Option<u64>,
}

/// `POST /v1/host/standbys/{copy}/changes`, which returns the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ChangesQuery {
    /// The round id from the offer.
    pub round: u64,
    /// The last round applied to the copy. If absent, the request body is the copy's index.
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
    /// The copy as the host last reported it. A copy that has changed since is not released.
    pub copy: StandbyCopy,
    /// Keep the copy's data as renamed volumes.
    pub keep_data: bool,
}

/// `POST /v1/host/volumes/{volume}/set-aside`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetAsideRequest {
    /// A volume with a newer generation is left alone.
    pub until: u64,
}

/// `POST /v1/node/pairings` to the leader, and `POST /v1/host/leases` to a standby host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenewRequest {
    pub node: NodeId,
    /// By volume.
    pub pairings: BTreeMap<String, PairingStatus>,
    /// Asks the leader for leases that outlast a restart of the daemon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub extend: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewResponse {
    /// The volumes whose leases are renewed, in the epochs of the request.
    pub granted: BTreeSet<String>,
}

/// `POST /v1/host/volumes/{volume}/flush`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FlushRequest {
    /// The epoch of the replica that must have all data afterwards.
    pub epoch: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(id: &str, generation: u64, sent_rounds: (u64, u64)) -> OfferedVolume {
        let identity = VolumeIdentity { id: Some(id.to_owned()), generation };
        OfferedVolume { identity, labels: BTreeMap::new(), sent_rounds: Some(sent_rounds) }
    }

    #[test]
    fn a_copy_is_overwritten_only_by_the_same_or_later_data() {
        let copied = volume("a", 20, (20, 3));
        assert!(copied.supersedes(&copied) && volume("a", 30, (20, 4)).supersedes(&copied));
        assert!(!volume("b", 30, (30, 9)).supersedes(&copied), "another volume");
        assert!(!volume("a", 20, (20, 2)).supersedes(&copied), "a disk that was rolled back");
        let former_holder = volume("a", 40, (10, 9));
        assert!(!former_holder.supersedes(&copied) && !former_holder.continues(&copied), "it has missed a promotion");
    }
}
