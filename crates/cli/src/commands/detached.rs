//! The volumes that only a release which was undone has mounted.

use stack_api::views::VolumeView;
use stack_api::{Client, routes};
use stack_model::StackSpec;

use crate::lookup;
use crate::output;
use crate::request::QUICK;

/// The names of the volumes of a release. That of a volume for each replica may lack the number.
pub(super) struct ReleaseVolumes(Vec<String>);

async fn volumes(client: &Client) -> Vec<VolumeView> {
    lookup::for_warnings(client.invoke(routes::VOLUMES, &[], QUICK).await).unwrap_or_default()
}

fn is_mounted(volume: &VolumeView, stack: &str) -> bool {
    volume.services.iter().any(|key| key.stack.as_str() == stack)
}

impl ReleaseVolumes {
    pub(super) fn declared(spec: &StackSpec) -> Self {
        Self(spec.volumes.iter().map(|(key, volume)| spec.name.full_name(volume.name.as_ref(), key)).collect())
    }

    fn contains(&self, name: &str) -> bool {
        let of_replica = name.rsplit_once('.').filter(|(_, number)| number.parse::<u32>().is_ok());
        self.0.iter().any(|own| own == name || of_replica.is_some_and(|(prefix, _)| prefix == own))
    }

    pub(super) async fn warn_if_detached(&self, client: &Client, stack: &str) {
        let after = if self.0.is_empty() { Vec::new() } else { volumes(client).await };
        let detached = after.iter().filter(|volume| !is_mounted(volume, stack) && !volume.only_on.is_empty());
        for name in detached.map(|volume| &volume.name).filter(|name| self.contains(name)) {
            output::data_warning(&format!(
                "{stack} no longer mounts volume {name}. What the release wrote stays there"
            ));
        }
    }
}
