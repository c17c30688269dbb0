//! Content-addressed storage: complete and verified blobs, leases, and garbage collection as a pure function of the
//! references.

mod deferred;
pub mod lease;
pub mod reachability;
pub mod store;
pub mod uploads;

pub use deferred::{Deferred, Writing};
pub use lease::{Lease, Leases};
pub use reachability::{Garbage, ImageLinks, StoredContent, garbage};
pub use store::{BlobStore, BlobWriter, ContentError, StagedBlob};
pub use uploads::{Upload, UploadError, Uploads};
