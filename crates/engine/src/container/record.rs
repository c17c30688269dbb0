//! Container records on disk: `containers/ID/record.json`, written before any action.

use std::fs::{self, File};
use std::io::{self};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stack_shim::launch::{Cgroups, IdRange};
use stack_shim::protocol::ExitRecord;

use super::ExitStatus;
use super::errors::RecordError;
use super::roots::OverlayDirectories;
use crate::config::{ContainerConfig, ContainerId};
use crate::selinux::SelinuxLabels;
use stack_durable::{Replacement, sync_directory};
use stack_faults::crash_point;
use stack_oci::ImageDefaults;

/// The prefix of a record file that is still being written.
const TEMPORARY_PREFIX: &str = ".record-";

/// The marker files of a container that is being removed, and whether each keeps its anonymous volumes.
const REMOVING: [(&str, bool); 2] = [("removing", false), ("removing-without-volumes", true)];

/// A container's persistent state. Only the engine writes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub id: ContainerId,
    pub config: ContainerConfig,
    pub image_digest: String,
    pub image: ImageDefaults,
    pub overlay: OverlayDirectories,
    /// The mounted images, as resolved at creation.
    #[serde(default)]
    pub mounted_images: Vec<MountedImage>,
    /// Milliseconds since the Unix epoch.
    pub created_at: u64,
    /// The number of start attempts.
    pub starts: u64,
    /// Restarts by policy since the last manual start.
    #[serde(default)]
    pub restarts: u32,
    /// The container was stopped manually, so its restart policy does not apply.
    #[serde(default)]
    pub stopped: bool,
    /// Whether a removal in progress keeps the anonymous volumes. Encoded in the name of the marker file.
    #[serde(skip)]
    pub keeps_volumes: bool,
    /// The cgroups of the latest start.
    pub cgroups: Cgroups,
    /// The user namespace ids of the latest start. `None`: the host's.
    #[serde(default)]
    pub users: Option<IdRange>,
    /// `None` if this host did not label containers when it was created or last started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selinux: Option<SelinuxLabels>,
    /// How the run before the latest start ended. Failed starts do not count as runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_run: Option<ExitStatus>,
    pub state: RecordedState,
}

/// An image that is mounted in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountedImage {
    /// The mount target, as configured.
    pub target: String,
    /// The manifest digest.
    pub digest: String,
    /// Its layers, the topmost first.
    pub layers: Vec<PathBuf>,
}

/// The last state that the engine intended or observed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RecordedState {
    Created,
    /// The container was started. Only its shim knows the current state.
    Started,
    Exited(ExitStatus),
    Removing,
}

/// Whether a file in a container's directory is its record or a part of one. Records contain environment variables.
#[must_use]
pub fn is_record_file(name: &str) -> bool {
    name == "record.json" || name.starts_with(TEMPORARY_PREFIX)
}

/// The records of one engine.
#[derive(Debug, Clone)]
pub(crate) struct Records {
    root: PathBuf,
}

impl Records {
    pub fn open(root: PathBuf) -> Result<Self, RecordError> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&root).map_err(|source| RecordError::Disk {
            what: "make",
            path: root.clone(),
            source,
        })?;
        Ok(Self { root })
    }

    pub fn directory(&self, id: &ContainerId) -> PathBuf {
        self.root.join(id.as_str())
    }

    pub fn exit_file(&self, id: &ContainerId) -> PathBuf {
        self.directory(id).join("exit.json")
    }

    /// Creates a new container's directory. This comes first, so that anything left by a crash can be found.
    pub fn begin(&self, id: &ContainerId) -> Result<(), RecordError> {
        let path = self.directory(id);
        let made = fs::DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|source| RecordError::Disk { what: "make", path, source })
    }

    /// Saves a container's record durably.
    pub fn save(&self, record: &Record) -> Result<(), RecordError> {
        let directory = self.directory(&record.id);
        let path = directory.join("record.json");
        let write = || -> io::Result<()> {
            let is_new = !path.exists();
            let file = Replacement::concurrent(&path, stack_durable::PRIVATE, TEMPORARY_PREFIX)?
                .with(&stack_keyring::of(&path).encrypt(serde_json::to_vec(record)?)?)?;
            file.file().sync_all()?;
            crash_point!("record.written");
            file.rename()?;
            crash_point!("record.named");
            sync_directory(&directory)?;
            if is_new {
                sync_directory(&self.root)?;
            }
            Ok(())
        };
        write().map_err(|source| RecordError::Disk { what: "write", path: path.clone(), source })
    }

    /// A container's record. `None` if it is missing or unreadable.
    pub fn read(&self, id: &ContainerId) -> Option<Record> {
        let bytes = stack_keyring::read(&self.directory(id).join("record.json")).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    /// The exit record of start number `attempt`, if the shim has written it.
    pub fn exit(&self, id: &ContainerId, attempt: u64) -> Option<ExitRecord> {
        let bytes = fs::read(self.exit_file(id)).ok()?;
        serde_json::from_slice::<ExitRecord>(&bytes).ok().filter(|record| record.attempt == attempt)
    }

    /// Marks a container as being removed. The marker is an empty file, so a crash cannot tear it. File systems keep
    /// directory operations in order, so it needs no fsync before the deletions that follow.
    pub fn mark_removing(&self, id: &ContainerId, keeps_volumes: bool) -> Result<(), RecordError> {
        let (name, _) = REMOVING[usize::from(keeps_volumes)];
        let path = self.directory(id).join(name);
        File::create(&path).map(drop).map_err(|source| RecordError::Disk { what: "write", path, source })
    }

    /// Removes only the record. A directory without a record is cleaned up on load, and the snapshot with it.
    pub fn forget(&self, id: &ContainerId) -> Result<(), RecordError> {
        let record = self.directory(id).join("record.json");
        match fs::remove_file(&record) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(RecordError::Disk { what: "remove", path: record, source });
            }
            _ => {
                crash_point!("record.removed");
            }
        }
        Ok(())
    }

    pub fn remove(&self, id: &ContainerId) -> Result<(), RecordError> {
        // The record goes before the marker.
        self.forget(id)?;
        let path = self.directory(id);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(|source| RecordError::Disk { what: "remove", path, source }),
        }
    }

    /// Loads all records.
    ///
    /// # Errors
    /// Fails if this process lacks resources such as file descriptors, which does not mean that the records are
    /// damaged.
    pub fn load(&self) -> Result<Loaded, RecordError> {
        let disk = |path: &Path, source| RecordError::Disk { what: "read", path: path.to_owned(), source };
        let mut loaded = Loaded::default();
        for entry in fs::read_dir(&self.root).map_err(|source| disk(&self.root, source))? {
            let directory = entry.map_err(|source| disk(&self.root, source))?.path();
            let path = directory.join("record.json");
            let id = directory.file_name().and_then(|name| name.to_str()).and_then(|name| name.parse().ok());
            let Some(id) = id else {
                loaded.warnings.push(format!("{} does not belong to a container", directory.display()));
                continue;
            };
            let problem = match stack_keyring::read(&path) {
                Ok(bytes) => match serde_json::from_slice::<Record>(&bytes) {
                    Ok(mut record) if record.id == id => {
                        for (name, keeps_volumes) in REMOVING {
                            if directory.join(name).exists() {
                                (record.state, record.keeps_volumes) = (RecordedState::Removing, keeps_volumes);
                            }
                        }
                        loaded.warnings.extend(remove_partial_records(&directory));
                        loaded.records.push(record);
                        continue;
                    }
                    Ok(record) => format!("{} belongs to container {}", path.display(), record.id),
                    Err(error) => format!("{} is corrupt: {error}", path.display()),
                },
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    loaded.unfinished.push(id);
                    continue;
                }
                Err(error) if is_resource_exhaustion(&error) => return Err(disk(&path, error)),
                Err(error) => format!("{} cannot be read: {error}", path.display()),
            };
            loaded.damaged.push((id, problem));
        }
        Ok(loaded)
    }

    /// Moves a container's directory aside for inspection. Returns the new path.
    pub fn set_aside(&self, id: &ContainerId, now: u64) -> Result<PathBuf, RecordError> {
        let aside = self.root.with_file_name("containers-damaged");
        let place = aside.join(format!("{id}-{now}"));
        let moved = || -> io::Result<()> {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
            fs::rename(self.directory(id), &place)?;
            sync_directory(&aside)?;
            sync_directory(&self.root)
        };
        moved().map_err(|source| RecordError::Disk { what: "move", path: self.directory(id), source })?;
        Ok(place)
    }
}

/// Removes partial records that a killed process left. Returns a warning for each that could not be removed.
fn remove_partial_records(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().filter_map(Result::ok);
    let unnamed = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(TEMPORARY_PREFIX.as_bytes()));
    let removed = unnamed.map(|entry| (entry.path(), fs::remove_file(entry.path())));
    removed
        .filter_map(|(path, outcome)| Some(format!("{} cannot be removed: {}", path.display(), outcome.err()?)))
        .collect()
}

/// The result of loading the records.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub records: Vec<Record>,
    /// Containers without a record, whose creation or removal was interrupted.
    pub unfinished: Vec<ContainerId>,
    /// Containers with an unusable record, and its error.
    pub damaged: Vec<(ContainerId, String)>,
    /// Other problems.
    pub warnings: Vec<String>,
}

/// Whether the error is resource exhaustion in this process or on the host.
pub(crate) fn is_resource_exhaustion(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}

/// Converts a shim's exit record for callers.
pub(crate) fn exit_status(record: &ExitRecord) -> ExitStatus {
    ExitStatus {
        code: record.code,
        signal: record.signal,
        oom: record.oom,
        started_at: record.started_at.map(|nanoseconds| nanoseconds / 1_000_000),
        finished_at: record.finished_at / 1_000_000,
        error: record.failure.as_ref().map(ToString::to_string),
    }
}

impl Record {
    /// Its name, or its id if it has none.
    pub fn name(&self) -> String {
        self.config.name.clone().unwrap_or_else(|| self.id.to_string())
    }

    /// The exit status of a container whose shim did not respond within this time.
    pub fn unresponsive_exit(now: u64, timeout: Duration) -> ExitStatus {
        let error = format!(
            "its shim did not respond for {} s after the daemon restarted, so the container was killed",
            timeout.as_secs()
        );
        ExitStatus { error: Some(error), ..Self::unknown_exit(now) }
    }

    /// The exit status when neither a shim nor an exit record is left.
    pub fn unknown_exit(now: u64) -> ExitStatus {
        ExitStatus {
            code: 137,
            signal: None,
            oom: false,
            started_at: None,
            finished_at: now,
            error: Some(
                "its shim exited without recording an exit code: it was killed, or the host went down".to_owned(),
            ),
        }
    }
}
