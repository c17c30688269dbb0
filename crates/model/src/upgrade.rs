//! Pure. An upgrade of the programs of all hosts: the releases, and the plan that the leader follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::node::PROTOCOL_0_3;
use crate::{Digest, Milliseconds, NodeId, Timestamp};

pub const DAEMON: &str = "stackd";
/// The programs of this release. A later one may have more.
pub const PROGRAMS: [&str; 5] = ["stack", DAEMON, "stack-shim", "stack-tunnel", "stack-proxy"];
/// The protocol of the oldest release whose hosts work together with this one.
pub const OLDEST_PROTOCOL: u32 = PROTOCOL_0_3;
/// How long a host has to start its previous programs again, after its timeout.
pub const ROLLBACK_TIMEOUT: Milliseconds = Milliseconds::from_seconds(45);

const MAX_PROGRAMS: usize = 32;
const MAX_NAME_BYTES: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProgramFile {
    #[schema(value_type = String)]
    pub digest: Digest,
    pub bytes: u64,
}

/// The programs of a release for one architecture.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Programs {
    /// By file name.
    pub files: BTreeMap<String, ProgramFile>,
}

impl Programs {
    /// Identifies their names and contents. Versions do not: all development builds have the same one.
    #[must_use]
    pub fn id(&self) -> Digest {
        let lines: Vec<String> = self.files.iter().map(|(name, file)| format!("{name} {}", file.digest)).collect();
        Digest::of(lines.join("\n").as_bytes())
    }

    /// A host writes these names into the directory of its programs, so they must not be those of other software.
    ///
    /// # Errors
    /// Returns what is wrong.
    pub fn check(&self) -> Result<(), String> {
        if let Some(missing) = PROGRAMS.iter().find(|name| !self.files.contains_key(**name)) {
            return Err(format!("the release has no {missing}"));
        }
        if self.files.len() > MAX_PROGRAMS {
            return Err(format!("the release has {} programs: expected at most {MAX_PROGRAMS}", self.files.len()));
        }
        let is_ours = |name: &str| {
            let is_plain = name.len() <= MAX_NAME_BYTES && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'-'));
            PROGRAMS.contains(&name) || (name.starts_with("stack-") && is_plain)
        };
        let foreign = self.files.keys().find(|name| !is_ours(name));
        foreign.map_or(Ok(()), |name| Err(format!("`{name}` is no program of stack")))
    }
}

/// What `stackd --check-upgrade` prints for the daemon of an earlier release, which ignores later fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseInfo {
    pub version: String,
    pub protocol: u32,
    /// That of the oldest release whose hosts work together with this one.
    pub oldest_protocol: u32,
}

/// How far a host is with one upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostPhase {
    /// The previous daemon is stopping.
    Restarting,
    /// The new daemon runs. The previous programs are still installed, and run after any restart.
    OnTrial,
    Installed,
    /// The previous programs run.
    Failed {
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeOutcome {
    Succeeded,
    Aborted,
    Failed { reason: String },
}

/// What the operator has asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradePlan {
    pub version: String,
    /// By [`NodeDescription::architecture`](crate::NodeDescription::architecture).
    pub releases: BTreeMap<String, Programs>,
    /// The hosts that run other programs.
    pub hosts: BTreeSet<NodeId>,
    /// How long a host may take from its restart to its return.
    pub host_timeout: Milliseconds,
    /// That of the controllers before the upgrade. The log uses no later one until the upgrade is confirmed, so that the
    /// previous programs can still read it.
    pub protocol: u32,
}

/// The last upgrade, until it is confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// The revision at which it began.
    pub id: u64,
    pub plan: UpgradePlan,
    pub started_at: Timestamp,
    pub upgraded: BTreeSet<NodeId>,
    /// The host whose turn it is, and since when.
    pub restart: Option<(NodeId, Timestamp)>,
    /// Why the next host does not begin.
    pub waiting: Option<String>,
    /// No further host begins.
    pub is_aborting: bool,
    pub end: Option<(UpgradeOutcome, Timestamp)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum UpgradeChange {
    Begin(UpgradePlan),
    Abort,
    /// Forgets an upgrade that has ended, and with it the limit of the protocol.
    Confirm,
    /// The leader's. It is ignored if that upgrade has ended.
    Step {
        upgrade: u64,
        step: UpgradeStep,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum UpgradeStep {
    Restart(NodeId),
    /// The host runs the new programs, or has left the cluster.
    Done(NodeId),
    Wait(String),
    End(UpgradeOutcome),
}

impl Upgrade {
    #[must_use]
    pub const fn is_running(&self) -> bool {
        self.end.is_none()
    }

    /// The hosts that do not run the new programs yet.
    pub fn pending(&self) -> impl Iterator<Item = &NodeId> {
        self.plan.hosts.difference(&self.upgraded)
    }

    /// Whether the silence of a node may be its restart or its rollback. That expires without any command.
    #[must_use]
    pub fn is_restarting(&self, node: NodeId, now: Timestamp) -> bool {
        self.restart.is_some_and(|(id, since)| id == node && now < since + self.plan.host_timeout + ROLLBACK_TIMEOUT)
    }

    fn take(&mut self, step: UpgradeStep, now: Timestamp) {
        match step {
            UpgradeStep::Restart(node) => {
                if self.restart.is_none() && !self.is_aborting && self.pending().any(|pending| *pending == node) {
                    (self.restart, self.waiting) = (Some((node, now)), None);
                }
            }
            UpgradeStep::Done(node) => {
                if self.restart.take_if(|(restarting, _)| *restarting == node).is_some() {
                    self.upgraded.insert(node);
                }
            }
            UpgradeStep::Wait(reason) => self.waiting = self.restart.is_none().then_some(reason),
            UpgradeStep::End(outcome) => (self.restart, self.waiting, self.end) = (None, None, Some((outcome, now))),
        }
    }
}

impl UpgradeChange {
    /// Returns whether it has changed anything.
    ///
    /// # Errors
    /// Returns the action that is not possible, and the reason. Nothing is changed then.
    pub fn apply(
        self,
        last: &mut Option<Arc<Upgrade>>,
        revision: u64,
        now: Timestamp,
    ) -> Result<bool, [&'static str; 2]> {
        let before = last.clone();
        match (self, last.as_mut().filter(|upgrade| upgrade.is_running()).map(Arc::make_mut)) {
            (Self::Begin(_), Some(_)) => return Err(["begin an upgrade", "another one is in progress"]),
            (Self::Confirm, Some(_)) => return Err(["confirm the upgrade", "it is in progress"]),
            (Self::Abort, None) => return Err(["abort an upgrade", "none is in progress"]),
            (Self::Begin(plan), None) => {
                *last = Some(Arc::new(Upgrade {
                    id: revision,
                    plan,
                    started_at: now,
                    upgraded: BTreeSet::new(),
                    restart: None,
                    waiting: None,
                    is_aborting: false,
                    end: None,
                }));
            }
            (Self::Confirm, None) => *last = None,
            (Self::Abort, Some(running)) => running.is_aborting = true,
            (Self::Step { upgrade, step }, Some(running)) if running.id == upgrade => running.take(step, now),
            (Self::Step { .. }, _) => {}
        }
        Ok(*last != before)
    }

    /// The operator's command, and its object.
    #[must_use]
    pub fn describe(&self) -> Option<(&'static str, &str)> {
        match self {
            Self::Begin(plan) => Some(("cluster upgrade", &plan.version)),
            Self::Abort => Some(("cluster upgrade --abort", "")),
            // The route of the first has its own audit entry.
            Self::Confirm | Self::Step { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_has_all_our_programs_and_no_others() {
        let check = |names: &[&str]| {
            let file = |name: &&str| ((*name).to_owned(), ProgramFile { digest: Digest::of(b""), bytes: 0 });
            Programs { files: names.iter().map(file).collect() }.check()
        };
        let with = |name| check(&[&PROGRAMS[..], &[name]].concat());
        assert_eq!((check(&PROGRAMS), with("stack-later")), (Ok(()), Ok(())));
        assert_eq!(check(&PROGRAMS[..4]), Err("the release has no stack-proxy".to_owned()));
        for name in ["sh", "stack-../sh", "../stackd", ""] {
            assert!(with(name).is_err(), "{name}");
        }
    }
}
