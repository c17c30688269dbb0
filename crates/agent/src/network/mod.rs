//! Overlay networks on this host: their conversion for the engine, their keys, their paths, and standalone containers on them.

pub mod encryption;
pub mod names;
pub mod overlay;
pub mod paths;
pub mod peers;
pub mod standalone;
