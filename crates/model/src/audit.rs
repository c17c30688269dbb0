//! Pure. The entries of the audit log. They have names of objects, and never values.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{StackName, Timestamp};

/// Longer texts are truncated.
const MAX_TEXT_CHARACTERS: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuditKind {
    /// The state of the cluster changed.
    Change,
    /// An operation on a container or a host, or the export of data or credentials.
    Access,
    /// A request was rejected for its credential or its rights.
    Denial,
}

impl fmt::Display for AuditKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Change => "change",
            Self::Access => "access",
            Self::Denial => "denial",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditEntry {
    /// Increases by one with each entry of the cluster.
    pub id: u64,
    pub time: Timestamp,
    pub kind: AuditKind,
    /// A user, a token, `local`, `docker`, a node, or `anonymous`.
    pub actor: String,
    pub action: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<StackName>,
    /// The object of the action, or the reason for a denial.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// The client's address. Changes have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The request id, as in the logs of the hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

impl AuditEntry {
    /// An entry without an id. Its texts are bounded and have no control characters, because clients choose parts of them.
    #[must_use]
    pub fn new(kind: AuditKind, time: Timestamp, actor: &str, action: &str, detail: &str) -> Self {
        let clean = |text: &str| {
            let printable = text.chars().map(|character| if character.is_control() { '\u{fffd}' } else { character });
            printable.take(MAX_TEXT_CHARACTERS).collect()
        };
        let (actor, action, detail) = (clean(actor), clean(action), clean(detail));
        Self { id: 0, time, kind, actor, action, stack: None, detail, address: None, request: None }
    }
}
