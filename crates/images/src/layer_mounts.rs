//! Mounts of EROFS layers. A layer is mounted on first use and stays mounted until it is removed or the store is
//! closed, so all containers share its page cache. Running containers keep their mounts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::erofs::mount::{is_mounted, is_supported, mount_image, unmount, unmount_below};
use super::layer::IMAGE;
use stack_faults::crash_point;

/// The storage format for new layers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LayerForm {
    /// Plain directories. overlayfs provides inode numbers that are both stable and small enough for 32-bit programs
    /// only if all layers are on one file system.
    #[default]
    #[serde(alias = "automatic")]
    Directories,
    /// EROFS images, if the host can mount them. They are faster to write.
    Erofs,
}

/// The mounts of one store.
#[derive(Debug)]
pub(super) struct Mounts {
    layers: PathBuf,
    form: LayerForm,
    /// Whether this host can mount EROFS images. Probed on first use.
    supported: OnceLock<bool>,
    /// The SELinux context for layer files.
    label: OnceLock<String>,
    /// Whether anything was ever mounted. The lock also serializes mounts and unmounts.
    used: Mutex<bool>,
}

impl Mounts {
    /// Manages mounts under `layers`. Unmounts leftovers from a crash, including a probe mount in `unpacking`.
    pub fn open(layers: PathBuf, unpacking: &Path, form: LayerForm) -> io::Result<Self> {
        unmount_below(&layers)?;
        unmount_below(unpacking)?;
        Ok(Self { layers, form, supported: OnceLock::new(), label: OnceLock::new(), used: Mutex::new(false) })
    }

    /// Whether new layers are stored as EROFS images. Probes for support in `directory`.
    pub fn makes_images(&self, directory: &Path) -> bool {
        self.form == LayerForm::Erofs && *self.supported.get_or_init(|| is_supported(directory))
    }

    /// Sets the SELinux context for future mounts.
    pub fn set_label(&self, label: String) {
        // Later calls pass the same label.
        let _ = self.label.set(label);
    }

    /// Mounts the layer whose mount point is `root`, unless it is already mounted. Ignores other directories.
    pub fn ensure(&self, root: &Path) -> io::Result<()> {
        let Some(home) = root.parent().filter(|home| home.parent() == Some(&self.layers)) else { return Ok(()) };
        let image = home.join(IMAGE);
        if !image.exists() || is_mounted(root)? {
            return Ok(());
        }
        let mut used = self.used.lock();
        if !is_mounted(root)? {
            *used = true;
            mount_image(&image, root, self.label.get().map(String::as_str))?;
            crash_point!("layer.mounted");
        }
        Ok(())
    }

    /// Unmounts the layer stored in `home`.
    pub fn end(&self, home: &Path) -> io::Result<()> {
        let _turn = self.used.lock();
        let root = home.join("root");
        if fs::symlink_metadata(&root).is_ok() && is_mounted(&root)? { unmount(&root) } else { Ok(()) }
    }

    /// Unmounts all layers.
    pub fn end_all(&self) {
        let mut used = self.used.lock();
        if std::mem::take(&mut *used)
            && let Err(error) = unmount_below(&self.layers)
        {
            tracing::warn!(error = stack_faults::full_text(&error), "could not unmount image layers");
        }
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        self.end_all();
    }
}
