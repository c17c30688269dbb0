//! Pure. The key sequence that detaches from a process and leaves it running: `ctrl-p,ctrl-q` by default.

/// An invalid key sequence.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid key sequence: use single characters and `ctrl-LETTER`, separated by commas")]
pub struct KeysError(String);

/// The key sequence, and how much of it has been typed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetachKeys {
    sequence: Vec<u8>,
    typed: usize,
}

/// The byte that a terminal sends for a key.
fn byte_of(key: &str) -> Option<u8> {
    let (control, name) = match key.get(..5) {
        Some(prefix) if prefix.eq_ignore_ascii_case("ctrl-") => (true, &key[5..]),
        _ => (false, key),
    };
    match (control, name.as_bytes()) {
        (false, &[byte]) => Some(byte),
        // Ctrl keeps only the low five bits of the character.
        (true, &[byte]) if matches!(byte, b'@' | b'['..=b'_' | b'a'..=b'z' | b'A'..=b'Z') => Some(byte & 0x1f),
        _ => None,
    }
}

impl std::str::FromStr for DetachKeys {
    type Err = KeysError;

    fn from_str(text: &str) -> Result<Self, KeysError> {
        let sequence: Option<Vec<u8>> = text.split(',').map(byte_of).collect();
        sequence.map(|sequence| Self { sequence, typed: 0 }).ok_or_else(|| KeysError(text.chars().take(80).collect()))
    }
}

impl DetachKeys {
    /// Returns the input to forward to the process, and whether the sequence is complete. A partial match is held back.
    pub fn filter(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut passed = Vec::with_capacity(input.len());
        for &byte in input {
            if byte != self.sequence[self.typed] {
                // The partial match failed, so forward the keys that were held back.
                passed.extend(self.sequence.iter().take(self.typed));
                self.typed = 0;
            }
            if byte == self.sequence[self.typed] {
                self.typed += 1;
            } else {
                passed.push(byte);
            }
            if self.typed == self.sequence.len() {
                self.typed = 0;
                return (passed, true);
            }
        }
        (passed, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_names_are_parsed() {
        let keys = |text: &str| text.parse::<DetachKeys>().map(|keys| keys.sequence);
        assert_eq!(keys("ctrl-p,ctrl-q"), Ok(vec![16, 17]));
        assert_eq!(keys("Ctrl-@,ctrl-[,ctrl-\\,ctrl-],ctrl-^,ctrl-_,x"), Ok(vec![0, 27, 28, 29, 30, 31, b'x']));
        for wrong in ["", "ctrl-", "ctrl-1", "ab", "a,,b", "ctrl-é", "é"] {
            assert!(keys(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn other_keys_reach_the_process() {
        let mut keys: DetachKeys = "ctrl-p,ctrl-q".parse().unwrap();
        assert_eq!(keys.filter(b"ab\x10"), (b"ab".to_vec(), false));
        assert_eq!(keys.filter(b"c\x10"), (b"\x10c".to_vec(), false));
        assert_eq!(keys.filter(b"\x10"), (b"\x10".to_vec(), false));
        assert_eq!(keys.filter(b"\x11more"), (Vec::new(), true));
    }
}
