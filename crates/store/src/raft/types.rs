//! Pure. The type parameters for openraft. Commands and results are opaque bytes here; only the
//! [`Machine`](super::machine::Machine) interprets them.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use stack_model::NodeId;

/// A controller's Raft id: 64 random bits, generated when it joins and never reused. A host with a wiped disk gets a
/// new one, because a controller that forgot its vote must not return under its old id.
pub type RaftId = u64;

/// The identity and address of a Raft group member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node id, which must match its certificate.
    pub node: NodeId,
    /// The address that its `stackd` listens on.
    pub address: SocketAddr,
}

impl Default for Member {
    /// A placeholder that openraft's conformance suite requires. Real members never use it.
    fn default() -> Self {
        Self { node: NodeId::from_bits(0), address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)) }
    }
}

/// One command as replicated: the bytes that the proposer wrote.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(pub Bytes);

/// The state machine's result for one command.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Outcome(pub Bytes);

macro_rules! opaque_bytes {
    ($name:ident) => {
        impl fmt::Debug for $name {
            /// Prints only the size, because a payload may contain a secret.
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(formatter, "{}({} bytes)", stringify!($name), self.0.len())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self, formatter)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Vec::<u8>::deserialize(deserializer).map(|bytes| Self(Bytes::from(bytes)))
            }
        }
    };
}

opaque_bytes!(Payload);
opaque_bytes!(Outcome);

openraft::declare_raft_types!(
    /// The openraft type configuration.
    pub Types:
        D = Payload,
        R = Outcome,
        NodeId = RaftId,
        Node = Member,
);

/// The position of an entry: the leader that wrote it, and its index.
pub type LogId = openraft::type_config::alias::LogIdOf<Types>;
/// This controller's vote.
pub type Vote = openraft::type_config::alias::VoteOf<Types>;
/// One entry of the log.
pub type Entry = openraft::type_config::alias::EntryOf<Types>;
/// The membership, and the entry that established it.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
/// A snapshot's metadata.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
/// A snapshot, with its file.
pub type Snapshot = openraft::type_config::alias::SnapshotOf<Types, super::snapshot::SnapshotFile>;

/// A term and an index that committed entries are known to have. The log of every rightful leader reaches both.
#[derive(Debug, Clone, Copy, Default)]
pub struct Committed {
    pub term: u64,
    pub index: u64,
}

impl Committed {
    #[must_use]
    pub fn is_reached_by(self, last: Option<LogId>) -> bool {
        let (term, index) = last.map_or((0, 0), |last| (last.leader_id.term, last.index));
        term >= self.term && index >= self.index
    }
}
