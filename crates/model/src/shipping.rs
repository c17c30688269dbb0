//! Pure. Relative mounts (`./data:/data`), and the files that a client ships for them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_oci::Digest;
use utoipa::ToSchema;

/// The repository with the images of shipped files. It has no tags, and the registry does not serve it.
pub const REPOSITORY: &str = "stack.internal/files";
/// A single-file mount is stored as a directory with one file of this name.
pub const SINGLE_FILE: &str = ".stack-file";
/// The maximum number of entries in one mount.
pub const MAX_ENTRIES: usize = 100_000;
/// The maximum size in bytes of a request with a listing.
pub const MAX_LISTING_BYTES: usize = 64 << 20;

/// A client path that a service mounts, backed by a named volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RelativeMount {
    /// The normalised path: `./data`, `../conf`, `~/keys`.
    pub source: String,
    /// At least one service of the stack mounts the path without `:ro`.
    pub writable: bool,
    /// The client's files.
    pub files: Shipment,
}

/// The client's files of a relative mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Shipment {
    /// The path does not exist on the client.
    Missing,
    /// The client has not uploaded the files yet. Controllers reject this state.
    Pending,
    /// The files are in the cluster's image store.
    Uploaded(ShippedFiles),
}

/// One version of the files of a relative mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShippedFiles {
    /// The digest of the [`Listing`]. It excludes timestamps and owners, so it is the same for all checkouts of a
    /// project.
    pub listing: Digest,
    /// The manifest of the image with the content.
    pub image: Digest,
    /// The mount contains only directories and placeholder files such as `.gitkeep`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub placeholder: bool,
}

impl RelativeMount {
    /// The files, if there are any.
    #[must_use]
    pub const fn shipped(&self) -> Option<&ShippedFiles> {
        match &self.files {
            Shipment::Uploaded(files) => Some(files),
            Shipment::Missing | Shipment::Pending => None,
        }
    }

    /// Whether this is an empty writable directory. Such a mount is assumed to hold data, and pins its task to a node
    /// from the start. Other mounts pin the task once a host reports a write.
    #[must_use]
    pub fn is_for_data(&self) -> bool {
        self.writable && self.shipped().is_none_or(|files| files.placeholder)
    }
}

/// The entries of a directory at any depth, by relative path. The empty path is the directory itself.
pub type Listing = BTreeMap<String, Entry>;

/// One entry of a [`Listing`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Entry {
    /// A directory.
    Directory {
        /// Permissions, with the sticky and setgid bits.
        mode: u32,
    },
    /// A regular file.
    File {
        /// Permissions.
        mode: u32,
        /// In bytes.
        size: u64,
        /// The digest of the content.
        digest: Digest,
    },
    /// A symbolic link.
    Symlink {
        /// The literal link target; never resolved outside a container.
        target: String,
    },
    /// An entry in a volume that differs from all shipped versions. Clients never send it.
    Other,
}

/// A change of shipped files that a host does not apply, because it would damage a container's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Conflict {
    /// The relative path, as in the [`Listing`].
    pub path: String,
    pub kind: ConflictKind,
}

/// The cause of a [`Conflict`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ConflictKind {
    /// The client changed or removed a file that a container has changed.
    Modified,
    /// The client added a file at a path where a container has created one.
    Created,
    /// The file or directory holds a database, whose files are only consistent together.
    Database,
    /// A writable directory is empty on the client, as in a fresh checkout. The files from earlier deploys are kept.
    Emptied,
    /// The mount is a file on one side and a directory on the other.
    Type,
}
