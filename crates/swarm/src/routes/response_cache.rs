//! A response cache. Most clients repeat the same request every few seconds, and little changes in between.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::http::{Uri, header};
use axum::response::{IntoResponse as _, Response};
use parking_lot::Mutex;
use serde::Serialize;
use stack_model::ServiceKey;
use stack_planner::{Service, State};

use crate::documents::listing::Listing;
use stack_docker_api::ApiError;

/// Maximum number of cached responses.
const MAX_RESPONSES: usize = 8;
/// Maximum total size.
const MAX_BYTES: usize = 32 << 20;

/// Listings by request URI, most recently used last.
#[derive(Clone, Default)]
pub struct ResponseCache(Arc<Mutex<VecDeque<Kept>>>);

type Kept = (Uri, Arc<Listing>);

impl ResponseCache {
    /// Responds with the documents of all services. For a given URI, `documents` must depend only on the state.
    pub fn respond<'a, T: Serialize>(
        &self,
        state: &'a Arc<State>,
        address: Uri,
        documents: impl Fn(&'a ServiceKey, &'a Service) -> Vec<T>,
    ) -> Result<Response, ApiError> {
        let kept = || self.0.lock();
        let previous = kept().iter().find(|(of, _)| *of == address).map(|(_, listing)| Arc::clone(listing));
        let listing = match previous {
            Some(previous) if previous.is_of(state) => previous,
            previous => {
                Arc::new(Listing::new(state, previous.as_deref(), documents).map_err(|_| ApiError::Interrupted)?)
            }
        };
        let (body, mut kept) = (listing.body.clone(), kept());
        kept.retain(|(of, _)| *of != address);
        kept.push_back((address, listing));
        while kept.len() > MAX_RESPONSES
            || kept.iter().map(|(_, listing)| listing.body.len()).sum::<usize>() > MAX_BYTES
        {
            kept.pop_front();
        }
        Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
    }
}
