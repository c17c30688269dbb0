//! Pure. The location of a stack's files. It distinguishes projects with the same folder name.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Where a stack was deployed from. Set by the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Origin {
    /// The client machine's hostname.
    pub host: String,
    /// The absolute path of the project's directory.
    pub directory: String,
    /// Identifies the project across checkouts: the repository URL without user and password, `#`, and the directory
    /// within it. `None` if the directory is not in a checkout, or the repository has no remote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The stack is named after the directory, not by `--name`, `name:` or a variable.
    #[serde(default)]
    pub names_stack: bool,
}

impl Origin {
    /// Whether both are the same project: checkouts of one repository, or the same directory on the same machine.
    #[must_use]
    pub fn is_same_project(&self, other: &Self) -> bool {
        match (&self.project, &other.project) {
            (Some(one), Some(other)) => one == other,
            _ => self.host == other.host && self.directory == other.directory,
        }
    }
}

impl fmt::Display for Origin {
    /// Formats as `HOST:/DIRECTORY`, like `scp`.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.host, self.directory)
    }
}
