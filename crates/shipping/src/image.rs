//! Shipped files as an OCI image. Its only layer contains the listing, and the files under `files/`.

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::fcntl::OFlag;
use serde_json::json;
use stack_model::Digest;
use stack_model::shipping::{Entry, Listing, MAX_LISTING_BYTES};
use tar::{EntryType, Header};

use crate::source::{Source, SourceError, unreadable};
use crate::{Hashing, beneath, join, split};

/// The directory in the image that holds the files.
pub const FILES: &str = "files";
const LISTING: &str = "listing.json";

/// The documents of a packed image.
#[derive(Debug)]
pub struct PackedImage {
    /// The OCI manifest.
    pub manifest: Vec<u8>,
    /// The OCI configuration.
    pub config: Vec<u8>,
    /// The digest of the compressed layer.
    pub layer: Digest,
}

fn header(kind: EntryType, mode: u32, size: u64, mtime: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_mtime(mtime);
    header.set_uid(0);
    header.set_gid(0);
    header
}

impl Source {
    /// Writes the compressed layer.
    ///
    /// # Errors
    /// Fails if a file cannot be read or differs from the listing, or if writing to `layer` fails.
    pub fn pack(&self, layer: impl Write) -> Result<PackedImage, SourceError> {
        let compressor = zstd::Encoder::new(Hashing::new(layer), 1).map_err(SourceError::Archive)?;
        let mut archive = tar::Builder::new(Hashing::new(compressor));
        let listing = self.listing_json();
        let mut of_listing = header(EntryType::Regular, 0o600, listing.len() as u64, 0);
        archive.append_data(&mut of_listing, LISTING, listing.as_slice()).map_err(SourceError::Archive)?;
        for (path, entry) in &self.listing {
            self.append(&mut archive, path, entry)?;
        }
        let plain = archive.into_inner().map_err(SourceError::Archive)?;
        let compressed = plain.inner.finish().map_err(SourceError::Archive)?.hasher;
        let rootfs = json!({"type": "layers", "diff_ids": [plain.hasher.finish()]});
        let config = json!({"architecture": "unknown", "os": "linux", "rootfs": rootfs}).to_string().into_bytes();
        let (size, layer) = (compressed.bytes(), compressed.finish());
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": Digest::of(&config),
                "size": config.len(),
            },
            "layers": [{"mediaType": "application/vnd.oci.image.layer.v1.tar+zstd", "digest": layer, "size": size}],
        });
        Ok(PackedImage { manifest: manifest.to_string().into_bytes(), config, layer })
    }

    fn append(&self, archive: &mut tar::Builder<impl Write>, path: &str, entry: &Entry) -> Result<(), SourceError> {
        let (name, path) = (join(FILES, path), self.path(path));
        // Keep real mtimes, because web servers derive `ETag` and `Last-Modified` from them.
        let mtime = u64::try_from(fs::symlink_metadata(&path).map_err(unreadable(&path))?.mtime()).unwrap_or(0);
        let written = match entry {
            Entry::Directory { mode } => {
                archive.append_data(&mut header(EntryType::Directory, *mode, 0, mtime), name, io::empty())
            }
            Entry::Symlink { target } => {
                archive.append_link(&mut header(EntryType::Symlink, 0o777, 0, mtime), name, target)
            }
            Entry::File { mode, size, digest } => {
                let mut content = Hashing::new(File::open(&path).map_err(unreadable(&path))?.take(*size));
                let written =
                    archive.append_data(&mut header(EntryType::Regular, *mode, *size, mtime), name, &mut content);
                if written.is_ok() && content.hasher.finish() != *digest {
                    return Err(SourceError::Changed(path));
                }
                written
            }
            Entry::Other => Ok(()),
        };
        written.map_err(SourceError::Archive)
    }
}

/// The unpacked layer of a shipped-files image on a host.
#[derive(Debug)]
pub struct Unpacked {
    pub(crate) files: File,
    /// The entries under [`FILES`].
    pub listing: Listing,
}

impl Unpacked {
    /// Reads the listing of a layer.
    ///
    /// # Errors
    /// Fails if the layer cannot be read or its listing is not a tree of plain names.
    pub fn open(layer: &Path) -> io::Result<Self> {
        let root = File::open(layer)?;
        let text = beneath::open_file(&root, LISTING, false).map_err(beneath::at(LISTING))?;
        let listing: Listing = serde_json::from_reader(BufReader::new(text.take(MAX_LISTING_BYTES as u64)))?;
        for path in listing.keys().filter(|path| !path.is_empty()) {
            let is_plain = path.split('/').all(|name| !matches!(name, "" | "." | ".."));
            if !is_plain || !matches!(listing.get(split(path).0), Some(Entry::Directory { .. })) {
                return Err(io::Error::other(format!("the listing has the invalid path {path:?}")));
            }
        }
        Ok(Self { files: beneath::open(&root, FILES, OFlag::O_DIRECTORY)?, listing })
    }

    /// Whether other users can read and execute everything that the owner can.
    #[must_use]
    pub fn is_world_readable(&self) -> bool {
        self.listing.values().all(|entry| match entry {
            Entry::Directory { mode } | Entry::File { mode, .. } => (mode >> 6) & 0o5 & !mode == 0,
            Entry::Symlink { .. } | Entry::Other => true,
        })
    }
}
