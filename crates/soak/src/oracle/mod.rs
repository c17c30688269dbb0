//! Pure. What a user expects. It knows the stack files, the output of commands and the rows, and nothing of the planner.
//!
//! | rule | file |
//! |---|---|
//! | 1. An acknowledged row stays readable, unless the user agreed to its loss | `durability`, `ledger`, `intent` |
//! | 2. A volume has one writer, and services that share storage see each other's rows | `sharing` |
//! | 3. Exit code 0 means that the requested state holds | `claims` |
//! | 4. Without faults everything runs, or `stack status` names the cause | `health` |

mod claims;
mod durability;
pub mod health;
mod intent;
mod ledger;
pub mod releases;
mod sharing;
#[cfg(test)]
mod tests;

use std::fmt;

pub use self::claims::Claim;
pub use self::intent::{Intent, Outcome};
pub use self::ledger::Ledger;
use crate::listing::Observation;
use crate::rows::Store;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Breach {
    /// Rows are in no task and in no listed copy.
    Lost,
    /// A task runs without its rows, although no host was lost.
    LeftBehind,
    /// A task runs without its rows, and `stack status` does not say where they are.
    Unreported,
    /// A deploy took a volume from its service without a `DATA WARNING`.
    Detached,
    /// Rows that the user had replaced or given up are back.
    Outdated,
    TwoWriters,
    Split,
    /// Exit code 0 of this command, without the requested state.
    FalseSuccess(&'static str),
    /// A valid project does not run on a new cluster.
    NeverRan,
    /// Something does not work, and `stack status` does not say so.
    Unexplained,
    /// A check of `operator/incidents.sh`, by its signature. It is the last line of the script.
    Incident(&'static str),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Violation {
    pub breach: Breach,
    pub store: Option<Store>,
    pub details: String,
}

impl Violation {
    fn of_store(breach: Breach, store: &Store, details: String) -> Self {
        Self { breach, store: Some(store.clone()), details }
    }

    pub fn of_cluster(breach: Breach, details: String) -> Self {
        Self { breach, store: None, details }
    }

    /// Violations with one signature count as the same fault, in the report and when shrinking.
    pub fn signature(&self) -> String {
        let breach = match self.breach {
            Breach::Lost => "1-lost",
            Breach::LeftBehind => "1-left-behind",
            Breach::Unreported => "1-unreported",
            Breach::Detached => "1-detached",
            Breach::TwoWriters => "2-two-writers",
            Breach::Split => "2-split",
            Breach::Outdated => "3-outdated",
            Breach::FalseSuccess(command) => &format!("3-{}", command.replace(' ', "-")),
            Breach::NeverRan => "4-never-ran",
            Breach::Unexplained => "4-unexplained",
            Breach::Incident(signature) => signature,
        };
        self.store.as_ref().map_or_else(|| breach.to_owned(), |store| format!("{breach}-{}", store.kind()))
    }

    /// Whether it may be a report that lags, or a listing from the middle of a change. Then only a lasting one counts.
    pub fn may_pass(&self) -> bool {
        !matches!(self.breach, Breach::Outdated | Breach::TwoWriters | Breach::Detached | Breach::FalseSuccess(_))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.store {
            Some(store) => write!(formatter, "{}: {store}: {}", self.signature(), self.details),
            None => write!(formatter, "{}: {}", self.signature(), self.details),
        }
    }
}

/// Which stores a judgement covers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Scope {
    /// Those of running tasks.
    Mounted,
    /// Also those that only `stack volume ls` has.
    All,
}

impl Ledger {
    /// Applies rules 1 and 2.
    pub fn judge(&self, seen: &Observation, scope: Scope) -> Vec<Violation> {
        let mut violations = durability::violations(self, seen, scope);
        violations.extend(sharing::violations(self, seen));
        violations.retain(|violation| !violation.store.as_ref().is_some_and(|store| self.is_broken(store)));
        violations
    }
}
