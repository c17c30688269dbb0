//! Pure. What a route does to its requests and responses.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::name::{ServiceKey, StackName};
use crate::time::Milliseconds;

/// Hosts before release 0.4 know none of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RouteOptions {
    pub protocol: RouteProtocol,
    /// The key of a secret with the CAs that verify the certificates of tasks. Without it, any is accepted.
    pub backend_ca: Option<String>,
    /// The server name for TLS to tasks; by default the route's host.
    pub backend_name: Option<String>,
    /// A TCP route sends the client's address first.
    pub proxy_protocol: bool,
    /// By lowercase name. An empty value removes the header.
    pub request_headers: BTreeMap<String, String>,
    pub response_headers: BTreeMap<String, String>,
    pub cors: Option<Cors>,
    pub compress: bool,
    pub max_body_bytes: Option<u64>,
    pub rate_limit: Option<RateLimit>,
    pub forward_auth: Option<ForwardAuth>,
    /// The first one that matches applies, and so for `rewrites`.
    pub redirects: Vec<Replacement>,
    pub rewrites: Vec<Replacement>,
}

impl RouteOptions {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// What tasks speak on the port of a route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RouteProtocol {
    /// HTTP/1.1, and HTTP/2 for gRPC.
    #[default]
    Http,
    /// The same in TLS.
    Https,
    /// HTTP/2 without TLS.
    H2c,
    /// HTTP/2 in TLS.
    H2,
    /// Anything. The server name of the client's TLS handshake selects the route.
    Tcp,
}

impl RouteProtocol {
    pub const ALL: [Self; 5] = [Self::Http, Self::Https, Self::H2c, Self::H2, Self::Tcp];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::H2c => "h2c",
            Self::H2 => "h2",
            Self::Tcp => "tcp",
        }
    }

    #[must_use]
    pub const fn has_tls(self) -> bool {
        matches!(self, Self::Https | Self::H2)
    }
}

/// Cross-origin resource sharing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Cors {
    /// `*` permits all.
    pub origins: Vec<String>,
    /// Empty permits all, and so for `headers`.
    pub methods: Vec<String>,
    pub headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub credentials: bool,
    pub max_age: Option<Milliseconds>,
}

/// For each client on each host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    pub requests: u32,
    pub period: Milliseconds,
    /// How many requests may come at once.
    pub burst: u32,
}

/// A service that decides about each request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ForwardAuth {
    /// `SERVICE` or `STACK/SERVICE`. It must have a route.
    pub service: String,
    /// By default that of its first route.
    pub port: Option<u16>,
    /// With its query.
    pub path: String,
    /// The lowercase names of the headers of its response that the task gets, beside those of Authelia and oauth2-proxy.
    pub headers: Vec<String>,
    /// Replaces 401 with a redirect to this URL, followed by that of the request.
    pub sign_in: Option<String>,
}

impl ForwardAuth {
    /// Those of Authelia and oauth2-proxy.
    const USUAL_HEADERS: [&str; 8] = [
        "remote-user",
        "remote-groups",
        "remote-email",
        "remote-name",
        "x-auth-request-user",
        "x-auth-request-groups",
        "x-auth-request-email",
        "x-auth-request-preferred-username",
    ];

    /// The service, for a route of this stack.
    #[must_use]
    pub fn key(&self, stack: &StackName) -> Option<ServiceKey> {
        if self.service.contains('/') {
            return self.service.parse().ok();
        }
        Some(ServiceKey { stack: stack.clone(), service: self.service.parse().ok()? })
    }

    pub fn identity_headers(&self) -> impl Iterator<Item = &str> {
        self.headers.iter().map(String::as_str).chain(Self::USUAL_HEADERS)
    }
}

/// Replaces each match of a regular expression.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Replacement {
    pub pattern: String,
    /// `$1` and `${name}` are groups of the pattern.
    pub to: String,
    /// A redirect that matches the whole URL instead of the path.
    pub matches_url: bool,
    /// A redirect with 308 instead of 307.
    pub permanent: bool,
}
