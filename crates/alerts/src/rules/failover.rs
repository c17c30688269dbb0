//! Pure. Automatic promotions that have happened, that wait, or that could not happen.

use stack_impact::failover::status;
use stack_model::access::ObjectKind;
use stack_model::alert::AlertKind;
use stack_model::failover::{MIN_CONTROLLERS, PairingStage};
use stack_model::{Milliseconds, Timestamp};
use stack_planner::State;
use stack_planner::access::owners;
use stack_planner::volumes::{pairing, standby};

use super::hosts::lost_key;
use super::{Finding, host_key};

/// A failover is a problem for this long, and further while its former host is down.
const WINDOW: Milliseconds = Milliseconds::from_seconds(600);

const OFFER_TIME: Milliseconds = Milliseconds::from_seconds(60);

pub(super) fn find(state: &State, now: Timestamp) -> Vec<Finding> {
    let finding =
        |rule: &str, name: &str, summary, hint| {
            Finding::new(format!("{rule}:{name}"), AlertKind::StandbyOverdue, name, summary, hint)
                .of_stack(owners::owner(state, ObjectKind::Volume, name))
        };
    let mut findings = Vec::new();
    for (name, volume) in &state.volumes {
        let Some(failover) = volume.replication.as_ref().and_then(|replication| replication.failover.as_ref()) else {
            continue;
        };
        let from = &failover.from;
        let is_down = |node: &stack_model::Node| {
            node.name == *from && !state.is_up(node.id) && node.readiness_since <= failover.time
        };
        let is_still_down = state.nodes.values().any(is_down);
        if now.since(failover.time) < WINDOW || is_still_down {
            let hint = hint(state, name, from);
            // Each failover is an alert of its own.
            let found =
                finding(&format!("failover:{}", failover.time.0), name, format!("volume {name} {failover}"), hint);
            findings.push(found.since(Some(failover.time)).caused_by(is_still_down.then(|| host_key(from))));
        }
    }
    for (name, obstacle) in status(state, now) {
        let (Some(obstacle), Some(source)) = (obstacle, standby::source(state, &name)) else { continue };
        let is_promoting = state.volumes.get(&name).is_some_and(|volume| volume.promotion().is_some());
        let found = if !state.is_up(source) && !is_promoting {
            let hint = format!("start the host, or accept the loss with `stack volume promote {name}`");
            finding("failover-waits", &name, format!("volume {name} does not fail over"), hint).critical_if(true)
        } else if !is_pairing(state, &name, now) {
            let hint = format!("`stack volume inspect {name}` shows its copies");
            finding("failover-unarmed", &name, format!("volume {name} would not fail over"), hint)
        } else {
            continue;
        };
        findings.push(
            found.details([obstacle]).caused_by(lost_key(state, source).into_iter().chain([format!("standby:{name}")])),
        );
    }
    findings
}

/// What has become of the data on the former host.
fn hint(state: &State, name: &str, from: &str) -> String {
    let aside = format!("{name}.superseded-");
    let kept = format!("{from} keeps its data as {aside}TIME until `stack volume prune`");
    let Some(node) = state.nodes.values().find(|node| node.name == from) else {
        return format!("if it joins again, {kept}");
    };
    let mut reported = state.inventories.get(&node.id).into_iter().flat_map(|copies| copies.keys());
    if reported.any(|own| own == name || own.starts_with(&aside)) {
        kept
    } else {
        format!("`stack volume inspect {name}` shows its copies")
    }
}

/// Whether a volume only waits for its first copy, or for the confirmation of an offer. The rule for standby copies covers a late one.
fn is_pairing(state: &State, name: &str, now: Timestamp) -> bool {
    let is_new = |pairing: &stack_model::failover::Pairing| {
        pairing.stage == PairingStage::Offered && now.since(pairing.since) < OFFER_TIME
    };
    state.controllers.len() >= MIN_CONTROLLERS && pairing::of(state, name).is_none_or(is_new)
}
