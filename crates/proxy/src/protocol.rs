//! Pure. Messages on the control socket: one line of JSON each way.
//!
//! `stackd` replaces a proxy of another build before it configures one, so only [`Request::Status`], [`Request::HandOver`] and
//! [`Request::Stop`] must stay compatible between releases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The maximum size of a message, in bytes.
pub const MAX_LINE: u64 = 256 << 20;
/// Answers 200 on any host name, or without one, for the health checks of load balancers.
pub const HEALTH_PATH: &str = "/.well-known/stack-health";
/// The access log in the log directory, and its predecessor.
pub const LOG_FILES: [&str; 2] = ["access.log", "access.log.1"];

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// The proxy accepts connections after the first update with routes.
    Update(Box<Update>),
    Status,
    Metrics,
    /// The requests that have ended since the last time.
    TakeRequestCounts,
    /// A successor asks for the listening sockets. The response is one byte with their file descriptors.
    HandOver,
    /// Stop accepting, and exit once the open connections have ended.
    Stop,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    Status(Status),
    /// OpenMetrics text without the end marker.
    Metrics(String),
    /// By service. Those without requests are absent.
    RequestCounts(BTreeMap<String, RequestCounts>),
    Failed(String),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    pub requests: u64,
    /// Those with a status from 500.
    pub errors: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub pid: u32,
    /// Identifies the program file and the arguments that it was started with.
    pub build: String,
    /// The generation of its routes. `None` before the first update.
    pub generation: Option<u64>,
    /// The lowest revision that may have removed a backend which still has requests.
    pub draining_since: Option<u64>,
    /// Those of HTTP and HTTPS.
    pub addresses: Vec<SocketAddr>,
    pub connections: u64,
    /// Why certificates could not be loaded, by host name.
    pub certificate_errors: BTreeMap<String, String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Update {
    /// `None` keeps the current routes.
    pub routes: Option<Routes>,
    /// The revision of the cluster's state that `backends` reflects.
    pub revision: u64,
    pub backends: Backends,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backends {
    /// The ready tasks, by the name of their upstream.
    pub ready: BTreeMap<String, Vec<Endpoint>>,
    /// Tasks that finish their requests. Any other task that is no longer ready may never respond.
    pub draining: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// The same on all hosts, because sticky cookies are derived from it.
    pub task: String,
    /// It gets the request unless another backend has fewer.
    pub preferred: bool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Routes {
    pub generation: u64,
    /// By lowercase name. `*.example.com` matches one label.
    pub hosts: BTreeMap<String, Host>,
    /// The responses to HTTP-01 challenges, by token.
    pub challenges: BTreeMap<String, String>,
    /// The clients whose `X-Forwarded-*` headers are believed.
    pub trusted_proxies: Vec<IpNet>,
    pub access_log: bool,
    pub timeouts: Timeouts,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Host {
    /// Plain requests are redirected to HTTPS.
    pub https: bool,
    /// The certificate chain and its private key, in PEM.
    pub certificate: Option<String>,
    /// An HTML page that replaces all responses.
    pub maintenance: Option<String>,
    /// By path prefix: `/`, or a path without a trailing slash.
    pub routes: BTreeMap<String, Route>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Route {
    /// For metrics and the access log.
    pub service: String,
    /// The key in [`Backends::ready`].
    pub upstream: String,
    /// The base URL of a redirect, which replaces the upstream.
    pub redirect: Option<String>,
    pub strip_path: bool,
    pub sticky: bool,
    /// The permitted clients. Empty permits all.
    pub allow: Vec<IpNet>,
    /// The bcrypt hashes of the permitted users. `None` permits all.
    pub users: Option<BTreeMap<String, String>>,
    /// How long requests wait for a backend.
    pub hold: Duration,
    /// How long a backend may be silent before it responds.
    pub timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timeouts {
    /// From the accept to the end of the first request's headers, including the TLS handshake.
    pub first_request: Duration,
    /// From a response to the end of the next request's headers.
    pub idle: Duration,
    /// How long a client may pause in a request body.
    pub upload: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { first_request: Duration::from_secs(10), idle: Duration::from_secs(120), upload: Duration::from_secs(60) }
    }
}
