//! Snapshot files: `TERM-LEADER-INDEX.snapshot`, written to a temporary file, synced and renamed, so they are always complete.
//!
//! A file has one line of JSON (Raft's metadata, length and CRC-32 of the body) and the body, which may be encrypted. Other controllers
//! have other keys, so they get the same format with a plain body. Without encryption, a snapshot is streamed when it is written,
//! sent and received.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;

use super::types::SnapshotMeta;

const SUFFIX: &str = ".snapshot";
const TEMPORARY: &str = ".partial";
/// The maximum length of the header line.
const MAX_HEADER: usize = 1024 * 1024;
/// An encrypted body names its key within this many bytes.
const KEY_ID_BYTES: u64 = 64;
/// The buffer of a snapshot that is written, sent or received.
pub const BUFFER_BYTES: usize = 256 * 1024;

#[derive(Serialize, Deserialize)]
struct Header {
    meta: SnapshotMeta,
    length: u64,
    crc32: u32,
}

/// A snapshot on disk. It stays readable even after a newer one has replaced it.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    file: Arc<File>,
    path: PathBuf,
}

impl SnapshotFile {
    fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { file: Arc::new(File::open(path)?), path: path.to_owned() })
    }

    /// The snapshot's path. The file may have been unlinked since.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The snapshot as it is sent to another controller, which verifies it.
    pub fn portable(&self) -> io::Result<Box<dyn AsyncRead + Send + Unpin>> {
        let (mut reader, mut start) = (io::BufReader::new(self.reader()?), Vec::new());
        read_header(&mut reader)?;
        reader.take(KEY_ID_BYTES).read_to_end(&mut start)?;
        if stack_keyring::key_of(&start).is_none() {
            return Ok(Box::new(tokio::fs::File::from_std(self.reader()?)));
        }
        let (meta, body) = self.read()?;
        let header = header_line(&meta, body.len() as u64, crc32fast::hash(&body))?;
        Ok(Box::new(tokio::io::AsyncReadExt::chain(io::Cursor::new(header), io::Cursor::new(body))))
    }

    /// Reopens the file from the start.
    fn reader(&self) -> io::Result<File> {
        // Reopening through /proc gives an independent offset, and works even after an unlink.
        use std::os::fd::AsRawFd;
        File::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }

    /// Reads only the Raft metadata.
    pub fn read_meta(&self) -> io::Result<SnapshotMeta> {
        read_header(&mut io::BufReader::new(self.reader()?)).map(|header| header.meta)
    }

    /// Reads the metadata and the body.
    ///
    /// # Errors
    /// Fails on an I/O error or a checksum mismatch.
    pub fn read(&self) -> io::Result<(SnapshotMeta, Vec<u8>)> {
        let mut reader = io::BufReader::new(self.reader()?);
        let header = read_header(&mut reader)?;
        let mut body = Vec::with_capacity(usize::try_from(self.file.metadata()?.len()).unwrap_or(0));
        copy_body(&header, &mut reader, &mut body, &self.path)?;
        Ok((header.meta, stack_keyring::of(&self.path).decrypt(body)?))
    }
}

/// Counts and hashes what passes through.
struct Checksummed<W> {
    output: W,
    length: u64,
    crc32: crc32fast::Hasher,
}

impl<W> Checksummed<W> {
    fn new(output: W) -> Self {
        Self { output, length: 0, crc32: crc32fast::Hasher::new() }
    }
}

impl<W: Write> Write for Checksummed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write_all(bytes)?;
        self.length += bytes.len() as u64;
        self.crc32.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

fn copy_body(header: &Header, reader: &mut impl Read, output: &mut dyn Write, path: &Path) -> io::Result<()> {
    let mut body = Checksummed::new(output);
    io::copy(reader, &mut body)?;
    if (body.length, body.crc32.finalize()) != (header.length, header.crc32) {
        return Err(damaged(path, "its checksum does not match"));
    }
    Ok(())
}

/// It has the same length for every body, so it can be written after the body.
fn header_line(meta: &SnapshotMeta, length: u64, crc32: u32) -> io::Result<Vec<u8>> {
    let encode = |length, crc32| serde_json::to_vec(&Header { meta: meta.clone(), length, crc32 });
    let mut line = encode(length, crc32)?;
    line.resize(encode(u64::MAX, u32::MAX)?.len(), b' ');
    line.push(b'\n');
    Ok(line)
}

fn damaged(path: &Path, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot {} is corrupt: {reason}", path.display()))
}

fn read_header(reader: &mut impl io::BufRead) -> io::Result<Header> {
    let mut line = Vec::new();
    io::BufRead::read_until(&mut reader.take(MAX_HEADER as u64), b'\n', &mut line)?;
    serde_json::from_slice(&line).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Creates the directory, and removes partial files left by a crash.
pub(super) fn prepare(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(TEMPORARY) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// The term, leader and index of the last entry, by which snapshots are ordered.
type Position = (u64, u64, u64);

fn position(name: &str) -> Option<Position> {
    let mut parts = name.strip_suffix(SUFFIX)?.split('-').map(str::parse);
    let position = (parts.next()?.ok()?, parts.next()?.ok()?, parts.next()?.ok()?);
    parts.next().is_none().then_some(position)
}

fn name(meta: &SnapshotMeta) -> String {
    let (term, leader, index) =
        meta.last_log_id.map_or((0, 0, 0), |id| (id.leader_id.term, id.leader_id.node_id, id.index));
    format!("{term:020}-{leader:020}-{index:020}{SUFFIX}")
}

fn all(directory: &Path) -> io::Result<Vec<(Position, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if let Some(position) = entry.file_name().to_str().and_then(position) {
            found.push((position, entry.path()));
        }
    }
    found.sort();
    Ok(found)
}

/// The newest snapshot.
pub(super) fn latest(directory: &Path) -> io::Result<Option<SnapshotFile>> {
    // Retry if a newer snapshot replaces this one before it is opened.
    for _ in 0..10 {
        let Some((_, path)) = all(directory)?.pop() else { return Ok(None) };
        match SnapshotFile::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result.map(Some),
        }
    }
    Err(io::Error::other(format!("snapshots in {} keep disappearing before they can be opened", directory.display())))
}

/// Creates a temporary file in the snapshot directory.
fn temporary(directory: &Path) -> io::Result<(File, PathBuf)> {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let number = COUNTER.fetch_add(1, Ordering::Relaxed);
    let path = directory.join(format!("{}-{number}{TEMPORARY}", std::process::id()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    Ok((file, path))
}

/// Writes a snapshot and makes it the newest one.
pub(super) fn write(
    directory: &Path,
    meta: &SnapshotMeta,
    body: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<SnapshotFile> {
    let (file, path) = write_temporary(directory, meta, body)?;
    file.sync_all()?;
    rename(directory, meta, &path)
}

fn write_temporary(
    directory: &Path,
    meta: &SnapshotMeta,
    body: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<(File, PathBuf)> {
    let (keyring, (file, path)) = (stack_keyring::of(directory), temporary(directory)?);
    let write = || {
        (&file).write_all(&header_line(meta, 0, 0)?)?;
        let mut stored = Checksummed::new(&file);
        if keyring.current().is_some() {
            // The format has one authentication tag for the whole body.
            let mut plain = Vec::new();
            body(&mut plain)?;
            stored.write_all(&keyring.encrypt(plain)?)?;
        } else {
            body(&mut stored)?;
        }
        file.write_all_at(&header_line(meta, stored.length, stored.crc32.finalize())?, 0)
    };
    // A full disk should get its space back. The next start removes the file otherwise.
    write().inspect_err(|_| drop(std::fs::remove_file(&path)))?;
    Ok((file, path))
}

/// Writes the newest snapshot again with the current key, which removes all others.
pub(super) fn convert(directory: &Path) -> io::Result<()> {
    prepare(directory)?;
    let Some(file) = latest(directory)? else { return Ok(()) };
    let (meta, body) = file.read()?;
    write(directory, &meta, |output| output.write_all(&body)).map(drop)
}

/// Installs a received snapshot as the newest one.
pub(super) fn keep(directory: &Path, meta: &SnapshotMeta, snapshot: &SnapshotFile) -> io::Result<()> {
    if snapshot.path == directory.join(name(meta)) {
        return Ok(());
    }
    let (mut file, path) = temporary(directory)?;
    let mut source = snapshot.reader()?;
    source.rewind()?;
    io::copy(&mut source, &mut file)?;
    file.sync_all()?;
    rename(directory, meta, &path)?;
    Ok(())
}

/// Renames a synced file into place, and removes older snapshots.
fn rename(directory: &Path, meta: &SnapshotMeta, path: &Path) -> io::Result<SnapshotFile> {
    let target = directory.join(name(meta));
    std::fs::rename(path, &target)?;
    File::open(directory)?.sync_all()?;
    let snapshot = SnapshotFile::open(&target)?;
    for (_, older) in all(directory)?.into_iter().filter(|(_, path)| *path < target) {
        std::fs::remove_file(older)?;
    }
    Ok(snapshot)
}

/// Validates a snapshot from another controller, and stores it in an unlinked file. With encryption at rest, its plain form never
/// reaches the disk.
pub(super) fn received(directory: &Path, portable: impl Read) -> io::Result<(SnapshotMeta, SnapshotFile)> {
    let mut reader = io::BufReader::with_capacity(BUFFER_BYTES, portable);
    let header = read_header(&mut reader)?;
    let body = |output: &mut dyn Write| copy_body(&header, &mut reader, output, Path::new("from the leader"));
    let (file, path) = write_temporary(directory, &header.meta, body)?;
    std::fs::remove_file(&path)?;
    Ok((header.meta, SnapshotFile { file: Arc::new(file), path }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_is_found_and_a_damaged_one_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        prepare(directory.path()).unwrap();
        assert!(latest(directory.path()).unwrap().is_none());
        let meta = |index| SnapshotMeta {
            last_log_id: Some(openraft::LogId {
                leader_id: openraft::impls::leader_id_adv::LeaderId { term: 3, node_id: 9 },
                index,
            }),
            ..SnapshotMeta::default()
        };
        let first = write(directory.path(), &meta(9), |body| body.write_all(b"nine")).unwrap();
        write(directory.path(), &meta(10), |body| body.write_all(b"ten")).unwrap();
        std::fs::write(directory.path().join("1-1.partial"), b"half").unwrap();
        prepare(directory.path()).unwrap();
        let found = latest(directory.path()).unwrap().unwrap();
        assert_eq!(found.read().unwrap(), (meta(10), b"ten".to_vec()));
        assert_eq!(first.read().unwrap().1, b"nine", "one that was replaced can still be sent");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);

        let mut bytes = std::fs::read(found.path()).unwrap();
        assert_eq!(received(directory.path(), bytes.as_slice()).unwrap().1.read().unwrap().1, b"ten");
        received(directory.path(), &bytes[..bytes.len() - 1]).unwrap_err();
        *bytes.last_mut().unwrap() ^= 1;
        received(directory.path(), bytes.as_slice()).unwrap_err();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        std::fs::write(found.path(), bytes).unwrap();
        let error = latest(directory.path()).unwrap().unwrap().read().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
