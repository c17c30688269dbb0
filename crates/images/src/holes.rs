//! Finds the data segments of a sparse file.

use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use super::tar_reader::{SEGMENT_LIMIT, Segment};

/// The data segments of a file, in order. The last one ends at the end of the file. Returns `None` if the file has no
/// holes or the file system cannot report them.
pub(super) fn segments(file: &impl AsFd, size: u64) -> Option<Vec<Segment>> {
    let end = i64::try_from(size).ok().filter(|end| *end > 0)?;
    let mut found = Vec::new();
    let mut at = 0;
    while at < end {
        let data = match lseek(file, at, Whence::SeekData) {
            Ok(data) => data,
            // The rest of the file is a hole.
            Err(Errno::ENXIO) => break,
            Err(_) => return None,
        };
        let hole = lseek(file, data, Whence::SeekHole).ok()?.min(end);
        if data >= hole {
            break;
        }
        found.push(Segment { offset: data.cast_unsigned(), length: (hole - data).cast_unsigned() });
        at = hole;
    }
    if found == [Segment { offset: 0, length: size }] {
        return None;
    }
    let mut found = joined(found, SEGMENT_LIMIT - 1);
    if found.last().is_none_or(|last| last.offset + last.length < size) {
        found.push(Segment { offset: size, length: 0 });
    }
    Some(found)
}

/// Pure. Merges segments until at most `limit` remain. Holes between merged segments count as data.
fn joined(mut segments: Vec<Segment>, limit: usize) -> Vec<Segment> {
    while segments.len() > limit {
        let pair = |pair: &[Segment]| match pair {
            [first, .., last] => Segment { length: last.offset + last.length - first.offset, ..*first },
            [one] => *one,
            [] => Segment { offset: 0, length: 0 },
        };
        segments = segments.chunks(2).map(pair).collect();
    }
    segments
}

#[cfg(test)]
mod tests {
    use std::io::{Seek as _, SeekFrom, Write as _};

    use super::*;

    #[test]
    fn data_is_found_between_holes() {
        let mut file = tempfile::tempfile().unwrap();
        file.seek(SeekFrom::Start(1 << 20)).unwrap();
        file.write_all(b"data").unwrap();
        file.set_len(4 << 20).unwrap();
        let found = segments(&file, 4 << 20).expect("holes");
        let covered = |at: u64| found.iter().any(|one| (one.offset..one.offset + one.length).contains(&at));
        assert!(covered(1 << 20) && covered((1 << 20) + 3) && !covered(0) && !covered(3 << 20), "{found:?}");
        assert_eq!(found.last().map(|last| last.offset + last.length), Some(4 << 20));
        let mut whole = tempfile::tempfile().unwrap();
        whole.write_all(b"data").unwrap();
        assert_eq!(segments(&whole, 4), None);
        assert_eq!(segments(&tempfile::tempfile().unwrap(), 0), None);
    }

    #[test]
    fn excess_segments_are_merged_without_gaps() {
        let many: Vec<Segment> = (0..11).map(|number| Segment { offset: number * 10, length: 5 }).collect();
        let few = joined(many.clone(), 4);
        assert!(few.len() <= 4);
        assert!(many.iter().all(|one| {
            few.iter().any(|other| other.offset <= one.offset && one.offset + one.length <= other.offset + other.length)
        }));
        assert!(few.windows(2).all(|pair| pair[0].offset + pair[0].length <= pair[1].offset));
    }
}
