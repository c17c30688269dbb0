//! The ingress: routes, certificates, settings and the access log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::ingress::{
    AcmeSettings, BackendProtocol, IngressDocument, IngressRoute, IngressSettings, RestoredRoutes,
};
use stack_model::{NodeId, ServiceKey, Timestamp};
use utoipa::{IntoParams, ToSchema};

/// `GET /v1/ingress`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct IngressView {
    /// The revision that last changed what the proxies serve.
    pub generation: u64,
    /// Sorted by host and path.
    pub routes: Vec<RouteView>,
    /// The proxies of all nodes. Empty if `routes` is.
    pub proxies: Vec<ProxyView>,
    pub settings: IngressSettings,
    /// `None` until an operator has created the account.
    pub acme: Option<AcmeSettings>,
    /// The server or program for DNS-01.
    pub dns: Option<String>,
    /// The certificate of the CA for `tls: internal`, in PEM.
    pub internal_ca: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RouteView {
    pub url: String,
    /// `stack/service`.
    pub service: ServiceKey,
    pub route: IngressRoute,
    /// `stack/service:port` of the former tasks, or the wildcard of another stack, while that still gets its requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_by: Option<String>,
    /// The tasks that get its requests.
    pub backends: Vec<BackendView>,
    /// Hosts have just tried to connect to their backends, and none accepted.
    pub refused: bool,
    /// `None` for `tls: none` and `tls: passthrough`.
    pub certificate: Option<CertificateView>,
    /// Its host shows the maintenance page.
    pub maintenance: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackendView {
    pub task: stack_model::TaskId,
    pub node_name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CertificateView {
    /// `None` until the first certificate is issued.
    pub expires_at: Option<Timestamp>,
    /// An order is due or in progress, and has not failed.
    pub ordering: bool,
    /// When the next order is due. `None` for a certificate from a secret.
    pub next_order_at: Option<Timestamp>,
    /// Why the last order failed.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProxyView {
    pub node_name: String,
    /// The node is down. If only its `stackd` is, the proxy still serves the routes that it had.
    pub down: bool,
    pub status: ProxyStatus,
}

/// The proxy of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ProxyStatus {
    /// The host's configuration turns it off.
    pub disabled: bool,
    /// The generation that it serves. `None` if it does not run.
    pub generation: Option<u64>,
    pub pid: Option<u32>,
    /// Open connections of clients.
    pub connections: u64,
    /// Why it does not run, or could not start. With a probe, also why it reaches no tasks.
    pub problem: Option<String>,
    /// Why certificates could not be loaded, by host name.
    pub certificate_errors: BTreeMap<String, String>,
    /// The results of a probe: whether a task on this host accepts connections, by `stack/service:port`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub accepts: BTreeMap<String, bool>,
    /// What it has closed, because a restore would have opened it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredRoutes>,
}

impl ProxyStatus {
    /// Whether waiting for this generation is over: it is served, or will not be.
    #[must_use]
    pub fn is_settled(&self, generation: u64) -> bool {
        self.disabled || self.problem.is_some() || self.generation >= Some(generation)
    }
}

/// `PUT /v1/ingress/acme`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcmeRequest {
    pub settings: AcmeSettings,
    /// The operator accepts the CA's terms of service. Must be true.
    pub accept_terms: bool,
}

/// `PUT /v1/ingress/maintenance/{host}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MaintenanceRequest {
    /// An HTML page. `None` selects a plain one.
    pub page: Option<String>,
}

/// `GET /v1/ingress/log`, and the request of the controller to each host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AccessLogQuery {
    /// Only requests for this host name, or for the routes of this wildcard.
    pub host: Option<String>,
    /// The number of lines; 100 by default, and at most 10,000.
    pub tail: Option<usize>,
}

impl AccessLogQuery {
    pub const MAX_TAIL: usize = 10_000;

    #[must_use]
    pub fn lines(&self) -> usize {
        self.tail.unwrap_or(100).min(Self::MAX_TAIL)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessLogView {
    /// Oldest first.
    pub lines: Vec<AccessLogLine>,
    /// Why the lines of some nodes are missing, by their names.
    pub missing: BTreeMap<String, String>,
}

/// One request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessLogLine {
    /// When it ended.
    pub time: Timestamp,
    /// The node that received it.
    #[serde(default)]
    pub node_name: String,
    pub client: String,
    pub method: String,
    pub host: String,
    /// Without the query, which may contain tokens.
    pub path: String,
    pub protocol: String,
    /// 499 if the client left before the response.
    pub status: u16,
    /// The size of the response body.
    pub bytes: u64,
    pub milliseconds: u64,
    /// The host and path of its route.
    pub route: Option<Vec<String>>,
    pub service: Option<String>,
    /// The address of the task that responded.
    pub backend: Option<String>,
    pub user_agent: Option<String>,
}

/// `POST /v1/host/ingress`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProxyRequest {
    /// If no proxy runs, report what would keep one from starting.
    pub preflight: bool,
    /// Connect to the host's own backends whose `stack/service:port` starts with this.
    pub probe: Option<String>,
    /// Connect to a task on the host. Its address is the key of the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect: Option<TaskProbe>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskProbe {
    #[schema(value_type = String)]
    pub address: std::net::SocketAddr,
    pub protocol: Option<BackendProtocol>,
    /// The content of the protocol's CA.
    pub ca: Option<stack_model::Content>,
}

/// `POST /v1/node/ingress`: a long poll that returns when the generation differs, or after 30 s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct IngressRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The generation of the document that the node has.
    pub known: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct IngressResponse {
    /// `None` if the poll timed out.
    pub document: Option<IngressDocument>,
}
