//! Pure. Backups and standby copies that are not up to date, and synchronous volumes that are full.

use stack_impact::backup_schedules;
use stack_impact::backups;
use stack_model::Timestamp;
use stack_model::access::ObjectKind;
use stack_model::alert::AlertKind;
use stack_planner::State;
use stack_planner::access::owners;
use stack_planner::names::node_name;
use stack_planner::volumes::moves::LastBackup;
use stack_planner::volumes::{inventory, standby};

use super::hosts::{CRITICAL_DISK_PERCENT, lost_key};
use super::{Finding, host_key};

pub(super) fn find(state: &State, now: Timestamp) -> Vec<Finding> {
    let mut findings = Vec::new();
    let age = |last: Option<&LastBackup>| match last.and_then(LastBackup::last_success) {
        Some(time) => format!("the last complete backup is {} old", now.since(time)),
        None => "there is no complete backup".to_owned(),
    };
    let of_volume = |rule: &str, kind, name: &str, summary, hint| {
        let nodes = state.volumes.get(name).map(|home| home.nodes()).unwrap_or_default();
        Finding::new(format!("{rule}:{name}"), kind, name, summary, hint)
            .of_stack(owners::owner(state, ObjectKind::Volume, name))
            .caused_by(nodes.into_iter().filter_map(|node| lost_key(state, node)))
    };
    for found in backups::scheduled(state) {
        let (name, last) = (found.name, found.home.backup.as_ref());
        let problem = last.and_then(|last| last.problem.clone());
        let (what, since) = match (last, found.overdue(now)) {
            (Some(last), _) if problem.is_some() => ("failed", last.due),
            (_, Some(due)) => ("is overdue", due),
            (_, None) => continue,
        };
        let (summary, hint) =
            (format!("the backup of volume {name} {what}"), format!("`stack backup run {name}` makes one now"));
        let finding = of_volume("backup", AlertKind::BackupOverdue, name, summary, hint);
        let finding = finding.of_stack(Some(&found.stack.spec.name)).since(Some(since));
        findings.push(finding.details(problem).details([age(last)]));
    }
    for (name, reason) in backup_schedules::impossible(state) {
        let hint = "remove its `x-stack-backup`, and back it up another way".to_owned();
        let summary = format!("volume {name} is not backed up");
        findings.push(of_volume("backup", AlertKind::BackupOverdue, &name, summary, hint).details([reason.to_owned()]));
    }
    for found in backup_schedules::overruled(state) {
        let (summary, hint) = found.describe();
        let key = format!("backup-schedule:{}:{}", found.stack, found.volume);
        findings
            .push(Finding::new(key, AlertKind::BackupOverdue, found.volume, summary, hint).of_stack(Some(found.stack)));
    }
    for (node, last) in state.cluster_backups.iter().filter(|(node, _)| state.controllers.contains_key(*node)) {
        let (Some(problem), name) = (&last.problem, node_name(state, *node)) else { continue };
        let (summary, hint) = (format!("the backup of the cluster on {name} failed"), "it is retried each minute");
        let key = format!("cluster-backup:{name}");
        let finding = Finding::new(key, AlertKind::BackupOverdue, &name, summary, hint.to_owned());
        let finding = finding.since(Some(last.due)).details([problem.clone(), age(Some(last))]);
        findings.push(finding.caused_by([host_key(&name)]));
    }
    for (name, problem) in stack_impact::standby::status(state, now) {
        let Some(problem) = problem else { continue };
        let copy = match standby::newest(state, &name) {
            Some(copy) if copy.is_in_sync => "the copy has every fsynced write".to_owned(),
            Some(copy) => format!("the newest copy is {} old", now.since(copy.taken_at)),
            None => "there is no complete copy".to_owned(),
        };
        let is_image = inventory::copies(state, &name).any(|(_, copy)| copy.is_image);
        let summary = match is_image {
            true => format!("volume {name} is unprotected"),
            false => format!("the standby copy of volume {name} is not up to date"),
        };
        let hint = format!("`stack volume inspect {name}` shows its copies");
        let targets = standby::copies(state, &name).filter_map(|copy| lost_key(state, copy.node));
        let finding = of_volume("standby", AlertKind::StandbyOverdue, &name, summary, hint);
        findings.push(finding.details([problem, copy]).caused_by(targets));
    }
    for (name, usage) in &state.alerts.observations.full_volumes {
        let summary = format!("volume {name} is {} % full", usage.percent);
        let hint = "raise the `size` in its `x-stack-standby`, and deploy".to_owned();
        let detail = match usage.of_inodes {
            true => format!("it has used {} % of its inodes", usage.percent),
            false => format!("it has {} MiB left", usage.free_bytes >> 20),
        };
        let finding = of_volume("volume-full", AlertKind::DiskFull, name, summary, hint);
        findings.push(finding.critical_if(usage.percent >= CRITICAL_DISK_PERCENT).details([detail]));
    }
    findings
}
