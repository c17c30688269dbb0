//! The CAs and the access document of this host. Both change while connections are open, so the TLS verifiers read them from a
//! watch channel.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use stack_model::access::AccessDocument;
use tokio::sync::watch;

use super::credentials::CredentialsError;
use super::peer::{self, Peer, PeerCertificate, PeerError};

/// One CA whose certificates pass the handshake.
#[derive(Debug)]
struct Anchor {
    /// The number of the rotation that created it.
    number: u64,
    is_retired: bool,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Anchor {
    /// Checks an expired certificate as of its last valid second: a host that was off for long must be able to renew it.
    fn verify(&self, leaf: &CertificateDer<'_>, rest: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let last = peer::valid_until(leaf).ok().and_then(|until| u64::try_from(until).ok());
        let last = last.map(|last| UnixTime::since_unix_epoch(std::time::Duration::from_secs(last)));
        self.verifier.verify_client_cert(leaf, rest, last.map_or(now, |last| last.min(now))).map(drop)
    }
}

#[derive(Debug)]
pub struct Trust {
    /// Newest first, because a certificate also verifies with the CAs before its own.
    anchors: Vec<Anchor>,
    /// Without retired CAs.
    servers: Arc<WebPkiServerVerifier>,
    document: Option<Arc<AccessDocument>>,
}

pub(super) fn certificates(pem: &str, what: &'static str) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let all: Result<_, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.map_err(|_unreadable| CredentialsError::Pem { what })
}

impl Trust {
    pub(super) fn new(ca_certificates: &str, document: Option<Arc<AccessDocument>>) -> Result<Self, CredentialsError> {
        let trusted = certificates(ca_certificates, "the CA certificate")?;
        let retired = document.as_ref().map_or("", |document| &document.retired_ca_certificates);
        let retired = certificates(retired, "a retired CA certificate")?;
        let roots = |certificates: &[CertificateDer<'static>]| {
            let mut roots = RootCertStore::empty();
            certificates.iter().try_for_each(|certificate| roots.add(certificate.clone())).map(|()| Arc::new(roots))
        };
        let anchors = trusted.iter().chain(&retired).map(|ca| {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(roots(std::slice::from_ref(ca))?, stack_tls::provider());
            Ok(Anchor {
                number: peer::issuer_number(ca)?,
                is_retired: !trusted.contains(ca),
                verifier: verifier.build()?,
            })
        });
        Ok(Self {
            anchors: anchors.collect::<Result<_, CredentialsError>>()?,
            servers: WebPkiServerVerifier::builder_with_provider(roots(&trusted)?, stack_tls::provider()).build()?,
            document,
        })
    }

    /// `None` until a leader has sent one. Controllers use their replicated state instead.
    #[must_use]
    pub const fn document(&self) -> Option<&Arc<AccessDocument>> {
        self.document.as_ref()
    }

    /// The number of the rotation that created the current CA.
    #[must_use]
    pub fn current_ca(&self) -> u64 {
        self.anchors.first().map_or(0, |anchor| anchor.number)
    }

    fn anchor(&self, leaf: &CertificateDer<'_>, rest: &[CertificateDer<'_>], now: UnixTime) -> Result<&Anchor, Error> {
        let mut first_error = None;
        for anchor in &self.anchors {
            match anchor.verify(leaf, rest, now) {
                Ok(()) => return Ok(anchor),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }
        Err(first_error.unwrap_or(Error::InvalidCertificate(CertificateError::UnknownIssuer)))
    }

    /// The peer that has completed a handshake with this chain. A node with a certificate of a retired CA may only renew it, like
    /// one whose certificate has expired.
    pub fn identify(&self, chain: &[CertificateDer<'_>]) -> Result<(Peer, PeerCertificate), PeerError> {
        let (leaf, rest) = chain.split_first().ok_or(PeerError::Unreadable)?;
        let now = UnixTime::now();
        let anchor = self.anchor(leaf, rest, now).map_err(|_| PeerError::Untrusted)?;
        let peer = match Peer::now(leaf, i64::try_from(now.as_secs()).unwrap_or(i64::MAX))? {
            node @ Peer::Node { .. } if anchor.is_retired => Peer::Ended(Box::new(node)),
            peer => peer,
        };
        Ok((peer, PeerCertificate::read(leaf, anchor.number, anchor.is_retired)?))
    }
}

/// Verifies peers with the current [`Trust`].
#[derive(Debug)]
pub(super) struct Verifier(pub watch::Receiver<Arc<Trust>>);

impl Verifier {
    fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.0.borrow())
    }
}

macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.trust().servers.verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.trust().servers.verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.trust().servers.supported_verify_schemes()
        }
    };
}

/// Passing the handshake grants nothing: callers must use [`Trust::identify`].
impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust().anchor(end_entity, intermediates, now).map(|_| ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust().servers.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    verify_signatures!();
}
