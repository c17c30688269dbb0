//! Reads that accompany a change. A read that has failed must not pass for one that found nothing.

use std::sync::Once;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use stack_api::routes::Route;
use stack_api::{Client, ClientError, ErrorCode};

use crate::output;
use crate::request::QUICK;

pub const RETRY_INTERVAL: Duration = Duration::from_millis(250);

fn is_not_found(error: &ClientError) -> bool {
    error.refused().is_some_and(|body| body.code == ErrorCode::NotFound)
}

/// A list that the result of a command depends on, retried across a leader change. It is empty if the controller
/// predates the route.
pub async fn list<T: DeserializeOwned>(client: &Client, route: Route) -> Result<Vec<T>, ClientError> {
    let until = Instant::now() + QUICK;
    loop {
        match client.invoke(route, &[], QUICK).await {
            Err(error) if is_not_found(&error) => return Ok(Vec::new()),
            Err(error) if error.is_transient() && Instant::now() < until => tokio::time::sleep(RETRY_INTERVAL).await,
            response => return response,
        }
    }
}

/// The response to a read that only finds warnings about a completed change. An error does not undo that change, so
/// it is a warning too.
pub fn for_warnings<T>(response: Result<T, ClientError>) -> Option<T> {
    static WARNED: Once = Once::new();
    if let Some(error) = response.as_ref().err().filter(|error| !is_not_found(error)) {
        WARNED.call_once(|| {
            output::warning(&format!("could not check the effects of this change: {error}"));
            output::hint("`stack status` shows data that was left behind, and hosts that are down");
        });
    }
    response.ok()
}
