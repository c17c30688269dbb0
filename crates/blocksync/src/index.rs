//! Pure. The index of a copy: its names, and a hash of each block of its files.

use std::collections::BTreeMap;
use std::io::Read;

use sha2::{Digest as _, Sha256};

use crate::change::{Bytes, Change, Link, MAX_DATA_BYTES, Metadata, Open, Sink, Special, read_pass};
use crate::stamp::Stamp;
use crate::{MAX_DEPTH, SyncError};

const HASH_BYTES: usize = 16;

/// A SHA-256 hash truncated to half its length. A plain checksum is not enough, because a service's users control its
/// data.
pub(crate) type Hash = [u8; HASH_BYTES];

pub(crate) fn hash(block: &[u8]) -> Hash {
    let mut hash = [0; HASH_BYTES];
    hash.copy_from_slice(&Sha256::digest(block)[..HASH_BYTES]);
    hash
}

/// The hashes of a file's blocks, excluding holes. Stored as contiguous runs, each with its starting block number.
#[derive(Debug, Default)]
pub(crate) struct Blocks(Vec<(u64, Vec<Hash>)>);

impl Blocks {
    /// Block numbers must be pushed in ascending order.
    pub fn push(&mut self, number: u64, hash: Hash) {
        match self.0.last_mut() {
            Some((first, hashes)) if first.saturating_add(hashes.len() as u64) == number => hashes.push(hash),
            _ => self.0.push((number, vec![hash])),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &Hash)> {
        self.0.iter().flat_map(|(first, hashes)| (*first..=u64::MAX).zip(hashes))
    }

    pub fn shrink_to_fit(&mut self) {
        self.0.iter_mut().for_each(|(_, hashes)| hashes.shrink_to_fit());
        self.0.shrink_to_fit();
    }
}

pub(crate) type Entries = BTreeMap<Vec<u8>, Node>;

/// An entry in the index. An entry without a change stamp is read again by the next pass.
#[derive(Debug)]
pub(crate) enum Node {
    Directory(Option<Stamp>, Entries),
    /// A regular file. The block hashes are `None` if the file was reflinked.
    File(Option<Stamp>, Option<Blocks>),
    Special(Option<Stamp>),
    /// A hard link to the inode at this path.
    Link(Vec<Vec<u8>>),
}

/// The contents of a copy. Uses 2 MiB of memory per GiB of data, and about 300 bytes per name.
#[derive(Debug, Default)]
pub struct Index {
    pub(crate) root: Entries,
}

impl Index {
    pub(crate) fn blocks_mut(&mut self, path: &[Vec<u8>]) -> Option<&mut Blocks> {
        let (name, parents) = path.split_last()?;
        let directory = parents.iter().try_fold(&mut self.root, |entries, name| match entries.get_mut(name) {
            Some(Node::Directory(_, entries)) => Some(entries),
            _ => None,
        })?;
        match directory.get_mut(name)? {
            Node::File(_, blocks) => blocks.as_mut(),
            Node::Directory(..) | Node::Special(_) | Node::Link(_) => None,
        }
    }

    /// Sends the index without its change stamps, which are meaningless on another host.
    pub(crate) fn write(&self, sink: &mut impl Sink) -> Result<(), SyncError> {
        write_entries(&self.root, sink)?;
        sink.put(Change::End(true))
    }

    /// Reads the output of [`crate::Destination::write_index`].
    ///
    /// # Errors
    /// Fails if it is truncated or corrupt.
    pub fn read(reader: &mut impl Read) -> Result<Self, SyncError> {
        let mut builder = Builder::default();
        read_pass(reader, &mut builder)?;
        Ok(Self { root: builder.entries })
    }
}

fn write_entries(entries: &Entries, sink: &mut impl Sink) -> Result<(), SyncError> {
    for (name, node) in entries {
        let name = name.clone();
        match node {
            Node::Directory(_, entries) => {
                sink.put(Change::Enter(name))?;
                write_entries(entries, sink)?;
                sink.put(Change::Leave(Metadata::default()))?;
            }
            Node::File(_, Some(blocks)) => {
                sink.put(Change::Open(Open { name, ..Open::default() }))?;
                for (first, hashes) in &blocks.0 {
                    let per_frame = MAX_DATA_BYTES / HASH_BYTES;
                    for (offset, hashes) in (*first..).step_by(per_frame).zip(hashes.chunks(per_frame)) {
                        sink.put(Change::Hashes(Bytes { offset, bytes: hashes.as_flattened().to_vec() }))?;
                    }
                }
                sink.put(Change::Close(Metadata::default()))?;
            }
            Node::File(_, None) | Node::Special(_) => {
                sink.put(Change::Special(Special { name, ..Special::default() }))?
            }
            Node::Link(target) => sink.put(Change::Link(Link { name, target: target.clone() }))?,
        }
    }
    Ok(())
}

#[derive(Default)]
struct Builder {
    entries: Entries,
    /// For each ancestor directory, its entries so far and the name of the child being read.
    parents: Vec<(Entries, Vec<u8>)>,
    file: Option<(Vec<u8>, Blocks)>,
}

impl Sink for Builder {
    fn put(&mut self, change: Change) -> Result<(), SyncError> {
        let misplaced = || SyncError::Damaged("unexpected frame in an index");
        let (name, node) = match change {
            Change::Enter(name) if self.parents.len() < MAX_DEPTH => {
                self.parents.push((std::mem::take(&mut self.entries), name));
                return Ok(());
            }
            Change::Leave(_) => {
                let (parent, name) = self.parents.pop().ok_or_else(misplaced)?;
                (name, Node::Directory(None, std::mem::replace(&mut self.entries, parent)))
            }
            Change::Open(open) => {
                self.file = Some((open.name, Blocks::default()));
                return Ok(());
            }
            Change::Hashes(Bytes { offset, bytes }) => {
                let (_, blocks) = self.file.as_mut().ok_or_else(misplaced)?;
                (offset..=u64::MAX).zip(bytes.as_chunks().0).for_each(|(number, hash)| blocks.push(number, *hash));
                return Ok(());
            }
            Change::Close(_) => {
                let (name, blocks) = self.file.take().ok_or_else(misplaced)?;
                (name, Node::File(None, Some(blocks)))
            }
            Change::Special(special) => (special.name, Node::Special(None)),
            Change::Link(link) => (link.name, Node::Link(link.target)),
            Change::End(_) if self.parents.is_empty() => return Ok(()),
            Change::Enter(_)
            | Change::End(_)
            | Change::Remove(_)
            | Change::Data(_)
            | Change::Hole(_)
            | Change::Failure(_) => return Err(misplaced()),
        };
        self.entries.insert(name, node);
        Ok(())
    }
}
