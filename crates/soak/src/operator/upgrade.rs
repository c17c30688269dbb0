//! Upgrades of the programs of all hosts.

use std::io;

use super::Operator;
use super::request::Request;
use crate::clock;
use crate::oracle::{Breach, Violation};

const COMMAND: &str = "cluster upgrade";

impl Operator<'_> {
    pub(super) fn upgrade(&mut self, loses_leader: bool) -> io::Result<()> {
        self.wait_for_second_client()?;
        let release = self.unique("release");
        self.must(&format!("make_release {release}"))?;
        let line =
            format!("limit=150 stack {COMMAND} ../{release} --recipients-file ../public-key --backup ../{release}.age");
        if loses_leader && self.execute(&format!("{line} --detach"))?.succeeded() {
            if let Some((leader, _)) = self.evaluate("leader")? {
                self.must(&format!("dev restart {leader}"))?;
                self.ledger.note_fault(clock::now());
            }
            self.is_calm = false;
        }
        let mut outcome = self.execute(&line)?;
        outcome.disturbed = !self.is_calm;
        self.conclude(&Request::new(COMMAND, ""), &outcome);
        self.is_calm &= outcome.succeeded();
        if !outcome.succeeded() {
            // The restart of a daemon would disturb the next steps.
            self.execute(&format!("stack {COMMAND} --abort --detach; within 120 upgrade_has_ended"))?;
            return Ok(());
        }
        let left = self.execute(&format!("without_release {release}"))?.stdout;
        let left = left.split_whitespace().collect::<Vec<_>>().join(", ");
        let details = format!("exit code 0, but other programs run on {left}");
        self.report((!left.is_empty()).then(|| Violation::of_cluster(Breach::FalseSuccess(COMMAND), details)));
        Ok(())
    }
}
