//! The certificate and key of this host: stored in one file, used on every connection, replaced at run time.

use std::fmt;
use std::io::{self};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use stack_model::access::{AccessDocument, Directory};
use stack_model::{NodeId, NodeRole};
use tokio::sync::watch;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::dialer::{Dialer, Hairpin};
use super::peer::{self, Peer, PeerError};
use super::trust::{Trust, Verifier, certificates};

const FILE: &str = "identity.json";
/// The last access document. Without it, a reboot would undo revocations until a leader is reached.
const DOCUMENT_FILE: &str = "access.json";

/// A member's identity, stored in its state directory (one file, mode 0600).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub cluster_id: String,
    /// The node id, generated when the host joined.
    pub node: NodeId,
    /// The role in its certificate.
    pub role: NodeRole,
    /// The Raft id, for a controller.
    #[serde(default)]
    pub raft_id: Option<u64>,
    /// The node's certificate, and after a rotation its chain to earlier CAs. PEM.
    pub certificate: String,
    /// The node's private key, PEM (PKCS #8).
    pub key: String,
    /// The cluster's CA certificate, and during a rotation the previous one. PEM.
    pub ca_certificate: String,
    /// The advertised address that this host joined with.
    #[serde(default)]
    pub address: Option<std::net::SocketAddr>,
    /// The last known controller addresses.
    #[serde(default)]
    pub controllers: Vec<std::net::SocketAddr>,
    /// The last result of the NAT detection, so that a restart does not interrupt the paths to this host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("NodeIdentity")
            .field("cluster_id", &self.cluster_id)
            .field("node", &self.node)
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// Why this host's identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file cannot be read or written.
    #[error("cannot {action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{} is corrupt", path.display())]
    Damaged {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    /// An invalid PEM certificate or key.
    #[error("{what} cannot be read")]
    Pem { what: &'static str },
    /// The certificate has no valid subject.
    #[error("cannot use the node's certificate")]
    Peer(#[from] PeerError),
    /// The certificate belongs to another peer.
    #[error("the node's certificate was issued for {found}")]
    Foreign { found: Peer },
    #[error("the certificate and key cannot be used for TLS")]
    Tls(#[from] rustls::Error),
    #[error("the CA certificate cannot be used for TLS")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

impl NodeIdentity {
    /// Loads the identity, or returns `None` if this host is not in a cluster.
    pub fn load(state_directory: &Path) -> Result<Option<Self>, CredentialsError> {
        let path = state_directory.join(FILE);
        match stack_keyring::read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map(Some).map_err(|source| CredentialsError::Damaged { path, source })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(CredentialsError::File { action: "read", path, source }),
        }
    }

    /// Saves the identity atomically.
    pub fn save(&self, state_directory: &Path) -> Result<(), CredentialsError> {
        let path = state_directory.join(FILE);
        let write = || {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(state_directory)?;
            stack_keyring::write(&path, serde_json::to_vec_pretty(self)?)
        };
        write().map_err(|source| CredentialsError::File { action: "write", path: path.clone(), source })
    }

    /// The certificate's validity period (start and end), in seconds since the Unix epoch.
    pub fn validity(&self) -> Result<(i64, i64), CredentialsError> {
        let der = CertificateDer::from_pem_slice(self.certificate.as_bytes())
            .map_err(|_unreadable| CredentialsError::Pem { what: "the node's certificate" })?;
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|_unreadable| PeerError::Unreadable)?;
        let validity = certificate.validity();
        Ok((validity.not_before.timestamp(), validity.not_after.timestamp()))
    }

    /// The number of the rotation that created the certificate's CA.
    pub fn ca_number(&self) -> Result<u64, CredentialsError> {
        let chain = certificates(&self.certificate, "the node's certificate")?;
        Ok(peer::issuer_number(chain.first().ok_or(PeerError::Unreadable)?)?)
    }

    /// Converts to the identity type of the API client.
    #[must_use]
    pub fn client_identity(&self) -> stack_api::Identity {
        stack_api::Identity {
            ca_certificate: self.ca_certificate.clone(),
            certificate: self.certificate.clone(),
            key: self.key.clone(),
        }
    }
}

/// Presents the current certificate. Shared by the listener and all outgoing connections.
#[derive(Debug)]
struct Current(RwLock<Arc<CertifiedKey>>);

impl Current {
    fn get(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read())
    }
}

impl ResolvesServerCert for Current {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }
}

impl ResolvesClientCert for Current {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// This host's identity, ready for TLS.
#[derive(Debug)]
pub struct Credentials {
    identity: Arc<RwLock<Arc<NodeIdentity>>>,
    hairpin: Option<Hairpin>,
    current: Arc<Current>,
    trust: watch::Sender<Arc<Trust>>,
    renewals: watch::Sender<()>,
    /// Serializes identity changes, so that the file has one writer at a time.
    changing: Mutex<()>,
}

fn certified(identity: &NodeIdentity) -> Result<Arc<CertifiedKey>, CredentialsError> {
    let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes())
        .map_err(|_unreadable| CredentialsError::Pem { what: "the node's certificate" })?;
    let expected = Peer::Node { id: identity.node, role: identity.role };
    let found = Peer::from_certificate(&certificate)?;
    if found != expected {
        return Err(CredentialsError::Foreign { found });
    }
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes())
        .map_err(|_unreadable| CredentialsError::Pem { what: "the node's private key" })?;
    // Include the CA certificate, so that a joining host can check it against its token.
    let mut chain = certificates(&identity.certificate, "the node's certificate")?;
    let cas = certificates(&identity.ca_certificate, "the CA certificate")?;
    chain.extend(cas.into_iter().filter(|ca| !chain.contains(ca)).collect::<Vec<_>>());
    let key = CertifiedKey::new(chain, stack_tls::provider().key_provider.load_private_key(key)?);
    key.keys_match()?;
    Ok(Arc::new(key))
}

impl Credentials {
    /// Validates the certificate, the key and the CA certificate.
    pub fn new(identity: NodeIdentity) -> Result<Self, CredentialsError> {
        Self::with_document(identity, None)
    }

    /// Like [`Self::new`], with the access document that this host has stored.
    pub fn open(identity: NodeIdentity, state_directory: &Path) -> Result<Self, CredentialsError> {
        let path = state_directory.join(DOCUMENT_FILE);
        let document = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::error!(path = %path.display(), error = stack_api::error::full_text(&error), "the file is corrupt: no user is admitted until a leader sends it");
                let directory = Directory { rejects_legacy: true, ..Directory::default() };
                Some(AccessDocument { directory, ..AccessDocument::default() })
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(CredentialsError::File { action: "read", path, source }),
        };
        Self::with_document(identity, document.map(Arc::new))
    }

    fn with_document(identity: NodeIdentity, document: Option<Arc<AccessDocument>>) -> Result<Self, CredentialsError> {
        Ok(Self {
            trust: watch::Sender::new(Arc::new(Trust::new(&identity.ca_certificate, document)?)),
            current: Arc::new(Current(RwLock::new(certified(&identity)?))),
            identity: Arc::new(RwLock::new(Arc::new(identity))),
            hairpin: None,
            renewals: watch::Sender::new(()),
            changing: Mutex::new(()),
        })
    }

    /// For a host whose advertised address belongs to a NAT gateway.
    #[must_use]
    pub fn with_hairpin(self, hairpin: Option<Hairpin>) -> Self {
        Self { hairpin, ..self }
    }

    /// The address to connect to for an advertised one.
    #[must_use]
    pub fn dial(&self, advertised: std::net::SocketAddr) -> std::net::SocketAddr {
        Hairpin::resolve(self.hairpin, advertised)
    }

    pub(crate) fn dialer(&self) -> Result<Dialer, CredentialsError> {
        Ok(Dialer { tls: self.client_config()?, identity: Arc::clone(&self.identity), hairpin: self.hairpin })
    }

    /// Removes the stored access document, when a host leaves its cluster or joins one.
    pub fn forget_document(state_directory: &Path) -> io::Result<()> {
        match std::fs::remove_file(state_directory.join(DOCUMENT_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    #[must_use]
    pub fn trust(&self) -> watch::Receiver<Arc<Trust>> {
        self.trust.subscribe()
    }

    /// Changes when this host gets a new certificate or other CAs.
    #[must_use]
    pub fn renewals(&self) -> watch::Receiver<()> {
        self.renewals.subscribe()
    }

    /// Whether this host's certificate is from an earlier CA than the current one.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.identity().ca_number().is_ok_and(|number| number != self.trust.borrow().current_ca())
    }

    /// Uses and stores a document from the leader.
    ///
    /// # Errors
    /// Its users and controllers apply even if it cannot be stored: a full disk must not delay a revocation.
    pub fn accept(&self, state_directory: &Path, document: Arc<AccessDocument>) -> Result<(), CredentialsError> {
        {
            let _changing = self.changing.lock();
            if self.trust.borrow().document() != Some(&document) {
                self.trust.send_replace(Arc::new(Trust::new(&document.ca_certificates, Some(Arc::clone(&document)))?));
            }
        }
        if self.identity().ca_certificate != document.ca_certificates {
            self.change(state_directory, |identity| identity.ca_certificate.clone_from(&document.ca_certificates))?;
        }
        let path = state_directory.join(DOCUMENT_FILE);
        let write = || stack_durable::write(&path, stack_durable::PRIVATE, &serde_json::to_vec(&document)?);
        write().map_err(|source| CredentialsError::File { action: "write", path: path.clone(), source })
    }

    /// The current identity.
    #[must_use]
    pub fn identity(&self) -> Arc<NodeIdentity> {
        Arc::clone(&self.identity.read())
    }

    /// Changes this host's identity on disk and in memory; new connections present the new certificate. Concurrent
    /// changes are serialized, each seeing the result of the previous one.
    ///
    /// # Errors
    /// An invalid identity is not saved, and one that could not be saved is not used.
    pub fn change(
        &self,
        state_directory: &Path,
        change: impl FnOnce(&mut NodeIdentity),
    ) -> Result<(), CredentialsError> {
        let _changing = self.changing.lock();
        let mut identity = (*self.identity()).clone();
        change(&mut identity);
        let key = certified(&identity)?;
        let previous = self.identity();
        let has_new_cas = identity.ca_certificate != previous.ca_certificate;
        let is_renewed = has_new_cas || identity.certificate != previous.certificate;
        let document = self.trust.borrow().document().cloned();
        let trust = has_new_cas.then(|| Trust::new(&identity.ca_certificate, document)).transpose()?;
        identity.save(state_directory)?;
        if let Some(trust) = trust {
            self.trust.send_replace(Arc::new(trust));
        }
        *self.current.0.write() = key;
        *self.identity.write() = Arc::new(identity);
        if is_renewed {
            self.renewals.send_replace(());
        }
        Ok(())
    }

    /// The listener's TLS configuration. A peer may have no certificate or an expired one, but an invalid one fails the
    /// handshake.
    pub fn server_config(&self) -> Result<ServerConfig, CredentialsError> {
        let verifier = Arc::new(Verifier(self.trust()));
        let mut config = ServerConfig::builder_with_provider(stack_tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::<Current>::clone(&self.current));
        // A resumed session would keep the certificates from before a renewal.
        config.send_tls13_tickets = 0;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(config)
    }

    /// The TLS configuration for this host's registry. Client certificates are optional; those issued by the cluster
    /// are verified. `chain` and `key` are PEM.
    pub fn registry_config(&self, chain: &str, key: &str) -> Result<ServerConfig, CredentialsError> {
        let verifier = Arc::new(Verifier(self.trust()));
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_unreadable| CredentialsError::Pem { what: "the registry's certificate" })?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_unreadable| CredentialsError::Pem { what: "the registry's private key" })?;
        let mut config = ServerConfig::builder_with_provider(stack_tls::provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(config)
    }

    /// The TLS configuration for HTTP/2 calls to other hosts of the cluster.
    pub fn client_config(&self) -> Result<ClientConfig, CredentialsError> {
        let mut config = ClientConfig::builder_with_provider(stack_tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier(self.trust())))
            .with_client_cert_resolver(Arc::<Current>::clone(&self.current));
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::{CertificateAuthority, Subject, new_key};

    /// A worker's identity with a fresh certificate.
    fn identity() -> NodeIdentity {
        let now = time::OffsetDateTime::now_utc();
        let (ca, _) = CertificateAuthority::create("test", now).unwrap();
        let (key, request) = new_key().unwrap();
        let node = NodeId::from_bits(7);
        let subject = Subject::Node { id: node, role: NodeRole::Worker };
        NodeIdentity {
            behind_nat: false,
            cluster_id: "test".to_owned(),
            node,
            role: NodeRole::Worker,
            raft_id: None,
            certificate: ca.issue(&request, &subject, now, time::Duration::days(1)).unwrap(),
            key: key.to_string(),
            ca_certificate: ca.certificate_pem().to_owned(),
            address: None,
            controllers: Vec::new(),
        }
    }

    #[test]
    fn concurrent_changes_are_all_saved() {
        let place = tempfile::tempdir().unwrap();
        let credentials = Credentials::new(identity()).unwrap();
        std::thread::scope(|scope| {
            for host in 1..=8 {
                let (credentials, place) = (&credentials, place.path());
                scope.spawn(move || {
                    let address = std::net::SocketAddr::from(([192, 0, 2, host], 7443));
                    credentials.change(place, |identity| identity.controllers.push(address)).unwrap();
                });
            }
        });
        let kept = NodeIdentity::load(place.path()).unwrap().unwrap();
        assert_eq!(kept.controllers.len(), 8);
        assert_eq!(kept, *credentials.identity());
    }

    #[test]
    fn an_invalid_identity_is_not_saved() {
        let place = tempfile::tempdir().unwrap();
        let first = identity();
        let credentials = Credentials::new(first.clone()).unwrap();
        credentials.change(place.path(), |identity| identity.cluster_id = "renamed".to_owned()).unwrap();
        let foreign = identity();
        credentials.change(place.path(), |identity| identity.key = foreign.key).unwrap_err();
        let kept = NodeIdentity::load(place.path()).unwrap().unwrap();
        assert_eq!(kept.key, first.key);
        assert_eq!(kept, *credentials.identity());
    }
}
