//! Pure. The location of a stack's files. It distinguishes projects with the same folder name.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The place that a stack was deployed from. Written by the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Origin {
    /// The name of the computer.
    pub host: String,
    /// The absolute path of the project's directory.
    pub directory: String,
    /// The version-controlled project, the same in every checkout: the address of its repository without user and password,
    /// `#` and the directory within it. `None`: the directory is in no checkout, or the repository has no address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The stack has its name from the directory, and not from `--name`, `name:` or a variable.
    #[serde(default)]
    pub names_stack: bool,
}

impl Origin {
    /// Whether both are one project: checkouts of one repository, or one directory of one computer.
    #[must_use]
    pub fn is_same_project(&self, other: &Self) -> bool {
        match (&self.project, &other.project) {
            (Some(one), Some(other)) => one == other,
            _ => self.host == other.host && self.directory == other.directory,
        }
    }
}

impl fmt::Display for Origin {
    /// `HOST:/DIRECTORY`, as `scp` writes it.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.host, self.directory)
    }
}
