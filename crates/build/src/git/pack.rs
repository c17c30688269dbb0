//! Reads Git packfiles, as documented in `gitformat-pack`.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use flate2::bufread::ZlibDecoder;
use sha1::{Digest as _, Sha1};

/// Maximum object size. Each object is held in memory while it is written.
const MAX_BYTES: usize = 1 << 30;
/// Size of the delta base cache.
const CACHE_BYTES: usize = 256 << 20;
/// Maximum delta chain length.
const MAX_DELTAS: usize = 4096;

/// The hash of an object.
pub type Id = [u8; 20];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Commit,
    Tree,
    Blob,
    Tag,
}

#[derive(Clone)]
pub struct Object {
    pub kind: Kind,
    pub content: Arc<Vec<u8>>,
}

enum Base {
    At(u64),
    Of(Id),
}

/// An open packfile.
pub struct Pack {
    file: BufReader<File>,
    objects: HashMap<Id, u64>,
    cache: HashMap<u64, Object>,
    cached_bytes: usize,
}

fn damaged(problem: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

impl Pack {
    /// Scans all objects and computes their hashes.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = BufReader::with_capacity(64 << 10, File::open(path)?);
        let mut pack = Self { file, objects: HashMap::new(), cache: HashMap::new(), cached_bytes: 0 };
        let mut header = [0; 12];
        pack.file.read_exact(&mut header)?;
        let (start, count) = header.split_at(8);
        if start != b"PACK\0\0\0\x02" {
            return Err(damaged("not a version 2 packfile"));
        }
        let count = count.iter().fold(0_u32, |count, byte| count << 8 | u32::from(*byte));
        let mut at = 12;
        let mut waiting = Vec::new();
        for _ in 0..count {
            let (next, is_known) = pack.scan(at)?;
            if !is_known {
                waiting.push(at);
            }
            at = next;
        }
        // A delta may refer by hash to a base that comes later.
        while !waiting.is_empty() {
            let before = waiting.len();
            waiting.retain(|at| !pack.identify(*at).unwrap_or(false));
            if waiting.len() == before {
                return Err(damaged("the base object of a delta is missing"));
            }
        }
        Ok(pack)
    }

    /// Hashes the object at an offset and finds the offset of the next one.
    fn scan(&mut self, at: u64) -> io::Result<(u64, bool)> {
        self.file.seek(SeekFrom::Start(at))?;
        let (_, size, _) = self.header(at)?;
        inflate(&mut self.file, size)?;
        let next = self.file.stream_position()?;
        Ok((next, self.identify(at)?))
    }

    /// Hashes the object at an offset. Returns false if its delta base is not known yet.
    fn identify(&mut self, at: u64) -> io::Result<bool> {
        let Some(object) = self.object(at)? else { return Ok(false) };
        let name = match object.kind {
            Kind::Commit => "commit",
            Kind::Tree => "tree",
            Kind::Blob => "blob",
            Kind::Tag => "tag",
        };
        let mut hasher = Sha1::new();
        hasher.update(format!("{name} {}\0", object.content.len()));
        hasher.update(object.content.as_slice());
        self.objects.insert(hasher.finalize().into(), at);
        Ok(true)
    }

    /// Reads an object header: the type or delta base, and the size.
    fn header(&mut self, at: u64) -> io::Result<(Option<Kind>, usize, Option<Base>)> {
        let first = byte(&mut self.file)?;
        let mut size = usize::from(first & 15);
        let (mut more, mut shift) = (first & 128 != 0, 4);
        while more {
            let next = byte(&mut self.file)?;
            size |= usize::from(next & 127).checked_shl(shift).unwrap_or(usize::MAX);
            (more, shift) = (next & 128 != 0, shift + 7);
        }
        if size > MAX_BYTES {
            return Err(damaged("a file is larger than 1 GiB"));
        }
        let base = match first >> 4 & 7 {
            1 => return Ok((Some(Kind::Commit), size, None)),
            2 => return Ok((Some(Kind::Tree), size, None)),
            3 => return Ok((Some(Kind::Blob), size, None)),
            4 => return Ok((Some(Kind::Tag), size, None)),
            6 => {
                let mut next = byte(&mut self.file)?;
                let mut back = u64::from(next & 127);
                while next & 128 != 0 {
                    next = byte(&mut self.file)?;
                    back = back
                        .checked_add(1)
                        .and_then(|back| back.checked_mul(128))
                        .ok_or_else(|| damaged("invalid delta base"))?
                        | u64::from(next & 127);
                }
                Base::At(at.checked_sub(back).filter(|base| *base < at).ok_or_else(|| damaged("invalid delta base"))?)
            }
            7 => {
                let mut id = Id::default();
                self.file.read_exact(&mut id)?;
                Base::Of(id)
            }
            _ => return Err(damaged("unknown object type")),
        };
        Ok((None, size, Some(base)))
    }

    /// Reads the object at an offset. `None` if it is a delta whose base is not known yet.
    fn object(&mut self, mut at: u64) -> io::Result<Option<Object>> {
        let requested = at;
        let mut changes = Vec::new();
        let mut object = loop {
            if let Some(found) = self.cache.get(&at) {
                break found.clone();
            }
            self.file.seek(SeekFrom::Start(at))?;
            let (kind, size, base) = self.header(at)?;
            let content = inflate(&mut self.file, size)?;
            match (kind, base) {
                (Some(kind), _) => break Object { kind, content: Arc::new(content) },
                (None, Some(Base::At(base))) => at = base,
                (None, Some(Base::Of(id))) => match self.objects.get(&id) {
                    Some(base) => at = *base,
                    None => return Ok(None),
                },
                (None, None) => return Err(damaged("unknown object type")),
            }
            changes.push(content);
            if changes.len() > MAX_DELTAS {
                return Err(damaged("the delta chain is too long"));
            }
        };
        for delta in changes.iter().rev() {
            let content =
                apply_delta(&object.content, delta).ok_or_else(|| damaged("a delta does not match its base"))?;
            object.content = Arc::new(content);
        }
        if self.cached_bytes > CACHE_BYTES {
            self.cache.clear();
            self.cached_bytes = 0;
        }
        self.cached_bytes += object.content.len();
        self.cache.insert(requested, object.clone());
        Ok(Some(object))
    }

    /// The hashes of all objects, sorted.
    pub fn ids(&self) -> Vec<Id> {
        let mut ids: Vec<Id> = self.objects.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Reads an object by hash.
    pub fn get(&mut self, id: &Id) -> io::Result<Object> {
        let at = *self.objects.get(id).ok_or_else(|| damaged("an object is missing"))?;
        self.object(at)?.ok_or_else(|| damaged("an object is missing"))
    }
}

fn byte(file: &mut impl Read) -> io::Result<u8> {
    let mut one = [0];
    file.read_exact(&mut one)?;
    Ok(one[0])
}

fn inflate(file: &mut impl BufRead, size: usize) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    // Allow one extra byte so that the end of the zlib stream is consumed.
    ZlibDecoder::new(file).take(size as u64 + 1).read_to_end(&mut content)?;
    if content.len() == size { Ok(content) } else { Err(damaged("object size mismatch")) }
}

/// Reads a little-endian base-128 varint.
fn number(delta: &mut &[u8]) -> Option<usize> {
    let (mut number, mut shift) = (0_usize, 0);
    loop {
        let (first, rest) = delta.split_first()?;
        *delta = rest;
        number |= usize::from(first & 127).checked_shl(shift)?;
        if first & 128 == 0 {
            return Some(number);
        }
        shift += 7;
    }
}

/// Applies a delta.
fn apply_delta(base: &[u8], mut delta: &[u8]) -> Option<Vec<u8>> {
    let (before, after) = (number(&mut delta)?, number(&mut delta)?);
    if before != base.len() || after > MAX_BYTES {
        return None;
    }
    let mut content = Vec::new();
    while let Some((first, rest)) = delta.split_first() {
        delta = rest;
        if first & 128 == 0 {
            let (new, rest) = delta.split_at_checked(usize::from(*first)).filter(|(new, _)| !new.is_empty())?;
            content.extend_from_slice(new);
            delta = rest;
        } else {
            let mut part = |bits: std::ops::Range<u32>| {
                let mut value = 0_usize;
                for (index, bit) in bits.enumerate() {
                    if first >> bit & 1 == 1 {
                        let (next, rest) = delta.split_first()?;
                        value |= usize::from(*next) << (8 * index);
                        delta = rest;
                    }
                }
                Some(value)
            };
            let (start, length) = (part(0..4)?, part(4..7)?);
            let length = if length == 0 { 0x10000 } else { length };
            content.extend_from_slice(base.get(start..start.checked_add(length)?)?);
        }
        if content.len() > after {
            return None;
        }
    }
    (content.len() == after).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deltas_copy_and_insert() {
        // A 5-byte base becomes 6 bytes: copy 3 from offset 1, then insert 3.
        let delta = [5, 6, 0b1001_0001, 1, 3, 3, b'x', b'y', b'z'];
        assert_eq!(apply_delta(b"abcde", &delta).unwrap(), b"bcdxyz");
        assert_eq!(apply_delta(b"abcd", &delta), None);
        assert_eq!(apply_delta(b"abcde", &delta[..8]), None);
        assert_eq!(apply_delta(b"abcde", &[5, 9, 0b1001_0001, 4, 9]), None);
        assert_eq!(apply_delta(b"abcde", &[]), None);
    }
}
