//! Images mounted in containers, and the layers of all images that a container uses. Mounted images are protected from
//! removal just like the container's own image.

use std::collections::BTreeMap;
use std::io;

use super::ImageMounts;
use crate::container::{ContainerConfig, ContainerMountSource, MountedImage, Record, RootError, StartError};

impl ImageMounts<'_> {
    /// Resolves the images that a container mounts. Missing images are an error, not pulled.
    pub(super) async fn find_mounted(self, config: &ContainerConfig) -> Result<Vec<MountedImage>, RootError> {
        let mut found = Vec::new();
        for mount in &config.mounts {
            let ContainerMountSource::Image { reference, .. } = &mount.source else { continue };
            let image = self.engine.inner.roots.image(reference).await?;
            found.push(MountedImage { target: mount.target.clone(), digest: image.digest, layers: Vec::new() });
        }
        Ok(found)
    }

    /// Mounts any unmounted layers of a container's own and mounted images. Blocks.
    pub(super) fn mount_layers(self, record: &Record) -> io::Result<()> {
        let of_images = record.mounted_images.iter().flat_map(|mounted| &mounted.layers);
        self.engine.inner.images.mount_layers(record.overlay.lower.iter().chain(of_images)).map_err(io::Error::other)
    }

    /// Mounts the layers for a start. This is quick, since only an image's first start has anything to mount.
    pub(super) fn mount_for_start(self, record: &Record) -> Result<(), StartError> {
        let what = "mount the layers of its image";
        self.mount_layers(record).map_err(|source| StartError::Shim { id: record.id.clone(), what, source })
    }

    /// Looks up the mounted images' layers. Call it once the container is registered as their user, so that they cannot
    /// be removed.
    pub(super) async fn find_layers(self, mounted: &mut [MountedImage]) -> Result<(), RootError> {
        for image in mounted {
            image.layers = self.engine.inner.roots.layers(&image.digest).await?;
        }
        Ok(())
    }
}

/// The digests of a container's mounted images, by mount target.
pub(super) fn digests(record: &Record) -> BTreeMap<String, String> {
    record.mounted_images.iter().map(|mounted| (mounted.target.clone(), mounted.digest.clone())).collect()
}
