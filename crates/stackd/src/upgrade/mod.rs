//! This host's part of `stack cluster upgrade`: it stores the new programs, checks them, restarts with them on trial, and installs
//! them once the leader has seen it return. Containers keep running.

mod installation;
mod watchdog;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, State};
use axum::{Json, Router};
use clap::Parser as _;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use stack_api::ErrorCode;
use stack_api::routes::operations;
use stack_api::upgrades::{HostUpgradeCheck, HostUpgradeRequest, ProgramQuery};
use stack_controller::service::Failure;
use stack_durable::Replacement;
use stack_model::Hasher;
use stack_model::node::PROTOCOL;
use stack_model::upgrade::{DAEMON, HostPhase, OLDEST_PROTOCOL, PROGRAMS, Programs, ReleaseInfo};
use stack_routing::handle;
use tokio::io::AsyncWriteExt as _;

use self::installation::{Digests, Installation, Trial, Verdict};
use self::watchdog::Watch;
use crate::configuration::{Arguments, Configuration, LogFormat};
use crate::daemon::{Daemon, chain};

/// Followed by the arguments of the running daemon. Earlier releases depend on it.
const CHECK_FLAG: &str = "--check-upgrade";
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Set by `stack dev` for hosts that run the programs of the machine.
const SHARED_PROGRAMS: &str = "STACK_SHARED_PROGRAMS";
const MIB: u64 = 1 << 20;
/// What must stay free beside the programs and in the state directory.
const MIN_FREE_BYTES: u64 = 64 * MIB;
/// One fsync of a whole program would delay those of the Raft log.
const SYNC_BYTES: u64 = 8 * MIB;
const MAX_ERROR_CHARACTERS: usize = 300;

/// Read at the start, because the path of a program that has been replaced is lost.
static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_exe().unwrap_or_default());
/// Also serialises the changes of the installation.
static DIGESTS: LazyLock<Mutex<Digests>> = LazyLock::new(Mutex::default);

#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error("{0}")]
    Invalid(String),
    #[error("its programs in {0} belong to a package. Upgrade that package on the host first")]
    Packaged(PathBuf),
    #[error("it shares its programs with the other hosts of `stack dev`")]
    Shared,
    #[error("it runs {0}, which an upgrade does not replace. Remove that path from its settings")]
    ForeignProgram(PathBuf),
    #[error("{path} has {} MiB free, and the upgrade needs {} MiB", free / MIB, needed.div_ceil(MIB))]
    NoSpace { path: PathBuf, free: u64, needed: u64 },
    #[error("it still tries the programs of another upgrade")]
    Busy,
    #[error("the new {0} does not run there: {1}")]
    DoesNotRun(&'static str, String),
    #[error("the upload does not have the announced size and digest")]
    Damaged,
    #[error("cannot change its programs")]
    Disk(#[from] io::Error),
}

impl From<UpgradeError> for Failure {
    fn from(error: UpgradeError) -> Self {
        let code = match error {
            UpgradeError::Invalid(_) | UpgradeError::Damaged => ErrorCode::BadRequest,
            UpgradeError::Packaged(_)
            | UpgradeError::Shared
            | UpgradeError::ForeignProgram(_)
            | UpgradeError::NoSpace { .. }
            | UpgradeError::Busy
            | UpgradeError::DoesNotRun(..) => ErrorCode::Conflict,
            UpgradeError::Disk(_) => ErrorCode::Internal,
        };
        Self::new(code, chain(&error))
    }
}

fn installation() -> Installation {
    Installation::of(&PROGRAM)
}

/// Runs the watchdog or the check, if this process was started as one of them.
pub fn run_instead_of_daemon() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    let (name, flag) = (arguments.next()?, arguments.next()?);
    let result = match flag.to_str()? {
        CHECK_FLAG => describe_release(Arguments::parse_from(std::iter::once(name).chain(arguments))),
        watchdog::FLAG => {
            crate::start_log(LogFormat::Text);
            watchdog::run(arguments).map_err(Into::into)
        }
        _ => return None,
    };
    Some(result.map_or_else(|error| crate::fail(&*error), |()| ExitCode::SUCCESS))
}

/// Changes nothing.
fn describe_release(arguments: Arguments) -> Result<(), crate::daemon::Failure> {
    crate::format::check(&Configuration::read(arguments)?.state_directory)?;
    let version = stack_program::VERSION.to_owned();
    let release = ReleaseInfo { version, protocol: PROTOCOL, oldest_protocol: OLDEST_PROTOCOL };
    Ok(serde_json::to_writer(io::stdout(), &release)?)
}

/// Call it with the lock of the state directory: a second daemon must not end the trial of the first.
pub fn adopt() {
    if let Err(error) = installation().adopt() {
        tracing::warn!(error = chain(&error), "could not conclude the last upgrade");
    }
}

/// The program that the daemon restarts with during a trial.
pub fn trial_program() -> Option<PathBuf> {
    let installation = installation();
    Some(installation.staged(&installation.trial()?.programs).join(DAEMON))
}

/// Removes the programs of upgrades that this host has not installed.
pub async fn remove_leftovers() {
    let removed = locked(|host, _| if host.is_busy() { Ok(()) } else { Ok(host.remove_others(None)?) }).await;
    if let Err(error) = removed {
        tracing::warn!(error = chain(&error), "could not remove the programs of an earlier upgrade");
    }
}

/// The caller must add authorization.
pub fn routes(daemon: &Arc<Daemon>) -> Router {
    let endpoints = [
        handle(operations::HOST_UPGRADE_CHECK, check),
        handle(operations::HOST_PROGRAM, upload),
        handle(operations::HOST_UPGRADE, advance),
    ];
    stack_routing::router(endpoints).with_state(Arc::clone(daemon))
}

async fn locked<T: Send + 'static>(
    work: impl FnOnce(&Installation, &mut Digests) -> Result<T, UpgradeError> + Send + 'static,
) -> Result<T, UpgradeError> {
    stack_spawn::spawn_blocking(|| work(&installation(), &mut DIGESTS.lock())).await.map_err(io::Error::other)?
}

/// Whether the programs are installed, and this daemon is the one among them.
fn is_current(host: &Installation, programs: &Programs, digests: &mut Digests) -> bool {
    programs.files.iter().all(|(name, file)| {
        let running = if name == DAEMON { "/proc/self/exe".into() } else { host.running.join(name) };
        digests.matches(&host.installed.join(name), file) && digests.matches(&running, file)
    })
}

/// Pure. Our packages install to `/usr/bin`. A package manager would undo an upgrade there, or report damaged files.
fn is_packaged(directory: &Path) -> bool {
    ["/usr/bin", "/usr/sbin", "/bin", "/sbin"].iter().any(|managed| directory == Path::new(managed))
}

fn check_replaceable(host: &Installation, configuration: &Configuration) -> Result<(), UpgradeError> {
    if std::env::var_os(SHARED_PROGRAMS).is_some() {
        return Err(UpgradeError::Shared);
    }
    if is_packaged(&host.installed) {
        return Err(UpgradeError::Packaged(host.installed.clone()));
    }
    for (name, program) in [("stack-shim", &configuration.shim), ("stack-tunnel", &configuration.tunnels.program)] {
        let real = program.canonicalize().unwrap_or_else(|_| program.clone());
        if real != host.installed.join(name) && real != host.running.join(name) {
            return Err(UpgradeError::ForeignProgram(program.clone()));
        }
    }
    Ok(())
}

fn check_space(path: &Path, bytes: u64) -> Result<(), UpgradeError> {
    let disk = nix::sys::statvfs::statvfs(path).map_err(io::Error::from)?;
    let free = disk.blocks_available().saturating_mul(disk.fragment_size());
    let needed = bytes.saturating_add(MIN_FREE_BYTES);
    if free < needed { Err(UpgradeError::NoSpace { path: path.to_owned(), free, needed }) } else { Ok(()) }
}

async fn check(
    State(daemon): State<Arc<Daemon>>,
    Json(programs): Json<Programs>,
) -> Result<Json<HostUpgradeCheck>, Failure> {
    programs.check().map_err(UpgradeError::Invalid)?;
    let staged = installation().staged(&programs);
    let mut checked = locked(move |host, digests| {
        if host.is_busy() {
            return Err(UpgradeError::Busy);
        }
        if is_current(host, &programs, digests) {
            return Ok(HostUpgradeCheck { is_current: true, ..HostUpgradeCheck::default() });
        }
        check_replaceable(host, &daemon.configuration)?;
        fs::create_dir_all(host.directory())?;
        host.remove_others(Some(&programs))?;
        let missing: Vec<_> =
            programs.files.iter().filter(|(name, _)| host.source(&programs, name, digests).is_none()).collect();
        check_space(&host.installed, missing.iter().fold(0, |sum, (_, file)| file.bytes.saturating_add(sum)))?;
        check_space(&daemon.configuration.state_directory, 0)?;
        if missing.is_empty() {
            host.stage(&programs, digests)?;
        }
        let missing = missing.into_iter().map(|(name, _)| name.clone()).collect();
        Ok(HostUpgradeCheck { missing, ..HostUpgradeCheck::default() })
    })
    .await?;
    if !checked.is_current && checked.missing.is_empty() {
        let release = ask_release(&staged.join(DAEMON)).await;
        checked.release = Some(release.map_err(|reason| UpgradeError::DoesNotRun(DAEMON, reason))?);
        // The trial runs only the daemon. A broken shim would show at the next start of a task, on all hosts.
        for name in PROGRAMS.into_iter().filter(|name| *name != DAEMON && staged.join(name).exists()) {
            let ran = output_of(tokio::process::Command::new(staged.join(name)).arg("--version")).await;
            let printed = ran.map_err(|reason| UpgradeError::DoesNotRun(name, reason))?;
            if !printed.starts_with(format!("{name} ").as_bytes()) {
                return Err(UpgradeError::DoesNotRun(name, "its `--version` names another program".to_owned()).into());
            }
        }
    }
    Ok(Json(checked))
}

/// Has a daemon read the settings and the format of the state of this host.
async fn ask_release(program: &Path) -> Result<ReleaseInfo, String> {
    let mut command = tokio::process::Command::new(program);
    let printed = output_of(command.arg(CHECK_FLAG).args(std::env::args_os().skip(1))).await?;
    serde_json::from_slice(&printed).map_err(|error| format!("its check prints no version: {error}"))
}

async fn output_of(command: &mut tokio::process::Command) -> Result<Vec<u8>, String> {
    let output = tokio::time::timeout(CHECK_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output.map_err(|_| "its check has timed out".to_owned())?.map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    if message.contains(CHECK_FLAG) {
        return Err("it is older than 0.4.0, and cannot read the state of this release".to_owned());
    }
    let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
    Err(format!("{} {message:.MAX_ERROR_CHARACTERS$}", output.status).trim_end().to_owned())
}

async fn upload(
    State(daemon): State<Arc<Daemon>>,
    Query(program): Query<ProgramQuery>,
    body: Body,
) -> Result<Json<()>, Failure> {
    Ok(Json(store(daemon, program, body).await?))
}

async fn store(daemon: Arc<Daemon>, program: ProgramQuery, body: Body) -> Result<(), UpgradeError> {
    let (target, bytes) = (installation().upload(&program.digest), program.bytes);
    let upload = locked(move |host, _| {
        check_replaceable(host, &daemon.configuration)?;
        check_space(&host.installed, bytes)?;
        fs::create_dir_all(host.directory())?;
        Ok(Replacement::concurrent(&target, stack_durable::PRIVATE, "partial-")?)
    })
    .await?;
    let mut file = tokio::fs::File::from_std(upload.file().try_clone()?);
    let (mut chunks, mut hasher, mut synced) = (body.into_data_stream(), Hasher::new(), 0);
    while let Some(chunk) = chunks.try_next().await.map_err(io::Error::other)? {
        hasher.update(&chunk);
        if hasher.bytes() > bytes {
            return Err(UpgradeError::Damaged);
        }
        file.write_all(&chunk).await?;
        if hasher.bytes() - synced >= SYNC_BYTES {
            file.flush().await?;
            file.sync_data().await?;
            synced = hasher.bytes();
        }
    }
    file.flush().await?;
    if hasher.bytes() != bytes || hasher.finish() != program.digest {
        return Err(UpgradeError::Damaged);
    }
    file.set_permissions(Permissions::from_mode(0o755)).await?;
    locked(|_, _| Ok(upload.commit()?)).await
}

async fn advance(
    State(daemon): State<Arc<Daemon>>,
    Json(request): Json<HostUpgradeRequest>,
) -> Result<Json<HostPhase>, Failure> {
    request.programs.check().map_err(UpgradeError::Invalid)?;
    let phase = locked(move |host, digests| next_phase(&daemon, host, &request, digests)).await;
    Ok(Json(phase.inspect_err(|error| tracing::error!(error = chain(error), "could not continue the upgrade"))?))
}

fn next_phase(
    daemon: &Daemon,
    host: &Installation,
    request: &HostUpgradeRequest,
    digests: &mut Digests,
) -> Result<HostPhase, UpgradeError> {
    let programs = &request.programs;
    let is_new_daemon = host.running == host.staged(programs);
    if host.trial().is_some_and(|trial| trial.upgrade == request.upgrade) {
        if !is_new_daemon {
            return Ok(HostPhase::Restarting);
        }
        if !request.install {
            return Ok(HostPhase::OnTrial);
        }
        host.decide(Verdict::Accepted)?;
    }
    let failed = |reason: String| Ok(HostPhase::Failed { reason });
    match host.decided().filter(|(_, trial)| trial.upgrade == request.upgrade) {
        Some((Verdict::Accepted, _)) => {
            host.install(programs)?;
            watchdog::reap(&daemon.configuration.run_directory);
            tracing::info!(version = stack_program::VERSION, "installed the new programs");
            Ok(HostPhase::Installed)
        }
        // The watchdog is about to stop this daemon.
        Some((Verdict::Exited | Verdict::TimedOut, _)) if is_new_daemon => Ok(HostPhase::Restarting),
        Some((Verdict::Exited, _)) => failed("the new stackd has exited, or the host was restarted".to_owned()),
        Some((Verdict::TimedOut, Trial { timeout, .. })) => {
            failed(format!("the new stackd has not returned to the cluster within {timeout}"))
        }
        None if is_current(host, programs, digests) => Ok(HostPhase::Installed),
        None if request.timeout.0 == 0 => failed("the leader has not reached it in time".to_owned()),
        None => begin_trial(daemon, host, request, digests).or_else(|error| failed(chain(&error))),
    }
}

fn begin_trial(
    daemon: &Daemon,
    host: &Installation,
    request: &HostUpgradeRequest,
    digests: &mut Digests,
) -> Result<HostPhase, UpgradeError> {
    if host.is_busy() {
        return Err(UpgradeError::Busy);
    }
    let configuration = &daemon.configuration;
    check_replaceable(host, configuration)?;
    host.stage(&request.programs, digests)?;
    host.begin(&Trial { upgrade: request.upgrade, programs: request.programs.clone(), timeout: request.timeout })?;
    let watch = Watch {
        pid: std::process::id().cast_signed(),
        program: PROGRAM.clone(),
        state_directory: configuration.state_directory.clone(),
        timeout: request.timeout.to_duration(),
    };
    if let Err(error) = watchdog::spawn(&watch, &configuration.run_directory) {
        host.decide(Verdict::Exited)?;
        return Err(error.into());
    }
    tracing::info!(timeout = %request.timeout, "restarting the daemon with new programs on trial");
    daemon.restart_daemon.notify_one();
    Ok(HostPhase::Restarting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_programs_of_a_package_are_not_replaced() {
        let installed = |daemon: &str| Installation::of(Path::new(daemon)).installed;
        assert!(is_packaged(&installed("/usr/bin/stackd")));
        assert!(!is_packaged(&installed("/usr/local/bin/stackd")));
        assert_eq!(installed("/usr/local/bin/.stack-upgrade/0123/stackd"), Path::new("/usr/local/bin"));
    }
}
