//! The write-intent bitmap: the regions in which the replica may differ. A region is marked on the disk before it is written, so the
//! bitmap is complete after a power cut.
//!
//! The file has a header of 4096 bytes, and then one byte for each region.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::{field, random};

const FILE: &str = "bitmap";
const MAGIC: [u8; 8] = *b"stackwb1";
const HEADER_BYTES: usize = 4096;
/// Each region costs one `fdatasync` at its first write, and is compared after a crash.
pub(crate) const REGION: u64 = 16 << 20;
/// A region stays marked until it has had no write for this many checkpoints.
const IDLE_CHECKPOINTS: u64 = 3;

/// A point in the history of an image at which both hosts had the same data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// Random for each bitmap.
    pub token: u64,
    /// It is never used twice, unless the disk is rolled back to a snapshot.
    pub checkpoint: u64,
}

pub(crate) struct Bitmap {
    file: File,
    /// The last checkpoint that was sent.
    proposed: Lineage,
    /// The last checkpoint that a replica has stored.
    confirmed: u64,
    /// A flush has completed without the replica since then.
    has_diverged: bool,
    /// By region, the checkpoint that preceded its last write.
    dirty: BTreeMap<u64, u64>,
}

impl Bitmap {
    /// A bitmap that no replica matches.
    pub(crate) fn create(directory: &Path) -> io::Result<()> {
        let mut content = [MAGIC, random()?, [0; 8], 1_u64.to_le_bytes(), 1_u64.to_le_bytes()].concat();
        content.resize(HEADER_BYTES, 0);
        stack_durable::write(&directory.join(FILE), stack_durable::PRIVATE, &content)
    }

    /// A missing or damaged bitmap only costs a full comparison.
    pub(crate) fn open(directory: &Path, size: u64) -> io::Result<Self> {
        if !std::fs::read(directory.join(FILE))
            .is_ok_and(|found| found.len() >= HEADER_BYTES && found.starts_with(&MAGIC))
        {
            Self::create(directory)?;
        }
        let (mut file, mut content) = (File::options().read(true).write(true).open(directory.join(FILE))?, Vec::new());
        file.read_to_end(&mut content)?;
        // Later writes then need no space.
        let missing = (HEADER_BYTES + size.div_ceil(REGION) as usize).saturating_sub(content.len());
        file.write_all_at(&vec![0; missing], content.len() as u64)?;
        let [token, checkpoint, confirmed, diverged] =
            [8, 16, 24, 32].map(|at| u64::from_le_bytes(field(&content, at)));
        let marked = (0..).zip(&content[HEADER_BYTES..]).filter(|(_, byte)| **byte != 0);
        let dirty = marked.map(|(region, _)| (region, checkpoint)).collect();
        Ok(Self { file, proposed: Lineage { token, checkpoint }, confirmed, has_diverged: diverged != 0, dirty })
    }

    fn save(&self) -> io::Result<()> {
        let numbers = [self.proposed.token, self.proposed.checkpoint, self.confirmed, self.has_diverged.into()];
        self.file.write_all_at(&numbers.map(u64::to_le_bytes).concat(), MAGIC.len() as u64)?;
        self.file.sync_data()
    }

    pub(crate) fn mark(&mut self, offset: u64, length: usize) -> io::Result<()> {
        for region in offset / REGION..(offset + length as u64).div_ceil(REGION) {
            if self.dirty.insert(region, self.proposed.checkpoint).is_none() {
                self.file.write_all_at(&[1], HEADER_BYTES as u64 + region)?;
                self.file.sync_data()?;
            }
        }
        Ok(())
    }

    pub(crate) fn regions(&self) -> impl Iterator<Item = u64> {
        self.dirty.keys().copied()
    }

    pub(crate) const fn lineage(&self) -> Lineage {
        self.proposed
    }

    /// Whether a replica with this last checkpoint differs only in the marked regions.
    pub(crate) fn covers(&self, replica: Lineage) -> bool {
        replica.token == self.proposed.token
            && (self.confirmed..=self.proposed.checkpoint).contains(&replica.checkpoint)
    }

    pub(crate) const fn has_diverged(&self) -> bool {
        self.has_diverged
    }

    pub(crate) fn diverge(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.has_diverged, true) { Ok(()) } else { self.save() }
    }

    pub(crate) fn propose(&mut self) -> io::Result<Lineage> {
        self.proposed.checkpoint += 1;
        self.save().map(|()| self.proposed)
    }

    /// Both disks have all writes before the proposed checkpoint.
    pub(crate) fn confirm(&mut self) -> io::Result<()> {
        (self.confirmed, self.has_diverged) = (self.proposed.checkpoint, false);
        // An earlier replica must no longer match when the first mark is gone.
        self.save()?;
        let confirmed = self.confirmed;
        let mut idle = self.dirty.extract_if(.., |_, written| *written + IDLE_CHECKPOINTS <= confirmed);
        idle.try_for_each(|(region, _)| self.file.write_all_at(&[0], HEADER_BYTES as u64 + region))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_lasts_until_its_region_is_idle_and_only_the_last_replica_matches() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Bitmap::open(directory.path(), 8 * REGION).unwrap();
        let mut bitmap = open();
        assert!(!bitmap.covers(bitmap.lineage()), "no replica has been complete");
        bitmap.mark(2 * REGION - 1, 2).unwrap();
        let first = bitmap.propose().unwrap();
        assert!(open().covers(first), "the confirmation may be lost");
        bitmap.confirm().unwrap();
        for _ in 1..IDLE_CHECKPOINTS {
            assert_eq!(Vec::from_iter(open().regions()), [1, 2]);
            bitmap.propose().unwrap();
            bitmap.mark(2 * REGION, 1).unwrap();
            bitmap.confirm().unwrap();
        }
        assert_eq!(Vec::from_iter(open().regions()), [2]);
        assert!(open().covers(bitmap.lineage()) && !open().covers(first));

        std::fs::write(directory.path().join(FILE), "damaged").unwrap();
        assert!(!open().covers(bitmap.lineage()));
    }
}
