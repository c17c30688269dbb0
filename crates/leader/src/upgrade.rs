//! Pure. Whether an upgrade may begin, and its next step: followers, then the leader after a hand-over, then workers.

use std::collections::BTreeSet;

use stack_model::node::PROTOCOL_0_4;
use stack_model::upgrade::{HostPhase, ROLLBACK_TIMEOUT, ReleaseInfo, Upgrade, UpgradeOutcome, UpgradeStep};
use stack_model::{Milliseconds, Node, NodeId, Timestamp};
use stack_planner::State;

use crate::Now;

/// A daemon has returned if it still sends heartbeats this long after its first response.
const MIN_UPTIME: Milliseconds = Milliseconds::from_seconds(2);
/// How long the next host waits for one that is down. It is enough for a reboot.
const MAX_WAIT: Milliseconds = Milliseconds::from_seconds(300);
/// A leader that was elected after the deadline of a host asks it for this long.
const MIN_ASKING: Milliseconds = Milliseconds::from_seconds(15);
/// After these, the leader restarts anyway, and the others elect one.
const MAX_HANDOVERS: u8 = 5;

/// Why a host cannot take part, as far as the state tells.
#[must_use]
pub fn host_obstacle(state: &State, node: &Node, is_voting: bool) -> Option<String> {
    if !state.is_up(node.id) {
        Some(format!("it is down. Start it, or remove it with `stack node rm {}`", node.name))
    } else if node.description.protocol < PROTOCOL_0_4 {
        Some(format!("it runs {}, which is upgraded over ssh or manually", node.description.version))
    } else if state.controllers.contains_key(&node.id) && !is_voting {
        Some("its controller does not vote, so the restart of another one could cost the quorum".to_owned())
    } else {
        None
    }
}

/// The highest protocol that the log may contain.
#[must_use]
pub fn log_protocol(state: &State) -> u32 {
    let controllers = state.controllers.keys().filter_map(|id| state.nodes.get(id));
    controllers.map(|node| node.description.protocol).min().unwrap_or(0).min(state.max_protocol())
}

/// Why a host must not go to a release.
#[must_use]
pub fn version_obstacle(state: &State, node: &Node, release: &ReleaseInfo, may_downgrade: bool) -> Option<String> {
    let (new, present, needed) = (&release.version, &node.description.version, log_protocol(state));
    if release.protocol < needed {
        let protocol = release.protocol;
        Some(format!(
            "{new} has protocol {protocol} and cannot read the log, which needs {needed}. Only a backup leads back"
        ))
    } else if node.description.protocol < release.oldest_protocol {
        Some(format!("{new} does not work together with {present}. Upgrade to the releases between them first"))
    } else if needed < release.oldest_protocol {
        Some(format!("{new} needs the last upgrade to be confirmed, with `stack cluster confirm-upgrade`"))
    } else if !may_downgrade && precedence(new) < precedence(present) {
        Some(format!("{new} is older than its {present}. `--downgrade` permits that"))
    } else {
        None
    }
}

/// Orders versions such as `0.4.0-dev+cbc51b7f3a12`. Pre-releases of one version are equal.
fn precedence(version: &str) -> (Vec<u64>, bool) {
    let version = version.split_once('+').map_or(version, |(version, _commit)| version);
    let (numbers, is_final) = version.split_once('-').map_or((version, true), |(numbers, _)| (numbers, false));
    (numbers.split('.').map(|number| number.parse().unwrap_or(0)).collect(), is_final)
}

/// What only the leader knows.
#[derive(Debug, Clone)]
pub struct Observed {
    pub leader: NodeId,
    /// The controllers that respond and have the log.
    pub in_sync: BTreeSet<NodeId>,
    /// The age of the last heartbeat of the host whose turn it is.
    pub silence: Option<Milliseconds>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Wait,
    Propose(UpgradeStep),
    HandOver,
    /// Tells the host to try the new programs, or to install them. Its response goes to [`Upgrading::note_response`].
    Ask {
        node: NodeId,
        timeout: Milliseconds,
        install: bool,
    },
}

/// Its times are monotonic.
#[derive(Debug, Clone, Default)]
pub struct Upgrading {
    /// The id of the upgrade, the number of its upgraded hosts, and the host whose turn it is.
    stage: Option<(u64, usize, Option<NodeId>)>,
    stage_began: Timestamp,
    handovers: u8,
    /// The last response of that host, and since when that daemon responds.
    response: Option<(HostPhase, Timestamp)>,
}

impl Upgrading {
    pub fn decide(&mut self, state: &State, upgrade: &Upgrade, observed: &Observed, now: Now) -> Action {
        let stage = Some((upgrade.id, upgrade.upgraded.len(), upgrade.restart.map(|(node, _)| node)));
        if self.stage != stage {
            *self = Self { stage, stage_began: now.monotonic, ..Self::default() };
        }
        match upgrade.restart {
            Some((id, since)) => match state.nodes.get(&id) {
                Some(node) => self.follow(state, upgrade, (node, since), observed, now),
                None => Action::Propose(UpgradeStep::Done(id)),
            },
            None => self.choose_host(state, upgrade, observed, now),
        }
    }

    /// `None` if the host has not responded.
    pub fn note_response(&mut self, phase: Option<HostPhase>, now: Now) {
        let is_new = |phase: &HostPhase| matches!(phase, HostPhase::OnTrial | HostPhase::Installed);
        self.response = phase.map(|phase| {
            let same_daemon = self.response.as_ref().filter(|(last, _)| is_new(last) && is_new(&phase));
            let since = same_daemon.map_or(now.monotonic, |(_, since)| *since);
            (phase, since)
        });
    }

    fn choose_host(&mut self, state: &State, upgrade: &Upgrade, observed: &Observed, now: Now) -> Action {
        let is_controller = |node: &Node| state.controllers.contains_key(&node.id);
        let pending = upgrade.pending().filter_map(|id| state.nodes.get(id));
        let Some(next) = pending.min_by_key(|node| (!is_controller(node), node.id == observed.leader, &node.name))
        else {
            return Action::Propose(UpgradeStep::End(UpgradeOutcome::Succeeded));
        };
        if upgrade.is_aborting {
            return Action::Propose(UpgradeStep::End(UpgradeOutcome::Aborted));
        }
        let mut needed = state.nodes.values().filter(|node| node.id == next.id || is_controller(node));
        if let Some(absent) = needed.find(|node| !is_working(state, node.id, observed)) {
            let what = if state.is_up(absent.id) { "does not follow the leader" } else { "is down" };
            let reason = format!("{} {what}", absent.name);
            return if now.monotonic.since(self.stage_began) > MAX_WAIT {
                fail(format!("{reason}, and the upgrade has waited for {MAX_WAIT}"))
            } else if upgrade.waiting.as_ref() == Some(&reason) {
                Action::Wait
            } else {
                Action::Propose(UpgradeStep::Wait(reason))
            };
        }
        if next.id == observed.leader && state.controllers.len() > 1 && self.handovers < MAX_HANDOVERS {
            self.handovers += 1;
            return Action::HandOver;
        }
        Action::Propose(UpgradeStep::Restart(next.id))
    }

    fn follow(
        &self,
        state: &State,
        upgrade: &Upgrade,
        (node, since): (&Node, Timestamp),
        observed: &Observed,
        now: Now,
    ) -> Action {
        // Its readiness proves nothing, because it is not declared down during its restart.
        let has_heartbeats = |(_, first): &(HostPhase, Timestamp)| {
            observed.silence.is_some_and(|silence| now.monotonic >= *first + MIN_UPTIME + silence)
        };
        let has_returned = self.response.as_ref().is_some_and(has_heartbeats) && is_working(state, node.id, observed);
        let (name, deadline) = (&node.name, since + upgrade.plan.host_timeout);
        let is_late = now.cluster >= deadline + ROLLBACK_TIMEOUT && now.monotonic.since(self.stage_began) >= MIN_ASKING;
        let ask = |install| Action::Ask { node: node.id, timeout: deadline.since(now.cluster), install };
        match self.response.as_ref().map(|(phase, _)| phase) {
            Some(HostPhase::Installed) if has_returned => Action::Propose(UpgradeStep::Done(node.id)),
            Some(HostPhase::Failed { reason }) if has_returned || is_late => {
                fail(format!("{name} runs its previous programs: {reason}"))
            }
            // Another request could start a trial after the leader has stopped monitoring this host.
            Some(HostPhase::Failed { .. }) => Action::Wait,
            _ if is_late => fail(format!("{name} has not returned within {}", now.cluster.since(since))),
            Some(HostPhase::OnTrial) => ask(has_returned && node.description.version == upgrade.plan.version),
            Some(HostPhase::Restarting | HostPhase::Installed) | None => ask(false),
        }
    }
}

fn is_working(state: &State, node: NodeId, observed: &Observed) -> bool {
    state.is_up(node) && (!state.controllers.contains_key(&node) || observed.in_sync.contains(&node))
}

const fn fail(reason: String) -> Action {
    Action::Propose(UpgradeStep::End(UpgradeOutcome::Failed { reason }))
}

#[cfg(test)]
mod tests;
