//! Lists the files of a build context and streams the content that a host is missing.

use std::collections::{BTreeSet, HashMap};
use std::fs::{File, Metadata};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use futures::Stream;
use stack_dockerfile::{Decision, Ignore, Listed, ListedKind, ListingDigest};
use stack_model::{Digest, Hasher};
use tokio::sync::mpsc;

use crate::commands::image::unnamed_file;
use crate::failure::{ExitCode, Failure};
use crate::output;

/// Read chunk size in bytes.
const CHUNK_SIZE: usize = 128 << 10;
/// Maximum number of chunks queued for sending.
const QUEUED_CHUNKS: usize = 8;

/// The file listing of a build context. Stored in a temporary file because the number of files is unbounded.
pub struct FileList {
    root: PathBuf,
    lines: File,
    /// The digest that identifies the build context.
    pub context: Digest,
    pub count: u64,
    /// Skipped entries that cannot be sent: sockets, pipes and devices.
    pub left_out: Vec<String>,
}

fn fail(action: &str, path: &Path, error: &io::Error) -> Failure {
    let failure = Failure::new(ExitCode::Failed, format!("cannot {action} {}: {error}", path.display()));
    match error.kind() {
        io::ErrorKind::PermissionDenied => failure.with_hint("exclude it in `.dockerignore`, or make it readable"),
        _ => failure,
    }
}

impl FileList {
    /// Lists a directory, skipping what `ignore` excludes. Symlinks are not followed. Without `hard_links` (for older
    /// hosts), each hard link is listed as a separate copy.
    pub fn new(root: &Path, ignore: Option<&Ignore>, hard_links: bool) -> Result<Self, Failure> {
        let make = || unnamed_file().and_then(|lines| Ok((lines.try_clone()?, lines)));
        let (copy, lines) =
            make().map_err(|error| fail("create a temporary file in", &std::env::temp_dir(), &error))?;
        let mut walk = Walk {
            root,
            ignore,
            lines: BufWriter::new(copy),
            context: ListingDigest::default(),
            open: Vec::new(),
            count: 0,
            left_out: Vec::new(),
            linked: hard_links.then(HashMap::new),
            buffer: vec![0; CHUNK_SIZE],
        };
        walk.directory("")?;
        let Walk { lines: mut written, context, count, left_out, .. } = walk;
        written.flush().map_err(|error| fail("write a temporary file in", &std::env::temp_dir(), &error))?;
        drop(written);
        Ok(Self { root: root.to_owned(), lines, context: context.finish(), count, left_out })
    }

    /// The listing, rewound to the start.
    pub fn lines(&self) -> io::Result<File> {
        use std::os::fd::AsRawFd as _;

        File::open(format!("/proc/self/fd/{}", self.lines.as_raw_fd()))
    }

    /// The paths of the files with these content digests.
    pub fn paths(&self, contents: &BTreeSet<Digest>) -> io::Result<Vec<String>> {
        let mut paths = Vec::new();
        for line in BufReader::new(self.lines()?).split(b'\n') {
            let listed = Listed::read(&line?).map_err(io::Error::other)?;
            if matches!(&listed.kind, ListedKind::File { digest, .. } if contents.contains(digest)) {
                paths.push(listed.path);
            }
        }
        Ok(paths)
    }

    /// Streams files, each as a line with its digest and size followed by its content.
    pub fn contents(&self, missing: BTreeSet<Digest>) -> io::Result<impl Stream<Item = io::Result<Vec<u8>>> + use<>> {
        let (root, lines) = (self.root.clone(), self.lines()?);
        let (pieces, mut receiver) = mpsc::channel(QUEUED_CHUNKS);
        stack_spawn::spawn_blocking(move || {
            if let Err(error) = send(&root, lines, missing, &pieces) {
                // Ignore the send error: the request may already have ended.
                let _ = pieces.blocking_send(Err(error));
            }
        });
        Ok(futures::stream::poll_fn(move |context| receiver.poll_recv(context)))
    }
}

type ChunkSender = mpsc::Sender<io::Result<Vec<u8>>>;

fn send(root: &Path, lines: File, mut missing: BTreeSet<Digest>, pieces: &ChunkSender) -> io::Result<()> {
    let give = |piece: Vec<u8>| pieces.blocking_send(Ok(piece)).map_err(|_| io::ErrorKind::BrokenPipe.into());
    let mut buffer = Vec::with_capacity(CHUNK_SIZE);
    for line in BufReader::new(lines).split(b'\n') {
        let listed = Listed::read(&line?).map_err(io::Error::other)?;
        let ListedKind::File { digest, bytes } = &listed.kind else { continue };
        if !missing.remove(digest) {
            continue;
        }
        buffer.extend_from_slice(format!("{digest} {bytes}\n").as_bytes());
        // Send exactly the announced size even if the file has changed. The host detects the digest mismatch.
        let file: Box<dyn Read> = match opened(&root.join(&listed.path)) {
            Ok(file) => Box::new(file.chain(io::repeat(0))),
            Err(_) => Box::new(io::repeat(0)),
        };
        let mut file = file.take(*bytes);
        loop {
            let room = u64::try_from(CHUNK_SIZE.saturating_sub(buffer.len())).unwrap_or(0);
            if room > 0 && (&mut file).take(room).read_to_end(&mut buffer)? == 0 {
                break;
            }
            if buffer.len() >= CHUNK_SIZE {
                give(std::mem::replace(&mut buffer, Vec::with_capacity(CHUNK_SIZE)))?;
            }
        }
    }
    if buffer.is_empty() { Ok(()) } else { give(buffer) }
}

/// Opens a context file. If it has been replaced by a symlink or FIFO, this neither follows it nor blocks.
fn opened(path: &Path) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is no longer a regular file")) }
}

struct Walk<'a> {
    root: &'a Path,
    ignore: Option<&'a Ignore>,
    lines: BufWriter<File>,
    context: ListingDigest,
    /// Excluded ancestor directories. They are listed only if they turn out to contain an included entry.
    open: Vec<Listed>,
    count: u64,
    left_out: Vec<String>,
    /// Maps device and inode to the entry that is listed for subsequent hard links to the same file.
    linked: Option<HashMap<(u64, u64), ListedKind>>,
    buffer: Vec<u8>,
}

impl Walk<'_> {
    fn directory(&mut self, within: &str) -> Result<(), Failure> {
        let place = self.root.join(within);
        let read = || {
            let mut names = Vec::new();
            for entry in std::fs::read_dir(&place)? {
                names.push(entry?.file_name());
            }
            names.sort();
            Ok(names)
        };
        for name in read().map_err(|error| fail("read the directory", &place, &error))? {
            let place = place.join(&name);
            let Some(name) = name.to_str() else {
                let text = format!("the name of {} is not valid UTF-8, which builds require", place.display());
                return Err(Failure::new(ExitCode::Failed, text)
                    .with_hint("rename it, or exclude its directory in `.dockerignore`"));
            };
            let path = if within.is_empty() { name.to_owned() } else { format!("{within}/{name}") };
            let decision = self.ignore.map_or(Decision::Include, |ignore| ignore.decide(&path));
            if decision == Decision::ExcludeAll {
                continue;
            }
            let status = match std::fs::symlink_metadata(&place) {
                // Removed since the directory was read.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                status => status.map_err(|error| fail("examine", &place, &error))?,
            };
            if status.is_dir() {
                self.open.push(described(&path, &status, ListedKind::Directory));
                if decision == Decision::Include {
                    self.list_open()?;
                }
                self.directory(&path)?;
                if self.open.last().is_some_and(|last| last.path == path) {
                    self.open.pop();
                }
            } else if decision == Decision::Include
                && let Some(kind) = self.kind(&place, &path, &status)?
            {
                self.open.push(described(&path, &status, kind));
                self.list_open()?;
            }
        }
        Ok(())
    }

    fn list_open(&mut self) -> Result<(), Failure> {
        for listed in std::mem::take(&mut self.open) {
            self.count += u64::from(matches!(listed.kind, ListedKind::File { .. }));
            if self.count % 1000 == 1 {
                output::status(&format!("{} files", self.count));
            }
            self.context.add(&listed);
            let written = self.lines.write_all(&listed.line());
            written.map_err(|error| fail("write a temporary file in", &std::env::temp_dir(), &error))?;
        }
        Ok(())
    }

    /// Returns `None` for file types that cannot be sent.
    fn kind(&mut self, place: &Path, path: &str, status: &Metadata) -> Result<Option<ListedKind>, Failure> {
        let kind = status.file_type();
        if kind.is_symlink() {
            let target = std::fs::read_link(place).map_err(|error| fail("read the link", place, &error))?;
            let target = target.into_os_string().into_string().map_err(|_| {
                let text =
                    format!("the target of the link {} is not valid UTF-8, which builds require", place.display());
                Failure::new(ExitCode::Failed, text).with_hint("exclude it in `.dockerignore`")
            })?;
            return Ok(Some(ListedKind::Link { target }));
        }
        if !kind.is_file() {
            let what = match () {
                () if kind.is_socket() => "socket",
                () if kind.is_fifo() => "pipe",
                () => "device",
            };
            self.left_out.push(format!("{path} ({what})"));
            return Ok(None);
        }
        let inode = (status.dev(), status.ino());
        if let Some(link) = self.linked.as_ref().and_then(|linked| linked.get(&inode)) {
            return Ok(Some(link.clone()));
        }
        let mut hash = || {
            let (mut file, mut hasher) = (opened(place)?, Hasher::new());
            loop {
                let count = file.read(&mut self.buffer)?;
                match self.buffer.get(..count) {
                    Some(piece) if !piece.is_empty() => hasher.update(piece),
                    _ => break,
                }
            }
            Ok(hasher)
        };
        let hasher = hash().map_err(|error: io::Error| fail("read", place, &error))?;
        let bytes = hasher.bytes();
        let digest = hasher.finish();
        if let Some(linked) = self.linked.as_mut().filter(|_| status.nlink() > 1) {
            linked.insert(inode, ListedKind::HardLink { target: path.to_owned(), digest: digest.clone() });
        }
        Ok(Some(ListedKind::File { digest, bytes }))
    }
}

fn described(path: &str, status: &Metadata, kind: ListedKind) -> Listed {
    let nanoseconds = u32::try_from(status.mtime_nsec()).unwrap_or(0);
    Listed { path: path.to_owned(), mode: status.mode() & 0o7777, modified: (status.mtime(), nanoseconds), kind }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    fn listed(root: &Path, ignore: &str) -> Vec<String> {
        let ignore = Ignore::parse(ignore.as_bytes()).expect("patterns");
        let list = FileList::new(root, Some(&ignore), true).expect("a list");
        let mut text = String::new();
        list.lines().expect("open").read_to_string(&mut text).expect("read");
        let lines = text.lines().map(|line| Listed::read(line.as_bytes()).expect("a line"));
        lines.map(|one| one.path).collect()
    }

    #[test]
    fn excluded_directories_are_listed_only_if_they_have_included_entries() {
        let root = tempfile::tempdir().expect("a directory");
        for path in ["a/b/c", "a/d", "e/f", "g"] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().expect("above")).expect("made");
            std::fs::write(path, "x").expect("written");
        }
        std::fs::create_dir(root.path().join("empty")).expect("made");
        assert_eq!(listed(root.path(), ""), ["a", "a/b", "a/b/c", "a/d", "e", "e/f", "empty", "g"]);
        assert_eq!(listed(root.path(), "*\n!a/b/c"), ["a", "a/b", "a/b/c"]);
        assert_eq!(listed(root.path(), "**/f\ng"), ["a", "a/b", "a/b/c", "a/d", "e", "empty"]);
    }

    #[test]
    fn links_are_not_followed_and_sockets_are_left_out() {
        let root = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink("/etc", root.path().join("outside")).expect("a link");
        std::os::unix::fs::symlink("nowhere", root.path().join("broken")).expect("a link");
        let _socket = std::os::unix::net::UnixListener::bind(root.path().join("socket")).expect("a socket");
        let list = FileList::new(root.path(), None, true).expect("a list");
        assert_eq!(list.left_out, ["socket (socket)"]);
        assert_eq!(listed(root.path(), ""), ["broken", "outside"]);
    }

    #[tokio::test]
    async fn only_missing_files_are_sent_and_each_content_once() {
        let root = tempfile::tempdir().expect("a directory");
        let large = "0123456789".repeat(40_000);
        for (name, text) in [("a", "one"), ("b", "two"), ("c", "one"), ("d", large.as_str()), ("e", "")] {
            std::fs::write(root.path().join(name), text).expect("written");
        }
        let list = FileList::new(root.path(), None, true).expect("a list");
        // The file shrinks after it was listed.
        std::fs::write(root.path().join("b"), "t").expect("written");
        let missing = ["one", "two", &large, ""].map(|text| Digest::of(text.as_bytes()));
        let sent: Vec<u8> = list
            .contents(missing.iter().cloned().collect())
            .expect("a stream")
            .map(|piece| piece.expect("read"))
            .concat()
            .await;
        let [one, two, many, none] = missing;
        let expected = format!("{one} 3\none{two} 3\nt\0\0{many} 400000\n{large}{none} 0\n");
        assert!(sent == expected.as_bytes());
        assert_eq!(list.paths(&[one].into()).expect("paths"), ["a", "c"]);
    }
}
