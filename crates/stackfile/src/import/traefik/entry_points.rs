//! Pure. Traefik's entry points, and whether the public reaches them.

use std::collections::BTreeSet;

use super::{Settings, is_true};
use crate::import::{Service, comma_separated, text};

/// Settings that a route has by itself, that are translated elsewhere, or that admit and reject no request.
const HARMLESS: [&str; 12] = [
    "address",
    "asdefault",
    "forwardedheaders.",
    "http.middlewares",
    "http.redirections.",
    "http.tls",
    "http2.",
    "http3",
    "observability.",
    "reuseport",
    "transport.",
    "udp.",
];

#[derive(Default)]
pub(super) struct EntryPoints<'a> {
    /// By `NAME.KEY`.
    pub settings: Settings,
    /// The services that run Traefik.
    pub proxies: Vec<&'a Service<'a>>,
}

/// In a move site by site, the ingress is in front of the old proxy.
fn is_behind_ingress(proxy: &Service<'_>) -> bool {
    !proxy.keys["x-stack-ingress"].is_null()
}

impl EntryPoints<'_> {
    /// Without Traefik's arguments, only the customary names tell.
    fn container_port(&self, name: &str) -> Option<&str> {
        match (self.settings.get(&format!("{name}.address")), name) {
            (Some(address), _) => {
                address.trim_end_matches("/tcp").strip_prefix(':').or(address.strip_prefix("0.0.0.0:"))
            }
            (None, "web" | "http") => Some("80"),
            (None, "websecure" | "web-secure" | "https") => Some("443"),
            (None, _) => None,
        }
    }

    /// 80 or 443, if an entry point stands for that port and is published on all addresses.
    pub fn public_port(&self, name: &str) -> Option<u16> {
        let standard = |port: &str| port.parse().ok().filter(|port| [80, 443].contains(port));
        let own = self.container_port(name)?;
        let is_direct = |proxy: &&Service<'_>| proxy.keys["network_mode"] == "host" || is_behind_ingress(proxy);
        if self.proxies.is_empty() || self.proxies.iter().any(is_direct) {
            return standard(own);
        }
        let ports = self.proxies.iter().flat_map(|proxy| proxy.items("ports"));
        let ports = ports.filter(|port| text(&port["target"]) == own && port["protocol"] != "udp");
        let public = ports.filter(|port| ["", "0.0.0.0", "::"].contains(&text(&port["host_ip"]).as_str()));
        let published: Vec<String> = public.map(|port| text(&port["published"])).collect();
        published.iter().find_map(|port| standard(port)).or_else(|| published.first().and(standard(own)))
    }

    fn names(&self) -> BTreeSet<&str> {
        self.settings.keys().filter_map(|key| key.strip_suffix(".address")).collect()
    }

    /// Empty if it has all.
    pub fn of_router(&self, router: &Settings) -> Vec<String> {
        let named = comma_separated(router.get("entrypoints").map_or("", String::as_str));
        let chosen = self.settings.iter().filter(|(_, value)| is_true(value));
        let defaults = chosen.filter_map(|(key, _)| key.strip_suffix(".asdefault")).filter(|_| named.is_empty());
        named.iter().copied().chain(defaults).map(str::to_ascii_lowercase).collect()
    }

    /// Whether one gives TLS to its routers.
    pub fn any_has_tls(&self) -> bool {
        self.settings.iter().any(|(key, value)| key.contains(".http.tls") && value != "false")
    }

    /// What a router with these entry points would lose.
    pub fn gaps(&self, used: &[&str]) -> Vec<String> {
        let all = self.names();
        let mut private: Vec<&str> = used.iter().copied().filter(|name| self.public_port(name).is_none()).collect();
        if used.is_empty() && all.iter().all(|name| self.public_port(name).is_none()) {
            private.extend(all);
        }
        let private =
            private.iter().map(|name| format!("the entry point `{name}`, which may not be public port 80 or 443"));
        let unread = self.settings.iter().filter_map(|(key, value)| {
            let (name, setting) = key.split_once('.')?;
            let is_used = used.contains(&name) || (used.is_empty() && self.public_port(name).is_some());
            let is_harmless = HARMLESS.iter().any(|start| setting.starts_with(start))
                || (setting.starts_with("http.encodedcharacters.") && is_true(value))
                || (setting.starts_with("proxyprotocol.") && self.proxies.iter().any(|one| is_behind_ingress(one)));
            (is_used && !is_harmless).then(|| format!("`{setting}` of the entry point `{name}`"))
        });
        private.chain(unread).collect()
    }
}
