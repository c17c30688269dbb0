//! The files of an image without a container. Builds read them, or change them and keep the changes as a layer.

use std::fs;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use stack_oci::Digest;
use stack_shim::launch::Root;
use stack_shim::mount_calls;
use tempfile::TempDir;

use super::building::Changes;
use super::difference::Ignored;
use crate::container::OverlayDirectories;
use crate::copying::Files;
use crate::image::content::Lease;
use crate::image::layer::LayerError;
use crate::image::{self, GetError, Image, ImageStore};
use stack_faults::crash_point;

/// Why the files of an image cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ImageFilesError {
    /// It is not there.
    #[error(transparent)]
    Image(#[from] GetError),
    /// A layer cannot be mounted.
    #[error(transparent)]
    Layer(#[from] LayerError),
    /// The layers cannot be mounted together.
    #[error("cannot mount the files of the image {image}")]
    Mount {
        /// The digest of its manifest.
        image: Digest,
        /// The answer.
        source: io::Error,
    },
}

/// The mounted files of an image. The mount has no place in the file system of the host, so the kernel removes it with this process.
pub struct ImageFiles {
    // The order matters: the mount ends before its directories.
    root: OwnedFd,
    image: Digest,
    overlay: OverlayDirectories,
    _directory: TempDir,
    _lease: Lease,
}

impl ImageFiles {
    /// Mounts the files of an image for reading. `directory` is empty, and removed at the end. Blocking.
    ///
    /// # Errors
    /// If the image is not there, or the kernel refuses.
    pub fn read(images: &ImageStore, image: &Digest, directory: TempDir) -> Result<Self, ImageFilesError> {
        Self::open(images, image, directory, |place, _, lower| {
            // An overlay that cannot be written to has at least two directories.
            let spare = (lower.len() < 2).then(|| place.to_owned());
            let lower: Vec<PathBuf> = lower.iter().cloned().chain(spare).collect();
            mount_calls::image(&lower, None, place, None)
        })
    }

    /// Mounts the files of an image for changes, which go to `directory`. It is empty, and removed at the end. Blocking.
    ///
    /// # Errors
    /// If the image is not there, or the kernel refuses.
    pub fn change(images: &ImageStore, image: &Digest, directory: TempDir) -> Result<Self, ImageFilesError> {
        Self::open(images, image, directory, |place, template, lower| {
            let [upper, work, mountpoint] = ["upper", "work", "root"].map(|name| place.join(name));
            for directory in [&upper, &work, &mountpoint] {
                fs::create_dir(directory)?;
            }
            // The root has the owner and mode of the upper directory, as in containers.
            if let Some(template) = template {
                let found = fs::metadata(template)?;
                chown(&upper, Some(found.uid()), Some(found.gid()))?;
            }
            fs::set_permissions(&upper, fs::Permissions::from_mode(0o755))?;
            let lower = if lower.is_empty() { vec![mountpoint.clone()] } else { lower.to_owned() };
            mount_calls::overlay(&Root {
                lower,
                upper,
                work,
                mountpoint,
                read_only: false,
                label: None,
                volatile: true,
            })
        })
    }

    fn open(
        images: &ImageStore,
        image: &Digest,
        directory: TempDir,
        mount: impl FnOnce(&Path, Option<&Path>, &[PathBuf]) -> io::Result<OwnedFd> + Send,
    ) -> Result<Self, ImageFilesError> {
        let lease = images.lease(image)?;
        let found = images.get(image.as_str())?;
        let lower = found.lower_directories();
        images.mount_layers(lower.iter().chain(&found.root_template))?;
        let root = apart(|| mount(directory.path(), found.root_template.as_deref(), &lower));
        let root = root.map_err(|source| ImageFilesError::Mount { image: image.clone(), source })?;
        crash_point!("image.files");
        let [upper, work] = ["upper", "work"].map(|name| directory.path().join(name));
        let overlay = OverlayDirectories { lower, upper, work };
        Ok(Self { root, image: image.clone(), overlay, _directory: directory, _lease: lease })
    }

    /// The files.
    #[must_use]
    pub fn files(&self) -> Files<'_> {
        Files::new(self.root.as_fd())
    }

    /// Makes the image of a build step from the changes, and keeps it. `step`: its pin and its description. Blocking.
    ///
    /// # Errors
    /// If the changes cannot be read or stored.
    pub fn make_step(&self, images: &ImageStore, step: (&str, &str)) -> Result<Image, image::CommitError> {
        let ignored = Ignored { start: false, marks: false, targets: &[] };
        Changes { image: &self.image, overlay: &self.overlay, ignored }.make_step(images, step)
    }
}

/// Mounts something where no other process sees it: older kernels need a place for a moment.
fn apart(work: impl FnOnce() -> io::Result<OwnedFd> + Send) -> io::Result<OwnedFd> {
    let work = || {
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
        work()
    };
    let done = std::thread::scope(|scope| scope.spawn(work).join());
    done.unwrap_or_else(|_| Err(io::Error::other("the thread of the mount ended")))
}
