//! `stack-proxy`: the HTTP and HTTPS ingress of one host, started by `stackd`. Stdin is its listening control socket.
//!
//! Each worker thread has its own runtime and its own connections to backends, so a request never changes threads.

mod access_log;
mod admission;
mod body;
mod client_stream;
mod coalescing;
mod connection;
mod control;
mod forward;
mod handler;
mod headers;
mod health;
mod metrics;
mod options;
mod protocol_probe;
mod responses;
mod sending;
mod sockets;
mod table;
mod tcp;
mod tls;
mod transport;
mod upstream;

use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use stack_proxy::process::NOBODY;

use crate::access_log::{AccessLog, LogFile};
use crate::health::Health;
use crate::sockets::Sockets;
use crate::table::Table;

/// glibc's allocator took a sixth of the time of a request outside the kernel.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MAX_WORKERS: usize = 16;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// What all threads share.
struct Shared {
    table: ArcSwap<Table>,
    /// Held while the backends are ahead of the table.
    updating: parking_lot::Mutex<()>,
    workers: usize,
    connections: AtomicUsize,
    /// The proxy accepts no connections, and closes the open ones after their requests.
    is_stopping: AtomicBool,
    log: AccessLog,
    health: Health,
}

/// Milliseconds of the monotonic clock, for atomics. Never 0.
fn now() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    milliseconds(START.elapsed()) + 1
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 2)
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let outcome = match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["--version"] => writeln!(std::io::stdout(), "stack-proxy {}", env!("CARGO_PKG_VERSION")).map_err(Into::into),
        [http, https, predecessor, logs, build] => run([http, https], Path::new(predecessor), Path::new(logs), build),
        _ => Err("usage: stack-proxy HTTP HTTPS PREDECESSOR LOGS BUILD (started by stackd, not by hand)".into()),
    };
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    // There is nowhere to report a failure to write to stderr.
    let _ = writeln!(std::io::stderr(), "stack-proxy: {error}");
    ExitCode::FAILURE
}

fn run([http, https]: [&str; 2], predecessor: &Path, logs: &Path, build: &str) -> Result<(), Error> {
    let control = UnixListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    let set_up = || -> Result<_, Error> {
        let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;
        let workers = std::thread::available_parallelism().map_or(1, std::num::NonZero::get).min(MAX_WORKERS);
        let log_file = LogFile::open(logs).map_err(|error| format!("cannot open {}: {error}", logs.display()))?;
        let sockets = Sockets::open([http.parse()?, https.parse()?], predecessor)?;
        drop_privileges()?;
        Ok((workers, log_file, sockets))
    };
    let (workers, log_file, sockets) = match set_up() {
        Ok(resources) => resources,
        // `stackd` reports the reason.
        Err(error) => return Ok(control::reject(&control, error.to_string())?),
    };
    let shared = Box::leak(Box::new(Shared {
        table: ArcSwap::default(),
        updating: parking_lot::Mutex::default(),
        workers,
        connections: AtomicUsize::new(0),
        is_stopping: AtomicBool::new(false),
        log: AccessLog::new(workers, log_file),
        health: Health::default(),
    }));
    control::serve(shared, control, sockets, build)
}

/// The process also becomes non-dumpable, so that other processes of `nobody` cannot read its keys.
fn drop_privileges() -> nix::Result<()> {
    nix::sys::prctl::set_no_new_privs()?;
    if nix::unistd::geteuid().is_root() {
        nix::unistd::setgroups(&[])?;
        nix::unistd::setresgid(NOBODY.into(), NOBODY.into(), NOBODY.into())?;
        nix::unistd::setresuid(NOBODY.into(), NOBODY.into(), NOBODY.into())?;
    }
    nix::sys::prctl::set_dumpable(false)
}
