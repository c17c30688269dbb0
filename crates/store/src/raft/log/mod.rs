//! The Raft log: one journal in numbered segment files. One thread writes, and makes many appends durable with one `fdatasync`.
//!
//! [`record`] defines the format, [`disk`] the operations, [`index`] the content, [`journal`] reads and writes, [`store`]
//! implements openraft's interface.

pub mod disk;
pub mod index;
pub mod journal;
pub mod record;
pub mod store;

pub use disk::{Disk, HostDisk};
pub use journal::OpenLogError;
pub use store::LogStore;
