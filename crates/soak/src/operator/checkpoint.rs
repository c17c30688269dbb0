//! The moments at which the oracle looks: after the first deploy, after a step that settles, and at the end.

use std::io;
use std::time::{Duration, Instant};

use super::Operator;
use super::request::Request;
use crate::case::{Action, Chore, Pace};
use crate::clock;
use crate::listing::Observation;
use crate::oracle::{Scope, Violation, health};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// How long to wait for a cluster to come to rest. One that does not is judged as it is.
const REST_TIMEOUT: Duration = Duration::from_secs(12);
/// Longer than a slow service takes to stop.
const STALL: Duration = Duration::from_secs(3);
/// Each hint joins two volumes.
const MAX_HINTS: usize = 4;
/// A violation that may pass must be seen this often, however slow the machine is.
const MIN_LOOKS: usize = 5;

impl Operator<'_> {
    /// Looks until `judge` finds nothing, or the timeout passes. `None` if a fault keeps the cluster from answering.
    fn insist(
        &mut self,
        scope: Scope,
        mut first: Option<Observation>,
        mut judge: impl FnMut(&Self, &Observation) -> Vec<Violation>,
    ) -> io::Result<Option<Observation>> {
        let (deadline, mut looks) = (Instant::now() + self.options.timeout, 0);
        loop {
            let seen = if first.is_some() { first.take() } else { self.observe(scope)? };
            looks += 1;
            let is_late = Instant::now() > deadline && looks >= MIN_LOOKS;
            match seen {
                Some(seen) => {
                    self.ledger.note_failovers(&seen);
                    let (passing, certain): (Vec<_>, Vec<_>) =
                        judge(self, &seen).into_iter().partition(Violation::may_pass);
                    let is_over = passing.is_empty() || is_late;
                    if !certain.is_empty() || is_over && !passing.is_empty() {
                        self.log_state()?;
                    }
                    self.report(certain);
                    if is_over {
                        self.report(passing);
                        return Ok(Some(seen));
                    }
                }
                None if !self.faults.is_empty() => return Ok(None),
                None if is_late => {
                    self.report([health::unreachable()]);
                    return Err(io::Error::other("the cluster does not answer"));
                }
                None => {}
            }
            clock::pause(POLL_INTERVAL * looks.min(MIN_LOOKS) as u32)?;
        }
    }

    fn log_state(&mut self) -> io::Result<()> {
        let state = self.shell.run("limit=6; stack node ls; stack ps --all; stack volume ls; stack status")?;
        self.log(&format!("state:\n{}", state.stdout));
        Ok(())
    }

    /// Gives up early if no task has changed for `stall`.
    fn wait_for_rest(&mut self, stall: Duration) -> io::Result<Option<Observation>> {
        let deadline = Instant::now() + if self.faults.is_empty() { REST_TIMEOUT } else { REST_TIMEOUT / 3 };
        let (mut tasks, mut changed) = (Vec::new(), Instant::now());
        loop {
            let seen = self.survey()?;
            if let Some(seen) = seen.as_ref().filter(|seen| seen.tasks != tasks) {
                (tasks, changed) = (seen.tasks.clone(), Instant::now());
            }
            if seen.as_ref().is_some_and(Observation::is_at_rest) || Instant::now() > deadline.min(changed + stall) {
                return Ok(seen);
            }
            clock::pause(POLL_INTERVAL)?;
        }
    }

    /// Applies rules 1 and 2, and acknowledges the rows that the tasks have now.
    pub(super) fn checkpoint(&mut self, scope: Scope) -> io::Result<()> {
        self.wait_for_second_client()?;
        self.note("look");
        let mut first = self.wait_for_rest(STALL)?;
        if !self.faults.is_empty() {
            self.ledger.note_fault(clock::now());
        }
        match &mut first {
            Some(seen) => {
                if self.was_calm {
                    let history = self.list("ps --all")?.unwrap_or_default();
                    self.ledger.record_logged(seen, &history, self.read_logs(seen)?);
                }
                self.read_rows(seen, scope)?;
            }
            None if !self.faults.is_empty() => return Ok(()),
            None => {}
        }
        let Some(seen) = self.insist(scope, first, |operator, seen| operator.ledger.judge(seen, scope))? else {
            return Ok(());
        };
        self.is_calm = self.faults.is_empty() && seen.is_healthy();
        self.was_calm = self.is_calm;
        self.ledger.record(&seen, self.is_calm);
        let places = seen.probes.iter().map(|probe| {
            let rows: Vec<usize> = probe.contents.iter().map(|content| content.rows.len()).collect();
            format!("{} on {} {rows:?}", probe.service, probe.host)
        });
        self.log(&format!("    rows: {}", places.collect::<Vec<_>>().join(", ")));
        Ok(())
    }

    pub(super) fn deploy_first(&mut self) -> io::Result<()> {
        // A backup from before the stack is the oldest that an operator can have.
        if self.case.has(|action| *action == Action::RestoreCluster) {
            self.back_up_cluster()?;
        }
        if !self.deploy(None, Pace::Wait)? {
            self.insist(Scope::Mounted, None, |_, seen| Vec::from_iter(health::never_ran(seen)))?;
        }
        if self.case.has(|action| matches!(action, Action::Restore { .. })) {
            self.back_up_all()?;
        }
        self.checkpoint(Scope::Mounted)
    }

    /// Ends all faults and holds, and deploys the file again. Then every row has to be somewhere.
    pub(super) fn wind_up(&mut self) -> io::Result<()> {
        self.wait_for_second_client()?;
        self.repair()?;
        self.activate_hosts()?;
        if !self.is_calm {
            self.expect_health()?;
            self.checkpoint(Scope::Mounted)?;
        }
        if self.case.has(|action| *action == Action::Chore(Chore::Lock)) {
            self.issue(Request::new("unlock", &self.project.name), Pace::Wait)?;
        }
        self.follow_hints()?;
        self.edit_and_deploy(None, None, Pace::Settle)?;
        self.follow_hints()?;
        self.expect_health()?;
        self.checkpoint(Scope::All)
    }

    fn follow_hints(&mut self) -> io::Result<()> {
        for _ in 0..MAX_HINTS {
            let Some(arguments) = self.survey()?.and_then(|seen| seen.status.suggested_move()) else { break };
            if !self.issue(Request::new("volume move", arguments), Pace::Wait)? {
                break;
            }
        }
        Ok(())
    }

    /// Applies rule 4. A cause that `stack status` names is accepted once the cluster has had time to overcome it.
    fn expect_health(&mut self) -> io::Result<()> {
        let mut earlier = self.wait_for_rest(2 * STALL)?.unwrap_or_default();
        self.read_rows(&mut earlier, Scope::Mounted)?;
        clock::pause(POLL_INTERVAL)?;
        let mut defects = Vec::new();
        self.insist(Scope::Mounted, None, |_, seen| {
            defects = health::defects(&std::mem::replace(&mut earlier, seen.clone()), seen);
            Vec::from_iter(health::unexplained(&defects, seen))
        })?;
        if !defects.is_empty() {
            self.log_state()?;
        }
        self.transcript.explained = defects.into_iter().map(|defect| defect.description).collect();
        Ok(())
    }
}
