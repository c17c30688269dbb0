//! Jobs whose work a volume may have lost. They count as completed, so no deploy repeats them.

use std::collections::BTreeSet;

use stack_api::views::{StackDetail, VolumeView};
use stack_api::{Client, routes};
use stack_model::{ServiceKey, ServiceName};

use crate::output;
use crate::request::QUICK;

/// The one-off jobs that mount a volume, or depend on a service that does.
pub(super) struct VolumeJobs(Vec<String>);

impl VolumeJobs {
    /// They only serve for a warning, so an error leaves none.
    pub(super) async fn of(client: &Client, name: &str) -> Self {
        let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await.unwrap_or_default();
        let users: Vec<ServiceKey> =
            volumes.into_iter().filter(|volume| volume.name == name).flat_map(|volume| volume.services).collect();
        let mut jobs = Vec::new();
        for stack in users.iter().map(|key| &key.stack).collect::<BTreeSet<_>>() {
            let Ok(StackDetail { spec, .. }) = client.invoke(routes::STACK, &[stack.as_str()], QUICK).await else {
                continue;
            };
            let is_user = |name: &ServiceName| users.iter().any(|key| (&key.stack, &key.service) == (stack, name));
            let related = spec
                .services
                .iter()
                .filter(|(name, job)| spec.runs_once(name) && (is_user(name) || job.depends_on.keys().any(is_user)));
            jobs.extend(related.map(|(name, _)| format!("{stack}/{name}")));
        }
        Self(jobs)
    }

    pub(super) fn warn(&self) {
        if !self.0.is_empty() {
            output::data_warning(&format!(
                "completed jobs do not run again. If the volume now lacks their work, such as a migration: `stack restart {}`",
                self.0.join(" ")
            ));
        }
    }
}
