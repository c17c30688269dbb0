//! Pure. The acknowledged rows of each store, and what the user has allowed to happen to them.
//!
//! A row is acknowledged once a client has seen it, in a task or in a log.

use std::collections::{BTreeMap, BTreeSet};

use super::{Scope, Violation};
use crate::case::Project;
use crate::listing::{Observation, Task, mentions};
use crate::rows::{Content, Probe, Row, Store};

#[derive(Default)]
pub struct Ledger {
    pub(super) accounts: BTreeMap<Store, Account>,
    /// Every version that may have been deployed, with the replicas of `stack scale`.
    pub(super) versions: Vec<Project>,
    /// The probes of the last observation, until a command may have changed the mounts.
    pub(super) attached: Vec<Probe>,
    /// The last time with an injected fault.
    pub(super) last_fault: u64,
    last_look: u64,
    /// The automatic promotions that were taken note of, by volume and time.
    pub(super) failovers: BTreeSet<(String, u64)>,
    /// The processes that answered then.
    writers: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct Account {
    pub rows: BTreeMap<Row, Sighting>,
    /// Rows that a restore has replaced, or that the user gave up.
    pub discarded: BTreeSet<Row>,
    pub consent: Option<Consent>,
    /// Replicas have mounted it, or it `is_apart`, so each host may have a copy of its own.
    pub per_host: bool,
    /// Placement rules may keep its services from each other.
    pub is_apart: bool,
    /// A task has started without some of its rows, so it has copies with different rows.
    pub forked: bool,
    /// A deploy has warned that it detaches the data.
    pub warned: bool,
    /// A deploy has warned that this nested relative mount is not part of the outer one.
    pub is_separate: bool,
    /// The volumes in which its rows were found, or that are listed as its own.
    pub aliases: BTreeSet<String>,
    /// What it certainly contained from each time on.
    pub history: BTreeMap<u64, BTreeSet<Row>>,
    /// A command has replaced its rows since they were last read.
    pub is_replaced: bool,
    /// A host was removed with a copy, and may bring that back.
    pub has_left_with_host: bool,
    /// It had a violation, and any later one may be a consequence.
    broken: bool,
}

/// The last time that a row was read, and by whom.
#[derive(Clone)]
pub(super) struct Sighting {
    pub time: u64,
    pub host: String,
    pub seats: BTreeSet<String>,
}

/// The user's agreement to a loss. It ends when the result has been seen.
pub(super) struct Consent {
    /// The rows that must survive even so.
    pub floor: BTreeSet<Row>,
    /// Otherwise the command may yet take effect.
    pub is_done: bool,
}

impl Account {
    pub fn has_one_copy(&self) -> bool {
        !self.per_host && !self.forked && !self.warned
    }

    pub fn requires(&self, row: &Row) -> bool {
        self.consent.as_ref().is_none_or(|consent| consent.floor.contains(row))
    }

    pub fn rows_at(&self, time: u64) -> BTreeSet<Row> {
        self.history.range(..time).next_back().map(|(_, rows)| rows.clone()).unwrap_or_default()
    }

    /// Whether a text names the store. The user knows an anonymous volume only by its service.
    pub fn is_named_in(&self, store: &Store, text: &str) -> bool {
        let names = match store {
            // A nested relative mount is part of the volume of the outer one.
            Store::Volume(name) => vec![name.as_str(), name.split('-').next().unwrap_or(name)],
            Store::Anonymous { service, .. } => vec![service.rsplit('/').next().unwrap_or(service)],
            Store::HostPath(path) => vec![path.as_str()],
        };
        names.into_iter().chain(self.aliases.iter().map(String::as_str)).any(|name| mentions(text, name))
    }
}

/// The tasks that mount a store, with what they read there.
pub(super) fn readers<'a>(seen: &'a Observation, store: &Store) -> Vec<(&'a Probe, &'a Content)> {
    let contents = seen.probes.iter().flat_map(|probe| probe.contents.iter().map(move |content| (probe, content)));
    contents.filter(|(_, content)| content.store == *store).collect()
}

/// The hosts of `stack dev` share a file system, so the rows of a host path prove nothing. Nor is it in `stack volume ls`.
const fn has_copies(store: &Store) -> bool {
    !matches!(store, Store::HostPath(_))
}

impl Ledger {
    pub fn note_fault(&mut self, time: u64) {
        self.last_fault = time;
    }

    /// The time of the last observation that was recorded.
    pub fn last_look(&self) -> u64 {
        self.last_look
    }

    /// Whether the service of a seat has had one replica in every version.
    pub(super) fn is_single(&self, seat: &str) -> bool {
        let Some(role) = seat.strip_suffix(".1").and_then(|role| role.parse().ok()) else { return false };
        self.versions.iter().all(|all| all.with_role(role).is_none_or(|service| all.leader_of(service).replicas <= 1))
    }

    pub(super) fn is_broken(&self, store: &Store) -> bool {
        self.accounts.get(store).is_some_and(|account| account.broken)
    }

    pub fn write_off(&mut self, violation: &Violation) {
        if let Some(store) = &violation.store {
            self.accounts.entry(store.clone()).or_default().broken = true;
        }
    }

    pub fn acknowledged(&self) -> usize {
        self.accounts.values().map(|account| account.rows.len()).sum()
    }

    /// Acknowledges rows that tasks have logged since the last observation, which must have been calm. They show the
    /// loss of a task's last writes, which no client had the time to read. `history` also has the tasks that were replaced.
    pub fn record_logged(&mut self, seen: &Observation, history: &[Task], rows: Vec<Row>) {
        if self.last_fault.max(seen.last_outage()) >= self.last_look {
            return;
        }
        // Not the task that a host which has just returned is about to stop.
        // Its first row may be the one at shutdown.
        let is_lost = |row: &Row| {
            let lost = history.iter().filter(|task| task.state == "lost");
            let mut hosts = lost.filter_map(|task| Some((task.service.rsplit('/').next()?, task.node.as_ref()?)));
            hosts.any(|(service, host)| row.writer.starts_with(&format!("{service}@{host}#")))
        };
        self.writers.extend(rows.iter().filter(|row| row.number == 1 && !is_lost(row)).map(|row| row.writer.clone()));
        for row in rows.into_iter().filter(|row| has_copies(&row.store) && self.writers.contains(&row.writer)) {
            let Some(account) = self.accounts.get_mut(&row.store) else { continue };
            let is_untouched = account.consent.is_none() && !account.is_replaced;
            // A `pre_start` step has anonymous volumes of its own.
            if is_untouched && !(row.seat == "job" && matches!(row.store, Store::Anonymous { .. })) {
                let sighting =
                    Sighting { time: self.last_look, host: "its log".to_owned(), seats: [row.seat.clone()].into() };
                account.rows.entry(row).or_insert(sighting);
            }
        }
    }

    /// Whether a judgement needs the listed copies, because no task has some of the rows.
    pub fn needs_copies(&self, seen: &Observation, scope: Scope) -> bool {
        self.accounts.iter().filter(|(_, account)| !account.broken).any(|(store, account)| {
            let readers = readers(seen, store);
            let read: BTreeSet<&Row> = readers.iter().flat_map(|(_, content)| &content.rows).collect();
            (scope == Scope::All || !readers.is_empty()) && account.rows.keys().any(|row| !read.contains(row))
        })
    }

    /// Acknowledges the rows of an observation that has been judged. `is_calm`: no fault is active, and no command can
    /// still take effect.
    pub fn record(&mut self, seen: &Observation, is_calm: bool) {
        let stores = seen.probes.iter().flat_map(|probe| &probe.contents).map(|content| &content.store);
        for store in stores.filter(|store| has_copies(store)).collect::<BTreeSet<_>>() {
            self.accounts.entry(store.clone()).or_default().record(seen, store, is_calm);
        }
        for copy in &seen.copies {
            for store in copy.rows.iter().flatten().map(|row| &row.store).collect::<BTreeSet<_>>() {
                self.accounts.entry(store.clone()).or_default().aliases.insert(copy.volume.clone());
            }
        }
        for volume in &seen.volumes {
            if let Some(store) = volume.anonymous_store() {
                self.accounts.entry(store).or_default().aliases.insert(volume.name.clone());
            }
        }
        self.last_look = seen.time;
        self.writers = seen.probes.iter().filter_map(Probe::writer).map(str::to_owned).collect();
        self.attached = if is_calm { seen.probes.clone() } else { Vec::new() };
    }
}

impl Account {
    fn record(&mut self, seen: &Observation, store: &Store, is_calm: bool) {
        let mut read: BTreeMap<Row, Sighting> = BTreeMap::new();
        for (probe, content) in readers(seen, store) {
            for row in content.rows.iter().filter(|row| row.store == *store) {
                let first = || Sighting { time: seen.time, host: probe.host.clone(), seats: BTreeSet::new() };
                read.entry(row.clone()).or_insert_with(first).seats.insert(probe.seat.clone());
            }
        }
        let missing: Vec<Row> = self.rows.keys().filter(|row| !read.contains_key(row)).cloned().collect();
        for row in missing {
            if self.requires(&row) {
                self.forked = true;
            } else {
                self.rows.remove(&row);
                if self.has_one_copy() && matches!(store, Store::Volume(_)) {
                    self.discarded.insert(row);
                }
            }
        }
        self.is_replaced = false;
        self.consent.take_if(|consent| consent.is_done || is_calm);
        let is_certain = self.has_one_copy() && self.consent.is_none();
        self.history.insert(seen.end, read.keys().filter(|_| is_certain).cloned().collect());
        self.rows.extend(read);
    }
}
