//! Pure. Cases whose volumes have `failover: auto`.

use super::edit::Edit;
use super::project::{Mode, Source};
use super::random::Random;
use super::{Action, Case, Pace, Step};

impl Case {
    /// One of the ordinary cases in which a host breaks.
    pub fn generate_with_failover(seed: u64) -> Self {
        let mut random = Random(seed);
        loop {
            let mut case = Self::generate(random.below(usize::MAX) as u64);
            let mut mounts = case.project.services.iter().flat_map(|service| &service.mounts);
            let has_volume = mounts.any(|mount| matches!(mount.source, Source::Named(_)));
            if !has_volume || case.controllers < 3 || !case.has(|action| matches!(action, Action::Break { .. })) {
                continue;
            }
            case.project.volumes.iter_mut().for_each(|volume| volume.standby = true);
            case.project.failover = Some(random.pick(&[Mode::Rounds, Mode::Sync, Mode::Sync]));
            if random.percent(30) {
                let action = Action::Deploy { edit: Some(Edit::SwitchStandbyMode), flag: None };
                case.steps.insert(random.below(case.steps.len()), Step { action, pace: Pace::Settle });
            }
            for _ in 0..random.pick(&[0, 1, 1, 2]) {
                // Before the first fault or after the last repair, because a drill is rejected while a host is down.
                let at = random.pick(&[0, case.steps.len()]);
                case.steps.insert(at, Step { action: Action::Failover { volume: random.index() }, pace: Pace::Settle });
            }
            return case;
        }
    }
}
