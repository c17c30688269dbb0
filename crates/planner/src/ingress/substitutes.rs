//! Pure. Records how a host name was served, until its new certificate exists.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::ingress::{IngressRoute, Tls, serving_route, wildcard_of};
use stack_model::{Content, ServiceKey, Timestamp};

use super::certificates::Issuer;
use super::handover::replaced;
use super::{Ingress, certificate, foreign_wildcards};
use crate::shared_map::sides;
use crate::state::State;

/// The `tls` that a host name had. Issued certificates outlive their routes anyway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FormerTls {
    Certificate(Content),
    Plain,
    Passthrough(ServiceKey, Box<IngressRoute>),
    /// The wildcard of another stack has passed it through.
    Foreign,
}

#[must_use]
pub fn issued<'a>(ingress: &'a Ingress, issuer: Issuer, host: &str, now: Timestamp) -> Option<&'a Content> {
    ingress.records(issuer).get(host)?.issued.as_ref().filter(|issued| issued.not_after > now).map(|issued| &issued.pem)
}

#[must_use]
pub fn is_waiting(ingress: &Ingress, route: &IngressRoute, now: Timestamp) -> bool {
    Issuer::of(&route.tls).is_some_and(|issuer| issued(ingress, issuer, &route.host, now).is_none())
}

/// Runs after an entry that has changed the ingress.
pub(super) fn track(before: &State, state: &mut State) {
    let mut former = state.ingress.former_tls.clone();
    for (old, new) in before.ingress.services.diff(&state.ingress.services).map(sides) {
        for (key, route) in new.iter().flat_map(|(key, new)| new.routes.iter().map(move |route| (key, route))) {
            // The proxy does that for `*`, which may belong to any stack.
            let wider = replaced(&before.ingress, key, route).filter(|(.., old)| old.host.starts_with("*."));
            if let Some((owner, _, wider)) = wider.filter(|(.., old)| old.tls == Tls::Passthrough) {
                let own = Box::new(IngressRoute { host: route.host.clone(), ..wider.clone() });
                former.insert(route.host.clone(), FormerTls::Passthrough(owner.clone(), own));
            }
        }
        for (key, route) in new.iter().flat_map(|(key, new)| new.routes.iter().map(move |route| (key, route))) {
            if foreign_wildcards::was_passed(&before.ingress, key, route) {
                former.insert(route.host.clone(), FormerTls::Foreign);
            }
        }
        let Some((key, old)) = old else { continue };
        for route in old.routes.iter().filter(|route| route.tls == Tls::Passthrough) {
            former.insert(route.host.clone(), FormerTls::Passthrough(key.clone(), Box::new(route.clone())));
        }
        for route in old.routes.iter().filter(|route| matches!(route.tls, Tls::Secret { .. })) {
            former.extend(certificate(before, old, route).map(|pem| (route.host.clone(), FormerTls::Certificate(pem))));
        }
    }
    for (_, new) in before.ingress.services.diff(&state.ingress.services).map(sides) {
        let Some((key, new)) = new else { continue };
        // A new name may have come through a wildcard of the stack.
        let old: Vec<_> = before.ingress.of_stack(&key.stack).flat_map(|(_, routed)| &routed.routes).collect();
        let is_plain = |served: &IngressRoute| old.iter().all(|one| one.host != served.host || one.tls == Tls::None);
        for route in &new.routes {
            let own = old.iter().copied().find(|one| one.host == route.host);
            if own.or_else(|| serving_route(old.iter().copied(), &route.host, &route.path)).is_some_and(is_plain) {
                former.insert(route.host.clone(), FormerTls::Plain);
            }
        }
    }
    if former.is_empty() {
        return;
    }
    let waiting = state.ingress.routes().filter(|(.., route)| is_waiting(&state.ingress, route, state.time));
    let names: BTreeSet<String> =
        waiting.flat_map(|(.., route)| [route.host.clone(), wildcard_of(&route.host)]).collect();
    let is_needed = |(host, tls): &(String, FormerTls)| {
        names.contains(host)
            || (!matches!(tls, FormerTls::Plain | FormerTls::Foreign) && names.contains(&wildcard_of(host)))
    };
    state.ingress.former_tls = former.into_iter().filter(is_needed).collect();
}
