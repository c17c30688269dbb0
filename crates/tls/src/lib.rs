//! The cryptography of all TLS connections, and the verification of servers outside the cluster. In addition to the Web PKI rules, it
//! accepts two things that private servers use and Docker allows: a trusted self-signed CA certificate as the server certificate, and
//! P-521 keys.

mod hybrid;

use std::sync::{Arc, LazyLock, OnceLock};

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm, UnixTime, alg_id,
};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, NamedGroup, RootCertStore,
    SignatureScheme,
};

/// The cryptography of all TLS connections.
#[must_use]
#[expect(
    deprecated,
    reason = "it lacks the post-quantum key exchange that is added here; AWS-LC would be a second library in C"
)]
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // A client makes a key share for the first classical group, too. One for P-384 would be a third of its handshake.
    provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
    provider.kx_groups.insert(0, &hybrid::X25519MlKem768);
    Arc::new(provider)
}

/// Makes [`provider`] the default of the process, which reqwest needs for a client without a TLS configuration.
pub fn install_provider() {
    // It fails only if an earlier call has done so.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

/// Decides which servers a client trusts.
#[derive(Debug)]
pub struct Verifier {
    skips_verification: bool,
    configured: Roots,
    /// Includes the system CAs. They are read at the first handshake, which many hosts never make.
    all: OnceLock<Roots>,
}

#[derive(Debug, Clone)]
struct Roots {
    store: RootCertStore,
    fingerprints: Vec<Vec<u8>>,
}

fn fingerprint(certificate: &CertificateDer<'_>) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, certificate).as_ref().to_vec()
}

impl Verifier {
    /// Trusts the system CAs.
    #[must_use]
    pub fn system() -> Self {
        let configured = Roots { store: RootCertStore::empty(), fingerprints: Vec::new() };
        Self { skips_verification: false, configured, all: OnceLock::new() }
    }

    /// Trusts the system CAs and these.
    ///
    /// # Errors
    /// One of them is not a certificate.
    pub fn with_roots(roots: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut verifier = Self::system();
        verifier.configured.fingerprints = roots.iter().map(fingerprint).collect();
        roots.into_iter().try_for_each(|certificate| verifier.configured.store.add(certificate))?;
        Ok(verifier)
    }

    /// Accepts every certificate. Only for a user who has asked for that.
    #[must_use]
    pub fn insecure() -> Self {
        Self { skips_verification: true, ..Self::system() }
    }

    /// Starts the configuration of a client.
    ///
    /// # Errors
    /// The provider supports no safe version of TLS.
    pub fn client(self) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
        Ok(ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self)))
    }

    /// An empty result is not cached, so that installing the CAs needs no restart.
    fn roots(&self) -> Result<&Roots, Error> {
        if let Some(roots) = self.all.get() {
            return Ok(roots);
        }
        let system = rustls_native_certs::load_native_certs().certs;
        if system.is_empty() {
            let missing = || Error::General("this host trusts no CA: install the package `ca-certificates`".to_owned());
            return Some(&self.configured).filter(|roots| !roots.store.is_empty()).ok_or_else(missing);
        }
        let mut roots = self.configured.clone();
        roots.fingerprints.extend(system.iter().map(fingerprint));
        roots.store.add_parsable_certificates(system);
        Ok(self.all.get_or_init(|| roots))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.skips_verification {
            return Ok(ServerCertVerified::assertion());
        }
        let roots = self.roots()?;
        let parsed = ParsedCertificate::try_from(leaf)?;
        if roots.fingerprints.contains(&fingerprint(leaf)) {
            // A directly trusted certificate needs no chain. `openssl req -x509` marks it as a CA, which chain
            // validation rejects for a leaf.
            check_validity(leaf, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots.store, intermediates, now, ALGORITHMS.all)?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

fn check_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
        now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet),
        now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// The algorithms of ring, plus P-521.
static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    static WITH_P521: [&dyn SignatureVerificationAlgorithm; 3] = [
        &P521(&ring::digest::SHA512, alg_id::ECDSA_SHA512),
        &P521(&ring::digest::SHA384, alg_id::ECDSA_SHA384),
        &P521(&ring::digest::SHA256, alg_id::ECDSA_SHA256),
    ];
    let usual = provider().signature_verification_algorithms;
    WebPkiSupportedAlgorithms {
        all: [usual.all, &WITH_P521].concat().leak(),
        mapping: [usual.mapping, &[(SignatureScheme::ECDSA_NISTP521_SHA512, &WITH_P521[..1])]].concat().leak(),
    }
});

/// ECDSA on P-521 with one hash function.
#[derive(Debug)]
struct P521(&'static ring::digest::Algorithm, AlgorithmIdentifier);

impl SignatureVerificationAlgorithm for P521 {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(key).map_err(|_| InvalidSignature)?;
        let signature = p521::ecdsa::Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        // OpenSSL signs with SHA-256 by default, which is too short for the library. Padding with leading zeros
        // preserves the value.
        let mut hash = vec![0; ring::digest::SHA512_OUTPUT_LEN - self.0.output_len()];
        hash.extend(ring::digest::digest(self.0, message).as_ref());
        key.verify_prehash(&hash, &signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    /// A certificate for `registry.test`, valid for two days. rcgen does not support P-521 with ring.
    fn certificate(directory: &Path, name: &str, curve: &str, more: &str) -> CertificateDer<'static> {
        let line = format!(
            "req -x509 -nodes -days 2 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -subj /CN={name} \
             -addext subjectAltName=DNS:registry.test -keyout {name}.key -out {name}.pem {more}"
        );
        let made = std::process::Command::new("openssl")
            .args(line.split_whitespace())
            .current_dir(directory)
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        CertificateDer::from_pem_file(directory.join(format!("{name}.pem"))).unwrap()
    }

    fn accepts(trusted: &CertificateDer<'static>, leaf: &CertificateDer<'_>, name: &str, days: i64) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(
            UnixTime::now().as_secs().saturating_add_signed(days * 86_400),
        ));
        let verifier = Verifier::with_roots(vec![trusted.clone()]).unwrap();
        verifier.verify_server_cert(leaf, &[], &name.try_into().unwrap(), &[], now).is_ok()
    }

    #[test]
    fn trusted_self_signed_certificate_is_checked_for_name_and_validity() {
        let directory = tempfile::tempdir().unwrap();
        let [own, other] = [(); 2].map(|()| certificate(directory.path(), "own", "P-256", ""));
        assert!(accepts(&own, &own, "registry.test", 0));
        assert!(!accepts(&own, &other, "registry.test", 0));
        assert!(!accepts(&own, &own, "other.test", 0));
        assert!(!accepts(&own, &own, "registry.test", 3) && !accepts(&own, &own, "registry.test", -1));
    }

    #[test]
    fn a_ca_may_have_a_p521_key() {
        let directory = tempfile::tempdir().unwrap();
        let [namesake, ca] = [(); 2].map(|()| certificate(directory.path(), "ca", "P-521", ""));
        for hash in ["sha256", "sha384", "sha512"] {
            let signed = format!("-{hash} -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE");
            let leaf = certificate(directory.path(), "leaf", "P-256", &signed);
            assert!(accepts(&ca, &leaf, "registry.test", 0), "{hash}");
            assert!(!accepts(&namesake, &leaf, "registry.test", 0), "{hash}");
        }
    }
}
