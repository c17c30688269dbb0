//! Backups of the whole state.

use std::time::Duration;

use futures::future::join_all;
use stack_api::recovery::{ClusterBackup, ConfirmedView};
use stack_api::{ErrorCode, routes};

use super::{Context, Failure, hosts};
use crate::recovery::document;

/// The timeout for a host to remove its pre-upgrade state backups.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn backup(context: &Context) -> Result<ClusterBackup, Failure> {
    let state = context.read().await?;
    tracing::info!(by = %context.actor, revision = state.revision, "exporting a cluster state backup");
    document(&context.store).await.map_err(|error| Failure::new(ErrorCode::Unavailable, error.to_string()))
}

/// Asks all hosts to remove their pre-upgrade backups of the state files.
pub async fn confirm_upgrade(context: &Context) -> Result<Vec<ConfirmedView>, Failure> {
    let state = context.read().await?;
    super::upgrades::confirm(context, &state).await?;
    let path = routes::HOST_CONFIRM_UPGRADE.path;
    let asked = state.nodes.values().map(|node| async {
        let response = hosts::call::<bool>(context, node, (http::Method::POST, path), CONFIRM_TIMEOUT).await;
        let (removed, problem) = match response {
            Ok(removed) => (Some(removed), None),
            Err(failure) => (None, Some(failure.0.message)),
        };
        ConfirmedView { node: node.name.clone(), removed, problem }
    });
    Ok(join_all(asked).await)
}
