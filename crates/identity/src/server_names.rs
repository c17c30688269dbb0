//! Pure. The names of a server certificate.

use std::net::IpAddr;

use x509_parser::extensions::GeneralName;

/// The DNS names and addresses of the first certificate in a PEM file. Wildcards are omitted because they also match
/// other servers.
#[must_use]
pub fn server_names(pem: &[u8]) -> Option<Vec<String>> {
    let mut blocks = x509_parser::pem::Pem::iter_from_buffer(pem).map_while(Result::ok);
    let block = blocks.find(|block| block.label == "CERTIFICATE")?;
    let certificate = block.parse_x509().ok()?;
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) if !name.contains('*') => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
        }
        _ => None,
    };
    Some(certificate.subject_alternative_name().ok()??.value.general_names.iter().filter_map(text).collect())
}
