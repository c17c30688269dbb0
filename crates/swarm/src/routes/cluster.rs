//! `/swarm`: membership of this host, and the tokens of the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bytes::Bytes;
use ipnet::Ipv4Net;
use serde::Deserialize;
use serde_json::{Value, json};
use stack_api::{DEFAULT_PORT, routes};
use stack_model::address_pools::AddressPools;

use super::{Client, Manager};
use crate::Swarm;
use crate::SwarmError;
use crate::cluster_error;
use crate::documents::cluster::{document, other_setting};
use stack_api::bodies::{InitRequest, JoinClusterRequest};
use stack_api::recovery::LeaveRequest;
use stack_controller::service::{Actor, ca, cluster};
use stack_docker_api::ApiError;
use stack_docker_api::decode::{Parameters, json};
use stack_docker_api::{Cluster as _, ClusterError, Part};

const DOCKER_PORT: u16 = 2377;
const DOCKER_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8);
const DOCKER_SUBNET_SIZE: u8 = 24;

/// `GET /swarm`.
pub async fn inspect(
    State(swarm): State<Swarm>,
    Client(actor): Client,
    Manager(snapshot): Manager,
) -> Result<Json<Value>, ApiError> {
    if actor == (Actor::DockerSocket { read_only: true }) {
        return Ok(Json(document(&snapshot.state)));
    }
    let tokens = cluster::tokens(&*swarm.begin(&actor, routes::TOKENS).await?).await.map_err(cluster_error)?;
    let mut document = document(&snapshot.state);
    document["JoinTokens"] = json!({"Worker": tokens.worker, "Manager": tokens.controller});
    Ok(Json(document))
}

/// The body of `init` and `join`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Joining {
    listen_addr: String,
    advertise_addr: String,
    data_path_addr: String,
    data_path_port: u64,
    default_addr_pool: Vec<String>,
    subnet_size: u8,
    availability: String,
    remote_addrs: Vec<String>,
    join_token: String,
    auto_lock_managers: bool,
    force_new_cluster: bool,
    spec: BTreeMap<String, Value>,
}

impl Joining {
    /// The listen address, or `None` for the configured one. Clients send `0.0.0.0:2377` by default.
    fn listen(&self) -> Result<Option<SocketAddr>, SwarmError> {
        let default = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        Ok(socket_address("ListenAddr", &self.listen_addr)?.filter(|address| *address != default))
    }

    /// The requested address pools. If only the pools or only the subnet size is given, the other gets Docker's
    /// default. Docker's CLI always sends a size.
    fn address_pools(&self) -> Result<Option<AddressPools>, SwarmError> {
        let subnet_size = if self.subnet_size == 0 { DOCKER_SUBNET_SIZE } else { self.subnet_size };
        if self.default_addr_pool.is_empty() {
            return Ok(
                (subnet_size != DOCKER_SUBNET_SIZE).then(|| AddressPools { pools: vec![DOCKER_POOL], subnet_size })
            );
        }
        let pools = self.default_addr_pool.iter().map(|text| {
            let wrong = |_| SwarmError::of("DefaultAddrPool", format_args!("expected an IPv4 subnet, not `{text}`"));
            text.trim().parse().map(|pool: Ipv4Net| pool.trunc()).map_err(wrong)
        });
        Ok(Some(AddressPools { pools: pools.collect::<Result<_, _>>()?, subnet_size }))
    }

    /// Rejects settings that would have no effect.
    fn check(&self) -> Result<(), SwarmError> {
        let data_path = host_and_port(&self.data_path_addr).0;
        let is_separate = !data_path.is_empty() && data_path != host_and_port(&self.advertise_addr).0;
        let rejections = [
            (is_separate, "DataPathAddr", "overlay networks use the advertised address"),
            (![0, 4789, 4792].contains(&self.data_path_port), "DataPathPort", "overlay networks use port 4792"),
            (!["", "active"].contains(&self.availability.as_str()), "Availability", "use `docker node update`"),
            (self.auto_lock_managers, "AutoLockManagers", "set `encryption_at_rest` in stackd.toml"),
            (self.force_new_cluster, "ForceNewCluster", "use `stack cluster recover`"),
        ];
        match rejections.into_iter().find(|(is_given, ..)| *is_given) {
            Some((_, field, remedy)) => Err(SwarmError::NotSupported(format!("{field} is not supported: {remedy}"))),
            None => check_settings(&self.spec, &document(&stack_planner::State::default())),
        }
    }
}

fn check_settings(requested: &BTreeMap<String, Value>, present: &Value) -> Result<(), SwarmError> {
    other_setting(&json!(requested), &present["Spec"]).map_or(Ok(()), |name| {
        Err(SwarmError::NotSupported(format!("Spec{name} cannot be changed here: cluster settings are in stackd.toml")))
    })
}

/// Splits an address or name from its port. Docker's default port is treated as unset, because clients append it
/// automatically.
fn host_and_port(text: &str) -> (&str, Option<u16>) {
    let split = text.rsplit_once(':').filter(|_| text.parse::<IpAddr>().is_err());
    let (host, port) = split.and_then(|(host, port)| Some((host, port.parse().ok()?))).unwrap_or((text, DOCKER_PORT));
    (host.trim_matches(['[', ']']), Some(port).filter(|port| *port != DOCKER_PORT))
}

async fn alone(swarm: &Swarm) -> Result<(), ApiError> {
    if swarm.part().await == Part::None {
        return Ok(());
    }
    let text =
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";
    Err(SwarmError::Membership(text.to_owned()).into())
}

/// Parses an address, or an interface name that stands for its IPv4 address. Port 0 lets the cluster choose the port.
fn socket_address(field: &str, text: &str) -> Result<Option<SocketAddr>, SwarmError> {
    if text.is_empty() {
        return Ok(None);
    }
    let (host, port) = host_and_port(text);
    let host = if host.is_empty() && field == "ListenAddr" { "0.0.0.0" } else { host };
    let of_interface = || {
        let mut entries = nix::ifaddrs::getifaddrs().ok()?.filter(|entry| entry.interface_name == host);
        entries.find_map(|entry| Some(IpAddr::V4(entry.address?.as_sockaddr_in()?.ip())))
    };
    let wrong = || SwarmError::of(field, format_args!("expected an address or an interface, not `{text}`"));
    Ok(Some(SocketAddr::new(host.parse().ok().or_else(of_interface).ok_or_else(wrong)?, port.unwrap_or(0))))
}

/// `POST /swarm/init`.
pub async fn init(State(swarm): State<Swarm>, body: Bytes) -> Result<Json<String>, ApiError> {
    let requested: Joining = json::read(&body)?;
    alone(&swarm).await?;
    requested.check()?;
    let advertise = socket_address("AdvertiseAddr", &requested.advertise_addr)?;
    let request = InitRequest {
        advertise,
        encrypt_networks: false,
        no_encrypt_networks: false,
        reached_at: None,
        listen: requested.listen()?,
        address_pools: requested.address_pools()?,
    };
    Ok(Json(swarm.host.init(request).await.map_err(cluster_error)?.node.to_string()))
}

/// `POST /swarm/join`.
pub async fn join(State(swarm): State<Swarm>, body: Bytes) -> Result<StatusCode, ApiError> {
    let requested: Joining = json::read(&body)?;
    alone(&swarm).await?;
    requested.check()?;
    let mut controllers = Vec::new();
    for text in &requested.remote_addrs {
        let (host, port) = host_and_port(text);
        let found = tokio::net::lookup_host((host, port.unwrap_or(DEFAULT_PORT))).await;
        controllers.extend(found.map_err(|error| SwarmError::of("RemoteAddrs", format_args!("`{text}`: {error}")))?);
    }
    if controllers.is_empty() {
        return Err(SwarmError::of("RemoteAddrs", "a manager address is required").into());
    }
    let advertise = socket_address("AdvertiseAddr", &requested.advertise_addr)?;
    let listen = requested.listen()?;
    let request = JoinClusterRequest { token: requested.join_token, controllers, advertise, listen };
    swarm.host.join(request).await.map_err(cluster_error)?;
    Ok(StatusCode::OK)
}

/// `POST /swarm/leave`.
pub async fn leave(State(swarm): State<Swarm>, parameters: Parameters) -> Result<StatusCode, ApiError> {
    if swarm.part().await == Part::None {
        return Err(SwarmError::Membership("This node is not part of a swarm".to_owned()).into());
    }
    match swarm.host.leave(LeaveRequest { force: parameters.flag("force") }).await.map_err(cluster_error) {
        Err(ClusterError::Conflict(text)) => Err(SwarmError::Membership(text).into()),
        left => Ok(left.map(|()| StatusCode::OK)?),
    }
}

/// `POST /swarm/update`: rotates tokens and the CA. Everything else is a daemon setting.
pub async fn update(
    State(swarm): State<Swarm>,
    Client(actor): Client,
    Manager(snapshot): Manager,
    parameters: Parameters,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let mut requested: BTreeMap<String, Value> = json::read(&body)?;
    let present = document(&snapshot.state);
    super::in_sequence(&parameters, present["Version"]["Index"].as_u64().unwrap_or_default())?;
    let counter = requested.get_mut("CAConfig").and_then(|ca| ca.as_object_mut()?.remove("ForceRotate")?.as_u64());
    check_settings(&requested, &present)?;
    if counter.is_some_and(|counter| counter > snapshot.state.access.ca.rotations) {
        ca::rotate(&*swarm.begin(&actor, routes::ROTATE_CA).await?).await.map_err(cluster_error)?;
    }
    for (flag, role) in [("rotateWorkerToken", "worker"), ("rotateManagerToken", "controller")] {
        if parameters.flag(flag) {
            let request = swarm.begin(&actor, routes::ROTATE_TOKEN).await?;
            cluster::rotate(&request, role.to_owned()).await.map_err(cluster_error)?;
        }
    }
    Ok(StatusCode::OK)
}

/// `GET /swarm/unlockkey`.
pub async fn unlock_key(_: Manager) -> Json<Value> {
    Json(json!({"UnlockKey": ""}))
}

/// `POST /swarm/unlock`.
pub async fn unlock(_: Manager) -> Result<StatusCode, ApiError> {
    Err(SwarmError::Conflict("swarm is not locked".to_owned()).into())
}
