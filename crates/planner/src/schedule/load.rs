//! Pure. The resources that tasks use on a node.

use std::collections::BTreeMap;

use stack_model::spec::{Protocol, PublishMode, PublishedPort};
use stack_model::{ServiceKey, Task, TaskSpec};

use crate::schedule::overlap;

/// The resources that a node's tasks use. Adding a task takes constant time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Load {
    pub(crate) cpu_millis: u64,
    pub(crate) memory_bytes: u64,
    tasks: u32,
    of_service: BTreeMap<ServiceKey, u32>,
    /// The holders of each published port. Tasks of one service that share a port count as one holder.
    ports: BTreeMap<(Option<u16>, Protocol), Vec<Holder>>,
}

/// The owner of a published port.
#[derive(Debug, Clone)]
struct Holder {
    service: ServiceKey,
    port: PublishedPort,
    tasks: u32,
}

impl Load {
    pub(crate) fn add(&mut self, service: &ServiceKey, spec: &TaskSpec) {
        self.tasks += 1;
        self.cpu_millis = self.cpu_millis.saturating_add(spec.resources.cpu_reservation_millis);
        self.memory_bytes = self.memory_bytes.saturating_add(spec.resources.memory_reservation_bytes);
        match self.of_service.get_mut(service) {
            Some(count) => *count += 1,
            None => drop(self.of_service.insert(service.clone(), 1)),
        }
        for port in &spec.ports {
            let holders = self.ports.entry((port.published, port.protocol)).or_default();
            let same = |holder: &&mut Holder| {
                holder.service == *service && holder.port.mode == port.mode && holder.port.host_ip == port.host_ip
            };
            match holders.iter_mut().find(same) {
                Some(holder) => holder.tasks += 1,
                None => holders.push(Holder { service: service.clone(), port: port.clone(), tasks: 1 }),
            }
        }
    }

    pub(crate) const fn tasks(&self) -> u32 {
        self.tasks
    }

    /// The number of the service's tasks on the node, excluding `leaving`.
    pub(crate) fn of_service(&self, service: &ServiceKey, leaving: Option<&Task>) -> u32 {
        self.of_service.get(service).copied().unwrap_or(0).saturating_sub(u32::from(leaving.is_some()))
    }

    /// Whether a port that a task of the service would publish is taken. Tasks of one service share its ingress ports,
    /// and `leaving` releases its ports before the new task starts.
    pub(crate) fn has_port(&self, service: &ServiceKey, port: &PublishedPort, leaving: Option<&Task>) -> bool {
        let holders = self.ports.get(&(port.published, port.protocol));
        holders.into_iter().flatten().filter(|holder| overlap(holder.port.host_ip, port.host_ip)).any(|holder| {
            let is_own = holder.service == *service;
            let is_shared = is_own && holder.port.mode == PublishMode::Ingress && port.mode == PublishMode::Ingress;
            let is_given_away = is_own
                && holder.tasks == 1
                && leaving.is_some_and(|leaving| {
                    let same = |old: &PublishedPort| old.published == port.published && old.protocol == port.protocol;
                    leaving.spec.ports.iter().any(same)
                });
            !is_shared && !is_given_away
        })
    }
}
