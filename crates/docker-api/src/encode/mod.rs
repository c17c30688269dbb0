//! Pure. Converts the engine's values to documents of the Docker API.

mod address_usage;
pub mod build;
pub mod commit;
pub mod container;
pub mod disk_usage;
pub mod event;
pub mod fill;
pub mod framing;
pub mod image;
pub mod network;
pub mod path_stat;
pub mod progress;
#[cfg(test)]
pub mod samples;
pub mod statistics;
pub mod system;
pub mod text;

pub use address_usage::address_usage;
