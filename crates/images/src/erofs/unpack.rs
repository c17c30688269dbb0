//! Unpacks a layer archive into an EROFS image. The result matches the directory that the crate's top-level `unpack.rs`
//! produces, except that new files do not inherit their directory's default ACL.

use std::fs::File;
use std::io::{self, Read};

use nix::errno::Errno;

use super::attributes;
use super::format::{self, ATTRIBUTES_LIMIT, BLOCK};
use super::image::{FillError, ImageWriter};
use super::tree::{Content, Id, Node, ROOT, Sparse, Tree};
use crate::tar_reader::{Entry, Kind, Segment, TarError, TarReader};
use crate::unpack::{
    DEPTH_LIMIT, LINK_LIMIT, OPAQUE, UnpackError, UnpackLimits, Unpacked, WHITEOUT, failure, io_failure, is_kept,
    place, refused,
};

/// Memory limit for a layer's names and xattrs.
const MEMORY_LIMIT: usize = 1 << 30;
/// Maximum sparse file size, the same as on ext4.
const SPARSE_LIMIT: u64 = 16 << 40;
/// Maximum chunk size: `1 << 20` blocks.
const CHUNK_BITS_LIMIT: u8 = 20;

/// Metadata recorded to detect corruption of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct ImageChecksum {
    /// Image size in bytes.
    pub length: u64,
    /// CRC-32 of everything after the first block, followed by the first block.
    pub checksum: u32,
}

/// Unpacks an archive into an image in the empty `file`, reading up to the end-of-archive marker. `now` is the
/// timestamp for implicitly created entries.
///
/// # Errors
/// Fails if the archive is corrupt or malicious, or on an I/O error.
pub(crate) fn unpack<R: Read>(
    archive: &mut TarReader<R>,
    file: File,
    uuid: [u8; 16],
    now: (i64, u32),
    limits: UnpackLimits,
) -> Result<(Unpacked, ImageChecksum), UnpackError> {
    let mut unpacker = Unpacker {
        tree: Tree::new(now),
        image: ImageWriter::new(file),
        parent: None,
        unpacked: Unpacked::default(),
        limits,
        now,
        lost_attributes: 0,
    };
    while let Some(entry) = archive.next_entry()? {
        unpacker.entry(&entry, archive)?;
    }
    if unpacker.lost_attributes > 0 {
        tracing::warn!(count = unpacker.lost_attributes, "some extended attributes of a layer could not be set");
    }
    let (length, checksum) =
        unpacker.image.finish(&unpacker.tree, uuid).map_err(|source| io_failure("write the image of", b"/", source))?;
    Ok((unpacker.unpacked, ImageChecksum { length, checksum }))
}

struct Unpacker {
    tree: Tree,
    image: ImageWriter,
    /// Cached parent directory of the previous entry.
    parent: Option<(Vec<u8>, Id)>,
    unpacked: Unpacked,
    limits: UnpackLimits,
    now: (i64, u32),
    lost_attributes: u64,
}

impl Unpacker {
    fn entry(&mut self, entry: &Entry, data: &mut impl Read) -> Result<(), UnpackError> {
        self.unpacked.entries += 1;
        if self.unpacked.entries > self.limits.entries {
            return Err(UnpackError::TooLarge { what: "entries", limit: self.limits.entries });
        }
        if self.tree.bytes() > MEMORY_LIMIT {
            return Err(UnpackError::TooLarge { what: "bytes of names and attributes", limit: MEMORY_LIMIT as u64 });
        }
        let place = place(&entry.path)?;
        if place.name.is_empty() {
            return self.root_entry(entry);
        }
        let parent = match self.parent.take() {
            Some((cached, directory)) if cached == place.parent => directory,
            _ => self.directory(&place.parent, &entry.path, 0)?,
        };
        match place.name.strip_prefix(WHITEOUT) {
            Some(hidden) => self.whiteout(entry, parent, place.name, hidden),
            None => self.put(entry, parent, place.name, data),
        }?;
        self.parent = Some((place.parent, parent));
        Ok(())
    }

    /// Handles the entry for the root directory.
    fn root_entry(&mut self, entry: &Entry) -> Result<(), UnpackError> {
        if entry.kind != Kind::Directory {
            return Err(refused(&entry.path, "the root must be a directory"));
        }
        self.unpacked.describes_root = true;
        self.describe(entry, ROOT)
    }

    fn whiteout(&mut self, entry: &Entry, parent: Id, name: &[u8], hidden: &[u8]) -> Result<(), UnpackError> {
        if name == OPAQUE {
            self.set_opaque(parent);
            return Ok(());
        }
        // Other names with this prefix are aufs metadata and not part of the image.
        if hidden.starts_with(WHITEOUT) {
            return Ok(());
        }
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(refused(&entry.path, "a whiteout must name a file"));
        }
        // A whiteout only hides files in lower layers, never files in its own layer.
        match self.tree.child(parent, hidden) {
            Some(present) if self.tree.node(present).is_directory() => self.set_opaque(present),
            Some(_) => {}
            None => {
                let node = Node::new(0o020_000, self.now, Content::Special(0));
                self.tree
                    .make(parent, hidden, node)
                    .map_err(|errno| failure("create the whiteout", &entry.path, errno))?;
            }
        }
        Ok(())
    }

    fn put(&mut self, entry: &Entry, parent: Id, name: &[u8], data: &mut impl Read) -> Result<(), UnpackError> {
        match entry.kind {
            Kind::File => {
                let content = self.file(entry, data)?;
                self.replace(entry, parent, name, "create the file", 0o100_000, content)
            }
            Kind::Directory => self.directory_entry(entry, parent, name),
            Kind::HardLink => self.hard_link(entry, parent, name),
            Kind::Symlink => {
                if entry.link.is_empty() {
                    return Err(refused(&entry.path, "a symbolic link needs a target"));
                }
                let errno = match () {
                    () if entry.link.contains(&0) => Some(Errno::EINVAL),
                    () if entry.link.len() >= libc::PATH_MAX as usize => Some(Errno::ENAMETOOLONG),
                    () => None,
                };
                if let Some(errno) = errno {
                    return Err(failure("create the symbolic link", &entry.path, errno));
                }
                self.tree.add_bytes(entry.link.len());
                let content = Content::Symlink(entry.link.as_slice().into());
                self.replace(entry, parent, name, "create the symbolic link", 0o120_000, content)
            }
            Kind::CharacterDevice | Kind::BlockDevice | Kind::Fifo => {
                let (kind, numbers) = match entry.kind {
                    Kind::CharacterDevice => (0o020_000, entry.device),
                    Kind::BlockDevice => (0o060_000, entry.device),
                    _ => (0o010_000, (0, 0)),
                };
                let device =
                    format::device(numbers).ok_or_else(|| failure("create the node", &entry.path, Errno::EINVAL))?;
                self.replace(entry, parent, name, "create the node", kind, Content::Special(device))
            }
            Kind::Unknown(_) => Err(refused(&entry.path, "its type is unknown")),
        }
    }

    /// Creates an entry, replacing any existing one, because later archive entries take precedence.
    fn replace(
        &mut self,
        entry: &Entry,
        parent: Id,
        name: &[u8],
        action: &'static str,
        kind: u16,
        content: Content,
    ) -> Result<(), UnpackError> {
        self.tree.remove(parent, name);
        let node = Node::new(kind | 0o600, self.now, content);
        let id = self.tree.make(parent, name, node).map_err(|errno| failure(action, &entry.path, errno))?;
        self.describe(entry, id)
    }

    /// Writes the content of a file.
    fn file(&mut self, entry: &Entry, data: &mut impl Read) -> Result<Content, UnpackError> {
        let stored = entry.segments.as_ref().map_or(entry.size, |all| all.iter().map(|segment| segment.length).sum());
        self.unpacked.bytes = self.unpacked.bytes.saturating_add(stored);
        let in_image = self.image.position().saturating_add(stored);
        if self.unpacked.bytes > self.limits.bytes || in_image > self.limits.bytes.saturating_mul(2) {
            return Err(UnpackError::TooLarge { what: "bytes", limit: self.limits.bytes });
        }
        let failed = |error: FillError| match error {
            FillError::Source(error) => TarError::Read(error).into(),
            FillError::Ended => TarError::Truncated { position: 0 }.into(),
            FillError::Image(source) => io_failure("write", &entry.path, source),
        };
        let image = &mut self.image;
        let first_block = image.block().map_err(|source| io_failure("write", &entry.path, source))?;
        let Some(segments) = entry.segments.as_deref() else {
            image.fill(data, entry.size).map_err(failed)?;
            image.end_block().map_err(FillError::Image).map_err(failed)?;
            return Ok(Content::File { size: entry.size, first_block });
        };
        if entry.size > SPARSE_LIMIT {
            return Err(failure("lengthen", &entry.path, Errno::EFBIG));
        }
        let chunk_bits = chunk_bits(entry.size, segments);
        let chunk = (BLOCK as u64) << chunk_bits;
        let mut runs: Vec<(u64, u64, u32)> = Vec::new();
        // The end of the chunks written so far, and the current byte offset.
        let (mut end, mut at) = (0, 0);
        for segment in segments.iter().filter(|segment| segment.length > 0) {
            let (first, last) = (segment.offset / chunk, (segment.offset + segment.length).div_ceil(chunk));
            let write = |image: &mut ImageWriter, at: &mut u64, to: u64| {
                let skipped = image.skip(to - *at).map_err(FillError::Image).map_err(failed);
                *at = to;
                skipped
            };
            if runs.is_empty() || first > end {
                // Finish the previous chunk and start a new run.
                write(image, &mut at, end * chunk)?;
                at = first * chunk;
                let block = image.block().map_err(|source| io_failure("write", &entry.path, source))?;
                runs.push((first, 0, block));
            }
            write(image, &mut at, segment.offset)?;
            image.fill(data, segment.length).map_err(failed)?;
            at += segment.length;
            end = last;
            if let Some(run) = runs.last_mut() {
                run.1 = end - run.0;
            }
        }
        // Blocks past the end of the file are never read.
        let rest = (end * chunk).min(entry.size.next_multiple_of(BLOCK as u64));
        image.skip(rest - at).map_err(FillError::Image).map_err(failed)?;
        self.tree.add_bytes(runs.len() * size_of::<(u64, u64, u32)>());
        Ok(Content::Sparse(Box::new(Sparse { size: entry.size, chunk_bits, runs })))
    }

    fn directory_entry(&mut self, entry: &Entry, parent: Id, name: &[u8]) -> Result<(), UnpackError> {
        let present = self.tree.child(parent, name);
        if let Some(present) = present.filter(|present| self.tree.node(*present).is_directory()) {
            return self.describe(entry, present);
        }
        // A directory that replaces a whiteout must be opaque, so that the lower layers stay hidden.
        let hides = present.is_some_and(|present| self.tree.node(present).is_whiteout());
        self.tree.remove(parent, name);
        let made = self.make_directory(parent, name, 0o700, &entry.path, "create the directory")?;
        if hides {
            self.set_opaque(made);
        }
        self.describe(entry, made)
    }

    fn hard_link(&mut self, entry: &Entry, parent: Id, name: &[u8]) -> Result<(), UnpackError> {
        let target = place(&entry.link).map_err(|_| refused(&entry.path, "its target has an invalid name"))?;
        if target.name.is_empty() {
            return Err(refused(&entry.path, "a hard link cannot point to the root"));
        }
        let target_parent = self
            .tree
            .find_directory(&target.parent)
            .map_err(|errno| failure("find the target directory of the hard link", &entry.path, errno))?;
        let find = |tree: &Tree| {
            tree.child(target_parent, target.name)
                .ok_or_else(|| failure("find the target of the hard link", &entry.path, Errno::ENOENT))
        };
        let id = find(&self.tree)?;
        if self.tree.node(id).is_directory() {
            return Err(refused(&entry.path, "a hard link cannot point to a directory"));
        }
        // The entry is a hard link to itself. Replacing it would delete the target.
        if self.tree.child(parent, name) == Some(id) {
            return Ok(());
        }
        self.tree.remove(parent, name);
        // The target may have been inside the directory that was just replaced.
        let id = find(&self.tree)?;
        self.tree.link(id, parent, name).map_err(|errno| failure("create the hard link", &entry.path, errno))
    }

    /// Applies the owner, mode, mtime and xattrs.
    fn describe(&mut self, entry: &Entry, id: Id) -> Result<(), UnpackError> {
        let node = self.tree.node_mut(id);
        (node.user, node.group, node.modified) = (entry.user, entry.group, entry.modified);
        let is_link = matches!(entry.kind, Kind::Symlink);
        let permissions = if is_link { 0o777 } else { (entry.mode & 0o7777) as u16 };
        let mut mode = (node.mode & 0o170_000) | permissions;
        let mut attributes = node.attributes.take().unwrap_or_default();
        attributes::change_mode(mode, &mut attributes);
        let mut lost = 0;
        for (name, value) in entry.attributes.iter().filter(|(name, _)| is_kept(name)) {
            if name.contains(&0) {
                return Err(refused(&entry.path, "an attribute name contains a NUL byte"));
            }
            match attributes::set(&mut mode, &mut attributes, name, value) {
                Ok(()) => {}
                Err(Errno::EOPNOTSUPP | Errno::EPERM) if name != b"security.capability" => lost += 1,
                Err(errno) => return Err(failure("set an attribute of", &entry.path, errno)),
            }
        }
        let size = format::attributes_size(&attributes);
        if size > ATTRIBUTES_LIMIT {
            return Err(failure("set an attribute of", &entry.path, Errno::ENOSPC));
        }
        let node = self.tree.node_mut(id);
        node.mode = mode;
        if !attributes.is_empty() {
            node.attributes = Some(attributes);
            self.tree.add_bytes(size + entry.attributes.len() * 128);
        }
        self.lost_attributes += lost;
        Ok(())
    }

    fn set_opaque(&mut self, directory: Id) {
        let attributes = self.tree.node_mut(directory).attributes.get_or_insert_default();
        attributes.insert(b"trusted.overlay.opaque".to_vec(), b"y".to_vec());
        self.tree.add_bytes(256);
    }

    /// Resolves an entry's parent directory, creating it if the archive has no entry for it.
    fn directory(&mut self, path: &[u8], entry: &[u8], links: usize) -> Result<Id, UnpackError> {
        match self.tree.find_directory(path) {
            Ok(directory) => return Ok(directory),
            Err(Errno::ENOENT) => {}
            Err(errno) => return Err(failure("open the directory of", entry, errno)),
        }
        if links > LINK_LIMIT {
            return Err(refused(entry, "its path has too many levels of symbolic links"));
        }
        let split = path.iter().rposition(|&byte| byte == b'/');
        let (above, name) = split.map_or((&b""[..], path), |at| (&path[..at], &path[at + 1..]));
        let above_directory = self.directory(above, entry, links)?;
        let present = self.tree.child(above_directory, name);
        if present.is_none() && name != b".." {
            return self.make_directory(above_directory, name, 0o755, entry, "create the directory of");
        }
        // Dangling symlink in this layer: create its target, confined to the root.
        let Some(Content::Symlink(target)) = present.map(|present| &self.tree.node(present).content) else {
            return Err(failure("follow the link to the directory of", entry, Errno::EINVAL));
        };
        let mut there = if target.starts_with(b"/") { Vec::new() } else { above.to_vec() };
        for component in target.split(|&byte| byte == b'/').filter(|part| !matches!(*part, b"" | b".")) {
            if !there.is_empty() {
                there.push(b'/');
            }
            there.extend_from_slice(component);
        }
        if there.len() > libc::PATH_MAX as usize {
            return Err(refused(entry, "its name is too long"));
        }
        self.directory(&there, entry, links + 1)
    }

    fn make_directory(
        &mut self,
        above: Id,
        name: &[u8],
        mode: u16,
        entry: &[u8],
        action: &'static str,
    ) -> Result<Id, UnpackError> {
        let made =
            self.tree.make_directory(above, name, mode, self.now).map_err(|errno| failure(action, entry, errno))?;
        if self.tree.depth(made) > DEPTH_LIMIT {
            return Err(refused(entry, "its directory is nested too deeply"));
        }
        Ok(made)
    }
}

/// Picks the chunk size that minimizes the combined size of the chunk table and the allocated chunks.
fn chunk_bits(size: u64, segments: &[Segment]) -> u8 {
    let cost = |bits: u8| {
        let chunk = (BLOCK as u64) << bits;
        let (mut chunks, mut end) = (0, 0);
        for segment in segments.iter().filter(|segment| segment.length > 0) {
            let (first, last) = (segment.offset / chunk, (segment.offset + segment.length).div_ceil(chunk));
            chunks += last - first.max(end);
            end = last;
        }
        4 * size.div_ceil(chunk) + chunks * chunk
    };
    (0..=CHUNK_BITS_LIMIT).min_by_key(|bits| cost(*bits)).unwrap_or(0)
}

/// Writes a small image that uses every feature that a kernel might not support.
pub(crate) fn probe(file: File) -> Result<(), UnpackError> {
    let mut tree = Tree::new((0, 0));
    let hole = Sparse { size: BLOCK as u64, chunk_bits: 0, runs: Vec::new() };
    tree.make(ROOT, b"hole", Node::new(0o100_644, (0, 0), Content::Sparse(Box::new(hole))))
        .map_err(|errno| failure("make", b"hole", errno))?;
    ImageWriter::new(file).finish(&tree, [0; 16]).map_err(|source| io_failure("write", b"hole", source))?;
    Ok(())
}

/// Whether a file matches the recorded size and checksum.
pub(crate) fn is_whole(file: &File, note: ImageChecksum) -> io::Result<bool> {
    use std::os::unix::fs::FileExt as _;
    if file.metadata()?.len() != note.length {
        return Ok(false);
    }
    let mut buffer = vec![0; 1 << 20];
    let mut checksum = crc32fast::Hasher::new();
    let mut at = BLOCK as u64;
    while at < note.length {
        let count = usize::try_from(note.length - at).unwrap_or(usize::MAX).min(buffer.len());
        file.read_exact_at(&mut buffer[..count], at)?;
        checksum.update(&buffer[..count]);
        at += count as u64;
    }
    file.read_exact_at(&mut buffer[..BLOCK], 0)?;
    checksum.update(&buffer[..BLOCK]);
    Ok(checksum.finalize() == note.checksum)
}
