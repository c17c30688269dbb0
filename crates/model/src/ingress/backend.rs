//! Pure. What a route expects of a task, for probes before it gets requests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{IngressRoute, RouteProtocol, Tls};
use crate::ContentId;
use crate::report::Port;
use crate::spec::Protocol;

/// A port on which a task must accept connections before it first becomes ready.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AwaitedPort {
    pub port: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<BackendProtocol>,
    /// It needs a bound UDP socket instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_udp: bool,
}

impl From<Port> for AwaitedPort {
    fn from(port: Port) -> Self {
        Self { port: port.number, protocol: None, is_udp: port.protocol == Protocol::Udp }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackendProtocol {
    /// `tcp` stands for `tls: passthrough`.
    pub protocol: RouteProtocol,
    pub server_name: String,
    pub ca: Option<ContentId>,
    pub proxy_protocol: bool,
}

impl IngressRoute {
    /// The name that the certificate of a task must have. It may be a wildcard.
    #[must_use]
    pub fn server_name(&self) -> &str {
        self.options.backend_name.as_ref().unwrap_or(&self.host)
    }

    /// `None` if tasks may speak anything. `secrets` has the keys of the stack file.
    #[must_use]
    pub fn backend_protocol(&self, secrets: &BTreeMap<String, ContentId>) -> Option<BackendProtocol> {
        (!self.is_tcp() || self.tls == Tls::Passthrough).then(|| BackendProtocol {
            protocol: if self.is_tcp() { RouteProtocol::Tcp } else { self.options.protocol },
            server_name: self.server_name().to_owned(),
            ca: self.options.backend_ca.as_ref().and_then(|name| secrets.get(name)).cloned(),
            proxy_protocol: self.options.proxy_protocol,
        })
    }
}
