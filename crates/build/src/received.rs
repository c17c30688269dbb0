//! Content-addressed store for files that clients send for builds. A client lists the files in a context and sends only
//! those that this host is missing. A build assembles its context from these files and the previous build's context,
//! writing only what changed. Files that have not been used for a while are removed.

mod difference;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use stack_dockerfile::{LISTED_LIMIT, Listed, ListedError, ListedKind, ListingDigest};
use stack_engine::copying::Files;
use stack_images::Credentials;
use stack_images::stream::{channel, pump};
use stack_images::tar_reader::{Entry, Kind};
use stack_images::tar_writer::TarWriter;
use stack_images::unpack::{Extraction, UnpackLimits};
use stack_oci::{Digest, Hasher};
use tempfile::NamedTempFile;
use tokio::io::AsyncRead;

use crate::Builder;
use crate::client::{Agent, Client, Texts, Wanted};
use crate::context::Context;
use crate::error::BuildError;
use crate::limits::unpack_problem;
use crate::received::difference::{Change, Difference, order};

/// Maximum total size in bytes.
const MAX_BYTES: u64 = 10 << 30;
/// How long an unused file is kept.
const UNUSED_TTL: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// A file used within this period is never removed, because its build may be about to start.
const MIN_AGE: Duration = Duration::from_secs(60 * 60);
/// Granularity of a file's last-used time.
const TOUCH_INTERVAL: Duration = Duration::from_secs(60);
/// Copy chunk size in bytes.
const CHUNK_SIZE: usize = 128 << 10;

#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// A line in the file list is invalid.
    #[error(transparent)]
    Listed(#[from] ListedError),
    #[error("the uploaded files are not in the expected format")]
    Form,
    /// The client disconnected.
    #[error("the connection was interrupted")]
    Broken(#[source] io::Error),
    #[error("some uploaded build files are no longer on this host; run the build again")]
    Gone,
    #[error("cannot {action}")]
    Io {
        /// The failed operation.
        action: &'static str,
        source: io::Error,
    },
    #[error(transparent)]
    Context(#[from] BuildError),
    /// The daemon is shutting down.
    #[error("the transfer was interrupted")]
    Interrupted,
}

impl ReceiveError {
    fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}

/// The response to a file list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// Identifies the context.
    pub context: Digest,
    /// The files that this host is missing.
    pub missing: Vec<Digest>,
}

/// A host's store of received files. Clones share the same store.
#[derive(Clone)]
pub struct Received {
    builder: Builder,
    store: Store,
}

/// The store's directory.
#[derive(Clone)]
struct Store(PathBuf);

impl Received {
    /// Stores the files next to the builder's.
    #[must_use]
    pub fn new(builder: &Builder) -> Self {
        Self { builder: builder.clone(), store: Store(builder.directory.join("received")) }
    }

    /// Processes a client's upload on a blocking thread.
    async fn read<T: Send + 'static>(
        &self,
        sent: impl AsyncRead + Send + Unpin,
        work: impl FnOnce(Store, &mut dyn Read) -> Result<T, ReceiveError> + Send + 'static,
    ) -> Result<T, ReceiveError> {
        self.builder.clean().await;
        let (store, (writer, mut reader)) = (self.store.clone(), channel());
        let work = stack_spawn::spawn_blocking(move || {
            let outcome = work(store, &mut reader);
            // Drain the input, because the client reads the response only after sending everything.
            let _ = io::copy(&mut reader, &mut io::sink());
            outcome
        });
        let pumped = pump(sent, writer).await;
        let outcome = work.await.map_err(|_| ReceiveError::Interrupted)?;
        pumped.map_err(ReceiveError::Broken)?;
        outcome
    }

    /// Reads a context's file list, one [`Listed`] per line.
    ///
    /// # Errors
    /// Fails if a line is invalid, or on an I/O error.
    pub async fn listing(&self, lines: impl AsyncRead + Send + Unpin) -> Result<Listing, ReceiveError> {
        self.read(lines, |store, lines| store.keep_list(lines)).await
    }

    /// Reads files, each as a line with its digest and size followed by its content. Returns the digests that did not
    /// match, because those files changed while being sent.
    ///
    /// # Errors
    /// Fails if the format is invalid, or on an I/O error.
    pub async fn files(&self, sent: impl AsyncRead + Send + Unpin) -> Result<Vec<Digest>, ReceiveError> {
        self.read(sent, |store, sent| store.keep_files(sent)).await
    }

    /// Materializes a context. `name` identifies the previous build to start from.
    ///
    /// # Errors
    /// Fails if this host does not have all its files.
    pub async fn context(&self, name: &str, context: &Digest) -> Result<Context, ReceiveError> {
        self.builder.clean().await;
        let (store, contexts, context) = (self.store.clone(), self.builder.contexts(), context.clone());
        let kept = CachedContexts { directory: self.builder.kept(), name: Digest::of(name.as_bytes()), boot: boot() };
        let limits = self.builder.limits.unpacking(&self.builder.directory);
        stack_spawn::spawn_blocking(move || store.make(&contexts, &kept, &context, limits))
            .await
            .map_err(|_| ReceiveError::Interrupted)?
    }

    /// Removes expired files, then the least recently used ones until the store is within its limit.
    pub async fn collect(&self) {
        let directory = self.store.0.clone();
        let work = move || collect(&directory, MAX_BYTES, SystemTime::now());
        match stack_spawn::spawn_blocking(work).await {
            Ok(Ok(0)) | Err(_) => {}
            Ok(Ok(bytes)) => tracing::info!(bytes, "removed unused build files"),
            Ok(Err(error)) => {
                tracing::warn!(error = stack_faults::full_text(&error), "could not remove unused build files")
            }
        }
    }
}

impl Store {
    fn file(&self, digest: &Digest) -> PathBuf {
        let (first, rest) = digest.hex().split_at(2);
        self.0.join("files").join(first).join(rest)
    }

    fn list(&self, context: &Digest) -> PathBuf {
        self.0.join("lists").join(context.hex())
    }

    fn new_file(&self) -> Result<NamedTempFile, ReceiveError> {
        let directory = self.0.join("new");
        let make = || {
            fs::create_dir_all(&directory)?;
            NamedTempFile::new_in(&directory)
        };
        make().map_err(ReceiveError::io("create a file for a build"))
    }

    fn keep_list(&self, lines: &mut dyn Read) -> Result<Listing, ReceiveError> {
        let kept = self.new_file()?;
        let mut copy = BufWriter::new(kept.as_file());
        let mut lines = BufReader::new(lines);
        let (mut context, mut missing, mut line) = (ListingDigest::default(), BTreeSet::new(), Vec::new());
        let mut last = String::new();
        while read_line(&mut lines, &mut line, LISTED_LIMIT)? {
            let listed = Listed::read(&line)?;
            if !last.is_empty() && order(&last, &listed.path) != Ordering::Less {
                return Err(ReceiveError::Form);
            }
            last.clone_from(&listed.path);
            context.add(&listed);
            copy.write_all(&line).map_err(ReceiveError::io("store the file list"))?;
            if let ListedKind::File { digest, bytes } = listed.kind
                && !missing.contains(&digest)
                && !touch(&self.file(&digest), Some(bytes))
            {
                missing.insert(digest);
            }
        }
        copy.flush().map_err(ReceiveError::io("store the file list"))?;
        drop(copy);
        let context = context.finish();
        keep(kept, &self.list(&context))?;
        Ok(Listing { context, missing: missing.into_iter().collect() })
    }

    fn keep_files(&self, sent: &mut dyn Read) -> Result<Vec<Digest>, ReceiveError> {
        let mut sent = BufReader::with_capacity(CHUNK_SIZE, sent);
        let (mut changed, mut line) = (Vec::new(), Vec::new());
        while read_line(&mut sent, &mut line, 100)? {
            let header = std::str::from_utf8(&line).ok().and_then(|line| line.trim_end().split_once(' '));
            let header = header.and_then(|(digest, bytes)| Some((digest.parse().ok()?, bytes.parse().ok()?)));
            let (digest, bytes): (Digest, u64) = header.ok_or(ReceiveError::Form)?;
            let mut file = self.new_file()?;
            let found =
                copy_hashed(&mut sent, &mut file, bytes).map_err(ReceiveError::io("store a file for a build"))?;
            let found = found.ok_or_else(|| ReceiveError::Broken(io::ErrorKind::UnexpectedEof.into()))?;
            if found == digest {
                keep(file, &self.file(&digest))?;
            } else {
                changed.push(digest);
            }
        }
        Ok(changed)
    }

    /// Claims a cached context from a previous build, preferring one with the same files, then one with the same name.
    /// Also returns the context's old path and file list.
    fn earlier(
        &self,
        contexts: &Path,
        kept: &CachedContexts,
        context: &Digest,
    ) -> Result<Option<(Context, PathBuf, Digest)>, BuildError> {
        let mut found: Vec<(bool, PathBuf, Digest)> = Vec::new();
        for entry in fs::read_dir(&kept.directory).into_iter().flatten().flatten() {
            if let Some((is_named, files)) = entry.file_name().to_str().and_then(|name| kept.read(name))
                && (is_named || files == *context)
                && touch(&self.list(&files), None)
            {
                found.push((files != *context, entry.path(), files));
            }
        }
        found.sort();
        for (_, place, files) in found {
            // Another build may claim the context first.
            if let Some(earlier) = Context::reuse(contexts, &place)? {
                return Ok(Some((earlier, place, files)));
            }
        }
        Ok(None)
    }

    fn make(
        &self,
        contexts: &Path,
        kept: &CachedContexts,
        context: &Digest,
        limits: UnpackLimits,
    ) -> Result<Context, ReceiveError> {
        let list = self.list(context);
        if !touch(&list, None) {
            return Err(ReceiveError::Gone);
        }
        let new = Lines::open(&list)?;
        let (mut made, old) = match self.earlier(contexts, kept, context)? {
            Some((mut same, place, files)) if files == *context => {
                same.keep(place);
                return Ok(same);
            }
            Some((earlier, _, files)) => (earlier, Lines::open(&self.list(&files))?),
            None => (Context::empty(contexts)?, Lines::default()),
        };
        self.change(&made, (old, new), limits)?;
        made.keep(kept.place(context));
        Ok(made)
    }

    /// Updates a context directory by applying the difference between the old and new file lists.
    fn change(&self, made: &Context, (old, new): (Lines, Lines), limits: UnpackLimits) -> Result<(), ReceiveError> {
        let root = made.root()?;
        let (mut reader, writer) = io::pipe().map_err(ReceiveError::io("create a pipe"))?;
        std::thread::scope(|scope| {
            let archive = scope.spawn(|| self.archive(Files::new(root.as_fd()), (old, new), writer));
            // Go through an archive, because extraction confines paths to the context root.
            let into = Extraction { owner: Some((0, 0)), ..Extraction::default() };
            let archive_reader = BufReader::with_capacity(CHUNK_SIZE, &mut reader);
            let extracted = Files::new(root.as_fd()).extract(archive_reader, "/", limits, into);
            // Drain the pipe so that the writer does not block while writing the end of the archive.
            let _ = io::copy(&mut reader, &mut io::sink());
            drop(reader);
            archive.join().map_err(|_| ReceiveError::Interrupted)??;
            extracted.map_err(|error| BuildError::Context(unpack_problem(&error).into()))?;
            Ok(())
        })
    }

    /// Removes files that are not in the new list, and writes the remaining changes as an archive.
    fn archive(
        &self,
        files: Files<'_>,
        (mut old, mut new): (Lines, Lines),
        writer: io::PipeWriter,
    ) -> Result<(), ReceiveError> {
        let action = "create the build context";
        let mut archive = TarWriter::new(BufWriter::with_capacity(CHUNK_SIZE, writer));
        let mut difference = Difference::default();
        let (mut before, mut after) = (old.next()?, new.next()?);
        loop {
            let first = match (&before, &after) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(before), Some(after)) => order(&before.path, &after.path),
            };
            let removed = if first == Ordering::Greater { None } else { std::mem::replace(&mut before, old.next()?) };
            let added = if first == Ordering::Less { None } else { std::mem::replace(&mut after, new.next()?) };
            for change in difference.next(removed.as_ref(), added) {
                match change {
                    Change::Remove(path) => files.remove(&path).map_err(ReceiveError::io(action))?,
                    Change::Make(listed) => self.write(&listed, &mut archive)?,
                }
            }
        }
        archive.finish().map(drop).map_err(ReceiveError::io(action))
    }

    fn write(&self, listed: &Listed, archive: &mut TarWriter<impl Write>) -> Result<(), ReceiveError> {
        let action = "create the build context";
        archive.entry(&entry(listed)).map_err(ReceiveError::io(action))?;
        let ListedKind::File { digest, bytes } = &listed.kind else { return Ok(()) };
        let place = self.file(digest);
        let mut file = File::open(&place).map_err(|_| ReceiveError::Gone)?;
        let found = copy_hashed(&mut file, archive, *bytes).map_err(ReceiveError::io(action))?;
        if found.as_ref() == Some(digest) {
            return Ok(());
        }
        // The file is corrupt, for example after a power loss. Remove it so that the client sends it again.
        let _ = fs::remove_file(&place);
        Err(ReceiveError::Gone)
    }
}

/// Cached contexts, named `NAME.BOOT.FILES`. They are never fsynced, so they are valid only until the host reboots.
struct CachedContexts {
    directory: PathBuf,
    /// The digest of the build's name.
    name: Digest,
    boot: String,
}

impl CachedContexts {
    fn place(&self, files: &Digest) -> PathBuf {
        self.directory.join(format!("{}.{}.{}", self.name.hex(), self.boot, files.hex()))
    }

    /// Parses a cached context's directory name. Returns whether the build name matches, and the digest of the
    /// context's files.
    fn read(&self, name: &str) -> Option<(bool, Digest)> {
        let (name, rest) = name.split_once('.')?;
        let (boot, files) = rest.split_once('.')?;
        let files = Digest::from_hex(files).ok()?;
        (boot == self.boot).then(|| (name == self.name.hex(), files))
    }
}

/// The kernel's boot id.
fn boot() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    // Fall back to a random id, which matches no other context.
    id.map_or_else(|_| format!("{:016x}", rand::random::<u64>()), |id| id.trim().to_owned())
}

/// The lines of a file list. Empty if there is no file.
#[derive(Default)]
struct Lines(Option<BufReader<File>>, Vec<u8>);

impl Lines {
    fn open(list: &Path) -> Result<Self, ReceiveError> {
        File::open(list).map(|file| Self(Some(BufReader::new(file)), Vec::new())).map_err(|_| ReceiveError::Gone)
    }

    fn next(&mut self) -> Result<Option<Listed>, ReceiveError> {
        let Self(Some(lines), line) = self else { return Ok(None) };
        Ok(if read_line(lines, line, LISTED_LIMIT)? { Some(Listed::read(line)?) } else { None })
    }
}

/// The SSH agents of a client.
pub trait Agents: Send + Sync {
    /// Whether an agent with this name exists.
    fn has(&self, name: &str) -> bool;

    /// Connects to an agent.
    fn connect(&self, name: &str) -> Agent;
}

/// A build from previously received files.
pub struct ReceivedBuild {
    /// The image name. The next build with this name starts from this build's files.
    pub name: String,
    /// The store of received files.
    pub received: Received,
    pub texts: Texts,
    /// Contexts by name. The main one is `context`. The client has already omitted excluded files.
    pub contexts: BTreeMap<String, Digest>,
    /// Secrets by their id.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Credentials by registry name.
    pub credentials: BTreeMap<String, Credentials>,
    /// SSH agents of the client.
    pub agents: Arc<dyn Agents>,
}

impl Client for ReceivedBuild {
    fn texts(&self) -> BoxFuture<'_, Result<Texts, BuildError>> {
        Box::pin(async { Ok(self.texts.clone()) })
    }

    fn files<'a>(&'a self, name: &'a str, _wanted: Wanted) -> BoxFuture<'a, Result<Arc<Context>, BuildError>> {
        Box::pin(async move {
            let missing =
                || BuildError::Client { problem: format!("the client sent no files for the context `{name}`") };
            let files = self.contexts.get(name).ok_or_else(missing)?;
            let made = self.received.context(&format!("{} {name}", self.name), files).await;
            made.map(Arc::new).map_err(|error| BuildError::Context(error.into()))
        })
    }

    fn secret<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, BuildError>> {
        Box::pin(async move { Ok(self.secrets.get(id).cloned()) })
    }

    fn has_agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<bool, BuildError>> {
        Box::pin(async move { Ok(self.agents.has(id)) })
    }

    fn agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Agent, BuildError>> {
        Box::pin(async move { Ok(self.agents.connect(id)) })
    }

    fn credentials<'a>(&'a self, registry: &'a str) -> BoxFuture<'a, Option<Credentials>> {
        Box::pin(async move { self.credentials.get(registry).cloned() })
    }
}

/// Reads a full line. Returns false at EOF.
fn read_line(from: &mut impl io::BufRead, line: &mut Vec<u8>, max: usize) -> Result<bool, ReceiveError> {
    line.clear();
    let max = u64::try_from(max).unwrap_or(u64::MAX);
    if from.take(max).read_until(b'\n', line).map_err(ReceiveError::Broken)? == 0 {
        return Ok(false);
    }
    if line.last() == Some(&b'\n') { Ok(true) } else { Err(ReceiveError::Form) }
}

/// Copies and hashes exactly `bytes` bytes. `None` if the input ends early.
fn copy_hashed(from: &mut impl Read, to: &mut impl Write, bytes: u64) -> io::Result<Option<Digest>> {
    let mut hasher = Hasher::new();
    let mut buffer = vec![0; CHUNK_SIZE.min(usize::try_from(bytes).unwrap_or(CHUNK_SIZE)).max(1)];
    while hasher.bytes() < bytes {
        let max = usize::try_from(bytes - hasher.bytes()).unwrap_or(usize::MAX).min(buffer.len());
        let Some(space) = buffer.get_mut(..max) else { break };
        let count = from.read(space)?;
        let Some(piece) = space.get(..count).filter(|piece| !piece.is_empty()) else { return Ok(None) };
        hasher.update(piece);
        to.write_all(piece)?;
    }
    Ok(Some(hasher.finish()))
}

fn keep(file: NamedTempFile, place: &Path) -> Result<(), ReceiveError> {
    let keep = || {
        if let Some(directory) = place.parent() {
            fs::create_dir_all(directory)?;
        }
        file.persist(place).map(drop).map_err(|error| error.error)
    };
    keep().map_err(ReceiveError::io("store a file for a build"))
}

/// Marks a file as used. Returns false if it is missing or has a different size.
fn touch(path: &Path, bytes: Option<u64>) -> bool {
    let Ok(status) = fs::metadata(path) else { return false };
    if bytes.is_some_and(|bytes| bytes != status.len()) {
        return false;
    }
    let now = SystemTime::now();
    let is_recent = status.modified().is_ok_and(|at| now.duration_since(at).is_ok_and(|age| age < TOUCH_INTERVAL));
    is_recent || File::open(path).and_then(|file| file.set_modified(now)).is_ok()
}

fn entry(listed: &Listed) -> Entry {
    let (kind, link, size) = match &listed.kind {
        ListedKind::Directory => (Kind::Directory, Vec::new(), 0),
        ListedKind::File { bytes, .. } => (Kind::File, Vec::new(), *bytes),
        ListedKind::HardLink { target, .. } => (Kind::HardLink, target.clone().into_bytes(), 0),
        ListedKind::Link { target } => (Kind::Symlink, target.clone().into_bytes(), 0),
    };
    Entry {
        path: listed.path.clone().into_bytes(),
        kind,
        link,
        mode: listed.mode,
        user: 0,
        group: 0,
        modified: listed.modified,
        device: (0, 0),
        size,
        segments: None,
        attributes: std::collections::BTreeMap::new(),
    }
}

/// Removes expired files and the oldest ones beyond the limit. Returns the number of bytes freed.
fn collect(directory: &Path, limit: u64, now: SystemTime) -> io::Result<u64> {
    let mut all: Vec<(Duration, u64, PathBuf)> = Vec::new();
    let mut open = vec![directory.to_owned()];
    while let Some(directory) = open.pop() {
        let entries = match fs::read_dir(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            // The file may have been renamed or removed concurrently.
            let Ok(status) = entry.metadata() else { continue };
            if status.is_dir() {
                open.push(entry.path());
            } else {
                let age = status.modified().ok().and_then(|at| now.duration_since(at).ok()).unwrap_or_default();
                all.push((age, status.len(), entry.path()));
            }
        }
    }
    all.sort_by_key(|(age, ..)| std::cmp::Reverse(*age));
    let mut left: u64 = all.iter().map(|(_, bytes, _)| bytes).sum();
    let mut freed = 0;
    for (age, bytes, path) in all {
        if age > MIN_AGE && (age > UNUSED_TTL || left > limit) {
            fs::remove_file(path)?;
            left -= bytes;
            freed += bytes;
        }
    }
    Ok(freed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(path: &str, text: &str) -> Listed {
        let kind = ListedKind::File { digest: Digest::of(text.as_bytes()), bytes: text.len() as u64 };
        Listed { path: path.to_owned(), mode: 0o644, modified: (5, 0), kind }
    }

    fn lines(files: &[(&str, &str)]) -> Vec<u8> {
        files.iter().flat_map(|(path, text)| listed(path, text).line()).collect()
    }

    fn sent(texts: &[&str]) -> Vec<u8> {
        let one = |text: &&str| format!("{} {}\n{text}", Digest::of(text.as_bytes()), text.len());
        texts.iter().map(one).collect::<String>().into_bytes()
    }

    #[test]
    fn a_client_sends_only_what_changed() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store(directory.path().join("received"));
        let missing = |files: &[(&str, &str)]| store.keep_list(&mut lines(files).as_slice()).unwrap();
        let digests = |texts: &[&str]| {
            let mut digests: Vec<Digest> = texts.iter().map(|text| Digest::of(text.as_bytes())).collect();
            digests.sort();
            digests
        };
        let files = [("a", "one"), ("b/c", "two"), ("d", "one"), ("e", "")];
        let first = missing(&files);
        assert_eq!(first.missing, digests(&["one", "two", ""]));
        assert_eq!(store.keep_files(&mut sent(&["one", "two", ""]).as_slice()).unwrap(), []);
        assert_eq!(missing(&files), Listing { missing: Vec::new(), ..first.clone() });
        assert_eq!(missing(&[("a", "one"), ("b/c", "three")]).missing, digests(&["three"]));

        let kept = CachedContexts { directory: directory.path().join("kept"), name: Digest::of(b"app"), boot: boot() };
        let make = |context: &Digest| {
            let limits = crate::Limits::default().unpacking(directory.path());
            store.make(&directory.path().join("contexts"), &kept, context, limits)
        };
        let found = |made: &Context| {
            let text = |path: &str| fs::read_to_string(made.path().join(path)).ok();
            ["a", "b/c", "d", "e", "f"].map(text)
        };
        let made = make(&first.context).unwrap();
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(found(&made), [some("one"), some("two"), some("one"), some(""), None]);
        drop(made);

        // The next build starts from these files and reads only the changed ones.
        fs::write(store.file(&Digest::of(b"one")), "0ne").unwrap();
        let second = missing(&[("a", "one"), ("b", "two"), ("e", ""), ("f", "two")]);
        let made = make(&second.context).unwrap();
        assert_eq!(found(&made), [some("one"), None, None, some(""), some("two")]);
        assert_eq!(made.text("b").unwrap(), Some(b"two".to_vec()));
        // A concurrent build needs the corrupt file to be sent again.
        assert!(matches!(make(&second.context), Err(ReceiveError::Gone)));
        assert_eq!(missing(&files).missing, digests(&["one"]));
    }

    #[test]
    fn mismatched_files_are_not_stored() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store(directory.path().to_owned());
        let (one, two) = (Digest::of(b"one"), Digest::of(b"two"));
        let mut changed: &[u8] = &format!("{one} 3\nxxx{two} 3\ntwo").into_bytes();
        assert_eq!(store.keep_files(&mut changed).unwrap().as_slice(), std::slice::from_ref(&one));
        assert!(!store.file(&one).exists() && store.file(&two).exists());
        let mut short: &[u8] = &format!("{one} 3\non").into_bytes();
        assert!(matches!(store.keep_files(&mut short), Err(ReceiveError::Broken(_))));
        for wrong in ["x 3\n", "no line", &format!("{one} -1\n")] {
            assert!(matches!(store.keep_files(&mut wrong.as_bytes()), Err(ReceiveError::Form)), "{wrong}");
        }
        let outside = lines(&[("../a", "one")]);
        assert!(matches!(store.keep_list(&mut outside.as_slice()), Err(ReceiveError::Listed(_))));
    }

    #[test]
    fn files_are_evicted_by_age_and_total_size() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().join("files/ab");
        fs::create_dir_all(&place).unwrap();
        let now = SystemTime::now();
        let hours = |count: u64| Duration::from_secs(count * 60 * 60);
        for (name, age) in [("ancient", 24 * 15), ("old", 3), ("older", 5), ("fresh", 0)] {
            fs::write(place.join(name), "0123456789").unwrap();
            File::open(place.join(name)).unwrap().set_modified(now - hours(age)).unwrap();
        }
        let left = || {
            let mut names: Vec<_> = fs::read_dir(&place).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            names
        };
        assert_eq!(collect(directory.path(), 1000, now).unwrap(), 10);
        assert_eq!(left(), ["fresh", "old", "older"]);
        assert_eq!(collect(directory.path(), 20, now).unwrap(), 10);
        assert_eq!(left(), ["fresh", "old"]);
        assert_eq!(collect(directory.path(), 0, now).unwrap(), 10);
        assert_eq!(left(), ["fresh"]);
        assert_eq!(collect(&directory.path().join("none"), 0, now).unwrap(), 0);
    }
}
