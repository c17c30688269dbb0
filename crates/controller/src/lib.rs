//! The cluster's controllers: Raft, the store on top of it, the steps of the leader, identities,
//! and the REST API.

pub mod control;
pub mod controller;
mod empty_chunks;
pub mod http;
pub mod identity;
pub mod log_throttle;
pub mod mesh;
pub mod metrics;
pub mod raft;
pub mod recovery;
pub mod service;
pub mod signatures;
pub mod store;
pub mod tuning;
mod workload_metrics;

pub use controller::{
    BootstrapError, Controller, ControllerConfig, FirstHost, JoinClusterError, StartError, bootstrap, join_cluster,
};
pub use identity::{Credentials, JoinTarget, NodeIdentity, Peer};
pub use service::{ImageResolver, ResolveImageError};
pub use store::Store;
pub use tuning::Tuning;
