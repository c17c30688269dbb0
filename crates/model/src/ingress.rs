//! Pure. The HTTP ingress: the routes of services, the cluster's settings, and the document that each host serves.

mod backend;
mod options;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::backend::{AwaitedPort, BackendProtocol};
pub use self::options::{Cors, ForwardAuth, RateLimit, Replacement, RouteOptions, RouteProtocol};
pub use self::restore::RestoredRoutes;
use crate::files::Content;
use crate::id::TaskId;
use crate::name::ServiceKey;
use crate::spec::is_false;
use crate::time::Milliseconds;

/// The TCP ports of the proxy on every host: HTTP and HTTPS.
pub const PORTS: [u16; 2] = [80, 443];
/// The `host` of the routes for all names without a route of their own.
pub const ANY_HOST: &str = "*";

/// Sends the requests for a host name and a path to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct IngressRoute {
    /// A lowercase DNS name. `*.example.com` matches one label, and `*` every other name.
    pub host: String,
    /// `/`, or a prefix of whole segments without a trailing slash.
    pub path: String,
    /// The port of the tasks. A route has either this or `redirect`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// A URL without a trailing slash, to which the request's path and query are appended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect: Option<String>,
    /// The source of the host's certificate.
    #[serde(default)]
    pub tls: Tls,
    /// Remove `path` from the request.
    #[serde(default, skip_serializing_if = "is_false")]
    pub strip_path: bool,
    /// Keep a browser on one task with a cookie.
    #[serde(default, skip_serializing_if = "is_false")]
    pub sticky: bool,
    /// The permitted client networks. Empty permits all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub allow: Vec<IpNet>,
    /// The key of a secret in `htpasswd` format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basic_auth: Option<String>,
    /// How long requests wait while the service has no ready task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Milliseconds>,
    /// How long a task may be silent before its response begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Milliseconds>,
    #[serde(default, skip_serializing_if = "RouteOptions::is_default")]
    pub options: Box<RouteOptions>,
}

impl IngressRoute {
    pub const DEFAULT_HOLD: Milliseconds = Milliseconds::from_seconds(30);
    pub const DEFAULT_TIMEOUT: Milliseconds = Milliseconds::from_seconds(300);

    /// A route for all paths of a host, with a certificate by ACME.
    #[must_use]
    pub fn new(host: &str, port: u16) -> Self {
        Self {
            host: host.to_owned(),
            path: "/".to_owned(),
            port: Some(port),
            redirect: None,
            tls: Tls::Acme,
            strip_path: false,
            sticky: false,
            allow: Vec::new(),
            basic_auth: None,
            hold: None,
            timeout: None,
            options: Box::default(),
        }
    }

    #[must_use]
    pub fn url(&self) -> String {
        if self.is_tcp() {
            return format!("tls://{}", self.host);
        }
        format!("{}://{}{}", if self.tls == Tls::None { "http" } else { "https" }, self.host, self.path)
    }

    /// The keys of the stack's secrets that the proxy reads.
    pub fn secrets(&self) -> impl Iterator<Item = &String> {
        self.tls.secrets().chain(&self.basic_auth).chain(&self.options.backend_ca)
    }

    #[must_use]
    pub fn is_tcp(&self) -> bool {
        self.options.protocol == RouteProtocol::Tcp
    }

    /// Connects to its tasks as `other` does.
    #[must_use]
    pub fn with_transport_of(mut self, other: &Self) -> Self {
        (self.port, self.options.protocol) = (other.port, other.options.protocol);
        self.options.backend_ca.clone_from(&other.options.backend_ca);
        self.options.backend_name.clone_from(&other.options.backend_name);
        self
    }

    /// Whether release 0.3 can read and serve it.
    #[must_use]
    pub fn is_in_0_3(&self) -> bool {
        self.options.is_default() && self.host != ANY_HOST && !matches!(self.tls, Tls::AcmeTls | Tls::Passthrough)
    }

    /// Whether this route of an authentication service leads to the port that `auth` asks.
    #[must_use]
    pub fn can_authenticate(&self, auth: &ForwardAuth) -> bool {
        !self.is_tcp() && self.port.is_some_and(|port| auth.port.is_none_or(|asked| asked == port))
    }

    /// An access rule that `previous` has and this route lacks.
    #[must_use]
    pub fn lost_rule(&self, previous: &Self) -> Option<&'static str> {
        let basic_auth = previous.basic_auth.is_some() && self.basic_auth.is_none();
        let allow = !previous.allow.is_empty() && self.allow.is_empty();
        let forward_auth = previous.options.forward_auth.is_some() && self.options.forward_auth.is_none();
        basic_auth.then_some("basic_auth").or(allow.then_some("allow")).or(forward_auth.then_some("forward_auth"))
    }

    /// Whether its `allow` permits an address that that of `other` does not.
    #[must_use]
    pub fn allows_more_than(&self, other: &Self) -> bool {
        let is_new = |own: &IpNet| !other.allow.iter().any(|network| network.contains(own));
        !other.allow.is_empty() && (self.allow.is_empty() || self.allow.iter().any(is_new))
    }

    /// Names the tasks and the port that it leads to. Routes with the same target share it.
    #[must_use]
    pub fn upstream(&self, service: &ServiceKey) -> String {
        format!("{service}:{}", self.port.unwrap_or(0))
    }

    /// Whether both routes get the same requests.
    #[must_use]
    pub fn has_same_address(&self, other: &Self) -> bool {
        (&self.host, &self.path, self.is_tcp()) == (&other.host, &other.path, other.is_tcp())
    }

    #[must_use]
    pub fn challenge(&self) -> Challenge {
        match self.tls {
            _ if self.needs_dns() => Challenge::Dns,
            Tls::AcmeTls => Challenge::TlsAlpn,
            _ => Challenge::Http,
        }
    }

    /// Whether its certificate needs the DNS-01 challenge.
    #[must_use]
    pub fn needs_dns(&self) -> bool {
        self.tls == Tls::AcmeDns || (self.tls == Tls::Acme && self.host.starts_with("*."))
    }
}

/// The wildcard that matches a name.
#[must_use]
pub fn wildcard_of(host: &str) -> String {
    format!("*.{}", host.split_once('.').map_or("", |(_, parent)| parent))
}

/// The route that gets the requests for a host and a path.
pub fn serving_route<'a>(
    routes: impl Iterator<Item = &'a IngressRoute> + Clone,
    host: &str,
    path: &str,
) -> Option<&'a IngressRoute> {
    let wildcard = wildcard_of(host);
    let host = [host, &wildcard, ANY_HOST].into_iter().find(|host| routes.clone().any(|route| route.host == *host))?;
    let is_prefix = |prefix: &str| {
        path.strip_prefix(prefix.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    routes.filter(|route| route.host == host && is_prefix(&route.path)).max_by_key(|route| route.path.len())
}

/// [`serving_route`], where `is_tcp` decides if the name has a TCP route beside routes for plain HTTP.
pub fn serving_route_as<'a>(
    routes: impl Iterator<Item = &'a IngressRoute> + Clone,
    host: &str,
    path: &str,
    is_tcp: bool,
) -> Option<&'a IngressRoute> {
    let any = serving_route(routes.clone(), host, path)?;
    serving_route(routes.filter(|route| route.host == any.host && route.is_tcp() == is_tcp), host, path).or(Some(any))
}

/// How an ACME CA validates a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Challenge {
    Http,
    Dns,
    TlsAlpn,
}

/// The source of a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Tls {
    /// The cluster's ACME account, with HTTP-01, or DNS-01 for a wildcard.
    #[default]
    Acme,
    /// The cluster's ACME account, with DNS-01.
    AcmeDns,
    /// The cluster's ACME account, with TLS-ALPN-01.
    AcmeTls,
    /// The tasks have the certificate, and get the encrypted connection.
    Passthrough,
    /// The CA of the ingress.
    Internal,
    /// Plain HTTP.
    None,
    /// Secrets of the stack, in PEM.
    Secret {
        /// The key of the secret with the chain.
        certificate: String,
        /// The key of the secret with the private key, unless `certificate` has it too.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key: Option<String>,
    },
}

impl Tls {
    pub fn secrets(&self) -> impl Iterator<Item = &String> {
        let keys = match self {
            Self::Secret { certificate, key } => [Some(certificate), key.as_ref()],
            Self::Acme | Self::AcmeDns | Self::AcmeTls | Self::Passthrough | Self::Internal | Self::None => {
                [None, None]
            }
        };
        keys.into_iter().flatten()
    }

    #[must_use]
    pub const fn is_acme(&self) -> bool {
        matches!(self, Self::Acme | Self::AcmeDns | Self::AcmeTls)
    }

    /// Whether the proxy has a certificate.
    #[must_use]
    pub const fn is_terminated(&self) -> bool {
        !matches!(self, Self::None | Self::Passthrough)
    }

    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Acme => "acme",
            Self::AcmeDns => "acme-dns",
            Self::AcmeTls => "acme-tls",
            Self::Passthrough => "passthrough",
            Self::Internal => "internal",
            Self::None => "none",
            Self::Secret { .. } => "secret",
        }
    }
}

/// The settings of all proxies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct IngressSettings {
    /// The networks of the CDNs and load balancers whose `X-Forwarded-*` headers are believed.
    #[schema(value_type = Vec<String>)]
    pub trusted_proxies: Vec<IpNet>,
    /// Whether each host logs its requests.
    pub access_log: bool,
}

impl Default for IngressSettings {
    fn default() -> Self {
        Self { trusted_proxies: Vec::new(), access_log: true }
    }
}

/// An ACME CA, and how to order from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcmeSettings {
    /// The URL of its directory.
    pub directory: String,
    /// The contact of the account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// The certificate profile, such as `tlsserver`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// A root certificate in PEM for the connection to a private CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<String>,
}

/// How the leader publishes the TXT records of DNS-01.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DnsSettings {
    pub provider: DnsProvider,
    /// How long a record takes to reach all authoritative servers.
    pub delay: Milliseconds,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DnsProvider {
    /// Dynamic updates over TCP, signed with TSIG.
    Rfc2136 {
        /// `HOST:PORT` of the primary server.
        server: String,
        key_name: String,
        /// `hmac-sha256`, `hmac-sha384` or `hmac-sha512`.
        algorithm: String,
        key: Content,
    },
    /// A program on every controller, called as `PROGRAM present|cleanup NAME VALUE`.
    Command {
        #[schema(value_type = String)]
        program: PathBuf,
    },
    /// An ACME client on every controller, such as lego. Called as `PROGRAM NAME`, it reads a CSR and prints the chain.
    Client {
        #[schema(value_type = String)]
        program: PathBuf,
    },
}

/// Everything that a proxy serves, except the addresses of tasks. Those are in the network documents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct IngressDocument {
    /// The revision that last changed it.
    pub generation: u64,
    pub routes: Vec<ServedRoute>,
    /// Chains with their private keys in PEM, by host name.
    pub certificates: BTreeMap<String, Content>,
    /// The responses to HTTP-01 challenges, by token.
    pub challenges: BTreeMap<String, String>,
    /// HTML pages by host name.
    pub maintenance: BTreeMap<String, String>,
    pub settings: IngressSettings,
    /// The certificates and keys for TLS-ALPN-01 challenges, by host name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub alpn_challenges: BTreeMap<String, Content>,
    /// The names that the wildcard of another stack still passes through, in spite of their access rules: they have had no certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passed_names: Vec<String>,
    /// The host that gets this document is drained.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_drained: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredRoutes>,
}

impl IngressDocument {
    #[must_use]
    pub fn serving(&self, host: &str, path: &str) -> Option<&ServedRoute> {
        self.serving_as(host, path, false)
    }

    /// See [`serving_route_as`].
    #[must_use]
    pub fn serving_as(&self, host: &str, path: &str, is_tcp: bool) -> Option<&ServedRoute> {
        let route = serving_route_as(self.routes.iter().map(|served| &served.route), host, path, is_tcp)?;
        self.routes.iter().find(|served| std::ptr::eq(&served.route, route))
    }

    /// Gives an address a route of its own, if it has only that of a wildcard or of a shorter path.
    pub fn split_off(&mut self, host: &str, path: &str, is_tcp: bool) -> Option<&mut ServedRoute> {
        let wildcard = self.serving(host, path)?.route.host.clone();
        if wildcard != host {
            let mut inherited: Vec<_> =
                self.routes.iter().filter(|served| served.route.host == wildcard).cloned().collect();
            inherited.iter_mut().for_each(|served| host.clone_into(&mut served.route.host));
            self.routes.extend(inherited);
            self.certificates.extend(self.certificates.get(&wildcard).map(|pem| (host.to_owned(), pem.clone())));
            self.maintenance.extend(self.maintenance.get(&wildcard).map(|page| (host.to_owned(), page.clone())));
        }
        if let Some(mut own) = self.serving_as(host, path, is_tcp).filter(|served| served.route.path != path).cloned() {
            let shorter = std::mem::replace(&mut own.route.path, path.to_owned());
            own.prefix.get_or_insert(shorter);
            self.routes.push(own);
        }
        let own = self.routes.iter_mut().filter(|served| served.route.host == host && served.route.path == path);
        own.min_by_key(|served| served.route.is_tcp() != is_tcp)
    }
}

/// A route with the state of its service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ServedRoute {
    pub service: ServiceKey,
    pub route: IngressRoute,
    /// The content of the route's `basic_auth`.
    pub users: Option<Content>,
    /// The service has canaries, which must get their share of the requests on every host.
    pub has_canaries: bool,
    /// The service has no replicas, so requests are not held.
    pub is_stopped: bool,
    /// During a rollout that changes the port: the old port, and the tasks that still have it.
    pub previous: Option<PreviousPort>,
    /// While the route moves between two services: the tasks whose versions do not have it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub excluded: BTreeSet<TaskId>,
    /// The content of its `backend_ca`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_ca: Option<Content>,
    /// The index of the route whose tasks answer its `forward_auth`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authenticator: Option<usize>,
    /// What `strip_path` removes, if that is not the route's path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Takes precedence over `previous`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older: Vec<OlderTasks>,
}

impl ServedRoute {
    /// The port on which a task gets the requests.
    #[must_use]
    pub fn port_of(&self, task: TaskId) -> Option<u16> {
        let older = self.older.iter().find(|older| older.tasks.contains(&task)).and_then(|older| older.route.port);
        let previous = self.previous.as_ref().filter(|previous| previous.tasks.contains(&task));
        older.or(previous.map(|previous| previous.port)).or(self.route.port)
    }
}

/// Tasks that a release replaces, and the route of their version. Only its port, protocol, path and request headers count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OlderTasks {
    pub tasks: BTreeSet<TaskId>,
    pub route: IngressRoute,
    pub backend_ca: Option<Content>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PreviousPort {
    pub port: u16,
    /// The revision that changed the port. Later versions of the service have the new one.
    pub until: u64,
    pub tasks: BTreeSet<TaskId>,
}

/// Reads an `htpasswd` file into bcrypt hashes by user.
///
/// # Errors
/// The reason quotes nothing of the file.
pub fn users(content: &Content) -> Result<BTreeMap<String, String>, String> {
    let text = str::from_utf8(&content.0).map_err(|_| "it is not UTF-8 text")?.trim_start_matches('\u{feff}');
    let lines =
        (1_usize..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let user = |(number, line): (usize, &str)| {
        let is_bcrypt =
            |hash: &str| hash.len() == 60 && ["$2a$", "$2b$", "$2y$"].iter().any(|prefix| hash.starts_with(prefix));
        let entry = line
            .split_once(':')
            .filter(|(name, hash)| !name.is_empty() && !name.contains(char::is_control) && is_bcrypt(hash));
        entry
            .map(|(name, hash)| (name.to_owned(), hash.to_owned()))
            .ok_or(format!("line {number} is not `USER:BCRYPT_HASH`"))
    };
    let users: BTreeMap<_, _> = lines.map(user).collect::<Result<_, _>>()?;
    if users.is_empty() { Err("it has no user".to_owned()) } else { Ok(users) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn htpasswd_files_are_read_as_editors_save_them() {
        let hash = format!("$2y$05${}", "a".repeat(53));
        let read = |text: String| users(&Content(text.into_bytes()));
        assert_eq!(
            read(format!("\u{feff}# team\r\nann:{hash} \r\n\r\n")),
            Ok([("ann".to_owned(), hash.clone())].into())
        );
        assert_eq!(read(format!("ann:{hash}\nbob:$apr1$x$y")).unwrap_err(), "line 2 is not `USER:BCRYPT_HASH`");
        assert_eq!(read("\n".to_owned()).unwrap_err(), "it has no user");
    }
}
