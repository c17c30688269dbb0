//! Reads and checks certificates, and issues those of `tls: internal`. A certificate and its key are one PEM text.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use stack_model::{Content, Timestamp};
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

const CA_LIFETIME: Duration = Duration::days(20 * 365);
const LIFETIME: Duration = Duration::days(90);
/// Allows for clients whose clocks are behind.
const BACKDATING: Duration = Duration::hours(1);

/// No variant quotes the input, which may contain a key.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("it contains no certificate in PEM format")]
    NoCertificate,
    #[error("it contains no unencrypted private key in PEM format")]
    NoKey,
    #[error("the private key is of an unsupported type, or does not belong to the first certificate")]
    WrongKey,
    #[error("the certificate is for {names}, not for {host}")]
    WrongName { host: String, names: String },
    #[error("the extended key usage of the certificate lacks serverAuth")]
    NotForServers,
    #[error("cannot create a certificate")]
    Create(#[from] rcgen::Error),
}

pub(crate) fn leaf(pem: &Content) -> Result<CertificateDer<'static>, CertificateError> {
    CertificateDer::from_pem_slice(&pem.0).map_err(|_| CertificateError::NoCertificate)
}

/// The first and last time at which the first certificate is valid.
pub fn validity(pem: &Content) -> Result<(Timestamp, Timestamp), CertificateError> {
    let der = leaf(pem)?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).map_err(|_| CertificateError::NoCertificate)?;
    Ok((timestamp(parsed.validity().not_before.to_datetime()), timestamp(parsed.validity().not_after.to_datetime())))
}

pub(crate) fn timestamp(time: OffsetDateTime) -> Timestamp {
    Timestamp(u64::try_from(time.unix_timestamp()).unwrap_or(0).saturating_mul(1000))
}

fn dns_names(parsed: &X509Certificate<'_>) -> Vec<String> {
    let alternatives = parsed.subject_alternative_name().ok().flatten();
    let names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    names
        .filter_map(|name| if let GeneralName::DNSName(name) = name { Some(name.to_ascii_lowercase()) } else { None })
        .collect()
}

/// The names of the first certificate, and its expiry.
#[must_use]
pub fn inspect(pem: &Content) -> Option<(Vec<String>, Timestamp)> {
    let der = leaf(pem).ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
    Some((dns_names(&parsed), timestamp(parsed.validity().not_after.to_datetime())))
}

/// The certificate and key that answer a TLS-ALPN-01 challenge.
pub fn for_challenge(host: &str, key_authorization: &str) -> Result<Content, CertificateError> {
    let (mut params, key) = (CertificateParams::new([host.to_owned()])?, generate_key()?);
    let digest = ring::digest::digest(&ring::digest::SHA256, key_authorization.as_bytes());
    params.custom_extensions = vec![rcgen::CustomExtension::new_acme_identifier(digest.as_ref())];
    Ok(Content((params.self_signed(&key)?.pem() + &key.serialize_pem()).into_bytes()))
}

/// Checks that a proxy can serve `host` with this chain and key.
pub fn check(pem: &Content, host: &str) -> Result<(), CertificateError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem.0).collect();
    let (chain, der) = (chain.map_err(|_| CertificateError::NoCertificate)?, leaf(pem)?);
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).map_err(|_| CertificateError::NoCertificate)?;
    let names = dns_names(&parsed);
    let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    if !names.iter().any(|name| name == host || Some(name) == wildcard.as_ref()) {
        let names =
            if names.is_empty() { "no DNS name".to_owned() } else { names.join(", ").escape_debug().to_string() };
        return Err(CertificateError::WrongName { host: host.to_owned(), names });
    }
    if parsed.extended_key_usage().ok().flatten().is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
        return Err(CertificateError::NotForServers);
    }
    let key = PrivateKeyDer::from_pem_slice(&pem.0).map_err(|_| CertificateError::NoKey)?;
    CertifiedKey::from_der(chain, key, &stack_tls::provider()).map_err(|_| CertificateError::WrongKey)?;
    Ok(())
}

/// The default of rcgen is P-384, with which each handshake of the proxy would cost several times the CPU.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// A new P-256 key.
pub fn new_key() -> Result<Content, CertificateError> {
    Ok(Content(generate_key()?.serialize_pem().into_bytes()))
}

fn key_pair(pem: &Content) -> Result<KeyPair, CertificateError> {
    Ok(KeyPair::try_from(&PrivateKeyDer::from_pem_slice(&pem.0).map_err(|_| CertificateError::NoKey)?)?)
}

pub(crate) fn request(
    host: &str,
    key: &Content,
    has_common_name: bool,
) -> Result<rcgen::CertificateSigningRequest, CertificateError> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    if has_common_name {
        params.distinguished_name.push(DnType::CommonName, host);
    }
    Ok(params.serialize_request(&key_pair(key)?)?)
}

fn params(
    names: Vec<String>,
    subject: String,
    now: Timestamp,
    lifetime: Duration,
) -> Result<CertificateParams, CertificateError> {
    let mut params = CertificateParams::new(names)?;
    let now = OffsetDateTime::UNIX_EPOCH + Duration::seconds((now.0 / 1000).cast_signed());
    (params.not_before, params.not_after) = (now - BACKDATING, now + lifetime);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    Ok(params)
}

pub fn new_ca(cluster: &str, now: Timestamp) -> Result<Content, CertificateError> {
    let mut params = params(Vec::new(), format!("stack ingress CA {cluster}"), now, CA_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = generate_key()?;
    Ok(Content((params.self_signed(&key)?.pem() + &key.serialize_pem()).into_bytes()))
}

/// The first certificate, without the key.
#[must_use]
pub fn public_part(pem: &Content) -> Option<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let text = str::from_utf8(&pem.0).ok()?;
    let (certificate, _) = text[text.find("-----BEGIN CERTIFICATE-----")?..].split_once(END)?;
    Some(format!("{certificate}{END}\n"))
}

pub fn issue(ca: &Content, host: &str, now: Timestamp) -> Result<Content, CertificateError> {
    let issuer = Issuer::from_ca_cert_der(&leaf(ca)?, key_pair(ca)?)?;
    let mut params = params(vec![host.to_owned()], "stack ingress".to_owned(), now, LIFETIME)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let key = generate_key()?;
    Ok(Content((params.signed_by(&key, &issuer)?.pem() + &key.serialize_pem()).into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_are_p256() {
        assert_eq!(key_pair(&new_key().unwrap()).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn a_certificate_must_have_its_key_and_cover_the_host() {
        let now = Timestamp(1_800_000_000_000);
        let ca = new_ca("c", now).unwrap();
        let pem = issue(&ca, "*.a.test", now).unwrap();
        assert_eq!(validity(&pem).unwrap().1.since(now).0, 90 * 86_400_000);
        let problem = |pem: &[u8], host: &str| check(&Content(pem.to_vec()), host).err().map(|error| error.to_string());
        let windows = String::from_utf8_lossy(&pem.0).replace('\n', "\r\n");
        assert_eq!((problem(windows.as_bytes(), "b.a.test"), problem(&pem.0, "*.a.test")), (None, None));
        assert_eq!(problem(&pem.0, "a.test").unwrap(), "the certificate is for *.a.test, not for a.test");
        let public = public_part(&pem).unwrap().into_bytes();
        assert!(problem(&public, "b.a.test").unwrap().contains("no unencrypted private key"));
        assert!(problem(&[public, new_key().unwrap().0].concat(), "b.a.test").unwrap().contains("does not belong"));
        assert!(problem(b"\0\xff", "b.a.test").unwrap().contains("no certificate"));
    }
}
