//! Keeps this host's access document and certificate current, which also takes it through a rotation of the CA.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stack_agent::session::Session;
use stack_api::ErrorCode;
use stack_identity::{Credentials, renewal};
use stack_model::access::AccessDocument;

use crate::daemon::chain;

/// Short, because a revocation must reach the host soon after a new leader is elected.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// For a leader of an earlier release, and for failed renewals.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Never returns.
pub async fn follow(session: Arc<Session>, credentials: Arc<Credentials>, state_directory: PathBuf) {
    let mut renewals = credentials.renewals();
    let mut known: Option<Arc<AccessDocument>> = None;
    let mut last_problem = String::new();
    loop {
        let step = async {
            match session.access(known.as_deref()).await {
                Ok(None) => Ok(None),
                Ok(Some(document)) => {
                    let (document, storing, directory) =
                        (Arc::new(document), Arc::clone(&credentials), state_directory.clone());
                    let stored = Arc::clone(&document);
                    if let Ok(Err(error)) =
                        stack_spawn::spawn_blocking(move || storing.accept(&directory, stored)).await
                    {
                        tracing::warn!(error = chain(&error), "could not store the users and CAs of the cluster");
                    }
                    Ok(Some(document))
                }
                Err(error) => Err(error),
            }
        };
        let outcome = tokio::select! {
            outcome = step => outcome,
            // The leader records the key of each poll. It is all that identifies this host after a rotation that it misses.
            _ = renewals.changed() => {
                session.reconnect();
                continue;
            }
        };
        let renewed = match outcome {
            Ok(document) => {
                known = document.or(known);
                if !credentials.is_outdated() {
                    continue;
                }
                renewal::renew(&credentials, &state_directory).await
            }
            Err(error) => match error.refused().map(|body| body.code) {
                Some(ErrorCode::Unauthenticated) => renewal::recover(&credentials, &state_directory).await,
                code => {
                    tracing::debug!(%error, "cannot watch the access document");
                    tokio::time::sleep(if code == Some(ErrorCode::NotFound) { LONG_RETRY_DELAY } else { RETRY_DELAY })
                        .await;
                    continue;
                }
            },
        };
        // The next poll returns at once, and shows whether the certificate is current now.
        known = None;
        match renewed.map_err(|error| chain(&error)) {
            Ok(()) => {
                tracing::info!("the node has a new certificate of the cluster's current CA");
                session.reconnect();
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(problem) => {
                if problem != last_problem {
                    tracing::warn!(error = problem, "could not renew the node's certificate: retrying");
                }
                last_problem = problem;
                tokio::time::sleep(LONG_RETRY_DELAY).await;
            }
        }
    }
}
