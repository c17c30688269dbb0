//! The format version of the state directory. An older format is converted, and a backup of the state files is kept
//! until the upgrade is confirmed. A newer format is rejected before anything is changed.

use std::fs::{self, File};
use std::io::{self};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stack_model::FORMAT;
use stack_model::node::PROTOCOL;

/// The file that records the format version.
const MARK: &str = "format.json";
/// [`FORMAT`], with encrypted files. A directory has it only while `encryption_at_rest` is on.
const ENCRYPTED_FORMAT: u32 = 3;
/// One of the two, with a Raft log that needs [`Mark::protocol`]. Releases that do not know that field reject the number.
const PROTOCOL_FORMAT: u32 = 4;
/// The directory that holds pre-upgrade backups of the state files.
pub const KEPT: &str = "before-upgrade";

/// The format of a state directory and the release that last wrote it. Format 1 has no such file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    format: u32,
    release: String,
    /// The protocol that a daemon needs to read the Raft log. Only in [`PROTOCOL_FORMAT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocol: Option<u32>,
    /// Only in [`PROTOCOL_FORMAT`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    encrypted: bool,
}

/// The part of [`Mark`] that every later format keeps.
#[derive(Deserialize)]
struct Version {
    format: NonZeroU32,
    release: Option<String>,
}

impl Mark {
    fn is_encrypted(&self) -> bool {
        self.encrypted || self.format == ENCRYPTED_FORMAT
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(
        "{path} has format {format}, written by stackd {release}. This release reads formats up to {PROTOCOL_FORMAT} and \
         has changed nothing: install {release} or a later release"
    )]
    Newer {
        /// The state directory.
        path: PathBuf,
        format: u32,
        /// The release that wrote the state directory.
        release: String,
    },
    #[error(
        "the Raft log in {path} needs protocol {protocol}. This release has protocol {PROTOCOL} and has changed nothing: \
         install {release} or a later release"
    )]
    NewerProtocol { path: PathBuf, protocol: u32, release: String },
    #[error("{path} is damaged. Nothing was changed: see \"A damaged format.json\" in docs/operate/upgrades.md")]
    Damaged { path: PathBuf, source: serde_json::Error },
    #[error("cannot {action} {path}")]
    Disk {
        /// The failed operation, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

fn disk(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FormatError {
    let path = path.to_owned();
    move |source| FormatError::Disk { action, path, source }
}

/// The format of a state directory from this or an earlier release.
pub struct Readable(Option<Mark>);

/// Changes nothing.
///
/// # Errors
/// Fails if a newer release wrote the directory, or its format cannot be read.
pub fn check(directory: &Path) -> Result<Readable, FormatError> {
    match read_mark(directory)? {
        Some(Mark { protocol: Some(protocol), release, .. }) if protocol > PROTOCOL => {
            Err(FormatError::NewerProtocol { path: directory.to_owned(), protocol, release })
        }
        found => Ok(Readable(found)),
    }
}

impl Readable {
    /// Backs up the state files of an older format, and records this release.
    pub fn upgrade(self, directory: &Path) -> Result<(), FormatError> {
        let Self(found) = self;
        // A new host has no state files to back up.
        let is_in_use =
            found.is_some() || directory.join("images").exists() || directory.join("identity.json").exists();
        let format = found.as_ref().map_or(1, |mark| mark.format);
        if is_in_use && format < FORMAT {
            keep_records(directory, format)?;
            let release = found.as_ref().map_or("an earlier release", |mark| mark.release.as_str());
            tracing::info!(
                from = format,
                to = FORMAT,
                "upgraded the state directory of {release}; a backup of its state files is kept in {KEPT} until `stack \
                 cluster confirm-upgrade`"
            );
        }
        update_mark(directory, |_, _| {})
    }
}

pub fn is_encrypted(directory: &Path) -> bool {
    read_mark(directory).ok().flatten().is_some_and(|mark| mark.is_encrypted())
}

/// Records whether the directory may have encrypted files.
pub fn set_encrypted(directory: &Path, is_encrypted: bool) -> Result<(), FormatError> {
    update_mark(directory, |encrypted, _| *encrypted = is_encrypted)
}

/// Records that earlier releases cannot read the Raft log.
pub fn require_own_protocol(directory: &Path) -> Result<(), FormatError> {
    update_mark(directory, |_, protocol| *protocol = Some(PROTOCOL))
}

fn read_mark(directory: &Path) -> Result<Option<Mark>, FormatError> {
    let path = directory.join(MARK);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => return Ok(None),
        Err(error) => return Err(disk("read", &path)(error)),
    };
    let damaged = |source| FormatError::Damaged { path: path.clone(), source };
    let Version { format, release } = serde_json::from_slice(&text).map_err(damaged)?;
    if format.get() > PROTOCOL_FORMAT {
        let release = release.unwrap_or_else(|| "(unknown)".to_owned());
        return Err(FormatError::Newer { path: directory.to_owned(), format: format.get(), release });
    }
    serde_json::from_slice(&text).map(Some).map_err(damaged)
}

/// Writes the lowest format that can express the encryption and the protocol after `change`.
fn update_mark(directory: &Path, change: impl FnOnce(&mut bool, &mut Option<u32>)) -> Result<(), FormatError> {
    let (mut is_encrypted, mut protocol) =
        read_mark(directory)?.map_or((false, None), |mark| (mark.is_encrypted(), mark.protocol));
    change(&mut is_encrypted, &mut protocol);
    let (format, encrypted) = match (protocol, is_encrypted) {
        (Some(_), _) => (PROTOCOL_FORMAT, is_encrypted),
        (None, true) => (ENCRYPTED_FORMAT, false),
        (None, false) => (FORMAT, false),
    };
    let path = directory.join(MARK);
    let write = || {
        let text =
            serde_json::to_vec(&Mark { format, release: stack_program::VERSION.to_owned(), protocol, encrypted })?;
        let is_current = fs::read(&path).is_ok_and(|present| present == text);
        if is_current { Ok(()) } else { stack_durable::write(&path, stack_durable::PRIVATE, &text) }
    };
    write().map_err(disk("write", &path))
}

/// Backs up the state files before an upgrade: everything except container, image and volume data.
fn keep_records(directory: &Path, format: u32) -> Result<(), FormatError> {
    let kept = directory.join(KEPT);
    let (whole, partial) = (kept.join(format!("format-{format}")), kept.join("partial"));
    if whole.exists() {
        return Ok(());
    }
    let copied = || -> io::Result<()> {
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        fs::create_dir_all(&partial)?;
        fs::set_permissions(&kept, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        copy(directory, &partial, Path::new(""))?;
        nix::unistd::syncfs(File::open(&partial)?)?;
        fs::rename(&partial, &whole)
    };
    copied().map_err(disk("back up the pre-upgrade state files to", &kept))
}

/// Pure. Whether a path in the state directory is bulk data rather than a state file.
fn is_data(path: &Path) -> bool {
    let mut parts = path.iter().filter_map(|part| part.to_str());
    match (parts.next(), parts.next(), parts.next()) {
        (Some("snapshots" | "build" | KEPT | "stackd.lock"), ..) => true,
        (Some("images"), Some(name), _) => name != "images.redb",
        (Some("volumes"), Some(".standby" | ".replicas"), _) => true,
        (Some("volumes"), Some(_), Some(name)) => matches!(name, "_data" | "image" | "mnt"),
        (Some("containers"), Some(_), Some(name)) => name == "logs",
        _ => false,
    }
}

fn copy(from: &Path, to: &Path, below: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from.join(below))? {
        let entry = entry?;
        let path = below.join(entry.file_name());
        if is_data(&path) {
            continue;
        }
        let (kind, target) = (entry.file_type()?, to.join(&path));
        if kind.is_dir() {
            fs::create_dir(&target)?;
            fs::set_permissions(&target, entry.metadata()?.permissions())?;
            copy(from, to, &path)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Removes the pre-upgrade backups of the state files. Returns false if there are none.
pub fn confirm(directory: &Path) -> Result<bool, FormatError> {
    let kept = directory.join(KEPT);
    match fs::remove_dir_all(&kept) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(disk("remove", &kept)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(directory: &Path) -> Result<(), FormatError> {
        check(directory)?.upgrade(directory)
    }

    #[test]
    fn an_older_directory_keeps_its_records_and_a_newer_one_is_refused_unchanged() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path();
        for (path, text) in [
            ("identity.json", "{}"),
            ("agent/memory.json", "known"),
            ("containers/one/record.json", "one"),
            ("containers/one/logs/1.log", "long"),
            ("images/images.redb", "index"),
            ("images/blobs/a", "large"),
            ("volumes/rows/volume.json", "rows"),
            ("volumes/rows/_data/row", "first"),
        ] {
            fs::create_dir_all(directory.join(path).parent().unwrap()).unwrap();
            fs::write(directory.join(path), text).unwrap();
        }
        open(directory).unwrap();
        let kept = directory.join(KEPT).join("format-1");
        let has = |path: &str| kept.join(path).exists();
        assert!(has("identity.json") && has("agent/memory.json") && has("containers/one/record.json"));
        assert!(has("images/images.redb") && has("volumes/rows/volume.json"));
        assert!(!has("images/blobs") && !has("volumes/rows/_data") && !has("containers/one/logs") && !has(KEPT));
        // The next start has nothing to convert.
        fs::write(kept.join("identity.json"), "kept").unwrap();
        open(directory).unwrap();
        assert_eq!(fs::read_to_string(kept.join("identity.json")).unwrap(), "kept");
        assert!(confirm(directory).unwrap() && !confirm(directory).unwrap());

        for (format, protocol) in [(PROTOCOL_FORMAT + 1, None), (PROTOCOL_FORMAT, Some(PROTOCOL + 1))] {
            let newer =
                serde_json::to_vec(&Mark { format, release: "9.1.0+abc".to_owned(), protocol, encrypted: false })
                    .unwrap();
            fs::write(directory.join(MARK), &newer).unwrap();
            let rejected = open(directory).unwrap_err().to_string();
            assert!(rejected.contains("install 9.1.0+abc or a later release"), "{rejected}");
            assert_eq!(fs::read(directory.join(MARK)).unwrap(), newer);
        }
    }

    #[test]
    fn encryption_and_protocol_are_recorded_independently() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path();
        let reopened = || {
            open(directory).unwrap();
            (read_mark(directory).unwrap().unwrap().format, is_encrypted(directory))
        };
        assert_eq!(reopened(), (2, false));
        set_encrypted(directory, true).unwrap();
        assert_eq!(reopened(), (3, true));
        require_own_protocol(directory).unwrap();
        assert_eq!(reopened(), (4, true));
        set_encrypted(directory, false).unwrap();
        assert_eq!(reopened(), (4, false));
    }

    #[test]
    fn a_new_host_has_nothing_to_keep() {
        let place = tempfile::tempdir().unwrap();
        open(place.path()).unwrap();
        assert!(place.path().join(MARK).exists() && !place.path().join(KEPT).exists());
    }
}
