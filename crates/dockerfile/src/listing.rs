//! Pure. The file list of a build context, with one JSON line per file. A client sends it and a host recreates the
//! files from it. Directories precede their contents.

use serde::{Deserialize, Serialize};
use stack_oci::{Digest, Hasher};

/// Maximum line length in bytes.
pub const LISTED_LIMIT: usize = 64 << 10;

/// A file, directory or symbolic link of a build context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listed {
    /// Its path in the context: `src/main.rs`.
    pub path: String,
    /// Permission bits, including setuid, setgid and sticky.
    pub mode: u32,
    /// The mtime, in seconds and nanoseconds since the Unix epoch.
    pub modified: (i64, u32),
    pub kind: ListedKind,
}

/// The type of an entry in a build context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ListedKind {
    Directory,
    File {
        /// The digest of its content.
        digest: Digest,
        /// The size in bytes.
        bytes: u64,
    },
    /// A hard link to an earlier file in the list. Supported by hosts since protocol 8.
    HardLink {
        /// The path of the link's target file.
        target: String,
        /// The digest of the target's content, so that the link is recreated whenever the target is.
        digest: Digest,
    },
    /// A symbolic link, which is never followed.
    Link {
        /// The link target, unresolved.
        target: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ListedError {
    #[error("invalid line in the file list: {0}")]
    Form(String),
    /// The path could escape the context.
    #[error("`{0}` is not a valid path in a build context")]
    Path(String),
}

impl Listed {
    /// Parses a line.
    ///
    /// # Errors
    /// Fails if the line is malformed or its path is not valid in a context.
    pub fn read(line: &[u8]) -> Result<Self, ListedError> {
        let listed: Self = serde_json::from_slice(line).map_err(|error| ListedError::Form(error.to_string()))?;
        let is_part = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
        let target = if let ListedKind::HardLink { target, .. } = &listed.kind { Some(target) } else { None };
        let outside = target.into_iter().chain([&listed.path]).find(|path| !path.split('/').all(is_part));
        match outside {
            Some(path) => Err(ListedError::Path(path.chars().take(200).collect())),
            None => Ok(listed),
        }
    }

    /// Serializes the entry, including the trailing newline.
    #[must_use]
    pub fn line(&self) -> Vec<u8> {
        // Serializing strings and numbers cannot fail.
        let mut line = serde_json::to_vec(self).unwrap_or_default();
        line.push(b'\n');
        line
    }
}

/// Computes the digest of a context, which covers everything except timestamps.
#[derive(Clone, Default)]
pub struct ListingDigest(Hasher);

impl ListingDigest {
    /// Adds the next entry.
    pub fn add(&mut self, listed: &Listed) {
        self.0.update(&Listed { modified: (0, 0), ..listed.clone() }.line());
    }

    /// Returns the final digest.
    #[must_use]
    pub fn finish(self) -> Digest {
        self.0.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(path: &str) -> Listed {
        let kind = ListedKind::File { digest: Digest::of(b"x"), bytes: 1 };
        Listed { path: path.to_owned(), mode: 0o644, modified: (5, 6), kind }
    }

    #[test]
    fn lines_round_trip() {
        let link = Listed { kind: ListedKind::Link { target: "../../etc/passwd".to_owned() }, ..listed("a\n\"b/ü") };
        for one in [listed("src/main.rs"), link, Listed { kind: ListedKind::Directory, ..listed("src") }] {
            let line = one.line();
            assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1);
            assert_eq!(Listed::read(&line), Ok(one));
        }
    }

    #[test]
    fn paths_stay_in_the_context() {
        for path in ["", "/etc/passwd", "../x", "a/../../x", "a//b", "a/", "./a", "a\0b"] {
            assert_eq!(Listed::read(&listed(path).line()), Err(ListedError::Path(path.to_owned())), "{path:?}");
        }
        let kind = ListedKind::HardLink { target: "../x".to_owned(), digest: Digest::of(b"x") };
        assert_eq!(Listed::read(&Listed { kind, ..listed("a") }.line()), Err(ListedError::Path("../x".to_owned())));
        assert!(matches!(Listed::read(b"{}"), Err(ListedError::Form(_))));
    }

    #[test]
    fn timestamps_do_not_affect_the_digest() {
        let digest = |all: &[Listed]| {
            let mut digest = ListingDigest::default();
            all.iter().for_each(|one| digest.add(one));
            digest.finish()
        };
        let later = Listed { modified: (9, 0), ..listed("a") };
        assert_eq!(digest(&[listed("a")]), digest(&[later]));
        assert_ne!(digest(&[listed("a")]), digest(&[Listed { mode: 0o755, ..listed("a") }]));
    }
}
