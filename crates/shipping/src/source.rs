//! Lists a file or directory on the client.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use stack_model::Digest;
use stack_model::shipping::{Entry, Listing, MAX_ENTRIES, SINGLE_FILE};

use crate::{hash, join, split};

/// Maximum size of one mount. It makes an accidental mount of a whole home directory fail early.
const MAX_BYTES: u64 = 2 << 30;
/// Files that exist only to keep a directory in version control.
const PLACEHOLDERS: [&str; 6] = [".DS_Store", ".empty", ".gitignore", ".gitkeep", ".keep", ".placeholder"];
/// Reserved name prefixes: layer whiteouts, and the internal files that this crate keeps in a volume.
const RESERVED_PREFIXES: [&str; 3] = [".wh.", SINGLE_FILE, crate::apply::TEMPORARY];

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("cannot read {0}")]
    Read(PathBuf, #[source] io::Error),
    /// A name that images or listings cannot represent.
    #[error("{0} has a reserved name, or its name or link target is not UTF-8")]
    Name(PathBuf),
    #[error("it has more than {MAX_ENTRIES} files and directories")]
    TooManyEntries,
    #[error("it is larger than {} GiB", MAX_BYTES >> 30)]
    TooLarge,
    /// The content differs from the listing.
    #[error("{0} changed while being read")]
    Changed(PathBuf),
    #[error("cannot write the temporary archive")]
    Archive(#[source] io::Error),
}

/// A file or directory on the client.
#[derive(Debug)]
pub struct Source {
    root: PathBuf,
    pub listing: Listing,
    /// Sockets, FIFOs and devices, which are not shipped.
    pub skipped: Vec<String>,
}

pub(crate) fn is_placeholder(path: &str) -> bool {
    PLACEHOLDERS.contains(&split(path).1)
}

pub(crate) fn unreadable(path: &Path) -> impl Fn(io::Error) -> SourceError {
    move |error| SourceError::Read(path.to_owned(), error)
}

impl Source {
    /// Reads the whole tree. A symlink at `root` is followed; symlinks under it are preserved, as in a bind mount.
    pub fn read(root: &Path) -> Result<Self, SourceError> {
        let root = fs::canonicalize(root).map_err(unreadable(root))?;
        let mut source = Self { root, listing: Listing::new(), skipped: Vec::new() };
        source.listing.insert(String::new(), Entry::Directory { mode: 0o755 });
        for (name, metadata) in source.walk()? {
            let path = source.path(&name);
            let entry = if metadata.is_dir() {
                Entry::Directory { mode: metadata.mode() & 0o3777 }
            } else if metadata.is_file() {
                let (digest, size) = File::open(&path).and_then(hash).map_err(unreadable(&path))?;
                Entry::File { mode: metadata.mode() & 0o777, size, digest }
            } else if metadata.is_symlink() {
                let target = fs::read_link(&path).map_err(unreadable(&path))?;
                Entry::Symlink { target: target.to_str().ok_or(SourceError::Name(path))?.to_owned() }
            } else {
                source.skipped.push(name);
                continue;
            };
            source.listing.insert(name, entry);
        }
        Ok(source)
    }

    /// Checks the limits before any content is read.
    fn walk(&self) -> Result<Vec<(String, Metadata)>, SourceError> {
        let metadata = fs::metadata(&self.root).map_err(unreadable(&self.root))?;
        let mut pending = vec![(if metadata.is_dir() { "" } else { SINGLE_FILE }.to_owned(), metadata)];
        let (mut found, mut bytes) = (Vec::new(), 0_u64);
        while let Some((path, metadata)) = pending.pop() {
            if metadata.is_dir() {
                let directory = self.path(&path);
                for entry in fs::read_dir(&directory).map_err(unreadable(&directory))? {
                    let entry = entry.map_err(unreadable(&directory))?;
                    let is_allowed = |name: &String| !RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
                    let name = entry.file_name().into_string().ok().filter(is_allowed);
                    let name = name.ok_or_else(|| SourceError::Name(entry.path()))?;
                    pending.push((join(&path, &name), entry.metadata().map_err(unreadable(&entry.path()))?));
                    if found.len() + pending.len() > MAX_ENTRIES {
                        return Err(SourceError::TooManyEntries);
                    }
                }
            } else {
                bytes = bytes.saturating_add(metadata.len());
            }
            if bytes > MAX_BYTES {
                return Err(SourceError::TooLarge);
            }
            found.push((path, metadata));
        }
        Ok(found)
    }

    pub(crate) fn path(&self, entry: &str) -> PathBuf {
        if entry.is_empty() || entry == SINGLE_FILE { self.root.clone() } else { self.root.join(entry) }
    }

    pub(crate) fn listing_json(&self) -> Vec<u8> {
        // Serializing maps with string keys cannot fail.
        serde_json::to_vec(&self.listing).unwrap_or_default()
    }

    /// Identifies this version of the files.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(&self.listing_json())
    }

    /// The total size of all files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.listing.values().map(|entry| if let Entry::File { size, .. } = entry { *size } else { 0 }).sum()
    }

    /// Whether the source has no content for a container to read. This includes an empty single file, such as
    /// `acme.json`, which exists only to be written to.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.listing.iter().all(|(path, entry)| match entry {
            Entry::Directory { .. } => true,
            Entry::File { size: 0, .. } if path == SINGLE_FILE => true,
            Entry::File { .. } | Entry::Symlink { .. } | Entry::Other => is_placeholder(path),
        })
    }

    /// Symlinks whose targets exist locally but are not shipped with them.
    pub fn escaping_links(&self) -> impl Iterator<Item = &str> {
        let links = self.listing.iter().filter(|(_, entry)| matches!(entry, Entry::Symlink { .. }));
        links
            .map(|(path, _)| path.as_str())
            .filter(|path| fs::canonicalize(self.path(path)).is_ok_and(|target| !target.starts_with(&self.root)))
    }
}
