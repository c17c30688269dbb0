//! Backups in a directory or bucket.

use serde::{Deserialize, Serialize};
use stack_model::Content;
use stack_model::spec::BackupSpec;
use utoipa::ToSchema;

/// A backup in its directory or bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoredBackupView {
    /// The name of its file or object.
    pub name: String,
    /// As stored.
    pub size_bytes: u64,
}

/// A request to a host about the directory or bucket of a volume's backups.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupTargetRequest {
    /// As in the stack.
    pub spec: BackupSpec,
    /// The content of the secret that `spec` names.
    pub key: Option<Content>,
}

/// The archive of a volume, read to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerifiedBackupView {
    /// Files, directories and links.
    pub entries: u64,
    /// It has a digest, and matches it. Archives of other programs have none.
    pub has_digest: bool,
}

/// The images that a backup has given back to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoredImagesView {
    /// Their manifests.
    pub manifests: usize,
}
