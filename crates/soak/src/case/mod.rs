//! Pure. A case: a cluster, a project, and what the operator does with them.

mod compose;
mod edit;
mod failover;
mod generate;
pub mod incidents;
mod project;
mod random;
mod simplify;
mod step;
pub mod traffic;

use serde::{Deserialize, Serialize};

pub use self::edit::Edit;
pub use self::project::{Kind, Project, Service};
pub use self::step::{Action, Chore, DeployFlag, Fault, Host, Pace, Recovery, RolloutVerb, Step};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Case {
    pub hosts: usize,
    pub controllers: usize,
    pub project: Project,
    /// They follow the first deploy.
    pub steps: Vec<Step>,
}

impl Case {
    pub fn has(&self, is_wanted: impl Fn(&Action) -> bool) -> bool {
        self.steps.iter().any(|step| is_wanted(&step.action))
    }
}

/// The item for an index of [`random::Random::index`].
pub fn choose<T>(items: &[T], index: usize) -> Option<&T> {
    items.get(index.checked_rem(items.len())?)
}
