//! The access log: one line of JSON for each request, in two files of bounded size. Workers only append to a buffer.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use http::request::Parts;
use http::{HeaderValue, Method, Uri, Version, header};
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::Mode;
use parking_lot::Mutex;
use serde::Serialize;
use stack_proxy::protocol::LOG_FILES;

use crate::headers::Origin;
use crate::table::Route;
use crate::{NOBODY, milliseconds};

const MAX_FILE_BYTES: u64 = 32 << 20;
/// The buffer of each worker. If the disk is too slow, lines are dropped.
const MAX_BUFFER_BYTES: usize = 16 << 20;
/// Longer values of a request are truncated.
const MAX_VALUE_BYTES: usize = 1024;

/// What is known when a request arrives.
pub struct Entry {
    method: Method,
    uri: Uri,
    version: Version,
    host: Option<HeaderValue>,
    user_agent: Option<HeaderValue>,
    client: IpAddr,
    pub backend: Option<SocketAddr>,
}

impl Entry {
    pub fn new(request: &Parts, origin: Origin) -> Self {
        Self {
            method: request.method.clone(),
            uri: request.uri.clone(),
            version: request.version,
            host: request.headers.get(header::HOST).cloned(),
            user_agent: request.headers.get(header::USER_AGENT).cloned(),
            client: origin.client,
            backend: None,
        }
    }
}

/// It has no query string, because those often contain tokens.
#[derive(Serialize)]
struct Line<'a> {
    /// The end of the request, in milliseconds since the epoch.
    time: u64,
    client: IpAddr,
    method: &'a str,
    host: &'a str,
    path: &'a str,
    protocol: &'static str,
    status: u16,
    bytes: u64,
    milliseconds: u64,
    route: Option<(&'a str, &'a str)>,
    service: Option<&'a str>,
    backend: Option<SocketAddr>,
    user_agent: Option<&'a str>,
}

pub struct AccessLog {
    buffers: Vec<Mutex<Vec<u8>>>,
    file: Mutex<LogFile>,
    pub dropped: AtomicU64,
}

fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_VALUE_BYTES)]
}

impl AccessLog {
    pub fn new(workers: usize, file: LogFile) -> Self {
        Self {
            buffers: (0..workers).map(|_| Mutex::default()).collect(),
            file: Mutex::new(file),
            dropped: AtomicU64::new(0),
        }
    }

    pub fn append(
        &self,
        worker: usize,
        entry: &Entry,
        route: Option<&Route>,
        (status, duration, bytes): (u16, u64, u64),
    ) {
        let host = entry.uri.host().or_else(|| entry.host.as_ref()?.to_str().ok());
        let line = Line {
            time: milliseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
            client: entry.client,
            method: truncated(entry.method.as_str()),
            host: truncated(host.unwrap_or_default()),
            path: truncated(entry.uri.path()),
            protocol: match entry.version {
                Version::HTTP_2 => "HTTP/2",
                Version::HTTP_11 => "HTTP/1.1",
                _ => "HTTP/1.0",
            },
            status,
            bytes,
            milliseconds: duration,
            route: route.map(|route| (route.host.as_str(), route.path.as_str())),
            service: route.map(|route| route.config.service.as_str()),
            backend: entry.backend,
            user_agent: entry.user_agent.as_ref().and_then(|value| value.to_str().ok()).map(truncated),
        };
        let mut buffer = self.buffers[worker].lock();
        if buffer.len() < MAX_BUFFER_BYTES && serde_json::to_writer(&mut *buffer, &line).is_ok() {
            buffer.push(b'\n');
        } else {
            self.dropped.fetch_add(1, Relaxed);
        }
    }

    pub fn flush(&self) {
        for buffer in &self.buffers {
            let expected = buffer.lock().len();
            let lines = std::mem::replace(&mut *buffer.lock(), Vec::with_capacity(2 * expected));
            if !lines.is_empty() && self.file.lock().append(&lines).is_err() {
                self.dropped.fetch_add(lines.iter().filter(|byte| **byte == b'\n').count() as u64, Relaxed);
            }
        }
    }
}

/// The log directory. The proxy has no permission to reach it by its path.
pub struct LogFile(File);

impl LogFile {
    pub fn open(directory: &Path) -> io::Result<Self> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        if nix::unistd::geteuid().is_root() {
            std::os::unix::fs::chown(directory, Some(NOBODY), Some(NOBODY))?;
        }
        File::open(directory).map(Self)
    }

    /// Opens the file each time, because a successor or predecessor may have rotated it.
    fn append(&self, lines: &[u8]) -> io::Result<()> {
        let [current, previous] = LOG_FILES;
        let flags = OFlag::O_WRONLY | OFlag::O_APPEND | OFlag::O_CREAT | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW;
        let mut file = File::from(openat(&self.0, current, flags, Mode::S_IRUSR | Mode::S_IWUSR)?);
        file.write_all(lines)?;
        if file.metadata()?.len() > MAX_FILE_BYTES {
            renameat(&self.0, current, &self.0, previous)?;
        }
        Ok(())
    }
}
