//! The routing table. It is immutable, and a lookup costs the same for any number of routes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;
use stack_proxy::protocol::{self, ANY_HOST, Routes, Timeouts};

use crate::metrics::RouteMetrics;
use crate::options::Options;
use crate::tls::{self, Certificate};
use crate::upstream::{Upstream, Upstreams};

#[derive(Default)]
pub struct Table {
    /// Counts the tables of this process.
    pub epoch: u64,
    exact: HashMap<String, Host>,
    /// By the name after `*.`.
    wildcards: HashMap<String, Host>,
    pub challenges: BTreeMap<String, String>,
    pub alpn_challenges: HashMap<String, Certificate>,
    pub is_drained: bool,
    pub trusted_proxies: Vec<IpNet>,
    pub access_log: bool,
    pub timeouts: Timeouts,
    pub certificate_errors: BTreeMap<String, String>,
}

#[derive(Default)]
pub struct Host {
    pub https: bool,
    pub certificate: Option<Certificate>,
    pub maintenance: Option<Bytes>,
    pub tcp: Option<Arc<Route>>,
    /// Its TLS connections still go to [`Table::passthrough`], because it has no certificate yet.
    pub is_pending: bool,
    root: Option<Arc<Route>>,
    /// The other routes, by path.
    prefixes: HashMap<Vec<u8>, Arc<Route>>,
    /// The length of the longest key of `prefixes`.
    max_prefix: usize,
}

pub struct Route {
    pub host: String,
    pub path: String,
    pub config: protocol::Route,
    pub upstream: Arc<Upstream>,
    pub options: Options,
    pub metrics: Arc<RouteMetrics>,
}

impl Route {
    /// An unchanged route is kept, with its verified passwords and the rates of its clients.
    pub fn new(
        (host, path): (&str, String),
        config: protocol::Route,
        old: Option<&Arc<Self>>,
        upstreams: &mut Upstreams,
    ) -> Arc<Self> {
        let old = old.filter(|old| old.path == path && old.config.service == config.service);
        old.filter(|old| old.config == config).cloned().unwrap_or_else(|| {
            Arc::new(Self {
                host: host.to_owned(),
                path,
                upstream: upstreams.get(&config.upstream),
                options: Options::new(&config, upstreams),
                metrics: old.map(|old| Arc::clone(&old.metrics)).unwrap_or_default(),
                config,
            })
        })
    }

    /// What `strip_path` removes.
    pub fn prefix(&self) -> &str {
        self.config.options.prefix.as_ref().unwrap_or(&self.path)
    }

    pub const fn is_tcp(&self) -> bool {
        self.path.is_empty()
    }

    fn stack(&self) -> Option<&str> {
        self.config.service.split('/').next()
    }

    const fn is_restricted(&self) -> bool {
        self.options.needs_login() || !self.config.allow.is_empty() || self.config.options.is_closed
    }

    /// The route that has replaced this one, if only its services differ. Held requests continue there.
    pub fn successor(&self, table: &Table) -> Option<Arc<Self>> {
        let rules = |route: &Self| {
            let mut config = route.config.clone();
            (config.service, config.upstream, config.hold, config.options.older) = Default::default();
            config.options.prefix = config.strip_path.then(|| route.prefix().to_owned());
            config.options.forward_auth.iter_mut().for_each(|auth| auth.upstream.clear());
            config
        };
        let current =
            table.host(&self.host)?.routes().find(|route| (&route.host, &route.path) == (&self.host, &self.path))?;
        (!std::ptr::eq(self, &**current) && rules(self) == rules(current)).then(|| Arc::clone(current))
    }

    /// Whether both make the same request for a task from that of a client.
    pub fn forwards_like(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|route| {
            let options = &route.config.options;
            let prefix = route.config.strip_path.then(|| route.prefix());
            (prefix, &options.rewrites, &options.request_headers, &options.identity_headers, &options.transport)
        });
        own == others
    }

    /// Whether a request for `other` that takes this route instead bypasses nothing.
    fn stands_for(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || (self.config == other.config && !self.config.strip_path)
    }
}

/// A task could read the path as one of another route, and so bypass that route's access rules.
#[derive(Debug, PartialEq, Eq)]
pub struct AmbiguousPath;

impl Table {
    /// Keeps the counters of `previous`, and its certificate for a host whose new one is invalid.
    pub fn new(routes: Routes, previous: &Self, upstreams: &mut Upstreams) -> Self {
        let Routes {
            generation: _,
            hosts,
            challenges,
            alpn_challenges,
            is_drained,
            trusted_proxies,
            access_log,
            timeouts,
        } = routes;
        let load = |(name, pem): (String, String)| Some((name, Certificate::for_challenge(&pem).ok()?));
        let alpn_challenges = alpn_challenges.into_iter().filter_map(load).collect();
        let mut table =
            Self { challenges, alpn_challenges, is_drained, trusted_proxies, access_log, timeouts, ..Self::default() };
        upstreams.epoch += 1;
        table.epoch = upstreams.epoch;
        for (name, config) in hosts {
            let (hosts, old, key) = match name.strip_prefix("*.") {
                Some(parent) => (&mut table.wildcards, previous.wildcards.get(parent), parent),
                None => (&mut table.exact, previous.exact.get(&name), name.as_str()),
            };
            let old_certificate = old.and_then(|old| old.certificate.as_ref());
            let certificate = config.certificate.and_then(|pem| {
                let loaded = Certificate::load(&pem, old_certificate);
                loaded
                    .map_err(|error| table.certificate_errors.insert(name.clone(), error))
                    .ok()
                    .or_else(|| old_certificate.cloned())
            });
            let maintenance = config.maintenance.map(Bytes::from);
            let mut host = Host { https: config.https, certificate, maintenance, ..Host::default() };
            for (path, config) in config.routes {
                let old = old.and_then(|old| old.longest_prefix(path.as_bytes()));
                host.insert(Route::new((&name, path), config, old, upstreams));
            }
            let old = old.and_then(|old| old.tcp.as_ref());
            host.tcp = config.tcp.map(|config| Route::new((&name, String::new()), config, old, upstreams));
            // Access rules may be delayed, but never bypassed once they have applied.
            let is_open = |route: &Arc<Route>| !route.is_restricted();
            let is_old_proxy = |old: &Route| {
                old.host == ANY_HOST || (old.host != name && host.routes().all(|new| new.stack() != old.stack()))
            };
            let was_passed = || {
                tls::tcp_route(previous, &name).is_some_and(|old| is_old_proxy(old) && !old.config.options.is_closed)
            };
            let is_passed = config.is_passed && host.routes().all(|route| !route.config.options.is_closed);
            host.is_pending =
                host.https && host.certificate.is_none() && (host.routes().all(is_open) || is_passed || was_passed());
            hosts.insert(key.to_owned(), host);
        }
        table
    }

    /// `name` must be lowercase.
    pub fn host(&self, name: &str) -> Option<&Host> {
        self.exact.get(name).or_else(|| self.wildcard(name)).or_else(|| self.exact.get(ANY_HOST))
    }

    fn wildcard(&self, name: &str) -> Option<&Host> {
        self.wildcards.get(name.split_once('.').filter(|(label, _)| !label.is_empty())?.1)
    }

    /// The route of a wildcard that passes a name through.
    pub fn passthrough(&self, name: &str) -> Option<&Arc<Route>> {
        let wider = self.wildcard(name).into_iter().chain(self.exact.get(ANY_HOST));
        wider.flat_map(|host| &host.tcp).find(|route| route.config.options.passthrough)
    }

    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.exact.values().chain(self.wildcards.values()).flat_map(Host::routes)
    }
}

impl Host {
    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.root.iter().chain(self.prefixes.values()).chain(&self.tcp)
    }

    fn insert(&mut self, route: Arc<Route>) {
        if route.path == "/" {
            self.root = Some(route);
        } else {
            self.max_prefix = self.max_prefix.max(route.path.len());
            self.prefixes.insert(route.path.clone().into_bytes(), route);
        }
    }

    /// The path is forwarded unchanged, so each way in which a server may read it must select the same route.
    pub fn route(&self, path: &str) -> Result<Option<&Arc<Route>>, AmbiguousPath> {
        let route = self.longest_prefix(path.as_bytes());
        if self.prefixes.is_empty() || !(path.contains(['%', '\\', ';']) || path.contains("//") || path.contains("/."))
        {
            return Ok(route);
        }
        let decoded: Vec<u8> = percent_encoding::percent_decode_str(path).collect();
        let readings = [clean(path.as_bytes(), false), clean(&decoded, false), clean(&decoded, true), decoded];
        let is_same = |reading: &Vec<u8>| match (route, self.longest_prefix(reading)) {
            (Some(route), Some(other)) => route.stands_for(other),
            (route, other) => route.is_none() && other.is_none(),
        };
        if readings.iter().all(is_same) { Ok(route) } else { Err(AmbiguousPath) }
    }

    /// A prefix matches whole segments.
    fn longest_prefix(&self, path: &[u8]) -> Option<&Arc<Route>> {
        let mut ends =
            (1..=path.len().min(self.max_prefix)).rev().filter(|end| path.get(*end).is_none_or(|next| *next == b'/'));
        ends.find_map(|end| self.prefixes.get(&path[..end])).or(self.root.as_ref())
    }
}

/// Resolves `.`, `..` and empty segments. `is_lenient` also reads `\` as a separator and drops `;parameters`, as IIS and Tomcat do.
fn clean(path: &[u8], is_lenient: bool) -> Vec<u8> {
    let mut segments = Vec::new();
    for segment in path.split(|byte| *byte == b'/' || (is_lenient && *byte == b'\\')) {
        match segment.split(|byte| is_lenient && *byte == b';').next().unwrap_or_default() {
            b"" | b"." => {}
            b".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    segments.into_iter().flat_map(|name| [b"/".as_slice(), name]).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn table(routes: &[(&str, &str)]) -> Table {
        let mut config = Routes::default();
        for (host, path) in routes {
            config.hosts.entry((*host).to_owned()).or_default().routes.insert(
                (*path).to_owned(),
                protocol::Route { upstream: (*path).to_owned(), ..protocol::Route::default() },
            );
        }
        Table::new(config, &Table::default(), &mut Upstreams::new(1))
    }

    fn find(table: &Table, host: &str, path: &str) -> String {
        match table.host(host).map_or(Ok(None), |host| host.route(path)) {
            Ok(Some(route)) => format!("{}{}", route.host, route.path),
            Ok(None) => "none".to_owned(),
            Err(AmbiguousPath) => "ambiguous".to_owned(),
        }
    }

    #[test]
    fn the_exact_host_and_the_longest_prefix_win() {
        let table =
            table(&[("a.test", "/"), ("a.test", "/api"), ("a.test", "/api/v2"), ("*.a.test", "/"), ("b.a.test", "/x")]);
        for (host, path, expected) in [
            ("a.test", "/apiary", "a.test/"),
            ("a.test", "/api", "a.test/api"),
            ("a.test", "/api/v2/x", "a.test/api/v2"),
            ("c.a.test", "/api", "*.a.test/"),
            ("d.c.a.test", "/", "none"),
            (".a.test", "/", "none"),
            ("b.a.test", "/", "none"),
            ("a.test", "/api/group%2Fproject", "a.test/api"),
            ("a.test", "/api//x/./y;z", "a.test/api"),
            ("c.a.test", "/x/../y", "*.a.test/"),
        ] {
            assert_eq!(find(&table, host, path), expected, "{host}{path}");
        }
    }

    #[test]
    fn a_name_without_a_certificate_stays_with_any_wildcard_that_passes_it_through() {
        for wildcard in ["*", "*.test"] {
            let (mut config, mut passed) = (Routes::default(), protocol::Route::default());
            passed.options.passthrough = true;
            config.hosts.entry(wildcard.to_owned()).or_default().tcp = Some(passed);
            config.hosts.entry("a.test".to_owned()).or_default().https = true;
            let table = Table::new(config, &Table::default(), &mut Upstreams::new(1));
            assert_eq!(tls::tcp_route(&table, "a.test").unwrap().host, wildcard);
        }
    }

    #[test]
    fn a_new_proxy_passes_a_protected_name_through_only_if_it_is_told_to() {
        for (is_passed, is_closed) in [(true, false), (false, false), (true, true)] {
            let (mut config, mut passed, mut own) =
                (Routes::default(), protocol::Route::default(), protocol::Route::default());
            (passed.options.passthrough, own.options.is_closed) = (true, is_closed);
            own.allow.push("192.0.2.0/24".parse().unwrap());
            config.hosts.entry("*".to_owned()).or_default().tcp = Some(passed);
            let routes = [("/".to_owned(), own)].into();
            config
                .hosts
                .insert("a.test".to_owned(), protocol::Host { https: true, routes, is_passed, ..Default::default() });
            let table = Table::new(config, &Table::default(), &mut Upstreams::new(1));
            assert_eq!(tls::tcp_route(&table, "a.test").is_some(), is_passed && !is_closed);
        }
    }

    #[test]
    fn a_path_that_could_belong_to_another_route_is_rejected() {
        let table = table(&[("a.test", "/"), ("a.test", "/admin")]);
        for path in [
            "//admin",
            "/x/../admin",
            "/%61dmin",
            "/admin%2Fx",
            "/x/%2e%2e/admin",
            "/admin;x",
            "/x/..;/admin",
            "/x\\..\\admin",
            "/admin/../x",
            "/%61dmin/../x",
        ] {
            assert_eq!(find(&table, "a.test", path), "ambiguous", "{path}");
        }
    }

    proptest! {
        #[test]
        fn no_path_of_the_root_resolves_into_another_route(path in "(/|//|\\.|\\.\\.|%2[eEfF]|%61|a|dmin|admin|;|x){0,10}") {
            let (table, path) = (table(&[("a.test", "/"), ("a.test", "/admin")]), format!("/{path}"));
            let decoded = percent_encoding::percent_decode_str(&path).decode_utf8_lossy();
            let mut resolved = std::path::PathBuf::from("/");
            for part in std::path::Path::new(&*decoded).components() {
                if part == std::path::Component::ParentDir { resolved.pop(); } else { resolved.push(part); }
            }
            prop_assert!(!resolved.starts_with("/admin") || find(&table, "a.test", &path) != "a.test/");
        }
    }
}
