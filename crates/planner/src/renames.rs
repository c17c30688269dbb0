//! Pure. A renamed service keeps serving until its successor can, as it would in an update.

use stack_model::{Reference, ServiceKey, ServiceSpec, Task};

use crate::state::{Service, State};

/// The services that take the place of a removed one: those that get its ports or routes, or else the new ones with its image or alias.
pub(crate) fn successors<'a>(
    state: &'a State,
    key: &'a ServiceKey,
    old: &Service,
) -> Vec<(&'a ServiceKey, &'a Service)> {
    let Some(stack) = state.stacks.get(&key.stack).filter(|stack| old.removing && !stack.removing && is_server(old))
    else {
        return Vec::new();
    };
    let mut specs = stack.versions.iter().rev().filter_map(|version| version.spec.as_deref());
    let before = specs.find(|spec| spec.services.contains_key(&key.service));
    let Some(before) = before.filter(|spec| !spec.runs_once(&key.service)) else { return Vec::new() };
    let is_merged = |other: &ServiceKey, new: &Service| {
        state.ingress.stands_in(key, other)
            && before.services.get(&other.service).is_none_or(|was| was.container != new.spec.container)
    };
    let succeeds = |(other, new): &(&ServiceKey, &Service)| {
        let is_successor = match before.services.get(&other.service) {
            None => is_alike(&old.spec, &new.spec) || shares_name(old, new),
            Some(was) => takes_traffic(&old.spec, &new.spec) && !takes_traffic(&old.spec, was),
        };
        (is_successor || is_merged(other, new)) && !new.removing && !stack.spec.runs_once(&other.service)
    };
    let (with_traffic, others): (Vec<_>, Vec<_>) = state
        .services_of(&key.stack)
        .filter(succeeds)
        .partition(|(other, new)| takes_traffic(&old.spec, &new.spec) || is_merged(other, new));
    let found = if with_traffic.is_empty() { others } else { with_traffic };
    found.into_iter().filter(|(_, new)| is_server(new)).collect()
}

/// The services for which a task of a removed one still runs.
pub fn stood_in_for<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a ServiceKey> {
    let old = state.services.get(&task.service).filter(|_| task.is_active());
    old.into_iter().flat_map(|old| successors(state, &task.service, old)).map(|(key, _)| key)
}

pub(crate) struct Likeness {
    /// In the image, the command, the environment and the mounts.
    pub(crate) differences: usize,
    /// The number of versions that had neither service. Docker's client removes the old one first.
    pub(crate) age: usize,
    pub(crate) has_same_mounts: bool,
}

/// `None` unless a deployed service may be a removed one under a new name.
pub(crate) fn likeness(state: &State, old: &ServiceKey, new: &ServiceKey) -> Option<Likeness> {
    let stack = state.stacks.get(&new.stack).filter(|_| old.stack == new.stack)?;
    let specs = stack.versions.iter().rev().filter_map(|version| version.spec.as_deref());
    let (mut age, now) = (0, stack.spec.services.get(&new.service)?);
    for spec in std::iter::once(&*stack.spec).chain(specs) {
        let has_new = spec.services.contains_key(&new.service);
        if let Some(was) = spec.services.get(&old.service) {
            let (one, other) = (&was.container, &now.container);
            // The image of a build is named after its service.
            let is_alike = is_alike(was, now) || (one.image.digest.is_some() && one.image.digest == other.image.digest);
            let has_same_mounts = one.mounts == other.mounts;
            let same = [is_alike, one.command == other.command, one.environment == other.environment, has_same_mounts];
            let differences = same.iter().filter(|same| !**same).count();
            let is_same = !has_new && (is_alike || has_same_mounts) && (age == 0 || differences == 0);
            return is_same.then_some(Likeness { differences, age, has_same_mounts });
        }
        age += usize::from(!has_new);
    }
    None
}

fn is_server(service: &Service) -> bool {
    !service.stopped && !service.is_sidecar() && !service.spec.mode.is_job()
}

/// Whether two services have a published port, a route or the name of their image in common.
#[must_use]
pub fn is_alike(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let image = |spec: &ServiceSpec| spec.container.image.reference.parse().ok().map(|image: Reference| image.name());
    takes_traffic(old, new) || image(old) == image(new)
}

/// Whether two services answer to the same DNS name on a network.
pub(crate) fn shares_name(old: &Service, new: &Service) -> bool {
    old.task_spec.networks.iter().any(|(network, own)| {
        let mut taken = new.task_spec.networks.get(network).into_iter().flat_map(|theirs| &theirs.aliases);
        taken.any(|alias| own.aliases.contains(alias))
    })
}

pub(crate) fn takes_traffic(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.ports
        .iter()
        .any(|port| port.published.is_some() && new.ports.iter().any(|other| other.published == port.published))
        || old.ingress.iter().any(|route| new.ingress.iter().any(|other| other.has_same_address(route)))
}
