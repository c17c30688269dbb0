//! Scheduled backups of volumes. Checks that one whose hosts are up succeeds in the end, whatever happened at its time.

use stack_impact::backups::scheduled;
use stack_leader::backups::{Outcome, record};
use stack_model::Timestamp;
use stack_model::spec::BackupSpec;
use stack_planner::volumes::copies::current_nodes;

use super::world::{EPOCH, World};

/// The daily time of [`spec`].
const DUE: Timestamp = Timestamp(EPOCH + 40_000);
const CHECK_INTERVAL: u64 = 5_000;

pub(super) fn spec() -> BackupSpec {
    BackupSpec {
        schedule: "14 22 * * *".to_owned(),
        keep: 1,
        to: "/backups".to_owned(),
        endpoint: None,
        region: None,
        credentials: None,
        recipients: Vec::new(),
        service: None,
        before: Vec::new(),
        after: Vec::new(),
    }
}

impl World {
    pub(super) fn back_up_volumes(&mut self) -> Result<(), String> {
        if !self.operator.is_active || self.now < self.leader.steps.backups_at {
            return Ok(());
        }
        self.leader.steps.backups_at = self.now + CHECK_INTERVAL;
        let now = self.leader_now();
        for attempt in self.leader.steps.backups.begin(&self.state, now).0 {
            let is_prompt = now.cluster.since(DUE).0 < 2 * CHECK_INTERVAL;
            let outcome = match self.settings.seed % 3 {
                1 if is_prompt => Outcome::Failed("the bucket is unreachable".to_owned()),
                2 if is_prompt => Outcome::Impossible("the disk is full".to_owned()),
                _ => Outcome::Saved,
            };
            self.summary.backups += u64::from(outcome == Outcome::Saved);
            let is_recorded = self.leader.steps.backups.end(&attempt, &outcome, now);
            if let Some(command) = record(&self.state, &attempt, &outcome).filter(|_| is_recorded) {
                self.must(command)?;
            }
        }
        Ok(())
    }

    pub(super) fn check_backups(&self) -> Result<(), String> {
        for found in scheduled(&self.state).filter(|found| found.stack.created_at < DUE) {
            let is_reachable = current_nodes(&self.state, found.name).iter().all(|node| self.state.is_up(*node));
            if is_reachable && found.home.backup.as_ref().and_then(|last| last.last_success()) != Some(DUE) {
                return Err(format!("the backup of {} was never made: {:?}", found.name, found.home.backup));
            }
        }
        Ok(())
    }
}
