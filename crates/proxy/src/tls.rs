//! Certificates by server name.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::ring::{Ticketer, default_provider};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::Shared;

/// A name without a certificate fails the handshake. It never causes an order.
struct Resolver(&'static Shared);

impl std::fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.table.load().host(hello.server_name()?)?.certificate.as_ref().map(|loaded| Arc::clone(&loaded.key))
    }
}

pub fn acceptor(shared: &'static Shared) -> Result<TlsAcceptor, rustls::Error> {
    let builder =
        ServerConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(Resolver(shared)));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ticketer = Ticketer::new()?;
    config.send_tls13_tickets = 1;
    Ok(TlsAcceptor::from(Arc::new(config)))
}

#[derive(Clone)]
pub struct Certificate {
    /// The SHA-256 of its PEM text, so that a new table need not parse it again.
    digest: Vec<u8>,
    key: Arc<CertifiedKey>,
}

impl Certificate {
    pub fn load(pem: &str, previous: Option<&Self>) -> Result<Self, String> {
        let digest = ring::digest::digest(&ring::digest::SHA256, pem.as_bytes()).as_ref().to_vec();
        if let Some(previous) = previous.filter(|previous| previous.digest == digest) {
            return Ok(previous.clone());
        }
        let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>();
        let chain = chain.map_err(|_| "the certificate is not valid PEM")?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| "the private key is missing")?;
        let key = CertifiedKey::from_der(chain, key, &default_provider()).map_err(|error| error.to_string())?;
        Ok(Self { digest, key: Arc::new(key) })
    }
}
