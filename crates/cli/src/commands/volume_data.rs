//! `stack volume backup`, `restore` and `move`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use stack_api::views::{VolumeView, Written};
use stack_api::volumes::{BackupQuery, MoveVolumeRequest, RestoredVolumeView, VolumeNodeQuery};
use stack_api::{Client, routes};
use tokio_util::io::ReaderStream;

use crate::commands::restored_archive::ArchiveHead;
use crate::commands::transfers::Transfers;
use crate::commands::upload::{Archive, UploadError, upload};
use crate::commands::volume_jobs::VolumeJobs;
use crate::commands::volume_tasks::{Snapshot, TaskTimeouts};
use crate::failure::{ExitCode, Failure, chain};
use crate::lookup;
use crate::output;
use crate::request::QUICK;
use crate::temporary::Temporary;

/// Poll interval for the state of a move.
pub const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The destination of a backup. A file is renamed into place once it is complete.
pub enum Destination {
    Output(io::Stdout),
    /// A device or pipe.
    Opened(File),
    File {
        partial: Temporary,
        file: File,
        path: PathBuf,
    },
}

pub fn failed(action: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(ExitCode::Failed, format!("cannot {action} {}: {error}", path.display()))
}

impl Destination {
    pub fn open(path: &Path) -> Result<Self, Failure> {
        use std::os::unix::fs::OpenOptionsExt as _;

        if path == Path::new("-") {
            let output = io::stdout();
            if output.is_terminal() {
                let failure = Failure::new(ExitCode::Usage, "refusing to write a backup to a terminal");
                return Err(failure.with_hint("specify a file, or redirect the output"));
            }
            return Ok(Self::Output(output));
        }
        if path.metadata().is_ok_and(|found| !found.is_file()) {
            let opened = File::options().write(true).open(path).map_err(|error| failed("write", path, &error))?;
            return Ok(Self::Opened(opened));
        }
        let Some(name) = path.file_name() else {
            return Err(Failure::new(ExitCode::Usage, format!("`{}` is not a file name", path.display())));
        };
        let mut partial = name.to_owned();
        partial.push(format!(".{}.partial", std::process::id()));
        let partial = path.with_file_name(partial);
        // Make the file readable only by its owner.
        let create = || File::options().write(true).create_new(true).mode(0o600).open(&partial);
        let created = Temporary::new(|| Ok((partial.clone(), create()?)));
        let (partial, file) = created.map_err(|error| failed("write", &partial, &error))?;
        Ok(Self::File { partial, file, path: path.to_owned() })
    }

    /// Writes on another thread, so a stalled reader cannot stop this process from answering connection keepalives.
    pub async fn write(mut self, bytes: impl AsRef<[u8]> + Send + 'static) -> io::Result<Self> {
        let write = move || {
            match &mut self {
                Self::Output(output) => output.write_all(bytes.as_ref())?,
                Self::Opened(file) | Self::File { file, .. } => file.write_all(bytes.as_ref())?,
            }
            Ok(self)
        };
        stack_spawn::spawn_blocking(write).await.map_err(io::Error::other)?
    }

    pub fn finish(&mut self) -> io::Result<()> {
        match self {
            Self::Output(output) => output.flush(),
            Self::Opened(file) => file.flush(),
            Self::File { partial, file, path } => {
                file.sync_all()?;
                std::fs::rename(partial.path(), path)
            }
        }
    }
}

/// Writes the data of a volume to a file or to standard output.
pub async fn backup(client: &Client, name: &str, path: &Path, query: &BackupQuery) -> Result<ExitCode, Failure> {
    let mut destination = Destination::open(path)?;
    let mut archive = client.stream(routes::BACKUP_VOLUME, &[name], Some(query)).await?;
    let (transfers, mut total) = (Transfers::default(), 0_u64);
    while let Some(piece) = archive.next().await {
        let piece = piece.map_err(|error| {
            let message = format!("the backup was interrupted after {}: {}", output::bytes(total), chain(&error));
            let hint = if query.live {
                "see the log of the volume's host for the reason"
            } else {
                "possible causes: a host went down, a paused container was started, or the transfer stalled for 30 \
                 s while containers were paused; `--live` avoids the pause"
            };
            Failure::new(ExitCode::Failed, message).with_hint(hint)
        })?;
        total += piece.len() as u64;
        destination = destination.write(piece).await.map_err(|error| failed("write", path, &error))?;
        transfers.set(name, total, 0);
    }
    destination.finish().map_err(|error| failed("write", path, &error))?;
    output::progress(&format!("{name}: {} written", output::bytes(total)));
    Ok(ExitCode::Done)
}

/// Replaces a volume's data with the contents of an archive.
pub async fn restore(client: &Client, name: &str, path: &Path, query: &VolumeNodeQuery) -> Result<ExitCode, Failure> {
    let is_input = path == Path::new("-");
    if is_input && io::stdin().is_terminal() {
        let failure = Failure::new(ExitCode::Usage, "refusing to read an archive from a terminal");
        return Err(failure.with_hint("specify a file, or redirect the input"));
    }
    let input = || io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let opened = if is_input { input() } else { File::open(path) };
    let file = opened.map_err(|error| failed("read", path, &error))?;
    let bytes = file.metadata().map_or(0, |found| found.len());
    let head = ArchiveHead::default();
    let kept = head.clone();
    let content = ReaderStream::with_capacity(tokio::fs::File::from_std(file), 256 * 1024);
    let content = content.inspect_ok(move |piece| kept.extend(piece)).boxed();
    let shown = if is_input { name.to_owned() } else { path.display().to_string() };
    restore_archive(client, name, query, Archive { name: shown, content, bytes }).await?;
    head.warn(client, name).await;
    Ok(ExitCode::Done)
}

/// Sends an archive to the volume's host, which swaps the data atomically once it has all of it.
pub(super) async fn restore_archive(
    client: &Client,
    name: &str,
    query: &(impl Serialize + Sync),
    archive: Archive,
) -> Result<(), Failure> {
    let with = |failure: Failure, data: String| Failure { message: format!("{}; {data}", failure.message), ..failure };
    let mut before = Snapshot::take(client, name).await?;
    let restored = upload(client, (routes::RESTORE_VOLUME, &[name]), Some(query), archive).await;
    let restored = restored.map_err(|error| match error {
        UploadError::Rejected(failure) => failure,
        UploadError::Incomplete(failure) => with(failure, format!("volume `{name}` is unchanged")),
        UploadError::Unconfirmed(failure) => {
            with(failure, format!("volume `{name}` is either unchanged or completely restored"))
                .with_hint("repeat the restore; replaced data is kept until `stack volume prune`")
        }
    })?;
    print_restored(name, &restored);
    VolumeJobs::of(client, name).await.warn();
    super::volume_tasks::warn_of_unreached(client, name).await?;
    before.restarted = restored.restarted;
    if restored.apart.is_empty() {
        before.wait_for_tasks(client, &restored.node, TaskTimeouts::DEFAULT).await?;
    }
    let volumes: Vec<VolumeView> =
        lookup::for_warnings(lookup::list(client, routes::VOLUMES).await).unwrap_or_default();
    let standby = volumes.into_iter().find(|volume| volume.name == name).and_then(|volume| volume.standby);
    if standby.is_some_and(|standby| standby.in_sync != Some(true)) {
        output::progress(&format!(
            "the standby copy of {name} follows in the background; `stack volume ls` shows its state"
        ));
    }
    Ok(())
}

fn print_restored(name: &str, restored: &RestoredVolumeView) {
    output::progress(&format!("{name} is restored on {}", restored.node));
    if let Some(replaced) = &restored.replaced {
        output::progress(&format!("the replaced data is kept in volume {replaced} until `stack volume prune`"));
    }
    for node in &restored.outdated {
        output::progress(&format!(
            "{node} still has the previous data; to remove it: stack volume rm {name} --node {node}"
        ));
    }
    for other in &restored.apart {
        let node = &restored.node;
        output::warning(&format!(
            "its services also need volume {other}, and start only when that is on {node}: restore it there too, or run \
             `stack volume move {other} --to {node}`. If its host is down and it has a standby copy, promote that before the move"
        ));
    }
}

/// Starts moving a volume to the given host, or to the best available one.
pub async fn begin_move(client: &Client, name: &str, to: Option<String>) -> Result<Written, Failure> {
    let request = MoveVolumeRequest { to };
    Ok(client.call(routes::MOVE_VOLUME, &[name], None::<&()>, Some(&request), QUICK).await?)
}

/// Moves a volume to another host, and waits until its tasks are ready there. Without `task_timeouts`, it only starts the move.
pub async fn move_to(
    client: &Client,
    name: &str,
    to: Option<String>,
    task_timeouts: Option<TaskTimeouts>,
) -> Result<ExitCode, Failure> {
    let before = Snapshot::take(client, name).await?;
    let volumes: Vec<VolumeView> = lookup::list(client, routes::VOLUMES).await?;
    let standby = volumes.into_iter().find(|volume| volume.name == name).and_then(|volume| volume.standby);
    let replica = standby.filter(|standby| standby.in_sync == Some(true)).and_then(|standby| standby.node);
    let is_elsewhere = replica.is_some() && to.is_some() && to != replica;
    let begun = begin_move(client, name, to).await?;
    if is_elsewhere {
        output::progress(&format!("{name} has no synchronous copy until the new host has all of it"));
    }
    let Some(task_timeouts) = task_timeouts else {
        output::progress(&format!("moving {name}; `stack volume inspect {name}` shows its state"));
        return Ok(ExitCode::Done);
    };
    output::progress(&format!("moving {name}. The move continues if this command exits"));
    let mut unlimited = Duration::MAX;
    let nodes = wait_for_move(client, name, begun.revision, &mut unlimited).await?;
    for node in nodes.iter().filter(|node| nodes.len() == 1 || !before.nodes().contains(node)) {
        before.wait_for_tasks(client, node, task_timeouts).await?;
    }
    // A replica that follows its own volume leaves the copy that it has shared with others.
    for stack in before.stacks() {
        super::status::warn_about_data(client, Some(stack.as_str())).await;
    }
    Ok(ExitCode::Done)
}

/// Waits for a move to finish. `revision` is the revision at which it started. The time that the move waits for other
/// replicas is deducted from `timeout`. Returns the hosts of the volume.
pub async fn wait_for_move(
    client: &Client,
    name: &str,
    revision: u64,
    timeout: &mut Duration,
) -> Result<Vec<String>, Failure> {
    let mut reported = String::new();
    loop {
        let volumes: Vec<VolumeView> = lookup::list(client, routes::VOLUMES).await?;
        let Some(volume) = volumes.into_iter().find(|volume| volume.name == name) else {
            return Err(Failure::new(ExitCode::NotConverged, format!("volume `{name}` was removed during its move")));
        };
        if let Some(failed) = volume.failed_move.filter(|failed| failed.generation >= revision) {
            let verb = if volume.nodes.contains(&failed.to) { "has not moved, but is" } else { "stays" };
            let message = format!("{name} {verb} on {}: {}", volume.nodes.join(" "), failed.reason);
            return Err(Failure::new(ExitCode::NotConverged, message));
        }
        match volume.moving {
            Some(moving) if moving.step.starts_with("waits") => {
                *timeout = timeout.checked_sub(POLL_INTERVAL).ok_or_else(|| {
                    Failure::new(
                        ExitCode::NotConverged,
                        format!("the move of {name} has timed out: it {}", moving.step),
                    )
                    .with_hint("it continues in the background; `--timeout` sets a longer wait")
                })?;
                if std::mem::replace(&mut reported, moving.step) != reported {
                    output::progress(&format!("{name}: {reported}"));
                }
            }
            Some(moving) => output::status(&format!("{name}: {}", moving.step)),
            None => {
                output::progress(&format!("{name} is on {}", volume.nodes.join(" ")));
                return Ok(volume.nodes);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
