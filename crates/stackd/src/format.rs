//! The format version of the state directory. An older format is converted, and a backup of the state files is kept
//! until the upgrade is confirmed. A newer format is rejected before anything is changed.

use std::fs::{self, File};
use std::io::{self};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stack_model::FORMAT;

/// The file that records the format version.
const MARK: &str = "format.json";
/// [`FORMAT`], with encrypted files. A directory has it only while `encryption_at_rest` is on.
const ENCRYPTED_FORMAT: u32 = 3;
/// The directory that holds pre-upgrade backups of the state files.
pub const KEPT: &str = "before-upgrade";

/// The format of a state directory and the release that last wrote it. Format 1 has no such file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    format: u32,
    release: String,
}

#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(
        "{path} has format {format}, written by stackd {release}. This release reads formats up to {ENCRYPTED_FORMAT} and \
         has changed nothing: install {release} or a later release"
    )]
    Newer {
        /// The state directory.
        path: PathBuf,
        format: u32,
        /// The release that wrote the state directory.
        release: String,
    },
    #[error("cannot read the format in {path}")]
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

/// Opens a state directory from this or an earlier release.
///
/// # Errors
/// Fails if a newer release wrote it, or on an I/O error.
pub fn open(directory: &Path) -> Result<(), FormatError> {
    let path = directory.join(MARK);
    let found: Option<Mark> = match fs::read(&path) {
        Ok(text) => {
            Some(serde_json::from_slice(&text).map_err(|source| FormatError::Damaged { path: path.clone(), source })?)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(disk("read", &path)(error)),
    };
    if let Some(Mark { format, release }) = found.clone().filter(|mark| mark.format > ENCRYPTED_FORMAT) {
        return Err(FormatError::Newer { path: directory.to_owned(), format, release });
    }
    // A new host has no state files to back up.
    let is_in_use = found.is_some() || directory.join("images").exists() || directory.join("identity.json").exists();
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
    write_mark(directory, format.max(FORMAT))
}

pub fn is_encrypted(directory: &Path) -> bool {
    let mark = fs::read(directory.join(MARK)).ok().and_then(|text| serde_json::from_slice::<Mark>(&text).ok());
    mark.is_some_and(|mark| mark.format == ENCRYPTED_FORMAT)
}

/// Records whether the directory may have encrypted files.
pub fn set_encrypted(directory: &Path, is_encrypted: bool) -> Result<(), FormatError> {
    write_mark(directory, if is_encrypted { ENCRYPTED_FORMAT } else { FORMAT })
}

fn write_mark(directory: &Path, format: u32) -> Result<(), FormatError> {
    let path = directory.join(MARK);
    let write = || {
        let text = serde_json::to_vec(&Mark { format, release: stack_program::VERSION.to_owned() })?;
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
        (Some("volumes"), Some(_), Some(name)) => name == "_data",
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

        let newer =
            serde_json::to_vec(&Mark { format: ENCRYPTED_FORMAT + 1, release: "9.1.0+abc".to_owned() }).unwrap();
        fs::write(directory.join(MARK), &newer).unwrap();
        let rejected = open(directory).unwrap_err().to_string();
        assert!(rejected.contains("install 9.1.0+abc or a later release"), "{rejected}");
        assert_eq!(fs::read(directory.join(MARK)).unwrap(), newer);
    }

    #[test]
    fn a_new_host_has_nothing_to_keep() {
        let place = tempfile::tempdir().unwrap();
        open(place.path()).unwrap();
        assert!(place.path().join(MARK).exists() && !place.path().join(KEPT).exists());
    }
}
