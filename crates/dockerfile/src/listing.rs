//! Pure. The files of a build context as text, one line of JSON for each: a client sends it, and a host makes the files of it.
//! Directories come before what is in them.

use serde::{Deserialize, Serialize};
use stack_oci::{Digest, Hasher};

/// The most bytes of a line.
pub const LISTED_LIMIT: usize = 64 << 10;

/// A file, directory or symbolic link of a build context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listed {
    /// Its path in the context: `src/main.rs`.
    pub path: String,
    /// Permission bits, with set-uid, set-gid and sticky.
    pub mode: u32,
    /// Time of the last change: seconds since 1970 and nanoseconds.
    pub modified: (i64, u32),
    /// Its kind.
    pub kind: ListedKind,
}

/// What is at a path of a build context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ListedKind {
    /// A directory.
    Directory,
    /// A file.
    File {
        /// The digest of its content.
        digest: Digest,
        /// Its size.
        bytes: u64,
    },
    /// Another name of an earlier file of the list. Hosts read it from protocol 8.
    HardLink {
        /// The path of that file.
        target: String,
        /// The digest of its content, so that the link is made again with the file.
        digest: Digest,
    },
    /// A symbolic link, which is never followed.
    Link {
        /// Its target, as it is.
        target: String,
    },
}

/// Why a line is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ListedError {
    /// It has another form.
    #[error("a line of the list of files cannot be read: {0}")]
    Form(String),
    /// The path could lead out of the context.
    #[error("`{0}` is not a path in a build context")]
    Path(String),
}

impl Listed {
    /// Reads a line.
    ///
    /// # Errors
    /// If it has another form, or its path is not one in a context.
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

    /// The line, with its end.
    #[must_use]
    pub fn line(&self) -> Vec<u8> {
        // Texts and numbers always have a JSON form.
        let mut line = serde_json::to_vec(self).unwrap_or_default();
        line.push(b'\n');
        line
    }
}

/// Computes what identifies a context: everything but the times.
#[derive(Clone, Default)]
pub struct ListingDigest(Hasher);

impl ListingDigest {
    /// The next file.
    pub fn add(&mut self, listed: &Listed) {
        self.0.update(&Listed { modified: (0, 0), ..listed.clone() }.line());
    }

    /// The digest of all.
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
    fn lines_are_read_as_they_were_written() {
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
    fn times_do_not_identify_a_context() {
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
