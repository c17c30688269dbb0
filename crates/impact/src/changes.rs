//! Pure. What has changed between the versions of a stack, in words.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use stack_model::StackSpec;
use stack_model::spec::{Image, ServiceSpec};
use stack_planner::Stack;
use stack_planner::release::history::Version;

/// A description of each version's changes. The oldest one has nothing to compare with.
#[must_use]
pub fn of_versions(stack: &Stack) -> Vec<(&Version, Vec<String>)> {
    let mut before: Option<&StackSpec> = None;
    let reported = stack.versions.iter().map(|version| {
        let spec = version.spec.as_deref().unwrap_or(&stack.spec);
        let words = match before {
            Some(before) => differences(before, spec),
            None if version.time == stack.created_at || version.release.as_ref().is_some_and(|one| one.is_first) => {
                vec!["created".to_owned()]
            }
            None => Vec::new(),
        };
        before = Some(spec);
        (version, words)
    });
    reported.collect()
}

/// Describes the differences between two versions of a stack. Values are omitted because some are secret.
fn differences(before: &StackSpec, after: &StackSpec) -> Vec<String> {
    let mut words = Vec::new();
    for (name, new) in after.services.iter() {
        match before.services.get(name) {
            None => words.push(format!("{name} added")),
            Some(old) if old != new => words.push(format!("{name}: {}", of_service(old, new).join(", "))),
            Some(_) => {}
        }
    }
    words.extend(
        before.services.keys().filter(|name| !after.services.contains_key(*name)).map(|name| format!("{name} removed")),
    );
    words.extend(resource_differences(before, after));
    words
}

/// Names the networks, volumes, secrets and configs that differ between two versions of a stack.
#[must_use]
pub fn resource_differences(before: &StackSpec, after: &StackSpec) -> Vec<String> {
    let mut words = Vec::new();
    compare("network", &before.networks, &after.networks, &mut words);
    compare("volume", &before.volumes, &after.volumes, &mut words);
    compare("secret", &before.secrets, &after.secrets, &mut words);
    compare("config", &before.configs, &after.configs, &mut words);
    words
}

fn compare<Value: PartialEq>(
    what: &str,
    before: &BTreeMap<String, Value>,
    after: &BTreeMap<String, Value>,
    words: &mut Vec<String>,
) {
    for (key, new) in after {
        match before.get(key) {
            None => words.push(format!("{what} {key} added")),
            Some(old) if old != new => words.push(format!("{what} {key} changed")),
            Some(_) => {}
        }
    }
    words.extend(before.keys().filter(|key| !after.contains_key(*key)).map(|key| format!("{what} {key} removed")));
}

fn of_service(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let mut words = Vec::new();
    let (old, new) = (&before.container.image, &after.container.image);
    if old.reference != new.reference {
        words.push(format!("image {} -> {}", old.reference, new.reference));
    } else if old.digest != new.digest {
        let short =
            |image: &Image| image.digest.iter().flat_map(|digest| digest.hex().chars().take(12)).collect::<String>();
        words.push(format!("image {} {} -> {}", new.reference, short(old), short(new)));
    }
    match (before.mode.slots(), after.mode.slots()) {
        _ if before.mode == after.mode => {}
        (Some(old), Some(new)) if before.mode.as_str() == after.mode.as_str() && old != new => {
            words.push(format!("{old} -> {new} replicas"));
        }
        _ => words.push("mode".to_owned()),
    }
    let value = |spec: &ServiceSpec| serde_json::to_value(spec).unwrap_or(Value::Null);
    let (mut before, mut after) = (value(before), value(after));
    let containers = (before["container"].take(), after["container"].take());
    for (before, after) in [(before, after), containers] {
        let (Value::Object(before), Value::Object(after)) = (before, after) else { continue };
        let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        let changed = keys.into_iter().filter(|key| !matches!(key.as_str(), "mode" | "image"));
        let changed = changed.filter(|key| before.get(*key) != after.get(*key));
        words.extend(changed.map(|key| key.replace('_', " ")));
    }
    words
}
