//! Backup encryption and storage. Files use the [age](https://age-encryption.org/v1) format, with a passphrase or
//! public keys, so `age -d` can also decrypt them.

mod bucket;
mod name;
mod place;
mod stream;

use std::fmt;
use std::io::{Read, Write as _};

use age::secrecy::SecretString;
use age::{Decryptor, Encryptor, scrypt, x25519};
use zeroize::Zeroizing;

pub use bucket::{Address, Bucket, BucketError, parts};
pub use name::{ARCHIVE, BackupName, ENCRYPTED};
pub use place::{Place, PlaceError, Pruned};
pub use stream::{ByteStream, open_stream, seal_stream};

/// Maximum scrypt work factor. 2^20 rounds take seconds, while a corrupt file could demand hours.
const MAX_WORK: u8 = 20;
/// The work factor of new backups, which needs 256 MiB. age would time the CPU, and choose a weak one under load, or one above
/// [`MAX_WORK`].
const WORK: u8 = 18;

/// The passphrase or public keys used to encrypt a file.
#[derive(Clone)]
pub enum Lock {
    Passphrase(SecretString),
    /// Any one of these recipients can decrypt the file.
    #[expect(deprecated, reason = "stored schedules have X25519 keys, and `age-keygen` makes them by default")]
    Recipients(Vec<x25519::Recipient>),
}

/// The passphrase or secret keys used to decrypt a file.
pub enum Key {
    Passphrase(SecretString),
    /// age secret keys.
    Identities(Vec<x25519::Identity>),
}

impl fmt::Debug for Lock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Passphrase(_) => "Passphrase",
            Self::Recipients(_) => "Recipients",
        })
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Passphrase(_) => "Passphrase",
            Self::Identities(_) => "Identities",
        })
    }
}

/// An invalid passphrase or key. Messages never include the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the passphrase is empty")]
    NoPassphrase,
    #[error("line {line} is not an age public key, which starts with `age1`")]
    Recipient {
        /// The line number, starting at 1.
        line: usize,
    },
    #[error("line {line} is not an age secret key, which starts with `AGE-SECRET-KEY-1`")]
    Identity {
        /// The line number, starting at 1.
        line: usize,
    },
    /// The input contains only comments.
    #[error("no key found")]
    NoKey,
}

#[derive(Debug, thiserror::Error)]
pub enum SealError {
    #[error("this is not an encrypted backup, or its header is corrupt")]
    NoFile,
    #[error("the backup was encrypted with a different key or passphrase")]
    WrongKey,
    /// A key was given for a passphrase-encrypted file, or vice versa.
    #[error("the backup was encrypted {made}")]
    OtherKind { made: &'static str },
    #[error("the backup is corrupt or truncated")]
    Damaged(#[source] std::io::Error),
    #[error("cannot encrypt")]
    Encrypt(#[from] age::EncryptError),
    #[error("cannot encrypt")]
    Write(#[from] std::io::Error),
}

/// The lines of a key file, without comments.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let numbered = text
        .lines()
        .enumerate()
        .map(|(index, line)| (index + 1, line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')));
    numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

fn passphrase(text: &str) -> Result<SecretString, KeyError> {
    // Editors add a trailing newline.
    let text = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if text.is_empty() { Err(KeyError::NoPassphrase) } else { Ok(SecretString::from(text.to_owned())) }
}

impl Lock {
    /// Parses a passphrase from a file or from user input.
    ///
    /// # Errors
    /// Fails if it is empty.
    pub fn passphrase(text: &str) -> Result<Self, KeyError> {
        passphrase(text).map(Self::Passphrase)
    }

    /// Parses age public keys, one per line.
    ///
    /// # Errors
    /// Fails if a line is not a public key.
    pub fn recipients(text: &str) -> Result<Self, KeyError> {
        let parse = |(line, text): (usize, &str)| text.parse().map_err(|_| KeyError::Recipient { line });
        let recipients = lines(text).map(parse).collect::<Result<Vec<_>, _>>()?;
        if recipients.is_empty() { Err(KeyError::NoKey) } else { Ok(Self::Recipients(recipients)) }
    }
}

impl Key {
    /// Parses a passphrase from a file or from user input.
    ///
    /// # Errors
    /// Fails if it is empty.
    pub fn passphrase(text: &str) -> Result<Self, KeyError> {
        passphrase(text).map(Self::Passphrase)
    }

    /// Parses a file written by `age-keygen`.
    ///
    /// # Errors
    /// Fails if a line is not a secret key.
    pub fn identities(text: &str) -> Result<Self, KeyError> {
        let parse = |(line, text): (usize, &str)| text.parse().map_err(|_| KeyError::Identity { line });
        let identities = lines(text).map(parse).collect::<Result<Vec<_>, _>>()?;
        if identities.is_empty() { Err(KeyError::NoKey) } else { Ok(Self::Identities(identities)) }
    }
}

fn encryptor(lock: &Lock) -> Result<Encryptor, SealError> {
    Ok(match lock {
        Lock::Passphrase(passphrase) => {
            let mut recipient = scrypt::Recipient::new(passphrase.clone());
            recipient.set_work_factor(WORK);
            Encryptor::with_recipients(std::iter::once(&recipient as &dyn age::Recipient))?
        }
        Lock::Recipients(recipients) => {
            Encryptor::with_recipients(recipients.iter().map(|recipient| recipient as &dyn age::Recipient))?
        }
    })
}

/// Encrypts data in memory.
pub fn seal(content: &[u8], lock: &Lock) -> Result<Vec<u8>, SealError> {
    let mut sealed = Vec::with_capacity(content.len() + content.len() / 4096 + 1024);
    let mut writer = encryptor(lock)?.wrap_output(&mut sealed)?;
    writer.write_all(content)?;
    writer.finish()?;
    Ok(sealed)
}

/// Decrypts a whole file in memory.
pub fn open(sealed: &[u8], key: &Key) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let mut content = Zeroizing::new(Vec::with_capacity(sealed.len()));
    decrypt(sealed, key)?.read_to_end(&mut content).map_err(SealError::Damaged)?;
    Ok(content)
}

fn decrypt<R: Read>(sealed: R, key: &Key) -> Result<impl Read + use<R>, SealError> {
    let decryptor = Decryptor::new(sealed).map_err(|_| SealError::NoFile)?;
    match (decryptor.is_scrypt(), key) {
        (true, Key::Identities(_)) => return Err(SealError::OtherKind { made: "with a passphrase" }),
        (false, Key::Passphrase(_)) => return Err(SealError::OtherKind { made: "with an age key" }),
        (true, Key::Passphrase(_)) | (false, Key::Identities(_)) => {}
    }
    let reader = match key {
        Key::Passphrase(passphrase) => {
            let mut identity = scrypt::Identity::new(passphrase.clone());
            identity.set_max_work_factor(MAX_WORK);
            decryptor.decrypt(std::iter::once(&identity as &dyn age::Identity))
        }
        Key::Identities(identities) => {
            decryptor.decrypt(identities.iter().map(|identity| identity as &dyn age::Identity))
        }
    };
    reader.map_err(|_| SealError::WrongKey)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_decrypts_only_with_its_key() {
        let content = vec![7; 200_000];
        #[expect(deprecated, reason = "the keys that users have")]
        let (secret, other) = (x25519::Identity::generate(), x25519::Identity::generate());
        let text = format!("\u{feff}# public key: {}\r\n\r\n {} \r\n", secret.to_public(), secret.to_public());
        let sealed = seal(&content, &Lock::recipients(&text).unwrap()).unwrap();
        let key = |identity: &x25519::Identity| {
            use age::secrecy::ExposeSecret as _;
            Key::identities(identity.to_string().expose_secret()).unwrap()
        };
        assert_eq!(*open(&sealed, &key(&secret)).unwrap(), content);
        assert!(matches!(open(&sealed, &key(&other)), Err(SealError::WrongKey)));
        assert!(matches!(open(&sealed, &Key::passphrase("x").unwrap()), Err(SealError::OtherKind { .. })));
        assert!(matches!(open(&sealed[..sealed.len() - 20], &key(&secret)), Err(SealError::Damaged(_))));
        let mut changed = sealed;
        changed[100_000] ^= 1;
        assert!(matches!(open(&changed, &key(&secret)), Err(SealError::Damaged(_))));
        assert!(matches!(open(b"{}", &key(&secret)), Err(SealError::NoFile)));
    }

    #[test]
    fn passphrase_from_a_file_equals_a_typed_one() {
        let sealed = seal(b"state", &Lock::passphrase("correct horse\r\n").unwrap()).unwrap();
        assert_eq!(*open(&sealed, &Key::passphrase("correct horse").unwrap()).unwrap(), b"state");
        assert!(matches!(open(&sealed, &Key::passphrase("correct").unwrap()), Err(SealError::WrongKey)));
    }

    #[test]
    fn invalid_keys_are_rejected_with_their_line() {
        assert_eq!(Lock::recipients("# none\n").unwrap_err(), KeyError::NoKey);
        assert_eq!(Lock::recipients("# key\nage1abc").unwrap_err(), KeyError::Recipient { line: 2 });
        assert_eq!(Key::identities("AGE-SECRET-KEY-2").unwrap_err(), KeyError::Identity { line: 1 });
        assert_eq!(Lock::passphrase("\n").unwrap_err(), KeyError::NoPassphrase);
    }
}
