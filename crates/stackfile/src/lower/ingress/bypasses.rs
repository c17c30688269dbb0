//! Pure. Finds the URLs at which a route reaches a path that another route protects in the same container.

use stack_model::ingress::{IngressRoute, serving_route};
use stack_model::{ServiceName, StackSpec};

pub(super) struct Bypass<'a> {
    pub(super) service: &'a ServiceName,
    /// The position of the open route in its service.
    pub(super) index: usize,
    /// The host and path that lack the rule.
    pub(super) address: String,
    pub(super) protected: &'a IngressRoute,
    pub(super) rule: &'static str,
}

/// At most one for each route.
pub(super) fn find(spec: &StackSpec) -> impl Iterator<Item = Bypass<'_>> {
    let all = spec.services.values().flat_map(|service| &service.ingress);
    let routes = spec.services.iter().flat_map(|(name, service)| {
        service.ingress.iter().enumerate().map(move |(index, open)| (name, &service.ingress, index, open))
    });
    routes.filter_map(move |(service, siblings, index, open)| {
        siblings.iter().find_map(|protected| {
            let (rule, path) = (open.lost_rule(protected)?, equivalent_path(open, protected)?);
            (serving_route(all.clone(), &open.host, &path) == Some(open)).then(|| Bypass {
                service,
                index,
                address: format!("{}{path}", open.host),
                protected,
                rule,
            })
        })
    })
}

/// The path that `open` would pass to the container as `protected` passes its own.
fn equivalent_path(open: &IngressRoute, protected: &IngressRoute) -> Option<String> {
    let is_comparable = |route: &IngressRoute| !route.is_tcp() && route.options.rewrites.is_empty();
    (open.port? == protected.port? && is_comparable(open) && is_comparable(protected)).then_some(())?;
    let prefix = if open.strip_path { open.path.trim_end_matches('/') } else { "" };
    let inner = if protected.strip_path { "/" } else { &protected.path };
    // A server tells whole sites apart by their names.
    let is_other_site = protected.path == "/" && (prefix.is_empty() || open.host != protected.host);
    (!is_other_site).then(|| format!("{prefix}{inner}"))
}
