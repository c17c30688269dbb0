//! Pure. Rule 1: every acknowledged row is readable by its service. After the loss of a host, rows may be out of reach
//! while `stack status` says where they are.

use std::collections::BTreeSet;

use super::ledger::{Account, Ledger, Sighting, readers};
use super::{Breach, Scope, Violation};
use crate::listing::{ListedCopy, Observation, Volume, mentions};
use crate::rows::{Probe, Row, Store};

pub(super) fn violations(ledger: &Ledger, seen: &Observation, scope: Scope) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (store, account) in &ledger.accounts {
        let readers = readers(seen, store).into_iter().map(|(probe, content)| (probe, content.rows.iter().collect()));
        let last_outage = ledger.last_fault.max(seen.last_outage());
        let audit = Audit { ledger, store, account, seen, readers: readers.collect(), last_outage };
        if scope == Scope::All || !audit.readers.is_empty() {
            violations.extend(audit.outdated().or_else(|| audit.missing()));
        }
    }
    violations
}

struct Audit<'a> {
    ledger: &'a Ledger,
    store: &'a Store,
    account: &'a Account,
    seen: &'a Observation,
    readers: Vec<(&'a Probe, BTreeSet<&'a Row>)>,
    last_outage: u64,
}

impl Audit<'_> {
    fn outdated(&self) -> Option<Violation> {
        let discarded = self.account.has_one_copy().then_some(&self.account.discarded)?;
        self.readers.iter().find_map(|(probe, rows)| {
            let count = rows.iter().filter(|row| discarded.contains(row)).count();
            let details =
                format!("{} on {} reads {count} rows that were replaced or given up", probe.service, probe.host);
            (count > 0).then(|| Violation::of_store(Breach::Outdated, self.store, details))
        })
    }

    fn missing(&self) -> Option<Violation> {
        let required = self.account.rows.iter().filter(|(row, _)| self.account.requires(row));
        let mut breaches = required.filter_map(|(row, sighting)| Some((row, sighting, self.breach(row, sighting)?)));
        let (row, sighting, (breach, reason)) = breaches.next()?;
        let details = format!(
            "{} of {} rows, from number {} of {}, last read on {}: {reason}",
            1 + breaches.count(),
            self.account.rows.len(),
            row.number,
            row.writer,
            sighting.host
        );
        Some(Violation::of_store(breach, self.store, details))
    }

    fn breach(&self, row: &Row, sighting: &Sighting) -> Option<(Breach, String)> {
        let holder = self.readers.iter().find(|(_, rows)| rows.contains(row)).map(|(probe, _)| *probe);
        let mut lacking = self.readers.iter().filter(|(_, rows)| !rows.contains(row)).map(|(probe, _)| *probe);
        if let Some(holder) = holder {
            let has_left = |probe: &&Probe| {
                probe.seat == row.seat && sighting.seats.contains(&row.seat) && self.ledger.is_single(&row.seat)
            };
            let is_planned = self.account.is_apart && !self.account.warned && self.last_outage < sighting.time;
            if let Some(author) = lacking.clone().find(has_left).filter(|_| is_planned) {
                return Some((Breach::LeftBehind, format!("{} has another copy on {}", author.service, author.host)));
            }
            // Tasks on different hosts are the subject of `sharing`.
            let neighbour = lacking.find(|probe| probe.host == holder.host).filter(|_| !self.account.warned)?;
            let reason = format!("{} reads them, {} on the same host does not", holder.service, neighbour.service);
            return Some((Breach::Split, reason));
        }
        let copies = self.copies_with(row);
        let Some(copy) = copies.first() else {
            return Some((Breach::Lost, "no task has them, and no copy that `stack volume ls` lists".to_owned()));
        };
        // The rows of a replica that was scaled away only have to stay listed.
        let owner = lacking.find(|probe| !self.account.per_host || sighting.seats.contains(&probe.seat))?;
        let place = format!("{} runs on {}, they are in {} on {}", owner.service, owner.host, copy.volume, copy.host);
        if self.account.warned {
            None
        } else if self.account.has_one_copy() && self.last_outage < sighting.time {
            Some((Breach::LeftBehind, format!("{place}, and no host was lost")))
        } else if copies.iter().any(|copy| self.is_reported(copy)) {
            None
        } else {
            Some((Breach::Unreported, format!("{place}, and `stack status` does not say so")))
        }
    }

    /// The listed copies that have the row, or may have it and are out of reach.
    fn copies_with(&self, row: &Row) -> Vec<&ListedCopy> {
        let has_row = |copy: &&ListedCopy| match &copy.rows {
            Some(rows) => rows.contains(row),
            None => {
                let is_its_own = |volume: &Volume| {
                    volume.name == copy.volume && volume.anonymous_store().as_ref() == Some(self.store)
                };
                self.account.is_named_in(self.store, &copy.volume) || self.seen.volumes.iter().any(is_its_own)
            }
        };
        self.seen.copies.iter().filter(has_row).collect()
    }

    fn is_reported(&self, copy: &ListedCopy) -> bool {
        self.seen.status.texts().any(|problem| {
            mentions(&problem, &copy.host)
                && (mentions(&problem, &copy.volume) || self.account.is_named_in(self.store, &problem))
        })
    }
}
