//! Writes the `.git` directory of a shallow clone: one commit with its tag, an index, and the remote URL. The output
//! affects the cache key, so it is deterministic for a given commit, regardless of how the server packs the objects.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use flate2::write::ZlibEncoder;
use flate2::{Compression, Crc};
use sha1::{Digest as _, Sha1};

use super::pack::{Id, Kind, Pack};

/// A file, symlink or submodule in the commit.
pub struct Tracked {
    pub path: PathBuf,
    /// The mode as stored in Git trees.
    pub mode: u32,
    pub id: Id,
}

/// A commit and its refs.
pub struct Head<'a> {
    pub commit: &'a Id,
    /// Whether the commit has a parent that was not fetched.
    pub is_shallow: bool,
    /// The branch or tag name and the hash it points to.
    pub reference: Option<(&'a str, &'a Id)>,
    /// The remote URL, without a password.
    pub remote: &'a str,
}

pub fn hexadecimal(id: &Id) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A file writer that also hashes the data.
struct Hashed {
    file: BufWriter<File>,
    hasher: Sha1,
    bytes: u64,
}

impl Hashed {
    fn new(path: &Path) -> io::Result<Self> {
        Ok(Self { file: BufWriter::new(File::create_new(path)?), hasher: Sha1::new(), bytes: 0 })
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.bytes += bytes.len() as u64;
        self.file.write_all(bytes)
    }

    /// Appends the checksum of everything written.
    fn finish(mut self) -> io::Result<Id> {
        let hash: Id = self.hasher.finalize().into();
        self.file.write_all(&hash)?;
        self.file.flush()?;
        Ok(hash)
    }
}

/// Writes the `.git` directory to a new path.
pub fn write(pack: &mut Pack, place: &Path, head: &Head<'_>, mut tracked: Vec<Tracked>) -> io::Result<()> {
    for directory in ["", "refs", "objects", "objects/pack"] {
        DirBuilder::new().mode(0o755).create(place.join(directory))?;
    }
    let commit = hexadecimal(head.commit);
    fs::write(place.join("HEAD"), format!("{commit}\n"))?;
    if head.is_shallow {
        fs::write(place.join("shallow"), format!("{commit}\n"))?;
    }
    if let Some((name, id)) = head.reference {
        let peeled = if id == head.commit { String::new() } else { format!("^{commit}\n") };
        let text = format!("# pack-refs with: peeled fully-peeled sorted \n{} {name}\n{peeled}", hexadecimal(id));
        fs::write(place.join("packed-refs"), text)?;
    }
    let remote = head.remote.replace('\\', "\\\\").replace('"', "\\\"");
    let config = format!(
        "[core]\n\trepositoryformatversion = 0\n\tfilemode = true\n\tbare = false\n\tlogallrefupdates = true\n\
         [remote \"origin\"]\n\turl = \"{remote}\"\n\tfetch = +refs/heads/*:refs/remotes/origin/*\n"
    );
    fs::write(place.join("config"), config)?;
    tracked.sort_by(|one, other| one.path.as_os_str().cmp(other.path.as_os_str()));
    index(&place.join("index"), &tracked)?;
    objects(pack, &place.join("objects/pack"))
}

/// Writes the index (`gitformat-index`, version 2). Timestamps are zero, so git compares the file contents once.
fn index(path: &Path, tracked: &[Tracked]) -> io::Result<()> {
    let mut file = Hashed::new(path)?;
    file.put(b"DIRC\0\0\0\x02")?;
    file.put(&length(tracked.len())?.to_be_bytes())?;
    for Tracked { path, mode, id } in tracked {
        let name = path.as_os_str().as_bytes();
        let mut entry = vec![0; 24];
        entry.extend(mode.to_be_bytes());
        entry.extend([0; 12]);
        entry.extend(id);
        entry.extend(u16::try_from(name.len()).unwrap_or(u16::MAX).min(0xFFF).to_be_bytes());
        entry.extend(name);
        // Pad with one to eight NUL bytes.
        entry.resize((entry.len() / 8 + 1) * 8, 0);
        file.put(&entry)?;
    }
    file.finish().map(drop)
}

fn length(count: usize) -> io::Result<u32> {
    u32::try_from(count).map_err(io::Error::other)
}

/// Writes a packfile with all objects, and its index (`gitformat-pack`, version 2).
fn objects(pack: &mut Pack, directory: &Path) -> io::Result<()> {
    let ids = pack.ids();
    let new = directory.join("new");
    let mut file = Hashed::new(&new)?;
    file.put(b"PACK\0\0\0\x02")?;
    file.put(&length(ids.len())?.to_be_bytes())?;
    let mut places = Vec::new();
    for id in &ids {
        let object = pack.get(id)?;
        let mut entry = header(object.kind, object.content.len());
        let mut encoder = ZlibEncoder::new(&mut entry, Compression::fast());
        encoder.write_all(&object.content)?;
        encoder.finish()?;
        let mut checksum = Crc::new();
        checksum.update(&entry);
        places.push((file.bytes, checksum.sum()));
        file.put(&entry)?;
    }
    let hash = file.finish()?;
    let name = directory.join(format!("pack-{}", hexadecimal(&hash)));
    fs::rename(&new, name.with_extension("pack"))?;

    let mut file = Hashed::new(&name.with_extension("idx"))?;
    file.put(b"\xFFtOc\0\0\0\x02")?;
    for first in 0..=u8::MAX {
        file.put(&length(ids.partition_point(|id| id[0] <= first))?.to_be_bytes())?;
    }
    ids.iter().try_for_each(|id| file.put(id))?;
    places.iter().try_for_each(|(_, checksum)| file.put(&checksum.to_be_bytes()))?;
    // Offsets of 2 GiB and above go in a separate table.
    let mut large = Vec::new();
    for (at, _) in &places {
        let small = u32::try_from(*at).ok().filter(|at| at >> 31 == 0);
        let shown = match small {
            Some(at) => at,
            None => {
                large.push(*at);
                1 << 31 | length(large.len() - 1)?
            }
        };
        file.put(&shown.to_be_bytes())?;
    }
    large.iter().try_for_each(|at| file.put(&at.to_be_bytes()))?;
    file.put(&hash)?;
    file.finish().map(drop)
}

/// Encodes an object's type and size: 4 bits of the size in the first byte, then 7 per byte.
fn header(kind: Kind, mut size: usize) -> Vec<u8> {
    let kind = match kind {
        Kind::Commit => 1,
        Kind::Tree => 2,
        Kind::Blob => 3,
        Kind::Tag => 4,
    };
    let low = |size: usize, bits: u32| u8::try_from(size & ((1 << bits) - 1)).unwrap_or_default();
    let mut header = vec![kind << 4 | low(size, 4)];
    size >>= 4;
    while size > 0 {
        if let Some(last) = header.last_mut() {
            *last |= 128;
        }
        header.push(low(size, 7));
        size >>= 7;
    }
    header
}
