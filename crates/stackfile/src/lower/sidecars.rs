//! Pure. `service:NAME` in `network_mode`, `pid` and `ipc`.

use std::collections::BTreeMap;

use stack_model::lifecycle::Dependency;
use stack_model::sidecar::Sidecar;
use stack_model::spec::UpdatePolicy;
use stack_model::{ServiceName, ServiceSpec};

use super::read::Fields;
use super::releases::CANARY;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

pub(super) const PREFIX: &str = "service:";

/// The partner of a service, and the namespaces that it joins.
pub(super) fn sidecar(fields: &Fields<'_>, journal: &mut Journal) -> Option<Sidecar> {
    let mut partner: Option<ServiceName> = None;
    let [network, pid, ipc] = ["network_mode", "pid", "ipc"].map(|key| {
        let Some(node) = fields.node(key) else { return false };
        // An unknown service has been reported as a missing dependency.
        let Some(name) = node.as_text().and_then(|text| text.strip_prefix(PREFIX)?.parse::<ServiceName>().ok()) else {
            return false;
        };
        if *partner.get_or_insert_with(|| name.clone()) != name {
            let text = format!("`{key}` names a second service, but a sidecar has one partner");
            let problem = Problem::new(Code::Conflict, node.place, &fields.path.key(key), text);
            journal.push(problem.hint("name the same service in `network_mode`, `pid` and `ipc`"));
        }
        true
    });
    Some(Sidecar { partner: partner?, network, pid, ipc, starts_after: BTreeMap::new() })
}

/// Moves the settings that decide where and when the tasks run from each sidecar to its partner.
pub(super) fn join(services: &Fields<'_>, specs: &mut BTreeMap<ServiceName, ServiceSpec>, journal: &mut Journal) {
    let partners: BTreeMap<ServiceName, ServiceName> = specs
        .iter()
        .filter_map(|(name, spec)| Some((name.clone(), spec.container.sidecar.as_ref()?.partner.clone())))
        .collect();
    for (name, partner_name) in &partners {
        let Some(mut spec) = specs.remove(name) else { continue };
        if let Some(partner) = specs.get_mut(partner_name) {
            let is_in_group = |other: &ServiceName| other == partner_name || partners.get(other) == Some(partner_name);
            move_dependencies(&mut spec, partner, is_in_group);
            move_settings(&services.fields(name.as_str()), &mut spec, (partner_name, partner), journal);
        }
        specs.insert(name.clone(), spec);
    }
    for name in partners.keys() {
        let fields = services.fields(name.as_str());
        let Some(partner) = partners.get(name).filter(|partner| waits_for(specs, partner, partner)) else { continue };
        let text =
            format!("`{name}` starts together with `{partner}`, but depends on a service that waits for `{partner}`");
        if fields.node("depends_on").is_some() {
            let problem =
                Problem::new(Code::Conflict, fields.key_place("depends_on"), &fields.path.key("depends_on"), text);
            journal.push(problem.hint("remove one of the two dependencies"));
            return;
        }
    }
}

/// Whether a chain of dependencies leads from one service to another. A sidecar waits for its partner.
fn waits_for(specs: &BTreeMap<ServiceName, ServiceSpec>, from: &ServiceName, to: &ServiceName) -> bool {
    let (mut seen, mut left) = (std::collections::BTreeSet::new(), vec![from]);
    while let Some(spec) = left.pop().map(|name| specs.get(name)) {
        let Some(spec) = spec else { continue };
        let partner = spec.container.sidecar.as_ref().map(|sidecar| &sidecar.partner);
        left.extend(spec.depends_on.keys().chain(partner).filter(|other| seen.insert(*other)));
    }
    seen.contains(to)
}

/// The host orders the starts within a group. All other dependencies hold back the whole group.
fn move_dependencies(spec: &mut ServiceSpec, partner: &mut ServiceSpec, is_in_group: impl Fn(&ServiceName) -> bool) {
    let Some(sidecar) = &mut spec.container.sidecar else { return };
    for (other, dependency) in std::mem::take(&mut spec.depends_on) {
        if is_in_group(&other) {
            sidecar.starts_after.insert(other, Dependency { restart: false, ..dependency });
            continue;
        }
        let merged = partner.depends_on.entry(other).or_insert(dependency);
        if merged.condition == Dependency::default().condition {
            merged.condition = dependency.condition;
        }
        merged.optional &= dependency.optional;
        merged.restart |= dependency.restart;
    }
}

fn move_settings(
    fields: &Fields<'_>,
    spec: &mut ServiceSpec,
    (partner_name, partner): (&ServiceName, &mut ServiceSpec),
    journal: &mut Journal,
) {
    let deploy = fields.fields("deploy");
    let mut conflict = |holder: &Fields<'_>, key: &str, text: String| {
        let problem = Problem::new(Code::Conflict, holder.key_place(key), &holder.path.key(key), text);
        journal.push(
            problem.hint(format!("set it only on `{partner_name}`: a sidecar runs and is updated with its partner")),
        );
    };
    let differs = |key: &str| format!("`{key}` differs from that of `{partner_name}`");
    if !spec.mode.is_job() {
        for (holder, key) in [(fields, "scale"), (&deploy, "replicas"), (&deploy, "mode")] {
            let is_same_kind = spec.mode.slots().is_some() == partner.mode.slots().is_some();
            if holder.node(key).is_some() && (!is_same_kind || (key != "mode" && spec.mode != partner.mode)) {
                conflict(holder, key, differs(key));
            }
        }
        spec.mode = partner.mode;
    }
    if fields.node("pre_start").is_some() {
        conflict(fields, "pre_start", "`pre_start` cannot be set on a sidecar".to_owned());
    }
    if !lift::<UpdatePolicy>(&mut spec.update, &mut partner.update) {
        conflict(&deploy, "update_config", differs("update_config"));
    }
    if !lift(&mut spec.rollback, &mut partner.rollback) {
        conflict(&deploy, "rollback_config", differs("rollback_config"));
    }
    if !lift(&mut spec.canary, &mut partner.canary) {
        conflict(fields, CANARY, differs(CANARY));
    }
    let (own, theirs) = (&mut spec.placement, &mut partner.placement);
    for constraint in std::mem::take(&mut own.constraints) {
        if !theirs.constraints.contains(&constraint) {
            theirs.constraints.push(constraint);
        }
    }
    theirs.affinity.extend(std::mem::take(&mut own.affinity).into_iter().filter(|other| other != partner_name));
    theirs.anti_affinity.append(&mut own.anti_affinity);
    if !lift(&mut own.spread, &mut theirs.spread)
        | !lift(&mut own.max_replicas_per_node, &mut theirs.max_replicas_per_node)
    {
        conflict(&deploy, "placement", differs("placement"));
    }
}

/// Moves a value that is not the default. Returns false if the partner has another one.
fn lift<T: Default + PartialEq>(own: &mut T, partner: &mut T) -> bool {
    let own = std::mem::take(own);
    if *partner == T::default() {
        *partner = own;
        return true;
    }
    own == T::default() || own == *partner
}
