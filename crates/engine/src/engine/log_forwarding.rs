//! Forwards logs to remote drivers, and reports their status.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::LogForwarding;
use super::Slot;
use crate::container::{ContainerId, Record, StartError, arguments, environment};
use crate::logs::delivery::{self, Delivery};
use crate::logs::message::{Encoder, Sender};
use crate::logs::options::{Plan, decide};
use crate::logs::subject::Subject;

fn subject(record: &Record) -> Subject {
    let mut labels = record.image.labels.clone();
    labels.extend(record.config.labels.clone());
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    Subject {
        id: record.id.to_string(),
        name: record.config.name.clone().unwrap_or_else(|| record.id.to_string()),
        image_id: record.image_digest.clone(),
        image_name: record.config.logging.image_name.as_ref().unwrap_or(&record.config.image).clone(),
        // Errors in the command or environment are reported when the container starts.
        command: arguments(&record.config, &record.image).unwrap_or_default(),
        environment: environment(&record.id, &record.config, &record.image).unwrap_or_default(),
        created_at: record.created_at,
        labels,
        host: host.unwrap_or_else(|| "localhost".to_owned()),
    }
}

fn plan(record: &Record) -> Option<Plan> {
    decide(&record.config.logging)
        .inspect_err(
            |reason| tracing::warn!(container = %record.id, reason, "the container's log options are no longer valid"),
        )
        .ok()
}

impl LogForwarding<'_> {
    /// Starts forwarding a container's log, if configured and not already running.
    pub(super) fn start(self, slot: &Slot) {
        let record = slot.record();
        let Some(plan) = plan(&record) else { return };
        let sender = Sender { pid: std::process::id(), zone: jiff::tz::TimeZone::system() };
        let Some(encoder) = Encoder::new(&plan, &subject(&record), sender) else { return };
        let Some(remote) = plan.remote else { return };
        if slot.delivery.get().is_some() {
            return;
        }
        let status = slot.delivery.get_or_init(delivery::Status::default).clone();
        let directory = self.engine.inner.launcher.records.directory(&record.id);
        let delivery = Delivery {
            id: record.id.to_string(),
            logs: directory.join("logs"),
            directory,
            remote,
            encoder,
            writing: slot.writing.subscribe(),
            names: Arc::clone(&slot.log_names),
            status,
            counters: self.engine.inner.metrics.logs.clone(),
        };
        stack_spawn::spawn(delivery.run());
    }

    /// Checks that a container's log server is reachable, if its driver requires that before a start. The start itself
    /// does not check, so restarts by policy or by the cluster do not depend on the log server.
    ///
    /// # Errors
    /// Fails if the server is unreachable or the container does not exist.
    pub async fn check_endpoint(self, id: &ContainerId) -> Result<(), StartError> {
        let slot = self.engine.slot(id).ok_or_else(|| StartError::Missing { id: id.clone() })?;
        match plan(&slot.record()).and_then(|plan| plan.remote) {
            Some(remote) if remote.must_respond => {
                delivery::reach(&remote).await.map_err(|source| StartError::Logging { source })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The attributes of each log line of a container: the labels and variables that its options select, and its tag.
    #[must_use]
    pub fn details(self, id: &ContainerId) -> BTreeMap<String, String> {
        let Some(slot) = self.engine.slot(id) else { return BTreeMap::new() };
        let record = slot.record();
        let Some(plan) = plan(&record) else { return BTreeMap::new() };
        let subject = subject(&record);
        let mut details = plan.attributes.of(&subject, str::to_owned);
        details.extend(plan.tag.map(|tag| ("tag".to_owned(), tag.of(&subject))));
        details
    }

    /// Log forwarding problems of all containers.
    pub(super) fn warnings(self) -> Vec<String> {
        let slots: Vec<Arc<Slot>> = self.engine.inner.containers.lock().values().cloned().collect();
        let all = slots.iter().flat_map(|slot| {
            let record = slot.record();
            let name = record.config.name.clone().unwrap_or_else(|| record.id.to_string());
            slot.log_troubles().into_iter().map(move |problem| format!("container {name}: {problem}"))
        });
        all.collect()
    }
}

impl Slot {
    /// This container's log forwarding problems.
    pub(super) fn log_troubles(&self) -> Vec<String> {
        self.delivery.get().map(delivery::Status::problems).unwrap_or_default()
    }
}
