//! Pure. The writes that make an empty ext4 file system in zeroed space, or enlarge one. Hosts need no `mke2fs`.
//!
//! The layout is that of the kernel's Documentation/filesystems/ext4. With `meta_bg`, new block groups bring their own descriptors, so
//! growth moves nothing. With `uninit_bg`, the kernel initialises a group at its first use.

use std::io;

use crate::{field, invalid};

const BLOCK: u64 = 4096;
const BLOCKS_PER_GROUP: u32 = 32_768;
/// A file system consists of whole block groups.
pub const SIZE_STEP: u64 = BLOCK * BLOCKS_PER_GROUP as u64;
/// Block numbers have 32 bits.
pub const MAX_BYTES: u64 = 15 << 40;
const INODES_PER_GROUP: u16 = 8192;
const INODE_BYTES: u16 = 256;
const INODE_TABLE_BLOCKS: u32 = INODES_PER_GROUP as u32 * INODE_BYTES as u32 / BLOCK as u32;
const DESCRIPTOR_BYTES: usize = 32;
/// The groups whose descriptors share a block.
const META_GROUP: u32 = 128;
const RESERVED_INODES: u16 = 10;
const ROOT_INODE: u32 = 2;
const JOURNAL_INODE: u32 = 8;

pub(crate) const SUPERBLOCK_OFFSET: u64 = 1024;
const MAGIC: u16 = 0xef53;
/// `filetype`, `meta_bg` and `extent`.
const INCOMPATIBLE_FEATURES: u32 = 0x2 | 0x10 | 0x40;
const NEEDS_RECOVERY: u32 = 0x4;
/// `sparse_super`, `large_file`, `huge_file`, `uninit_bg`, `dir_nlink` and `extra_isize`.
const READ_ONLY_FEATURES: u32 = 0x1 | 0x2 | 0x8 | 0x10 | 0x20 | 0x40;

/// Bytes and their offset in the image.
pub(crate) type Write = (u64, Vec<u8>);

/// Little-endian fields at their offsets.
struct Fields(Vec<u8>);

impl Fields {
    fn new(length: usize) -> Self {
        Self(vec![0; length])
    }

    fn bytes(mut self, offset: usize, bytes: &[u8]) -> Self {
        self.0[offset..offset + bytes.len()].copy_from_slice(bytes);
        self
    }

    fn u16(self, offset: usize, value: u16) -> Self {
        self.bytes(offset, &value.to_le_bytes())
    }

    fn u32(self, offset: usize, value: u32) -> Self {
        self.bytes(offset, &value.to_le_bytes())
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Superblock(pub [u8; 1024]);

impl Superblock {
    fn u32(&self, offset: usize) -> u32 {
        u32::from_le_bytes(field(&self.0, offset))
    }

    fn groups(&self) -> u32 {
        self.u32(0x4) / BLOCKS_PER_GROUP
    }

    pub(crate) fn size(&self) -> u64 {
        u64::from(self.groups()) * SIZE_STEP
    }

    /// Its journal would undo a change.
    pub(crate) fn needs_recovery(&self) -> bool {
        self.u32(0x60) & NEEDS_RECOVERY != 0
    }
}

fn has_superblock(group: u32) -> bool {
    let is_power = |base: u32| group.checked_ilog(base).is_some_and(|exponent| base.pow(exponent) == group);
    group == 0 || [3, 5, 7].into_iter().any(is_power)
}

fn has_descriptors(group: u32) -> bool {
    [0, 1, META_GROUP - 1].contains(&(group % META_GROUP))
}

fn descriptor_block(group: u32) -> u32 {
    group * BLOCKS_PER_GROUP + u32::from(has_superblock(group))
}

/// The inode bitmap and the inode table follow it.
fn block_bitmap(group: u32) -> u32 {
    descriptor_block(group) + u32::from(has_descriptors(group))
}

/// The blocks at the start of a group that hold metadata.
fn overhead(group: u32) -> u32 {
    block_bitmap(group) % BLOCKS_PER_GROUP + 2 + INODE_TABLE_BLOCKS
}

fn offset(block: u32) -> u64 {
    u64::from(block) * BLOCK
}

fn bitmap(is_used: impl Fn(u32) -> bool) -> Vec<u8> {
    let byte = |index: u32| (0..8).map(|bit| u8::from(is_used(index * 8 + bit)) << bit).sum();
    (0..BLOCKS_PER_GROUP / 8).map(byte).collect()
}

fn crc16(bytes: impl IntoIterator<Item = u8>) -> u16 {
    let shift = |crc: u16, _| (crc >> 1) ^ if crc & 1 == 1 { 0xa001 } else { 0 };
    bytes.into_iter().fold(0xffff, |crc, byte| (0..8).fold(crc ^ u16::from(byte), shift))
}

/// The descriptor of an empty group. `root_blocks` are the blocks of the root directory and of the journal, in group 0.
fn descriptor(uuid: [u8; 16], group: u32, is_last: bool, root_blocks: u32) -> Vec<u8> {
    const INODES_UNINITIALISED: u16 = 0x1;
    const BLOCKS_UNINITIALISED: u16 = 0x2;
    const INODE_TABLE_ZEROED: u16 = 0x4;
    let (flags, used_inodes, used_blocks) = match group {
        0 => (0, RESERVED_INODES, root_blocks),
        // e2fsck demands a bitmap for it.
        _ if is_last => (INODES_UNINITIALISED, 0, 0),
        _ => (INODES_UNINITIALISED | BLOCKS_UNINITIALISED, 0, 0),
    };
    let fields = Fields::new(DESCRIPTOR_BYTES)
        .u32(0x0, block_bitmap(group))
        .u32(0x4, block_bitmap(group) + 1)
        .u32(0x8, block_bitmap(group) + 2)
        .u16(0xc, (BLOCKS_PER_GROUP - overhead(group) - used_blocks) as u16)
        .u16(0xe, INODES_PER_GROUP - used_inodes)
        .u16(0x10, u16::from(group == 0))
        .u16(0x12, flags | INODE_TABLE_ZEROED)
        .u16(0x1c, INODES_PER_GROUP - used_inodes);
    let checksum = crc16(uuid.into_iter().chain(group.to_le_bytes()).chain(fields.0[..0x1e].iter().copied()));
    fields.u16(0x1e, checksum).0
}

/// An inode with one extent.
fn inode(number: u32, (mode, links): (u16, u16), first_block: u32, blocks: u32, time: u32) -> Write {
    const HAS_EXTENTS: u32 = 0x8_0000;
    let fields = Fields::new(INODE_BYTES.into()).u16(0x0, mode).u32(0x4, blocks * BLOCK as u32);
    let fields = fields.u32(0x8, time).u32(0xc, time).u32(0x10, time);
    let fields = fields.u16(0x1a, links).u32(0x1c, blocks * 8).u32(0x20, HAS_EXTENTS).u16(0x80, 32);
    let header = fields.u16(0x28, 0xf30a).u16(0x2a, 1).u16(0x2c, 4);
    let position = offset(block_bitmap(0) + 2) + u64::from(number - 1) * u64::from(INODE_BYTES);
    (position, header.u16(0x38, blocks as u16).u32(0x3c, first_block).0)
}

fn groups_for(size: u64) -> io::Result<u32> {
    let groups = Some(size).filter(|size| (1..=MAX_BYTES).contains(size)).map(|size| size.div_ceil(SIZE_STEP) as u32);
    groups.ok_or_else(|| invalid(format!("the size of an image must be between 1 and {MAX_BYTES} bytes")))
}

/// `time` is in seconds since the Unix epoch.
pub(crate) fn format(size: u64, uuid: [u8; 16], hash_seed: [u8; 16], time: u32) -> io::Result<Vec<Write>> {
    const DIRECTORY: u16 = 2 << 8;
    let journal_blocks = (groups_for(size)? * 512).clamp(2048, 16_384);
    let (root, journal, used) = (overhead(0), overhead(0) + 1, overhead(0) + 1 + journal_blocks);
    let superblock = Fields::new(1024)
        .u32(0x0, INODES_PER_GROUP.into())
        .u32(0x4, BLOCKS_PER_GROUP)
        .u32(0xc, BLOCKS_PER_GROUP - used)
        .u32(0x10, (INODES_PER_GROUP - RESERVED_INODES).into())
        .u32(0x18, 2) // Blocks and clusters have 1024 << 2 bytes.
        .u32(0x1c, 2)
        .u32(0x20, BLOCKS_PER_GROUP)
        .u32(0x24, BLOCKS_PER_GROUP)
        .u32(0x28, INODES_PER_GROUP.into())
        .u16(0x36, u16::MAX) // No check after a number of mounts.
        .u16(0x38, MAGIC)
        .u16(0x3a, 1) // Clean.
        .u16(0x3c, 2) // Read-only after an error.
        .u32(0x4c, 1) // The revision with variable inode sizes.
        .u32(0x54, u32::from(RESERVED_INODES) + 1)
        .u16(0x58, INODE_BYTES)
        .u32(0x5c, 0x4 | 0x8 | 0x20) // `has_journal`, `ext_attr` and `dir_index`.
        .u32(0x60, INCOMPATIBLE_FEATURES)
        .u32(0x64, READ_ONLY_FEATURES)
        .bytes(0x68, &uuid)
        .u32(0xe0, JOURNAL_INODE)
        .bytes(0xec, &hash_seed)
        .bytes(0xfc, &[1]) // Half MD4.
        .u32(0x100, 0x4 | 0x8) // `user_xattr` and `acl`.
        .u16(0x15c, 32)
        .u16(0x15e, 32)
        .u32(0x160, 0x2); // Unsigned hashes, on every CPU architecture.
    let dot = Fields::new(BLOCK as usize).u32(0, ROOT_INODE).u16(4, 12).u16(6, DIRECTORY | 1).bytes(8, b".");
    let entries = dot.u32(12, ROOT_INODE).u16(16, BLOCK as u16 - 12).u16(18, DIRECTORY | 2).bytes(20, b"..");
    // Magic, type, sequence; block size, length, first block, first transaction. The journal is big-endian.
    let header = [0xc03b_3998, 4, 0, BLOCK as u32, journal_blocks, 1, 1].map(u32::to_be_bytes).concat();
    let journal_superblock = Fields::new(1024).bytes(0, &header).bytes(0x30, &uuid).bytes(0x40, &1_u32.to_be_bytes());
    let is_taken = |inode: u32| inode < RESERVED_INODES.into() || inode >= INODES_PER_GROUP.into();
    let mut writes = vec![
        (offset(descriptor_block(0)), descriptor(uuid, 0, true, 1 + journal_blocks)),
        (offset(block_bitmap(0)), bitmap(|block| block < used)),
        (offset(block_bitmap(0) + 1), bitmap(is_taken)),
        inode(ROOT_INODE, (0o040_755, 2), root, 1, time),
        inode(JOURNAL_INODE, (0o100_600, 1), journal, journal_blocks, time),
        (offset(root), entries.0),
        (offset(journal), journal_superblock.0),
    ];
    let (groups, last) = grow(&Superblock(field(&superblock.0, 0)), size)?;
    writes.extend(groups.into_iter().chain([last]));
    Ok(writes)
}

/// The writes for the new groups, which the old file system ignores, and then that of the superblock.
pub(crate) fn grow(present: &Superblock, size: u64) -> io::Result<(Vec<Write>, Write)> {
    let layout = [0x20, 0x28, 0x60, 0x64].map(|offset| present.u32(offset));
    if layout != [BLOCKS_PER_GROUP, INODES_PER_GROUP.into(), INCOMPATIBLE_FEATURES, READ_ONLY_FEATURES] {
        return Err(invalid("its file system was not unmounted cleanly, or another program has changed its features"));
    }
    let (old, uuid) = (present.groups(), field(&present.0, 0x68));
    let new = groups_for(size)?.max(old);
    let empty = |group: u32| descriptor(uuid, group, group == new - 1, 0);
    let free: u32 = (old..new).map(|group| BLOCKS_PER_GROUP - overhead(group)).sum();
    let superblock = Fields(present.0.to_vec())
        .u32(0x0, new * u32::from(INODES_PER_GROUP))
        .u32(0x4, new * BLOCKS_PER_GROUP)
        .u32(0xc, present.u32(0xc).saturating_add(free))
        .u32(0x10, present.u32(0x10).saturating_add((new - old) * u32::from(INODES_PER_GROUP)));
    let mut writes = Vec::new();
    for group in 1..new {
        let first = group - group % META_GROUP;
        if group >= old {
            let position = offset(descriptor_block(first)) + u64::from(group - first) * DESCRIPTOR_BYTES as u64;
            writes.push((position, empty(group)));
        }
        // From the backups, e2fsck takes only the locations.
        if has_superblock(group) {
            writes.push((offset(group * BLOCKS_PER_GROUP), Fields(superblock.0.clone()).u16(0x5a, group as u16).0));
        }
        if has_descriptors(group) && group != first {
            writes.push((
                offset(descriptor_block(group)),
                (first..new.min(first + META_GROUP)).flat_map(empty).collect(),
            ));
        }
    }
    if new > old {
        writes.push((offset(block_bitmap(new - 1)), bitmap(|block| block < overhead(new - 1))));
    }
    Ok((writes, (SUPERBLOCK_OFFSET, superblock.0)))
}
