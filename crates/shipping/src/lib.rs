//! Ships the files of relative mounts from the client's disk into a volume.
//!
//! The client lists the files under a path ([`Source`]) and packs them as an image. The host does a three-way merge of
//! the previously shipped listing, the new listing, and the volume's current content. It applies only the changes that
//! do not overwrite or remove anything that a container wrote ([`VolumeFiles`]).

mod apply;
mod beneath;
mod image;
mod in_use;
mod merge;
mod scan;
mod source;
mod volume;

pub use image::{FILES, PackedImage, Unpacked};
pub use source::{Source, SourceError};
pub use volume::{Mountpoint, VolumeFiles};

use std::io::{self, Read, Write};

use stack_model::{Digest, Hasher};

/// Computes the digest of the bytes that pass through it.
struct Hashing<T> {
    inner: T,
    hasher: Hasher,
}

impl<T> Hashing<T> {
    fn new(inner: T) -> Self {
        Self { inner, hasher: Hasher::new() }
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}

/// The digest and the length of a stream.
fn hash(mut content: impl Read) -> io::Result<(Digest, u64)> {
    let mut sink = Hashing::new(io::sink());
    let size = io::copy(&mut content, &mut sink)?;
    Ok((sink.hasher.finish(), size))
}

fn join(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}

/// Splits a listing path into directory and name.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// The ancestors of a listing path, innermost first.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| (!path.is_empty()).then(|| split(path).0)).skip(1)
}
