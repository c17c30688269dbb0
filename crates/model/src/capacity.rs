//! Pure. What a host offers besides CPUs and memory.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The units of named generic resources that a task has to itself, by kind.
pub type NamedResources = BTreeMap<String, BTreeSet<String>>;

/// The limits that a host states for the scheduler.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Capacity {
    /// The maximum number of tasks. `None` means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_tasks: Option<u32>,
    /// The generic resources, by kind.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generic_resources: BTreeMap<String, GenericResource>,
}

/// A host's supply of one kind of generic resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum GenericResource {
    /// Interchangeable units.
    Discrete(u64),
    /// Units with names, such as GPUs. Each is assigned to at most one task.
    Named(BTreeSet<String>),
}

impl Capacity {
    /// Whether the host states nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.max_tasks.is_none() && self.generic_resources.is_empty()
    }
}

/// Whether the units of a generic resource are CDI devices, as those of `nvidia.com/gpu` are.
#[must_use]
pub fn is_cdi_kind(kind: &str) -> bool {
    kind.contains('/')
}
