//! Adoption: a newly started engine determines the state of all recorded containers.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use stack_faults::full_text;
use stack_shim::protocol::{Request, Response, State};
use tokio::time::{Instant, sleep, timeout_at};

use super::Supervisor;
use super::fencing::Fence;
use super::pause::Pause;
use super::{RemoveOptions, Slot, now, report};
use crate::cgroup;
use crate::container::{
    ContainerId, ContainerState, OpenError, Record, RecordedState, Resources, Shim, is_absent, is_resource_exhaustion,
    name_client,
};
use stack_network::overlay::OverlayContainer;

/// Delay before retrying a shim query.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of querying a shim.
#[derive(Debug)]
enum ShimStatus {
    Running {
        shim: Shim,
        pid: i32,
        /// Nanoseconds since the Unix epoch.
        started_at: u64,
    },
    /// There is no shim, or an interrupted start left one that never ran its program.
    Ended,
    /// The shim exists but does not respond.
    Unresponsive,
}

impl Supervisor<'_> {
    /// Kills containers with damaged records, since their configuration, addresses, ports and owner are unknown, and
    /// moves their directories aside. Returns warnings for the administrator.
    pub(super) async fn end_damaged(self, damaged: Vec<(ContainerId, String)>) -> Vec<String> {
        let mut warnings = Vec::new();
        for (id, problem) in damaged {
            crate::container::kill_shims_of("run", &self.engine.inner.launcher.run_directory(&id));
            let groups =
                cgroup::plan(&self.engine.inner.launcher.hierarchies, id.as_str(), &Resources::default(), &[]).cgroups;
            let failures = self.engine.inner.launcher.clear(&id, &groups).await;
            report(&id, &failures);
            let outcome = match self.engine.inner.launcher.records.set_aside(&id, now()) {
                Ok(place) => {
                    format!("its directory was kept as {}; remove it when it is no longer needed", place.display())
                }
                Err(error) => full_text(&error),
            };
            let warning = format!("{problem}: container {id} was killed because its state is unknown; {outcome}");
            tracing::error!("{warning}");
            warnings.push(warning);
        }
        warnings
    }

    /// Deletes the files of containers without a record: their creation was interrupted, or they were removed.
    pub(super) async fn clear_unfinished(self, unfinished: Vec<ContainerId>) {
        for id in unfinished {
            let mut failures = Vec::new();
            failures.extend(self.engine.inner.roots.remove(id.as_str()).await.err().map(|error| full_text(&error)));
            // Remove the directory last, since it is how the other leftovers are found.
            if failures.is_empty() {
                failures.extend(self.engine.inner.launcher.records.remove(&id).err().map(|error| full_text(&error)));
            }
            report(&id, &failures);
        }
    }

    /// Determines the actual state of every recorded container. A shim that does not respond within `timeout` is
    /// unmanageable, so its container is killed with an explanatory error.
    ///
    /// # Errors
    /// Fails if this process lacks the resources to query a shim, such as file descriptors. The container keeps
    /// running.
    pub(super) async fn adopt(self, known: Vec<Record>, timeout: Duration) -> Result<(), OpenError> {
        let deadline = Instant::now() + timeout;
        let questions = known.into_iter().map(|record| async move {
            let found = match &record.state {
                RecordedState::Started => find(&self.engine.inner.launcher.run_directory(&record.id), deadline)
                    .await
                    .map_err(|source| OpenError::Shim { id: record.id.clone(), source })?,
                RecordedState::Created | RecordedState::Exited(_) | RecordedState::Removing => ShimStatus::Ended,
            };
            Ok::<_, OpenError>((record, found))
        });
        let (mut live, mut ended, mut silent) = (Vec::new(), Vec::new(), BTreeSet::<ContainerId>::new());
        for response in join_all(questions).await {
            match response? {
                (record, ShimStatus::Running { shim, pid, started_at }) => live.push((record, shim, pid, started_at)),
                (record, ShimStatus::Ended) => ended.push(record),
                (record, ShimStatus::Unresponsive) => {
                    tracing::error!(
                        container = %record.id,
                        seconds = timeout.as_secs(),
                        "its shim is not responding; killing the container"
                    );
                    crate::container::kill_shims_of("run", &self.engine.inner.launcher.run_directory(&record.id));
                    silent.insert(record.id.clone());
                    ended.push(record);
                }
            }
        }
        let ids: Vec<String> = live.iter().map(|(record, ..)| record.id.to_string()).collect();
        if let Err(error) = self.engine.inner.launcher.networking.networks.adopt(&ids).await {
            tracing::warn!(error = full_text(&error), "could not fully restore the networks");
        }
        let on_overlays = live.iter().filter_map(|(record, _, pid, _)| {
            let mut endpoints = record.config.overlays.clone();
            endpoints.extend(self.engine.networks().attachment(record.id.as_str()).unwrap_or_default().between);
            if endpoints.is_empty() {
                return None;
            }
            let netns = std::fs::File::open(format!("/proc/{pid}/ns/net")).ok()?;
            Some(OverlayContainer { id: record.id.to_string(), netns, endpoints })
        });
        self.engine.inner.launcher.networking.overlay.adopt(on_overlays.collect());
        for (record, ..) in &live {
            for volume in crate::container::volumes(&record.id, &record.config, &record.image) {
                if let Err(error) = self.engine.volumes().mount(&volume.name, record.id.as_str()) {
                    tracing::warn!(container = %record.id, error = full_text(&error), "a volume is missing");
                }
            }
        }
        for failure in self.engine.volumes().sweep() {
            tracing::warn!(failure, "a volume is still mounted");
        }
        for (record, shim, pid, _) in &mut live {
            let Some(client) = name_client(&record.config) else { continue };
            let served = match std::fs::File::open(format!("/proc/{pid}/ns/net")) {
                Ok(netns) => self.engine.inner.launcher.resume_names(&record.id, &netns, client, shim).await.err(),
                Err(_ended) => None,
            };
            if let Some(error) = served {
                tracing::warn!(
                    container = %record.id,
                    error = full_text(&error),
                    "the container has no DNS server"
                );
            }
        }
        for (record, _, pid, _) in &live {
            let failures = self.engine.networking().settle(record, *pid).await;
            report(&record.id, &failures);
        }
        for (record, shim, pid, started_at) in live {
            let state = ContainerState::Running { pid, started_at: started_at / 1_000_000 };
            tracing::info!(container = %record.id, pid, "adopted");
            let mut fence = self.engine.find_fence(&record).await;
            if fence != Fence::None && self.engine.inner.launcher.reader_pause_file(&record.id).exists() {
                // Only its shim may thaw it.
                self.engine.volume_data().remove_pause_marker(&record.id);
                fence = Fence::Closed;
            }
            self.complete_change(&record).await;
            let pause = (fence != Fence::Closed && cgroup::is_frozen(&record.cgroups)).then(|| Pause::by(0));
            let slot = Arc::new(Slot::new(record, state));
            slot.data.lock().pause = pause;
            slot.data.lock().fence = fence;
            let id = slot.record().id.clone();
            self.engine.inner.containers.lock().insert(id.clone(), slot.record().name(), Arc::clone(&slot));
            self.engine.log_forwarding().start(&slot);
            self.supervise(slot, shim, None, pid, started_at);
            self.engine.execs().adopt(&id).await;
        }
        let mut settled = Vec::new();
        for mut record in ended {
            let removing = record.state == RecordedState::Removing;
            let volumes = !record.keeps_volumes;
            let before = record.state.clone();
            if record.state == RecordedState::Started {
                let status = match self.engine.inner.launcher.records.exit(&record.id, record.starts) {
                    Some(exit) => crate::container::exit_status(&exit),
                    None if silent.contains(&record.id) => Record::unresponsive_exit(now(), timeout),
                    None => Record::unknown_exit(now()),
                };
                record.state = RecordedState::Exited(status);
            }
            let failures = self.engine.inner.launcher.clear(&record.id, &record.cgroups).await;
            report(&record.id, &failures);
            if record.state != before
                && let Err(error) = self.engine.inner.launcher.records.save(&record)
            {
                tracing::warn!(container = %record.id, error = full_text(&error), "could not record the exit");
            }
            let state = match &record.state {
                RecordedState::Exited(status) => ContainerState::Exited(status.clone()),
                RecordedState::Removing => ContainerState::Removing,
                RecordedState::Created | RecordedState::Started => ContainerState::Created,
            };
            let id = record.id.clone();
            let ended = matches!(state, ContainerState::Exited(_));
            let slot = Arc::new(Slot::new(record, state));
            self.engine.inner.containers.lock().insert(id.clone(), slot.record().name(), Arc::clone(&slot));
            if ended {
                // The container's last log output may not have been forwarded yet.
                self.engine.log_forwarding().start(&slot);
                self.remove_if_asked(&slot);
                settled.push((Arc::clone(&slot), before));
            }
            if removing && let Err(error) = self.engine.remove(&id, RemoveOptions { force: true, volumes }).await {
                tracing::warn!(container = %id, error = full_text(&error), "could not complete a removal");
            }
        }
        self.engine.start_with_daemon(&settled);
        Ok(())
    }
}

impl Supervisor<'_> {
    /// Completes changes to a running container that a crash may have interrupted: applies the limits in its record,
    /// and resumes it if it was paused for a reader.
    async fn complete_change(self, record: &Record) {
        let (launcher, record) = (self.engine.inner.launcher.clone(), record.clone());
        let work = move || {
            let id = &record.id;
            if let Err(error) = launcher.limit(&record, &record.config.resources) {
                let error = full_text(&error);
                tracing::warn!(container = %id, error, "could not apply its saved resource limits");
            }
            let held = launcher.reader_pause_file(id);
            if held.exists() {
                match cgroup::freeze(&record.cgroups, false).and_then(|()| std::fs::remove_file(&held)) {
                    Ok(()) => tracing::info!(container = %id, "resumed a container that was paused for a reader"),
                    Err(error) => {
                        tracing::warn!(container = %id, error = full_text(&error), "the container is still paused after an interrupted copy")
                    }
                }
            }
        };
        if let Err(error) = stack_spawn::spawn_blocking(work).await {
            tracing::warn!(error = full_text(&error), "could not complete an interrupted change");
        }
    }
}

/// Queries the shim in a run directory until it responds or the deadline passes. Only a missing socket or a refused
/// connection proves that there is no shim.
async fn find(run: &Path, deadline: Instant) -> io::Result<ShimStatus> {
    loop {
        let failure = match timeout_at(deadline, ask(run)).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => error,
            Err(_elapsed) => return Ok(ShimStatus::Unresponsive),
        };
        if Instant::now() + RETRY_DELAY >= deadline {
            // Local resource exhaustion says nothing about the shim. Any other error counts as no response.
            return if is_resource_exhaustion(&failure) { Err(failure) } else { Ok(ShimStatus::Unresponsive) };
        }
        tracing::warn!(run = %run.display(), error = %failure, "could not query a shim; retrying");
        sleep(RETRY_DELAY).await;
    }
}

async fn ask(run: &Path) -> io::Result<ShimStatus> {
    let mut shim = match Shim::connect(run).await {
        Ok(shim) => shim,
        Err(error) if is_absent(&error) => return Ok(ShimStatus::Ended),
        Err(error) => return Err(error),
    };
    match shim.ask(&Request::Describe).await? {
        Some(Response::State(State::Running { pid, started_at })) => Ok(ShimStatus::Running { shim, pid, started_at }),
        // The shim exited during the query, so the next attempt will not find it.
        None => Err(io::ErrorKind::ConnectionReset.into()),
        Some(_) => Ok(ShimStatus::Ended),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixListener;

    use stack_shim::launch::SOCKET_FILE;

    use super::*;

    async fn found(run: &Path) -> ShimStatus {
        find(run, Instant::now() + Duration::from_millis(500)).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn shim_is_only_gone_if_nothing_listens() {
        let place = tempfile::tempdir().unwrap();
        assert!(matches!(found(place.path()).await, ShimStatus::Ended), "no socket");
        let listener = UnixListener::bind(place.path().join(SOCKET_FILE)).unwrap();
        assert!(matches!(found(place.path()).await, ShimStatus::Unresponsive), "nobody takes the connection");
        // An invalid response counts as no response.
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let _ = stream.and_then(|mut stream| stream.write_all(b"\0\0\0\x07garbage"));
            }
        });
        assert!(matches!(found(place.path()).await, ShimStatus::Unresponsive), "garbage");
        let place = tempfile::tempdir().unwrap();
        drop(UnixListener::bind(place.path().join(SOCKET_FILE)).unwrap());
        assert!(matches!(found(place.path()).await, ShimStatus::Ended), "a socket that nobody has open");
    }
}
