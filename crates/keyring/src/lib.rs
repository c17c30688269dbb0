//! Encryption at rest. A [`Keyring`] is attached to a state directory, like a mount, and [`read`] and [`write`] use it for every
//! path below that directory. The owners of the files need no key, and elsewhere the same calls read and write plain files.

mod cipher;

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::RwLock;

pub use self::cipher::{DecryptError, Key, KeyError, KeyId, Keyring, key_of};

static ATTACHED: RwLock<Vec<(PathBuf, Keyring)>> = RwLock::new(Vec::new());

/// Uses `keyring` for all paths below `directory`, until the process ends or another keyring replaces it.
pub fn attach(directory: &Path, keyring: Keyring) {
    let mut attached = ATTACHED.write();
    attached.retain(|(other, _)| other != directory);
    attached.push((directory.to_owned(), keyring));
}

/// The keyring for a path. Outside of attached directories it is empty: it encrypts nothing, and rejects encrypted data.
#[must_use]
pub fn of(path: &Path) -> Keyring {
    let attached = ATTACHED.read();
    let found = attached.iter().find(|(directory, _)| path.starts_with(directory));
    found.map(|(_, keyring)| keyring.clone()).unwrap_or_default()
}

/// Reads a file, and decrypts it if it is encrypted.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] if it cannot be decrypted.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    Ok(of(path).decrypt(std::fs::read(path)?)?)
}

/// Replaces a private file durably, encrypted if its directory has a key.
pub fn write(path: &Path, content: Vec<u8>) -> io::Result<()> {
    stack_durable::write(path, stack_durable::PRIVATE, &of(path).encrypt(content)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_below_the_directory_are_encrypted() {
        let (inside, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        attach(inside.path(), Keyring::new(Key::parse_lines(&"k".repeat(32)).unwrap(), true));
        for (directory, is_encrypted) in [(&inside, true), (&outside, false)] {
            let path = directory.path().join("file");
            write(&path, b"content".to_vec()).unwrap();
            assert_eq!(key_of(&std::fs::read(&path).unwrap()).is_some(), is_encrypted);
            assert_eq!(read(&path).unwrap(), b"content");
        }
        std::fs::copy(inside.path().join("file"), outside.path().join("file")).unwrap();
        assert_eq!(read(&outside.path().join("file")).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
