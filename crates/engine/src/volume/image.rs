//! Volumes whose data is in an [`Image`]. The agent keeps those mounted; here they are unmounted before their directory changes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::fcntl::{Flock, FlockArg, RenameFlags};
use stack_images::snapshot::removal::remove_tree;
use stack_mirror::Image;

use super::{RECORD, VolumeDataError, VolumeError, Volumes};

/// Excludes all others who mount or unmount an image, or rename its directory.
pub struct ImageLock {
    pub image: Image,
    lock: Flock<File>,
}

impl ImageLock {
    pub(super) fn new(image: Image) -> io::Result<Self> {
        let lock = Flock::lock(File::open(image.directory())?, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
        Ok(Self { image, lock })
    }
}

impl Volumes {
    #[must_use]
    pub fn image(&self, name: &str) -> Option<Image> {
        super::check_name(name).ok().and_then(|()| Image::find(&self.root.join(name)))
    }

    /// The volumes with an image.
    #[must_use]
    pub fn image_names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| self.image(name).is_some())
            .collect()
    }

    /// `None` if the volume has no image, or no longer. Blocks.
    pub fn lock_image(&self, name: &str) -> io::Result<Option<ImageLock>> {
        // The directory may have been renamed or exchanged meanwhile.
        while let Some(image) = self.image(name) {
            let locked = ImageLock::new(image)?;
            let inode = locked.lock.metadata()?.ino();
            if fs::metadata(locked.image.directory()).is_ok_and(|found| found.ino() == inode) {
                return Ok(Some(locked));
            }
        }
        Ok(None)
    }

    /// Keep the result until the directory is renamed.
    pub(super) fn detach(&self, name: &str) -> io::Result<Option<ImageLock>> {
        let lock = self.lock_image(name)?;
        lock.as_ref().map(|lock| lock.image.detach()).transpose()?;
        Ok(lock)
    }

    pub(super) fn check_mounted(&self, name: &str) -> Result<(), VolumeError> {
        match self.image(name) {
            Some(image) if !image.is_mounted() => Err(VolumeError::NotMounted { name: name.to_owned() }),
            Some(_) | None => Ok(()),
        }
    }

    /// Like [`Self::adopt`], for an image that this host has prepared.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, or on an I/O error.
    pub fn adopt_image(
        &self,
        name: &str,
        image: &Image,
        labels: &BTreeMap<String, String>,
        (id, generation): (Option<String>, u64),
    ) -> Result<(), VolumeDataError> {
        self.take_directory(name, image.directory(), labels, id, generation)
    }

    /// Atomically replaces a volume's directory with one that has the same data in another form. The caller has its exclusive claim.
    pub fn exchange(&self, name: &str, new: &Path) -> Result<(), VolumeDataError> {
        let (volume, directory) = (self.inspect_local(name)?, self.root.join(name));
        let exchange = || {
            volume.write(new, fs::metadata(directory.join(RECORD))?.modified()?)?;
            let _lock = self.detach(name)?;
            self.rename_durably(new, &directory, RenameFlags::RENAME_EXCHANGE)
        };
        let exchanged = exchange();
        self.note_change(name);
        exchanged.map_err(|source| VolumeDataError::Disk {
            action: "swap the data directories",
            name: name.to_owned(),
            source,
        })?;
        // The service need not wait for this. The next start of the engine completes it.
        if let Ok(trash) = self.discard(new) {
            let _ = std::thread::Builder::new().spawn(move || remove_tree(&trash));
        }
        Ok(())
    }
}
