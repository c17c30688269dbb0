//! Pure. Converts cluster changes to events in the `swarm` scope.

use std::collections::HashMap;

use bollard_stubs::models::EventMessageTypeEnum as Type;
use stack_impact::events::between;
use stack_model::event::{Action, EventKind, NodeAction};
use stack_model::{FileKind, ServiceKey, ServiceSpec};
use stack_planner::State;

use super::describe;
use super::names::service_name;
use super::services::update_state;
use stack_docker_api::encode::event::{Message, of_cluster};
use stack_docker_api::encode::network::overlay_id;

const fn action(action: Action) -> Option<&'static str> {
    match action {
        Action::Created => Some("create"),
        Action::Updated | Action::Stopped | Action::Started => Some("update"),
        // Clients see the object as removed while its tasks are still stopping.
        Action::Removing => Some("remove"),
        Action::Removed => None,
    }
}

/// The changed attributes that Swarm's events report.
fn differences(old: &ServiceSpec, new: &ServiceSpec) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    if let Some((old, new)) = old.mode.slots().zip(new.mode.slots()).filter(|(old, new)| old != new) {
        found.extend([("replicas.old", old.to_string()), ("replicas.new", new.to_string())]);
    }
    let (old, new) = (&old.container.image, &new.container.image);
    if old != new {
        found.extend([("image.old", describe::image(old)), ("image.new", describe::image(new))]);
    }
    found
}

/// The events between two states. Tasks have no events; their containers emit them on their hosts.
pub fn messages(before: &State, after: &State) -> Vec<Message> {
    let one = |event: stack_model::event::Event| {
        let tell = |typ, action: &str, id: String, attributes: Vec<(&str, String)>| {
            let attributes: HashMap<String, String> =
                attributes.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
            Some(of_cluster(event.time.0.saturating_mul(1_000_000), typ, action, &id, attributes))
        };
        let service = |key: &ServiceKey| {
            let state = if after.services.contains_key(key) { after } else { before };
            let name = state.services.get(key).map(|service| service_name(key, &service.spec.labels));
            (key.docker_id(), name.unwrap_or_else(|| key.to_string()))
        };
        let file = |kind: FileKind, name: &str| {
            let present = after.files(kind).get(name).or_else(|| before.files(kind).get(name));
            present.map(|file| super::names::file_id(kind, name, &file.content)).unwrap_or_default()
        };
        // Objects without tasks are removed immediately.
        let at_once = |one: Action| action(one).or_else(|| (one == Action::Removed).then_some("remove"));
        match &event.kind {
            EventKind::Service { service: key, action: one } => {
                let (id, name) = service(key);
                let mut attributes = vec![("name", name)];
                if let Some((old, new)) = before.services.get(key).zip(after.services.get(key)) {
                    attributes.extend(differences(&old.spec, &new.spec));
                }
                tell(Type::SERVICE, action(*one)?, id, attributes)
            }
            EventKind::Update { service: key, .. } => {
                let (id, name) = service(key);
                let word = |state: &State| Some(update_state(state.services.get(key)?)?.0.to_owned());
                let states = [("updatestate.old", word(before)), ("updatestate.new", word(after))];
                let known = states.into_iter().filter_map(|(name, word)| Some((name, word?)));
                tell(Type::SERVICE, "update", id, known.chain([("name", name)]).collect())
            }
            EventKind::Node { node, name, action } => {
                let (word, more) = match action {
                    NodeAction::Joined => ("create", None),
                    NodeAction::Ready => ("update", Some(("state.new", "ready"))),
                    NodeAction::Down => ("update", Some(("state.new", "down"))),
                    NodeAction::Drained => ("update", Some(("availability.new", "drain"))),
                    NodeAction::Activated => ("update", Some(("availability.new", "active"))),
                    NodeAction::Paused => ("update", Some(("availability.new", "pause"))),
                    NodeAction::Promoted => ("update", Some(("role.new", "manager"))),
                    NodeAction::Demoted => ("update", Some(("role.new", "worker"))),
                    NodeAction::Labeled => ("update", None),
                    NodeAction::Removed => ("remove", None),
                };
                let more = more.map(|(key, value)| (key, value.to_owned()));
                tell(Type::NODE, word, node.to_string(), [("name", name.clone())].into_iter().chain(more).collect())
            }
            EventKind::Secret { name, action } => {
                tell(Type::SECRET, at_once(*action)?, file(FileKind::Secret, name), vec![("name", name.clone())])
            }
            EventKind::Config { name, action } => {
                tell(Type::CONFIG, at_once(*action)?, file(FileKind::Config, name), vec![("name", name.clone())])
            }
            EventKind::Network { name, action } => {
                tell(Type::NETWORK, at_once(*action)?, overlay_id(name), vec![("name", name.clone())])
            }
            EventKind::Stack { .. }
            | EventKind::Task { .. }
            | EventKind::Backup { .. }
            | EventKind::ClusterBackup { .. } => None,
        }
    };
    between(before, after).into_iter().filter_map(one).collect()
}
