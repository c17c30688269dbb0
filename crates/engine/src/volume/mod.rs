//! Named volumes: `volumes/NAME/_data` directories with a record. A volume is created on first use, and the shim
//! populates it from the image.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

mod claims;
mod data;
mod image;
mod inventory;
mod leases;
mod mounted;
mod options;
mod reserve;
mod seal;
mod usage;

use crate::events::{EventData, EventEmitter, Events, VolumeEvent};
use claims::Claims;
pub use claims::ExclusiveClaim;
pub(crate) use claims::ReadClaim;
pub use data::Origin;
pub use data::VolumeDataError;
pub(crate) use data::{verify, write_archive};
pub use image::ImageLock;
use inventory::Tracking;
pub use leases::Deadline;
use mounted::Mounts;
pub use options::OptionsError;
use stack_faults::crash_point;
use stack_images::snapshot::removal::remove_tree;
use stack_oci::Digest;
pub(crate) use usage::bytes_below;
pub use usage::bytes_below_until;

/// The metadata file in a volume's directory.
const RECORD: &str = "volume.json";
/// The agent's record of the files that it shipped into a volume. It is stored next to the data, and included in
/// archives.
const SHIPPED: &str = ".stack-shipped.json";
/// The name that the agent gives to the data of a relative mount that is a single file.
const SINGLE_FILE: &str = ".stack-file";
/// Prefixes of directories for volumes that are being created or removed. No volume name can start with them.
const NEW: &str = ".new-";
const GONE: &str = ".gone-";
const ID_BYTES: usize = 16;

/// A volume's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Unique on the host.
    pub name: String,
    /// Set at creation.
    pub labels: BTreeMap<String, String>,
    /// Milliseconds since the Unix epoch.
    pub created_at: u64,
    /// For an anonymous volume, the owning container. The volume is removed together with it.
    #[serde(default)]
    pub owner: Option<String>,
    /// Driver options, which describe what to mount over the directory.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// The cluster state revision at which the volume was last restored, moved or given to a new task; 0 if never.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub generation: u64,
    /// For an anonymous volume that outlives its container, the agent's note of what it belongs to. Unlike a label, no client sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<String>,
    /// The number of calls of [`Volumes::count_mount`], and a random number from the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mounts: Option<(u64, u32)>,
    /// See [`Volume::sent_rounds`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sent_rounds: Option<(u64, u64)>,
    /// See [`Volume::id`]. Earlier releases stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

impl Volume {
    fn new(name: &str, labels: &BTreeMap<String, String>) -> Self {
        let created_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        Self {
            name: name.to_owned(),
            labels: labels.clone(),
            created_at: u64::try_from(created_at).unwrap_or(u64::MAX),
            owner: None,
            options: BTreeMap::new(),
            generation: 0,
            attachment: None,
            mounts: None,
            sent_rounds: None,
            id: Some(hex::encode(rand::random::<[u8; ID_BYTES]>())),
        }
    }

    /// The volume's id: 32 hexadecimal digits that distinguish it from other volumes of the same name. Preserved by a
    /// move and by an in-place restore.
    #[must_use]
    pub fn id(&self) -> String {
        let derived = || Digest::of(format!("{} {}", self.name, self.created_at).as_bytes());
        self.id.clone().unwrap_or_else(|| derived().hex().chars().take(2 * ID_BYTES).collect())
    }

    /// The generation at which this copy sent its first standby round, and the number of rounds since. The pair only grows,
    /// also across moves, unless the disk is rolled back to a snapshot.
    #[must_use]
    pub fn sent_rounds(&self) -> (u64, u64) {
        self.sent_rounds.unwrap_or((self.generation, 0))
    }

    /// For data that a promotion, a restore or the end of a standby copy has set aside: the name of its volume, and the reason.
    #[must_use]
    pub fn set_aside_from(&self) -> Option<(&str, &str)> {
        let (original, suffix) = self.name.rsplit_once('.')?;
        let (reason, time) = suffix.split_once('-')?;
        (["replaced", "superseded", "standby"].contains(&reason) && time.parse::<u64>().is_ok())
            .then_some((original, reason))
    }

    /// Writes the record into a new directory, with the last-use time.
    fn write(&self, directory: &Path, used_at: SystemTime) -> io::Result<()> {
        let mut file = fs::File::create_new(directory.join(RECORD))?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.set_modified(used_at)?;
        file.sync_all()?;
        fs::File::open(directory)?.sync_all()?;
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755))
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// An error creating, reading or removing a volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(
        "invalid volume name `{name}`: expected 1 to 200 letters, digits, `_`, `.` and `-`, starting with a letter \
         or digit"
    )]
    Name { name: String },
    #[error("get {name}: no such volume")]
    Missing { name: String },
    #[error("volume `{name}` already exists with different options: remove it first, or choose another name")]
    Exists { name: String },
    #[error("volume `{name}` cannot be created")]
    Options { name: String, source: OptionsError },
    /// The volume's backing storage could not be mounted.
    #[error("volume `{name}` could not be mounted: {what}")]
    Mount { name: String, what: String, source: io::Error },
    #[error("remove {name}: volume is in use - [{}]: remove these containers first", containers.join(", "))]
    InUse { name: String, containers: Vec<String> },
    /// A deployed service needs the volume.
    #[error("remove {name}: volume is in use by a deployed service: remove the service first, or force the removal")]
    Kept { name: String },
    #[error("volume `{name}` is being read, restored or moved: try again later")]
    Busy { name: String },
    #[error("volume `{name}` is waiting for a lease from the leader or from the host of its standby copy")]
    NoLease { name: String },
    #[error("the image of volume `{name}` is not mounted yet: `stack volume ls` shows why")]
    NotMounted { name: String },
    #[error(
        "volume `{name}` continues on another host, and its former data is in volume `{aside}`: use that host or that volume. \
         `stack volume prune` frees the name"
    )]
    Superseded { name: String, aside: String },
    #[error(
        "volume `{name}` is no longer on this host: create the container again where `stack volume ls` shows it, or accept an \
         empty one with `docker volume create`"
    )]
    Gone { name: String },
    #[error("could not {what} volume `{name}`")]
    Disk {
        /// The failed operation: `make`, `read` or `remove`.
        what: &'static str,
        name: String,
        source: io::Error,
    },
}

/// The settings for creating a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeDescription {
    pub labels: BTreeMap<String, String>,
    /// The options of Docker's local driver. If empty, the volume is a host directory.
    pub options: BTreeMap<String, String>,
}

impl VolumeDescription {
    /// Validates the options. `name` is used in the error message.
    pub fn check(&self, name: &str) -> Result<(), VolumeError> {
        let parsed = options::parse(&self.options);
        parsed.map(drop).map_err(|source| VolumeError::Options { name: name.to_owned(), source })
    }
}

/// The volumes of one host.
#[derive(Debug, Clone)]
pub struct Volumes {
    root: PathBuf,
    mounts: Arc<Mounts>,
    claims: Arc<Claims>,
    tracking: Arc<Tracking>,
    leases: Arc<leases::Leases>,
    emitter: EventEmitter,
}

/// Whether an entry in a volume's directory is part of its data.
#[must_use]
pub fn is_data(name: &[u8]) -> bool {
    name == b"_data" || name == SHIPPED.as_bytes()
}

/// Validates a volume name.
pub fn check_name(name: &str) -> Result<(), VolumeError> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
    let starts = name.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric);
    if starts && name.len() <= 200 && name.bytes().all(plain) {
        Ok(())
    } else {
        Err(VolumeError::Name { name: name.chars().take(80).collect() })
    }
}

/// Removes the partially created or removed volumes that a killed process left.
fn sweep_unfinished(root: &Path) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        if [NEW, GONE].iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes())) {
            remove_tree(&entry.path())?;
        }
    }
    Ok(())
}

impl Volumes {
    /// Opens the volumes under `root`, creating the directory if needed.
    pub fn open(root: &Path) -> io::Result<Self> {
        use std::os::unix::fs::DirBuilderExt;
        fs::DirBuilder::new().recursive(true).mode(0o711).create(root)?;
        sweep_unfinished(root)?;
        Ok(Self {
            root: root.to_owned(),
            mounts: Arc::default(),
            claims: Arc::default(),
            tracking: Arc::default(),
            leases: Arc::new(leases::Leases::open(root)),
            emitter: EventEmitter::default(),
        })
    }

    /// Sets the bus for volume events.
    pub fn set_listener(&self, events: Events) {
        self.emitter.set_listener(events);
    }

    fn emit(&self, name: &str, kind: VolumeEvent) {
        self.note_change(name);
        self.emitter.emit(|| EventData::Volume { name: name.to_owned(), kind });
    }

    /// Creates a volume unless it exists, and returns its data directory.
    ///
    /// # Errors
    /// Fails if the name is invalid, or on an I/O error.
    pub fn ensure(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        owner: Option<&str>,
    ) -> Result<PathBuf, VolumeError> {
        check_name(name)?;
        self.make(name, labels, &BTreeMap::new(), owner)
    }

    /// Like `ensure`, for a container's anonymous volume. Also fails on an unknown option.
    pub fn ensure_own(
        &self,
        name: &str,
        description: &VolumeDescription,
        owner: Option<&str>,
    ) -> Result<PathBuf, VolumeError> {
        check_name(name)?;
        description.check(name)?;
        self.make(name, &description.labels, &description.options, owner)
    }

    fn make(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
        owner: Option<&str>,
    ) -> Result<PathBuf, VolumeError> {
        let directory = self.root.join(name);
        let data = directory.join("_data");
        let make = || -> io::Result<bool> {
            let record = directory.join(RECORD);
            if record.exists() && (self.image(name).is_some() || data.is_dir()) {
                return Ok(false);
            }
            let volume =
                Volume { owner: owner.map(str::to_owned), options: options.clone(), ..Volume::new(name, labels) };
            // Build the volume under a temporary name, so that a visible volume is always complete.
            let aside = tempfile::Builder::new().prefix(NEW).tempdir_in(&self.root)?;
            fs::create_dir(aside.path().join("_data"))?;
            crash_point!("volume.directory");
            // Any other mtime means that the volume has been used.
            volume.write(aside.path(), UNIX_EPOCH + Duration::from_millis(volume.created_at))?;
            crash_point!("volume.written");
            match fs::rename(aside.path(), &directory) {
                Ok(()) => drop(aside.keep()),
                // An older engine created volumes in place and could leave data without a record. Add the record.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::ENOTEMPTY)) => {
                    // Or a concurrent call has won, and the cluster may already know the id of its volume.
                    static REPAIRING: Mutex<()> = Mutex::new(());
                    let _repairing = REPAIRING.lock();
                    if record.exists() && data.is_dir() {
                        return Ok(false);
                    }
                    // The record comes first, so that an empty directory never has the id of deleted data.
                    fs::rename(aside.path().join(RECORD), &record)?;
                    fs::create_dir_all(&data)?;
                }
                Err(error) => return Err(error),
            }
            crash_point!("volume.named");
            fs::File::open(&self.root)?.sync_all()?;
            Ok(true)
        };
        let is_new = make().map_err(|source| VolumeError::Disk { what: "make", name: name.to_owned(), source })?;
        if is_new {
            self.emit(name, VolumeEvent::Created);
        }
        Ok(data)
    }

    /// Creates a named volume on request. An existing one is left unchanged.
    ///
    /// # Errors
    /// Fails if the name or an option is invalid, it exists with different options, or on an I/O error.
    pub fn create(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
    ) -> Result<(), VolumeError> {
        check_name(name)?;
        options::parse(options).map_err(|source| VolumeError::Options { name: name.to_owned(), source })?;
        match self.inspect(name) {
            Ok(present) if present.options == *options => return Ok(()),
            Ok(_) => return Err(VolumeError::Exists { name: name.to_owned() }),
            Err(VolumeError::Missing { .. }) => {}
            Err(error) => return Err(error),
        }
        self.make(name, labels, options, None).map(|_| ())
    }

    /// Call it before a client creates a volume. After a promotion, an empty one would pass for the data that continues elsewhere.
    ///
    /// # Errors
    /// Fails if this host has only superseded data of that name.
    pub fn check_not_superseded(&self, name: &str) -> Result<(), VolumeError> {
        let Err(VolumeError::Missing { name }) = self.inspect(name) else { return Ok(()) };
        let entries = fs::read_dir(&self.root).into_iter().flatten().filter_map(Result::ok);
        let similar =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|one| one.starts_with(&name));
        let volumes = similar.filter_map(|one| self.inspect(&one).ok());
        let aside = volumes.filter(|one| one.set_aside_from() == Some((&name, "superseded"))).map(|one| one.name).max();
        aside.map_or(Ok(()), |aside| Err(VolumeError::Superseded { name, aside }))
    }

    /// A container that has run with a volume must not continue with a new, empty one.
    pub(crate) fn check_remains(&self, name: &str) -> Result<(), VolumeError> {
        self.check_not_superseded(name)?;
        let Err(VolumeError::Missing { name }) = self.inspect(name) else { return Ok(()) };
        // Data without a record gets a new one.
        if self.root.join(&name).join("_data").exists() { Ok(()) } else { Err(VolumeError::Gone { name }) }
    }

    /// Mounts a volume's backing storage, if it has any, for a starting container.
    pub fn mount(&self, name: &str, container: &str) -> Result<(), VolumeError> {
        let volume = self.inspect(name)?;
        self.check_mounted(name)?;
        let source =
            options::parse(&volume.options).map_err(|source| VolumeError::Options { name: name.to_owned(), source })?;
        let Some(source) = source else { return Ok(()) };
        let data = self.root.join(name).join("_data");
        let what = format!("{} ({})", source.device, if source.kind.is_empty() { "bind" } else { &source.kind });
        self.mounts.take(name, container, &source, &data).map_err(|source| VolumeError::Mount {
            name: name.to_owned(),
            what,
            source,
        })
    }

    /// An unnamed temporary file on the volumes' disk.
    pub fn scratch(&self) -> io::Result<fs::File> {
        tempfile::tempfile_in(&self.root)
    }

    /// A temporary directory on the volumes' disk, accessible only to root. After a crash, the next start removes it.
    pub fn scratch_directory(&self) -> io::Result<tempfile::TempDir> {
        tempfile::Builder::new().prefix(NEW).permissions(fs::Permissions::from_mode(0o700)).tempdir_in(&self.root)
    }

    /// Renames a directory to a name that the next start deletes. A full disk has no room for a temporary one.
    pub fn discard(&self, directory: &Path) -> io::Result<PathBuf> {
        let trash = self.root.join(format!("{GONE}{:08x}", rand::random::<u32>()));
        fs::rename(directory, &trash).map(|()| trash)
    }

    /// The directory of all volumes.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Claims the volume for reading until a container starts with it. `None` if its data is being replaced or moved.
    pub(crate) fn claim_read(&self, name: &str) -> Option<ReadClaim> {
        self.claims.read(name)
    }

    /// Prevents containers that use the volume from starting. `None` if its data is being read, replaced or moved.
    pub(crate) fn claim_alone(&self, name: &str) -> Option<ExclusiveClaim> {
        self.claims.alone(name)
    }

    /// Called when a container that uses the volume starts.
    ///
    /// # Errors
    /// Fails if its data is being replaced or moved, or it is not [usable](Self::check_usable).
    pub fn begin_use(&self, name: &str) -> Result<(), VolumeError> {
        self.check_usable(name)?;
        if !self.claims.start(name) {
            return Err(VolumeError::Busy { name: name.to_owned() });
        }
        self.note_use(name);
        Ok(())
    }

    /// Releases a stopped container's volumes and unmounts the unused ones. Returns all failures.
    #[must_use]
    pub fn leave(&self, container: &str) -> Vec<String> {
        self.mounts.leave(container, |name| self.root.join(name).join("_data"))
    }

    /// Unmounts unused volumes. Call it after all running containers have acquired theirs.
    #[must_use]
    pub fn sweep(&self) -> Vec<String> {
        self.mounts.sweep(&self.root)
    }

    /// A volume's disk usage in bytes.
    pub fn size_bytes(&self, name: &str) -> Result<u64, VolumeError> {
        let data = self.data(name)?;
        bytes_below(&data).map_err(|source| VolumeError::Disk { what: "measure", name: name.to_owned(), source })
    }

    /// Like `size_bytes`, but returns `None` if the deadline passes.
    pub fn size_bytes_until(&self, name: &str, until: Instant) -> Result<Option<u64>, VolumeError> {
        let data = self.data(name)?;
        let counted = usage::bytes_below_until(&data, until);
        counted.map_err(|source| VolumeError::Disk { what: "measure", name: name.to_owned(), source })
    }

    /// Records a container's start or exit as the mtime of the volume's record. A failure only makes the displayed time
    /// stale.
    pub(crate) fn note_use(&self, name: &str) {
        let note = || fs::File::open(self.root.join(name).join(RECORD))?.set_modified(SystemTime::now());
        if let Err(error) = note() {
            tracing::debug!(volume = name, %error, "could not record the use of a volume");
        }
    }

    /// The last start or exit of a container that uses the volume, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn last_used_at(&self, volume: &Volume) -> Option<u64> {
        let modified = fs::metadata(self.root.join(&volume.name).join(RECORD)).ok()?.modified().ok()?;
        let modified = u64::try_from(modified.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()?;
        (modified != volume.created_at).then_some(modified)
    }

    /// Looks up a volume by name.
    pub fn inspect(&self, name: &str) -> Result<Volume, VolumeError> {
        check_name(name)?;
        let record = self.root.join(name).join(RECORD);
        let damaged = |error| {
            io::Error::other(format!(
                "{} is damaged ({error}), but not the data: see \"Missing volumes\" in docs/deploy/data.md",
                record.display()
            ))
        };
        let read = || -> io::Result<Volume> {
            let volume: Volume = serde_json::from_slice(&fs::read(&record)?).map_err(damaged)?;
            // A record without its data does not count as a volume. Other storage is not checked, because it may hang.
            if volume.options.is_empty() && self.image(name).is_none() {
                fs::metadata(self.root.join(name).join("_data"))?;
            }
            Ok(volume)
        };
        // Data that a restore replaced keeps its old record under a new name.
        read().map(|volume| Volume { name: name.to_owned(), ..volume }).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => VolumeError::Missing { name: name.to_owned() },
            _ => VolumeError::Disk { what: "read", name: name.to_owned(), source },
        })
    }

    /// A volume's data directory.
    pub fn data(&self, name: &str) -> Result<PathBuf, VolumeError> {
        self.mountpoint(name).and_then(|path| self.check_mounted(name).map(|()| path))
    }

    /// The same for listings, also while its image is not mounted.
    pub fn mountpoint(&self, name: &str) -> Result<PathBuf, VolumeError> {
        self.inspect(name).map(|_| self.root.join(name).join("_data"))
    }

    /// The paths of a volume's data and of its record of shipped files. Neither has to exist.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn shipped_paths(&self, name: &str) -> Result<(PathBuf, PathBuf), VolumeError> {
        check_name(name).map(|()| (self.root.join(name).join("_data"), self.root.join(name).join(SHIPPED)))
    }

    /// All volumes, sorted by name. Those with an unreadable record are skipped.
    #[must_use]
    pub fn list(&self) -> Vec<Volume> {
        let mut all: Vec<Volume> = self.inspect_all().filter_map(Result::ok).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Why [`Volumes::list`] skips volumes.
    pub(crate) fn unreadable(&self) -> impl Iterator<Item = VolumeError> {
        self.inspect_all().filter_map(Result::err).filter(|error| matches!(error, VolumeError::Disk { .. }))
    }

    fn inspect_all(&self) -> impl Iterator<Item = Result<Volume, VolumeError>> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().filter_map(Result::ok);
        entries.filter_map(|entry| Some(self.inspect(entry.file_name().to_str()?)))
    }

    /// Removes a volume and its data. `users` are the containers that use it.
    ///
    /// # Errors
    /// Fails if it is missing or in use, or on an I/O error.
    pub fn remove(&self, name: &str, users: Vec<String>) -> Result<(), VolumeError> {
        self.delete(name, users).map(|()| self.emit(name, VolumeEvent::Removed))
    }

    /// Like `remove`, but adds the volume to [`Volumes::removed`] before emitting the event.
    pub(crate) fn remove_on_purpose(&self, name: &str, users: Vec<String>) -> Result<(), VolumeError> {
        self.delete(name, users)?;
        self.note_removal(name);
        self.emitter.emit(|| EventData::Volume { name: name.to_owned(), kind: VolumeEvent::Removed });
        Ok(())
    }

    fn delete(&self, name: &str, users: Vec<String>) -> Result<(), VolumeError> {
        check_name(name)?;
        if !users.is_empty() {
            return Err(VolumeError::InUse { name: name.to_owned(), containers: users });
        }
        // Unmount first, so that the backing storage's files are not deleted.
        let unmounted =
            self.detach(name).and_then(|lock| mounted::unmount(&self.root.join(name).join("_data")).map(|()| lock));
        let _lock = unmounted.map_err(|source| VolumeError::Disk { what: "unmount", name: name.to_owned(), source })?;
        crash_point!("volume.unmounted");
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::NotFound => VolumeError::Missing { name: name.to_owned() },
            _ => VolumeError::Disk { what: "remove", name: name.to_owned(), source },
        };
        // Rename it first, so that a volume is never visible with partial data.
        let aside = self.discard(&self.root.join(name)).map_err(failed)?;
        crash_point!("volume.discarded");
        // Symlinks in the data are removed, not followed.
        remove_tree(&aside).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_lifecycle() {
        let place = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(&place.path().join("volumes")).unwrap();
        let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
        let data = volumes.ensure("data", &labels, None).unwrap();
        fs::write(data.join("file"), "kept").unwrap();
        assert_eq!(volumes.ensure("data", &BTreeMap::new(), None).unwrap(), data);
        assert!(data.join("file").exists());
        assert_eq!(volumes.list(), [volumes.inspect("data").unwrap()]);
        let volume = volumes.inspect("data").unwrap();
        assert_eq!((&volume.labels, volumes.last_used_at(&volume)), (&labels, None));
        volumes.note_use("data");
        assert!(volumes.last_used_at(&volume) >= Some(volume.created_at));
        assert!(matches!(volumes.remove("data", vec!["web".to_owned()]), Err(VolumeError::InUse { .. })));
        std::os::unix::fs::symlink(place.path(), data.join("link")).unwrap();
        volumes.remove("data", vec![]).unwrap();
        assert!(place.path().exists());
        assert!(matches!(volumes.remove("data", vec![]), Err(VolumeError::Missing { .. })));
        let left = [".new-1", ".gone-2"].map(|name| place.path().join("volumes").join(name));
        left.iter().for_each(|path| fs::create_dir_all(path.join("_data")).unwrap());
        let volumes = Volumes::open(&place.path().join("volumes")).unwrap();
        assert!(left.iter().all(|path| !path.exists()), "what was half done is taken away");
        fs::create_dir_all(place.path().join("volumes/old/_data/kept")).unwrap();
        volumes.ensure("old", &labels, None).unwrap();
        assert!(volumes.data("old").unwrap().join("kept").exists(), "data without a record gets one");
        assert_eq!(fs::read_dir(place.path().join("volumes")).unwrap().count(), 1);
        let id = volumes.inspect("old").unwrap().id();
        fs::remove_dir_all(volumes.data("old").unwrap()).unwrap();
        assert!(volumes.list().is_empty(), "a record without data is no volume");
        volumes.ensure("old", &labels, None).unwrap();
        assert_ne!(volumes.inspect("old").unwrap().id(), id);
        for bad in ["", "..", "a/b", "/etc", "-x"] {
            assert!(matches!(volumes.ensure(bad, &labels, None), Err(VolumeError::Name { .. })), "{bad}");
        }
    }
}
