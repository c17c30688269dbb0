//! Pure. A task that a release replaces gets its requests as the routes of its own version had them: on their ports, in their
//! protocols, and with their paths and headers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::ingress::IngressRoute;
use stack_model::{ContentId, ServiceKey, Task, TaskId};

use super::handover::is_updated;
use super::redirects::{final_route, keep_local_redirects};
use super::{Ingress, RoutedService};
use crate::rollout::is_current;
use crate::state::{Service, State};

/// The routes that a service had before a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierRoutes {
    /// With the redirects of the whole stack.
    pub routes: Vec<IngressRoute>,
    /// The contents of their `backend_ca` and `basic_auth`.
    pub roots: BTreeMap<String, ContentId>,
    /// The outdated versions that had them, and that have tasks or may get some.
    pub versions: BTreeSet<u64>,
    pub tasks: BTreeSet<TaskId>,
    /// They are those of the stable version, and the new version cannot serve yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_in_force: bool,
}

fn roots(routed: &RoutedService) -> BTreeMap<String, ContentId> {
    let names = routed.routes.iter().flat_map(|route| route.options.backend_ca.iter().chain(&route.basic_auth));
    names.filter_map(|name| Some((name.clone(), routed.secrets.get(name)?.clone()))).collect()
}

/// The oldest come first. `before` is the ingress before the entry.
pub(super) fn all(
    before: &Ingress,
    state: &State,
    (key, service): (&ServiceKey, &Service),
    new: &RoutedService,
) -> Vec<EarlierRoutes> {
    let old = before.services.get(key);
    let mut all = old.map(|old| old.earlier.clone()).unwrap_or_default();
    let has_changed = old.is_none_or(|old| old.routes != new.routes || roots(old) != roots(new));
    if all.is_empty() && !has_changed {
        return all;
    }
    let outdated: Vec<&Task> =
        state.tasks_of(key).filter(|task| task.holds_its_node() && !is_current(service, task)).collect();
    let stable = service.rollout.stable().filter(|stable| stable.task_spec != service.task_spec);
    let mut versions: BTreeSet<u64> =
        outdated.iter().map(|task| task.spec_version).chain(stable.map(|stable| stable.version)).collect();
    if has_changed {
        // It may still serve routes that it has given to another service.
        let handovers = before.of_stack(&key.stack).flat_map(|(_, other)| &other.handovers);
        let given = handovers.filter_map(|one| Some((one.predecessor.as_ref()?, one.since)));
        let given: Vec<_> = given.filter(|(predecessor, _)| predecessor.service == *key).collect();
        all.extend(given.iter().flat_map(|(predecessor, _)| predecessor.earlier.clone()));
        let own = old.into_iter().flat_map(|old| old.routes.iter().map(|route| old.for_tasks(route)));
        let others = before.of_stack(&key.stack).filter(|(other, _)| *other != key && old.is_some());
        let redirects = others.flat_map(|(_, other)| &other.routes).filter(|route| route.port.is_none());
        let (common, roots) = (Vec::from_iter(redirects.cloned().chain(own)), old.map(roots).unwrap_or_default());
        let mut added: Vec<EarlierRoutes> = Vec::new();
        for &version in &versions {
            let had = given.iter().filter(|(predecessor, since)| predecessor.had_route(version, *since));
            let routes = common.iter().chain(had.map(|(predecessor, _)| &predecessor.route)).cloned().collect();
            match added.iter_mut().find(|earlier| earlier.routes == routes) {
                Some(earlier) => _ = earlier.versions.insert(version),
                None => added.push(EarlierRoutes {
                    routes,
                    roots: roots.clone(),
                    versions: BTreeSet::from([version]),
                    tasks: BTreeSet::new(),
                    are_in_force: false,
                }),
            }
        }
        all.extend(added);
    }
    let serving = stable.filter(|_| !is_updated(state, key, service));
    for earlier in &mut all {
        earlier.versions.retain(|version| versions.remove(version));
        earlier.find_tasks(&outdated);
        earlier.are_in_force = serving.is_some_and(|stable| earlier.versions.contains(&stable.version));
    }
    all.retain(|earlier| !earlier.versions.is_empty() && !earlier.routes.is_empty());
    all
}

impl EarlierRoutes {
    pub(super) fn find_tasks(&mut self, tasks: &[&Task]) {
        self.tasks =
            tasks.iter().filter(|task| self.versions.contains(&task.spec_version)).map(|task| task.id).collect();
    }
}

/// A route with the local redirects of the version that serves it.
#[must_use]
pub fn with_redirects_in_force(earlier: &[EarlierRoutes], mut route: IngressRoute) -> IngressRoute {
    let routes = earlier.iter().filter(|earlier| earlier.are_in_force).flat_map(|earlier| &earlier.routes);
    if let Some(old) = final_route(routes, &route.host, &route.path).filter(|_| route.port.is_some()) {
        keep_local_redirects(&mut route, old);
    }
    route
}
