//! Scheduled backups of the cluster's state, on a controller with `backup_schedule`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::StreamExt as _;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stack_backup::{Address, Bucket, ENCRYPTED, Lock, Place, PlaceError};
use stack_controller::recovery::document;
use stack_model::Timestamp;
use stack_model::node::PROTOCOL_0_3;
use stack_model::schedule::{Schedule, stamp};
use stack_planner::Command;
use stack_planner::volumes::moves::LastBackup;
use tokio_util::io::StreamReader;

use crate::daemon::{Daemon, chain};

const KEEP: usize = 7;
/// Retry delay after a failed backup. The time is also rechecked this often, in case the clock is changed.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Poll interval while the controller is not running yet.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Metrics for this host's scheduled backups.
#[derive(Debug, Default)]
pub struct BackupMetrics {
    last_success: Gauge<u64, AtomicU64>,
    problem: Gauge<u64, AtomicU64>,
}

impl BackupMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let help = "Scheduled time of the last successful cluster backup; 0 if there is none";
        registry.register("stack_cluster_backup_last_success_timestamp_seconds", help, self.last_success.clone());
        registry.register(
            "stack_cluster_backup_problem",
            "1 if the last backup of the cluster failed",
            self.problem.clone(),
        );
    }
}

/// The backup settings as written in the configuration file, before validation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// `backup_schedule`.
    pub schedule: Option<String>,
    /// `backup_keep`.
    pub keep: Option<usize>,
    /// `backup_directory`.
    pub directory: Option<PathBuf>,
    /// `backup_recipients`.
    pub recipients: Option<PathBuf>,
    /// `backup_bucket`.
    pub bucket: Option<String>,
    /// `backup_endpoint`.
    pub endpoint: Option<String>,
    /// `backup_region`.
    pub region: Option<String>,
    /// `backup_credentials`.
    pub credentials: Option<PathBuf>,
    /// `backup_images`.
    pub images: Option<bool>,
}

/// Validated settings for scheduled backups.
#[derive(Debug, Clone)]
pub struct Backups {
    schedule: Schedule,
    keep: usize,
    place: Arc<Place>,
    lock: Arc<Lock>,
    has_images: bool,
}

impl Written {
    /// Validates the settings. `None` if backups are not configured.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting.
    pub fn read(self, state_directory: &Path) -> Result<Option<Backups>, String> {
        if self == Self::default() {
            return Ok(None);
        }
        let schedule = self.schedule.as_ref().ok_or("backups need `backup_schedule`, such as \"0 3 * * *\"")?;
        let schedule = schedule.parse().map_err(|error| format!("`backup_schedule`: {error}"))?;
        let Some(recipients) = &self.recipients else {
            return Err(
                "`backup_recipients` is missing: expected a file with the age public keys to encrypt backups to"
                    .to_owned(),
            );
        };
        let failed = |error: &dyn std::fmt::Display| format!("`backup_recipients`: {}: {error}", recipients.display());
        let text = std::fs::read_to_string(recipients).map_err(|error| failed(&error))?;
        let lock = Lock::recipients(&text).map_err(|error| failed(&error))?;
        if self.keep == Some(0) {
            return Err("`backup_keep` is 0: expected at least 1".to_owned());
        }
        let (place, has_images) = (Arc::new(self.place(state_directory)?), self.images.unwrap_or(false));
        Ok(Some(Backups { schedule, keep: self.keep.unwrap_or(KEEP), place, lock: Arc::new(lock), has_images }))
    }

    fn place(&self, state_directory: &Path) -> Result<Place, String> {
        let Some(url) = self.bucket.clone() else {
            if self.endpoint.is_some() || self.region.is_some() || self.credentials.is_some() {
                return Err(
                    "`backup_endpoint`, `backup_region` and `backup_credentials` need `backup_bucket`".to_owned()
                );
            }
            let directory = self.directory.clone().unwrap_or_else(|| state_directory.join("backups"));
            if !directory.is_absolute() {
                return Err(format!("`backup_directory` is `{}`: expected an absolute path", directory.display()));
            }
            return Ok(Place::Directory(directory));
        };
        if self.directory.is_some() {
            return Err("expected `backup_bucket` or `backup_directory`, not both".to_owned());
        }
        let path = self
            .credentials
            .as_ref()
            .ok_or("`backup_credentials` is missing: expected a file with ACCESS_KEY:SECRET_KEY")?;
        let key = std::fs::read_to_string(path)
            .map_err(|error| format!("`backup_credentials`: {}: {error}", path.display()))?;
        let address = Address { url, endpoint: self.endpoint.clone(), region: self.region.clone() };
        let bucket = Bucket::new(&address, &key).map_err(|error| format!("`backup_bucket`: {}", chain(&error)))?;
        Ok(Place::Bucket(Box::new(bucket)))
    }
}

impl Daemon {
    /// Writes backups while this host is a controller.
    pub async fn back_up(self: Arc<Self>) {
        let Some(backups) = self.configuration.backups.clone() else { return };
        if backups.schedule.next(Timestamp(0)).is_none() {
            tracing::error!(
                "`backup_schedule` is never due, so no backup is written: choose a day that exists in the month"
            );
        }
        let mut last = None;
        loop {
            let now = stack_api::clock::now();
            let mut longest = RETRY_DELAY;
            if let Some(due) = backups.schedule.last(now).filter(|due| last != Some(*due)) {
                let Some(written) = self.stop.run_until_cancelled(self.write_backup(&backups, due)).await else {
                    return;
                };
                self.backup_failure.send_replace(written.clone().err());
                if written != Ok(false) {
                    self.stop.run_until_cancelled(self.note_backup(due, written.clone().err())).await;
                }
                match written {
                    Ok(true) => last = Some(due),
                    Ok(false) => longest = STARTUP_POLL_INTERVAL,
                    Err(reason) => tracing::error!(reason, "could not back up the cluster state; retrying"),
                }
            }
            let next = backups.schedule.next(now).map_or(RETRY_DELAY, |next| next.since(now).to_duration());
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(next.min(longest)) => {}
            }
        }
    }

    /// Reports the result to metrics and events.
    async fn note_backup(&self, due: Timestamp, problem: Option<String>) {
        self.backup_metrics.problem.set(u64::from(problem.is_some()));
        if problem.is_none() {
            self.backup_metrics.last_success.set(due.0 / 1000);
        }
        let Some(controller) = self.controller().await else { return };
        let (store, last) = (controller.store(), LastBackup { due, problem, succeeded: None });
        let (state, node) = (store.state(), store.node());
        if state.controllers_support(PROTOCOL_0_3)
            && state.cluster_backups.get(&node) != Some(&last)
            && let Err(error) = store.propose(&Command::NoteClusterBackup { node, last }).await
        {
            tracing::debug!(%error, "could not record the result of a backup");
        }
    }

    /// Writes the backup for a scheduled time unless it exists. Returns false if this host has no running controller.
    async fn write_backup(&self, backups: &Backups, due: Timestamp) -> Result<bool, String> {
        let Some(controller) = self.controller().await else { return Ok(false) };
        let place = &backups.place;
        let Some(identity) = self.identity().await else { return Ok(false) };
        // Including the cluster id keeps a new cluster on this host from pruning the backups of a lost cluster.
        let suffix = format!("-{}{ENCRYPTED}", identity.cluster_id);
        let name = format!("cluster-{}{suffix}", stamp(due));
        if place.has(&name).await.unwrap_or(false) {
            return Ok(true);
        }
        let (size, content) = if backups.has_images {
            let Some(images) = self.cluster_images().await else { return Ok(false) };
            images.backup().await.map_err(|error| chain(&error))?
        } else {
            let backup = document(controller.store()).await.map_err(|error| chain(&error))?;
            let content = serde_json::to_vec(&backup).map_err(|error| error.to_string())?;
            (content.len() as u64, futures::stream::iter([Ok(content.into())]).boxed())
        };
        let sealed = stack_backup::seal_stream(content, &backups.lock).await.map_err(|error| chain(&error))?;
        // Allow for the overhead of `age` encryption.
        let size = Some(size.saturating_add(size / 100));
        place.write(&name, &mut StreamReader::new(sealed), size).await.map_err(|error| chain(&error))?;
        tracing::info!(backup = name, ?place, "backed up the cluster state");
        match place.remove_old(("cluster-", &suffix), &name, backups.keep).await {
            // Not an error: the access key may deliberately lack delete permission, to protect the backups from an
            // intruder.
            Err(PlaceError::Bucket(error)) if error.is_access_denied() => Ok(true),
            Err(error) => Err(chain(&error)),
            Ok(pruned) => {
                for (backup, reason) in pruned.hidden {
                    tracing::warn!(backup, reason, "an old backup is only hidden: the bucket keeps its version");
                }
                Ok(true)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_and_key_require_each_other() {
        let directory = tempfile::tempdir().unwrap();
        let keys = directory.path().join("keys");
        std::fs::write(&keys, "# the team\nage1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa\n").unwrap();
        let read = |written: Written| written.read(Path::new("/state"));
        assert!(read(Written::default()).unwrap().is_none());
        let schedule = || Some("0 3 * * *".to_owned());
        let whole = Written { schedule: schedule(), recipients: Some(keys.clone()), ..Written::default() };
        let backups = read(whole).unwrap().expect("backups");
        assert!(backups.keep == 7 && matches!(&*backups.place, Place::Directory(path) if path == "/state/backups"));
        let bucket = || Written {
            schedule: schedule(),
            recipients: Some(keys.clone()),
            bucket: Some("s3://b".to_owned()),
            ..Written::default()
        };
        for (written, part) in [
            (bucket(), "`backup_credentials` is missing"),
            (Written { directory: Some("/srv".into()), ..bucket() }, "not both"),
            (Written { bucket: None, region: Some("eu".to_owned()), ..bucket() }, "need `backup_bucket`"),
            (Written { keep: Some(3), ..Written::default() }, "need `backup_schedule`"),
            (Written { schedule: schedule(), ..Written::default() }, "`backup_recipients` is missing"),
            (Written { schedule: Some("daily".to_owned()), ..Written::default() }, "is not a valid cron pattern"),
            (Written { schedule: schedule(), recipients: Some("/none".into()), ..Written::default() }, "/none"),
        ] {
            let error = read(written).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
