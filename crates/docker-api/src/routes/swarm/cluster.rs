//! `/swarm`: membership of this host, and the tokens of the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use bytes::Bytes;
use ipnet::Ipv4Net;
use serde::Deserialize;
use serde_json::{Value, json};
use stack_api::{DEFAULT_PORT, routes};
use stack_model::address_pools::AddressPools;

use super::Manager;
use crate::Daemon;
use crate::cluster::{Call, ClusterError, Part};
use crate::decode::{Parameters, json};
use crate::error::ApiError;
use crate::reading::ReadOnly;
use crate::swarm::cluster::{document, other_setting};
use crate::swarm::refused::Refused;

/// A new member waits until it is one.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);

const DOCKER_PORT: u16 = 2377;
const DOCKER_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8);
const DOCKER_SUBNET_SIZE: u8 = 24;

/// `GET /swarm`.
pub async fn inspect(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    read_only: Option<Extension<ReadOnly>>,
) -> Result<Json<Value>, ApiError> {
    if read_only.is_some() {
        return Ok(Json(document(&sight.state)));
    }
    let tokens = daemon.change(routes::TOKENS, &[], None).await?;
    let mut document = document(&sight.state);
    document["JoinTokens"] = json!({"Worker": tokens["worker"], "Manager": tokens["controller"]});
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
    /// `None`: as configured. Clients send `0.0.0.0:2377` when the user said nothing.
    fn listen(&self) -> Result<Option<SocketAddr>, Refused> {
        let default = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        Ok(socket_address("ListenAddr", &self.listen_addr)?.filter(|address| *address != default))
    }

    /// If only one of pools and size is given, the other has Docker's default. Docker's CLI always sends a size.
    fn address_pools(&self) -> Result<Option<AddressPools>, Refused> {
        let subnet_size = if self.subnet_size == 0 { DOCKER_SUBNET_SIZE } else { self.subnet_size };
        if self.default_addr_pool.is_empty() {
            return Ok(
                (subnet_size != DOCKER_SUBNET_SIZE).then(|| AddressPools { pools: vec![DOCKER_POOL], subnet_size })
            );
        }
        let pools = self.default_addr_pool.iter().map(|text| {
            let wrong = |_| Refused::of("DefaultAddrPool", format_args!("expected an IPv4 subnet, not `{text}`"));
            text.trim().parse().map(|pool: Ipv4Net| pool.trunc()).map_err(wrong)
        });
        Ok(Some(AddressPools { pools: pools.collect::<Result<_, _>>()?, subnet_size }))
    }

    /// Refuses settings that would have no effect.
    fn check(&self) -> Result<(), Refused> {
        let data_path = host_and_port(&self.data_path_addr).0;
        let is_separate = !data_path.is_empty() && data_path != host_and_port(&self.advertise_addr).0;
        let refusals = [
            (is_separate, "DataPathAddr", "overlay networks use the advertised address"),
            (![0, 4789, 4792].contains(&self.data_path_port), "DataPathPort", "overlay networks use port 4792"),
            (!["", "active"].contains(&self.availability.as_str()), "Availability", "use `docker node update`"),
            (self.auto_lock_managers, "AutoLockManagers", "encrypt the disks of the controllers"),
            (self.force_new_cluster, "ForceNewCluster", "use `stack cluster recover`"),
        ];
        match refusals.into_iter().find(|(is_given, ..)| *is_given) {
            Some((_, field, remedy)) => Err(Refused::NotSupported(format!("{field} is not supported: {remedy}"))),
            None => check_settings(&self.spec, &document(&stack_planner::State::default())),
        }
    }
}

fn check_settings(wanted: &BTreeMap<String, Value>, present: &Value) -> Result<(), Refused> {
    other_setting(&json!(wanted), &present["Spec"]).map_or(Ok(()), |name| {
        Err(Refused::NotSupported(format!(
            "Spec{name} cannot be changed here: settings of the cluster are in stackd.toml"
        )))
    })
}

/// An address or name, and its port. Clients add Docker's port to an address without one: it counts as none.
fn host_and_port(text: &str) -> (&str, Option<u16>) {
    let split = text.rsplit_once(':').filter(|_| text.parse::<IpAddr>().is_err());
    let (host, port) = split.and_then(|(host, port)| Some((host, port.parse().ok()?))).unwrap_or((text, DOCKER_PORT));
    (host.trim_matches(['[', ']']), Some(port).filter(|port| *port != DOCKER_PORT))
}

async fn alone(daemon: &Daemon) -> Result<(), ApiError> {
    if daemon.cluster.part().await == Part::None {
        return Ok(());
    }
    let text =
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";
    Err(Refused::Membership(text.to_owned()).into())
}

/// An address, or the IPv4 address of an interface. Port 0 leaves the choice to the daemon.
fn socket_address(field: &str, text: &str) -> Result<Option<SocketAddr>, Refused> {
    if text.is_empty() {
        return Ok(None);
    }
    let (host, port) = host_and_port(text);
    let host = if host.is_empty() && field == "ListenAddr" { "0.0.0.0" } else { host };
    let of_interface = || {
        let mut entries = nix::ifaddrs::getifaddrs().ok()?.filter(|entry| entry.interface_name == host);
        entries.find_map(|entry| Some(IpAddr::V4(entry.address?.as_sockaddr_in()?.ip())))
    };
    let wrong = || Refused::of(field, format_args!("expected an address or an interface, not `{text}`"));
    Ok(Some(SocketAddr::new(host.parse().ok().or_else(of_interface).ok_or_else(wrong)?, port.unwrap_or(0))))
}

/// `POST /swarm/init`.
pub async fn init(State(daemon): State<Daemon>, body: Bytes) -> Result<Json<String>, ApiError> {
    let wanted: Joining = json::read(&body)?;
    alone(&daemon).await?;
    wanted.check()?;
    let advertise = socket_address("AdvertiseAddr", &wanted.advertise_addr)?;
    let body = json!({"advertise": advertise, "listen": wanted.listen()?, "address_pools": wanted.address_pools()?});
    let member = ask(&daemon, routes::CLUSTER_INIT, body).await?;
    Ok(Json(member["node"].as_str().unwrap_or_default().to_owned()))
}

/// `POST /swarm/join`.
pub async fn join(State(daemon): State<Daemon>, body: Bytes) -> Result<StatusCode, ApiError> {
    let wanted: Joining = json::read(&body)?;
    alone(&daemon).await?;
    wanted.check()?;
    let mut controllers = Vec::new();
    for text in &wanted.remote_addrs {
        let (host, port) = host_and_port(text);
        let found = tokio::net::lookup_host((host, port.unwrap_or(DEFAULT_PORT))).await;
        controllers.extend(found.map_err(|error| Refused::of("RemoteAddrs", format_args!("`{text}`: {error}")))?);
    }
    if controllers.is_empty() {
        return Err(Refused::of("RemoteAddrs", "the address of a manager is missing").into());
    }
    let advertise = socket_address("AdvertiseAddr", &wanted.advertise_addr)?;
    let listen = wanted.listen()?;
    let body =
        json!({"token": wanted.join_token, "controllers": controllers, "advertise": advertise, "listen": listen});
    ask(&daemon, routes::CLUSTER_JOIN, body).await?;
    Ok(StatusCode::OK)
}

/// `POST /swarm/leave`.
pub async fn leave(State(daemon): State<Daemon>, parameters: Parameters) -> Result<StatusCode, ApiError> {
    if daemon.cluster.part().await == Part::None {
        return Err(Refused::Membership("This node is not part of a swarm".to_owned()).into());
    }
    match ask(&daemon, routes::CLUSTER_LEAVE, json!({"force": parameters.flag("force")})).await {
        Err(ApiError::Cluster(ClusterError::Conflict(text))) => Err(Refused::Membership(text).into()),
        left => left.map(|_| StatusCode::OK),
    }
}

async fn ask(daemon: &Daemon, route: stack_api::routes::Route, body: Value) -> Result<Value, ApiError> {
    let call = Call { route, names: Vec::new(), query: None, body: Some(body), patience: PATIENCE };
    Ok(daemon.cluster.call(call).await?)
}

/// `POST /swarm/update`: new tokens. Everything else is a setting of the daemons.
pub async fn update(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    parameters: Parameters,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let wanted = json::read(&body)?;
    let present = document(&sight.state);
    super::in_sequence(&parameters, present["Version"]["Index"].as_u64().unwrap_or_default())?;
    check_settings(&wanted, &present)?;
    for (flag, role) in [("rotateWorkerToken", "worker"), ("rotateManagerToken", "controller")] {
        if parameters.flag(flag) {
            daemon.change(routes::ROTATE_TOKEN, &[role], None).await?;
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
    Err(Refused::Conflict("swarm is not locked".to_owned()).into())
}
