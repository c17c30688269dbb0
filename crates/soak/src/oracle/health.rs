//! Pure. Rule 4: once faults end, everything runs again or `stack status` names the cause. "No problems" is true.

use super::{Breach, Violation};
use crate::listing::{Observation, Service, mentions};
use crate::rows::Probe;

/// Something that does not work.
pub struct Defect {
    /// The name that `stack status` has to mention.
    subject: String,
    pub description: String,
}

/// The defects of a cluster without faults. `earlier` shows whether its tasks have written since.
pub fn defects(earlier: &Observation, seen: &Observation) -> Vec<Defect> {
    let mut defects = Vec::new();
    let mut add = |subject: &str, what: &str| {
        defects.push(Defect { subject: subject.to_owned(), description: format!("{subject} {what}") });
    };
    for node in seen.nodes.iter().filter(|node| !node.is_ready()) {
        add(&node.name, "is down");
    }
    let has_vote =
        |name: &str| seen.cluster.controllers.iter().any(|controller| controller.name == name && controller.voter);
    let (voters, others): (Vec<_>, Vec<_>) =
        seen.nodes.iter().filter(|node| node.is_controller()).partition(|node| has_vote(&node.name));
    // Of an even number of controllers, one has no vote.
    let spare = usize::from((voters.len() + others.len()).is_multiple_of(2));
    if let Some(node) = others.get(spare) {
        add(&node.name, "is a controller without a vote");
    }
    for volume in seen.volumes.iter().filter(|volume| !volume.is_at_rest()) {
        add(&volume.name, "is still being moved or promoted");
    }
    for service in &seen.services {
        let answering = seen.probes.iter().filter(|probe| probe.service == service.key).count();
        if service.removing {
            add(&service.key, "is still being removed");
        } else if service.should_run() && answering < service.desired as usize {
            add(&service.key, &format!("has {answering} of {} tasks that answer", service.desired));
        }
    }
    let is_stalled = |probe: &&Probe| {
        let same = earlier.probes.iter().find(|old| (&old.service, &old.seat) == (&probe.service, &probe.seat));
        let mut written = probe.contents.iter().filter(|content| content.writes && !probe.is_idle);
        written.any(|content| same.is_none_or(|old| old.contents.contains(content)))
    };
    for probe in seen.probes.iter().filter(is_stalled) {
        add(&probe.service, "writes no rows");
    }
    defects
}

/// The defects that `stack status` does not name. That of a host is one in any case: nothing keeps it from working.
pub fn unexplained(defects: &[Defect], seen: &Observation) -> Option<Violation> {
    let texts: Vec<String> = seen.status.texts().chain(seen.status.releases.iter().map(ToString::to_string)).collect();
    let is_explained = |defect: &&Defect| {
        let short = defect.subject.rsplit('/').next().unwrap_or_default();
        seen.node(short).is_none() && texts.iter().any(|text| mentions(text, short))
    };
    let defect = defects.iter().find(|defect| !is_explained(defect))?;
    let details = format!("{}; `stack status` has {} problems", defect.description, seen.status.problems.len());
    Some(Violation::of_cluster(Breach::Unexplained, details))
}

/// On a new cluster no cause is acceptable: it has made every choice itself.
pub fn never_ran(seen: &Observation) -> Option<Violation> {
    let is_short =
        |service: &&Service| service.unplaced.is_some() || service.should_run() && service.ready < service.desired;
    let service = seen.services.iter().find(is_short)?;
    let reason = service.unplaced.as_ref().map(|unplaced| format!(": {}", unplaced["reason"])).unwrap_or_default();
    Some(Violation::of_cluster(
        Breach::NeverRan,
        format!("{} does not run after the first deploy{reason}", service.key),
    ))
}

pub fn unreachable() -> Violation {
    Violation::of_cluster(Breach::Unexplained, "the cluster does not answer, although all faults have ended".to_owned())
}
