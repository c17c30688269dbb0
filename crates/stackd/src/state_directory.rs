//! Opens the state directory. Everything that can reject it is read before the first file is converted.

use std::error::Error;
use std::fs::{File, OpenOptions};
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};
use stack_identity::NodeIdentity;
use stack_images::records::RecordStore;

use crate::daemon::Failure;
use crate::{encryption_at_rest, format};

/// Locks the directory, and converts it to the format of this release and to the configured key.
pub async fn open(directory: &Path, encryption: &encryption_at_rest::Settings) -> Result<Flock<File>, Failure> {
    let lock = lock(directory)?;
    let format = format::check(directory)?;
    let keys = encryption_at_rest::attach(directory, encryption).await?;
    let images = directory.join("images").join("images.redb");
    NodeIdentity::load(directory).map_err(|error| unreadable(&error))?;
    RecordStore::check(&images).map_err(|error| format!("{}: {}", images.display(), unreadable(&error)))?;
    format.upgrade(directory)?;
    keys.convert(directory)?;
    Ok(lock)
}

fn unreadable(error: &dyn Error) -> String {
    let text = stack_faults::full_text(error);
    format!("{text}. Nothing was changed: put the file back, or see docs/operate/hosts.md for what is lost without it")
}

/// Two daemons would undo each other's work.
fn lock(directory: &Path) -> Result<Flock<File>, Failure> {
    let path = directory.join("stackd.lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|error| format!("cannot open {}: {error}", path.display()))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map_err(|(_, error)| format!("another stackd is using {}: {error}", directory.display()).into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::PathBuf;

    use super::*;

    fn contents(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).ok())).collect()
    }

    async fn rejection(directory: &Path) -> String {
        fs::write(directory.join("stackd.lock"), "").unwrap();
        fs::create_dir_all(directory.join("images")).unwrap();
        let before = contents(directory);
        let error = open(directory, &encryption_at_rest::Settings::default()).await.unwrap_err();
        assert_eq!(contents(directory), before, "{error}");
        error.to_string()
    }

    #[tokio::test]
    async fn a_rejected_directory_is_unchanged() {
        let encrypted = ("keyring.json", r#"{"keys":["86971b37"]}"#);
        let cases: [(&[(&str, &str)], &str); 10] = [
            (
                &[("format.json", r#"{"format":3,"release":"0.2.0"}"#), encrypted],
                "no key. Nothing was changed: configure",
            ),
            (&[encrypted], "provides no key"),
            (&[("keyring.json", "")], "configure the key and remove the file"),
            (&[("format.json", r#"{"format":2,"release":"0.2.0"}"#), ("identity.json", "{")], "identity.json"),
            (&[("identity.json", "{")], "identity.json"),
            (&[("format.json", r#"{"format":5,"release":"9.1.0"}"#)], "install 9.1.0 or a later release"),
            (&[("format.json", r#"{"format":4,"release":"9.1.0","protocol":99}"#)], "install 9.1.0 or a later release"),
            (&[("format.json", r#"{"format":9,"protocol":[]}"#)], "has format 9"),
            (&[("format.json", r#"{"format":0,"release":"0.2.0"}"#)], "is damaged"),
            (&[("format.json", "")], "is damaged"),
        ];
        for (files, expected) in cases {
            let place = tempfile::tempdir().unwrap();
            files.iter().for_each(|(name, text)| fs::write(place.path().join(name), text).unwrap());
            let error = rejection(place.path()).await;
            assert!(error.contains(expected), "{files:?}: {error}");
        }
    }

    #[tokio::test]
    async fn truncated_image_records_are_rejected_before_the_upgrade() {
        let place = tempfile::tempdir().unwrap();
        let images = place.path().join("images");
        drop(stack_images::ImageStore::open(&images, Default::default()).unwrap());
        for length in [5_000, 0] {
            OpenOptions::new().write(true).open(images.join("images.redb")).unwrap().set_len(length).unwrap();
            assert!(rejection(place.path()).await.contains("images.redb"));
        }
    }

    #[tokio::test]
    async fn a_dangling_link_is_not_taken_for_the_first_format() {
        let place = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("missing", place.path().join("format.json")).unwrap();
        assert!(rejection(place.path()).await.starts_with("cannot read"));
    }
}
