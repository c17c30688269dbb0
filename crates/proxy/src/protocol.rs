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
/// Answers on any host name, or without one, for the health checks of load balancers.
pub const HEALTH_PATH: &str = "/.well-known/stack-health";
/// The key in [`Routes::hosts`] that matches all other names.
pub const ANY_HOST: &str = "*";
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
    /// Tries the protocols of the routes to these upstreams.
    ProbeProtocols(BTreeSet<String>),
    /// Tries a protocol with a task that need not be a backend yet.
    ProbeTask(SocketAddr, ProtocolProbe),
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
    /// The upstreams that speak another one.
    Mismatches(BTreeSet<String>),
    /// Whether the task speaks another one. `None` if it does not react.
    Mismatch(Option<bool>),
    Failed(String),
}

#[derive(Clone, Serialize, Deserialize)]
pub struct ProtocolProbe {
    pub host: String,
    pub transport: Transport,
    pub passthrough: bool,
    pub proxy_protocol: bool,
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
    /// `stackd` reaches no leader, so the backends may be stale.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_leaderless: bool,
}

/// A proxy of an earlier release serves until its successor has started, and rejects unknown fields.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backends {
    /// The ready tasks, by the name of their upstream.
    pub ready: BTreeMap<String, Vec<Endpoint>>,
    /// Tasks that finish their requests when they leave an upstream. Any other task may never respond.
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
    /// The certificates and keys for TLS-ALPN-01 challenges, by host name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub alpn_challenges: BTreeMap<String, String>,
    /// Load balancers should take this host out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_drained: bool,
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
    /// Gets the TLS connections for this name, instead of `routes`.
    #[serde(skip_serializing_if = "is_default")]
    pub tcp: Option<Route>,
    /// Until it has a certificate, a wildcard passes it through although it has access rules.
    #[serde(skip_serializing_if = "is_default")]
    pub is_passed: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    #[serde(skip_serializing_if = "is_default")]
    pub options: Options,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    pub transport: Transport,
    /// A TCP route that leaves the TLS handshake to the task.
    pub passthrough: bool,
    /// A TCP route that first sends the client's address, in version 1 of the PROXY protocol.
    pub proxy_protocol: bool,
    /// Its access rules are unknown, so it rejects all requests.
    pub is_closed: bool,
    /// An empty value removes the header.
    pub request_headers: BTreeMap<String, String>,
    pub response_headers: BTreeMap<String, String>,
    /// Lowercase names that only an authentication service may set.
    pub identity_headers: BTreeSet<String>,
    pub cors: Option<Cors>,
    pub compress: bool,
    pub max_body_bytes: Option<u64>,
    pub rate_limit: Option<RateLimit>,
    pub forward_auth: Option<ForwardAuth>,
    pub redirects: Vec<Replacement>,
    pub rewrites: Vec<Replacement>,
    /// What `strip_path` removes. By default the route's path.
    pub prefix: Option<String>,
    pub older: Vec<OlderTasks>,
}

/// Tasks that get their requests with the transport, path and request headers of another route.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OlderTasks {
    /// See [`Endpoint::task`].
    pub tasks: Vec<String>,
    pub route: Route,
}

/// How the proxy connects to tasks.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Transport {
    /// Otherwise only gRPC uses it.
    pub http2: bool,
    pub tls: bool,
    /// Without one, it is the task's address.
    pub server_name: Option<String>,
    /// The CAs that verify tasks, in PEM. `None` accepts any certificate.
    pub roots: Option<String>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cors {
    /// `*` permits all.
    pub origins: Vec<String>,
    /// Empty permits those that a preflight asks for, and so for `headers`.
    pub methods: Vec<String>,
    pub headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub credentials: bool,
    pub max_age: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The average time between the requests of a client.
    pub interval: Duration,
    pub burst: u32,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForwardAuth {
    /// The key in [`Backends::ready`].
    pub upstream: String,
    pub transport: Transport,
    pub older: Vec<OlderTasks>,
    /// With its query.
    pub path: String,
    /// Those of its response that the task gets.
    pub headers: Vec<String>,
    /// Replaces 401 with a redirect to this URL, followed by that of the request.
    pub sign_in: Option<String>,
}

/// Replaces each match of a regular expression.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Replacement {
    pub pattern: String,
    pub to: String,
    /// A redirect that matches the whole URL instead of the path.
    pub matches_url: bool,
    pub is_permanent: bool,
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
