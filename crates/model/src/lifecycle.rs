//! Pure. Dependencies and hooks of services.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The state that a dependency must reach before a new or changed service starts its tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DependencyCondition {
    /// All its tasks have been started.
    #[default]
    Started,
    /// All its tasks are running, and healthy if they have a health check.
    Healthy,
    /// All its tasks have exited with code 0.
    Completed,
}

/// A dependency on another service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// The state that the dependency must reach.
    #[serde(default)]
    pub condition: DependencyCondition,
    /// Start this service even if the dependency has failed permanently.
    #[serde(default)]
    pub optional: bool,
    /// Also replace this service's tasks when a deploy replaces those of the dependency.
    #[serde(default)]
    pub restart: bool,
}

/// A command that runs in a container alongside its main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Hook {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Overrides the container's user.
    #[serde(default)]
    pub user: Option<String>,
    /// Run with all capabilities.
    #[serde(default)]
    pub privileged: bool,
    /// Overrides the container's working directory.
    #[serde(default)]
    pub working_dir: Option<String>,
    /// Added to the container's environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
}
