//! Pure. A JSON listing of services or tasks. Each new listing re-serializes only the services that changed.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use stack_impact::events::touched_services;
use stack_model::ServiceKey;
use stack_planner::{Service, State};

use super::cluster::is_same;

pub struct Listing {
    state: Arc<State>,
    /// A JSON array.
    pub body: Bytes,
    /// The range in `body` of each service's comma-separated documents.
    parts: HashMap<ServiceKey, Range<usize>>,
}

impl Listing {
    /// Builds a listing, reusing unchanged parts of `former`, which must have been built with the same `documents`.
    pub fn new<'a, T: Serialize>(
        state: &'a Arc<State>,
        previous: Option<&Self>,
        documents: impl Fn(&'a ServiceKey, &'a Service) -> Vec<T>,
    ) -> serde_json::Result<Self> {
        let previous = previous.filter(|previous| is_same(&previous.state, state));
        let mut body =
            Vec::with_capacity(previous.map_or(0, |previous| previous.body.len() + previous.body.len() / 16));
        let previous: Option<(&Self, BTreeSet<ServiceKey>)> =
            previous.and_then(|previous| Some((previous, touched_services(&previous.state, state)?)));
        let mut parts = HashMap::with_capacity(state.services.len());
        body.push(b'[');
        for (key, service) in state.services.iter() {
            let start = body.len();
            let valid = previous.as_ref().filter(|(_, touched)| !touched.contains(key));
            match valid.and_then(|(previous, _)| previous.body.get(previous.parts.get(key)?.clone())) {
                Some(part) => body.extend_from_slice(part),
                None => {
                    for document in documents(key, service) {
                        body.extend((body.len() > start).then_some(b','));
                        serde_json::to_writer(&mut body, &document)?;
                    }
                }
            }
            parts.insert(key.clone(), start..body.len());
            body.extend((body.len() > start).then_some(b','));
        }
        body.pop_if(|last| *last == b',');
        body.push(b']');
        Ok(Self { state: Arc::clone(state), body: body.into(), parts })
    }

    /// Whether the listing was built from this state.
    pub fn is_of(&self, state: &State) -> bool {
        self.state.revision == state.revision && is_same(&self.state, state)
    }
}
