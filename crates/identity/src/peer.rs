//! Pure. The identity of a peer, from its verified certificate.

use std::fmt;

use stack_model::access::Proof;
use stack_model::{Digest, NodeId, NodeRole, Timestamp};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// A host of the cluster. Its current membership must be checked separately.
    Node {
        id: NodeId,
        /// The role in its certificate.
        role: NodeRole,
    },
    /// A person or program with an operator's certificate. It may have been revoked.
    Operator { name: String },
    /// A request with a bearer token, which may be wrong.
    Token { digest: Digest },
    /// Any process that can open the local socket.
    LocalSocket,
    /// A connection without a certificate, which may only join.
    Anonymous,
    /// A peer with an expired certificate, or a node with one of a retired CA. A node may only renew it.
    Ended(Box<Peer>),
}

impl fmt::Display for Peer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node { id, role } => write!(formatter, "{} {id}", role.as_str()),
            Self::Operator { name } => write!(formatter, "operator `{name}`"),
            Self::Token { .. } => formatter.write_str("a peer with a token"),
            Self::LocalSocket => formatter.write_str("the local socket"),
            Self::Anonymous => formatter.write_str("a peer without a certificate"),
            Self::Ended(holder) => write!(formatter, "{holder} with an expired certificate"),
        }
    }
}

/// A certificate from our CA without a valid subject.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// Not X.509.
    #[error("the certificate cannot be read")]
    Unreadable,
    #[error("no CA of this cluster has issued the certificate")]
    Untrusted,
    /// A field of the subject is missing or has an unknown value.
    #[error("the certificate's subject has no valid {field}")]
    Subject { field: &'static str },
}

/// The expiry time of a DER certificate, in seconds since the Unix epoch.
pub fn valid_until(der: &[u8]) -> Result<i64, PeerError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_unreadable| PeerError::Unreadable)?;
    Ok(certificate.validity().not_after.timestamp())
}

/// The title in the subject of operator certificates that have a record. Without it, a controller that does not know the record
/// could take a viewer's certificate for a legacy one, which is an admin's.
pub(super) const RECORDED: &str = "recorded";
/// The common name of the first CA. Later ones append their number.
pub(super) const CA_NAME: &str = "stack cluster authority";

/// The number of the rotation that created a certificate's issuer. Only the name is read, so the certificate must be trusted.
pub(super) fn issuer_number(der: &[u8]) -> Result<u64, PeerError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_unreadable| PeerError::Unreadable)?;
    let name = certificate.issuer().iter_common_name().next().and_then(|name| name.as_str().ok());
    Ok(name.and_then(|name| name.strip_prefix(CA_NAME)?.trim().parse().ok()).unwrap_or(0))
}

/// The verified certificate of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The digest of its public key.
    pub key: Digest,
    /// The number of the rotation that created its CA.
    pub ca: u64,
    pub is_retired: bool,
    is_recorded: bool,
    /// In seconds since the Unix epoch.
    validity: (i64, i64),
}

impl PeerCertificate {
    pub(super) fn read(der: &[u8], ca: u64, is_retired: bool) -> Result<Self, PeerError> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|_unreadable| PeerError::Unreadable)?;
        let mut titles = certificate.subject().iter_by_oid(&x509_parser::oid_registry::OID_X509_TITLE);
        Ok(Self {
            key: Digest::of(&certificate.public_key().subject_public_key.data),
            ca,
            is_retired,
            is_recorded: titles.any(|title| title.as_str() == Ok(RECORDED)),
            validity: (certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp()),
        })
    }

    #[must_use]
    pub fn issued_at(&self) -> Timestamp {
        Timestamp(u64::try_from(self.validity.0).unwrap_or(0).saturating_mul(1000))
    }

    /// The end of its last valid second.
    #[must_use]
    pub fn expires_at(&self) -> Timestamp {
        Timestamp(u64::try_from(self.validity.1 + 1).unwrap_or(0).saturating_mul(1000))
    }
}

impl Peer {
    /// What to look up in the directory, if this peer claims to be a user.
    #[must_use]
    pub fn proof(&self, certificate: Option<&PeerCertificate>) -> Option<Proof> {
        match (self, certificate) {
            (Self::Token { digest }, _) => Some(Proof::Token { digest: digest.clone() }),
            (Self::Operator { name }, Some(certificate)) => Some(Proof::Certificate {
                name: name.clone(),
                key: certificate.key.clone(),
                // Only the first CA has issued legacy certificates.
                is_legacy: !certificate.is_recorded && !certificate.is_retired && certificate.ca == 0,
            }),
            _ => None,
        }
    }

    /// The certificate's holder, even if it has expired.
    #[must_use]
    pub fn holder(&self) -> &Self {
        match self {
            Self::Ended(holder) => holder,
            other => other,
        }
    }

    /// The peer for a DER certificate at `now`, in seconds since the Unix epoch.
    pub fn now(der: &[u8], now: i64) -> Result<Self, PeerError> {
        let holder = Self::from_certificate(der)?;
        Ok(if valid_until(der)? < now { Self::Ended(Box::new(holder)) } else { holder })
    }

    /// The calling node, even if its certificate has expired.
    #[must_use]
    pub fn node(&self) -> Option<(NodeId, NodeRole)> {
        match self {
            Self::Node { id, role } => Some((*id, *role)),
            Self::Ended(holder) => holder.node(),
            Self::Operator { .. } | Self::Token { .. } | Self::LocalSocket | Self::Anonymous => None,
        }
    }

    /// Parses the subject of a DER certificate.
    pub fn from_certificate(der: &[u8]) -> Result<Self, PeerError> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|_unreadable| PeerError::Unreadable)?;
        let subject = certificate.subject();
        let mut units = subject.iter_organizational_unit();
        let unit = units.next().and_then(|unit| unit.as_str().ok());
        let common = subject.iter_common_name().next().and_then(|common| common.as_str().ok());
        let common = common.ok_or(PeerError::Subject { field: "common name" })?;
        let role = match unit {
            Some("controller") => NodeRole::Controller,
            Some("worker") => NodeRole::Worker,
            Some("operator") => return Ok(Self::Operator { name: common.to_owned() }),
            _ => return Err(PeerError::Subject { field: "role" }),
        };
        let id = common.parse().map_err(|_not_an_id| PeerError::Subject { field: "node id" })?;
        Ok(Self::Node { id, role })
    }
}
