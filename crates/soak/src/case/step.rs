//! Pure. What an operator does. An action is one command, or one procedure of the documentation.

use serde::{Deserialize, Serialize};

use super::edit::Edit;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    pub action: Action,
    pub pace: Pace,
}

/// How the operator waits for the main command of an action.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Pace {
    /// For the command and for the cluster. Then the oracle looks.
    Settle,
    /// For the command alone.
    Wait,
    /// Not at all, if the command has `--detach`.
    Detach,
    /// The second client runs it, while the first goes on after this time.
    SecondClient {
        head_start_ms: u64,
    },
    CtrlC {
        after_ms: u64,
    },
}

/// A `service` or `volume` is an index modulo the number of those that exist at the time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Action {
    Deploy {
        edit: Option<Edit>,
        flag: Option<DeployFlag>,
    },
    /// Deploys the edit with a service that crashes, and returns to the previous file.
    FailRelease {
        edit: Edit,
        service: usize,
        recovery: Recovery,
    },
    Scale {
        service: usize,
        replicas: u32,
    },
    /// Without a service: the whole stack.
    Stop {
        service: Option<usize>,
    },
    Start,
    Restart {
        service: Option<usize>,
    },
    RemoveStack,
    Rollback {
        service: Option<usize>,
    },
    Rollout(RolloutVerb),
    Rebalance,
    RunJob {
        service: usize,
    },
    RunOnce {
        service: usize,
    },
    KillProcess {
        service: usize,
    },
    Move {
        volume: usize,
        to: Option<usize>,
    },
    BackUp {
        volume: usize,
    },
    /// From the last `BackUp` of the volume, or else a new one. `to` chooses among the other hosts.
    Restore {
        volume: usize,
        to: Option<usize>,
    },
    RunBackup {
        volume: usize,
    },
    RestoreBackup {
        volume: usize,
        to: Option<usize>,
    },
    Failover {
        volume: usize,
    },
    Promote {
        volume: usize,
    },
    Forget {
        volume: usize,
    },
    RemoveVolume {
        volume: usize,
        one_host: bool,
    },
    Prune,
    Drain {
        host: Host,
        move_volumes: bool,
    },
    PauseHost(Host),
    ActivateHosts,
    ChangeRole(Host),
    /// Drains and removes a host, which then joins again.
    ReplaceHost {
        host: Host,
        force: bool,
        keeps_disk: bool,
    },
    BackUpCluster,
    /// The only controller loses its disk.
    RestoreCluster,
    /// All controllers but one are lost, and later join again.
    RecoverQuorum,
    /// To programs with other digests. The leader may lose its power meanwhile, and boots again.
    Upgrade {
        loses_leader: bool,
    },
    Chore(Chore),
    Break {
        host: Host,
        fault: Fault,
        until_noticed: bool,
    },
    Repair,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum DeployFlag {
    Force,
    Atomic,
}

/// How a failed release is undone.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Recovery {
    Atomic,
    Abort,
    Rollback,
    Redeploy,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum RolloutVerb {
    Pause,
    Resume,
    Promote,
    Abort,
}

/// Commands that must not affect data.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Chore {
    Lock,
    Unlock,
    Label,
    PruneImages,
    CheckImages,
    RotateCa,
    RotateToken,
    ConfirmUpgrade,
    EncryptNetworks,
    DecryptNetworks,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Host {
    /// That of a task of the service, or else of a volume.
    OfService(usize),
    Leader,
    Any(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Fault {
    PowerOff,
    Freeze,
    Partition,
    DeadDaemon,
    FullDisk,
}

impl RolloutVerb {
    pub fn command(self) -> &'static str {
        match self {
            Self::Pause => "rollout pause",
            Self::Resume => "rollout resume",
            Self::Promote => "rollout promote",
            Self::Abort => "rollout abort",
        }
    }
}

impl Chore {
    pub fn command(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::Unlock => "unlock",
            Self::Label => "node label",
            Self::PruneImages => "image prune",
            Self::CheckImages => "image fsck",
            Self::RotateCa => "cluster rotate-ca",
            Self::RotateToken => "cluster token",
            Self::ConfirmUpgrade => "cluster confirm-upgrade",
            Self::EncryptNetworks | Self::DecryptNetworks => "cluster encrypt-networks",
        }
    }
}

impl Action {
    /// The commands of `stack` that the action exists for.
    pub fn commands(&self) -> Vec<&'static str> {
        match self {
            Self::Deploy { .. } | Self::FailRelease { .. } => vec!["deploy"],
            Self::Scale { .. } => vec!["scale"],
            Self::Stop { .. } => vec!["stop"],
            Self::Start => vec!["start"],
            Self::Restart { .. } => vec!["restart"],
            Self::RemoveStack => vec!["rm"],
            Self::Rollback { .. } => vec!["rollback"],
            Self::Rollout(verb) => vec![verb.command()],
            Self::Rebalance => vec!["rebalance"],
            Self::RunJob { .. } => vec!["job run"],
            Self::RunOnce { .. } => vec!["run"],
            Self::KillProcess { .. } => vec!["exec"],
            Self::Move { .. } => vec!["volume move"],
            Self::BackUp { .. } => vec!["volume backup"],
            Self::Restore { .. } => vec!["volume restore"],
            Self::RunBackup { .. } => vec!["backup run"],
            Self::RestoreBackup { .. } => vec!["backup restore"],
            Self::Failover { .. } => vec!["volume failover"],
            Self::Promote { .. } => vec!["volume promote"],
            Self::Forget { .. } => vec!["volume forget"],
            Self::RemoveVolume { .. } => vec!["volume rm"],
            Self::Prune => vec!["volume prune"],
            Self::Drain { .. } => vec!["node drain"],
            Self::PauseHost(_) => vec!["node pause"],
            Self::ActivateHosts => vec!["node activate"],
            Self::ChangeRole(_) => vec!["node promote", "node demote"],
            Self::ReplaceHost { .. } => vec!["node rm", "cluster leave", "cluster join"],
            Self::BackUpCluster => vec!["cluster backup"],
            Self::RestoreCluster => vec!["cluster restore"],
            Self::RecoverQuorum => vec!["cluster recover"],
            Self::Upgrade { .. } => vec!["cluster upgrade"],
            Self::Chore(chore) => vec![chore.command()],
            Self::Break { .. } | Self::Repair => Vec::new(),
        }
    }
}
