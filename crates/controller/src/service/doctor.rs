//! `stack doctor`: all hosts run their checks at the same time, and the results are combined.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use rand::RngExt as _;
use stack_api::examination::{
    ExaminationView, ExamineRequest, ExaminedHost, ExaminedNode, ExaminedPath, Finding, HostExamination, Verdict,
};
use stack_api::{ErrorCode, routes};
use stack_identity::mesh::with_request_id;
use stack_model::{Node, NodeId, Readiness, Timestamp};
use stack_store::{clock, now};

use super::{Context, Failure, doctor_ports, doctor_volumes, ingress_checks};

/// The checks take about three seconds.
const HOST_TIMEOUT: Duration = Duration::from_secs(20);
/// The clock skew above which logs and `--since` become confusing.
const SKEW_WARNING: u64 = 1_000;
/// The clock skew above which new certificates may not be valid yet, despite being backdated.
const SKEW_FAILURE: u64 = 4 * 60 * 1_000;
/// A host's response, with its arrival time on this controller's clock.
type HostResponse = Result<(HostExamination, Timestamp), String>;

pub async fn examine(context: &Context) -> Result<ExaminationView, Failure> {
    let state = context.read().await?;
    let is_controller = |node: &Node| state.controllers.contains_key(&node.id);
    // Without quorum, readiness is unknown, so query all hosts.
    let is_old = context.store.allows_stale_reads();
    let ready: Vec<&Node> = state.nodes.values().filter(|node| is_old || node.readiness == Readiness::Ready).collect();
    let is_current = ready.iter().all(|node| node.description.protocol >= stack_model::node::PROTOCOL_0_4);
    let needs_only_tunnels = is_current
        && state.identity.as_ref().is_some_and(|identity| identity.encrypts_networks)
        && state.networks.values().all(|network| network.spec.encrypted == Some(true));
    let host = |node: &&Node| {
        let key = node.description.encryption.as_ref().and_then(|encryption| encryption.keys.first());
        ExaminedHost {
            node: node.id,
            address: node.address,
            is_controller: is_controller(node),
            behind_nat: is_current && node.description.behind_nat,
            tunnel_port: key.filter(|_| needs_only_tunnels).map(|key| key.port),
        }
    };
    let hosts: Vec<ExaminedHost> = ready.iter().map(host).collect();
    let question = ExamineRequest { nonce: rand::rng().random(), hosts };
    let body = serde_json::to_vec(&question)
        .map_err(|error| Failure::new(ErrorCode::Internal, format!("cannot serialize the request: {error}")))?;
    let responses = join_all(ready.iter().map(|node| {
        let (body, request) = (body.clone(), &context.request_id);
        let mesh = context.store.mesh();
        async move {
            let mut headers = with_request_id(request);
            headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
            let target = (node.id, node.address);
            let path = routes::HOST_EXAMINE.path;
            let response = match mesh.post(target, path, headers, body.into(), HOST_TIMEOUT).await {
                Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
                Err(error) => Err(stack_api::error::full_text(&error)),
            };
            (node.id, response.map(|response| (response, now())))
        }
    }));
    let entrances = async {
        let (of_proxies, of_routes) = ingress_checks::examine(context, &state).await;
        (doctor_ports::examine(&context.store, &state, &of_proxies).await, of_proxies, of_routes)
    };
    let (responses, (mut of_ports, mut of_proxies, of_routes)) = tokio::join!(responses, entrances);
    let responses: BTreeMap<NodeId, HostResponse> = responses.into_iter().collect();
    let mut nodes: Vec<&Node> = state.nodes.values().collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    let mut view = combine(&nodes, &is_controller, &responses, !is_old);
    for (examined, node) in view.nodes.iter_mut().zip(&nodes) {
        examined.findings.extend(doctor_volumes::of_node(&state, node, context.store.time()));
        examined.findings.extend(of_proxies.remove(&node.name).into_iter().flatten());
        examined.findings.extend(of_ports.remove(&node.id).into_iter().flatten());
        if state.alerts.observations.silent_controllers.contains(&node.id) {
            let remedy = "free space on its disk if that is full, and see `journalctl -u stackd` there";
            examined.findings.push(Finding::of(
                "controller",
                Verdict::Failure,
                "its controller does not respond to the leader",
                remedy,
            ));
        }
        if node.id == context.store.node() {
            examined.findings.extend(of_leader(context.control.step_names(), &state).filter(|_| !is_old));
            examined.findings.extend(of_routes.iter().cloned());
            examined.findings.extend(doctor_volumes::of_cluster(&state, context.store.time()));
        }
    }
    Ok(view)
}

/// Pure. The last results of the leader's steps. An older leader records none.
fn of_leader(steps: &[&str], state: &stack_planner::State) -> impl Iterator<Item = Finding> {
    let failed = &state.alerts.failed_steps;
    let working: Vec<&str> = steps.iter().copied().filter(|step| !failed.contains_key(*step)).collect();
    let is_known = !working.is_empty() && state.controllers_support(stack_model::node::PROTOCOL_0_4);
    let failures = failed.iter().map(|(step, failure)| {
        Finding::of("leader", Verdict::Failure, format!("step {step}: {failure}"), stack_alerts::rules::STEP_HINT)
    });
    failures.chain(is_known.then(|| Finding::fine("leader", format!("these steps work: {}", working.join(", ")))))
}

/// Pure. Combines the hosts' responses into findings for every node and connection. `all_are_heard` is true if the
/// leader receives heartbeats from every queried host.
fn combine(
    nodes: &[&Node],
    is_controller: &dyn Fn(&Node) -> bool,
    responses: &BTreeMap<NodeId, HostResponse>,
    all_are_heard: bool,
) -> ExaminationView {
    let mut view = ExaminationView { nodes: Vec::new(), paths: Vec::new() };
    // This controller's own clock may be the wrong one.
    let ahead =
        |(response, at): &(HostExamination, Timestamp)| response.clock_milliseconds.cast_signed() - at.0.cast_signed();
    let clocks = clock::usual(responses.values().flatten().map(ahead));
    for node in nodes {
        let findings = match responses.get(&node.id) {
            None => vec![Finding::of(
                "node",
                Verdict::Failure,
                "the node is down: no controller receives its heartbeats",
                format!(
                    "check that the host is up, run `systemctl status stackd` on it, and check that it can reach \
                     TCP port {} on the controllers",
                    stack_api::DEFAULT_PORT
                ),
            )],
            Some(Err(reason)) => {
                let text = format!("a controller cannot reach the node: {reason}");
                let port = format!("open TCP port {} on {} to the controllers", node.address.port(), node.name);
                vec![if all_are_heard {
                    Finding::of("node", Verdict::Failure, format!("the node sends heartbeats, but {text}"), port)
                } else {
                    Finding::of("node", Verdict::Failure, text, format!("check that the host is up; {port}"))
                }]
            }
            Some(Ok((response, at))) => {
                let mut findings = response.findings.clone();
                let text = "it is behind NAT: controllers relay the connections to it";
                findings.extend(node.description.behind_nat.then(|| Finding::fine("node", text)));
                findings.extend(of_clock(response.clock_milliseconds, at.0.saturating_add_signed(clocks)));
                findings
            }
        };
        view.nodes.push(ExaminedNode { name: node.name.clone(), address: node.address, findings });
    }
    let examined = || {
        nodes.iter().filter_map(|node| match responses.get(&node.id) {
            Some(Ok((response, _))) => Some((*node, response)),
            Some(Err(_)) | None => None,
        })
    };
    for (from, by_sender) in examined() {
        for (to, by_receiver) in examined().filter(|(to, _)| to.id != from.id) {
            let mut found = Vec::new();
            // Its response to this examination has shown the relay, and the probes on its networks show the tunnels.
            if to.description.behind_nat {
                continue;
            }
            if is_controller(to) || is_controller(from) {
                found.push(connection(to, by_sender));
            }
            found.push(packets(from, to, by_receiver));
            let path = |finding| ExaminedPath { from: from.name.clone(), to: to.name.clone(), finding };
            view.paths.extend(found.into_iter().map(path));
        }
    }
    view
}

/// A finding for a clock that disagrees with most others.
fn of_clock(theirs: u64, ours: u64) -> Option<Finding> {
    let apart = theirs.abs_diff(ours);
    if apart <= SKEW_WARNING {
        return None;
    }
    let direction = if theirs > ours { "ahead of" } else { "behind" };
    let verdict = if apart > SKEW_FAILURE { Verdict::Failure } else { Verdict::Warning };
    #[allow(clippy::cast_precision_loss, reason = "only for display")]
    let text = format!("its clock is {:.1} s {direction} most other hosts", apart as f64 / 1000.0);
    Some(Finding::of("clock", verdict, text, "run an NTP client such as systemd-timesyncd or chrony on every host"))
}

fn connection(to: &Node, by_sender: &HostExamination) -> Finding {
    let (name, port) = (&to.name, to.address.port());
    let subject = "control";
    match by_sender.reached.iter().find(|reached| reached.node == to.id) {
        Some(reached) => match &reached.failure {
            None => Finding::fine(subject, format!("TCP port {port} of {name} is reachable")),
            Some(reason) => Finding::of(
                subject,
                Verdict::Failure,
                format!("TCP port {port} of {name} ({}) is unreachable: {reason}", to.address.ip()),
                format!("open TCP port {port} on {name} to all hosts of the cluster"),
            ),
        },
        None => Finding::of(
            subject,
            Verdict::Warning,
            format!("TCP port {port} of {name} was not checked"),
            "run the check again: a node joined or left in the meantime",
        ),
    }
}

fn packets(from: &Node, to: &Node, by_receiver: &HostExamination) -> Finding {
    let port = by_receiver.data_port;
    let subject = "networks";
    let Some(received) = by_receiver.heard.iter().find(|received| received.node == from.id) else {
        return Finding::of(
            subject,
            Verdict::Failure,
            format!("no packets from {} arrive at UDP port {port} of {} ({})", from.name, to.name, to.address.ip()),
            format!("open UDP port {port} on {} to {} ({})", to.name, from.name, from.address.ip()),
        );
    };
    if received.largest >= received.largest_sent {
        return Finding::fine(subject, format!("packets of {} bytes arrive at UDP port {port}", received.largest));
    }
    let text = format!(
        "packets of {} bytes arrive at UDP port {port}, but larger ones up to {} do not",
        received.largest, received.largest_sent
    );
    if [from, to].iter().all(|node| node.description.protocol >= stack_model::node::PROTOCOL_0_4) {
        return Finding::fine(subject, format!("{text}; networks without an MTU of their own adapt to that"));
    }
    let remedy = format!(
        "set the interface MTU on {} and {} to {}, or the MTU of each network to at most {}",
        from.name,
        to.name,
        received.largest,
        received.largest.saturating_sub(by_receiver.overhead)
    );
    Finding::of(subject, Verdict::Failure, text, remedy)
}

#[cfg(test)]
mod tests {
    use stack_api::examination::{Heard, Reached};
    use stack_model::{Availability, NodeDescription, NodeRole};

    use super::*;

    fn node(number: u8, role: NodeRole) -> Node {
        let description: NodeDescription = serde_json::from_value(serde_json::json!({
            "hostname": format!("node{number}"), "operating_system": "linux", "architecture": "amd64",
            "kernel": "6.1", "version": "1", "cpu_millis": 1000, "memory_bytes": 1,
        }))
        .unwrap();
        let node = serde_json::json!({
            "id": NodeId::from_bits(u128::from(number)), "name": format!("node{number}"),
            "address": format!("10.0.0.{number}:4600"), "role": role, "availability": Availability::default(),
            "readiness": Readiness::Ready, "readiness_since": 0, "description": description, "joined_at": 0,
        });
        serde_json::from_value(node).unwrap()
    }

    fn respond(others: &[u8]) -> HostExamination {
        let id = |number: &u8| NodeId::from_bits(u128::from(*number));
        HostExamination {
            clock_milliseconds: 1_000_000,
            findings: vec![Finding::fine("disk", "10 %")],
            reached: others.iter().map(|number| Reached { node: id(number), failure: None }).collect(),
            heard: others.iter().map(|number| Heard { node: id(number), largest: 1500, largest_sent: 1500 }).collect(),
            data_port: 4792,
            overhead: 50,
        }
    }

    fn bad(view: &ExaminationView) -> Vec<String> {
        let nodes = view.nodes.iter().flat_map(|node| node.findings.iter().map(|finding| (node.name.clone(), finding)));
        let paths = view.paths.iter().map(|path| (format!("{} to {}", path.from, path.to), &path.finding));
        nodes
            .chain(paths)
            .filter(|(_, finding)| finding.verdict != Verdict::Fine)
            .map(|(place, finding)| {
                let remedy = finding.remedy.as_deref().unwrap_or("nothing");
                format!("{place}: {}: {} -> {remedy}", finding.subject, finding.text)
            })
            .collect()
    }

    #[test]
    fn a_healthy_cluster_is_fine_and_workers_need_not_reach_each_other() {
        let nodes = [node(1, NodeRole::Controller), node(2, NodeRole::Worker), node(3, NodeRole::Worker)];
        let all: Vec<&Node> = nodes.iter().collect();
        let at = Timestamp(1_000_400);
        let responses: BTreeMap<NodeId, HostResponse> = nodes
            .iter()
            .zip([&[2, 3][..], &[1, 3], &[1, 2]])
            .map(|(node, others)| (node.id, Ok((respond(others), at))))
            .collect();
        let view = combine(&all, &|node| node.role == NodeRole::Controller, &responses, true);
        assert_eq!(view.verdict(), Verdict::Fine, "{:?}", bad(&view));
        let control = view.paths.iter().filter(|path| path.finding.subject == "control").count();
        assert_eq!((view.paths.len(), control), (6 + 4, 4));
    }

    #[test]
    fn a_wrong_clock_is_reported_even_on_the_querying_controller() {
        let nodes = [1, 2, 3].map(|number| node(number, NodeRole::Controller));
        let all: Vec<&Node> = nodes.iter().collect();
        let responses: BTreeMap<NodeId, HostResponse> = nodes
            .iter()
            .zip([0, 180_000, 180_000])
            .map(|(node, behind)| {
                let mut response = respond(&[1, 2, 3]);
                let at = Timestamp(response.clock_milliseconds + 200_000);
                response.clock_milliseconds = at.0 - behind;
                (node.id, Ok((response, at)))
            })
            .collect();
        let view = combine(&all, &|_| true, &responses, true);
        let wrong: Vec<&str> = view
            .nodes
            .iter()
            .filter(|node| node.findings.iter().any(|finding| finding.subject == "clock"))
            .map(|node| node.name.as_str())
            .collect();
        assert_eq!(wrong, ["node1"]);
    }

    #[test]
    fn every_trouble_names_its_place_and_its_remedy() {
        let nodes = [
            node(1, NodeRole::Controller),
            node(2, NodeRole::Worker),
            node(3, NodeRole::Worker),
            node(4, NodeRole::Worker),
        ];
        let all: Vec<&Node> = nodes.iter().collect();
        let at = Timestamp(1_000_000);
        let mut first = respond(&[2]);
        first.reached[0].failure = Some("connection refused".to_owned());
        let mut second = respond(&[1]);
        second.heard[0].largest = 1400;
        second.clock_milliseconds += 5_000;
        let responses: BTreeMap<NodeId, HostResponse> = BTreeMap::from([
            (nodes[0].id, Ok((HostExamination { heard: Vec::new(), ..first }, at))),
            (nodes[1].id, Ok((second, at))),
            (nodes[2].id, Err("no route to host".to_owned())),
        ]);
        let view = combine(&all, &|node| node.role == NodeRole::Controller, &responses, true);
        insta::assert_debug_snapshot!(bad(&view));
    }
}
