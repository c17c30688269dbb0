//! Pure. Image digests, names, manifests and configurations (OCI image specification 1.1, Docker's image manifest
//! version 2), and container types shared by the cluster and the engine.

pub mod container;
pub mod defaults;
pub mod digest;
pub mod document;
pub mod linux;
pub mod reference;
mod registry;
pub mod signature;
mod summary;

pub use container::{DeviceMapping, Health, Protocol, Ulimit};
pub use defaults::{Healthcheck, ImageDefaults, image_defaults};
pub use digest::{Digest, Hasher, ParseDigestError};
pub use document::Platform;
pub use reference::{ParseReferenceError, Reference};
pub use registry::{registry_name, registry_of};
pub use summary::{ManifestSummary, SummaryError};
