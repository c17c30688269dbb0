//! The anonymous volumes that a deploy has added or dropped. An image's `VOLUME` is known only to the hosts, so the client compares the
//! tasks before and after.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use stack_api::Client;
use stack_api::bodies::StatusQuery;
use stack_api::routes;
use stack_api::views::{ServiceView, StackDetail, StackStatus, TaskView, VolumeView};
use stack_model::ServiceKey;
use stack_model::inventory::AnonymousMount;
use stack_model::spec::{Mount, MountSource};

use crate::lookup;
use crate::output;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Pure. The target of the storage within which an image has a `VOLUME`. `anonymous` has the paths of the earlier anonymous volumes.
fn hidden_by_image<'a>(mounts: &'a [Mount], anonymous: impl Iterator<Item = &'a str>, path: &str) -> Option<&'a str> {
    let path = Path::new(path);
    let has_data =
        |mount: &&Mount| matches!(mount.source, MountSource::Bind { .. } | MountSource::Volume { name: Some(_), .. });
    let mut targets = mounts.iter().filter(has_data).map(|mount| mount.target.as_str()).chain(anonymous);
    let is_in_stack_file = mounts.iter().any(|mount| Path::new(&mount.target) == path);
    targets.find(|outer| !is_in_stack_file && path.starts_with(outer) && path != Path::new(outer))
}

/// The tasks of a stack at one moment. They only serve for notes, so an error leaves none.
#[derive(Default)]
pub(super) struct AnonymousVolumes {
    services: Vec<ServiceView>,
    tasks: Vec<TaskView>,
}

impl AnonymousVolumes {
    pub(super) async fn of(client: &Client, stack: &str) -> Self {
        let query = StatusQuery { after: 0, wait_milliseconds: 0 };
        let status = client.call(routes::STACK_STATUS, &[stack], Some(&query), None::<&()>, TIMEOUT).await;
        status.map(|StackStatus { services, tasks, .. }| Self { services, tasks }).unwrap_or_default()
    }

    pub(super) fn tasks(&self) -> &[TaskView] {
        &self.tasks
    }

    fn paths(&self) -> BTreeSet<(&ServiceKey, &String)> {
        self.tasks.iter().flat_map(|task| task.anonymous_volumes.iter().map(|path| (&task.service, path))).collect()
    }

    /// Whether a task that `before` did not have runs without the mount.
    fn has_dropped(&self, before: &Self, mount: &AnonymousMount) -> bool {
        let is_new = |task: &&TaskView| task.current && task.ready && before.tasks.iter().all(|old| old.id != task.id);
        let mut tasks = self.tasks.iter().filter(|task| task.service == mount.service && task.slot == mount.slot);
        tasks.find(is_new).is_some_and(|task| !task.anonymous_volumes.contains(&mount.path))
    }

    pub(super) async fn report_changes(self, client: &Client, stack: &str) {
        let after = Self::of(client, stack).await;
        let known = self.paths();
        let paths = after.paths();
        let detail: Option<StackDetail> =
            if paths.is_subset(&known) { None } else { client.invoke(routes::STACK, &[stack], TIMEOUT).await.ok() };
        for (service, path) in paths.difference(&known) {
            let view = after.services.iter().find(|view| view.key == **service);
            if let Some(owner) = view.and_then(|view| view.pre_start_of.as_ref()) {
                output::data_warning(&format!(
                    "{service} has its own anonymous volume at {}, so {owner} does not see what the step writes there. To \
                     share it, mount a named volume",
                    path.escape_debug()
                ));
                continue;
            }
            let spec = detail.as_ref().and_then(|detail| detail.spec.services.get(&service.service));
            let anonymous = known.iter().filter(|(other, _)| other == service).map(|(_, path)| path.as_str());
            if let Some(outer) = spec.and_then(|spec| hidden_by_image(&spec.container.mounts, anonymous, path)) {
                output::data_warning(&format!(
                    "the image of {service} has a `VOLUME` at {}, which hides that part of the mount at {outer}. New files \
                     there go to an anonymous volume, which is not backed up. Mount your storage at exactly that path; \
                     `subpath` selects a directory of a volume",
                    path.escape_debug()
                ));
                continue;
            }
            output::note(&format!(
                "{service} has an anonymous volume at {}, which is not backed up. It follows its task, unless the \
                 host is lost; mount a named volume there for important data",
                path.escape_debug()
            ));
        }
        if known.is_empty() {
            return;
        }
        let volumes: Vec<VolumeView> =
            lookup::for_warnings(client.invoke(routes::VOLUMES, &[], TIMEOUT).await).unwrap_or_default();
        // The controller has warned about those that another mount covers, and lists no service for them.
        for volume in volumes.iter().filter(|volume| !volume.services.is_empty() && !volume.only_on.is_empty()) {
            if let Some(mount) = volume.anonymous.as_ref().filter(|mount| after.has_dropped(&self, mount)) {
                let (service, name, path) = (&mount.service, &volume.name, mount.path.escape_debug());
                output::data_warning(&format!(
                    "{service} no longer mounts its anonymous volume at {path}. The data stays in volume {name}. To use it \
                     again, add `{path}` to the `volumes` of the service"
                ));
            }
        }
    }
}
