//! Receives files from the client with `FileSync.DiffCopy`. The client sends each file's metadata, and the host
//! requests the content it is missing.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bollard_buildkit_proto::fsutil::types::packet::PacketType;
use bollard_buildkit_proto::fsutil::types::{Packet, Stat};
use bollard_buildkit_proto::moby::filesync::packet::file_sync_client::FileSyncClient;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, UtimensatFlags, fchmodat, fstatat, mkdirat, mknodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, linkat, symlinkat, unlinkat};
use stack_build::BuildError;
use stack_engine::copying::Files;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Request;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::MESSAGE_LIMIT;
use crate::session::Session;

/// Maximum number of files in flight.
const MAX_IN_FLIGHT: usize = 128;
/// Maximum number of packets queued for the disk.
const PACKETS: usize = 256;

/// Bits of Go's `fs.FileMode`.
mod go {
    pub const DIRECTORY: u32 = 1 << 31;
    pub const SYMLINK: u32 = 1 << 27;
    pub const DEVICE: u32 = 1 << 26;
    pub const PIPE: u32 = 1 << 25;
    pub const SOCKET: u32 = 1 << 24;
    pub const SET_USER: u32 = 1 << 23;
    pub const SET_GROUP: u32 = 1 << 22;
    pub const STICKY: u32 = 1 << 20;
}

/// Selects the files that the client sends.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// Paths to include, following symlinks. Empty means all files.
    pub follow: Vec<String>,
    /// Patterns of a `.dockerignore` file.
    pub exclude: Vec<String>,
}

/// The patterns of a `.dockerignore` file, in the form that clients expect.
pub fn patterns(text: &[u8]) -> Vec<String> {
    let text = stack_dockerfile::decode(text);
    let lines = text.lines().filter(|line| !line.starts_with('#')).map(str::trim).filter(|line| !line.is_empty());
    let clean = |line: &str| {
        let (sign, path) = line.strip_prefix('!').map_or(("", line), |path| ("!", path.trim()));
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
        format!("{sign}{}", if parts.is_empty() { ".".to_owned() } else { parts.join("/") })
    };
    lines.map(clean).collect()
}

/// Sets a multi-valued header, encoding values with non-ASCII characters.
fn set(headers: &mut MetadataMap, name: &'static str, values: &[String]) -> Result<(), BuildError> {
    let is_plain = values.iter().all(|value| value.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
    if !is_plain {
        headers.insert(
            tonic::metadata::AsciiMetadataKey::from_bytes(format!("{name}-encoded").as_bytes())
                .map_err(|_| BuildError::Interrupted)?,
            AsciiMetadataValue::from_static("1"),
        );
    }
    for value in values {
        let text = if is_plain { value.clone() } else { encoded(value) };
        let problem = || BuildError::Client { problem: format!("cannot send the path {value:?}") };
        headers.append(name, text.parse().map_err(|_| problem())?);
    }
    Ok(())
}

/// Percent-encodes a value as in a URL query.
fn encoded(value: &str) -> String {
    let mut text = String::new();
    for byte in value.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => text.push(char::from(byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    text
}

/// Syncs a local directory with one on the client. `room` is the size limit in bytes, and `size` counts the bytes
/// received.
pub async fn receive(
    session: &Session,
    name: &str,
    selection: Selection,
    (to, room): (&Path, u64),
    size: &Arc<AtomicU64>,
) -> Result<(), BuildError> {
    let (requests, receiver) = mpsc::unbounded_channel();
    let mut request = Request::new(UnboundedReceiverStream::new(receiver));
    let headers = request.metadata_mut();
    set(headers, "dir-name", &[name.to_owned()])?;
    set(headers, "followpaths", &selection.follow)?;
    set(headers, "exclude-patterns", &selection.exclude)?;
    let mut client = FileSyncClient::new(session.channel.clone()).max_decoding_message_size(MESSAGE_LIMIT);
    let wrong = |status: tonic::Status| BuildError::Client {
        problem: format!("the client did not send the directory `{name}`: {}", status.message()),
    };
    let mut responses = client.diff_copy(request).await.map_err(wrong)?.into_inner();
    let root = File::open(to).map_err(|source| BuildError::Io { action: "open the build context", source })?;
    let (packets, mut waiting) = mpsc::channel(PACKETS);
    let size = Arc::clone(size);
    let writing = stack_spawn::spawn_blocking(move || {
        let mut receiver = Receiver { room, ..Receiver::new(root.into(), requests, size) };
        while let Some(packet) = waiting.blocking_recv() {
            if receiver.take(packet)? {
                return Ok(());
            }
        }
        Err(Rejection::Client("the client stopped sending the build context".to_owned()))
    });
    let reading = async {
        loop {
            match responses.message().await {
                Ok(Some(packet)) => {
                    if packets.send(packet).await.is_err() {
                        return Ok(());
                    }
                }
                Ok(None) => return Ok(()),
                Err(status) => return Err(wrong(status)),
            }
        }
    };
    let read = reading.await;
    drop(packets);
    let written = writing.await.map_err(|_| BuildError::Interrupted)?;
    match (read, written) {
        (_, Ok(())) => Ok(()),
        (Err(error), Err(Rejection::Client(_))) => Err(error),
        (_, Err(rejection)) => Err(rejection.into()),
    }
}

enum Rejection {
    /// The client violated the protocol.
    Client(String),
    Disk(String, io::Error),
}

impl From<Rejection> for BuildError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Client(problem) => Self::Client { problem },
            Rejection::Disk(path, source) => {
                Self::Client { problem: format!("cannot write `{path}` in the build context: {source}") }
            }
        }
    }
}

/// A file whose content is in flight.
struct InFlightFile {
    file: File,
    path: String,
    mode: u32,
    modified: i64,
}

/// Writes the received files, confined to its root.
struct Receiver {
    root: OwnedFd,
    requests: mpsc::UnboundedSender<Packet>,
    size: Arc<AtomicU64>,
    /// Maximum total size of new files.
    room: u64,
    /// The id of the next stat packet.
    next: u32,
    /// All paths that the client has.
    paths: HashSet<String>,
    /// The most recently opened directory.
    directory: Option<(String, Arc<OwnedFd>)>,
    /// Files that have not been requested yet.
    wanted: VecDeque<(u32, Stat)>,
    coming: HashMap<u32, InFlightFile>,
    /// Directories with their modes and mtimes, which are applied at the end.
    directories: Vec<(String, u32, i64)>,
    is_described: bool,
    is_finished: bool,
}

fn packet(kind: PacketType, id: u32) -> Packet {
    Packet { r#type: kind as i32, id, ..Packet::default() }
}

fn permissions(mode: u32) -> u32 {
    let bit = |from: u32, to: u32| if mode & from == 0 { 0 } else { to };
    mode & 0o777 | bit(go::SET_USER, 0o4000) | bit(go::SET_GROUP, 0o2000) | bit(go::STICKY, 0o1000)
}

fn kind_of(stat: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits())
}

impl Receiver {
    fn new(root: OwnedFd, requests: mpsc::UnboundedSender<Packet>, size: Arc<AtomicU64>) -> Self {
        Self {
            root,
            requests,
            size,
            room: 0,
            next: 0,
            paths: HashSet::new(),
            directory: None,
            wanted: VecDeque::new(),
            coming: HashMap::new(),
            directories: Vec::new(),
            is_described: false,
            is_finished: false,
        }
    }

    /// Handles a packet. Returns true when the transfer is complete.
    fn take(&mut self, packet: Packet) -> Result<bool, Rejection> {
        match packet.r#type() {
            PacketType::PacketStat => match packet.stat {
                Some(stat) => {
                    let id = self.next;
                    self.next += 1;
                    self.describe(id, stat)?;
                }
                None => {
                    self.is_described = true;
                    self.remove_others()?;
                }
            },
            PacketType::PacketData => self.content(packet.id, &packet.data)?,
            PacketType::PacketFin => return Ok(true),
            PacketType::PacketErr => {
                return Err(Rejection::Client(String::from_utf8_lossy(&packet.data).into_owned()));
            }
            PacketType::PacketReq => return Err(Rejection::Client("the client asked for a file".to_owned())),
        }
        self.ask()?;
        if self.is_described && !self.is_finished && self.wanted.is_empty() && self.coming.is_empty() {
            self.is_finished = true;
            self.finish_directories();
            // If the client disconnected, its packet stream ends too.
            let _ = self.requests.send(self::packet(PacketType::PacketFin, 0));
        }
        Ok(false)
    }

    /// Opens a path's parent directory and returns it with the last component.
    fn place<'a>(&mut self, path: &'a str) -> Result<(Arc<OwnedFd>, &'a str), Rejection> {
        let is_valid = !path.is_empty()
            && !path.contains('\0')
            && path.split('/').all(|part| !part.is_empty() && part != "." && part != "..");
        if !is_valid {
            return Err(Rejection::Client(format!("the client sent the invalid path {path:?}")));
        }
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
        if let Some((open, directory)) = &self.directory
            && open == above
        {
            return Ok((Arc::clone(directory), name));
        }
        // Symlinks in the path are confined to the root.
        let opened = Files::new(self.root.as_fd()).open(if above.is_empty() { "/" } else { above });
        let opened = Arc::new(opened.map_err(|error| Rejection::Disk(path.to_owned(), error))?);
        self.directory = Some((above.to_owned(), Arc::clone(&opened)));
        Ok((opened, name))
    }

    fn describe(&mut self, id: u32, stat: Stat) -> Result<(), Rejection> {
        let path = stat.path.clone();
        let rejected = |error: nix::errno::Errno| Rejection::Disk(path.clone(), error.into());
        if stat.mode & go::SOCKET != 0 {
            return Ok(());
        }
        if stat.mode & go::DEVICE != 0 {
            let problem = format!("the build context contains the device `{path}`: exclude it in .dockerignore");
            return Err(Rejection::Client(problem));
        }
        let link_source = (stat.mode & (go::DIRECTORY | go::SYMLINK) == 0 && !stat.linkname.is_empty())
            .then(|| Files::new(self.root.as_fd()).open(&stat.linkname));
        let (directory, name) = self.place(&path)?;
        let found = match fstatat(&directory, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(found) => Some(found),
            Err(nix::errno::Errno::ENOENT) => None,
            Err(error) => return Err(rejected(error)),
        };
        let mode = permissions(stat.mode);
        let is_same = found.as_ref().is_some_and(|found| {
            let time = found.st_mtime.saturating_mul(1_000_000_000).saturating_add(found.st_mtime_nsec);
            match kind_of(found) {
                SFlag::S_IFDIR => stat.mode & go::DIRECTORY != 0,
                SFlag::S_IFLNK => {
                    stat.mode & go::SYMLINK != 0
                        && readlinkat(&directory, name).is_ok_and(|target| target.to_str() == Some(&stat.linkname))
                }
                SFlag::S_IFREG => {
                    let is_file = stat.mode & (go::DIRECTORY | go::SYMLINK | go::PIPE) == 0;
                    let is_equal =
                        found.st_size == stat.size && time == stat.mod_time && found.st_mode & 0o7777 == mode;
                    is_file && link_source.is_none() && found.st_nlink == 1 && is_equal
                }
                _ => false,
            }
        });
        if !is_same {
            if let Some(found) = found {
                if kind_of(&found) == SFlag::S_IFDIR {
                    let all = Files::new(directory.as_fd()).remove(name);
                    all.map_err(|error| Rejection::Disk(path.clone(), error))?;
                } else {
                    unlinkat(&directory, name, UnlinkatFlags::NoRemoveDir).map_err(rejected)?;
                }
            }
            if stat.mode & go::DIRECTORY != 0 {
                mkdirat(&directory, name, Mode::S_IRWXU).map_err(rejected)?;
            } else if stat.mode & go::SYMLINK != 0 {
                symlinkat(stat.linkname.as_str(), &directory, name).map_err(rejected)?;
            } else if stat.mode & go::PIPE != 0 {
                mknodat(&directory, name, SFlag::S_IFIFO, Mode::from_bits_truncate(mode), 0).map_err(rejected)?;
            } else if let Some(source) = link_source {
                let source = source.map_err(|error| Rejection::Disk(path.clone(), error))?;
                linkat(&source, "", &directory, name, AtFlags::AT_EMPTY_PATH).map_err(rejected)?;
            } else {
                self.wanted.push_back((id, stat.clone()));
            }
        }
        if stat.mode & go::DIRECTORY != 0 {
            self.directories.push((path.clone(), mode, stat.mod_time));
        }
        self.paths.insert(path);
        Ok(())
    }

    /// Requests file contents.
    fn ask(&mut self) -> Result<(), Rejection> {
        while self.coming.len() < MAX_IN_FLIGHT
            && let Some((id, stat)) = self.wanted.pop_front()
        {
            let (directory, name) = self.place(&stat.path)?;
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW;
            let file = openat(&*directory, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)
                .map_err(|error| Rejection::Disk(stat.path.clone(), error.into()))?;
            let coming = InFlightFile {
                file: file.into(),
                path: stat.path,
                mode: permissions(stat.mode),
                modified: stat.mod_time,
            };
            self.coming.insert(id, coming);
            // If the client disconnected, its packet stream ends too.
            let _ = self.requests.send(packet(PacketType::PacketReq, id));
        }
        Ok(())
    }

    fn content(&mut self, id: u32, bytes: &[u8]) -> Result<(), Rejection> {
        let Some(coming) = self.coming.get_mut(&id) else {
            return Err(Rejection::Client("the client sent a file that was not requested".to_owned()));
        };
        let failed = |path: &str| {
            let path = path.to_owned();
            move |error| Rejection::Disk(path, error)
        };
        if !bytes.is_empty() {
            let count = bytes.len() as u64;
            if self.size.fetch_add(count, Ordering::Relaxed) + count > self.room {
                let problem =
                    "the build context is larger than the free space of the host: exclude files in .dockerignore";
                return Err(Rejection::Client(problem.to_owned()));
            }
            return coming.file.write_all(bytes).map_err(failed(&coming.path));
        }
        let finish = |coming: &InFlightFile| {
            coming.file.set_permissions(Permissions::from_mode(coming.mode))?;
            let offset = Duration::from_nanos(coming.modified.unsigned_abs());
            let time = match coming.modified {
                0.. => SystemTime::UNIX_EPOCH.checked_add(offset),
                _ => SystemTime::UNIX_EPOCH.checked_sub(offset),
            };
            coming.file.set_modified(time.unwrap_or(SystemTime::UNIX_EPOCH))
        };
        finish(coming).map_err(failed(&coming.path))?;
        self.coming.remove(&id);
        Ok(())
    }

    /// Removes files from an earlier build that the client no longer has.
    fn remove_others(&mut self) -> Result<(), Rejection> {
        let files = Files::new(self.root.as_fd());
        let mut directories = vec![String::new()];
        while let Some(directory) = directories.pop() {
            let names = files.names(if directory.is_empty() { "/" } else { &directory });
            for name in names.map_err(|error| Rejection::Disk(directory.clone(), error))? {
                let path = if directory.is_empty() { name } else { format!("{directory}/{name}") };
                if !self.paths.contains(&path) {
                    files.remove(&path).map_err(|error| Rejection::Disk(path.clone(), error))?;
                } else if files.is_real_directory(&path) {
                    directories.push(path);
                }
            }
        }
        Ok(())
    }

    /// Sets the modes and mtimes of directories, deepest first.
    fn finish_directories(&mut self) {
        for (path, mode, modified) in std::mem::take(&mut self.directories).into_iter().rev() {
            let Ok((directory, name)) = self.place(&path) else { continue };
            let time = TimeSpec::new(modified.div_euclid(1_000_000_000), modified.rem_euclid(1_000_000_000));
            // Ignore errors, because builds do not depend on directory modes or mtimes.
            let _ = fchmodat(
                &directory,
                name,
                Mode::from_bits_truncate(mode),
                nix::sys::stat::FchmodatFlags::FollowSymlink,
            );
            let _ = utimensat(&directory, name, &time, &time, UtimensatFlags::NoFollowSymlink);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_cleaned_as_clients_expect() {
        let text = b"# comment\n/a/\n\n ./b//c \n! /d\n*.md\n/\n";
        assert_eq!(patterns(text), ["a", "b/c", "!d", "*.md", "."]);
    }

    #[test]
    fn non_ascii_values_are_encoded() {
        let mut headers = MetadataMap::new();
        set(&mut headers, "followpaths", &["ü b".to_owned(), "c".to_owned()]).unwrap();
        let values: Vec<_> = headers.get_all("followpaths").iter().collect();
        assert_eq!(values, ["%C3%BC%20b", "c"]);
        assert_eq!(headers.get("followpaths-encoded").unwrap(), "1");
    }
}
