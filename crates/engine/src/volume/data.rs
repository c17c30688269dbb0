//! The data of a volume as an archive, and a volume from an archive.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use stack_faults::crash_point;

use super::seal::{self, Seal, Sealing, Unsealing};
use super::{NEW, RECORD, SHIPPED, Volume, VolumeError, Volumes};
use crate::events::VolumeEvent;
use crate::image::compression::decoder;
use crate::image::pack::{PackError, Packer, Reading};
use crate::image::tar_reader::{TarError, TarReader};
use crate::image::unpack::{Extraction, UnpackError, UnpackLimits, Unpacked, extract};
use crate::snapshot::removal::remove_tree;

/// An operator's own data has no limit but the disk.
const UNLIMITED: UnpackLimits = UnpackLimits { entries: u64::MAX, bytes: u64::MAX, length: u64::MAX };
/// Tar pads an archive to whole records, of 10 KiB by default. More zeros are what an interrupted download left of a file.
const MAX_PADDING_BYTES: u64 = 1 << 20;

/// Why the data of a volume could not be read or replaced.
#[derive(Debug, thiserror::Error)]
pub enum VolumeDataError {
    /// There is no such volume, or its record cannot be read.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The driver options mount something in the place of the directory.
    #[error("volume `{name}` mounts {device}: use the tools of that storage")]
    Elsewhere {
        /// Its name.
        name: String,
        /// The source of the mount.
        device: String,
    },
    /// A container with the volume runs.
    #[error("volume `{name}` is in use by container {container}: stop it first")]
    InUse {
        /// Its name.
        name: String,
        /// Name of the container.
        container: String,
    },
    /// There is a volume of this name with other data.
    #[error("this host has another volume `{name}`: remove it first")]
    Taken {
        /// Its name.
        name: String,
    },
    /// A container could not be paused.
    #[error("a container with the volume cannot be paused")]
    Pause(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The archive could not be written.
    #[error(transparent)]
    Pack(#[from] PackError),
    /// A paused container was resumed by another request.
    #[error("a container was resumed, started or stopped while its volume was read")]
    Resumed,
    /// The archive cannot be read.
    #[error("the archive cannot be read, and nothing was changed")]
    Archive(#[source] TarError),
    /// The compressed archive cannot be read.
    #[error("the archive cannot be decompressed, and nothing was changed")]
    Compression(#[source] io::Error),
    /// The archive is not complete.
    #[error("the archive has no end, and nothing was changed: it was cut off, or is no tar archive")]
    CutOff,
    /// Something other than padding follows the end marker.
    #[error("the archive has data after its end, and nothing was changed: it is damaged, or is no tar archive")]
    TrailingData,
    /// A restore would only empty the volume.
    #[error("the archive has no entries, and nothing was changed")]
    Empty,
    /// The content differs from its digest.
    #[error("the archive is damaged, and nothing was changed: its content differs from its digest")]
    Damaged,
    /// The archive could not be unpacked.
    #[error("the archive could not be unpacked, and nothing was changed")]
    Unpack(#[source] UnpackError),
    /// The disk.
    #[error("could not {action} for volume `{name}`")]
    Disk {
        /// The attempt, as a verb.
        action: &'static str,
        /// Its name.
        name: String,
        /// The cause.
        source: io::Error,
    },
    /// Work of this program was cut short.
    #[error("the work was interrupted")]
    Interrupted,
}

/// New data of a volume beside it. Dropped, it is removed.
pub(crate) struct Arrival {
    directory: tempfile::TempDir,
    /// The archive has the owner and mode of the directory itself.
    describes_root: bool,
    /// The id of the volume that the archive was made of, if it says so.
    source_id: Option<String>,
}

/// Where the new data of a volume comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A backup may be of any volume, so the volume keeps its id.
    Backup {
        /// The replaced data stays, as another volume.
        keep: bool,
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

/// Unpacks an archive into an empty directory. It is whole when this returns. Also returns the id that it announces.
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

/// Reads an archive without unpacking it. Returns the number of its entries, and whether it has a digest.
pub(crate) fn verify(archive: impl Read + Send) -> Result<(u64, bool), VolumeDataError> {
    let (entries, _, seal) = read_whole(archive, |reader| {
        let mut entries = 0;
        while reader.next_entry().map_err(VolumeDataError::Archive)?.is_some() {
            entries += 1;
        }
        Ok((entries, entries))
    })?;
    Ok((entries, seal == Seal::Whole))
}

type Entries<'a, 'b> = TarReader<Unsealing<&'a mut (dyn Read + 'b)>>;

/// Lets `read` count and use the entries of an archive, and checks its end. Also returns the id that the archive announces.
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

/// The length of the rest of a stream. `None`: it has another byte than zero.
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
    /// The volume, if its data is on the disk of this host.
    ///
    /// # Errors
    /// It is missing, or mounts other storage.
    pub fn inspect_local(&self, name: &str) -> Result<Volume, VolumeDataError> {
        let volume = self.inspect(name)?;
        match volume.options.get("device") {
            Some(device) => Err(VolumeDataError::Elsewhere { name: name.to_owned(), device: device.clone() }),
            None => Ok(volume),
        }
    }

    /// Unpacks an archive beside the volumes, and returns when it is whole and on the disk.
    pub(crate) fn receive(&self, name: &str, archive: impl Read + Send) -> Result<Arrival, VolumeDataError> {
        let failed = |source| VolumeDataError::Disk { action: "make a directory", name: name.to_owned(), source };
        let directory = tempfile::Builder::new().prefix(NEW).tempdir_in(&self.root).map_err(failed)?;
        let data = directory.path().join("_data");
        fs::create_dir(&data)
            .and_then(|()| fs::set_permissions(&data, fs::Permissions::from_mode(0o755)))
            .map_err(failed)?;
        let (Unpacked { describes_root, .. }, source_id) = unpack(archive, &data)?;
        if fs::symlink_metadata(data.join(SHIPPED)).is_ok_and(|record| record.is_file() && record.nlink() == 1) {
            fs::rename(data.join(SHIPPED), directory.path().join(SHIPPED)).map_err(failed)?;
        }
        let sync = || Ok(nix::unistd::syncfs(File::open(&data)?)?);
        sync().map_err(|source| VolumeDataError::Disk { action: "write everything", name: name.to_owned(), source })?;
        Ok(Arrival { directory, describes_root, source_id })
    }

    fn rename_durably(&self, from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
        crash_point!("transfer.noted");
        renameat2(AT_FDCWD, from, AT_FDCWD, to, flags)?;
        File::open(&self.root)?.sync_all()?;
        crash_point!("transfer.exchanged");
        Ok(())
    }

    /// Makes a directory with synced data a new volume. Without an id it gets a new one.
    ///
    /// # Errors
    /// The name is invalid or taken, or the disk refuses.
    pub fn adopt(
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
            // Another host has sent it, and a link would lead a container out of the volume.
            if ![directory, &directory.join("_data")]
                .iter()
                .all(|path| path.symlink_metadata().is_ok_and(|found| found.is_dir()))
            {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            if directory.join(SHIPPED).symlink_metadata().is_ok_and(|found| !found.is_file()) {
                return Err(io::ErrorKind::InvalidData.into());
            }
            if self.root.join(name).exists() && self.root.join(name).join("_data").symlink_metadata().is_err() {
                remove_tree(&self.root.join(name))?;
            }
            // That of an interrupted attempt. If it stays, the next line fails.
            let _ = fs::remove_file(directory.join(RECORD));
            Volume { generation, id: id.or(volume.id), ..volume }.write(directory, created_at)?;
            self.rename_durably(directory, &self.root.join(name), RenameFlags::RENAME_NOREPLACE)
        };
        adopt().map_err(|source| VolumeDataError::Disk { action: "adopt the data", name: name.to_owned(), source })?;
        self.tell(name, VolumeEvent::Created);
        Ok(())
    }

    /// Renames a volume to `NAME.superseded-TIME`.
    pub(crate) fn set_aside(&self, name: &str) -> Result<(), VolumeDataError> {
        let aside = format!("{name:.170}.superseded-{}", Volume::new(name, &BTreeMap::new()).created_at);
        self.rename_durably(&self.root.join(name), &self.root.join(&aside), RenameFlags::RENAME_NOREPLACE)
            .map_err(|source| VolumeDataError::Disk { action: "set the data aside", name: name.to_owned(), source })?;
        tracing::warn!(volume = name, aside, "a standby copy has superseded a volume: its data is set aside");
        self.tell(name, VolumeEvent::Removed);
        self.tell(&aside, VolumeEvent::Created);
        Ok(())
    }

    /// Exchanges a volume in one step, or creates it. Returns the volume that has the old data, if that is kept. `generation`: see
    /// [`Volume::generation`].
    pub(crate) fn replace(
        &self,
        name: &str,
        arrival: Arrival,
        labels: &BTreeMap<String, String>,
        generation: u64,
        origin: Origin,
    ) -> Result<Option<String>, VolumeDataError> {
        let failed = |source| VolumeDataError::Disk { action: "exchange the data", name: name.to_owned(), source };
        let (directory, mut new) = (self.root.join(name), arrival.directory.path().to_owned());
        let moved_id = arrival.source_id.filter(|_| origin == Origin::Move);
        if !directory.exists() {
            self.adopt(name, &new, labels, moved_id, generation)?;
            drop(arrival.directory.keep());
            return Ok(None);
        }
        let old = self.make(name, labels, &BTreeMap::new(), None)?;
        let present = self.inspect(name)?;
        let is_kept = origin == Origin::Backup { keep: true } && fs::read_dir(&old).map_err(failed)?.next().is_some();
        let kept = is_kept.then(|| format!("{name:.170}.replaced-{}", Volume::new(name, labels).created_at));
        let exchange = || -> io::Result<()> {
            if !arrival.describes_root {
                let (new, old) = (new.join("_data"), fs::metadata(&old)?);
                std::os::unix::fs::chown(&new, Some(old.uid()), Some(old.gid()))?;
                fs::set_permissions(&new, old.permissions())?;
            }
            let used_at = fs::metadata(directory.join(RECORD))?.modified()?;
            Volume { generation, id: moved_id.or(present.id), ..present }.write(&new, used_at)?;
            if let Some(kept) = &kept {
                // Before the exchange: after a crash, a directory that is no volume is removed.
                let aside = self.root.join(kept);
                fs::rename(std::mem::replace(&mut new, aside.clone()), aside)?;
            }
            self.rename_durably(&new, &directory, RenameFlags::RENAME_EXCHANGE)?;
            let temporary = arrival.directory.keep();
            if kept.is_some() { Ok(()) } else { remove_tree(&temporary) }
        };
        let exchanged = exchange();
        self.note_change(name);
        exchanged.map_err(failed)?;
        if let Some(kept) = &kept {
            self.tell(kept, VolumeEvent::Created);
        }
        Ok(kept)
    }
}

#[cfg(test)]
#[path = "data_tests.rs"]
mod tests;
