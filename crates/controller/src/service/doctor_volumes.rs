//! Pure. Findings about data: volumes, backups, images, and what hosts have reported after a restore.

use std::collections::BTreeSet;

use stack_api::examination::{Finding, Verdict};
use stack_impact::backup_schedules;
use stack_impact::backups;
use stack_model::schedule::stamp;
use stack_model::{Node, Timestamp};
use stack_planner::volumes::{copies, groups, inventory, location, services, standby};
use stack_planner::{State, images};

/// Findings for tasks that wait for a host's data, failed backups, and tasks that are missing from the restored state.
pub(super) fn of_node(state: &State, node: &Node, now: Timestamp) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, _) in state.volumes.iter().filter(|(_, home)| home.is_on(node.id)) {
        let promote = standby::newest(state, name).map(|found| {
            format!("`stack volume promote {name}` uses a standby copy that is {} old; or ", now.since(found.taken_at))
        });
        let promote = promote.unwrap_or_default();
        let users = || {
            services(state, name).filter(|(key, service, slot)| {
                location::volumes_of(state, key, service, *slot)
                    .iter()
                    .any(|one| one.node == node.id && one.name == name.as_str())
            })
        };
        let is_usable = state.is_up(node.id) && node.availability == stack_model::Availability::Active;
        for (key, service, _) in users() {
            let Some(unplaced) = &service.unplaced else { continue };
            if is_usable {
                let text = format!("{key} cannot start on the host of its volume {name}: {}", unplaced.reason);
                findings.push(Finding::of("data", Verdict::Failure, text, format!("see `stack ps {key}`")));
                continue;
            }
            let remedy = format!(
                "{promote}start the host, restore a backup (`stack volume restore {name} FILE --node NODE`), move \
                 the volume (`stack volume move {name}`), or discard it (`stack volume forget {name}`)"
            );
            let text = format!("{key} is waiting for its volume {name}, which exists only on this host");
            findings.push(Finding::of("data", Verdict::Failure, text, remedy));
        }
        if inventory::is_missing(state, name, node.id)
            && services(state, name).next().is_some()
            && copies::current_nodes(state, name).contains(&node.id)
        {
            let text = format!("volume {name} should be on this host, but is missing or was replaced by an older one");
            let remedy = format!("{promote}`stack backup restore {name}`, or discard it: `stack volume forget {name}`");
            findings.push(Finding::of("data", Verdict::Failure, text, remedy));
        }
    }
    for found in backups::scheduled(state).filter(|found| found.home.nodes().contains(&node.id)) {
        let (name, retry) = (found.name, format!("`stack backup run {}` retries it now", found.name));
        if let Some(problem) = found.home.backup.as_ref().and_then(|last| last.problem.as_ref()) {
            let text = format!("the last backup of volume {name} failed: {problem}");
            findings.push(Finding::of("backup", Verdict::Failure, text, retry));
        } else if let Some(due) = found.overdue(now) {
            let text = format!("the backup of volume {name} for {} is overdue", stamp(due));
            findings.push(Finding::of(
                "backup",
                Verdict::Warning,
                text,
                format!("the backup may still be running; {retry}"),
            ));
        }
    }
    let newer: BTreeSet<_> =
        state.newer_tasks().filter(|task| task.node == node.id).map(|task| &task.service).collect();
    findings.extend(newer.into_iter().map(|key| {
        let text = format!(
            "a task of {key} is newer than the restored state; it keeps running, but cannot be replaced until \
                 its stack is redeployed"
        );
        Finding::of("restore", Verdict::Warning, text, format!("deploy the current files of stack {}", key.stack))
    }));
    if state.is_pending(node.id) {
        let remedy = format!("run `stack cluster join` on it, or `stack node rm --force {}` if it is lost", node.name);
        findings.push(Finding::of("restore", Verdict::Failure, "the node has not reported since the restore", remedy));
    }
    findings
}

/// Cluster-wide findings, which are not specific to a host.
pub(super) fn of_cluster(state: &State, now: Timestamp) -> Vec<Finding> {
    let standbys = stack_impact::standby::status(state, now).into_iter().filter_map(|(name, problem)| {
        let text = format!("the standby copy of volume {name} is not up to date: {}", problem?);
        Some(Finding::of(
            "standby",
            Verdict::Failure,
            text,
            "`stack volume ls` shows the age of the last complete copy",
        ))
    });
    let impossible = backup_schedules::impossible(state).map(|(name, reason)| {
        let text = format!("volume {name} is not backed up: {reason}");
        Finding::of("backup", Verdict::Failure, text, "remove its `x-stack-backup`, and back it up another way")
    });
    let overruled = backup_schedules::overruled(state).into_iter().map(|found| {
        let (text, remedy) = found.describe();
        Finding::of("backup", Verdict::Failure, text, remedy)
    });
    let lost = images::needed_only_on(state, None).into_iter().map(|image| {
        let remedy = "build or push the image again, or run `stack cluster restore --images-only` with a backup that \
             contains it";
        Finding::of("images", Verdict::Warning, format!("no host has a copy of {image}"), remedy)
    });
    let splits = state.stacks.keys().flat_map(|stack| groups::splits(state, stack)).map(|split| split.describe(state));
    let stranded =
        copies::stranded(state).map(|found| format!("{} runs without some data of {}", found.service, found.name));
    let apart = splits
        .chain(stranded)
        .map(|text| Finding::of("data", Verdict::Warning, text, "`stack status` has the hosts and the remedy"));
    let has_ended = |key: &&_| {
        state.is_placeholder(key) && !state.tasks_of(key).any(|task| task.is_active() || task.is_adopted_run())
    };
    let ended = state.services.keys().filter(has_ended).map(|key| {
        let text = format!("{key} is newer than the restored state, and its tasks have stopped");
        Finding::of("restore", Verdict::Failure, text, format!("deploy the current files of stack {}", key.stack))
    });
    impossible.chain(overruled).chain(standbys).chain(lost).chain(ended).chain(apart).collect()
}
