//! Pure. The rules for sidecars.

use std::collections::BTreeSet;

use super::rules::require;
use super::{NOT_A_SERVICE, Validator};
use crate::lifecycle::DependencyCondition;
use crate::name::ServiceName;
use crate::sidecar::Sidecar;
use crate::spec::{NamespaceMode, NetworkMode, Placement, ServiceSpec, StackSpec, UpdatePolicy};

const ON_THE_PARTNER: &str = "set it on the partner, the service that `network_mode`, `pid` or `ipc` names";

/// Whether a chain of `starts_after` leads from a sidecar back to itself.
fn waits_for_itself(stack: &StackSpec, name: &ServiceName) -> bool {
    let (mut seen, mut left) = (BTreeSet::new(), vec![name]);
    while let Some(next) = left.pop() {
        let sidecar = stack.services.get(next).and_then(|service| service.container.sidecar.as_ref());
        left.extend(sidecar.into_iter().flat_map(|one| one.starts_after.keys()).filter(|other| seen.insert(*other)));
    }
    seen.contains(name)
}

impl Validator<'_> {
    pub(super) fn sidecar(&mut self, stack: &StackSpec, name: &ServiceName, service: &ServiceSpec) {
        let Some(sidecar) = &service.container.sidecar else { return };
        let mut check = |is_valid, problem, hint| {
            self.check(sidecar.key(), &sidecar.partner, require(is_valid, problem, hint));
        };
        let Some(partner) = stack.services.get(&sidecar.partner) else {
            return check(false, NOT_A_SERVICE, "name another service of the same stack file");
        };
        check(
            sidecar.network || sidecar.pid || sidecar.ipc,
            "shares no namespace with this service",
            "set `network`, `pid` or `ipc`",
        );
        check(partner.container.sidecar.is_none(), "is a sidecar itself", "name its partner instead");
        check(
            !service.mode.is_job() && !partner.mode.is_job(),
            "cannot be used, because one of the two services is a job",
            "sidecars are for services that keep running",
        );
        check(
            sidecar
                .starts_after
                .get(&sidecar.partner)
                .is_none_or(|one| one.condition != DependencyCondition::Completed),
            "must be running, so `depends_on` cannot wait for it to complete",
            "use `service_started` or `service_healthy`",
        );
        let with_canary = ServiceSpec { canary: partner.canary, mode: partner.mode, ..service.clone() };
        if super::canary(stack, partner).is_ok() {
            self.check("volumes", "x-stack-canary", super::canary(stack, &with_canary));
        }
        self.starts_after(stack, name, sidecar);
        self.own_settings(service, partner, sidecar);
    }

    fn starts_after(&mut self, stack: &StackSpec, name: &ServiceName, sidecar: &Sidecar) {
        for other in sidecar.starts_after.keys().filter(|other| **other != sidecar.partner) {
            let found = stack.services.get(other);
            let partner = found.and_then(|found| found.container.sidecar.as_ref()).map(|theirs| &theirs.partner);
            let checked = require(found.is_some(), NOT_A_SERVICE, "name another service of the same stack file")
                .and(require(partner == Some(&sidecar.partner), "is no sidecar of the same partner", ON_THE_PARTNER))
                .and(require(!waits_for_itself(stack, name), "is part of a cycle", "remove one of the dependencies"));
            self.check("depends_on", other, checked);
        }
    }

    /// Rejects the settings that only the partner can have.
    fn own_settings(&mut self, service: &ServiceSpec, partner: &ServiceSpec, sidecar: &Sidecar) {
        let container = &service.container;
        let has_own_update = service.update != UpdatePolicy::default() && service.update != partner.update;
        let has_network_settings = |is_set: bool| sidecar.network && is_set;
        for (key, is_set) in [
            ("deploy.placement", service.placement != Placement::default()),
            ("deploy.update_config", has_own_update),
            ("deploy.rollback_config", service.rollback.is_some() && service.rollback != partner.rollback),
            ("deploy.resources.reservations.generic_resources", !container.generic_resources.is_empty()),
            ("x-stack-canary", service.canary.is_some()),
            ("depends_on", !service.depends_on.is_empty()),
            ("ports", !service.ports.is_empty()),
            ("x-stack-ingress", !service.ingress.is_empty()),
            ("networks", has_network_settings(container.network_mode != NetworkMode::None)),
            ("networks", service.networks.values().any(|one| one.address.is_some() || one.ipv6_address.is_some())),
            ("hostname", has_network_settings(container.hostname.is_some())),
            ("domainname", has_network_settings(container.domainname.is_some())),
            ("extra_hosts", has_network_settings(!container.extra_hosts.is_empty())),
            ("dns", has_network_settings(!container.dns.is_empty())),
            ("dns_search", has_network_settings(!container.dns_search.is_empty())),
            ("dns_opt", has_network_settings(!container.dns_options.is_empty())),
            ("sysctls", has_network_settings(container.sysctls.keys().any(|name| name.starts_with("net.")))),
            ("pid", sidecar.pid && container.pid_mode != NamespaceMode::Private),
            ("ipc", sidecar.ipc && container.ipc_mode != NamespaceMode::Private),
            ("shm_size", sidecar.ipc && container.shm_size.is_some()),
        ] {
            self.check_hidden(key, require(!is_set, "cannot be set on a sidecar", ON_THE_PARTNER));
        }
    }
}
