//! Scheduled volume backups, written to their target by the host that has the data.
//!
//! A backup's name ends with its series, which identifies one volume id in one cluster. Retention only removes backups
//! of its own series, so an empty volume of the same name never displaces those of a lost one.

use std::path::PathBuf;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use futures::{StreamExt as _, TryStreamExt as _};
use stack_api::ErrorCode;
use stack_api::backups::{BackupTargetRequest, StoredBackupView, VerifiedBackupView};
use stack_api::volumes::SaveVolumeRequest;
use stack_backup::{ARCHIVE, Address, BackupName, Bucket, ENCRYPTED, Lock, Place, PlaceError, Pruned};
use stack_engine::container::Container;
use stack_engine::{Engine, Form};
use stack_model::schedule::stamp;
use stack_model::spec::BackupSpec;
use stack_model::{Content, Digest};
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};
use tokio_util::io::StreamReader;

use crate::body::reader;
use crate::error::Rejection;
use crate::error::volume_rejection;
use crate::volumes::backup_hooks::BackupHooks;
use crate::volumes::locks::NamedLocks;

const SERIES_DIGITS: usize = 12;

/// Writes the backups of this host.
#[derive(Clone)]
pub struct Saver {
    engine: Engine,
    hooks: BackupHooks,
    cluster_id: String,
    /// One lock per volume, since concurrent backups would interleave their hook commands.
    running: NamedLocks,
    /// Held from `before` until the end of `after`.
    pub(crate) hooks_running: NamedLocks,
}

fn series(cluster_id: &str, volume_id: &str) -> String {
    Digest::of(format!("{cluster_id} {volume_id}").as_bytes()).hex().chars().take(SERIES_DIGITS).collect()
}

fn place(spec: &BackupSpec, key: Option<&Content>) -> Result<Place, Rejection> {
    if spec.to.starts_with('/') {
        return Ok(Place::Directory(PathBuf::from(&spec.to)));
    }
    let address = Address { url: spec.to.clone(), endpoint: spec.endpoint.clone(), region: spec.region.clone() };
    let key = key.map(|key| String::from_utf8_lossy(&key.0).into_owned()).unwrap_or_default();
    let bucket = Bucket::new(&address, &key);
    Ok(Place::Bucket(Box::new(bucket.map_err(|error| Rejection::of(ErrorCode::Unprocessable, &error))?)))
}

fn lock(spec: &BackupSpec) -> Result<Option<Lock>, Rejection> {
    let lock = (!spec.recipients.is_empty()).then(|| Lock::recipients(&spec.recipients.join("\n"))).transpose();
    lock.map_err(|error| Rejection::new(ErrorCode::Unprocessable, format!("`recipients`: {error}")))
}

fn failed(error: PlaceError) -> Rejection {
    Rejection::of(if error.is_missing() { ErrorCode::NotFound } else { ErrorCode::Upstream }, &error)
}

/// Writes a backup unless it exists, and removes old ones.
pub(crate) async fn save(
    State(saver): State<Saver>,
    Path(name): Path<String>,
    Json(request): Json<SaveVolumeRequest>,
) -> Result<Json<()>, Rejection> {
    // Use a separate task: the `after` commands must run even if the leader disconnects.
    let saved = stack_spawn::spawn(async move { saver.save(&name, &request).await }).await;
    saved.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?.map(Json)
}

impl Saver {
    /// `directory` is the agent's.
    #[must_use]
    pub fn new(engine: Engine, cluster_id: String, directory: PathBuf) -> Self {
        let hooks = BackupHooks { engine: engine.clone(), directory };
        Self { engine, hooks, cluster_id, running: NamedLocks::default(), hooks_running: NamedLocks::default() }
    }

    /// Runs the `after` commands of the backups that a previous daemon has begun.
    pub async fn finish_interrupted(self) {
        let saver = &self;
        let finish = |name: String| async move {
            let _turn = saver.running.lock(&name).await;
            saver.finish_interrupted_backup(&name).await;
        };
        futures::future::join_all(self.hooks.pending_volumes().into_iter().map(finish)).await;
    }

    async fn finish_interrupted_backup(&self, name: &str) {
        if let Err(problem) = self.hooks.run_after(name).await {
            tracing::warn!(volume = name, problem, "the `after` commands of an interrupted backup");
        }
    }

    async fn save(&self, name: &str, request: &SaveVolumeRequest) -> Result<(), Rejection> {
        let (place, lock) = (place(&request.spec, request.key.as_ref())?, lock(&request.spec)?);
        let _turn = self.running.lock(name).await;
        self.finish_interrupted_backup(name).await;
        let prefix = format!("{}-", request.stem);
        let volume = self.engine.volumes().inspect(name).map_err(|error| volume_rejection(&error.into()))?;
        if request
            .expected
            .as_ref()
            .is_some_and(|expected| !crate::volumes::inventory::identity(&volume).satisfies(expected))
        {
            return Err(Rejection::new(
                ErrorCode::Conflict,
                format!("volume `{name}` has been replaced by a different volume with the same name"),
            ));
        }
        let suffix = format!("-{}{ARCHIVE}", series(&self.cluster_id, &volume.id()));
        let file = format!("{prefix}{}{suffix}{}", stamp(request.due), if lock.is_some() { ENCRYPTED } else { "" });
        if !place.has(&file).await.unwrap_or(false) {
            let hooks = if request.spec.has_hooks() { Some(self.hooks_running.lock(name).await) } else { None };
            let read = async {
                let before = self.hooks.run_before(name, request).await;
                let prepared =
                    before.map_err(|reason| Rejection::new(ErrorCode::Conflict, format!("`before`: {reason}")))?;
                self.read(name, prepared.as_ref(), &place, &file, lock.as_ref()).await
            };
            let read = read.await;
            let after = self.hooks.run_after(name).await;
            drop(hooks);
            let read = read.map_err(|Rejection(mut error)| {
                error.message.extend(after.as_ref().err().map(|reason| format!("; `after`: {reason}")));
                Rejection(error)
            });
            if let Some((mut copy, size)) = read? {
                place.write(&file, &mut copy, Some(size)).await.map_err(failed)?;
            }
            tracing::info!(volume = name, backup = file, place = ?place, "backed up a volume");
            // Not retryable: the backup exists, so a retry would succeed and hide the failure.
            after.map_err(|reason| Rejection::new(ErrorCode::Unprocessable, format!("`after`: {reason}")))?;
        }
        let keep = usize::try_from(request.spec.keep).unwrap_or(usize::MAX);
        let pruned = match place.remove_old((&prefix, &suffix), &file, keep).await {
            // The access key may deliberately lack delete permission, to protect the backups from an intruder.
            Err(PlaceError::Bucket(error)) if error.is_access_denied() => {
                tracing::warn!(
                    volume = name,
                    error = stack_faults::full_text(&error),
                    "cannot delete old backups: a lifecycle rule on the bucket must remove them"
                );
                Pruned::default()
            }
            pruned => pruned.map_err(failed)?,
        };
        for backup in pruned.removed {
            tracing::info!(volume = name, backup, "removed an old backup");
        }
        for (backup, reason) in pruned.hidden {
            tracing::warn!(volume = name, backup, reason, "an old backup is only hidden: the bucket keeps its version");
        }
        Ok(())
    }

    /// Writes the archive to the target directory. For a bucket, returns a local file and its size instead, so that the
    /// upload length is known and containers without a local copy are not paused during the upload.
    async fn read(
        &self,
        name: &str,
        prepared: Option<&Container>,
        place: &Place,
        file: &str,
        lock: Option<&Lock>,
    ) -> Result<Option<(tokio::fs::File, u64)>, Rejection> {
        let archive = crate::volumes::standby::staging::archive(&self.engine, name, Form::Compressed).await?;
        // A lock or a backup mode that `before` has begun ends with its container.
        if prepared.is_some_and(|container| !self.hooks.is_same_run(container)) {
            return Err(Rejection::new(
                ErrorCode::Conflict,
                "the container of `before` ended before the volume was read",
            ));
        }
        let mut archive = archive.map_err(std::io::Error::other).boxed();
        if let Some(lock) = lock {
            archive = stack_backup::seal_stream(archive, lock)
                .await
                .map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
        }
        let mut archive = StreamReader::new(archive);
        if let Place::Directory(_) = place {
            return place.write(file, &mut archive, None).await.map(|()| None).map_err(failed);
        }
        let local = |error: std::io::Error| Rejection::of(ErrorCode::Internal, &error);
        let mut copy = tokio::fs::File::from_std(self.engine.volumes().scratch().map_err(local)?);
        let size = tokio::io::copy(&mut archive, &mut copy).await.map_err(local)?;
        copy.flush().await.map_err(local)?;
        copy.rewind().await.map_err(local)?;
        Ok(Some((copy, size)))
    }
}

/// Checks that this host can write backups to a target.
pub(crate) async fn check(Json(request): Json<BackupTargetRequest>) -> Result<Json<()>, Rejection> {
    lock(&request.spec)?;
    place(&request.spec, request.key.as_ref())?.check().await.map(Json).map_err(failed)
}

pub(crate) async fn list(
    Path(volume): Path<String>,
    Json(request): Json<BackupTargetRequest>,
) -> Result<Json<Vec<StoredBackupView>>, Rejection> {
    let found = place(&request.spec, request.key.as_ref())?.list(&volume).await.map_err(failed)?;
    let is_of_it = |(name, _): &(String, u64)| BackupName::parse(name).is_some_and(|name| name.is_of(&volume));
    Ok(Json(
        found.into_iter().filter(is_of_it).map(|(name, size_bytes)| StoredBackupView { name, size_bytes }).collect(),
    ))
}

/// Downloads a backup as stored.
pub(crate) async fn read(
    Path(name): Path<String>,
    Json(request): Json<BackupTargetRequest>,
) -> Result<Body, Rejection> {
    if BackupName::parse(&name).is_none() {
        return Err(Rejection::new(ErrorCode::BadRequest, format!("`{name}` is not a valid backup name")));
    }
    place(&request.spec, request.key.as_ref())?.read(&name).await.map(Body::from_stream).map_err(failed)
}

pub(crate) async fn verify(State(engine): State<Engine>, body: Body) -> Result<Json<VerifiedBackupView>, Rejection> {
    let (entries, has_digest) =
        engine.volume_data().verify_archive(&mut reader(body)).await.map_err(|error| volume_rejection(&error))?;
    Ok(Json(VerifiedBackupView { entries, has_digest }))
}
