//! Pure. An upgrade that has stopped, or waits for a host.

use stack_model::alert::AlertKind;
use stack_model::upgrade::UpgradeOutcome;
use stack_planner::State;

use super::Finding;

const RESUME_HINT: &str =
    "`stack cluster upgrade RELEASE` continues; `stack cluster confirm-upgrade` leaves the hosts as they are";
const WAITING_HINT: &str = "it continues once that host works; `stack cluster upgrade --abort` stops it";

pub(super) fn find(state: &State) -> Option<Finding> {
    let upgrade = state.upgrade.as_ref()?;
    let (what, reason, hint) = match &upgrade.end {
        Some((UpgradeOutcome::Succeeded, _)) => return None,
        Some((UpgradeOutcome::Aborted, _)) => ("was aborted", None, RESUME_HINT),
        Some((UpgradeOutcome::Failed { reason }, _)) => ("has failed", Some(reason), RESUME_HINT),
        None => ("waits", Some(upgrade.waiting.as_ref()?), WAITING_HINT),
    };
    let mut pending: Vec<&str> = upgrade.pending().filter_map(|id| Some(state.nodes.get(id)?.name.as_str())).collect();
    pending.sort_unstable();
    let (version, pending) = (&upgrade.plan.version, format!("not upgraded: {}", pending.join(", ")));
    let summary = format!("the upgrade to {version} {what}");
    let finding = Finding::new("upgrade".to_owned(), AlertKind::ReleaseFailed, version, summary, hint.to_owned());
    Some(finding.details(reason.cloned().into_iter().chain([pending])).since(upgrade.end.as_ref().map(|(_, at)| *at)))
}
