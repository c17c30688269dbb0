//! Pure. After a restore, paths that were protected after the backup stay closed until their stack is deployed.

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_model::StackName;
use stack_model::ingress::{IngressRoute, RestoredRoutes, serving_route};
use stack_model::release::ReleaseKind;

use super::Ingress;
use super::protection::is_protected;
use crate::command::Command;
use crate::state::State;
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

/// Runs after each entry. Opens the addresses of the stacks that were deployed or removed, which `confirmed` is one more of.
pub(crate) fn reopen(state: &mut State, confirmed: Option<StackName>) {
    let has_work = |found: &&Arc<RestoredRoutes>| {
        confirmed.is_some() || found.confirmed.iter().any(|stack| found.closed.contains_key(stack))
    };
    let Some(mut restored) = state.ingress.restored.as_ref().filter(has_work).cloned() else { return };
    let found = Arc::make_mut(&mut restored);
    found.confirmed.extend(confirmed);
    for stack in &found.confirmed {
        let mut kept = found.closed.remove(stack).unwrap_or_default();
        kept.retain(|address| found.is_compared && would_expose(state, stack, address));
        found.closed.extend((!kept.is_empty()).then(|| (stack.clone(), kept)));
    }
    state.ingress.restored = Some(restored).filter(|restored| !restored.closed.is_empty());
}

/// Whether an address has no access rule, and leads to tasks of another version. Those may rely on a rule that the backup lacks.
fn would_expose(state: &State, stack: &StackName, address: &str) -> bool {
    let (host, path) = address.split_at(address.find('/').unwrap_or(0));
    let services = || state.services_of(stack).filter(|(_, service)| !service.removing);
    let routes: Vec<_> = services().flat_map(|(_, service)| &service.spec.ingress).collect();
    let open =
        serving_route(routes.into_iter(), host, path).filter(|route| route.port.is_some() && !is_protected(route));
    services().filter(|(_, one)| open.is_some_and(|route| one.spec.ingress.contains(route))).any(|(key, service)| {
        state.tasks_of(key).any(|task| task.is_active() && !is_same_spec(&task.spec, &service.task_spec))
    })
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
