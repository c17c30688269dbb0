//! Pure. Hosts that are down, the quorum, full disks, low memory, firewalls and proxies.

use stack_impact::host_volumes;
use stack_model::alert::{AlertKind, DiskUsage, Problem};
use stack_model::{Availability, Node, NodeId, Phase, Readiness};
use stack_planner::State;
use stack_planner::volumes::copies;

use super::{Finding, host_key};

/// The same limit as that of the Raft group.
pub const MAX_VOTERS: usize = 5;
/// The prefix of the keys for failed steps of the leader.
pub const STEP_KEY: &str = "step:";
const MEMORY_KEY: &str = "memory:";
pub const STEP_HINT: &str =
    "the leader keeps trying; `journalctl -u stackd` there has the details. A panic is a defect of stack";
const NO_HEARTBEATS: &str = "the leader gets no heartbeats";
const LAST_CHOICE: &str = "it gets a new task only if no other host fits, or for its data";
/// From here on, a full disk is critical.
pub(super) const CRITICAL_DISK_PERCENT: u8 = 98;

pub(super) fn find(state: &State) -> Vec<Finding> {
    let risk = quorum_risk(state);
    let mut findings = Vec::new();
    for node in state.nodes.values() {
        let risk = risk.as_ref().filter(|_| state.controllers.contains_key(&node.id) && !is_voting(state, node.id));
        if is_lost(state, node) {
            findings.push(down(state, node).critical_if(risk.is_some()).details(risk.cloned()));
        } else if risk.is_some()
            || (state.controllers.contains_key(&node.id) && state.is_up(node.id) && !is_voting(state, node.id))
        {
            findings.push(missing_controller(state, node, risk));
        }
        let disk = state.alerts.observations.full_disks.get(&node.id);
        findings.extend(disk.map(|disk| full_disk(node, disk)));
        findings.extend(state.alerts.observations.low_memory.contains(&node.id).then(|| low_memory(node)));
        findings.extend(state.alerts.observations.blocking_chains.get(&node.id).map(|chain| firewall(node, chain)));
        // A drained host fails its health URL, so no client needs its proxy.
        let serves = state.is_up(node.id) && node.availability != Availability::Drain;
        let problem = state.alerts.observations.proxy_problems.get(&node.id).filter(|_| serves);
        findings.extend(problem.map(|problem| proxy(node, problem)));
    }
    findings.extend(state.alerts.failed_steps.iter().map(|(step, failure)| {
        let summary = format!("the leader's step {step} has failed");
        Finding::new(format!("{STEP_KEY}{step}"), AlertKind::QuorumAtRisk, step, summary, STEP_HINT.to_owned())
            .details([failure.clone()])
    }));
    findings
}

/// A drained host is down for maintenance, unless it may have data that no other problem names.
pub(super) fn is_lost(state: &State, node: &Node) -> bool {
    !state.is_up(node.id)
        && (node.availability != Availability::Drain || !copies::unconfirmed_on(state, node.id).is_empty())
}

/// The key of a node's problem, if it is lost.
pub(super) fn lost_key(state: &State, node: NodeId) -> Option<String> {
    state.nodes.get(&node).filter(|node| is_lost(state, node)).map(|node| host_key(&node.name))
}

/// Whether a controller takes part in decisions, or could as a spare one.
#[must_use]
pub fn is_voting(state: &State, node: NodeId) -> bool {
    let seen = &state.alerts.observations;
    state.is_up(node) && !seen.silent_controllers.contains(&node) && !seen.missing_votes.contains(&node)
}

fn quorum_risk(state: &State) -> Option<String> {
    let total = state.controllers.len();
    let available = state.controllers.keys().filter(|node| is_voting(state, **node)).count();
    if !state.alerts.observations.missing_votes.is_empty() {
        return Some(format!("the quorum is at risk: only {available} of {total} controllers can vote"));
    }
    // The number of voters is odd, and spare controllers replace those that are down.
    let quorum = total.min(MAX_VOTERS).saturating_sub(1) / 2 + 1;
    (total >= 3 && available <= quorum).then(|| {
        format!("the quorum is at risk: {available} of {total} controllers are available, and {quorum} are needed")
    })
}

fn down(state: &State, node: &Node) -> Finding {
    let name = &node.name;
    let hint = format!("check the host, its network and `stackd`; `stack node rm {name}` removes it for good");
    let finding = |summary| Finding::new(host_key(name), AlertKind::HostDown, name, summary, hint);
    if state.is_pending(node.id) && node.readiness == Readiness::Ready {
        return finding(format!("{name} has not reported since the restore")).since(state.restored_at);
    }
    let lost = state.tasks_on(node.id).filter(|task| task.status.phase == Phase::Lost);
    let replaced = match lost.filter(|task| task.ended_at >= Some(node.readiness_since)).count() {
        0 => None,
        1 => Some("1 task was rescheduled".to_owned()),
        count => Some(format!("{count} tasks were rescheduled")),
    };
    let silent = format!("{NO_HEARTBEATS} from {}", node.address.ip());
    let unverified: Vec<&str> = copies::unverified_on(state, node.id).collect();
    let unverified = (!unverified.is_empty())
        .then(|| format!("it reported no write to {}; any later write is only there", unverified.join(", ")));
    let down = finding(format!("{name} is down")).since(Some(node.readiness_since));
    let inherited = host_volumes::inherited_by_global(state, node.id).map(|(volume, service)| {
        format!("it has the data of volume {volume}, which {service} lacks on the other hosts")
    });
    let global: Vec<&str> =
        host_volumes::of_host(state, node.id).filter(|(_, is_needed)| *is_needed).map(|(volume, _)| volume).collect();
    let global =
        (!global.is_empty()).then(|| format!("it has its own data of global services in {}", global.join(", ")));
    let only: Vec<&str> = host_volumes::only_on(state, node.id).collect();
    let only = (!only.is_empty()).then(|| format!("it has data of {}", only.join(", ")));
    down.details([silent]).details(replaced).details(unverified).details(inherited).details(global).details(only)
}

fn missing_controller(state: &State, node: &Node, risk: Option<&String>) -> Finding {
    let name = &node.name;
    let (summary, hint) = if state.is_up(node.id) && !state.alerts.observations.silent_controllers.contains(&node.id) {
        (
            format!("the controller on {name} has no vote"),
            "`stack cluster info` shows the voters; a controller votes once it has caught up".to_owned(),
        )
    } else if state.is_up(node.id) {
        (format!("the controller on {name} does not respond"), "`stack doctor` shows why".to_owned())
    } else {
        (format!("the drained controller {name} is down"), "start it, or promote a worker".to_owned())
    };
    Finding::new(format!("quorum:{name}"), AlertKind::QuorumAtRisk, name, summary, hint)
        .critical_if(risk.is_some())
        .details(risk.cloned())
        .caused_by([disk_key(name)])
}

fn disk_key(name: &str) -> String {
    format!("disk:{name}")
}

fn full_disk(node: &Node, disk: &DiskUsage) -> Finding {
    let (name, DiskUsage { path, percent, .. }) = (&node.name, disk);
    let detail = if disk.of_inodes {
        format!("the file system of {path} has used {percent} % of its inodes")
    } else {
        format!("the file system of {path} has {} MiB left", disk.free_bytes >> 20)
    };
    let remedy = if path.ends_with("/volumes") {
        "`stack volume prune` and `stack volume move`".to_owned()
    } else {
        format!("`stack image prune --node {name}` and `stack builder prune --node {name}`")
    };
    let hint = format!("`stack doctor` names what uses it; {remedy} may free space");
    Finding::new(disk_key(name), AlertKind::DiskFull, name, format!("the disk of {name} is {percent} % full"), hint)
        .critical_if(*percent >= CRITICAL_DISK_PERCENT)
        .details([detail])
        .details(disk.is_full().then(|| "it gets no new tasks, except those that need its data".to_owned()))
        .caused_by([host_key(name)])
}

fn low_memory(node: &Node) -> Finding {
    let (name, summary) = (&node.name, format!("{} is almost out of memory", node.name));
    let hint =
        "`stack top` shows what uses it; with `mem_limit`, the OOM killer ends only the task that has grown".to_owned();
    Finding::new(format!("{MEMORY_KEY}{name}"), AlertKind::OutOfMemory, name, summary, hint)
        .details([LAST_CHOICE.to_owned()])
        .caused_by([host_key(name)])
}

fn firewall(node: &Node, chain: &str) -> Finding {
    let (name, summary) = (&node.name, format!("a firewall on {} drops the traffic of containers", node.name));
    let hint =
        "let that chain accept packets from and to the bridges of stack, or give it the policy `accept`".to_owned();
    Finding::new(format!("firewall:{name}"), AlertKind::HostDown, name, summary, hint)
        .details([format!("the nftables chain `{chain}` forwards no new connections"), LAST_CHOICE.to_owned()])
        .caused_by([host_key(name)])
}

fn proxy(node: &Node, problem: &str) -> Finding {
    let (name, summary) = (&node.name, format!("the proxy on {} does not work", node.name));
    let hint =
        "correct that, or set `ingress.enabled = false` in stackd.toml of a host that needs no routes".to_owned();
    Finding::new(format!("proxy:{name}"), AlertKind::HostDown, name, summary, hint)
        .details([problem.to_owned()])
        .critical_if(true)
}

/// What every user may see of a problem of a node. `None` for other problems, and for failed steps, whose errors may name any stack.
#[must_use]
pub fn public_part(problem: &Problem) -> Option<Problem> {
    let is_of_node = matches!(problem.kind, AlertKind::HostDown | AlertKind::QuorumAtRisk)
        || problem.key == disk_key(&problem.subject)
        || problem.key.starts_with(MEMORY_KEY);
    let mut public = (is_of_node && !problem.key.starts_with(STEP_KEY)).then(|| problem.clone())?;
    if problem.key == host_key(&problem.subject) {
        // The others name volumes.
        public.details.retain(|detail| detail.starts_with(NO_HEARTBEATS));
    }
    if problem.key.starts_with(super::notices::DAEMON_KEY) {
        // They may name containers.
        public.details.clear();
    }
    Some(public)
}
