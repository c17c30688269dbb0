//! The format of encrypted data:
//!
//! ```text
//! 0   8 bytes   "\0STKENC1", with which no JSON document begins
//! 8   8 bytes   the id of the key
//! 16  24 bytes  a random salt
//! 40  ...       AES-256-GCM of the content, with its tag; the 40 bytes before it are authenticated too
//! ```
//! Each message has a data key of its own, HMAC-SHA-256 of the salt under the operator's key. A Raft log would otherwise reach the
//! limit of 2^32 random nonces for one key.

use std::sync::Arc;
use std::{fmt, io};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SecureRandom as _, SystemRandom};

const MAGIC: [u8; 8] = *b"\0STKENC1";
const SALT_OFFSET: usize = 16;
const HEADER_BYTES: usize = 40;
/// There is no password hashing, so a key must be random. This many characters of base64 have 192 bits.
const MIN_KEY_CHARACTERS: usize = 32;

/// Names a key without revealing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyId([u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// One key of the operator.
pub struct Key {
    id: KeyId,
    secret: hmac::Key,
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Key({})", self.id)
    }
}

/// Why a text is not a list of keys. It never quotes the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("there is no key: create one with `head -c 32 /dev/urandom | base64`")]
    Empty,
    #[error(
        "line {line} is not a key of at least {MIN_KEY_CHARACTERS} ASCII characters without spaces: create one with `head -c 32 \
         /dev/urandom | base64`"
    )]
    Invalid { line: usize },
}

impl Key {
    /// Parses one key on each line. Empty lines and those that begin with `#` are skipped.
    pub fn parse_lines(text: &str) -> Result<Vec<Self>, KeyError> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
        let keys = lines.filter(|(text, _)| !text.is_empty() && !text.starts_with('#')).map(|(text, line)| {
            let is_valid = text.len() >= MIN_KEY_CHARACTERS && text.bytes().all(|byte| byte.is_ascii_graphic());
            is_valid.then(|| Self::new(text)).ok_or(KeyError::Invalid { line })
        });
        Some(keys.collect::<Result<Vec<_>, _>>()?).filter(|keys| !keys.is_empty()).ok_or(KeyError::Empty)
    }

    fn new(text: &str) -> Self {
        let secret = hmac::Key::new(HMAC_SHA256, text.as_bytes());
        let mut id = [0; 8];
        // Shorter than a salt, so the id is part of no data key.
        id.copy_from_slice(&hmac::sign(&secret, b"key id").as_ref()[..8]);
        Self { id: KeyId(id), secret }
    }

    #[must_use]
    pub const fn id(&self) -> KeyId {
        self.id
    }

    fn data_key(&self, salt: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let key = UnboundKey::new(&AES_256_GCM, hmac::sign(&self.secret, salt).as_ref()).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    #[error("it is encrypted with key {0}, which `encryption_at_rest` does not provide")]
    UnknownKey(KeyId),
    #[error("it is encrypted, and was modified or truncated")]
    Corrupt,
}

impl From<DecryptError> for io::Error {
    fn from(error: DecryptError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The key with which data is encrypted. `None` for plain data.
#[must_use]
pub fn key_of(data: &[u8]) -> Option<KeyId> {
    data.strip_prefix(&MAGIC)?.first_chunk().copied().map(KeyId)
}

/// The keys of one state directory. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Keyring {
    keys: Arc<[Key]>,
    encrypts: bool,
}

impl Keyring {
    /// All keys decrypt. With `encrypts`, the first one encrypts.
    #[must_use]
    pub fn new(keys: Vec<Key>, encrypts: bool) -> Self {
        Self { keys: keys.into(), encrypts }
    }

    /// The key of new data.
    #[must_use]
    pub fn current(&self) -> Option<KeyId> {
        self.current_key().map(Key::id)
    }

    fn current_key(&self) -> Option<&Key> {
        self.keys.first().filter(|_| self.encrypts)
    }

    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.keys.iter().map(Key::id)
    }

    /// Returns the content unchanged if there is no current key.
    ///
    /// # Errors
    /// Fails if the kernel provides no randomness.
    pub fn encrypt(&self, content: Vec<u8>) -> io::Result<Vec<u8>> {
        let Some(key) = self.current_key() else { return Ok(content) };
        let content = zeroize::Zeroizing::new(content);
        let mut data = Vec::with_capacity(HEADER_BYTES + content.len() + AES_256_GCM.tag_len());
        data.extend(MAGIC.iter().chain(&key.id.0));
        data.resize(HEADER_BYTES, 0);
        data.extend_from_slice(&content);
        let (header, body) = data.split_at_mut(HEADER_BYTES);
        let tag = SystemRandom::new().fill(&mut header[SALT_OFFSET..]).ok().and_then(|()| {
            let (key, nonce) = key.data_key(&header[SALT_OFFSET..])?;
            key.seal_in_place_separate_tag(nonce, Aad::from(header), body).ok()
        });
        data.extend_from_slice(tag.ok_or_else(|| io::Error::other("the encryption failed"))?.as_ref());
        Ok(data)
    }

    /// Returns plain data unchanged, because a migration may not have reached it yet.
    pub fn decrypt(&self, mut data: Vec<u8>) -> Result<Vec<u8>, DecryptError> {
        let Some(id) = key_of(&data) else { return Ok(data) };
        let key = self.keys.iter().find(|key| key.id == id).ok_or(DecryptError::UnknownKey(id))?;
        let (header, body) = data.split_at_mut_checked(HEADER_BYTES).ok_or(DecryptError::Corrupt)?;
        let (key, nonce) = key.data_key(&header[SALT_OFFSET..]).ok_or(DecryptError::Corrupt)?;
        let length = key.open_in_place(nonce, Aad::from(header), body).map_err(|_| DecryptError::Corrupt)?.len();
        data.truncate(HEADER_BYTES + length);
        data.drain(..HEADER_BYTES);
        Ok(data)
    }

    /// Converts data to the current key, or to plain data if there is none. `None` if it has that form already.
    pub fn convert(&self, data: &[u8]) -> io::Result<Option<Vec<u8>>> {
        if key_of(data) == self.current() {
            return Ok(None);
        }
        self.encrypt(self.decrypt(data.to_vec())?).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyring(letters: &str) -> Keyring {
        let lines: Vec<String> = letters.chars().map(|letter| letter.to_string().repeat(32)).collect();
        Keyring::new(Key::parse_lines(&lines.join("\n")).unwrap(), true)
    }

    #[test]
    fn a_rotation_converts_old_and_plain_data() {
        let old = keyring("a").encrypt(b"secret".to_vec()).unwrap();
        assert_ne!(old, keyring("a").encrypt(b"secret".to_vec()).unwrap());
        assert_eq!(keyring("b").decrypt(old.clone()), Err(DecryptError::UnknownKey(keyring("a").current().unwrap())));
        for data in [&old[..], b"secret"] {
            let new = keyring("ba").convert(data).unwrap().unwrap();
            assert_eq!(keyring("ba").convert(&new).unwrap(), None);
            assert_eq!(keyring("b").decrypt(new).unwrap(), b"secret");
        }
    }

    #[test]
    fn every_change_of_the_salt_or_the_content_is_detected() {
        let data = keyring("a").encrypt(b"secret".to_vec()).unwrap();
        for at in SALT_OFFSET..data.len() {
            let mut changed = data.clone();
            changed[at] ^= 1;
            assert_eq!(keyring("a").decrypt(changed), Err(DecryptError::Corrupt));
            assert_eq!(keyring("a").decrypt(data[..at].to_vec()), Err(DecryptError::Corrupt));
        }
    }

    #[test]
    fn editors_do_not_change_a_key() {
        let key = "k".repeat(44);
        let id = |text: &str| Key::parse_lines(text).map(|keys| keys[0].id());
        for text in [format!("{key}\n"), format!("\u{feff}{key}\r\n"), format!("# 2026\n\n  {key}  ")] {
            assert_eq!(id(&text), id(&key));
        }
        assert_eq!(id("\n# none\n"), Err(KeyError::Empty));
        assert_eq!(id(&format!("{key}\nhunter2")), Err(KeyError::Invalid { line: 2 }));
    }
}
