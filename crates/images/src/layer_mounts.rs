//! Mounts of layers that are images. A layer is mounted before its first use and stays mounted until it is removed or the store is
//! closed, so all containers share its pages in memory. Containers that run keep what they use.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};

use super::erofs::mount::{is_mounted, is_supported, mount_image, unmount, unmount_below};
use super::layer::IMAGE;
use stack_faults::crash_point;

/// Which form new layers get.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LayerForm {
    /// Directories. Only with all layers on one file system does overlayfs give inode numbers that are both stable and
    /// small enough for 32-bit programs.
    #[default]
    #[serde(alias = "automatic")]
    Directories,
    /// EROFS images where the host can mount them. They are written faster.
    Erofs,
}

/// The mounts of one store.
#[derive(Debug)]
pub(super) struct Mounts {
    layers: PathBuf,
    form: LayerForm,
    /// Whether this host can mount images. Tried when it is first asked.
    supported: OnceLock<bool>,
    /// What SELinux takes the files of layers for.
    label: OnceLock<String>,
    /// Held while something is mounted or unmounted. Whether anything was mounted.
    used: Mutex<bool>,
}

impl Mounts {
    /// For the layers in a directory. Unmounts what dead processes left, also of a probe in `unpacking`.
    pub fn open(layers: PathBuf, unpacking: &Path, form: LayerForm) -> io::Result<Self> {
        unmount_below(&layers)?;
        unmount_below(unpacking)?;
        Ok(Self { layers, form, supported: OnceLock::new(), label: OnceLock::new(), used: Mutex::new(false) })
    }

    /// Whether new layers are images. `directory` is where it is tried.
    pub fn makes_images(&self, directory: &Path) -> bool {
        self.form == LayerForm::Erofs && *self.supported.get_or_init(|| is_supported(directory))
    }

    /// Sets the label of everything that is mounted from now on.
    pub fn set_label(&self, label: String) {
        // A second one is the same.
        let _ = self.label.set(label);
    }

    /// Mounts a layer, by the directory that it appears in, unless it is there. Other directories are left alone.
    pub fn ensure(&self, root: &Path) -> io::Result<()> {
        let Some(home) = root.parent().filter(|home| home.parent() == Some(&self.layers)) else { return Ok(()) };
        let image = home.join(IMAGE);
        if is_mounted(root)? || !image.exists() {
            return Ok(());
        }
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_mounted(root)? {
            *used = true;
            mount_image(&image, root, self.label.get().map(String::as_str))?;
            crash_point!("layer.mounted");
        }
        Ok(())
    }

    /// Unmounts a layer, by its own directory.
    pub fn end(&self, home: &Path) -> io::Result<()> {
        let _turn = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let root = home.join("root");
        if fs::symlink_metadata(&root).is_ok() && is_mounted(&root)? { unmount(&root) } else { Ok(()) }
    }

    /// Unmounts all layers.
    pub fn end_all(&self) {
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::take(&mut *used)
            && let Err(error) = unmount_below(&self.layers)
        {
            tracing::warn!(%error, "layers of images stay mounted");
        }
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        self.end_all();
    }
}
