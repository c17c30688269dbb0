//! The cluster's CA, which signs the certificates of nodes and operators.

use std::fmt;

use rand::Rng as _;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use stack_api::routes;
use stack_model::{Digest, NodeId, NodeRole};
use stack_planner::access::ca::MAX_EARLIER_CAS;
use time::{Duration, OffsetDateTime};
use zeroize::Zeroizing;

use super::peer::{CA_NAME, RECORDED};

/// The CA's validity period. It is long because every member pins its certificate.
const CA_LIFETIME: Duration = Duration::days(20 * 365);
/// New certificates are backdated by this much to tolerate clock skew.
const BACKDATE: Duration = Duration::hours(1);

/// The object identifier of the title in a subject.
const TITLE: [u64; 4] = [2, 5, 4, 12];

/// An error issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The certificate signing request cannot be read, or is not signed by its own key.
    #[error("the certificate signing request is not valid")]
    Request(#[source] rcgen::Error),
    /// The CA's stored certificate or key is invalid.
    #[error("the cluster's certificate authority cannot be read")]
    CertificateAuthority(#[source] rcgen::Error),
    /// Key generation or signing failed.
    #[error("cannot issue a certificate")]
    Sign(#[source] rcgen::Error),
    /// An operator name that is not safe to log.
    #[error("`{name}` is not a valid operator name: use 1 to 64 letters, digits, `.`, `_`, `-` or `@`")]
    Name { name: String },
}

/// The subject of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// A host. Its certificate is valid for both client and server authentication.
    Node { id: NodeId, role: NodeRole },
    /// A host's registry. Its certificate is for clients outside the cluster.
    Registry {
        /// Host names and addresses that clients use.
        names: Vec<String>,
    },
    /// An admin with a legacy certificate, which has no record. Issued while a controller runs an earlier release.
    Operator {
        /// The name shown in logs.
        name: String,
    },
    /// A user whose certificate is valid only with its record.
    User { name: String },
}

/// The CA with its private key.
pub struct CertificateAuthority {
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    cluster_id: String,
    issuer: Issuer<'static, KeyPair>,
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Authority").field("cluster_id", &self.cluster_id).finish_non_exhaustive()
    }
}

fn serial() -> SerialNumber {
    let mut bytes = [0u8; 16];
    rand::rng().fill_bytes(&mut bytes);
    // Positive, and never with a leading zero.
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

fn name(common: &str, unit: &str, organization: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, organization);
    name.push(DnType::OrganizationalUnitName, unit);
    name.push(DnType::CommonName, common);
    name
}

fn ca_parameters(common_name: &str, cluster_id: &str, now: OffsetDateTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(common_name, "authority", cluster_id);
    // Its successors are intermediate CAs for clients that still trust it.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(u8::try_from(MAX_EARLIER_CAS).unwrap_or(u8::MAX)));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(serial());
    params.not_before = now - BACKDATE;
    params.not_after = now + CA_LIFETIME;
    params
}

/// Rejects a name of a user or token that is not safe to log.
pub fn check_name(name: &str) -> Result<(), IssueError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-' | b'@');
    if name.is_empty() || name.len() > 64 || !name.bytes().all(allowed) {
        return Err(IssueError::Name { name: name.escape_debug().take(80).collect() });
    }
    Ok(())
}

impl CertificateAuthority {
    /// Creates the CA for a new cluster. Also returns its private key as PEM (PKCS #8).
    pub fn create(cluster_id: &str, now: OffsetDateTime) -> Result<(Self, Zeroizing<String>), IssueError> {
        Self::generate(&ca_parameters(CA_NAME, cluster_id, now), cluster_id)
    }

    /// Creates the CA of a rotation. Also returns its private key, and this CA's certificate for it.
    pub fn successor(&self, number: u64, now: OffsetDateTime) -> Result<(Self, Zeroizing<String>, String), IssueError> {
        let mut params = ca_parameters(&format!("{CA_NAME} {number}"), &self.cluster_id, now);
        let (next, key) = Self::generate(&params, &self.cluster_id)?;
        params.serial_number = Some(serial());
        params.use_authority_key_identifier_extension = true;
        let cross_certificate = params.signed_by(next.issuer.key(), &self.issuer).map_err(IssueError::Sign)?;
        Ok((next, key, cross_certificate.pem()))
    }

    fn generate(params: &CertificateParams, cluster_id: &str) -> Result<(Self, Zeroizing<String>), IssueError> {
        let key = generate_key()?;
        let certificate = params.self_signed(&key).map_err(IssueError::Sign)?;
        let key_pem = Zeroizing::new(key.serialize_pem());
        Ok((Self::load(&certificate.pem(), &key_pem, cluster_id)?, key_pem))
    }

    /// Loads an existing CA.
    pub fn load(certificate_pem: &str, key_pem: &str, cluster_id: &str) -> Result<Self, IssueError> {
        let key = KeyPair::from_pem(key_pem).map_err(IssueError::CertificateAuthority)?;
        let issuer = Issuer::from_ca_cert_pem(certificate_pem, key).map_err(IssueError::CertificateAuthority)?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_unreadable| IssueError::CertificateAuthority(rcgen::Error::CouldNotParseCertificate))?;
        Ok(Self { certificate_pem: certificate_pem.to_owned(), certificate, cluster_id: cluster_id.to_owned(), issuer })
    }

    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    #[must_use]
    pub const fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Issues a PEM certificate for the key of a PEM signing request. Only the key is taken from the request.
    pub fn issue(
        &self,
        request_pem: &str,
        subject: &Subject,
        now: OffsetDateTime,
        lifetime: Duration,
    ) -> Result<String, IssueError> {
        let request = CertificateSigningRequestParams::from_pem(request_pem).map_err(IssueError::Request)?;
        let mut params = CertificateParams::default();
        match subject {
            Subject::Node { id, role } => {
                let mut names = vec![routes::node_server_name(*id)];
                if *role == NodeRole::Controller {
                    names.push(routes::CONTROLLER_SERVER_NAME.to_owned());
                }
                params = CertificateParams::new(names).map_err(IssueError::Sign)?;
                params.distinguished_name = name(&id.to_string(), role.as_str(), &self.cluster_id);
                params.extended_key_usages =
                    vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            }
            Subject::Registry { names } => {
                params = CertificateParams::new(names.clone()).map_err(IssueError::Sign)?;
                let common = names.first().map_or("registry", String::as_str);
                params.distinguished_name = name(common, "registry", &self.cluster_id);
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            }
            Subject::Operator { name: operator } | Subject::User { name: operator } => {
                check_name(operator)?;
                params.distinguished_name = name(operator, "operator", &self.cluster_id);
                if matches!(subject, Subject::User { .. }) {
                    params.distinguished_name.push(DnType::CustomDnType(TITLE.to_vec()), RECORDED);
                }
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            }
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(serial());
        params.not_before = now - BACKDATE;
        params.not_after = now + lifetime;
        let certificate = params.signed_by(&request.public_key, &self.issuer).map_err(IssueError::Sign)?;
        Ok(certificate.pem())
    }
}

/// Derives a joining host's node id from the key in its request. No other host can then claim that id, and the host
/// itself can retry if the response to its first request was lost.
///
/// # Errors
/// Fails if the request is invalid or not signed by its own key.
pub fn node_of(request_pem: &str) -> Result<NodeId, IssueError> {
    let request = CertificateSigningRequestParams::from_pem(request_pem).map_err(IssueError::Request)?;
    let digest = Sha256::digest(rcgen::PublicKeyData::der_bytes(&request.public_key));
    let bits = digest.iter().take(16).fold(0_u128, |bits, byte| bits << 8 | u128::from(*byte));
    Ok(NodeId::from_bits(bits))
}

/// The digest of the public key in a signing request, as in [`PeerCertificate::key`](super::PeerCertificate::key).
pub fn key_of(request_pem: &str) -> Result<Digest, IssueError> {
    let request = CertificateSigningRequestParams::from_pem(request_pem).map_err(IssueError::Request)?;
    Ok(Digest::of(rcgen::PublicKeyData::der_bytes(&request.public_key)))
}

/// Creates a signing request for a key. Both are PEM.
pub fn request_for(key: &str) -> Result<String, IssueError> {
    let key = KeyPair::from_pem(key).map_err(IssueError::Sign)?;
    let request = CertificateParams::default().serialize_request(&key).map_err(IssueError::Sign)?;
    request.pem().map_err(IssueError::Sign)
}

/// The default of rcgen is P-384, whose handshakes cost several times the CPU.
fn generate_key() -> Result<KeyPair, IssueError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(IssueError::Sign)
}

/// Generates a key and a signing request for it, both PEM.
pub fn new_key() -> Result<(Zeroizing<String>, String), IssueError> {
    let key = generate_key()?;
    let request = CertificateParams::default().serialize_request(&key).map_err(IssueError::Sign)?;
    let request = request.pem().map_err(IssueError::Sign)?;
    Ok((Zeroizing::new(key.serialize_pem()), request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_are_p256() {
        let (key, _) = new_key().unwrap();
        assert_eq!(KeyPair::from_pem(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}
