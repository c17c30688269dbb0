//! Pure. The identity of a peer, from its verified certificate.

use std::fmt;

use stack_model::{NodeId, NodeRole};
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
    /// A person or program with an operator's certificate.
    Operator { name: String },
    /// Any process that can open the local socket.
    LocalSocket,
    /// A connection without a certificate, which may only join.
    Anonymous,
    /// A peer with an expired certificate. A node may only renew it.
    Ended(Box<Peer>),
}

impl fmt::Display for Peer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node { id, role } => write!(formatter, "{} {id}", role.as_str()),
            Self::Operator { name } => write!(formatter, "operator `{name}`"),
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
    /// A field of the subject is missing or has an unknown value.
    #[error("the certificate's subject has no valid {field}")]
    Subject { field: &'static str },
}

/// The expiry time of a DER certificate, in seconds since the Unix epoch.
pub fn valid_until(der: &[u8]) -> Result<i64, PeerError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_unreadable| PeerError::Unreadable)?;
    Ok(certificate.validity().not_after.timestamp())
}

impl Peer {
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
            Self::Operator { .. } | Self::LocalSocket | Self::Anonymous => None,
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
