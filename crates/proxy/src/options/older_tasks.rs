//! During a release, the tasks of one upstream may expect their requests in different protocols, or with different paths.

use std::collections::HashMap;
use std::sync::Arc;

use stack_proxy::protocol;

use crate::table::Route;
use crate::upstream::{Backend, Upstreams, task_cookie};

/// The routes of earlier versions, by the cookies of their tasks.
#[derive(Default)]
pub struct OlderTasks(HashMap<String, Arc<Route>>);

impl OlderTasks {
    pub fn new(config: &[protocol::OlderTasks], upstreams: &mut Upstreams) -> Self {
        let mut routes = HashMap::new();
        for protocol::OlderTasks { tasks, route } in config {
            let route = Route::new(("", "/".to_owned()), route.clone(), None, upstreams);
            routes.extend(tasks.iter().map(|task| (task_cookie(task), Arc::clone(&route))));
        }
        Self(routes)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn route_of(&self, backend: &Backend) -> Option<&Route> {
        self.0.get(&backend.cookie).map(|route| &**route)
    }
}
