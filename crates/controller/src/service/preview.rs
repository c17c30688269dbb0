//! Pure. The preview of a deploy: `apply` and `plan` on a copy of the state.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use stack_api::views::{Difference, PlanAction, PlanView, ResolvedImage, ServicePlan, UnplacedView};
use stack_impact::host_volumes::left_path;
use stack_model::ingress::{IngressRoute, serving_route_as};
use stack_model::shipping::RelativeMount;
use stack_model::spec::{ServiceSpec, StackSpec};
use stack_model::{Contents, NodeId, ServiceKey, ServiceName, Slot, StackName, TaskFile, TaskId, TaskSpec, Timestamp};
use stack_planner::{Change, Command, Entry, Ids, NewTask, Rejected, Service, State};

use super::ingress_checks::routes_of;

/// Simulates a deploy without modifying `state`.
pub(super) fn dry_run(
    state: &State,
    now: Timestamp,
    spec: StackSpec,
    expected_revision: Option<u64>,
    contents: Contents,
    images: Vec<ResolvedImage>,
) -> Result<PlanView, Box<Rejected>> {
    let name = spec.name.clone();
    let mut after = state.clone();
    // A locked stack can be previewed.
    after.stacks.get_mut(&name).into_iter().for_each(|stack| stack.lock = None);
    let entry = Entry::new(state.revision + 1, now);
    let command = Command::PutStack { spec: Box::new(spec), expected_revision, contents };
    let applied = stack_planner::apply(&mut after, entry, command).map_err(Box::new)?;
    let mut last = 0u128;
    let mut draw = || {
        last += 1;
        last
    };
    let plan = stack_planner::Planner::default().plan(&after, now, &mut Ids(&mut draw), usize::MAX);
    let keys: BTreeSet<&ServiceKey> =
        state.services.keys().chain(after.services.keys()).filter(|key| key.stack == name).collect();
    let mut moves = Moves::default();
    for change in &plan.changes {
        moves.note(&after, change);
    }
    if let Some((old, new)) = state.stacks.get(&name).filter(|stack| !stack.removing).zip(after.stacks.get(&name)) {
        for key in &keys {
            moves.notes.entry((*key).clone()).or_default().extend(route_notes(&old.spec, &new.spec, &key.service));
        }
    }
    let services: Vec<ServicePlan> = keys
        .into_iter()
        .map(|key| service(key, state.services.get(key), after.services.get(key), &after, &mut moves))
        .collect();
    let changed = applied.changed;
    let revision = revision(state, &name);
    Ok(PlanView {
        revision,
        changed,
        services,
        images,
        builds: Vec::new(),
        data_warnings: Vec::new(),
        uploads: Vec::new(),
    })
}

/// The stack revision that a deploy replaces, or 0 for a new stack.
pub(super) fn revision(state: &State, name: &StackName) -> u64 {
    state.stacks.get(name).filter(|stack| !stack.removing).map_or(0, |stack| stack.revision)
}

#[derive(Default)]
struct Moves {
    starts: BTreeMap<ServiceKey, Vec<String>>,
    stops: BTreeMap<ServiceKey, Vec<String>>,
    unplaced: BTreeMap<ServiceKey, UnplacedView>,
    notes: BTreeMap<ServiceKey, Vec<String>>,
}

fn place(state: &State, slot: Slot, node: NodeId) -> String {
    let name = state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone());
    format!("{slot} on {name}")
}

impl Moves {
    fn start(&mut self, state: &State, start: &NewTask) {
        self.starts.entry(start.service.clone()).or_default().push(place(state, start.slot, start.node));
        let left =
            state.services.get(&start.service).and_then(|service| left_path(state, service, start.slot, start.node));
        if let Some((path, previous)) = left {
            let named =
                |node: NodeId| state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone());
            let (slot, new, previous) = (start.slot, named(start.node), named(previous));
            let note = format!(
                "task {slot} of {} will start on {new}, but its files in {path} are on {previous}",
                start.service
            );
            self.notes.entry(start.service.clone()).or_default().push(note);
        }
    }

    fn stop(&mut self, state: &State, stop: TaskId) {
        if let Some(task) = state.tasks.get(&stop) {
            self.stops.entry(task.service.clone()).or_default().push(place(state, task.slot, task.node));
        }
    }

    fn note(&mut self, state: &State, change: &Change) {
        match change {
            Change::StartTask { start } => {
                // A held task's predecessor is stopped once the held task is prepared.
                let before = state.tasks_in(&start.service, start.slot).filter(|task| start.held && task.is_active());
                for task in before {
                    self.stop(state, task.id);
                }
                self.start(state, start);
            }
            Change::StopTask { stop } => self.stop(state, *stop),
            Change::ReplaceLostTask { stop, start } => {
                self.stop(state, *stop);
                self.start(state, start);
            }
            Change::SetUnplaced { service, unplaced: Some(unplaced) } => {
                let view = UnplacedView { count: unplaced.count, reason: unplaced.reason.clone() };
                self.unplaced.insert(service.clone(), view);
            }
            Change::SetUnplaced { unplaced: None, .. }
            | Change::LaunchTask { .. }
            | Change::ReleaseTask { .. }
            | Change::ForgetTask { .. }
            | Change::OpenGate { .. }
            | Change::SetUpdate { .. }
            | Change::RollBack { .. }
            | Change::ForgetService { .. }
            | Change::StopWaitingForHosts { .. }
            | Change::DecideRelease { .. }
            | Change::FireSchedule { .. }
            | Change::EndRun { .. }
            | Change::EndMove { .. }
            | Change::MoveVolumes { .. }
            | Change::ForgetStack { .. } => {}
        }
    }
}

fn service(
    key: &ServiceKey,
    before: Option<&Service>,
    after: Option<&Service>,
    state: &State,
    moves: &mut Moves,
) -> ServicePlan {
    let before = before.filter(|service| !service.removing);
    let after = after.filter(|service| !service.removing);
    let action = match (before, after) {
        (None, Some(_)) => PlanAction::Create,
        (Some(_), None) | (None, None) => PlanAction::Remove,
        (Some(before), Some(after)) if before.task_spec != after.task_spec => PlanAction::Replace,
        (Some(before), Some(after)) if after.is_sidecar() && before.version != after.version => PlanAction::Replace,
        (Some(before), Some(after)) if before.spec != after.spec => PlanAction::Update,
        (Some(_), Some(_)) => PlanAction::Keep,
    };
    let replaces = match action {
        PlanAction::Replace => state.tasks_of(key).filter(|task| task.is_active()).count(),
        PlanAction::Create | PlanAction::Update | PlanAction::Remove | PlanAction::Keep => 0,
    };
    ServicePlan {
        key: key.clone(),
        action,
        differences: match (before, after) {
            (Some(before), Some(after)) => {
                let mut found = differences(&before.spec, &after.spec);
                found.extend(files(&before.task_spec, &after.task_spec));
                let (old, new) = (&before.task_spec.sidecars, &after.task_spec.sidecars);
                let names: std::collections::BTreeSet<_> =
                    old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name)).collect();
                let sidecars = names.into_iter().map(|name| ("sidecar", name));
                let partner = after
                    .task_spec
                    .container
                    .sidecar
                    .as_ref()
                    .filter(|_| found.is_empty() && before.version != after.version);
                found.extend(sidecars.chain(partner.map(|sidecar| ("partner", &sidecar.partner))).map(
                    |(role, name)| Difference {
                        path: format!("{role} {name}"),
                        old: None,
                        new: Some("changes".to_owned()),
                    },
                ));
                if found.is_empty() && before.task_spec.round != after.task_spec.round {
                    found.push(Difference {
                        path: "depends_on".to_owned(),
                        old: None,
                        new: Some("restart".to_owned()),
                    });
                }
                found
            }
            _ => route_differences(before.map(|one| &*one.spec), after.map(|one| &*one.spec)),
        },
        starts: moves.starts.remove(key).unwrap_or_default(),
        stops: moves.stops.remove(key).unwrap_or_default(),
        replaces: u32::try_from(replaces).unwrap_or(u32::MAX),
        unplaced: moves.unplaced.remove(key),
        notes: moves.notes.remove(key).unwrap_or_default(),
    }
}

pub(super) fn differences(before: &ServiceSpec, after: &ServiceSpec) -> Vec<Difference> {
    let value = |spec: &ServiceSpec| {
        let mut spec = spec.clone();
        spec.container.relative_mounts.clear();
        serde_json::to_value(spec).unwrap_or(Value::Null)
    };
    let mut found = Vec::new();
    for (key, new) in &after.container.relative_mounts {
        let old = before.container.relative_mounts.get(key);
        let version = |mount: &RelativeMount| Some(mount.shipped()?.listing.hex().chars().take(12).collect());
        if old != Some(new) {
            found.push(Difference {
                path: format!("files of {}", new.source),
                old: old.and_then(version),
                new: version(new),
            });
        }
    }
    compare(String::new(), Some(&value(before)), Some(&value(after)), &mut found);
    found
}

/// For a service that is created or removed. Its routes may be those of another one, with other access rules.
pub(super) fn route_differences(before: Option<&ServiceSpec>, after: Option<&ServiceSpec>) -> Vec<Difference> {
    let [before, after] =
        [before, after].map(|spec| serde_json::to_value(&spec.filter(|spec| !spec.ingress.is_empty())?.ingress).ok());
    let mut found = Vec::new();
    compare("ingress".to_owned(), before.as_ref(), after.as_ref(), &mut found);
    found
}

/// The access rules that the addresses of a service lose, and the changed secrets of its routes, which replace no task.
fn route_notes(before: &StackSpec, after: &StackSpec, name: &ServiceName) -> BTreeSet<String> {
    let own = || after.services.get(name).into_iter().flat_map(|service| &service.ingress);
    let lost = routes_of(before).chain(own()).filter_map(|address| {
        let [old, new] = [before, after]
            .map(|spec| serving_route_as(routes_of(spec), &address.host, &address.path, address.is_tcp()));
        let rule = new.filter(|new| own().any(|route| route == *new))?.lost_rule(old?)?;
        Some(format!("{} would no longer have `{rule}`", address.url()))
    });
    let is_changed = |key: &&String| {
        before.secrets.get(*key).zip(after.secrets.get(*key)).is_some_and(|(old, new)| old.content != new.content)
    };
    let secrets = own().flat_map(IngressRoute::secrets).filter(is_changed);
    lost.chain(secrets.map(|key| format!("its routes get the new content of secret {key}"))).collect()
}

/// The secrets and configs whose content changed. Neither the content nor its opaque id is shown.
fn files(before: &TaskSpec, after: &TaskSpec) -> Vec<Difference> {
    let changed = |file: &&TaskFile| {
        let same = |old: &TaskFile| old.kind == file.kind && old.name == file.name;
        before.files.iter().any(|old| same(old) && old.content != file.content)
    };
    after
        .files
        .iter()
        .filter(changed)
        .map(|file| Difference {
            path: format!("{} {}", file.kind, file.name),
            old: Some("old content".to_owned()),
            new: Some("new content".to_owned()),
        })
        .collect()
}

/// Recurses where both sides are objects; any other values are compared as a whole.
fn compare(path: String, before: Option<&Value>, after: Option<&Value>, found: &mut Vec<Difference>) {
    if before == after {
        return;
    }
    if let (Some(Value::Object(before)), Some(Value::Object(after))) = (before, after) {
        let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        for key in keys {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            compare(path, before.get(key), after.get(key), found);
        }
        return;
    }
    let text = |value: Option<&Value>| value.filter(|value| !value.is_null()).map(Value::to_string);
    found.push(Difference { path, old: text(before), new: text(after) });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rename_hides_no_change_of_a_route() {
        let spec = |name: &str, allow: &[&str], content: u8| {
            let route = json!({"host": "a.test", "path": "/", "port": 80, "allow": allow, "basic_auth": "users"});
            let service = json!({"container": {"image": {"reference": "web"}}, "mode": "global", "ingress": [route]});
            let users = json!({"content": stack_model::ContentId::of_bytes([content; 32])});
            let spec = json!({"name": "app", "services": {name: service}, "secrets": {"users": users}});
            serde_json::from_value::<StackSpec>(spec).unwrap()
        };
        let (before, after) = (spec("web", &["10.0.0.0/8"], 1), spec("site", &[], 2));
        let (name, service) = after.services.first_key_value().unwrap();
        let expected =
            ["https://a.test/ would no longer have `allow`", "its routes get the new content of secret users"];
        assert_eq!(Vec::from_iter(route_notes(&before, &after, name)), expected);
        assert!(route_notes(&after, &after, name).is_empty());
        assert!(route_differences(None, Some(service))[0].new.as_ref().unwrap().contains("a.test"));
    }

    #[test]
    fn differences_name_the_innermost_field() {
        let mut found = Vec::new();
        let before = json!({"a": {"b": 1, "c": [1]}, "gone": true, "same": {}});
        let after = json!({"a": {"b": 2, "c": [1, 2]}, "new": "x", "same": {}});
        compare(String::new(), Some(&before), Some(&after), &mut found);
        let lines: Vec<String> = found
            .iter()
            .map(|one| {
                format!("{} {} {}", one.path, one.old.as_deref().unwrap_or("-"), one.new.as_deref().unwrap_or("-"))
            })
            .collect();
        assert_eq!(lines, ["a.b 1 2", "a.c [1] [1,2]", "gone true -", "new - \"x\""]);
    }
}
