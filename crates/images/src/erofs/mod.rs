//! Layers as EROFS images: one file per layer, written in a single pass over the archive.
//!
//! File data is streamed to the image, with each file block-aligned. Inodes, directories and xattrs follow at the end,
//! and the superblock is written last. Only this metadata is held in memory. The format is defined by the kernel's
//! `fs/erofs/erofs_fs.h`; compression is not used.

mod attributes;
mod format;
mod image;
pub(crate) mod mount;
mod tree;
mod unpack;

pub(super) use unpack::{ImageChecksum, is_whole, unpack};

#[cfg(test)]
mod tests;
