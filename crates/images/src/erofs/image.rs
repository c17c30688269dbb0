//! Writes an EROFS image: file data first, in archive order, then directories and inodes, and finally the superblock.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;

use super::format::{self, BLOCK, HOLE, INODE, Inode, Layout, Name, ROOT_SLOT, SLOT, Superblock};
use super::tree::{Content, Id, Node, ROOT, Sparse, Tree};

/// Write buffer size, small enough to stay in the CPU cache.
const BUFFER: usize = 128 << 10;
/// Start writeback after this many bytes, to keep the final fsync short.
const WRITEBACK: u64 = 16 << 20;

/// An image under construction.
pub(super) struct ImageWriter {
    file: File,
    buffer: Box<[u8]>,
    /// Number of buffer bytes in use.
    filled: usize,
    /// Number of bytes already flushed.
    written: u64,
    /// Offset up to which writeback has been started.
    started: u64,
    checksum: crc32fast::Hasher,
}

/// Distinguishes errors reading the source from errors writing the image.
pub(super) enum FillError {
    Source(io::Error),
    Ended,
    Image(io::Error),
}

impl ImageWriter {
    /// Starts an image in an empty file.
    pub fn new(file: File) -> Self {
        Self {
            file,
            buffer: vec![0; BUFFER].into(),
            filled: 0,
            written: BLOCK as u64,
            started: 0,
            checksum: crc32fast::Hasher::new(),
        }
    }

    /// Offset of the next byte.
    pub fn position(&self) -> u64 {
        self.written + self.filled as u64
    }

    /// The next block number. The current position must be block-aligned.
    pub fn block(&self) -> io::Result<u32> {
        u32::try_from(self.position() / BLOCK as u64)
            .ok()
            .filter(|block| *block != HOLE)
            .ok_or_else(|| io::Error::from_raw_os_error(libc::EFBIG))
    }

    /// Writes `length` bytes of `source`.
    pub fn fill(&mut self, source: &mut impl Read, length: u64) -> Result<(), FillError> {
        let mut left = length;
        while left > 0 {
            let requested = usize::try_from(left).unwrap_or(usize::MAX).min(BUFFER - self.filled);
            match source.read(&mut self.buffer[self.filled..][..requested]) {
                Ok(0) => return Err(FillError::Ended),
                Ok(count) => {
                    left -= count as u64;
                    self.advance(count).map_err(FillError::Image)?;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(FillError::Source(error)),
            }
        }
        Ok(())
    }

    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let count = bytes.len().min(BUFFER - self.filled);
            self.buffer[self.filled..][..count].copy_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            self.advance(count)?;
        }
        Ok(())
    }

    /// Writes zeros.
    pub fn skip(&mut self, mut count: u64) -> io::Result<()> {
        while count > 0 {
            let part = usize::try_from(count).unwrap_or(usize::MAX).min(BUFFER - self.filled);
            self.buffer[self.filled..][..part].fill(0);
            count -= part as u64;
            self.advance(part)?;
        }
        Ok(())
    }

    fn advance(&mut self, count: usize) -> io::Result<()> {
        self.filled += count;
        if self.filled == BUFFER { self.flush() } else { Ok(()) }
    }

    /// Pads the current block with zeros.
    pub fn end_block(&mut self) -> io::Result<()> {
        let position = self.position();
        self.skip(position.next_multiple_of(BLOCK as u64) - position)
    }

    fn flush(&mut self) -> io::Result<()> {
        let full = &self.buffer[..self.filled];
        self.checksum.update(full);
        self.file.write_all_at(full, self.written)?;
        self.written += full.len() as u64;
        self.filled = 0;
        if self.written - self.started >= WRITEBACK {
            let (from, count) = (self.started as libc::off64_t, (self.written - self.started) as libc::off64_t);
            // SAFETY: the file descriptor is open. A failure only makes the final fsync slower.
            unsafe { libc::sync_file_range(self.file.as_raw_fd(), from, count, libc::SYNC_FILE_RANGE_WRITE) };
            self.started = self.written;
        }
        Ok(())
    }

    /// Writes all metadata. Returns the image size and checksum. The first block is hashed last.
    pub fn finish(mut self, tree: &Tree, uuid: [u8; 16]) -> io::Result<(u64, u32)> {
        let plan = Plan::new(tree, self.block()?)?;
        for (id, place) in &plan.places {
            if place.own_blocks > 0 {
                let content = plan.content(tree, *id);
                let blocks = place.own_blocks as usize * BLOCK;
                self.write(&content[..content.len().min(blocks)])?;
                self.end_block()?;
            }
        }
        let first_inode_block = self.block()?;
        let begin = self.position();
        let mut has_chunks = false;
        for (number, (id, place)) in plan.places.iter().enumerate() {
            self.skip(begin + plan.slots[*id as usize] * SLOT - self.position())?;
            let node = tree.node(*id);
            let attributes = node.attributes.as_deref().map(format::attributes).unwrap_or_default();
            let content = if place.inlined > 0 { plan.content(tree, *id) } else { Vec::new() };
            let inode = Inode {
                layout: place.layout,
                attribute_bytes: attributes.len(),
                mode: node.mode,
                size: place.size,
                number: number as u32 + 1,
                user: node.user,
                group: node.group,
                modified: node.modified,
                links: plan.links(tree, node),
            };
            self.write(&inode.encode())?;
            self.write(&attributes)?;
            self.write(&content[content.len() - place.inlined..])?;
            if let Content::Sparse(sparse) = &node.content {
                has_chunks = true;
                self.chunks(sparse)?;
            }
        }
        self.end_block()?;
        let blocks = self.block()?;
        self.flush()?;
        let inodes = plan.places.len() as u64;
        let superblock = Superblock { uuid, inodes, first_inode_block, blocks, has_chunks }.encode();
        self.checksum.update(&superblock);
        self.file.write_all_at(&superblock, 0)?;
        Ok((self.written, self.checksum.finalize()))
    }

    /// Writes the block addresses of a file's chunks.
    fn chunks(&mut self, sparse: &Sparse) -> io::Result<()> {
        let mut next = 0;
        for &(first, count, block) in &sparse.runs {
            self.holes(first - next)?;
            for chunk in 0..count {
                self.write(&(block + (chunk << sparse.chunk_bits) as u32).to_le_bytes())?;
            }
            next = first + count;
        }
        self.holes(sparse.size.div_ceil((BLOCK as u64) << sparse.chunk_bits) - next)
    }

    fn holes(&mut self, count: u64) -> io::Result<()> {
        for _ in 0..count {
            self.write(&HOLE.to_le_bytes())?;
        }
        Ok(())
    }
}

/// The on-disk placement of an inode and its data.
struct Placement {
    layout: Layout,
    /// Data size in bytes.
    size: u64,
    /// Number of blocks before the inode area that hold the data of this directory or symlink.
    own_blocks: u64,
    /// Number of trailing data bytes stored inline after the inode.
    inlined: usize,
}

/// The on-disk layout of all inodes.
struct Plan {
    /// Inode placements, in on-disk order.
    places: Vec<(Id, Placement)>,
    /// The slot of each inode, indexed by node id.
    slots: Vec<u64>,
}

/// Marks an entry in `slots` as unassigned.
const UNASSIGNED: u64 = u64::MAX;

impl Plan {
    /// Allocates blocks for directories and symlinks starting at `next_block`.
    fn new(tree: &Tree, mut next_block: u32) -> io::Result<Self> {
        let mut plan = Self { places: Vec::new(), slots: vec![UNASSIGNED; tree.len()] };
        let mut at = u64::from(ROOT_SLOT) * SLOT;
        let mut left = vec![ROOT];
        while let Some(id) = left.pop() {
            if plan.slots[id as usize] != UNASSIGNED {
                continue;
            }
            let node = tree.node(id);
            let attributes = node.attributes.as_deref().map_or(0, format::attributes_size);
            let place = place(tree, id, attributes, next_block);
            next_block = u32::try_from(u64::from(next_block) + place.own_blocks)
                .map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))?;
            let together = (INODE + attributes + place.inlined) as u64;
            // Inline data must not cross a block boundary. Avoid splitting the inode across blocks as well.
            let unbroken = if place.inlined > 0 { together } else { INODE as u64 };
            let room = BLOCK as u64 - at % BLOCK as u64;
            if unbroken > room {
                at += room;
            }
            plan.slots[id as usize] = at / SLOT;
            at += together;
            if let Layout::Chunks(bits) = place.layout {
                at += 4 * place.size.div_ceil((BLOCK as u64) << bits);
            }
            at = at.next_multiple_of(SLOT);
            plan.places.push((id, place));
            if let Some(children) = tree.children(id) {
                left.extend(children.values().rev());
            }
        }
        Ok(plan)
    }

    /// The data of a directory or symlink.
    fn content(&self, tree: &Tree, id: Id) -> Vec<u8> {
        match &tree.node(id).content {
            Content::Directory { .. } => {
                format::directory(&names(tree, id), |id| (self.slots[id as usize], tree.node(id).mode))
            }
            Content::Symlink(target) => target.to_vec(),
            Content::File { .. } | Content::Sparse(_) | Content::Special(_) => Vec::new(),
        }
    }

    fn links(&self, tree: &Tree, node: &Node) -> u32 {
        match &node.content {
            // Count the entry in its parent, its own `.`, and the `..` of each subdirectory.
            Content::Directory { children, .. } => {
                2 + children.values().filter(|child| tree.node(**child).is_directory()).count() as u32
            }
            _ => node.links,
        }
    }
}

fn place(tree: &Tree, id: Id, attributes: usize, next_block: u32) -> Placement {
    let size = match &tree.node(id).content {
        Content::Directory { .. } => format::directory_size(&names(tree, id)),
        Content::Symlink(target) => target.len() as u64,
        Content::File { size, first_block } => {
            return Placement { layout: Layout::Plain(*first_block), size: *size, own_blocks: 0, inlined: 0 };
        }
        Content::Sparse(sparse) => {
            return Placement {
                layout: Layout::Chunks(sparse.chunk_bits),
                size: sparse.size,
                own_blocks: 0,
                inlined: 0,
            };
        }
        Content::Special(device) => {
            return Placement { layout: Layout::Plain(*device), size: 0, own_blocks: 0, inlined: 0 };
        }
    };
    let rest = (size % BLOCK as u64) as usize;
    // The root cannot move to the next block, because the superblock refers to its slot.
    let before = if id == ROOT { usize::from(ROOT_SLOT) * SLOT as usize } else { 0 };
    if rest > 0 && before + INODE + attributes + rest <= BLOCK {
        Placement { layout: Layout::Inline(next_block), size, own_blocks: size / BLOCK as u64, inlined: rest }
    } else {
        Placement { layout: Layout::Plain(next_block), size, own_blocks: size.div_ceil(BLOCK as u64), inlined: 0 }
    }
}

/// The sorted entries of a directory, including `.` and `..`.
fn names(tree: &Tree, id: Id) -> Vec<Name<'_>> {
    let mut names = vec![Name { name: b".", id }, Name { name: b"..", id: tree.parent(id) }];
    names.extend(tree.children(id).into_iter().flatten().map(|(name, id)| Name { name, id: *id }));
    names.sort_unstable();
    names
}
