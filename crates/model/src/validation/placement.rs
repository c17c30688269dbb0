//! Pure. Validation of affinities and generic resources.

use std::collections::BTreeSet;

use super::Validator;
use super::rules::{Checked, OUT_OF_RANGE, require};
use crate::ServiceName;
use crate::spec::{ServiceSpec, StackSpec};

const MAX_KIND_BYTES: usize = 128;

/// Checks the kind of a generic resource, which becomes part of a variable's name.
pub fn resource_kind(kind: &str) -> Checked {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./".contains(&byte);
    require(
        (1..=MAX_KIND_BYTES).contains(&kind.len()) && kind.bytes().all(is_allowed),
        "is not the kind of a generic resource",
        "use up to 128 letters, digits, `_`, `-`, `.` and `/`, such as `ssd` or `nvidia.com/gpu`",
    )
}

/// Checks that the tasks of `name` can be placed with, or away from, those of `other`.
pub fn affinity(stack: &StackSpec, name: &ServiceName, other: &ServiceName) -> Checked {
    require(name != other, "is the service itself", "use `max_replicas_per_node` to keep its replicas apart")?;
    let (Some(service), Some(partner)) = (stack.services.get(name), stack.services.get(other)) else {
        return require(false, super::NOT_A_SERVICE, "name another service of the same stack file");
    };
    require(partner.container.sidecar.is_none(), "is a sidecar", "name its partner instead")?;
    require(
        service.mode.slots().is_some() && partner.mode.slots().is_some(),
        "cannot be used, because one of the two services is global",
        "label the hosts (`stack node label`), and use `constraints`",
    )?;
    if !service.placement.affinity.contains(other) {
        return Ok(());
    }
    require(!partner.mode.is_job(), "is a job, whose tasks end", "name a service that keeps running")?;
    require(
        !service.placement.anti_affinity.contains(other) && !partner.placement.anti_affinity.contains(name),
        "is named by both an affinity and an anti-affinity",
        "remove one of them",
    )?;
    require(
        !follows(stack, other, name),
        "has an affinity back to this service, so neither could be placed first",
        "keep the affinity on one side only",
    )
}

/// Whether a chain of affinities leads from one service to another.
fn follows(stack: &StackSpec, from: &ServiceName, to: &ServiceName) -> bool {
    let (mut seen, mut left) = (BTreeSet::new(), vec![from]);
    while let Some(name) = left.pop() {
        let partners = stack.services.get(name).into_iter().flat_map(|service| &service.placement.affinity);
        left.extend(partners.filter(|partner| seen.insert(*partner)));
    }
    seen.contains(to)
}

impl Validator<'_> {
    pub(super) fn affinities(&mut self, stack: &StackSpec, name: &ServiceName, service: &ServiceSpec) {
        for other in &service.placement.affinity {
            self.check("deploy.placement.x-stack-affinity", other, affinity(stack, name, other));
        }
        for other in &service.placement.anti_affinity {
            self.check("deploy.placement.x-stack-anti-affinity", other, affinity(stack, name, other));
        }
    }

    pub(super) fn generic_resources(&mut self, service: &ServiceSpec) {
        const KEY: &str = "deploy.resources.reservations.generic_resources";
        for (kind, amount) in &service.container.generic_resources {
            self.check(KEY, kind, resource_kind(kind));
            self.check(KEY, amount, require(*amount > 0, OUT_OF_RANGE, "reserve at least 1"));
        }
    }
}
