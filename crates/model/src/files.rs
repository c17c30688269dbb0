//! Pure. Secrets and configs. Their content is sent and stored separately; specifications refer to it by [`ContentId`].

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

/// Secret or config. They differ in their default path in a container, and in whether users can read their content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// Its content is never shown to users.
    Secret,
    /// A configuration file.
    Config,
}

impl FileKind {
    /// The CLI subcommand for this kind. It is `configs` because `stack config` handles stack files.
    #[must_use]
    pub const fn command(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "configs",
        }
    }

    /// `secret` or `config`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

/// The content of a secret or config. Serialized as base64 and redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, utoipa::ToSchema)]
#[schema(value_type = String)]
pub struct Content(pub Vec<u8>);

impl Content {
    /// The maximum size in bytes, the same as in Swarm.
    pub const MAX_BYTES: usize = 500 * 1024;
    #[deprecated = "renamed to `MAX_BYTES`"]
    pub const LARGEST: usize = Self::MAX_BYTES;
}

impl fmt::Debug for Content {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Content({} bytes)", self.0.len())
    }
}

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        // Discard the decoder's error, which could reveal a character of the secret.
        STANDARD.decode(text).map(Self).map_err(|_| serde::de::Error::custom("the content of a file is not base64"))
    }
}

/// Identifies content without revealing it, as 64 hex digits. Equal for equal content of the same kind in one cluster,
/// and cannot be brute-forced without the cluster's key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, ToSchema)]
#[serde(transparent)]
pub struct ContentId(String);

/// An invalid content id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected 64 hexadecimal digits")]
pub struct ContentIdError;

impl ContentId {
    #[must_use]
    pub fn of_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ContentId {
    type Err = ContentIdError;

    fn from_str(text: &str) -> Result<Self, ContentIdError> {
        let hexadecimal = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if text.len() == 64 && hexadecimal { Ok(Self(text.to_owned())) } else { Err(ContentIdError) }
    }
}

impl<'de> Deserialize<'de> for ContentId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Contents by id.
pub type Contents = BTreeMap<ContentId, Content>;

/// A secret or config defined in a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SharedFile {
    /// The name in the cluster; defaults to `STACK_KEY`.
    #[serde(default)]
    pub name: Option<String>,
    /// Created manually beforehand; the deploy is rejected if it does not exist.
    #[serde(default)]
    pub external: bool,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Expand Docker's service templates (`{{.Node.Hostname}}`) in the content for each task.
    #[serde(default)]
    pub template: bool,
    /// The content id. Set by the controller that accepts the deploy, or by `apply` for an external file.
    #[serde(default)]
    pub content: Option<ContentId>,
}

/// A secret or config in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FileReference {
    /// Its key in the stack.
    pub source: String,
    /// The absolute path in the container.
    pub target: String,
    /// The owner's user id.
    #[serde(default)]
    pub uid: u32,
    /// The owner's group id.
    #[serde(default)]
    pub gid: u32,
    /// The permission bits.
    #[serde(default = "readable")]
    pub mode: u32,
}

const fn readable() -> u32 {
    0o444
}

/// A secret or config in the container of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskFile {
    pub kind: FileKind,
    /// Its name in the cluster, for display.
    pub name: String,
    /// The content id. A task keeps the content that it was created with.
    pub content: ContentId,
    /// Expand service templates in the content.
    #[serde(default)]
    pub template: bool,
    pub reference: FileReference,
}

/// The contents of a stack's secrets and configs by key, as sent with a deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FileContents {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Content>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: BTreeMap<String, Content>,
}

impl FileContents {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.secrets.is_empty() && self.configs.is_empty()
    }

    /// The contents of one kind.
    #[must_use]
    pub const fn of(&self, kind: FileKind) -> &BTreeMap<String, Content> {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    /// The contents of one kind, mutably.
    pub const fn of_mut(&mut self, kind: FileKind) -> &mut BTreeMap<String, Content> {
        match kind {
            FileKind::Secret => &mut self.secrets,
            FileKind::Config => &mut self.configs,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_is_redacted_and_round_trips() {
        let content = Content(b"hunter2\0\xff".to_vec());
        assert_eq!(format!("{content:?}"), "Content(9 bytes)");
        let text = serde_json::to_string(&content).unwrap();
        assert!(!text.contains("hunter2"));
        assert_eq!(serde_json::from_str::<Content>(&text).unwrap(), content);
        let rejected = serde_json::from_str::<Content>("\"hunter2!\"").unwrap_err().to_string();
        assert!(!rejected.contains("hunter2"), "{rejected}");
    }

    #[test]
    fn an_id_is_64_hexadecimal_digits() {
        let id = ContentId::of_bytes([0xab; 32]);
        assert_eq!(id.as_str().parse::<ContentId>().unwrap(), id);
        assert!("ab".parse::<ContentId>().is_err());
        assert!("AB".repeat(32).parse::<ContentId>().is_err());
    }
}
