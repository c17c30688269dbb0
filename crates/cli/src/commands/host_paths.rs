//! The warning of `stack scale` about host paths, which no listing of volumes has.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::views::StackDetail;
use stack_api::{Client, routes};
use stack_model::ServiceKey;
use stack_model::inventory::is_data_path;
use stack_model::spec::MountSource;

use super::anonymous_volumes::AnonymousVolumes;
use crate::output;

/// The change has succeeded, so an error here only leaves the warning out.
pub(super) async fn warn_if_spread(client: &Client, stack: &str, scaled: &BTreeSet<ServiceKey>, timeout: Duration) {
    let detail: Option<StackDetail> = client.invoke(routes::STACK, &[stack], timeout).await.ok();
    for key in scaled.iter().filter(|key| key.stack.as_str() == stack) {
        let service = detail.iter().filter_map(|detail| detail.spec.services.get(&key.service));
        let written = service.flat_map(|service| &service.container.mounts).filter(|mount| !mount.read_only);
        let paths = written.filter_map(|mount| match &mount.source {
            MountSource::Bind { path, .. } if is_data_path(path) => Some(path.as_str()),
            _ => None,
        });
        let paths = paths.collect::<Vec<_>>().join(", ");
        if paths.is_empty() {
            continue;
        }
        let status = AnonymousVolumes::of(client, stack).await;
        let nodes: BTreeSet<_> =
            status.tasks().iter().filter(|task| task.service == *key && task.ready).map(|task| &task.node).collect();
        if nodes.len() > 1 {
            output::data_warning(&format!(
                "the replicas of {key} run on {} hosts, and do not share {paths} unless that is on a network file system",
                nodes.len()
            ));
        }
    }
}
