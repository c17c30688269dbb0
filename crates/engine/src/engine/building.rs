//! Build steps: file changes become a layer that only builds use.

use std::io::Write;
use std::path::PathBuf;

use stack_oci::Digest;

use super::Engine;
use super::commit::pack;
use super::difference::Ignored;
use crate::container::{CommitError, ContainerId, ContainerState, OverlayDirectories};
use stack_images::pack::Packer;
use stack_images::steps::{NewStep, bare_configuration};
use stack_images::{self as image, ImageStore};

impl Engine {
    /// Creates and pins the image of a build step from a stopped container, which must not start again: the layer
    /// shares its files. `mount_points` are canonical paths without
    /// a leading slash. Mountpoints and their parents are omitted from the layer if they are empty and were created by
    /// the container start.
    ///
    /// # Errors
    /// Fails if the container does not exist, or its changes cannot be read or stored.
    pub async fn make_step(
        &self,
        id: &ContainerId,
        pin: String,
        description: String,
        mount_points: Vec<PathBuf>,
    ) -> Result<Digest, CommitError> {
        let slot = self.slot(id).ok_or_else(|| CommitError::Missing { id: id.clone() })?;
        // Keeps the container's writable layer from being removed meanwhile.
        let guard = slot.copies.share().await;
        if slot.current() == ContainerState::Removing {
            return Err(CommitError::Missing { id: id.clone() });
        }
        let (engine, record) = (self.clone(), slot.record());
        let work = move || {
            let _guard = guard;
            engine.image_mounts().mount_layers(&record).map_err(image::CommitError::Changes)?;
            let targets: Vec<PathBuf> =
                mount_points.iter().flat_map(|path| path.ancestors()).map(PathBuf::from).collect();
            let ignored = Ignored { start: record.starts > 0, marks: false, targets: &targets };
            let image = record.image_digest.parse().map_err(|_| CommitError::Interrupted)?;
            let changes = Changes { image: &image, overlay: &record.overlay, ignored };
            Ok(changes.make_step(engine.images(), (&pin, &description))?)
        };
        stack_spawn::spawn_blocking(work).await.map_err(|_| CommitError::Interrupted)?
    }
}

/// Changes to an image's files.
pub(super) struct Changes<'a> {
    /// The manifest digest.
    pub image: &'a Digest,
    pub overlay: &'a OverlayDirectories,
    pub ignored: Ignored<'a>,
}

impl Changes<'_> {
    /// Creates an image with the changes as its top layer.
    pub fn make_step(
        &self,
        images: &ImageStore,
        (pin, description): (&str, &str),
    ) -> Result<Digest, image::CommitError> {
        let mut layer = |packer: &mut Packer<&mut dyn Write>| pack(packer, self.overlay, self.ignored);
        let parts = std::slice::from_ref(self.image);
        let new = NewStep { pin, description, parts, configuration: &bare_configuration };
        images.make_step_of(&new, &mut layer, &self.overlay.upper)
    }
}
