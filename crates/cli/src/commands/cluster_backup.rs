//! `stack cluster backup`, `restore`, `recover` and `leave`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use stack_api::backups::RestoredImagesView;
use stack_api::recovery::{ClusterBackup, ConfirmedView, LeaveRequest, RecoveryView, RestoreRequest};
use stack_api::views::{LocalView, MemberView, ServiceView};
use stack_api::{Client, routes};
use stack_backup::{BackupName, ByteStream, Key, KeyError, Lock};
use stack_model::Timestamp;
use tokio::io::AsyncBufReadExt as _;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::arguments::BackupSource;
use crate::commands::backup::{self, failed};
use crate::commands::upload::{Archive, upload};
use crate::commands::volume_data::{self, Destination};
use crate::failure::{ExitCode, Failure, chain};
use crate::lookup;
use crate::output;
use crate::prompt;
use crate::request::{QUICK, Session};

/// Timeout for transferring the state, which can be large.
const STATE_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a daemon restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for leaving the cluster. The host's tasks may take their full stop grace period to exit.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(180);

const WITHOUT_PROMPT: &str = "use --passphrase-file to read it from a file";

fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut content = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().lock().read_to_end(&mut content)
    } else {
        std::fs::File::open(path).and_then(|mut file| file.read_to_end(&mut content))
    };
    read.map_err(|error| Failure::new(ExitCode::Failed, format!("cannot read {}: {error}", path.display())))?;
    Ok(content)
}

/// Reads and parses a key or passphrase file. Errors name the file.
pub fn key<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, KeyError>) -> Result<T, Failure> {
    let content = read_file(path)?;
    let fail = |reason: &dyn std::fmt::Display| Failure::new(ExitCode::Usage, format!("{}: {reason}", path.display()));
    let text = std::str::from_utf8(&content).map_err(|_| fail(&"not valid UTF-8"))?;
    parse(text).map_err(|error| fail(&error))
}

fn typed<T>(text: &str, parse: impl FnOnce(&str) -> Result<T, KeyError>) -> Result<T, Failure> {
    parse(text).map_err(|error| Failure::new(ExitCode::Usage, error.to_string()))
}

pub async fn backup(
    session: &Session,
    file: &Path,
    recipients: Option<&Path>,
    passphrase: Option<&Path>,
    images: bool,
) -> Result<(), Failure> {
    let mut destination = Destination::open(file)?;
    let lock = match (recipients, passphrase) {
        (Some(path), _) => key(path, Lock::recipients)?,
        (None, Some(path)) => key(path, Lock::passphrase)?,
        (None, None) => {
            let typed_first = prompt::secret("backup passphrase", WITHOUT_PROMPT)?;
            if prompt::secret("repeat the passphrase", WITHOUT_PROMPT)? != typed_first {
                return Err(Failure::new(ExitCode::Usage, "the passphrases do not match"));
            }
            typed(&typed_first, Lock::passphrase)?
        }
    };
    let client = session.client()?;
    let (what, content) = if images {
        let stream = client.stream(routes::CLUSTER_BACKUP_WITH_IMAGES, &[], None::<&()>).await?;
        ("the cluster and its images".to_owned(), stream.map_err(std::io::Error::other).boxed())
    } else {
        let backup: ClusterBackup = client.invoke(routes::CLUSTER_BACKUP, &[], STATE_TIMEOUT).await?;
        let content = serde_json::to_vec(&backup).map_err(std::io::Error::other)?;
        (format!("cluster {}", backup.cluster_id), futures::stream::iter([Ok(content.into())]).boxed())
    };
    let (mut sealed, mut size) = (stack_backup::seal_stream(content, &lock).await.map_err(|error| failed(&error))?, 0);
    let broke_off = |error: std::io::Error| {
        Failure::new(ExitCode::Failed, format!("the backup was interrupted: {}", chain(&error)))
            .with_hint("every image must be on a host that is up; `stack image ls` shows their hosts")
    };
    while let Some(chunk) = sealed.try_next().await.map_err(broke_off)? {
        size += chunk.len() as u64;
        destination = destination.write(chunk).await.map_err(|error| volume_data::failed("write", file, &error))?;
    }
    destination.finish().map_err(|error| volume_data::failed("write", file, &error))?;
    output::progress(&format!("backup of {what}: {}", output::bytes(size)));
    let lacks = if images { "no volumes" } else { "no volumes and, without `--images`, no images" };
    output::hint(&format!("the backup contains {lacks}: use `stack volume backup` to back up volumes"));
    Ok(())
}

/// A cluster backup whose state section has been read.
pub struct Opened {
    name: String,
    backup: ClusterBackup,
    /// The rest of the backup file, if the backup includes images.
    blobs: Option<ByteStream>,
}

async fn read(file: Option<&Path>, source: &BackupSource) -> Result<(String, ByteStream), Failure> {
    let name = file.map(|file| file.display().to_string());
    if let Some(place) = backup::place(source)? {
        let name = match name {
            Some(name) => name,
            None => {
                let mut found = backup::stored(&place, "cluster-").await?;
                found.retain(|found| BackupName::parse(&found.name).is_some_and(|name| name.volume.is_none()));
                backup::newest(&found, "a cluster", output::now())?.name.clone()
            }
        };
        output::progress(&format!("reading {name}"));
        return place.read(&name).await.map(|content| (name, content)).map_err(|error| failed(&error));
    }
    let path = file.unwrap_or(Path::new("-"));
    let input = || std::io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let opened = if path == Path::new("-") { input() } else { File::open(path) };
    let opened = tokio::fs::File::from_std(opened.map_err(|error| volume_data::failed("read", path, &error))?);
    Ok((path.display().to_string(), ReaderStream::with_capacity(opened, 256 << 10).boxed()))
}

pub async fn open(
    file: Option<&Path>,
    source: &BackupSource,
    identity: Option<&Path>,
    passphrase: Option<&Path>,
) -> Result<Opened, Failure> {
    let (name, sealed) = read(file, source).await?;
    let key = match (identity, passphrase) {
        (Some(path), _) => key(path, Key::identities)?,
        (None, Some(path)) => key(path, Key::passphrase)?,
        (None, None) => typed(&prompt::secret("backup passphrase", WITHOUT_PROMPT)?, Key::passphrase)?,
    };
    let unusable = |reason: String| Failure::new(ExitCode::Failed, format!("{name}: {reason}"));
    let content = stack_backup::open_stream(sealed, key).await.map_err(|error| unusable(chain(&error)))?;
    let (mut content, mut state) = (StreamReader::new(content), Vec::new());
    content.read_until(b'\n', &mut state).await.map_err(|error| unusable(chain(&error)))?;
    let backup = serde_json::from_slice(&state).map_err(|_| unusable("this is not a cluster backup".to_owned()))?;
    let blobs = state.ends_with(b"\n").then(|| ReaderStream::with_capacity(content, 256 << 10).boxed());
    Ok(Opened { name, backup, blobs })
}

pub async fn restore_images(client: &Client, Opened { name, blobs, .. }: Opened) -> Result<(), Failure> {
    let blobs = blobs.ok_or_else(|| Failure::new(ExitCode::Failed, format!("{name} was made without `--images`")))?;
    let restored: RestoredImagesView =
        upload(client, (routes::RESTORE_IMAGES, &[]), None::<&()>, Archive { name, content: blobs, bytes: 0 }).await?;
    output::progress(&format!("images restored: {}", restored.manifests));
    Ok(())
}

pub async fn restore(session: &Session, opened: Opened, advertise: Option<SocketAddr>) -> Result<MemberView, Failure> {
    let (client, made) = (session.local()?, output::ago(opened.backup.created_at, output::now()));
    let request = RestoreRequest { advertise, backup: opened.backup };
    let member = client.call(routes::RESTORE, &[], None::<&()>, Some(&request), STATE_TIMEOUT).await?;
    output::progress(&format!("restored the cluster state from {made} ago"));
    output::warning(
        "users and tokens that were revoked since then are valid again: check `stack user ls` and `stack token ls`",
    );
    output::warning(
        "routes lack their later access rules until a deploy, and removed ports are open again. Only a host that returns and knows better closes them",
    );
    warn_of_releases(&client).await;
    output::note(
        "later changes of that state are lost, but newer volumes and tasks stay, except for canaries: deploy the current files. Stacks \
         that were removed since are back; a service whose storage or subnet a newer one has taken over is stopped",
    );
    if opened.blobs.is_some() {
        let restored = restore_images(&client, Opened { backup: request.backup, ..opened }).await;
        restored
            .map_err(|failure| failure.with_hint("the cluster is running; retry this step with `--images-only`"))?;
    }
    output::hint(
        "rejoin the hosts that do not return by themselves with `stack cluster token` and `stack cluster join`; their \
         containers keep running, and `stack status` lists those that are newer than the backup. Tasks of missing hosts are \
         rescheduled after 10 minutes, or immediately with `stack node rm --force`",
    );
    Ok(member)
}

/// An abort leaves no task that a host could report, so the cluster cannot know of one.
async fn warn_of_releases(client: &Client) {
    let services: Option<Vec<ServiceView>> = lookup::for_warnings(client.invoke(routes::SERVICES, &[], QUICK).await);
    let is_open = |service: &&ServiceView| matches!(service.update.as_deref(), Some("rolling" | "paused"));
    let stacks: BTreeSet<_> = services.iter().flatten().filter(is_open).map(|service| &service.key.stack).collect();
    for stack in stacks {
        output::warning(&format!(
            "a release of {stack} was in progress at the backup, and continues. If it was aborted later, deploy the current files, \
             or repeat `stack rollout abort {stack}` once the hosts have reported"
        ));
    }
}

pub async fn recover(session: &Session, yes: bool) -> Result<(), Failure> {
    let client = session.local()?;
    let view: RecoveryView = client.invoke(routes::RECOVERY, &[], QUICK).await?;
    if view.has_majority {
        return Err(Failure::new(ExitCode::Failed, "the controllers have quorum: there is nothing to recover"));
    }
    let age = output::ago(view.last_change, output::now());
    output::progress(&format!(
        "this host's copy of the cluster state is from {age} ago and has {} stacks",
        view.stacks
    ));
    let rows = view.lost.iter().map(|lost| {
        vec![lost.name.clone(), lost.address.to_string(), if lost.answers { "answers" } else { "silent" }.to_owned()]
    });
    let question = if view.lost.is_empty() {
        "Continue with this copy?"
    } else {
        output::progress(&output::table(&["LOST CONTROLLER", "ADDRESS", "NOW"], rows));
        "Continue without these controllers? They cannot rejoin with their current state."
    };
    output::warning(
        "changes that this copy lacks are lost, also revocations: repeat them, and deploy the current files",
    );
    output::warning(
        "a volume that has moved or failed over since then runs on its former copy until the host of the newer one reports",
    );
    if !yes && !prompt::is_confirmed(question, "`stack cluster recover --yes` skips the confirmation")? {
        return Err(Failure::new(ExitCode::Failed, "nothing was changed"));
    }
    let before = started(&client).await?;
    let _: MemberView = client.invoke(routes::RECOVER, &[], STATE_TIMEOUT).await?;
    wait_for_restart(&client, before, |local| local.has_leader).await?;
    output::progress("the cluster accepts changes again, with this host as its only controller");
    output::hint("use `stack cluster token controller` to add more controllers");
    Ok(())
}

pub async fn leave(session: &Session, force: bool) -> Result<(), Failure> {
    let client = session.local()?;
    let before = started(&client).await?;
    let _: serde::de::IgnoredAny =
        client.call(routes::CLUSTER_LEAVE, &[], None::<&()>, Some(&LeaveRequest { force }), LEAVE_TIMEOUT).await?;
    wait_for_restart(&client, before, |local| local.member.is_none()).await?;
    output::progress("this host is no longer in a cluster; its volumes and images are kept");
    Ok(())
}

pub async fn confirm_upgrade(session: &Session) -> Result<ExitCode, Failure> {
    let hosts: Vec<ConfirmedView> = session.client()?.invoke(routes::CONFIRM_UPGRADE, &[], STATE_TIMEOUT).await?;
    let mut code = ExitCode::Done;
    for host in hosts {
        match (host.removed, host.problem) {
            (Some(true), _) => output::progress(&format!("{}: removed the pre-upgrade state backup", host.node)),
            (Some(false), _) => output::progress(&format!("{}: nothing to remove", host.node)),
            (None, problem) => {
                code = ExitCode::Failed;
                output::progress(&format!("{}: {}", host.node, problem.unwrap_or_default()));
            }
        }
    }
    Ok(code)
}

async fn started(client: &Client) -> Result<Timestamp, Failure> {
    let local: LocalView = client.invoke(routes::LOCAL, &[], QUICK).await?;
    Ok(local.started_at)
}

/// Waits until the daemon has restarted.
pub async fn wait_for_restart(
    client: &Client,
    before: Timestamp,
    is_done: impl Fn(&LocalView) -> bool,
) -> Result<(), Failure> {
    let until = Instant::now() + RESTART_TIMEOUT;
    loop {
        let local: Result<LocalView, _> = client.invoke(routes::LOCAL, &[], QUICK).await;
        match local {
            Ok(local) if local.started_at != before && is_done(&local) => return Ok(()),
            Err(error) if Instant::now() >= until => return Err(error.into()),
            Ok(_) if Instant::now() >= until => {
                return Err(Failure::new(ExitCode::Failed, "stackd did not restart: see its log for the reason"));
            }
            Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}
