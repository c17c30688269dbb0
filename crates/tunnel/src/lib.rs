//! WireGuard keys, the addresses derived from them, and the protocol between `stackd` and `stack-tunnel`.
//!
//! `stack-tunnel` is user-space WireGuard for hosts whose kernel lacks it, with one process per interface. It is a
//! separate process so that traffic continues while `stackd` restarts.

pub mod key;
pub mod protocol;

pub use key::{KeyError, PREFIX, PREFIX_LENGTH, PrivateKey, PublicKey};
