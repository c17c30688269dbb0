//! Snapshot directories: `containers/<id>/{upper,work,mount.json}` under the store root.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::removal::remove_tree;
use super::size_limit::{ProjectQuotas, SizeLimitError};
use crate::Image;
use stack_faults::crash_point;

/// Maximum length of a snapshot name.
const ID_LIMIT: usize = 128;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The name is invalid and could escape the store directory.
    #[error(
        "`{id}` is not a valid snapshot name: use at most 128 letters, digits, `_`, `.` and `-`, starting with a \
         letter or digit"
    )]
    BadName { id: String },
    #[error("snapshot `{id}` already exists")]
    Exists { id: String },
    #[error("there is no snapshot `{id}`")]
    Missing { id: String },
    /// The requested size limit cannot be applied.
    #[error(transparent)]
    SizeLimit(#[from] SizeLimitError),
    #[error("cannot {action} {path}")]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl SnapshotError {
    fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }
}

/// The overlayfs directories to mount as a container's root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverlayMount {
    /// The image's layers, top first. Never empty.
    pub lower: Vec<PathBuf>,
    /// The writable directory.
    pub upper: PathBuf,
    /// The overlayfs work directory, on the same file system as `upper`.
    pub work: PathBuf,
}

/// A host's snapshots. Only one process may have them open. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Snapshots {
    containers: PathBuf,
    preparing: PathBuf,
    trash: PathBuf,
    empty: PathBuf,
    quotas: ProjectQuotas,
}

impl Snapshots {
    /// Opens the store under `root`, creates its directories, and removes partial snapshots left by a crash.
    pub fn open(root: &Path) -> Result<Self, SnapshotError> {
        fs::create_dir_all(root).map_err(SnapshotError::io("create the directory", root))?;
        let quotas = ProjectQuotas::open(root).map_err(SnapshotError::io("open", root))?;
        let snapshots = Self {
            quotas,
            containers: root.join("containers"),
            preparing: root.join("preparing"),
            trash: root.join("trash"),
            empty: root.join("empty"),
        };
        for directory in [&snapshots.preparing, &snapshots.trash] {
            snapshots.each_project(directory, |project| snapshots.quotas.release(project))?;
            remove_tree(directory).map_err(SnapshotError::io("clear", directory))?;
        }
        for directory in [&snapshots.containers, &snapshots.preparing, &snapshots.trash, &snapshots.empty] {
            fs::create_dir_all(directory).map_err(SnapshotError::io("create the directory", directory))?;
        }
        snapshots.each_project(&snapshots.containers, |project| {
            snapshots.quotas.note(project);
            Ok(())
        })?;
        // Containers may leave setuid root binaries here, so deny access to other users.
        fs::set_permissions(root, fs::Permissions::from_mode(0o700))
            .map_err(SnapshotError::io("set the mode of", root))?;
        Ok(snapshots)
    }

    /// Calls `act` for the project id of each snapshot in `directory`.
    fn each_project(&self, directory: &Path, act: impl Fn(u32) -> io::Result<()>) -> Result<(), SnapshotError> {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(SnapshotError::io("list", directory))?,
        };
        for entry in entries {
            let home = entry.map_err(SnapshotError::io("list", directory))?.path();
            let found = self.quotas.of_snapshot(&home).map_err(SnapshotError::io("examine", &home))?;
            if let Some(project) = found {
                act(project).map_err(SnapshotError::io("release the size limit of", &home))?;
            }
        }
        Ok(())
    }

    /// Checks that the file system supports size limits. The error includes a remedy.
    pub fn check_size_limit(&self) -> Result<(), SizeLimitError> {
        self.quotas.check()
    }

    /// Creates the directories for a new snapshot of an image, with an optional size limit in bytes. Does not mount
    /// anything.
    ///
    /// # Errors
    /// Fails if the name is taken or invalid, or on an I/O error.
    pub fn prepare(&self, id: &str, image: &Image, size: Option<u64>) -> Result<OverlayMount, SnapshotError> {
        check(id)?;
        let home = self.containers.join(id);
        if home.exists() {
            return Err(SnapshotError::Exists { id: id.to_owned() });
        }
        let new = self.preparing.join(id);
        remove_tree(&new).map_err(SnapshotError::io("clear", &new))?;
        let (upper, work) = (new.join("upper"), new.join("work"));
        for directory in [&new, &upper, &work] {
            fs::create_dir(directory).map_err(SnapshotError::io("create the directory", directory))?;
        }
        let project = size.map(|bytes| self.quotas.limit(&[&upper, &work], bytes)).transpose()?;
        crash_point!("snapshot.directories");
        // The merged root takes its owner and mode from the upper directory. Use the image's owner, but always mode
        // 0755, as Docker does: archives are often created from directories with mode 0700, which would lock out other
        // users.
        let (user, group) = match &image.root_template {
            Some(template) => {
                let found = fs::metadata(template).map_err(SnapshotError::io("examine", template))?;
                (found.uid(), found.gid())
            }
            None => (0, 0),
        };
        std::os::unix::fs::chown(&upper, Some(user), Some(group))
            .map_err(SnapshotError::io("set the owner of", &upper))?;
        fs::set_permissions(&upper, fs::Permissions::from_mode(0o755))
            .map_err(SnapshotError::io("set the mode of", &upper))?;

        let mut lower = image.lower_directories();
        if lower.is_empty() {
            lower.push(self.empty.clone());
        }
        let mount = OverlayMount { lower, upper: home.join("upper"), work: home.join("work") };
        let note = new.join("mount.json");
        serde_json::to_vec(&mount)
            .map_err(io::Error::from)
            .and_then(|text| fs::write(&note, text))
            .map_err(SnapshotError::io("write", &note))?;
        crash_point!("snapshot.noted");
        match fs::rename(&new, &home) {
            Ok(()) => {}
            Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::ENOTEMPTY)) => {
                return Err(SnapshotError::Exists { id: id.to_owned() });
            }
            Err(error) => return Err(SnapshotError::io("name", &home)(error)),
        }
        crash_point!("snapshot.named");
        if let Some(project) = project {
            project.keep();
        }
        fs::File::open(&self.containers)
            .and_then(|directory| directory.sync_all())
            .map_err(SnapshotError::io("sync", &self.containers))?;
        Ok(mount)
    }

    /// The lower directories for a read-only overlay of an image, top first. A single directory is the whole image.
    #[must_use]
    pub fn read_only(&self, image: &Image) -> Vec<PathBuf> {
        let mut lower = image.lower_directories();
        if lower.len() < 2 {
            // Whiteouts only take effect in an overlay, so add an empty layer to force one.
            lower.push(self.empty.clone());
        }
        lower
    }

    /// Returns the mount of a previously prepared snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot does not exist or its metadata cannot be read.
    pub fn get(&self, id: &str) -> Result<OverlayMount, SnapshotError> {
        check(id)?;
        let note = self.containers.join(id).join("mount.json");
        let text = match fs::read(&note) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(SnapshotError::Missing { id: id.to_owned() });
            }
            response => response.map_err(SnapshotError::io("read", &note))?,
        };
        serde_json::from_slice(&text).map_err(|error| SnapshotError::io("understand", &note)(error.into()))
    }

    /// Removes a snapshot and all its data. It must be unmounted. A missing snapshot is not an error.
    ///
    /// # Errors
    /// Fails on an I/O error. Leftovers are removed when the store is reopened.
    pub fn remove(&self, id: &str) -> Result<(), SnapshotError> {
        check(id)?;
        let home = self.containers.join(id);
        // A full disk has no room for a temporary directory.
        let trash = self.trash.join(format!("snapshot-{:016x}", rand::random::<u64>()));
        match fs::rename(&home, &trash) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(SnapshotError::io("remove", home)(error)),
        }
        crash_point!("snapshot.discarded");
        let project = self.quotas.of_snapshot(&trash).map_err(SnapshotError::io("examine", &trash))?;
        if let Some(project) = project {
            self.quotas.release(project).map_err(SnapshotError::io("release the size limit of", &trash))?;
        }
        remove_tree(&trash).map_err(SnapshotError::io("remove", trash))
    }

    /// Lists all snapshot names, sorted.
    pub fn list(&self) -> Result<Vec<String>, SnapshotError> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.containers).map_err(SnapshotError::io("list", &self.containers))? {
            let entry = entry.map_err(SnapshotError::io("list", &self.containers))?;
            if let Ok(id) = entry.file_name().into_string()
                && check(&id).is_ok()
            {
                ids.push(id);
            }
        }
        ids.sort();
        Ok(ids)
    }
}

fn check(id: &str) -> Result<(), SnapshotError> {
    let good = id.len() <= ID_LIMIT
        && id.starts_with(|first: char| first.is_ascii_alphanumeric())
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'));
    if good { Ok(()) } else { Err(SnapshotError::BadName { id: id.chars().take(ID_LIMIT).collect() }) }
}
