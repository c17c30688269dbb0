//! A request can outlast the table that admitted it: it is held, or waits for a handshake or a login. A later table may add
//! backends to its upstream that rely on other access rules, or speak another protocol.

use std::sync::Arc;

use crate::forward::REROUTED;
use crate::headers::Origin;
use crate::responses::Rejection;
use crate::table::{Route, Table};
use crate::upstream::Backend;
use crate::{Shared, options};

pub struct Admission<'a> {
    pub shared: &'a Shared,
    /// That of the table with `route`.
    pub epoch: u64,
    pub route: &'a Route,
    pub origin: Origin,
    /// Finds the route of the request in another table.
    pub lookup: &'a (dyn Fn(&Table) -> Option<Arc<Route>> + Sync),
}

impl Admission<'_> {
    pub fn covers(&self, backend: &Backend) -> bool {
        if backend.epoch <= self.epoch {
            return true;
        }
        // The backends of an update appear before its table.
        drop(self.shared.updating.lock());
        let current = self.current().filter(|route| route.forwards_like(self.route));
        current.is_some_and(|route| route.upstream.members().iter().any(|member| member.address == backend.address))
    }

    /// Whether it is useless to wait for a backend.
    pub fn is_revoked(&self) -> bool {
        let table = self.shared.table.load();
        let is_reachable = |route: Arc<Route>| {
            route.forwards_like(self.route)
                && (Arc::ptr_eq(&route.upstream, &self.route.upstream) || self.route.successor(&table).is_some())
        };
        table.epoch != self.epoch && !self.current().is_some_and(is_reachable)
    }

    /// The other route that the request would take now, with the epoch of its table.
    pub fn replacement(&self) -> Result<Option<(u64, Arc<Route>)>, Rejection> {
        drop(self.shared.updating.lock());
        let epoch = self.shared.table.load().epoch;
        if epoch == self.epoch {
            return Ok(None);
        }
        let route = self.current().filter(|route| route.config.redirect.is_none()).ok_or(REROUTED)?;
        Ok((!std::ptr::eq(&*route, self.route)).then_some((epoch, route)))
    }

    /// The route that the request would take now, if that would admit it as it is.
    fn current(&self) -> Option<Arc<Route>> {
        let framing = |route: &Route| (route.config.options.passthrough, route.config.options.proxy_protocol);
        (self.lookup)(&self.shared.table.load()).filter(|current| {
            options::admit(current, self.origin).is_ok()
                && (self.route.options.needs_login() || !current.options.needs_login())
                && framing(current) == framing(self.route)
        })
    }
}
