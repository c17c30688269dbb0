//! Pure. Roles, and the stacks that they apply to.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Exception;
use crate::spec::is_false;

/// Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Reads specifications, logs and events.
    Viewer,
    /// Changes stacks, within the limits that protect the hosts and other stacks.
    Deployer,
    /// Has no such limits. With the pattern `*`, also manages the cluster.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Viewer => "viewer",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        })
    }
}

/// What an operation requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    View,
    Deploy,
    /// Commands, files and ports in containers.
    Exec,
    Admin,
}

impl fmt::Display for Right {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::View => "view",
            Self::Deploy => "deploy",
            Self::Exec => "exec",
            Self::Admin => "admin",
        })
    }
}

/// A role on the stacks that match a pattern.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    pub role: Role,
    pub stack: StackPattern,
    /// Adds the right `exec`, which admins always have.
    #[serde(default, skip_serializing_if = "is_false")]
    pub exec: bool,
    /// Exceptions from the limits of a deployer.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub allow: BTreeSet<Exception>,
}

impl Grant {
    /// All rights on the cluster.
    #[must_use]
    pub fn admin() -> Self {
        Self { role: Role::Admin, stack: StackPattern::all(), exec: false, allow: BTreeSet::new() }
    }

    #[must_use]
    pub fn includes(&self, right: Right) -> bool {
        match right {
            Right::View => true,
            Right::Deploy => self.role >= Role::Deployer,
            Right::Exec => self.exec || self.role == Role::Admin,
            Right::Admin => self.role == Role::Admin,
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} on {}", self.role, self.stack)?;
        if self.exec {
            formatter.write_str(" +exec")?;
        }
        self.allow.iter().try_for_each(|exception| write!(formatter, " +{exception}"))
    }
}

/// A stack name in which `*` stands for any characters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String")]
pub struct StackPattern(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a stack pattern: use 1 to 63 lower-case letters, digits, `-`, `_` and `*`, as in `shop-*`")]
pub struct PatternError(String);

impl StackPattern {
    #[must_use]
    pub fn all() -> Self {
        Self("*".to_owned())
    }

    #[must_use]
    pub fn is_all(&self) -> bool {
        self.0 == "*"
    }

    #[must_use]
    pub fn matches(&self, stack: &str) -> bool {
        matches_glob(&self.0, stack)
    }
}

impl FromStr for StackPattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'*');
        if (1..=63).contains(&text.len()) && text.bytes().all(is_allowed) && !text.contains("**") {
            return Ok(Self(text.to_owned()));
        }
        Err(PatternError(text.escape_debug().take(80).collect()))
    }
}

impl TryFrom<String> for StackPattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        text.parse()
    }
}

impl fmt::Display for StackPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

/// Whether the whole text matches a pattern in which `*` stands for any characters.
#[must_use]
pub fn matches_glob(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(head).and_then(|text| text.strip_suffix(tail));
    inner.and_then(|inner| middle.split('*').try_fold(inner, |left, part| Some(left.split_once(part)?.1))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_glob_matches_the_whole_text() {
        for (pattern, text, expected) in [
            ("shop", "shop", true),
            ("shop", "shop_eu", false),
            ("shop-*", "shop", false),
            ("shop-*", "shop-", true),
            ("*-test", "shop-test", true),
            ("a*a", "a", false),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*b*c", "a-b-c", false),
            ("*", "", true),
        ] {
            assert_eq!(matches_glob(pattern, text), expected, "{pattern} {text}");
        }
    }
}
