//! Access to an image's files without a container. Builds read them, or change them and store the changes as a layer.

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
use stack_faults::crash_point;
use stack_images::content::Lease;
use stack_images::layer::LayerError;
use stack_images::{self as image, GetError, ImageStore};

/// An error mounting an image's files.
#[derive(Debug, thiserror::Error)]
pub enum ImageFilesError {
    #[error(transparent)]
    Image(#[from] GetError),
    /// A layer cannot be mounted.
    #[error(transparent)]
    Layer(#[from] LayerError),
    #[error("cannot mount the files of the image {image}")]
    Mount {
        /// The manifest digest.
        image: Digest,
        source: io::Error,
    },
}

/// An image's mounted files. The mount is detached, so the kernel removes it when this process exits.
pub struct ImageFiles {
    // Field order matters: the mount must be dropped before its directories.
    root: OwnedFd,
    image: Digest,
    overlay: OverlayDirectories,
    _directory: TempDir,
    _lease: Lease,
}

impl ImageFiles {
    /// Mounts an image read-only. `directory` must be empty and is removed on drop. Blocks.
    pub fn read(images: &ImageStore, image: &Digest, directory: TempDir) -> Result<Self, ImageFilesError> {
        Self::open(images, image, directory, |place, lower| {
            // A read-only overlay needs at least two lower directories.
            let spare = (lower.len() < 2).then(|| place.to_owned());
            let lower: Vec<PathBuf> = lower.iter().cloned().chain(spare).collect();
            mount_calls::image(&lower, None, place, None)
        })
    }

    /// Mounts an image writable, with changes going to `directory`, which must be empty and is removed on drop. Blocks.
    pub fn change(images: &ImageStore, image: &Digest, directory: TempDir) -> Result<Self, ImageFilesError> {
        let template = images.get(image.as_str())?.root_template;
        Self::open(images, image, directory, |place, lower| {
            let [upper, work, mountpoint] = ["upper", "work", "root"].map(|name| place.join(name));
            for directory in [&upper, &work, &mountpoint] {
                fs::create_dir(directory)?;
            }
            // As in containers, the root gets the upper directory's owner and mode.
            if let Some(template) = &template {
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
        mount: impl FnOnce(&Path, &[PathBuf]) -> io::Result<OwnedFd> + Send,
    ) -> Result<Self, ImageFilesError> {
        let (lease, lower) = images.lease_directories(image)?;
        images.mount_layers(&lower)?;
        let root = in_private_mounts(|| mount(directory.path(), &lower));
        let root = root.map_err(|source| ImageFilesError::Mount { image: image.clone(), source })?;
        crash_point!("image.files");
        let [upper, work] = ["upper", "work"].map(|name| directory.path().join(name));
        let overlay = OverlayDirectories { lower, upper, work };
        Ok(Self { root, image: image.clone(), overlay, _directory: directory, _lease: lease })
    }

    #[must_use]
    pub fn files(&self) -> Files<'_> {
        Files::new(self.root.as_fd())
    }

    /// Stores the changes as the image of a build step. `step` is its pin and its description. Blocks.
    pub fn make_step(&self, images: &ImageStore, step: (&str, &str)) -> Result<Digest, image::CommitError> {
        let ignored = Ignored { start: false, marks: false, targets: &[] };
        Changes { image: &self.image, overlay: &self.overlay, ignored }.make_step(images, step)
    }
}

/// Runs `work` in a private mount namespace, since older kernels need a temporary mountpoint.
fn in_private_mounts(work: impl FnOnce() -> io::Result<OwnedFd> + Send) -> io::Result<OwnedFd> {
    let work = || {
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
        work()
    };
    let done = std::thread::scope(|scope| scope.spawn(work).join());
    done.unwrap_or_else(|_| Err(io::Error::other("the mount thread panicked")))
}
