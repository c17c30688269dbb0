//! Overlay networks: list, members, creation and removal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use stack_api::bodies::{EncryptionRequest, EndConversionRequest, PutNetworkRequest};
use stack_api::views::{
    Convergence, EncryptionView, HostNetworksView, NetworkGuestView, NetworkHostView, NetworkServiceView,
    NetworkTaskView, NetworkView, Written,
};
use stack_api::{ErrorCode, routes};
use stack_impact::{conversion, network_document};
use stack_model::access::ObjectKind;
use stack_model::{EndpointState, NetworkDocument, Node, Readiness, ServiceKey};
use stack_planner::{Command, Network};

use super::{Context, Failure, hosts};

/// The timeout for a host to report its network state.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn list(context: &Context) -> Result<Vec<NetworkView>, Failure> {
    let state = context.read().await?;
    let visible = state.networks.iter().filter(|(name, _)| context.sees_object(&state, ObjectKind::Network, name));
    Ok(visible.map(|(name, network)| without_foreign_members(context, view(&state, name, network))).collect())
}

fn without_foreign_members(context: &Context, mut view: NetworkView) -> NetworkView {
    let sees = |service: &str| context.sees(service.parse::<ServiceKey>().ok().map(|key| key.stack).as_ref());
    view.services.retain(|service| sees(&service.service));
    view.tasks.retain(|task| sees(&task.service));
    view.guests.retain(|_| context.sees(None));
    view
}

pub async fn inspect(context: &Context, name: String) -> Result<NetworkView, Failure> {
    let state = context.read().await?;
    let network = state
        .networks
        .get(&name)
        .ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no network `{name}`")))?;
    let mut view = without_foreign_members(context, view(&state, &name, network));
    let nodes: BTreeMap<&str, &Node> = state.nodes.values().map(|node| (node.name.as_str(), node)).collect();
    let asked = view.hosts.iter().map(|host| nodes.get(host.node.as_str()).copied());
    let responses = join_all(asked.map(|node| ask_host(context, node))).await;
    for (host, response) in view.hosts.iter_mut().zip(responses) {
        host.convergence = Some(convergence(&name, network.generation, response));
    }
    Ok(view)
}

async fn ask_host(context: &Context, node: Option<&Node>) -> Result<HostNetworksView, String> {
    let node = node.ok_or_else(|| "the node is no longer a member".to_owned())?;
    if node.readiness != Readiness::Ready {
        return Err("the node is down".to_owned());
    }
    let route = (http::Method::GET, routes::HOST_NETWORKS.path);
    hosts::call(context, node, route, HOST_TIMEOUT).await.map_err(|failure| failure.0.message)
}

/// Pure. Whether a host's response shows that it has applied a network's `generation`.
fn convergence(name: &str, generation: u64, response: Result<HostNetworksView, String>) -> Convergence {
    match response {
        Err(reason) => Convergence::Unknown { reason },
        Ok(response) => match response.generations.get(name) {
            Some(done) if *done >= generation && response.problem.is_none() => Convergence::InForce,
            Some(_) | None => Convergence::Behind { problem: response.problem },
        },
    }
}

pub async fn put(context: &Context, name: String, body: PutNetworkRequest) -> Result<Written, Failure> {
    context.claim(ObjectKind::Network, &name).await?;
    let command = Command::PutNetwork { name, spec: body.spec };
    context.write(command).await
}

pub async fn set_encryption(context: &Context, body: EncryptionRequest) -> Result<EncryptionView, Failure> {
    let (EncryptionRequest { encrypted, tentative }, state) = (body, context.read().await?);
    let pending = state.conversion.iter().filter(|pending| pending.encrypted == encrypted);
    let mut converted: BTreeSet<String> = pending.flat_map(|pending| pending.networks.clone()).collect();
    let (mut networks, _) = conversion::select(&state, encrypted);
    loop {
        converted.extend(networks.iter().cloned());
        context.propose(Command::SetEncryption { encrypted, networks, tentative }).await?;
        // A deploy may have created a network with the previous default meanwhile.
        let (late, kept) = conversion::select(&*context.read().await?, encrypted);
        if late.is_subset(&converted) {
            return Ok(EncryptionView { converted: Vec::from_iter(converted), kept: Vec::from_iter(kept) });
        }
        networks = late;
    }
}

pub async fn end_conversion(context: &Context, body: EndConversionRequest) -> Result<Written, Failure> {
    let command = match body {
        EndConversionRequest { encrypted, undo: true } => conversion::undo(&*context.read().await?, encrypted),
        EndConversionRequest { encrypted, undo: false } => Command::EndConversion { encrypted, undo: None },
    };
    context.write(command).await
}

pub async fn remove(context: &Context, name: String) -> Result<Written, Failure> {
    context.write(Command::RemoveNetwork { name }).await
}

pub(super) fn view(state: &stack_planner::State, name: &str, network: &Network) -> NetworkView {
    let texts = |addresses: &[std::net::IpAddr]| addresses.iter().map(ToString::to_string).collect::<Vec<_>>();
    let document = network_document(state, name);
    let NetworkDocument { hosts, endpoints, services, guests: standalone, .. } =
        document.unwrap_or_else(|| NetworkDocument {
            subnets: Vec::new(),
            name: name.to_owned(),
            id: network.id,
            generation: network.generation,
            hosts: Default::default(),
            endpoints: Default::default(),
            services: Default::default(),
            guests: Default::default(),
        });
    let node_name =
        |node: stack_model::NodeId| state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone());
    NetworkView {
        name: name.to_owned(),
        id: network.id,
        vni: network.vni,
        stack: network.stack.clone(),
        subnets: network.all_subnets().map(ToString::to_string).collect(),
        internal: network.spec.internal,
        encrypted: network.spec.encrypted.unwrap_or(false),
        attachable: network.spec.attachable,
        mtu: network.spec.mtu,
        labels: network.spec.labels.clone(),
        free_addresses: network.free(),
        hosts: hosts
            .iter()
            .map(|(node, host)| NetworkHostView {
                node: node_name(*node),
                underlay: host.underlay.to_string(),
                addresses: texts(&host.addresses),
                convergence: None,
            })
            .collect(),
        services: services
            .iter()
            .map(|(key, service)| NetworkServiceView {
                service: key.to_string(),
                addresses: texts(&service.addresses),
                names: service.names.iter().cloned().collect(),
            })
            .collect(),
        guests: standalone
            .iter()
            .map(|(container, member)| NetworkGuestView {
                container: container.clone(),
                node: node_name(member.node),
                addresses: texts(&member.addresses),
                names: member.names.clone(),
            })
            .collect(),
        tasks: endpoints
            .iter()
            .map(|(task, endpoint)| NetworkTaskView {
                task: *task,
                service: endpoint.service.to_string(),
                node: node_name(endpoint.node),
                addresses: texts(&endpoint.addresses),
                state: match endpoint.state {
                    EndpointState::NotReady => "not ready",
                    EndpointState::Serving => "serving",
                    EndpointState::Draining => "draining",
                }
                .to_owned(),
            })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_behind_until_it_applies_the_latest_generation() {
        let response = |done: Option<u64>, problem: Option<&str>| HostNetworksView {
            generations: done.map(|done| ("shop_default".to_owned(), done)).into_iter().collect(),
            problem: problem.map(str::to_owned),
        };
        let of = |done, problem| convergence("shop_default", 7, Ok(response(done, problem)));
        assert_eq!(of(Some(7), None), Convergence::InForce);
        assert_eq!(of(Some(8), None), Convergence::InForce);
        assert_eq!(of(Some(6), None), Convergence::Behind { problem: None });
        assert_eq!(of(None, None), Convergence::Behind { problem: None });
        let problem = Some("no vxlan".to_owned());
        assert_eq!(of(Some(7), Some("no vxlan")), Convergence::Behind { problem });
        let unknown = Convergence::Unknown { reason: "it is down".to_owned() };
        assert_eq!(convergence("shop_default", 7, Err("it is down".to_owned())), unknown);
    }
}
