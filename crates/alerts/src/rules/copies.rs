//! Pure. Services that run apart from their data, or from each other's.

use std::collections::BTreeSet;

use stack_impact::former_standbys::{FormerStandby, former_standbys};
use stack_impact::host_volumes::node_of_users;
use stack_impact::{backups, restored};
use stack_model::alert::{AlertKind, DATA_KEY};
use stack_model::{NodeId, Phase, ServiceKey, StackName, Task};
use stack_planner::State;
use stack_planner::names::node_name;
use stack_planner::volumes::copies::{self, Stranded};
use stack_planner::volumes::departures::{self, Detached};
use stack_planner::volumes::losses::{self, Loss};
use stack_planner::volumes::{self, Volume, groups, inventory, is_host_path, unverified};

use super::Finding;
use super::gaps::{Gap, gaps};
use super::hosts::lost_key;

pub(super) fn find(state: &State) -> Vec<Finding> {
    let left: Vec<Stranded<'_>> = copies::stranded(state).collect();
    let mut findings: Vec<Finding> = left.iter().map(|found| stranded(state, found, &left)).collect();
    findings.extend(copies::unreachable(state).map(|found| unreachable(state, &found)));
    findings.extend(former_standbys(state).map(|found| former_standby(state, found)));
    findings.extend(restored::possibly_moved(state).iter().map(|(key, name)| possibly_moved(state, key, name)));
    findings.extend(departures::detached(state).map(|found| detached(state, found)));
    findings.extend(losses::all(state).map(|loss| lost(state, loss)));
    findings.extend(missing_in_use(state));
    findings.extend(gaps(state).into_iter().map(unprotected));
    let unmounted = unverified::orphans(state).filter(|(_, name)| volumes::tasks(state, name).next().is_none());
    findings.extend(unmounted.map(|(node, name)| orphan(state, node, name)));
    let unpruned = backups::scheduled(state).filter(|found| found.keeps_all(state)).map(|found| &found.stack.spec.name);
    findings.extend(unpruned.collect::<BTreeSet<_>>().into_iter().map(paused_retention));
    for stack in state.stacks.keys() {
        for split in groups::splits(state, stack) {
            let name = &split.storage;
            let hint = if is_host_path(name) {
                "merge the files on one host, and give these services the same placement constraint".to_owned()
            } else if split.sides[0].0 == split.sides[1].0 {
                format!(
                    "a relative mount of its replicas has been written to: keep them on one host (`stack explain E0909`), or \
                     mount it with `:ro`, stop the service, and discard those writes with `stack volume rm {name}`"
                )
            } else {
                format!(
                    "stop the services of one host, save what they wrote (`stack volume backup {name} FILE --node NODE`), remove that \
                     copy (`stack volume rm {name} --node NODE`), and start them"
                )
            };
            let key = format!("{DATA_KEY}split:{stack}:{name}");
            findings.push(
                Finding::new(key, AlertKind::MissingReplicas, name, split.describe(state), hint).of_stack(Some(stack)),
            );
        }
    }
    findings
}

fn detached(state: &State, found @ Detached { name, mount, successor }: Detached<'_>) -> Finding {
    let nodes: Vec<String> = found.nodes(state).map(|node| node_name(state, node)).collect();
    let (former, path, first) =
        (&mount.service, mount.path.escape_debug(), nodes.first().map_or("NODE", String::as_str));
    let summary =
        format!("{successor} runs without volume {name} on {}, which {former} had at {path}", nodes.join(" and "));
    let hint = format!(
        "`stack volume backup {name} FILE --node {first}` saves that data, for `stack volume restore NEW FILE` while the service is \
         stopped; `stack volume rm {name} --node {first}` discards it"
    );
    Finding::new(format!("{DATA_KEY}{name}"), AlertKind::MissingReplicas, name, summary, hint)
        .of_stack(Some(&successor.stack))
        .caused_by(found.nodes(state).filter_map(|node| lost_key(state, node)))
}

fn orphan(state: &State, node: NodeId, name: &str) -> Finding {
    let node = node_name(state, node);
    let mount = state.volumes.get(name).and_then(Volume::anonymous);
    let place = mount.map(|mount| format!(" (anonymous, at {} of {})", mount.path, mount.service)).unwrap_or_default();
    let summary = format!("volume {name}{place} on {node} was used after the restored state, and no service mounts it");
    let hint = format!("deploy the current stack files; `stack volume rm {name} --node {node}` discards it");
    Finding::new(format!("{DATA_KEY}orphan:{name}:{node}"), AlertKind::MissingReplicas, name, summary, hint)
}

fn paused_retention(stack: &StackName) -> Finding {
    let summary = format!("no old backup of stack {stack} is deleted, because its restored `keep` may be outdated");
    let hint = "deploy its current stack file, even if that is unchanged".to_owned();
    Finding::new(format!("{DATA_KEY}retention:{stack}"), AlertKind::MissingReplicas, stack.as_str(), summary, hint)
        .of_stack(Some(stack))
}

fn unprotected(Gap { service, volume, path }: Gap<'_>) -> Finding {
    let path = path.escape_debug();
    let summary =
        format!("what {service} writes to {path} is not in volume `{volume}`: its image has a `VOLUME` there");
    let hint = format!(
        "mount a named volume at exactly {path}, and `stack plan` shows how to carry the data over. If it needs no \
         protection, add `{path}` to the `volumes` of the service"
    );
    Finding::new(format!("{DATA_KEY}unprotected:{service}:{path}"), AlertKind::MissingReplicas, volume, summary, hint)
        .of_stack(Some(&service.stack))
}

fn lost(state: &State, Loss { name, node, service, is_rollback, noticed_at }: Loss<'_>) -> Finding {
    let node = node_name(state, node);
    let summary = if is_rollback {
        format!("the copy of volume {name} on {node} was rolled back, so {service} lacks its later writes there")
    } else {
        format!("{node} has lost its copy of volume {name}, so {service} lacks that data")
    };
    let hint = format!(
        "check the disk of {node}. `stack volume restore {name} FILE --node {node}` restores that copy while its services are \
         stopped; `stack volume forget {name} --node {node}` accepts the loss"
    );
    Finding::new(format!("{DATA_KEY}lost:{name}:{node}"), AlertKind::MissingReplicas, name, summary, hint)
        .of_stack(Some(&service.stack))
        .since(Some(noticed_at))
}

/// A running task still has its mount, so nothing else shows the loss until it is replaced.
fn missing_in_use(state: &State) -> impl Iterator<Item = Finding> {
    let copies =
        state.volumes.iter().flat_map(|(name, volume)| volume.nodes().into_iter().map(move |node| (name, node)));
    let is_gone = |(name, node): &(&String, NodeId)| {
        inventory::reported(state, name, *node).is_none()
            && inventory::is_missing(state, name, *node)
            && state.is_up(*node)
    };
    copies.filter(is_gone).filter_map(|(name, node)| {
        let runs = |task: &&Task| task.node == node && task.is_active() && task.status.phase == Phase::Running;
        let is_reported = || losses::all(state).any(|loss| loss.name == name && loss.node == node);
        let service = &volumes::tasks(state, name).find(runs).filter(|_| !is_reported())?.service;
        let node = node_name(state, node);
        let summary = format!("volume {name} is missing or damaged on {node}, so {service} would not start again");
        let hint = format!(
            "do not replace its task yet. If the log of stackd on {node} names a damaged volume.json, the data is intact: see \
             \"Missing volumes\" in docs/deploy/data.md. Otherwise restore a backup (`stack backup restore {name}`)"
        );
        let finding = Finding::new(format!("{DATA_KEY}missing:{name}:{node}"), AlertKind::MissingReplicas, name, summary, hint);
        Some(finding.of_stack(Some(&service.stack)))
    })
}

fn possibly_moved(state: &State, service: &ServiceKey, name: &str) -> Finding {
    let pending = state.nodes.values().filter(|node| state.is_pending(node.id)).map(|node| node.name.as_str());
    let summary = format!("{service} may run without the data of volume {name}");
    let hint = "start those hosts, or remove the lost ones with `stack node rm --force`".to_owned();
    let detail = format!(
        "its task was replaced after the restored state, and these hosts have not reported since: {}",
        pending.collect::<Vec<_>>().join(", ")
    );
    Finding::new(format!("{DATA_KEY}unreported:{service}:{name}"), AlertKind::MissingReplicas, name, summary, hint)
        .of_stack(Some(&service.stack))
        .details([detail])
}

fn former_standby(state: &State, FormerStandby { name, original, node }: FormerStandby<'_>) -> Finding {
    let (node, users) = (node_name(state, node), copies::deployed_users(state, original));
    let summary = format!(
        "the last standby copy of volume {original} is kept on {node}, and may have data that the volume lacks"
    );
    let hint = format!(
        "`stack volume backup {name} FILE --node {node}` saves it, for `stack volume restore {original} FILE`; \
         `stack volume rm {name} --node {node}` discards it"
    );
    Finding::new(format!("{DATA_KEY}standby:{name}:{node}"), AlertKind::MissingReplicas, name, summary, hint)
        .of_stack(users.first().map(|(key, ..)| &key.stack))
}

fn unreachable(state: &State, Stranded { name, nodes, service }: &Stranded<'_>) -> Finding {
    let all = nodes.iter().map(|node| node_name(state, *node)).collect::<Vec<_>>().join(" and ");
    let kind = if is_host_path(name) { "" } else { "volume " };
    let summary = format!("no running replica of {service} has the data of {kind}{name} on {all}");
    let hint = format!("start {all}: the replicas on other hosts have their own copies");
    Finding::new(format!("{DATA_KEY}unreachable:{name}"), AlertKind::MissingReplicas, name, summary, hint)
        .of_stack(Some(&service.stack))
        .caused_by(nodes.iter().filter_map(|node| lost_key(state, *node)))
}

/// The services that have left the copies on these nodes, if a single replica continues with a copy of its own.
fn other_owners(state: &State, name: &str, nodes: &BTreeSet<NodeId>, service: &ServiceKey) -> Option<String> {
    let volume = state.volumes.get(name).filter(|volume| volume.anonymous().is_none() && !is_host_path(name))?;
    volumes::apart::own_copy(state, name, service).filter(|own| !nodes.contains(own))?;
    let has_left = |key: &&ServiceKey| volume.node_of_service(key).is_some_and(|node| nodes.contains(&node));
    let owners: Vec<String> = volume.services().filter(has_left).map(ToString::to_string).collect();
    (!owners.is_empty()).then(|| owners.join(" and "))
}

fn stranded(state: &State, Stranded { name, nodes, service }: &Stranded<'_>, left: &[Stranded<'_>]) -> Finding {
    let names: Vec<String> = nodes.iter().map(|node| node_name(state, *node)).collect();
    // Later replicas have begun with empty copies, which have no generation.
    let original = nodes
        .iter()
        .rev()
        .max_by_key(|node| inventory::reported(state, name, **node).map(|copy| copy.identity.generation));
    let (first, all) =
        (original.map_or_else(|| "NODE".to_owned(), |node| node_name(state, *node)), names.join(" and "));
    let former = other_owners(state, name, nodes, service);
    let (what, hint) = if is_host_path(name) {
        (
            format!("its files in {name}"),
            format!("copy them to its present host, then run `stack volume forget {name}`"),
        )
    } else {
        let mount = state.volumes.get(*name).and_then(Volume::anonymous);
        let place = mount.map(|mount| format!(" (anonymous, at {})", mount.path)).unwrap_or_default();
        // With several copies, it is unknown which one to replace. Another service's data must replace none.
        let has_one_copy = |present: &&str| former.is_none() && copies::current_nodes(state, present).len() <= 1;
        let back = copies::successor(state, name).filter(has_one_copy).map(|present| {
            let users = copies::deployed_users(state, present).into_iter().map(|(key, ..)| key.stack.as_str());
            let stacks: BTreeSet<&str> = users.chain([service.stack.as_str()]).collect();
            let [stop, start] = ["stop", "start"].map(|verb| {
                stacks.iter().map(|stack| format!("stack {verb} {stack}")).collect::<Vec<_>>().join(" && ")
            });
            // Without `--node`, the restore of a stopped service could mean the stranded copy.
            let node = copies::current_nodes(state, present).pop_first().or_else(|| node_of_users(state, present));
            // A restore on a host that is down would fail, and leave the stacks stopped.
            let node = node.map(|node| original.copied().filter(|_| !state.is_up(node)).unwrap_or(node));
            let node = node.map(|node| format!(" --node {}", node_name(state, node))).unwrap_or_default();
            let restore = format!("{stop} && stack volume restore {present} FILE{node}");
            // A start would give the task a new anonymous volume in the place of the one that the other hint names.
            let is_sibling = |other: &Stranded<'_>| other.service == *service && other.name != *name && !is_host_path(other.name);
            if left.iter().any(is_sibling) {
                format!("; `{restore}` then puts it in the place of the present data. Restore all volumes of {service} before `{start}`")
            } else {
                format!("; `{restore} && {start}` then puts it in the place of the present data")
            }
        });
        let hint = format!(
            "compare the copies first: `stack volume inspect {name}`. `stack volume rm {name} --node {first}` discards that one, and \
             ends this warning, which a restore does not; `stack volume backup {name} FILE --node {first}` saves that data{}",
            back.unwrap_or_default()
        );
        (format!("the data of volume {name}{place}"), hint)
    };
    let summary = match &former {
        Some(former) => format!("no service uses {what} on {all}, which {former} had"),
        None => format!("{service} runs without {what} on {all}"),
    };
    Finding::new(format!("{DATA_KEY}{name}"), AlertKind::MissingReplicas, name, summary, hint)
        .of_stack(Some(&service.stack))
        .caused_by(nodes.iter().filter_map(|node| lost_key(state, *node)))
}
