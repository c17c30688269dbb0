//! The wait of a release for its synchronous volumes. A new one, or one whose group has changed, does not fail over until the hosts
//! have compared its copy.

use std::time::{Duration, Instant};

use stack_api::standby::StandbyView;
use stack_api::views::{StackDetail, VolumeView};
use stack_api::{Client, routes};

use crate::commands::volume_data::POLL_INTERVAL;
use crate::request::QUICK;
use crate::{lookup, output};

/// The first copy of a large volume takes longer, and continues in the background.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// Pure. A copy with another problem would not catch up, and `stack status` reports it.
const fn is_on_its_way(standby: &StandbyView) -> bool {
    standby.catching_up || (matches!(standby.in_sync, Some(false)) && standby.problem.is_none())
}

pub(super) async fn wait_until_in_sync(client: &Client, stack: &str, timeout: Duration) {
    let detail: Option<StackDetail> = client.invoke(routes::STACK, &[stack], QUICK).await.ok();
    if detail.is_none_or(|detail| detail.spec.volumes.values().all(|one| one.standby.is_none() && !one.external)) {
        return;
    }
    let deadline = Instant::now() + timeout.min(MAX_WAIT);
    loop {
        let volumes: Vec<VolumeView> =
            lookup::for_warnings(client.invoke(routes::VOLUMES, &[], QUICK).await).unwrap_or_default();
        let own = volumes.iter().filter(|volume| volume.services.iter().any(|key| key.stack.as_str() == stack));
        let awaited = own.filter(|volume| volume.standby.as_ref().is_some_and(is_on_its_way));
        let names = awaited.map(|volume| volume.name.as_str()).collect::<Vec<_>>().join(", ");
        if names.is_empty() {
            return;
        }
        if Instant::now() >= deadline {
            return output::warning(&format!("unprotected until `stack volume ls` shows a copy in sync: {names}"));
        }
        output::status(&format!("{names}: waiting for the synchronous copy"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
