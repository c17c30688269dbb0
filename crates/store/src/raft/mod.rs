//! Everything that uses openraft. The rest of the crate proposes bytes and gets a result.

pub mod conversion;
pub mod log;
pub mod machine;
mod messages;
pub mod network;
pub mod renewed;
pub mod server;
pub mod snapshot;
pub mod types;
pub mod wire;

/// A running Raft node.
pub type Raft = openraft::Raft<types::Types, machine::MachineStore>;

#[cfg(test)]
mod suite;
