//! Pure. After a restore, paths that were protected after the backup stay closed until their stack is deployed.

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_model::StackName;
use stack_model::ingress::{IngressRoute, RestoredRoutes};
use stack_model::release::ReleaseKind;

use super::Ingress;
use crate::command::Command;
use crate::state::State;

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

    pub(crate) fn confirm(&mut self, stack: &StackName) {
        if let Some(restored) = self.restored.as_mut().map(Arc::make_mut) {
            restored.closed.remove(stack);
            restored.confirmed.insert(stack.clone());
        }
        self.restored.take_if(|restored| restored.closed.is_empty());
    }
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
