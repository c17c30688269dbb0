//! Pure. Which controllers can read a command. A controller stops at a log entry that it cannot parse, so the store checks every
//! proposal against the oldest controller.

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Availability, Node, StackSpec};
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::{Change, Command, State};

/// The lowest [`stack_model::NodeDescription::protocol`] that supports a feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MinProtocol {
    pub version: u32,
    /// The feature's name, as it appears after "does not support" in a message.
    pub feature: &'static str,
}

/// Supported by every release.
const ANY: MinProtocol = needs(0, "");

pub const RELATIVE_MOUNTS: MinProtocol = needs(PROTOCOL_0_3, "relative mounts");

pub const ROUTES: MinProtocol = needs(PROTOCOL_0_3, "the ingress");
const ROUTE_OPTIONS: MinProtocol = needs(PROTOCOL_0_4, "these options of the ingress");
const REBALANCING: MinProtocol = needs(PROTOCOL_0_3, "rebalancing");
const GENERIC_RESOURCES: MinProtocol = needs(PROTOCOL_0_3, "generic resources");
const COPIES: MinProtocol = needs(PROTOCOL_0_4, "anonymous volumes and storage groups");
pub const USERS: MinProtocol = needs(PROTOCOL_0_3, "users, roles and CA rotation");

const fn needs(version: u32, feature: &'static str) -> MinProtocol {
    MinProtocol { version, feature }
}

fn highest(requirements: impl IntoIterator<Item = MinProtocol>) -> MinProtocol {
    requirements.into_iter().max().unwrap_or(ANY)
}

/// What enters the log. The patterns name all fields, so that a new field does not compile until it is classified here.
pub trait Gated {
    /// The minimum protocol that every controller must support.
    #[must_use]
    fn min_protocol(&self) -> MinProtocol;
}

impl Gated for Command {
    fn min_protocol(&self) -> MinProtocol {
        match self {
            Self::Initialize { identity: _ }
            | Self::RotateToken { role: _, token: _ }
            | Self::RemoveStack { stack: _ }
            | Self::Scale { replicas: _ }
            | Self::AddNode { id: _, role: _, address: _, description: _, raft_id: _ }
            | Self::DescribeNode { id: _, address: _, description: _ }
            | Self::SetReadiness { nodes: _ }
            | Self::RemoveNode { id: _, force: _ }
            | Self::AcknowledgeNetworks { node: _, revision: _ }
            | Self::DeclareStandalone { node: _, declaration: _, standalone: _ }
            | Self::PutNetwork { name: _, spec: _ }
            | Self::RemoveNetwork { name: _ }
            | Self::CreateFile { kind: _, name: _, labels: _, id: _, content: _ }
            | Self::RemoveFile { kind: _, name: _ }
            | Self::SetRegistryCredential { registry: _, credential: _ } => ANY,
            Self::PutStack { spec, expected_revision: _, contents: _ } => for_controllers(spec),
            Self::EditStack { spec, expected_revision: _, service: _, force: _ } => {
                for_controllers(spec).max(needs(PROTOCOL_0_2, "changing single services"))
            }
            Self::Release { spec, expected_revision: _, contents: _, services: _, options: _ } => {
                for_controllers(spec).max(needs(PROTOCOL_0_3, "atomic deploys or deploys of single services"))
            }
            Self::Rollout { stack: _, action: _, release: _, target } => {
                needs(if target.is_some() { PROTOCOL_0_4 } else { PROTOCOL_0_3 }, "controlling rollouts")
            }
            Self::SetEncryption { encrypted: _, networks: _, tentative: _ }
            | Self::EndConversion { encrypted: _, undo: _ } => needs(PROTOCOL_0_4, "converting networks"),
            Self::ChangeUpgrade { change: _ } => needs(PROTOCOL_0_4, "upgrades by one command"),
            Self::SetLock { stack: _, reason: _ } => needs(PROTOCOL_0_3, "locking stacks"),
            Self::Rebalance { moves: _, node_timeout: _ } => REBALANCING,
            Self::RunJob { service: _ } => needs(PROTOCOL_0_3, "scheduled jobs"),
            Self::AdmitOneOff { service: _, node: _, container: _ } => {
                needs(PROTOCOL_0_3, "one-off containers on networks that are not attachable")
            }
            Self::UpdateFile { kind: _, name: _, id: _, content: _ } => {
                needs(PROTOCOL_0_3, "updating secrets and configs")
            }
            Self::Restart { services: _, before: _ } => needs(PROTOCOL_0_2, "restarting services"),
            Self::SetStopped { services: _, stopped: _, temporary } => {
                needs(if *temporary { PROTOCOL_0_4 } else { PROTOCOL_0_2 }, "stopping and starting services")
            }
            Self::UpdateNode { id: _, availability, labels: _, expected_revision } => {
                if *availability == Some(Availability::Pause) || expected_revision.is_some() {
                    needs(PROTOCOL_0_2, "pausing nodes or comparing their versions")
                } else {
                    ANY
                }
            }
            Self::SetRole { id: _, raft_id: _ } => needs(PROTOCOL_0_2, "changing roles"),
            Self::Report { reports } if reports.iter().any(|report| report.inventory.is_some()) => {
                needs(PROTOCOL_0_3, "volume inventories")
            }
            Self::Report { reports: _ } => ANY,
            Self::Reconcile { host: _ } => needs(PROTOCOL_0_3, "reconciling hosts after a restore"),
            Self::NoteClusterBackup { node: _, last: _ } => needs(PROTOCOL_0_3, "recording cluster backups"),
            Self::ForgetVolume { name: _ } => needs(PROTOCOL_0_2, "forgetting volumes"),
            Self::ChangeVolume { name: _, change } => change.min_protocol(),
            Self::PutManifest { new: _ }
            | Self::RemoveManifest { repository: _, target: _, sweep: _ }
            | Self::PruneImages { before: _, all: _ }
            | Self::PlaceCopies { copies: _ }
            | Self::LendImages { node: _, images: _, until: _ }
            | Self::ReportCopies { node: _, present: _ } => needs(PROTOCOL_0_2, "storing images in the cluster"),
            Self::SetRegistryToken { name: _, token: _ } => needs(PROTOCOL_0_2, "registry tokens"),
            Self::SetTrust { name: _, rule: _ } => needs(PROTOCOL_0_2, "verifying image signatures"),
            Self::ChangeIngress { change } if !change.is_in_0_3() => ROUTE_OPTIONS,
            Self::ChangeIngress { change: _ } | Self::ChangeCertificate { change: _ } => ROUTES,
            Self::ChangeAccess { change: _ } | Self::Audit { entries: _ } => USERS,
            Self::ChangeAlerts { change } => {
                needs(if change.is_in_0_3() { PROTOCOL_0_3 } else { PROTOCOL_0_4 }, "alerts")
            }
            Self::LabelFile { kind: _, name: _, labels: _, expected_revision: _ } => {
                needs(PROTOCOL_0_2, "changing the labels of secrets and configs")
            }
            Self::Commit { plan } => highest(plan.changes.iter().map(Change::min_protocol)),
        }
    }
}

impl Gated for Change {
    fn min_protocol(&self) -> MinProtocol {
        const HELD_TASKS: MinProtocol = needs(PROTOCOL_0_2, "pulling an image before the previous task stops");
        match self {
            Self::StartTask { start } | Self::ReplaceLostTask { start, .. }
                if start.resumes || !start.copies.is_empty() =>
            {
                COPIES
            }
            Self::MoveVolumes { .. } => COPIES,
            Self::StartTask { start } | Self::ReplaceLostTask { start, .. } if !start.awaited_ports.is_empty() => {
                needs(PROTOCOL_0_4, "awaited ports")
            }
            Self::StartTask { start } | Self::ReplaceLostTask { start, .. } if !start.resources.is_empty() => {
                GENERIC_RESOURCES
            }
            Self::EndMove { .. } => REBALANCING,
            Self::StartTask { start } | Self::ReplaceLostTask { start, .. } if start.surge => {
                needs(PROTOCOL_0_3, "surge tasks")
            }
            Self::DecideRelease { target, .. } => {
                needs(if target.is_some() { PROTOCOL_0_4 } else { PROTOCOL_0_3 }, "releases")
            }
            Self::FireSchedule { .. } | Self::EndRun { .. } => needs(PROTOCOL_0_3, "scheduled jobs"),
            Self::StartTask { start } | Self::ReplaceLostTask { start, .. } if start.held => HELD_TASKS,
            Self::LaunchTask { .. } => HELD_TASKS,
            Self::StopWaitingForHosts { .. } => needs(PROTOCOL_0_3, "reconciling hosts after a restore"),
            Self::StartTask { .. }
            | Self::ReplaceLostTask { .. }
            | Self::StopTask { .. }
            | Self::ReleaseTask { .. }
            | Self::ForgetTask { .. }
            | Self::OpenGate { .. }
            | Self::SetUpdate { .. }
            | Self::RollBack { .. }
            | Self::SetUnplaced { .. }
            | Self::ForgetService { .. }
            | Self::ForgetStack { .. } => ANY,
        }
    }
}

impl Gated for VolumeChange {
    fn min_protocol(&self) -> MinProtocol {
        match self {
            Self::BackUp(last) if last.succeeded.is_some() => {
                needs(PROTOCOL_0_3, "recording the last successful backup")
            }
            Self::BackUp(_) => needs(PROTOCOL_0_2, "volume backups"),
            Self::Settle { keeps_others: true, .. } | Self::Attach { .. } | Self::AcceptLoss { .. } => COPIES,
            Self::Settle { .. }
            | Self::Remove { .. }
            | Self::Move { .. }
            | Self::Arrive { .. }
            | Self::Abandon { .. }
            | Self::Clean { .. } => needs(PROTOCOL_0_2, "moving volumes between hosts"),
            Self::MoveGroup { .. } => COPIES,
            Self::FailOver { .. } | Self::Pair { .. } => needs(PROTOCOL_0_4, "leases and synchronous copies"),
            Self::MoveWithPreCopy { .. } | Self::PreCopied { .. } => needs(PROTOCOL_0_3, "pre-copying volumes"),
            Self::Promote { .. } | Self::Promoted { .. } | Self::SetAside { .. } | Self::Standby { .. } => {
                needs(PROTOCOL_0_3, "standby copies")
            }
        }
    }
}

fn for_controllers(spec: &StackSpec) -> MinProtocol {
    let services = || spec.services.values();
    let jobs = services().any(|service| service.mode.is_job()).then_some(needs(PROTOCOL_0_2, "jobs"));
    let has_platforms = services().any(|service| !service.placement.platforms.is_empty());
    let platforms = has_platforms.then_some(needs(PROTOCOL_0_3, "placement by platform"));
    let is_recent =
        services().any(|service| service.canary.is_some() || service.schedule.is_some() || service.refresh.is_some());
    let releases = is_recent.then_some(needs(PROTOCOL_0_3, "canaries, schedules or timed pull policies"));
    let has_affinities = services()
        .any(|service| !(service.placement.affinity.is_empty() && service.placement.anti_affinity.is_empty()));
    let affinities = has_affinities.then_some(needs(PROTOCOL_0_3, "affinities"));
    let of_backups = spec.volumes.values().filter_map(|volume| Some(&volume.backup.as_ref()?.schedule));
    let mut patterns = services().filter_map(|service| Some(&service.schedule.as_ref()?.cron)).chain(of_backups);
    let cron = patterns
        .any(|text| stack_model::schedule::is_extended(text))
        .then_some(needs(PROTOCOL_0_4, "this cron pattern"));
    highest([cron, jobs, platforms, releases, affinities, Some(for_nodes(spec))].into_iter().flatten())
}

/// The minimum protocol that workers must support as well, because any of them may get a task of the stack.
#[must_use]
pub fn for_nodes(spec: &StackSpec) -> MinProtocol {
    let mounts = spec.relative_mounts().next().map(|_| RELATIVE_MOUNTS);
    let routes = spec.services.values().flat_map(|service| &service.ingress);
    let routes = routes.map(|route| if route.is_in_0_3() { ROUTES } else { ROUTE_OPTIONS });
    let reserves = spec.services.values().any(|service| !service.container.generic_resources.is_empty());
    let has_sidecars = spec.services.values().any(|service| service.container.sidecar.is_some());
    highest(
        spec.volumes
            .values()
            .map(|volume| needs(volume.protocol(), "these volume settings"))
            .chain(mounts)
            .chain(routes)
            .chain(has_sidecars.then_some(needs(PROTOCOL_0_3, "sidecars")))
            .chain(reserves.then_some(GENERIC_RESOURCES)),
    )
}

/// A controller that lacks a feature.
#[must_use]
pub fn outdated_controller(state: &State, required: MinProtocol) -> Option<&Node> {
    let mut controllers = state.controllers.keys().filter_map(|id| state.nodes.get(id));
    controllers.find(|node| node.description.protocol.min(state.max_protocol()) < required.version)
}
