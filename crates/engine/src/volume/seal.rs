//! Pure. The seal of a volume archive: a trailing tar comment with the digest of everything before it. A leading
//! comment marks the archive as sealed and records the volume id, so that an archive whose end was zeroed is not
//! mistaken for one made by another tool. Tar programs ignore both comments.

use std::io::{self, Read, Write};

use stack_oci::{Digest, Hasher};

/// The prefix of the final comment.
const COMMENT: &str = "stack volume ";
/// The prefix of the initial comment, followed by the volume id.
const ANNOUNCEMENT: &str = "stack sealed volume ";
/// The length of the seal with the first block of the end marker: a header, a record and a block of zeros.
const LENGTH: usize = 3 * BLOCK;
const BLOCK: usize = 512;

pub(super) fn announcement(id: &str) -> String {
    format!("{ANNOUNCEMENT}{id}")
}

/// The volume id, if this is the leading comment of a sealed archive.
pub(super) fn announced(comment: &[u8]) -> Option<String> {
    let id = std::str::from_utf8(comment).ok()?.strip_prefix(ANNOUNCEMENT)?;
    (id.len() == 2 * super::ID_BYTES && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| id.to_owned())
}

/// Computes the digest of an archive while it is written.
pub(super) struct Sealing<W> {
    writer: W,
    hasher: Hasher,
}

impl<W> Sealing<W> {
    pub fn new(writer: W) -> Self {
        Self { writer, hasher: Hasher::new() }
    }

    /// The comment that seals everything written so far.
    pub fn comment(&self) -> String {
        format!("{COMMENT}{}", self.hasher.clone().finish())
    }

    pub fn into_inner(self) -> W {
        self.writer
    }
}

impl<W: Write> Write for Sealing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.writer.write(bytes)?;
        self.hasher.update(bytes.get(..count).unwrap_or(bytes));
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// Computes the same digest while an archive is read.
pub(super) struct Unsealing<R> {
    reader: R,
    hasher: Hasher,
    /// The most recent bytes, which may be the seal.
    tail: Vec<u8>,
}

/// The result of verifying a seal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Seal {
    /// The content matches the digest.
    Whole,
    /// The archive was made by another tool and has no digest.
    Absent,
    /// The content does not match the digest.
    Broken,
}

impl<R: Read> Unsealing<R> {
    pub fn new(reader: R) -> Self {
        Self { reader, hasher: Hasher::new(), tail: Vec::new() }
    }

    /// Verifies the seal. Call it right after reading the first block of the end marker.
    pub fn finish(self) -> Seal {
        let Some(recorded) = recorded_digest(&self.tail) else { return Seal::Absent };
        if recorded == self.hasher.finish() { Seal::Whole } else { Seal::Broken }
    }
}

impl<R: Read> Read for Unsealing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.tail.extend_from_slice(buffer.get(..count).unwrap_or_default());
        let surplus = self.tail.len().saturating_sub(LENGTH);
        self.hasher.update(self.tail.get(..surplus).unwrap_or_default());
        self.tail.drain(..surplus);
        Ok(count)
    }
}

/// The digest in the last bytes of an archive.
fn recorded_digest(tail: &[u8]) -> Option<Digest> {
    let record = tail.get(BLOCK..2 * BLOCK).filter(|_| tail.len() == LENGTH)?;
    let record = record.split(|&byte| byte == b'\n').next()?;
    let (_length, comment) = std::str::from_utf8(record).ok()?.split_once(' ')?;
    comment.strip_prefix("comment=")?.strip_prefix(COMMENT)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use stack_images::tar_reader::TarReader;
    use stack_images::tar_writer::TarWriter;

    use super::*;

    fn seal_of(bytes: &[u8]) -> Seal {
        let mut unsealing = Unsealing::new(&bytes[..bytes.len().saturating_sub(BLOCK)]);
        io::copy(&mut unsealing, &mut io::sink()).unwrap();
        unsealing.finish()
    }

    #[test]
    fn seal_detects_corruption() {
        let mut writer = TarWriter::new(Sealing::new(Vec::new()));
        let mut plain = TarWriter::new(Vec::new());
        let mut reader = TarReader::new(&b""[..]);
        assert!(reader.next_entry().unwrap().is_none());
        writer.comment(Sealing::comment).unwrap();
        let empty = writer.finish().unwrap().into_inner();
        assert_eq!(seal_of(&empty), Seal::Whole);
        plain.comment(|_| "another".to_owned()).unwrap();
        assert_eq!(seal_of(&plain.finish().unwrap()), Seal::Absent);
        // One bit of the content differs.
        let longer = [&[0; 512], empty.as_slice()].concat();
        assert_eq!(seal_of(&longer), Seal::Broken);
        assert_eq!(seal_of(b""), Seal::Absent);
    }
}
