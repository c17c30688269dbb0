//! Pure. After a restore, paths that were protected after the backup stay closed until their stack is deployed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::StackName;
use stack_model::ingress::{IngressRoute, RestoredRoutes, serving_route};
use stack_model::release::ReleaseKind;

use super::Ingress;
use super::protection::is_protected;
use crate::command::Command;
use crate::renames::successors;
use crate::state::State;
use crate::volumes::groups::Member;
use crate::volumes::reconciliation::is_same_spec;

impl State {
    /// The stacks of which a restore has left nothing but closed addresses.
    pub fn lost_stacks(&self) -> impl Iterator<Item = &StackName> {
        let all = self.ingress.restored.iter().flat_map(|restored| &restored.closed);
        all.filter(|(stack, closed)| !closed.is_empty() && !self.stacks.contains_key(*stack)).map(|(stack, _)| stack)
    }
}

impl Ingress {
    pub(crate) fn restore(&mut self, revision: u64, can_close: bool) {
        let stacks = self.services.keys().map(|key| &key.stack);
        let closed: BTreeMap<_, _> =
            stacks.map(|stack| (stack.clone(), self.closed(stack).cloned().collect())).collect();
        self.restored = can_close.then(|| {
            Arc::new(RestoredRoutes { backup: self.generation, since: revision, closed, ..RestoredRoutes::default() })
        });
        self.generation = revision;
    }

    /// The closed addresses of a stack, as `HOST/PATH`.
    pub fn closed<'a>(&'a self, stack: &StackName) -> impl Iterator<Item = &'a String> + use<'a> {
        self.restored.as_ref().and_then(|restored| restored.closed.get(stack)).into_iter().flatten()
    }

    pub(super) fn is_closed(&self, stack: &StackName, route: &IngressRoute) -> bool {
        self.restored.as_ref().is_some_and(|restored| !restored.is_compared && restored.closed.contains_key(stack))
            || self.closed(stack).any(|address| address.strip_prefix(&route.host) == Some(&route.path))
    }

    /// Adds what hosts have found.
    pub(super) fn close(&mut self, found: &RestoredRoutes) {
        let Some(restored) = self.restored.as_mut().map(Arc::make_mut) else { return };
        restored.merge(found);
        let distrusted = std::mem::take(&mut restored.distrusted);
        Arc::make_mut(&mut self.settings).trusted_proxies.retain(|network| !distrusted.contains(network));
    }
}

/// Runs after each entry, before the routes follow it. Opens the addresses of the stacks that were deployed or removed, which
/// `confirmed` is one more of. A new address of a stack with closed ones is closed too while it leads to old tasks.
pub(crate) fn reopen(state: &mut State, confirmed: Option<StackName>) {
    let Some(present) = &state.ingress.restored else { return };
    let has_work = |(stack, closed): (_, &BTreeSet<_>)| !closed.is_empty() || present.confirmed.contains(stack);
    if confirmed.is_none() && !present.closed.iter().any(has_work) {
        return;
    }
    let mut found = RestoredRoutes::clone(present);
    found.confirmed.extend(confirmed);
    for (stack, closed) in found.closed.iter_mut().filter(|(_, closed)| !closed.is_empty()) {
        let known = || state.ingress.of_stack(stack).flat_map(|(_, routed)| &routed.routes);
        let routes = state.services_of(stack).flat_map(|(_, service)| &service.spec.ingress);
        let new = routes.filter(|route| !known().any(|old| old.has_same_address(route) && old.port.is_some()));
        let addresses = new.map(|route| format!("{}{}", route.host, route.path));
        closed.extend(addresses.filter(|address| would_expose(state, stack, address) == Some(true)));
    }
    for stack in &found.confirmed {
        let mut kept = found.closed.remove(stack).unwrap_or_default();
        // A later release may lead a route to those tasks.
        let stays = || state.stacks.get(stack).is_some_and(|stack| !stack.removing);
        let has_old_tasks = || stays() && state.services_of(stack).any(|member| runs_other_version(state, member));
        kept.retain(|address| found.is_compared && would_expose(state, stack, address).unwrap_or_else(has_old_tasks));
        found.closed.extend((!kept.is_empty()).then(|| (stack.clone(), kept)));
    }
    if found != **present || found.closed.is_empty() {
        state.ingress.restored = (!found.closed.is_empty()).then(|| Arc::new(found));
    }
}

/// Whether an address has no access rule, and leads to tasks of another version. Those may rely on a rule that the backup lacks.
/// `None` if it has no route, or while the former name of its service has such tasks.
fn would_expose(state: &State, stack: &StackName, address: &str) -> Option<bool> {
    let (host, path) = address.split_at(address.find('/').unwrap_or(0));
    let services = || state.services_of(stack).filter(|(_, service)| !service.removing);
    let routes: Vec<_> = services().flat_map(|(_, service)| &service.spec.ingress).collect();
    let route = serving_route(routes.into_iter(), host, path)?;
    let owner = services().find(|(_, service)| service.spec.ingress.contains(route))?;
    let is_open = route.port.is_some() && !is_protected(route);
    let stands_in = |old: Member<'_>| {
        runs_other_version(state, old) && successors(state, old.0, old.1).iter().any(|new| new.0 == owner.0)
    };
    let is_exposed = is_open && runs_other_version(state, owner);
    let has_survived = state.tasks_of(owner.0).any(|task| task.is_active() && task.is_adopted());
    (!is_open || is_exposed || has_survived || !state.services_of(stack).any(stands_in)).then_some(is_exposed)
}

fn runs_other_version(state: &State, (key, service): Member<'_>) -> bool {
    state
        .tasks_of(key)
        .any(|task| task.is_active() && (service.removing || !is_same_spec(&task.spec, &service.task_spec)))
}

/// The stack for which a command states all routes.
pub(crate) fn confirmed_by(command: &Command) -> Option<StackName> {
    match command {
        Command::Release { spec, services: None, options, .. } if options.kind == ReleaseKind::Deploy => {
            Some(spec.name.clone())
        }
        Command::PutStack { spec, .. } => Some(spec.name.clone()),
        Command::RemoveStack { stack } => Some(stack.clone()),
        _ => None,
    }
}
