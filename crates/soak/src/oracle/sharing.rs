//! Pure. Rule 2: a volume has one writing version of a service at a time, and services that share storage see each
//! other's rows.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::{Account, Ledger, readers};
use super::{Breach, Violation};
use crate::listing::{Observation, mentions};
use crate::rows::{Content, Probe, Row, Store};

pub(super) fn violations(ledger: &Ledger, seen: &Observation) -> Vec<Violation> {
    let stores = seen.probes.iter().flat_map(|probe| &probe.contents).map(|content| &content.store);
    let (mut violations, unused) = (Vec::new(), Account::default());
    for store in stores.collect::<BTreeSet<_>>() {
        let (account, readers) = (ledger.accounts.get(store).unwrap_or(&unused), readers(seen, store));
        // Replicas share the copy of their host, and a host path belongs to the user.
        if !account.per_host && !matches!(store, Store::HostPath(_)) {
            let overlap = readers.iter().find_map(|(_, content)| overlap(&content.rows));
            violations.extend(overlap.map(|details| Violation::of_store(Breach::TwoWriters, store, details)));
        }
        violations.extend(split(seen, store, account, &readers).filter(|_| !account.is_apart));
    }
    violations
}

/// Finds a row of a process that follows a row of its successor.
fn overlap(rows: &[Row]) -> Option<String> {
    let mut successions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for row in rows.iter().filter(|row| row.seat != "job") {
        let writers = successions.entry(&row.seat).or_default();
        match writers.last() {
            Some(last) if *last == row.writer => {}
            Some(last) if writers.contains(&row.writer.as_str()) => {
                return Some(format!("{} wrote row {} after {last} had started", row.writer, row.number));
            }
            Some(_) | None => writers.push(&row.writer),
        }
    }
    None
}

/// Finds services with one replica that share a store from different hosts, where real hosts would have two directories.
fn split(seen: &Observation, store: &Store, account: &Account, readers: &[(&Probe, &Content)]) -> Option<Violation> {
    let is_single = |probe: &Probe| seen.service(&probe.service).is_some_and(|service| service.desired == 1);
    // One that shares with replicas may be beside any of them.
    let has_replicas = seen.services.iter().any(|service| service.desired > 1) && account.per_host;
    let stack = |probe: &Probe| probe.service.split('/').next().map(str::to_owned);
    let (writer, _) = readers.iter().find(|(probe, content)| content.writes && is_single(probe) && !has_replicas)?;
    let (other, _) = readers.iter().find(|(probe, content)| {
        // A mount of the outer directory does not reach a separate store, on any host.
        is_single(probe)
            && (content.writes || !account.is_separate)
            && probe.service != writer.service
            && probe.host != writer.host
            && stack(probe) == stack(writer)
    })?;
    let is_reported = seen.status.texts().any(|problem| {
        account.is_named_in(store, &problem)
            || mentions(&problem, &writer.service) && mentions(&problem, &other.service)
    });
    let details = format!(
        "{} writes on {}, {} mounts it on {}, and `stack status` does not say so",
        writer.service, writer.host, other.service, other.host
    );
    (!is_reported).then(|| Violation::of_store(Breach::Split, store, details))
}
