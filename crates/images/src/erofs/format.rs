//! Pure. EROFS on-disk structures (Linux, `fs/erofs/erofs_fs.h`): little-endian, with 4 KiB blocks.

use super::attributes::Attributes;

/// Block size in bytes.
pub(super) const BLOCK: usize = 4096;
/// Offset of the superblock in the first block.
pub(super) const SUPERBLOCK_AT: usize = 1024;
/// An inode's number is its offset in units of this many bytes.
pub(super) const SLOT: u64 = 32;
/// The root's slot. The slot is the inode number, and it cannot be 0 because readdir(3) skips entries with inode 0.
pub(super) const ROOT_SLOT: u16 = 2;
/// Size of an extended inode, which has a timestamp and 32-bit uid and gid.
pub(super) const INODE: usize = 64;
/// The block address that marks a chunk as a hole.
pub(super) const HOLE: u32 = u32::MAX;

const MAGIC: u32 = 0xE0F5_E1E2;
/// Feature flag: inodes store the mtime. Older kernels may ignore it.
const HAS_CONTENT_TIMES: u32 = 0x2;
/// Feature flag: some files are chunk-based. Requires Linux 5.15 or later.
const HAS_CHUNKS: u32 = 0x4;
/// Size of a directory entry, excluding its name.
const ENTRY: usize = 12;
/// Size of the header before an inode's xattrs.
const ATTRIBUTES_HEADER: usize = 12;

pub(super) struct Superblock {
    /// The file system UUID, which is deterministic for a given image. overlayfs uses it to identify files in lower
    /// layers.
    pub uuid: [u8; 16],
    /// Number of inodes.
    pub inodes: u64,
    /// The first block of inodes. The root is the first inode.
    pub first_inode_block: u32,
    /// Total number of blocks.
    pub blocks: u32,
    pub has_chunks: bool,
}

impl Superblock {
    /// Encodes the first block of the image.
    pub fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK];
        let mut put = |at: usize, bytes: &[u8]| {
            block[SUPERBLOCK_AT + at..SUPERBLOCK_AT + at + bytes.len()].copy_from_slice(bytes);
        };
        put(0, &MAGIC.to_le_bytes());
        put(8, &HAS_CONTENT_TIMES.to_le_bytes());
        put(12, &[BLOCK.ilog2() as u8]);
        put(14, &ROOT_SLOT.to_le_bytes());
        put(16, &self.inodes.to_le_bytes());
        put(36, &self.blocks.to_le_bytes());
        put(40, &self.first_inode_block.to_le_bytes());
        put(48, &self.uuid);
        put(80, &(if self.has_chunks { HAS_CHUNKS } else { 0 }).to_le_bytes());
        block
    }
}

/// The data layout of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Contiguous blocks. Also used for devices, whose device number is stored in the same field.
    Plain(u32),
    /// Contiguous blocks, with the tail stored inline after the inode and its xattrs.
    Inline(u32),
    /// Data is stored in chunks of `1 << bits` blocks. The chunk addresses follow the inode.
    Chunks(u8),
}

pub(super) struct Inode {
    pub layout: Layout,
    /// Size of the xattrs as encoded by [`attributes`].
    pub attribute_bytes: usize,
    pub mode: u16,
    pub size: u64,
    /// Inode number for 32-bit programs that cannot represent the real one.
    pub number: u32,
    pub user: u32,
    pub group: u32,
    pub modified: (i64, u32),
    pub links: u32,
}

impl Inode {
    pub fn encode(&self) -> [u8; INODE] {
        let mut inode = [0; INODE];
        let mut put = |at: usize, bytes: &[u8]| inode[at..at + bytes.len()].copy_from_slice(bytes);
        let (layout, place) = match self.layout {
            Layout::Plain(place) => (0, place),
            Layout::Inline(place) => (2, place),
            Layout::Chunks(bits) => (4, u32::from(bits)),
        };
        // Bit 0 selects the extended inode format.
        put(0, &(1u16 | (layout << 1)).to_le_bytes());
        let units = if self.attribute_bytes == 0 { 0 } else { (self.attribute_bytes - ATTRIBUTES_HEADER) / 4 + 1 };
        put(2, &(units as u16).to_le_bytes());
        put(4, &self.mode.to_le_bytes());
        put(8, &self.size.to_le_bytes());
        put(16, &place.to_le_bytes());
        put(20, &self.number.to_le_bytes());
        put(24, &self.user.to_le_bytes());
        put(28, &self.group.to_le_bytes());
        put(32, &self.modified.0.to_le_bytes());
        put(40, &self.modified.1.to_le_bytes());
        put(44, &self.links.to_le_bytes());
        inode
    }
}

/// Maximum encoded size of one file's xattrs.
pub(super) const ATTRIBUTES_LIMIT: usize = ATTRIBUTES_HEADER + 4 * (u16::MAX as usize - 1);

/// Size of the output of [`attributes`].
pub(super) fn attributes_size(attributes: &Attributes) -> usize {
    if attributes.is_empty() {
        return 0;
    }
    let one = |(name, value): (&Vec<u8>, &Vec<u8>)| (4 + name_of(name).1.len() + value.len()).next_multiple_of(4);
    ATTRIBUTES_HEADER + attributes.iter().map(one).sum::<usize>()
}

/// Encodes the xattrs that follow an inode.
pub(super) fn attributes(attributes: &Attributes) -> Vec<u8> {
    if attributes.is_empty() {
        return Vec::new();
    }
    let mut encoded = vec![0; ATTRIBUTES_HEADER];
    for (name, value) in attributes {
        let (index, name) = name_of(name);
        encoded.extend_from_slice(&[name.len() as u8, index]);
        encoded.extend_from_slice(&(value.len() as u16).to_le_bytes());
        encoded.extend_from_slice(name);
        encoded.extend_from_slice(value);
        encoded.resize(encoded.len().next_multiple_of(4), 0);
    }
    encoded
}

/// Splits an xattr name into its prefix index and the suffix.
fn name_of(name: &[u8]) -> (u8, &[u8]) {
    const PREFIXES: [(&[u8], u8); 5] = [
        (b"user.", 1),
        (b"system.posix_acl_access", 2),
        (b"system.posix_acl_default", 3),
        (b"trusted.", 4),
        (b"security.", 6),
    ];
    PREFIXES
        .iter()
        .find_map(|(beginning, index)| name.strip_prefix(*beginning).map(|rest| (*index, rest)))
        .unwrap_or((0, name))
}

/// A directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name<'a> {
    pub name: &'a [u8],
    pub id: u32,
}

/// Size of the output of [`directory`] for sorted names.
pub(super) fn directory_size(names: &[Name<'_>]) -> u64 {
    let mut blocks = 0;
    let mut used = 0;
    for name in names {
        let requested = ENTRY + name.name.len();
        if used + requested > BLOCK {
            blocks += 1;
            used = 0;
        }
        used += requested;
    }
    blocks * BLOCK as u64 + used as u64
}

/// Encodes a directory. Each block holds the entries followed by their names. `inode` returns an inode's number and
/// mode.
pub(super) fn directory(names: &[Name<'_>], inode: impl Fn(u32) -> (u64, u16)) -> Vec<u8> {
    let mut content = Vec::new();
    let mut left = names;
    while !left.is_empty() {
        let mut used = 0;
        let fits = |name: &&Name<'_>| {
            used += ENTRY + name.name.len();
            used <= BLOCK
        };
        let count = left.iter().take_while(fits).count();
        let (here, rest) = left.split_at(count);
        let mut offset = ENTRY * count;
        for name in here {
            let (number, mode) = inode(name.id);
            content.extend_from_slice(&number.to_le_bytes());
            content.extend_from_slice(&(offset as u16).to_le_bytes());
            content.extend_from_slice(&[kind(mode), 0]);
            offset += name.name.len();
        }
        for name in here {
            content.extend_from_slice(name.name);
        }
        if !rest.is_empty() {
            content.resize(content.len().next_multiple_of(BLOCK), 0);
        }
        left = rest;
    }
    content
}

/// The file type stored in directory entries (`FT_REG_FILE` and so on).
fn kind(mode: u16) -> u8 {
    match mode >> 12 {
        0o10 => 1,
        0o04 => 2,
        0o02 => 3,
        0o06 => 4,
        0o01 => 5,
        0o14 => 6,
        0o12 => 7,
        _ => 0,
    }
}

/// Encodes major and minor as one device number. Returns `None` if they are too large.
pub(super) fn device((major, minor): (u32, u32)) -> Option<u32> {
    (major < 1 << 12 && minor < 1 << 20).then_some((minor & 0xff) | (major << 8) | ((minor & !0xff) << 12))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_size_matches_the_encoded_size() {
        let names: Vec<Vec<u8>> =
            (0..3000).map(|number| format!("{number:0>0$}", 1 + number % 250).into_bytes()).collect();
        for count in [0, 1, 2, 30, 300, 3000] {
            let names: Vec<_> = names[..count].iter().map(|name| Name { name, id: 7 }).collect();
            let content = directory(&names, |id| (u64::from(id), 0o100_644));
            assert_eq!(content.len() as u64, directory_size(&names), "{count} names");
        }
    }

    #[test]
    fn attributes_size_matches_the_encoded_size() {
        let mut found = Attributes::new();
        assert_eq!(attributes(&found).len(), 0);
        for length in 0..9 {
            found.insert(format!("user.{length}").into_bytes(), vec![1; length]);
            assert_eq!(attributes(&found).len(), attributes_size(&found));
        }
    }
}
