//! Pure. Who may use a cluster: users, their credentials, and their grants.

mod exception;
mod grant;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::exception::{Exception, ExceptionError, ExceptionKind};
pub use self::grant::{Grant, PatternError, Right, Role, StackPattern, matches_glob};
use crate::spec::is_false;
use crate::{Digest, NodeId, Timestamp};

/// How a user authenticates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UserKind {
    /// With the client certificates of contexts.
    Certificate,
    /// With one bearer token.
    Token,
}

/// A person or a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct User {
    pub kind: UserKind,
    /// At most one for each stack pattern. A user has the rights of all grants that match a stack.
    pub grants: Vec<Grant>,
    pub created_at: Timestamp,
    pub created_by: Option<String>,
}

/// A token or the key of a certificate. It is stored by its digest, which is no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Credential {
    pub user: String,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
}

/// All users and credentials of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Directory {
    pub users: BTreeMap<String, User>,
    pub credentials: BTreeMap<Digest, Credential>,
    /// The names whose legacy certificates are revoked. Earlier releases issued those without a record.
    pub revoked_names: BTreeSet<String>,
    /// All legacy certificates without a record are revoked.
    #[serde(skip_serializing_if = "is_false")]
    pub rejects_legacy: bool,
}

/// What a client has proved to possess. Another way to log in would be another variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Proof {
    Token {
        digest: Digest,
    },
    Certificate {
        name: String,
        /// The digest of its public key.
        key: Digest,
        /// A release without records issued it, and its CA is not retired.
        is_legacy: bool,
    },
}

impl Proof {
    /// The id of its [`Credential`].
    #[must_use]
    pub const fn credential(&self) -> &Digest {
        match self {
            Self::Token { digest: id } | Self::Certificate { key: id, .. } => id,
        }
    }
}

/// Why a credential is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    #[error("the token was revoked, or is not a token of this cluster")]
    UnknownToken,
    #[error("the certificate of `{name}` was revoked")]
    RevokedCertificate { name: String },
    #[error("the credential of `{name}` has expired")]
    Expired { name: String },
}

/// An authenticated user, with the grants at the time of the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    pub name: String,
    pub grants: Vec<Grant>,
    pub proof: Proof,
    pub expires_at: Option<Timestamp>,
}

impl fmt::Display for Principal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if matches!(self.proof, Proof::Token { .. }) { "token" } else { "user" };
        write!(formatter, "{kind} `{}`", self.name)
    }
}

impl Principal {
    /// Whether it has a right on a stack. `None` stands for objects of no stack, which need a grant for all stacks.
    #[must_use]
    pub fn may(&self, right: Right, stack: Option<&str>) -> bool {
        self.grants_for(stack).any(|grant| grant.includes(right))
    }

    /// Whether it has a right on any stack.
    #[must_use]
    pub fn may_somewhere(&self, right: Right) -> bool {
        self.grants.iter().any(|grant| grant.includes(right))
    }

    pub fn grants_for(&self, stack: Option<&str>) -> impl Iterator<Item = &Grant> {
        self.grants.iter().filter(move |grant| stack.map_or(grant.stack.is_all(), |stack| grant.stack.matches(stack)))
    }
}

impl Directory {
    /// Looks up the rights of a credential. They are never in a certificate or token, where they would become stale.
    pub fn authenticate(&self, proof: &Proof, now: Timestamp) -> Result<Principal, AuthenticationError> {
        let kind = if matches!(proof, Proof::Token { .. }) { UserKind::Token } else { UserKind::Certificate };
        let record = self.credentials.get(proof.credential());
        let found = record.and_then(|record| Some((record, self.users.get(&record.user)?)));
        let (name, grants, expires_at) = match (found.filter(|(_, user)| user.kind == kind), proof) {
            (Some((record, user)), _) => (&record.user, user.grants.clone(), record.expires_at),
            (None, Proof::Token { .. }) => return Err(AuthenticationError::UnknownToken),
            (None, Proof::Certificate { name, is_legacy: true, .. }) if self.accepts_legacy(name) => {
                (name, self.users.get(name).map_or_else(|| vec![Grant::admin()], |user| user.grants.clone()), None)
            }
            (None, Proof::Certificate { name, .. }) => {
                return Err(AuthenticationError::RevokedCertificate { name: name.clone() });
            }
        };
        if expires_at.is_some_and(|expiry| expiry <= now) {
            return Err(AuthenticationError::Expired { name: name.clone() });
        }
        Ok(Principal { name: name.clone(), grants, proof: proof.clone(), expires_at })
    }

    #[must_use]
    pub fn accepts_legacy(&self, name: &str) -> bool {
        !self.rejects_legacy && !self.revoked_names.contains(name)
    }

    /// Whether any certificate has fewer rights than an earlier release would give it.
    #[must_use]
    pub fn is_restrictive(&self) -> bool {
        let is_restricted = |user: &User| user.kind == UserKind::Certificate && !user.grants.contains(&Grant::admin());
        self.rejects_legacy || !self.revoked_names.is_empty() || self.users.values().any(is_restricted)
    }
}

/// What a host needs to authenticate its peers by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessDocument {
    /// The revision that last changed the directory or the CA.
    pub generation: u64,
    pub controllers: BTreeSet<NodeId>,
    /// The current CA, and during a rotation the previous one. PEM.
    pub ca_certificates: String,
    /// Earlier CAs, PEM. Their certificates are accepted only for keys on record.
    pub retired_ca_certificates: String,
    pub directory: Directory,
}

/// The kinds of objects that can outlive a stack, or exist outside of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ObjectKind {
    Volume,
    Network,
    Secret,
    Config,
    /// A repository of the cluster's registry.
    Image,
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.exception().as_str())
    }
}

impl ObjectKind {
    /// The exception that permits using such an object of another owner.
    #[must_use]
    pub const fn exception(self) -> ExceptionKind {
        match self {
            Self::Volume => ExceptionKind::Volume,
            Self::Network => ExceptionKind::Network,
            Self::Secret => ExceptionKind::Secret,
            Self::Config => ExceptionKind::Config,
            Self::Image => ExceptionKind::Image,
        }
    }
}

impl From<crate::FileKind> for ObjectKind {
    fn from(kind: crate::FileKind) -> Self {
        match kind {
            crate::FileKind::Secret => Self::Secret,
            crate::FileKind::Config => Self::Config,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(name: &str, is_legacy: bool) -> Proof {
        Proof::Certificate { name: name.to_owned(), key: Digest::of(name.as_bytes()), is_legacy }
    }

    #[test]
    fn only_a_legacy_certificate_works_without_a_record() {
        let mut directory = Directory::default();
        let is_admin = |directory: &Directory, proof: &Proof| {
            directory.authenticate(proof, Timestamp(0)).is_ok_and(|principal| principal.may(Right::Admin, None))
        };
        assert!(is_admin(&directory, &certificate("ana", true)));
        assert!(!is_admin(&directory, &certificate("ana", false)));
        directory.revoked_names.insert("ana".to_owned());
        assert!(!is_admin(&directory, &certificate("ana", true)) && is_admin(&directory, &certificate("bo", true)));
        directory.rejects_legacy = true;
        assert!(!is_admin(&directory, &certificate("bo", true)));
    }

    #[test]
    fn a_token_expires_and_is_no_key() {
        let user = User { kind: UserKind::Token, grants: Vec::new(), created_at: Timestamp(0), created_by: None };
        let record = Credential { user: "ci".to_owned(), created_at: Timestamp(0), expires_at: Some(Timestamp(10)) };
        let digest = Digest::of(b"ci");
        let directory = Directory {
            users: [("ci".to_owned(), user)].into(),
            credentials: [(digest.clone(), record)].into(),
            ..Directory::default()
        };
        let token = Proof::Token { digest };
        assert_eq!(directory.authenticate(&token, Timestamp(9)).unwrap().name, "ci");
        assert!(matches!(directory.authenticate(&token, Timestamp(10)), Err(AuthenticationError::Expired { .. })));
        directory.authenticate(&certificate("ci", false), Timestamp(0)).unwrap_err();
    }
}
