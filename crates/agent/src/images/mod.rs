//! This host's images: copies for the cluster, transfers between hosts, and garbage collection.

pub mod copies;
pub mod gc;
pub mod loaded;
pub mod sharing;
