//! Pure. What a command means for data: the losses that its user has agreed to.

use std::collections::BTreeSet;

use super::ledger::{Account, Consent, Ledger, Sighting};
use super::{Breach, Violation};
use crate::case::{Kind, Project};
use crate::listing::{Observation, mentions};
use crate::rows::{Probe, Row, Store};

#[derive(Debug, Clone, Default)]
pub enum Intent {
    /// It may lose nothing.
    #[default]
    Keep,
    Deploy(Project),
    /// The project has the new number of replicas.
    Scale(Project),
    /// It returns to some earlier version.
    Revert,
    RemoveStack(String),
    /// It gives up this volume, and those that its output names.
    Discard(Option<String>),
    /// It gives up one host's copy of this volume, in favour of another that may be listed.
    DiscardCopy(String),
    /// It gives up the volumes that its output names, but none that a service has.
    Prune,
    /// It replaces the volume by these rows.
    Restore {
        volume: String,
        rows: Vec<Row>,
    },
    /// It sets the volume, and those that its output names, back to this time, or to an unknown one.
    Rewind {
        volume: String,
        to: Option<u64>,
    },
}

/// How a command ended.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// `None` after a signal.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
    /// Milliseconds since the epoch.
    pub started: u64,
    /// A fault or another command may have interfered.
    pub disturbed: bool,
    /// It ran beside a command of the other client, so their order is unknown.
    pub overlapped: bool,
}

impl Outcome {
    pub fn succeeded(&self) -> bool {
        self.code == Some(0)
    }

    fn is_done(&self) -> bool {
        self.succeeded() && !self.overlapped
    }

    /// Code 1 is also that of a connection that broke after the request.
    fn was_rejected(&self) -> bool {
        matches!(self.code, Some(2 | 3 | 6)) || self.code == Some(1) && !self.disturbed
    }

    fn data_warnings(&self) -> &str {
        // With a code in brackets, it is a diagnostic about the file, whatever data there is.
        self.stderr.find("DATA WARNING:").map_or("", |start| &self.stderr[start..])
    }
}

impl Account {
    fn agree(&mut self, outcome: &Outcome, mut floor: BTreeSet<Row>, is_done: bool) {
        if let Some(earlier) = &self.consent {
            floor.retain(|row| earlier.floor.contains(row));
        }
        self.consent = Some(Consent { floor, is_done });
        self.history.insert(outcome.started, BTreeSet::new());
    }

    /// After a restore that succeeded, the only copy has exactly the rows of the archive.
    fn replace(&mut self, outcome: &Outcome, rows: BTreeSet<Row>) {
        self.discarded.extend(std::mem::take(&mut self.rows).into_keys());
        self.discarded.retain(|row| !rows.contains(row));
        let sighting = Sighting { time: outcome.started, host: "the archive".to_owned(), seats: BTreeSet::new() };
        self.rows = rows.iter().map(|row| (row.clone(), sighting.clone())).collect();
        (self.consent, self.is_replaced) = (None, true);
        self.history.insert(outcome.started, rows);
    }
}

impl Ledger {
    /// Takes note of a command that has ended.
    pub fn apply(&mut self, intent: &Intent, outcome: &Outcome) -> Vec<Violation> {
        // Such a command may have done a part of its work, and its output tells which.
        let reports_its_work = matches!(intent, Intent::Prune | Intent::Deploy(_));
        if matches!(intent, Intent::Keep) || outcome.was_rejected() && !reports_its_work {
            return Vec::new();
        }
        let attached = std::mem::take(&mut self.attached);
        let is_done = outcome.is_done();
        let output = format!("{}\n{}", outcome.stdout, outcome.stderr);
        match intent {
            Intent::Keep => {}
            Intent::Deploy(project) => {
                if self.versions.last().is_some_and(|previous| all_stores(previous) != all_stores(project)) {
                    let lines = outcome.data_warnings().lines().filter(|line| !line.contains("do not share volume"));
                    let about_detached = lines.collect::<Vec<_>>().join("\n");
                    self.named_in(&about_detached).for_each(|(_, account)| account.warned = true);
                }
                for line in outcome.data_warnings().lines().filter(|line| line.contains("keeps its own volume")) {
                    let is_meant = |store: &Store| matches!(store, Store::Volume(name) if mentions(line, name));
                    self.accounts.iter_mut().for_each(|(store, account)| account.is_separate |= is_meant(store));
                }
                if !outcome.was_rejected() {
                    self.add_version(project, outcome);
                }
                if is_done {
                    return self.silently_detached(&attached, project, outcome);
                }
            }
            Intent::Scale(project) => self.add_version(project, outcome),
            Intent::Revert => self.release_anonymous(outcome),
            Intent::RemoveStack(stack) => {
                for (store, account) in &mut self.accounts {
                    if matches!(store, Store::Anonymous { service, .. } if service.starts_with(&format!("{stack}/"))) {
                        account.agree(outcome, BTreeSet::new(), false);
                    }
                }
            }
            Intent::Discard(Some(volume)) => self.discard(&format!("{volume} {output}"), &[], outcome),
            Intent::DiscardCopy(volume) => {
                self.named_in(volume)
                    .filter(|(_, account)| account.has_left_with_host)
                    .for_each(|(_, account)| account.discarded.clear());
                self.discard(&format!("{volume} {output}"), &[], outcome);
            }
            Intent::Discard(None) => {
                self.named_in(&output).for_each(|(_, account)| account.has_left_with_host = true);
                self.discard_listed(&output, &[], outcome);
            }
            // Only the standard output lists what was removed. Errors name volumes too.
            Intent::Prune if outcome.disturbed => self.discard_listed(&outcome.stdout, &[], outcome),
            Intent::Prune => self.discard_listed(&outcome.stdout, &attached, outcome),
            Intent::Restore { volume, rows } => {
                for (store, account) in self.named_in(volume) {
                    let rows: BTreeSet<Row> = rows.iter().filter(|row| row.store == *store).cloned().collect();
                    // Any other name may be that of a copy that was set aside, or of a replica that is gone.
                    let is_nested = matches!(store, Store::Volume(name) if name.starts_with(&format!("{volume}-")));
                    let is_whole = *store == Store::volume(volume) || is_nested && !rows.is_empty();
                    if is_done && is_whole && account.has_one_copy() {
                        account.replace(outcome, rows);
                    } else {
                        account.discarded.clear();
                        account.agree(outcome, BTreeSet::new(), is_done);
                    }
                }
            }
            Intent::Rewind { volume, to } => {
                // Without the output, any volume that is promoted together with this one may be affected.
                let text = format!("{volume} {output}");
                for (store, account) in &mut self.accounts {
                    if !outcome.succeeded() || account.is_named_in(store, &text) {
                        let is_exact = is_done && *store == Store::volume(volume);
                        let floor = to.filter(|_| is_exact).map(|time| account.rows_at(time)).unwrap_or_default();
                        account.discarded.clear();
                        account.agree(outcome, floor, is_done);
                    }
                }
            }
        }
        Vec::new()
    }

    /// `failover: auto` agrees to the loss that `stack volume ls` reports, and to no other.
    pub fn note_failovers(&mut self, seen: &Observation) {
        for volume in &seen.volumes {
            let Some(failover) = volume.standby.as_ref().and_then(|standby| standby.last_failover) else { continue };
            let is_new = self.failovers.insert((volume.name.clone(), failover.time));
            let Some(since) = failover.lost_since.filter(|_| is_new) else { continue };
            for (_, account) in self.named_in(&volume.name) {
                account.discarded.clear();
                account.agree(&Outcome { started: failover.time, ..Outcome::default() }, account.rows_at(since), false);
            }
        }
    }

    fn named_in<'a>(&'a mut self, text: &'a str) -> impl Iterator<Item = (&'a Store, &'a mut Account)> {
        self.accounts.iter_mut().filter(move |(store, account)| account.is_named_in(store, text))
    }

    /// Gives up the stores that the text names, except for the rows of these tasks.
    fn discard(&mut self, text: &str, in_use: &[Probe], outcome: &Outcome) {
        for (store, account) in self.named_in(text) {
            let contents = in_use.iter().flat_map(|probe| &probe.contents).filter(|content| content.store == *store);
            account.agree(outcome, contents.flat_map(|content| content.rows.clone()).collect(), outcome.is_done());
        }
    }

    /// Ctrl-C or a broken connection can take the list away from a user who has already agreed.
    fn discard_listed(&mut self, list: &str, in_use: &[Probe], outcome: &Outcome) {
        if outcome.succeeded() || outcome.was_rejected() {
            self.discard(list, in_use, outcome);
        } else {
            self.accounts.values_mut().for_each(|account| account.agree(outcome, BTreeSet::new(), false));
        }
    }

    fn add_version(&mut self, project: &Project, outcome: &Outcome) {
        self.versions.push(project.clone());
        // After a rollback or a failed release, the replicas of one version may run with the mounts of another.
        let versions = || self.versions.iter().filter(|version| version.name == project.name);
        let services = || versions().flat_map(|version| version.services.iter().map(move |service| (version, service)));
        let replicated = services().filter(|(version, service)| version.leader_of(service).replicas > 1);
        let replicated: BTreeSet<&str> = replicated.map(|(_, service)| service.name.as_str()).collect();
        for (version, service) in services().filter(|(_, service)| replicated.contains(service.name.as_str())) {
            let second = version.stores(service, 2);
            for store in version.stores(service, 1).into_iter().filter(|store| second.contains(store)) {
                self.accounts.entry(store).or_default().per_host = true;
            }
        }
        if project.services.iter().any(|service| service.placement.is_some()) {
            let mut mounted = BTreeSet::new();
            for service in &project.services {
                for store in BTreeSet::from_iter(project.stores(service, 1)) {
                    if !mounted.insert(store.clone()) {
                        let account = self.accounts.entry(store).or_default();
                        (account.per_host, account.is_apart) = (true, true);
                    }
                }
            }
        }
        self.release_anonymous(outcome);
    }

    /// An anonymous volume goes with its replica, so only one that is in every version of its stack has to stay.
    fn release_anonymous(&mut self, outcome: &Outcome) {
        for (store, account) in &mut self.accounts {
            let Store::Anonymous { service, .. } = store else { continue };
            let mut versions =
                self.versions.iter().filter(|version| service.starts_with(&format!("{}/", version.name)));
            if !versions.all(|version| all_stores(version).contains(store)) {
                account.agree(outcome, BTreeSet::new(), false);
            }
        }
    }

    /// The volumes with rows that a deploy took from a service which is still in the file, without a warning.
    fn silently_detached(&self, attached: &[Probe], project: &Project, outcome: &Outcome) -> Vec<Violation> {
        let (mounted, mut violations) = (all_stores(project), Vec::new());
        let previous =
            self.versions.iter().rev().nth(1).map(|version| format!("{}/", version.name)).unwrap_or_default();
        // If the project also runs under its new name, the deploy updates that stack and leaves the other one alone.
        let own = format!("{}/", project.name);
        let previous = if attached.iter().any(|probe| probe.service.starts_with(&own)) { own } else { previous };
        for probe in attached.iter().filter(|probe| probe.service.starts_with(&previous)) {
            let Some((Ok(role), Ok(slot))) =
                probe.seat.split_once('.').map(|(role, slot)| (role.parse(), slot.parse()))
            else {
                continue;
            };
            let stays = |service| project.leader_of(service).replicas >= slot && service.kind != Kind::Job;
            if !project.with_role(role).is_some_and(stays) {
                continue;
            }
            for content in probe.contents.iter().filter(|content| !content.rows.is_empty()) {
                let store = &content.store;
                let is_named = |account: &Account| account.is_named_in(store, outcome.data_warnings());
                let is_silent = !self.accounts.get(store).is_some_and(is_named);
                if matches!(store, Store::Volume(_)) && !mounted.contains(store) && is_silent {
                    let details = format!("the deploy took it from {} without a DATA WARNING", probe.service);
                    violations.push(Violation::of_store(Breach::Detached, store, details));
                }
            }
        }
        violations
    }
}

fn all_stores(project: &Project) -> BTreeSet<Store> {
    let slots = |service| (1..=project.leader_of(service).replicas).flat_map(move |slot| project.stores(service, slot));
    project.services.iter().flat_map(slots).collect()
}
