//! Registry settings and the HTTP clients built from them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use reqwest::Url;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use stack_tls::Verifier;

use super::mirror_backoff::MirrorBackoff;
use super::no_proxy;
use super::session::is_loopback;
use stack_oci::document::Platform;

/// Operator-provided registry settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryConfig {
    /// Mirrors for each registry (`docker.io`, `registry.example:5000`), tried in order before the registry:
    /// `https://mirror.example`, or `http://…` if it is trusted. Credentials are never sent to mirrors.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// Registries that may be accessed without TLS, as `host` or `host:port`. Loopback addresses are always allowed.
    pub insecure: BTreeSet<String>,
    /// PEM files with CA certificates to trust in addition to the system's.
    pub certificate_authorities: Vec<PathBuf>,
    /// The credential helper for each registry, used when no credentials are given. `ecr-login` means
    /// `docker-credential-ecr-login`; a path is run as is.
    pub credential_helpers: BTreeMap<String, String>,
    /// The platform to pull images for. Defaults to this host's.
    pub platform: Option<Platform>,
    /// Timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// Timeout for a transfer that makes no progress.
    pub stall_timeout: Duration,
    /// Maximum number of consecutive attempts without progress.
    pub attempts: u32,
    /// Initial retry backoff. It doubles after each failure.
    pub first_pause: Duration,
}

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            mirrors: BTreeMap::new(),
            insecure: BTreeSet::new(),
            certificate_authorities: Vec::new(),
            credential_helpers: BTreeMap::new(),
            platform: None,
            connect_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(30),
            attempts: 5,
            first_pause: Duration::from_millis(200),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RegistryConfigError {
    #[error(
        "mirror `{mirror}` of registry `{registry}` must be a URL like `https://mirror.example`, without a \
         username, password or query"
    )]
    BadMirror {
        registry: String,
        /// The configured value, with credentials removed.
        mirror: String,
    },
    #[error("cannot read the CA certificates in {path}")]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{path} contains no PEM certificate")]
    NoCertificate { path: PathBuf },
    /// A configured CA certificate is malformed.
    #[error("cannot use the CA certificates configured for registries")]
    Tls(#[source] rustls::Error),
    #[error("cannot create the HTTPS client")]
    Client(#[source] reqwest::Error),
}

/// Configuration and HTTP clients for all registries. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Registries {
    pub(super) config: RegistryConfig,
    pub(super) mirrors: BTreeMap<String, Vec<(Url, MirrorBackoff)>>,
    /// The value of `NO_PROXY`.
    no_proxy: String,
    /// Clients with a read timeout, for downloads.
    pub(super) receiving: Clients,
    /// Clients without a read timeout, for long uploads. The caller detects stalls.
    pub(super) sending: Clients,
}

/// Which server certificates a client accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// Certificates signed by a trusted CA.
    Authorities,
    /// Any certificate. Used for insecure registries.
    AnyCertificate,
}

/// A set of clients with the same read timeout.
#[derive(Debug, Clone)]
pub(super) struct Clients {
    proxied: reqwest::Client,
    /// Bypasses the proxy, for loopback addresses and `NO_PROXY` matches.
    direct: reqwest::Client,
    /// The proxied and direct clients for insecure registries.
    trusting_proxied: reqwest::Client,
    trusting_direct: reqwest::Client,
}

impl Clients {
    fn new(
        config: &RegistryConfig,
        tls: &ClientConfig,
        timeout: Option<Duration>,
    ) -> Result<Self, RegistryConfigError> {
        Ok(Self {
            proxied: client(config, tls, timeout, false, Trust::Authorities)?,
            direct: client(config, tls, timeout, true, Trust::Authorities)?,
            trusting_proxied: client(config, tls, timeout, false, Trust::AnyCertificate)?,
            trusting_direct: client(config, tls, timeout, true, Trust::AnyCertificate)?,
        })
    }

    pub(super) fn to(&self, is_direct: bool, trust: Trust) -> &reqwest::Client {
        match (is_direct, trust) {
            (false, Trust::Authorities) => &self.proxied,
            (true, Trust::Authorities) => &self.direct,
            (false, Trust::AnyCertificate) => &self.trusting_proxied,
            (true, Trust::AnyCertificate) => &self.trusting_direct,
        }
    }
}

impl Registries {
    /// Validates a configuration and loads the files it references.
    pub fn new(config: RegistryConfig) -> Result<Self, RegistryConfigError> {
        let mut mirrors = BTreeMap::new();
        for (registry, addresses) in &config.mirrors {
            let mut urls = Vec::new();
            for mirror in addresses {
                // Strip everything before `@`, which may contain a password.
                let shown = mirror.rsplit_once('@').map_or(mirror.as_str(), |(_, rest)| rest);
                let bad = || RegistryConfigError::BadMirror { registry: registry.clone(), mirror: shown.to_owned() };
                let url = Url::parse(mirror).map_err(|_| bad())?;
                let good = matches!(url.scheme(), "http" | "https")
                    && url.host_str().is_some()
                    && url.username().is_empty()
                    && url.password().is_none()
                    && url.query().is_none()
                    && url.fragment().is_none();
                if !good {
                    return Err(bad());
                }
                urls.push((url, MirrorBackoff::default()));
            }
            mirrors.insert(registry.clone(), urls);
        }
        let mut authorities = Vec::new();
        for path in &config.certificate_authorities {
            let text =
                std::fs::read(path).map_err(|source| RegistryConfigError::Unreadable { path: path.clone(), source })?;
            let found = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>().unwrap_or_default();
            if found.is_empty() {
                return Err(RegistryConfigError::NoCertificate { path: path.clone() });
            }
            authorities.extend(found);
        }
        stack_tls::install_provider();
        let tls = Verifier::with_roots(authorities).and_then(Verifier::client).map_err(RegistryConfigError::Tls)?;
        let mut tls = tls.with_no_client_auth();
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let receiving = Clients::new(&config, &tls, Some(config.stall_timeout))?;
        let sending = Clients::new(&config, &tls, None)?;
        let variable = |name| std::env::var(name).ok().filter(|list| !list.is_empty());
        let no_proxy = variable("NO_PROXY").or_else(|| variable("no_proxy")).unwrap_or_default();
        Ok(Self { config, mirrors, no_proxy, receiving, sending })
    }

    /// Whether requests for this URL bypass the proxy.
    pub(super) fn is_direct(&self, url: &Url) -> bool {
        is_loopback(url) || no_proxy::exempts(&self.no_proxy, url)
    }
}

fn client(
    config: &RegistryConfig,
    tls: &ClientConfig,
    timeout: Option<Duration>,
    direct: bool,
    trust: Trust,
) -> Result<reqwest::Client, RegistryConfigError> {
    let builder = reqwest::Client::builder()
        .user_agent(concat!("stack/", env!("CARGO_PKG_VERSION")))
        // We follow redirects ourselves, so that the Authorization header is never sent to another host.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(config.connect_timeout)
        .pool_idle_timeout(Duration::from_secs(30));
    let builder = match timeout {
        Some(timeout) => builder.read_timeout(timeout),
        None => builder,
    };
    let builder = match trust {
        Trust::Authorities => builder.tls_backend_preconfigured(tls.clone()),
        Trust::AnyCertificate => builder.tls_danger_accept_invalid_certs(true),
    };
    let builder = if direct { builder.no_proxy() } else { builder };
    builder.build().map_err(RegistryConfigError::Client)
}
