//! Reads the state of a cluster with the commands that a user has.

use std::io;

use serde::de::DeserializeOwned;

use super::Operator;
use super::shell::Running;
use crate::clock;
use crate::listing::{ListedCopy, Observation};
use crate::oracle::Scope;
use crate::rows::{Probe, Row};

/// `None` if the cluster does not answer, or with a stale state.
fn parse<T: DeserializeOwned>(listing: Running) -> io::Result<Option<T>> {
    let outcome = listing.finish()?;
    if !outcome.succeeded() || outcome.stderr.contains("last known state") {
        return Ok(None);
    }
    let unreadable = |error| io::Error::other(format!("a listing is unreadable: {error}: {}", outcome.stdout));
    serde_json::from_str(&outcome.stdout).map(Some).map_err(unreadable)
}

impl Operator<'_> {
    /// Seconds for a read. With a fault, no answer is expected and not worth a long wait.
    fn read_limit(&self) -> u32 {
        if self.faults.is_empty() { 20 } else { 6 }
    }

    fn start_listing(&self, command: &str) -> io::Result<Running> {
        self.shell.start(&format!("limit={} stack {command} --format json", self.read_limit()))
    }

    pub(super) fn list<T: DeserializeOwned>(&self, command: &str) -> io::Result<Option<Vec<T>>> {
        parse(self.start_listing(command)?)
    }

    /// The listings, without any rows.
    pub(super) fn survey(&mut self) -> io::Result<Option<Observation>> {
        let time = clock::now();
        let commands = ["services", "ps", "volume ls", "status", "cluster info"];
        let [services, tasks, volumes, status, cluster] = commands.map(|command| self.start_listing(command));
        let listings = (parse(services?)?, parse(tasks?)?, parse(volumes?)?, parse(status?)?, parse(cluster?)?);
        let (Some(services), Some(tasks), Some(volumes), Some(status), Some(cluster)) = listings else {
            return Ok(None);
        };
        // Last, so that it shows any outage that the others were affected by.
        let Some(nodes) = self.list("node ls")? else { return Ok(None) };
        self.nodes.clone_from(&nodes);
        Ok(Some(Observation { time, nodes, services, tasks, volumes, status, cluster, ..Observation::default() }))
    }

    fn can_reach(&self, seen: &Observation, host: &str) -> bool {
        !self.faults.contains_key(host) && seen.node(host).is_some_and(|node| node.is_ready())
    }

    /// The rows that tasks have logged since the oracle last looked.
    pub(super) fn read_logs(&self, seen: &Observation) -> io::Result<Vec<Row>> {
        let mut rows = Vec::new();
        for stack in seen.stacks() {
            let since = clock::now().saturating_sub(self.ledger.last_look());
            rows.extend(Row::all_in(
                &self.shell.run(&format!("limit=6 stack logs {stack} --no-prefix --since {since}ms"))?.stdout,
            ));
        }
        Ok(rows)
    }

    /// Adds what each running task reads, and the listed copies if rows are missing.
    pub(super) fn read_rows(&self, seen: &mut Observation, scope: Scope) -> io::Result<()> {
        let limit = self.read_limit();
        let reachable =
            seen.tasks.iter().filter(|task| task.node.as_ref().is_some_and(|host| self.can_reach(seen, host)));
        let ids = reachable.filter(|task| task.is_running()).filter_map(|task| task.id.as_ref());
        let probes = ids.map(|id| self.shell.start(&format!("limit={limit} stack exec {id} service probe")));
        for probe in probes.collect::<io::Result<Vec<_>>>()? {
            seen.probes.extend(Probe::parse(&probe.finish()?.stdout));
        }
        seen.end = clock::now();
        if !self.ledger.needs_copies(seen, scope) {
            return Ok(());
        }
        let mut copies = Vec::new();
        for (volume, host) in
            seen.volumes.iter().flat_map(|volume| volume.hosts().into_iter().map(|host| (&volume.name, host)))
        {
            let rows = if self.can_reach(seen, host) {
                let archive =
                    self.shell.run(&format!("limit={limit} stack volume backup {volume} - --live --node {host}"))?;
                Some(Row::all_in(&archive.stdout))
            } else if seen.node(host).is_some() {
                None
            } else {
                continue;
            };
            copies.push(ListedCopy { volume: volume.clone(), host: host.clone(), rows });
        }
        seen.copies = copies;
        Ok(())
    }

    pub(super) fn observe(&mut self, scope: Scope) -> io::Result<Option<Observation>> {
        let Some(mut seen) = self.survey()? else { return Ok(None) };
        self.read_rows(&mut seen, scope)?;
        Ok(Some(seen))
    }
}
