//! Backups in a directory or bucket.

use serde::{Deserialize, Serialize};
use stack_model::Content;
use stack_model::spec::BackupSpec;
use utoipa::ToSchema;

/// A stored backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoredBackupView {
    /// The name of its file or object.
    pub name: String,
    /// The stored size.
    pub size_bytes: u64,
}

/// A request to a host about the directory or bucket that holds a volume's backups.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupTargetRequest {
    /// The backup settings from the stack.
    pub spec: BackupSpec,
    /// The content of the secret that `spec` names.
    pub key: Option<Content>,
}

/// The result of reading a volume archive in full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerifiedBackupView {
    /// The number of files, directories and links.
    pub entries: u64,
    /// The archive has a digest, and it matches. Archives from other programs have none.
    pub has_digest: bool,
}

/// The images restored from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoredImagesView {
    /// The number of manifests.
    pub manifests: usize,
}
