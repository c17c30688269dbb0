//! Renews the certificate of a node at a random time between 50 and 80 % of its lifetime, to spread the load.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use stack_api::bodies::{CertificateRequest, CertificateResponse};
use stack_api::{Client, ClientError, Endpoint, routes};
use stack_faults::Backoff;
use stack_planner::State;
use stack_planner::access::ca;
use tokio_util::sync::CancellationToken;

use super::authority::{self, CertificateAuthority, IssueError, Subject};
use super::credentials::{Credentials, CredentialsError};

/// The timeout for a call to a controller.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum backoff between attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Why a renewal attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    #[error("cannot generate a key and its certificate")]
    Key(#[from] IssueError),
    #[error("no controller renewed the certificate")]
    Client(#[from] ClientError),
    /// The new certificate is invalid or cannot be saved.
    #[error("the renewed certificate cannot be used")]
    Credentials(#[from] CredentialsError),
}

/// When to renew a certificate that is valid in `from..until` (seconds since the Unix epoch). `draw` is a random number
/// from 0 to 1.
#[must_use]
pub fn renew_at(from: i64, until: i64, draw: f64) -> i64 {
    #[allow(clippy::cast_precision_loss)] // a certificate's lifetime in seconds is far below 2^52
    let lifetime = until.saturating_sub(from).max(0) as f64;
    #[allow(clippy::cast_possible_truncation)] // at most 80 % of a difference of two i64
    let after = (lifetime * (0.5 + 0.3 * draw.clamp(0.0, 1.0))) as i64;
    from.saturating_add(after)
}

/// Requests a certificate for a new key from a controller, saves it and starts using it.
///
/// # Errors
/// On failure the current certificate stays in use.
pub async fn renew(credentials: &Credentials, state_directory: &std::path::Path) -> Result<(), RenewError> {
    let identity = credentials.identity();
    let (key, certificate_request) = authority::new_key()?;
    let controllers = identity.controllers.iter().map(|address| credentials.dial(*address)).collect();
    let client = Client::new(Endpoint::Controllers(controllers), Some(&identity.client_identity()))?;
    let request = CertificateRequest { name: None, certificate_request };
    let response: CertificateResponse =
        client.call(routes::CERTIFICATE, &[], None::<&()>, Some(&request), TIMEOUT).await?;
    credentials.change(state_directory, |identity| {
        identity.certificate = response.certificate;
        identity.key = key.to_string();
        identity.controllers = response.controllers;
    })?;
    Ok(())
}

/// Renews a certificate that the controllers reject, because it has expired or its CA was retired while this host was off. They
/// recognise the host by its key, so the key stays. The host's own controller is asked last: its state may predate the rotation.
pub async fn recover(credentials: &Credentials, state_directory: &std::path::Path) -> Result<(), RenewError> {
    let identity = credentials.identity();
    let (own, others): (Vec<_>, Vec<_>) =
        identity.controllers.iter().partition(|address| Some(**address) == identity.address);
    let request = CertificateRequest { name: None, certificate_request: authority::request_for(&identity.key)? };
    let controllers = if others.is_empty() { own } else { others };
    let controllers = controllers.into_iter().map(|address| credentials.dial(address)).collect();
    let client = Client::new(Endpoint::Controllers(controllers), Some(&identity.client_identity()))?;
    let response: CertificateResponse =
        client.call(routes::CERTIFICATE, &[], None::<&()>, Some(&request), TIMEOUT).await?;
    credentials.change(state_directory, |renewed| {
        renewed.certificate = response.certificate;
        renewed.key.clone_from(&identity.key);
        renewed.ca_certificate = response.ca_certificate;
        renewed.controllers = response.controllers;
    })?;
    Ok(())
}

/// Reissues a controller's own certificate if it has expired or its CA is retired, using the CA key in its copy of the state.
/// Otherwise no host would accept the controller, and there may be no other controller to ask. The key stays, because the state
/// may predate a rotation. Returns whether a certificate was issued.
pub fn certify_itself(
    credentials: &Credentials,
    state_directory: &std::path::Path,
    state: &State,
    lifetime: time::Duration,
) -> Result<bool, RenewError> {
    let (now, identity) = (time::OffsetDateTime::now_utc(), credentials.identity());
    let (own_ca, history) = (identity.ca_number()?, &state.access.ca);
    let is_retired = own_ca + u64::from(history.is_rotating) < history.rotations;
    let has_expired = identity.validity()?.1 <= now.unix_timestamp() && own_ca <= history.rotations;
    let Some(cluster) = state.identity.as_ref().filter(|_| is_retired || has_expired) else { return Ok(false) };
    let authority = CertificateAuthority::load(&cluster.ca_certificate, &cluster.ca_key.0, &cluster.cluster_id)?;
    let subject = Subject::Node { id: identity.node, role: identity.role };
    let certificate = authority.issue(&authority::request_for(&identity.key)?, &subject, now, lifetime)?;
    credentials.change(state_directory, |renewed| {
        renewed.certificate = certificate + &ca::chain(state);
        renewed.key.clone_from(&identity.key);
        renewed.ca_certificate = ca::trusted(state);
    })?;
    Ok(true)
}

/// Keeps renewing this host's certificate until stopped.
pub async fn keep_renewed(credentials: Arc<Credentials>, state_directory: PathBuf, stop: CancellationToken) {
    let mut pause = Duration::ZERO;
    let mut backoff = Backoff::new(Duration::from_secs(1), MAX_BACKOFF);
    // Choose the jitter once, so that repeated checks do not shift the renewal time.
    let draw: f64 = rand::rng().random();
    loop {
        let wait = match credentials.identity().validity() {
            Ok((from, until)) => {
                let due = renew_at(from, until, draw);
                let now = time::OffsetDateTime::now_utc().unix_timestamp();
                // Recheck at least hourly, in case the clock is changed.
                Duration::from_secs(u64::try_from(due - now).unwrap_or(0).min(3600)).max(pause)
            }
            Err(error) => {
                tracing::error!(
                    error = stack_api::error::full_text(&error),
                    "the node's certificate cannot be read, so it is not renewed"
                );
                return;
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
        pause = match is_due(&credentials, draw) {
            false => Duration::ZERO,
            true => match renew(&credentials, &state_directory).await {
                Ok(()) => {
                    tracing::info!("the node's certificate was renewed");
                    backoff.reset();
                    Duration::ZERO
                }
                Err(error) => {
                    tracing::warn!(
                        error = stack_api::error::full_text(&error),
                        "could not renew the node's certificate: retrying"
                    );
                    backoff.next_delay()
                }
            },
        };
    }
}

fn is_due(credentials: &Credentials, draw: f64) -> bool {
    let now = time::OffsetDateTime::now_utc().unix_timestamp();
    credentials.identity().validity().is_ok_and(|(from, until)| now >= renew_at(from, until, draw))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn renewal_is_between_50_and_80_percent(from in 0i64..4_000_000_000, lifetime in 0i64..1_000_000_000, draw in 0.0f64..1.0) {
            let at = renew_at(from, from + lifetime, draw);
            prop_assert!(at >= from + lifetime / 2 && at <= from + lifetime * 8 / 10 + 1);
        }
    }
}
