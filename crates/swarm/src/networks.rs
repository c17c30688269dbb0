//! Overlay networks. Their routes are in `stack-docker-api`, beside those of the host's own networks.

use stack_api::bodies::PutNetworkRequest;
use stack_api::routes;
use stack_api::views::NetworkView;
use stack_controller::service::{Actor, networks};
use stack_docker_api::{ClusterError, ClusterNetwork, NewClusterNetwork};
use stack_model::spec::NetworkSpec;
use stack_model::swarm::NAMESPACE;

use crate::{Swarm, cluster_error};

/// The actor for writes. The read-only socket rejects write requests before they are routed.
const WRITER: Actor = Actor::DockerSocket { read_only: false };

pub async fn list(swarm: &Swarm) -> Result<Vec<ClusterNetwork>, ClusterError> {
    Ok(swarm.host.networks().await.map_err(cluster_error)?.into_iter().map(from_view).collect())
}

pub async fn create(swarm: &Swarm, network: NewClusterNetwork) -> Result<(), ClusterError> {
    let NewClusterNetwork { name, subnets, ipv6, internal, encrypted, attachable, mtu, labels } = network;
    let spec = NetworkSpec { subnets, ipv6, internal, encrypted, attachable, mtu, labels, ..NetworkSpec::default() };
    let request = swarm.begin(&WRITER, routes::PUT_NETWORK).await?;
    networks::put(&request, name, PutNetworkRequest { spec }).await.map(drop).map_err(cluster_error)
}

pub async fn remove(swarm: &Swarm, name: String) -> Result<(), ClusterError> {
    let request = swarm.begin(&WRITER, routes::REMOVE_NETWORK).await?;
    networks::remove(&request, name).await.map(drop).map_err(cluster_error)
}

fn from_view(view: NetworkView) -> ClusterNetwork {
    let mut labels = view.labels;
    labels.extend(view.stack.map(|stack| (NAMESPACE.to_owned(), stack.to_string())));
    let addresses = (view.hosts.iter().map(|host| &host.addresses))
        .chain(view.services.iter().map(|service| &service.addresses))
        .chain(view.tasks.iter().map(|task| &task.addresses))
        .chain(view.guests.iter().map(|container| &container.addresses));
    ClusterNetwork {
        addresses: addresses.flatten().filter_map(|address| address.parse().ok()).collect(),
        name: view.name,
        vni: view.vni,
        subnets: view.subnets.iter().filter_map(|subnet| subnet.parse().ok()).collect(),
        internal: view.internal,
        encrypted: view.encrypted,
        attachable: view.attachable,
        mtu: view.mtu,
        labels,
        peers: view.hosts.into_iter().map(|host| (host.node, host.underlay)).collect(),
    }
}
