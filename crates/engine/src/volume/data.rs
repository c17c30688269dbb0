//! Archives a volume's data, and restores a volume from an archive.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use stack_faults::crash_point;
use stack_mirror::{Image, PrivateMount};

use super::image::ImageLock;
use super::seal::{self, Seal, Sealing, Unsealing};
use super::{NEW, RECORD, SHIPPED, SINGLE_FILE, Volume, VolumeError, Volumes};
use crate::events::VolumeEvent;
use stack_images::compression::decoder;
use stack_images::pack::{PackError, Packer, Reading};
use stack_images::snapshot::removal::remove_tree;
use stack_images::tar_reader::{TarError, TarReader};
use stack_images::unpack::{Extraction, UnpackError, UnpackLimits, Unpacked, extract};

/// No unpack limits: an operator's own data is limited only by the disk.
const UNLIMITED: UnpackLimits = UnpackLimits { entries: u64::MAX, bytes: u64::MAX, length: u64::MAX };
/// Tar pads an archive to whole records, 10 KiB by default. More zeros indicate an interrupted download into a
/// preallocated file.
const MAX_PADDING_BYTES: u64 = 1 << 20;

/// An error reading or replacing a volume's data.
#[derive(Debug, thiserror::Error)]
pub enum VolumeDataError {
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The driver options mount other storage over the directory.
    #[error("volume `{name}` is backed by {device}: use that storage system's tools")]
    Elsewhere {
        name: String,
        /// The source of the mount.
        device: String,
    },
    #[error("volume `{name}` is in use by container {container}: stop it first")]
    InUse { name: String, container: String },
    /// A volume with this name holds different data.
    #[error("this host has a different volume named `{name}`: remove it first")]
    Taken { name: String },
    #[error(
        "a task has started with volume `{name}` during the restore, or another restore has replaced it: stop its services and jobs, and restore it again"
    )]
    Overtaken { name: String },
    #[error("could not pause a container that uses the volume")]
    Pause(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Pack(#[from] PackError),
    /// A paused container was resumed by another request.
    #[error("a container was resumed, started or stopped while its volume was being read")]
    Resumed,
    /// The pause reached its limit, or this process was stopped for so long that a shim ended it.
    #[error("the pause of a container timed out while its volume was being read")]
    PauseTimeout,
    #[error("cannot read the archive; the volume is unchanged")]
    Archive(#[source] TarError),
    #[error("cannot decompress the archive; the volume is unchanged")]
    Compression(#[source] io::Error),
    #[error("the archive has no end marker, so it is truncated or not a tar archive; the volume is unchanged")]
    CutOff,
    /// Something other than padding follows the end marker.
    #[error("the archive has trailing data, so it is corrupt or not a tar archive; the volume is unchanged")]
    TrailingData,
    /// The archive is empty, so a restore would only wipe the volume.
    #[error("the archive has no entries; the volume is unchanged")]
    Empty,
    /// Containers would get a directory in the place of their file.
    #[error(
        "volume `{name}` is a single mounted file, which the archive must have as `{SINGLE_FILE}`; the volume is unchanged"
    )]
    NoSingleFile { name: String },
    #[error(
        "volume `{name}` is a directory, but the archive is that of a single mounted file; the volume is unchanged"
    )]
    NoDirectory { name: String },
    #[error(
        "the archive does not fit into the {} MiB of volume `{name}`: raise its `size`, and deploy; the volume is unchanged",
        size >> 20
    )]
    TooLarge { name: String, size: u64 },
    #[error("the archive is corrupt: its content does not match its digest; the volume is unchanged")]
    Damaged,
    #[error("cannot unpack the archive; the volume is unchanged")]
    Unpack(#[source] UnpackError),
    #[error("could not {action} for volume `{name}`")]
    Disk {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        name: String,
        source: io::Error,
    },
    #[error("the operation was interrupted")]
    Interrupted,
}

/// A volume's new data, staged next to it. Removed on drop.
pub(crate) struct StagedData {
    /// Of the image in `directory`, so it is dropped first.
    mount: Option<PrivateMount>,
    directory: tempfile::TempDir,
    files: PathBuf,
    /// The archive includes the owner and mode of the root directory.
    describes_root: bool,
    /// The id of the archive's source volume, if it names one.
    source_id: Option<String>,
}

impl StagedData {
    /// Completes its image, if it has one.
    fn unmount(&mut self) -> io::Result<Option<Image>> {
        self.mount.take().map(|mount| mount.finish(&self.files)).transpose()?;
        Ok(Image::find(self.directory.path()))
    }
}

/// The source of a volume's new data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A backup may come from any volume, so the target keeps its id.
    Backup {
        /// Keep the replaced data as another volume.
        keep: bool,
        /// Unpack it into an image of this size.
        image_size: Option<u64>,
    },
    /// The same volume on another host.
    Move,
}

/// Writes a directory as an archive.
pub(crate) fn write_archive<W: Write>(data: &Path, id: &str, writer: W, reading: Reading) -> Result<W, PackError> {
    let root = OwnedFd::from(File::open(data)?);
    let mut packer = Packer::of_volume(Sealing::new(writer), reading);
    packer.archive().comment(|_| seal::announcement(id))?;
    packer.tree(root.as_fd(), b".")?;
    match File::open(data.with_file_name(SHIPPED)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        record => packer.one(record?.as_fd(), format!("./{SHIPPED}").as_bytes())?,
    }
    packer.archive().comment(Sealing::comment)?;
    Ok(packer.finish()?.into_inner())
}

/// Unpacks a complete archive into an empty directory. Also returns the volume id recorded in the archive.
fn unpack(archive: impl Read + Send, root: &Path) -> Result<(Unpacked, Option<String>), VolumeDataError> {
    let opened = File::open(root)
        .map_err(|source| VolumeDataError::Unpack(UnpackError::Io { action: "open", path: root.to_owned(), source }))?;
    let extraction = Extraction { is_volume: true, devices: true, ..Extraction::default() };
    let (unpacked, source_id, _) = read_whole(archive, |reader| {
        let unpacked = extract(reader, opened.into(), UNLIMITED, extraction).map_err(|error| match error {
            UnpackError::Archive(error) => VolumeDataError::Archive(error),
            error => VolumeDataError::Unpack(error),
        })?;
        Ok((unpacked.entries, unpacked))
    })?;
    Ok((unpacked, source_id))
}

/// Reads an archive without unpacking it. Returns its entry count and whether it has a digest.
pub(crate) fn verify(archive: impl Read + Send) -> Result<(u64, bool), VolumeDataError> {
    let (entries, _, seal) = read_whole(archive, |reader| {
        let mut entries = 0;
        while let Some(entry) = reader.next_entry().map_err(VolumeDataError::Archive)? {
            stack_images::pack::check_length(&entry.path)?;
            entries += 1;
        }
        Ok((entries, entries))
    })?;
    Ok((entries, seal == Seal::Whole))
}

type Entries<'a, 'b> = TarReader<Unsealing<&'a mut (dyn Read + 'b)>>;

/// Passes an archive's entries to `read`, then validates the trailer. Also returns the volume id recorded in the
/// archive.
fn read_whole<T>(
    archive: impl Read + Send,
    read: impl FnOnce(&mut Entries<'_, '_>) -> Result<(u64, T), VolumeDataError>,
) -> Result<(T, Option<String>, Seal), VolumeDataError> {
    let mut plain = decoder(archive).map_err(VolumeDataError::Compression)?;
    let mut reader: Entries<'_, '_> = TarReader::with_acls(Unsealing::new(&mut plain));
    let (entries, result) = read(&mut reader)?;
    if !reader.has_end() {
        return Err(VolumeDataError::CutOff);
    }
    let source_id = reader.comments().find_map(seal::announced);
    let seal = reader.into_inner().finish();
    let padding = count_zeros(&mut plain).map_err(|error| VolumeDataError::Archive(TarError::Read(error)))?;
    match (seal, padding) {
        (Seal::Broken, _) => Err(VolumeDataError::Damaged),
        (_, None) => Err(VolumeDataError::TrailingData),
        (Seal::Absent, Some(zeros)) if source_id.is_some() || zeros > MAX_PADDING_BYTES => Err(VolumeDataError::CutOff),
        _ if entries == 0 => Err(VolumeDataError::Empty),
        _ => Ok((result, source_id, seal)),
    }
}

/// The length of the rest of a stream, or `None` if it contains a non-zero byte.
fn count_zeros(rest: &mut impl Read) -> io::Result<Option<u64>> {
    let (mut zeros, mut buffer) = (0, vec![0; 64 << 10]);
    loop {
        let read = match rest.read(&mut buffer) {
            Ok(0) => return Ok(Some(zeros)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        if buffer.iter().take(read).any(|byte| *byte != 0) {
            return Ok(None);
        }
        zeros += read as u64;
    }
}

impl Volumes {
    /// Looks up a volume whose data is on this host's disk.
    ///
    /// # Errors
    /// Fails if it is missing or mounts other storage.
    pub fn inspect_local(&self, name: &str) -> Result<Volume, VolumeDataError> {
        let volume = self.inspect(name)?;
        match volume.options.get("device") {
            Some(device) => Err(VolumeDataError::Elsewhere { name: name.to_owned(), device: device.clone() }),
            None => Ok(volume),
        }
    }

    /// Unpacks an archive next to the volumes, and returns once it is complete and synced.
    pub(crate) fn receive(
        &self,
        name: &str,
        archive: impl Read + Send,
        image_size: Option<u64>,
    ) -> Result<StagedData, VolumeDataError> {
        let failed = |action| move |source| VolumeDataError::Disk { action, name: name.to_owned(), source };
        let directory = tempfile::Builder::new().prefix(NEW).tempdir_in(&self.root);
        let directory = directory.map_err(failed("create a directory"))?;
        let mount = image_size.map(|size| Image::create(directory.path(), size)?.mount_privately());
        let mount = mount.transpose().map_err(failed("create an image"))?;
        let files = mount.as_ref().map_or_else(|| directory.path().to_owned(), PrivateMount::root).join("_data");
        fs::create_dir(&files)
            .and_then(|()| fs::set_permissions(&files, fs::Permissions::from_mode(0o755)))
            .map_err(failed("create a directory"))?;
        let (Unpacked { describes_root, .. }, source_id) =
            unpack(archive, &files).map_err(|error| match (error, image_size) {
                (VolumeDataError::Unpack(error), Some(size)) if error.is_disk_full() => {
                    VolumeDataError::TooLarge { name: name.to_owned(), size }
                }
                (error, _) => error,
            })?;
        // Only the volume of a relative mount has this record, and that has no image.
        let has_record =
            fs::symlink_metadata(files.join(SHIPPED)).is_ok_and(|record| record.is_file() && record.nlink() == 1);
        if has_record && mount.is_none() {
            fs::rename(files.join(SHIPPED), directory.path().join(SHIPPED)).map_err(failed("create a directory"))?;
        }
        let sync = || Ok(nix::unistd::syncfs(File::open(&files)?)?);
        sync().map_err(failed("sync the data"))?;
        Ok(StagedData { mount, directory, files, describes_root, source_id })
    }

    pub(super) fn rename_durably(&self, from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
        crash_point!("transfer.noted");
        renameat2(AT_FDCWD, from, AT_FDCWD, to, flags)?;
        File::open(&self.root)?.sync_all()?;
        crash_point!("transfer.exchanged");
        Ok(())
    }

    /// Turns a directory of synced data into a new volume. Generates an id if none is given.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, or on an I/O error.
    pub fn adopt(
        &self,
        name: &str,
        directory: &Path,
        labels: &BTreeMap<String, String>,
        id: Option<String>,
        generation: u64,
    ) -> Result<(), VolumeDataError> {
        let check = || -> io::Result<()> {
            // The data came from another host, and a symlink here would let a container escape the volume.
            if ![directory, &directory.join("_data")]
                .iter()
                .all(|path| path.symlink_metadata().is_ok_and(|found| found.is_dir()))
            {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            if directory.join(SHIPPED).symlink_metadata().is_ok_and(|found| !found.is_file())
                || Image::find(directory).is_some()
            {
                return Err(io::ErrorKind::InvalidData.into());
            }
            Ok(())
        };
        check().map_err(|source| VolumeDataError::Disk { action: "adopt the data", name: name.to_owned(), source })?;
        self.take_directory(name, directory, labels, id, generation)
    }

    pub(super) fn take_directory(
        &self,
        name: &str,
        directory: &Path,
        labels: &BTreeMap<String, String>,
        id: Option<String>,
        generation: u64,
    ) -> Result<(), VolumeDataError> {
        super::check_name(name)?;
        let volume = Volume::new(name, labels);
        let created_at = UNIX_EPOCH + Duration::from_millis(volume.created_at);
        let adopt = || {
            if self.root.join(name).exists() && self.root.join(name).join("_data").symlink_metadata().is_err() {
                remove_tree(&self.root.join(name))?;
            }
            // Remove the record of an interrupted attempt. If this fails, so does the next line.
            let _ = fs::remove_file(directory.join(RECORD));
            Volume { generation, id: id.or(volume.id), ..volume }.write(directory, created_at)?;
            self.rename_durably(directory, &self.root.join(name), RenameFlags::RENAME_NOREPLACE)
        };
        adopt().map_err(|source| VolumeDataError::Disk { action: "adopt the data", name: name.to_owned(), source })?;
        self.emit(name, VolumeEvent::Created);
        Ok(())
    }

    /// Renames a volume to `NAME.superseded-TIME`.
    pub(crate) fn set_aside(&self, name: &str) -> Result<(), VolumeDataError> {
        let aside = format!("{name:.170}.superseded-{}", Volume::new(name, &BTreeMap::new()).created_at);
        self.detach(name)
            .and_then(|_lock| {
                self.rename_durably(&self.root.join(name), &self.root.join(&aside), RenameFlags::RENAME_NOREPLACE)
            })
            .map_err(|source| VolumeDataError::Disk { action: "move the data aside", name: name.to_owned(), source })?;
        tracing::warn!(volume = name, aside, "a volume was superseded; its data was moved aside");
        self.emit(name, VolumeEvent::Removed);
        self.emit(&aside, VolumeEvent::Created);
        Ok(())
    }

    /// Atomically replaces or creates a volume. Returns the volume with the old data, if that is kept. For
    /// `generation`, see [`Volume::generation`].
    pub(crate) fn replace(
        &self,
        name: &str,
        mut arrival: StagedData,
        labels: &BTreeMap<String, String>,
        generation: u64,
        origin: Origin,
    ) -> Result<Option<String>, VolumeDataError> {
        let failed =
            |source| VolumeDataError::Disk { action: "swap the data directories", name: name.to_owned(), source };
        let (directory, mut new) = (self.root.join(name), arrival.directory.path().to_owned());
        let moved_id = arrival.source_id.take().filter(|_| origin == Origin::Move);
        if !directory.exists() {
            match arrival.unmount().map_err(failed)? {
                Some(image) => self.adopt_image(name, &image, labels, (moved_id, generation))?,
                None => self.adopt(name, &new, labels, moved_id, generation)?,
            }
            drop(arrival.directory.keep());
            return Ok(None);
        }
        let old = self.make(name, labels, &BTreeMap::new(), None)?;
        let is_single_file = |data: &Path| data.join(SINGLE_FILE).symlink_metadata().is_ok_and(|found| found.is_file());
        if is_single_file(&old) && !is_single_file(&arrival.files) {
            return Err(VolumeDataError::NoSingleFile { name: name.to_owned() });
        }
        let has_files = self.check_mounted(name).is_err() || fs::read_dir(&old).map_err(failed)?.next().is_some();
        if origin != Origin::Move && has_files && !is_single_file(&old) && is_single_file(&arrival.files) {
            return Err(VolumeDataError::NoDirectory { name: name.to_owned() });
        }
        let present = self.inspect(name)?;
        let is_kept = matches!(origin, Origin::Backup { keep: true, .. }) && has_files;
        let kept = is_kept.then(|| format!("{name:.170}.replaced-{}", Volume::new(name, labels).created_at));
        let exchange = || -> io::Result<()> {
            if !arrival.describes_root {
                let old = fs::metadata(&old)?;
                std::os::unix::fs::chown(&arrival.files, Some(old.uid()), Some(old.gid()))?;
                fs::set_permissions(&arrival.files, old.permissions())?;
            }
            // The agent must not mount it under the name of the replaced data.
            let _new_lock = arrival.unmount()?.map(ImageLock::new).transpose()?;
            let used_at = fs::metadata(directory.join(RECORD))?.modified()?;
            Volume { generation, id: moved_id.or(present.id), ..present }.write(&new, used_at)?;
            if let Some(kept) = &kept {
                // Do this before the swap, since a directory that is not a volume is removed after a crash.
                let aside = self.root.join(kept);
                fs::rename(std::mem::replace(&mut new, aside.clone()), aside)?;
            }
            let _lock = self.detach(name)?;
            self.rename_durably(&new, &directory, RenameFlags::RENAME_EXCHANGE)?;
            let temporary = arrival.directory.keep();
            if kept.is_some() { Ok(()) } else { remove_tree(&temporary) }
        };
        let exchanged = exchange();
        self.note_change(name);
        exchanged.map_err(failed)?;
        if let Some(kept) = &kept {
            self.emit(kept, VolumeEvent::Created);
        }
        Ok(kept)
    }
}

#[cfg(test)]
#[path = "data_tests.rs"]
mod tests;
