//! The cluster's controllers: the service layer, the REST API, and the steps of the leader.

pub mod control;
pub mod controller;
pub mod http;
pub mod metrics;
pub mod recovery;
pub mod service;
pub mod signatures;
mod workload_metrics;

pub use controller::{
    BootstrapError, Controller, ControllerConfig, FirstHost, JoinClusterError, StartError, bootstrap, join_cluster,
};
pub use service::{ImageResolver, ResolveImageError};
