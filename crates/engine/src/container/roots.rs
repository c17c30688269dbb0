//! The interface to images and snapshots, for root file systems.

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;

use serde::{Deserialize, Serialize};

use stack_oci::ImageDefaults;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The parts of an image that containers need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RootImage {
    /// The manifest digest.
    pub digest: String,
    pub defaults: ImageDefaults,
}

/// The overlayfs directories of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayDirectories {
    /// Read-only layers, the topmost first.
    pub lower: Vec<PathBuf>,
    /// The writable layer.
    pub upper: PathBuf,
    /// The overlayfs work directory.
    pub work: PathBuf,
}

impl OverlayDirectories {
    /// Removes the mark by which overlayfs rejects the next mount after a volatile one. The mark guards against files lost
    /// with the host, and no container with a volatile root outlasts that.
    pub(crate) fn allow_mount(&self) -> std::io::Result<()> {
        stack_images::snapshot::removal::remove_tree(&self.work.join("work/incompat"))
    }
}

/// An error providing a root file system.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct RootError {
    /// The failed operation, including the image name.
    pub what: String,
    /// Whether another attempt may succeed.
    pub retryable: bool,
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

/// Provides the root file systems of containers.
pub trait Roots: Send + Sync {
    /// Looks up a local image.
    fn image<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, Result<RootImage, RootError>>;
    /// Creates or finds a container's overlay, with an optional size limit. The image is retained while the overlay
    /// exists.
    fn prepare<'a>(
        &'a self,
        id: &'a str,
        digest: &'a str,
        size: Option<u64>,
    ) -> BoxFuture<'a, Result<OverlayDirectories, RootError>>;
    /// Checks that overlay size limits are supported. The error includes a remedy.
    fn check_size_limit(&self) -> Result<(), RootError>;
    /// An image's layers for a read-only mount: at least one, topmost first.
    fn layers<'a>(&'a self, digest: &'a str) -> BoxFuture<'a, Result<Vec<PathBuf>, RootError>>;
    /// Removes a container's overlay. Idempotent.
    fn remove<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), RootError>>;
}
