//! `/swarm`: membership of this host, and the tokens of the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use stack_api::{DEFAULT_PORT, routes};

use super::Manager;
use crate::Daemon;
use crate::cluster::{Call, Part};
use crate::decode::{Parameters, json};
use crate::error::ApiError;
use crate::reading::ReadOnly;
use crate::swarm::cluster::{document, other_setting};
use crate::swarm::refused::Refused;

/// A new member waits until it is one.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);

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
    availability: String,
    remote_addrs: Vec<String>,
    join_token: String,
    auto_lock_managers: bool,
    force_new_cluster: bool,
    spec: BTreeMap<String, Value>,
}

impl Joining {
    /// Refuses settings that would have no effect.
    fn check(&self) -> Result<(), Refused> {
        let listens_elsewhere = !["", "0.0.0.0", "0.0.0.0:2377"].contains(&self.listen_addr.as_str());
        let refusals = [
            (listens_elsewhere, "ListenAddr", "set `listen` in stackd.toml"),
            (!self.data_path_addr.is_empty(), "DataPathAddr", "overlay networks use the advertised address"),
            (![0, 4789].contains(&self.data_path_port), "DataPathPort", "overlay networks use port 4789"),
            (!self.default_addr_pool.is_empty(), "DefaultAddrPool", "give each network its subnet"),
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

/// An address or name, and its port. Clients add Docker's port to an address without one: it stands for this cluster's.
fn host_and_port(text: &str) -> (&str, u16) {
    let split = text.rsplit_once(':').filter(|_| text.parse::<IpAddr>().is_err());
    let (host, port) = split.and_then(|(host, port)| Some((host, port.parse().ok()?))).unwrap_or((text, DEFAULT_PORT));
    (host.trim_matches(['[', ']']), if port == 2377 { DEFAULT_PORT } else { port })
}

async fn alone(daemon: &Daemon) -> Result<(), ApiError> {
    if daemon.cluster.part().await == Part::None {
        return Ok(());
    }
    let text =
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";
    Err(Refused::Conflict(text.to_owned()).into())
}

/// An address, or the IPv4 address of an interface.
fn advertised(text: &str) -> Result<Option<SocketAddr>, Refused> {
    if text.is_empty() {
        return Ok(None);
    }
    let (host, port) = host_and_port(text);
    let of_interface = || {
        let mut entries = nix::ifaddrs::getifaddrs().ok()?.filter(|entry| entry.interface_name == host);
        entries.find_map(|entry| Some(IpAddr::V4(entry.address?.as_sockaddr_in()?.ip())))
    };
    let wrong = || Refused::of("AdvertiseAddr", format_args!("expected an address or an interface, not `{text}`"));
    Ok(Some(SocketAddr::new(host.parse().ok().or_else(of_interface).ok_or_else(wrong)?, port)))
}

/// `POST /swarm/init`.
pub async fn init(State(daemon): State<Daemon>, body: Bytes) -> Result<Json<String>, ApiError> {
    let wanted: Joining = json::read(&body)?;
    alone(&daemon).await?;
    wanted.check()?;
    let body = json!({"advertise": advertised(&wanted.advertise_addr)?});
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
        let found = tokio::net::lookup_host(host_and_port(text)).await;
        controllers.extend(found.map_err(|error| Refused::of("RemoteAddrs", format_args!("`{text}`: {error}")))?);
    }
    if controllers.is_empty() {
        return Err(Refused::of("RemoteAddrs", "the address of a manager is missing").into());
    }
    let advertise = advertised(&wanted.advertise_addr)?;
    let body = json!({"token": wanted.join_token, "controllers": controllers, "advertise": advertise});
    ask(&daemon, routes::CLUSTER_JOIN, body).await?;
    Ok(StatusCode::OK)
}

/// `POST /swarm/leave`.
pub async fn leave(State(daemon): State<Daemon>, parameters: Parameters) -> Result<StatusCode, ApiError> {
    if daemon.cluster.part().await == Part::None {
        return Err(ApiError::NoManager);
    }
    ask(&daemon, routes::CLUSTER_LEAVE, json!({"force": parameters.flag("force")})).await?;
    Ok(StatusCode::OK)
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
