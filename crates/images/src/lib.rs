//! Images from registries, archives and root file systems, and snapshots for containers.
//!
//! `selection` and `tar_reader` are pure. `store` finds, tags and removes images; `pull`, `load` and `import` create
//! them; `snapshot` manages the writable directories of containers. Blobs, layers and records are written in that
//! order, so a record never refers to incomplete data.

mod acl;
mod arrivals;
mod bundle;
mod check;
mod commit;
pub mod compression;
pub mod content;
mod erofs;
mod events;
mod holes;
mod import;
pub mod layer;
mod layer_mounts;
mod load;
mod mirror;
mod new_names;
mod originals;
pub mod owners;
pub mod pack;
mod parallel_gzip;
mod peers;
mod pins;
mod pull;
mod push;
pub mod records;
pub mod registry;
mod save;
pub mod selection;
pub mod signatures;
pub mod snapshot;
mod step_format;
mod step_layers;
pub mod steps;
mod store;
pub mod stream;
pub mod tar_reader;
pub mod tar_writer;
pub mod unpack;
mod user_namespace;

pub use bundle::{Bundle, Bundled, Statement};
pub use check::{Checked, Finding, Part};
pub use commit::{CommitChanges, CommitError, Layer};
pub use events::{ChangedImage, ImageEvent, ImageListener};
pub use import::ImportChanges;
pub use layer_mounts::LayerForm;
pub use load::LoadError;
pub use new_names::{NewName, Registrar};
pub use peers::{Outcome, Peer, PeerStream, Peers, Source, Wanted};
pub use pull::{Progress, PullProgress, Reach};
pub use push::{PushError, PushProgress, Pushed};
pub use records::{Origin, Pin, RecordError, Step, UPLOAD_PIN};
pub use registry::{Credentials, FetchError, FoundImage, PullError, RegistryConfig, RegistryConfigError};
pub use save::{SaveError, Saving};
pub use selection::SelectError;
pub use stack_oci::{ParseReferenceError, Platform, Reference};
pub use step_format::{LayerCompression, StepFormat};
pub use step_layers::StepLayer;
pub use store::{GetError, Image, ImageStore, OpenError, PruneScope, RemoveError, Removed, TagError};
pub use user_namespace::opaque_xattr;
