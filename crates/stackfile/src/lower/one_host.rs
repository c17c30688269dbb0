//! Pure. Warnings about files that rely on Compose's single host.

use std::path::Path;

use stack_model::StackSpec;
use stack_model::spec::{MountSource, PublishMode, ServiceSpec};
use stack_model::swarm::DEFAULT_SOCKETS;

use super::advice::is_pinned;
use super::docker_socket;
use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

const CONSTRAINT: &str = "`deploy: {placement: {constraints: [node.hostname == NAME]}}`";

pub(super) fn advise(spec: &StackSpec, service: &ServiceSpec, fields: &Fields<'_>, journal: &mut Journal) {
    let has_replicas = service.mode.slots().is_some_and(|slots| slots > 1);
    let mut shared = service.ports.iter().filter(|port| has_replicas && port.mode == PublishMode::Ingress);
    if let Some((first, last)) = shared.find_map(|port| port.published_within) {
        let message = format!("the replicas share one port from {first}-{last}, which balances over all of them");
        let problem = Problem::new(Code::Differs, fields.key_place("ports"), &fields.path.key("ports"), message);
        journal.push(problem.hint(format!("publish only {first}, or make a service for each port")));
    }
    // Its author has thought of several hosts.
    if is_pinned(service) {
        return;
    }
    let mut warn = |key: &str, message: String, hint: String| {
        journal.push(Problem::new(Code::OnlyItsHost, fields.key_place(key), &fields.path.key(key), message).hint(hint));
    };
    if let Some(address) = service.ports.iter().filter_map(|port| port.host_ip).find(std::net::IpAddr::is_loopback) {
        warn(
            "ports",
            format!("a port on {address} is open only on the host that runs the task, which may be any"),
            format!("choose the host with {CONSTRAINT}, or remove the port and use `stack port-forward`"),
        );
    }
    // The socket of a controller also has the services and tasks of the cluster.
    let has_role = service.placement.constraints.iter().any(|constraint| constraint.attribute == "node.role");
    if mounts_socket(service) && !has_role {
        let others = if spec.services.len() > 1 { ", not those of the whole stack" } else { "" };
        warn(
            "volumes",
            format!("the Docker socket shows only the containers of the task's host{others}"),
            format!(
                "if that is enough, add `{}: read-write` or `read-only`. A proxy finds all services with its Swarm provider and \
                 the constraint `node.role == manager`; `stack ingress import` converts its labels to routes",
                docker_socket::KEY
            ),
        );
    }
}

/// The key `x-stack-docker-socket` has replaced such a mount.
fn mounts_socket(service: &ServiceSpec) -> bool {
    service.container.mounts.iter().any(|mount| {
        let MountSource::Bind { path, .. } = &mount.source else { return false };
        DEFAULT_SOCKETS.iter().any(|socket| Path::new(path) == Path::new(socket))
    })
}
