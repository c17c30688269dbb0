//! Registry settings, and HTTP clients for them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use reqwest::Url;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::mirror_backoff::MirrorBackoff;
use super::session::is_loopback;
use super::{no_proxy, tls};
use stack_oci::document::Platform;

/// What an operator says about registries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryConfig {
    /// For a registry (`docker.io`, `registry.example:5000`), addresses that hold the same content and are asked first,
    /// in order: `https://mirror.example` or, where it is trusted, `http://…`. Credentials are never sent to them.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// Registries that may be spoken to without TLS, as `host` or `host:port`. Loopback addresses always may.
    pub insecure: BTreeSet<String>,
    /// Files of certificate authorities (PEM) that are trusted beside the system's.
    pub certificate_authorities: Vec<PathBuf>,
    /// For a registry, the program that knows its credentials where none are given: `ecr-login` is
    /// `docker-credential-ecr-login`, and a path is a program anywhere.
    pub credential_helpers: BTreeMap<String, String>,
    /// The platform whose images are pulled; nothing means this host's.
    pub platform: Option<Platform>,
    /// How long a connection may take to be made.
    pub connect_timeout: Duration,
    /// How long a transfer may stand still.
    pub stall_timeout: Duration,
    /// How many times in a row something is tried without getting any further.
    pub attempts: u32,
    /// The pause after the first failure; each further one is twice as long.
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

/// Why the configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RegistryConfigError {
    /// A mirror is no address.
    #[error(
        "mirror `{mirror}` of registry `{registry}` is not an address like `https://mirror.example`, without a name, password or query"
    )]
    BadMirror {
        /// For which registry.
        registry: String,
        /// What was given, without a name and a password.
        mirror: String,
    },
    /// A file of certificate authorities cannot be read.
    #[error("cannot read the certificate authorities in {path}")]
    Unreadable {
        /// Its path.
        path: PathBuf,
        /// The answer.
        source: std::io::Error,
    },
    /// A file of certificate authorities holds none.
    #[error("{path} holds no certificate in PEM form")]
    NoCertificate {
        /// Its path.
        path: PathBuf,
    },
    /// A configured CA certificate is malformed.
    #[error("cannot use the certificate authorities for registries")]
    Tls(#[source] rustls::Error),
    /// No HTTP client can be made.
    #[error("cannot set up HTTP over TLS")]
    Client(#[source] reqwest::Error),
}

/// Everything that is needed to talk to any registry. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Registries {
    pub(super) config: RegistryConfig,
    pub(super) mirrors: BTreeMap<String, Vec<(Url, MirrorBackoff)>>,
    /// The variable `NO_PROXY`.
    no_proxy: String,
    /// For answers, each part of which comes soon.
    pub(super) receiving: Clients,
    /// For long bodies, while which nothing comes: whoever sends them sees whether they stand still.
    pub(super) sending: Clients,
}

/// Whose certificates a client takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// Those that an authority vouches for.
    Authorities,
    /// Any: of registries that may be spoken to without TLS too.
    Anybody,
}

/// Clients that wait for so long.
#[derive(Debug, Clone)]
pub(super) struct Clients {
    proxied: reqwest::Client,
    /// For loopback addresses, which no proxy reaches, and for `NO_PROXY`.
    direct: reqwest::Client,
    /// The same two for insecure registries.
    trusting_proxied: reqwest::Client,
    trusting_direct: reqwest::Client,
}

impl Clients {
    fn new(
        config: &RegistryConfig,
        tls: &ClientConfig,
        patience: Option<Duration>,
    ) -> Result<Self, RegistryConfigError> {
        Ok(Self {
            proxied: client(config, tls, patience, false, Trust::Authorities)?,
            direct: client(config, tls, patience, true, Trust::Authorities)?,
            trusting_proxied: client(config, tls, patience, false, Trust::Anybody)?,
            trusting_direct: client(config, tls, patience, true, Trust::Anybody)?,
        })
    }

    pub(super) fn to(&self, is_direct: bool, trust: Trust) -> &reqwest::Client {
        match (is_direct, trust) {
            (false, Trust::Authorities) => &self.proxied,
            (true, Trust::Authorities) => &self.direct,
            (false, Trust::Anybody) => &self.trusting_proxied,
            (true, Trust::Anybody) => &self.trusting_direct,
        }
    }
}

impl Registries {
    /// Checks a configuration and reads the files that it names.
    ///
    /// # Errors
    /// When something in it cannot be used.
    pub fn new(config: RegistryConfig) -> Result<Self, RegistryConfigError> {
        let mut mirrors = BTreeMap::new();
        for (registry, addresses) in &config.mirrors {
            let mut urls = Vec::new();
            for mirror in addresses {
                // What stands before an `@` may be a password.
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
        // Whoever installed a provider before has chosen the same one; the first stays.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let tls = tls::client_config(authorities).map_err(RegistryConfigError::Tls)?;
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
    patience: Option<Duration>,
    direct: bool,
    trust: Trust,
) -> Result<reqwest::Client, RegistryConfigError> {
    let builder = reqwest::Client::builder()
        .user_agent(concat!("stack/", env!("CARGO_PKG_VERSION")))
        // Redirects are followed here, one by one, so that no authorization goes to another host.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(config.connect_timeout)
        .pool_idle_timeout(Duration::from_secs(30));
    let builder = match patience {
        Some(patience) => builder.read_timeout(patience),
        None => builder,
    };
    let builder = match trust {
        Trust::Authorities => builder.tls_backend_preconfigured(tls.clone()),
        Trust::Anybody => builder.tls_danger_accept_invalid_certs(true),
    };
    let builder = if direct { builder.no_proxy() } else { builder };
    builder.build().map_err(RegistryConfigError::Client)
}
