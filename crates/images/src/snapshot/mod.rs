//! Writable container directories: an overlayfs upper directory on top of an image's layers. The shim mounts them in
//! the container's mount namespace.

pub mod removal;
mod size_limit;
mod store;

pub use size_limit::SizeLimitError;
pub use store::{OverlayMount, SnapshotError, Snapshots};
