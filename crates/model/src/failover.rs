//! Pure. The pairing of a volume's host with the host of its standby copy: the lease of the writer, and the synchronous mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::NodeId;
use crate::time::{Milliseconds, Timestamp};

/// A grant lasts this long, counted on the holder's clock from the sending of its request.
pub const LEASE: Milliseconds = Milliseconds::from_seconds(5);
/// The grant for a planned restart of the holder's daemon.
pub const EXTENDED_LEASE: Milliseconds = Milliseconds::from_seconds(60);
/// The time between a round and the promotion of its copy, at the least. `max_loss` must leave room for it.
pub const FAILOVER_TIME: Milliseconds = Milliseconds::from_seconds(10);
/// With fewer, the loss of one host can take both the quorum and the standby copy, and with them every grant.
pub const MIN_CONTROLLERS: usize = 3;
/// An image consists of block groups of this size.
pub const MIN_IMAGE_BYTES: u64 = 128 << 20;
pub const MAX_IMAGE_BYTES: u64 = 15 << 40;

/// How long a grantor waits for the end of a grant. Its clock may be a tenth faster than the holder's.
#[must_use]
pub const fn with_margin(lease: Milliseconds) -> Milliseconds {
    Milliseconds(lease.0 + lease.0 / 10)
}

/// What two hosts agree on. Every change begins a new epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Terms {
    /// The host of the volume.
    pub holder: NodeId,
    pub standby: NodeId,
    /// The address of the standby host.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// The volumes that fail over together. The first one names their standby copy.
    pub group: BTreeSet<String>,
    /// The volume's containers run only while the leader or the standby host renews their lease.
    pub leased: bool,
    /// A flush completes only when the standby host has the data.
    pub mirrored: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PairingStage {
    /// The holder may not know the terms yet, so only an earlier lease counts. See [`Pairing::former`].
    Offered,
    /// The holder keeps the terms until it learns of their end, also across a reboot.
    Confirmed,
    /// The lease is no longer renewed. A promotion follows its expiry, unless the holder returns first.
    Revoked,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Pairing {
    /// The revision of the offer.
    pub epoch: u64,
    /// The time of the offer.
    pub since: Timestamp,
    pub terms: Terms,
    pub stage: PairingStage,
    /// The revision at which the holder got an [`EXTENDED_LEASE`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extension: Option<u64>,
    /// The standby hosts of the epochs since the last confirmed one. The holder has the lease of one of those epochs, or of this one.
    /// Empty for a mirror, whose replica is out of date in a new epoch, and once this epoch is confirmed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former: BTreeSet<NodeId>,
}

impl Pairing {
    /// Whether the holder's containers surely stop when no grant is valid any more.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.terms.leased && (self.stage != PairingStage::Offered || !self.former.is_empty())
    }

    /// The hosts that may have granted the holder's lease, beside the leader.
    pub fn grantors(&self) -> impl Iterator<Item = NodeId> {
        self.former.iter().copied().chain([self.terms.standby])
    }
}

/// The part of an assignment about failover.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Pairings {
    /// By volume, those in which the host is the holder or a grantor.
    pub volumes: BTreeMap<String, Pairing>,
    /// The volumes that continue on another host. Their fenced containers are killed instead of resumed.
    pub superseded: BTreeSet<String>,
    /// The cluster was restored and waits for hosts, of which any may have been promoted. The host keeps the pairings that it has.
    pub are_unknown: bool,
    /// The host's volumes with `mode: sync`, and a stack that says so. The tasks of other stacks leave them images.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub synchronous: BTreeMap<String, crate::StackName>,
}

impl Pairings {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What a host tells the leader about one pairing, twice a second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PairingStatus {
    pub epoch: u64,
    /// From the holder: it has stored the terms and enforces them.
    pub is_enforced: bool,
    /// From the holder: flushes have waited too long for the standby host.
    pub is_stalled: bool,
    /// From the holder: the standby host has no room for the image.
    pub lacks_room: bool,
    /// From the holder: the extension that no container uses any more.
    pub ended_extension: Option<u64>,
    /// From the holder: why it cannot enforce the terms.
    pub problem: Option<String>,
    /// From the standby host: it has stored the revocation, and its last grant has expired.
    pub has_expired: bool,
    /// From the standby host: the time since its last grant has surely ended.
    pub ungranted_for: Milliseconds,
}

/// An automatic promotion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Failover {
    pub time: Timestamp,
    /// The name of the former host.
    pub from: String,
    /// The name of the promoted host.
    pub to: String,
    /// Writes after this time may be lost. `None` if the copy had every fsynced write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_since: Option<Timestamp>,
}

impl fmt::Display for Failover {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let utc = |time: Timestamp| {
            let parsed = i64::try_from(time.0).ok().and_then(|time| jiff::Timestamp::from_millisecond(time).ok());
            parsed.map_or_else(|| time.0.to_string(), |time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
        };
        write!(formatter, "failed over from {} to {} at {}; ", self.from, self.to, utc(self.time))?;
        match self.lost_since {
            Some(since) => write!(formatter, "writes after {} may be lost", utc(since)),
            None => formatter.write_str("no fsynced write is lost"),
        }
    }
}
