//! Pure. Service values that the cluster normalizes but that clients expect back exactly as sent. Otherwise tools that
//! compare specs would see a change on every run, and `--constraint-rm`, which matches by string, would fail.
//!
//! The original values are stored in a hidden label, which controllers of earlier releases can store too. An original
//! value is returned only while its normalized form is still in effect.

use std::collections::BTreeMap;

use serde_json::Value;
use stack_model::swarm::AS_SENT;

use super::describe;
use super::types::{ServiceSpec, StringMap};

/// The normal form of the value at a pointer. Null if it is omitted, `None` if it is not normalized.
fn normal_form(pointer: &str, sent: &Value) -> Option<Value> {
    Some(match pointer.split('/').skip(1).collect::<Vec<_>>().as_slice() {
        // A client-side counter. Only changes to it have an effect.
        ["TaskTemplate", "ForceUpdate"] => 0.into(),
        [_, "RestartPolicy", "Window"] if *sent == 0 => Value::Null,
        [.., "Delay" | "Monitor" | "Window" | "StopGracePeriod" | "NanoCPUs"]
        | [.., "Healthcheck", "Interval" | "Timeout" | "StartPeriod" | "StartInterval"] => {
            sent.as_u64()?.checked_next_multiple_of(1_000_000)?.into()
        }
        [_, "MaxFailureRatio"] => ((sent.as_f64()? * 1000.0).round() / 1000.0).into(),
        ["TaskTemplate", "Placement", "Constraints", _] => describe::constraint(&sent.as_str()?.parse().ok()?).into(),
        [.., "Spread", "SpreadDescriptor"] => stack_model::constraint::normalize_attribute(sent.as_str()?).into(),
        [_, "ContainerSpec", "Configs", _, "File", "Name"] => {
            format!("/{}", sent.as_str().filter(|name| !name.starts_with('/'))?).into()
        }
        [_, "ContainerSpec", "Secrets", _, "File", "Name"] => sent.as_str()?.strip_prefix(describe::SECRETS)?.into(),
        _ => return None,
    })
}

fn collect(pointer: &str, value: Value, found: &mut serde_json::Map<String, Value>) {
    match value {
        Value::Object(members) => {
            members.into_iter().for_each(|(key, value)| collect(&format!("{pointer}/{key}"), value, found))
        }
        Value::Array(items) => {
            items.into_iter().enumerate().for_each(|(at, value)| collect(&format!("{pointer}/{at}"), value, found))
        }
        _ if normal_form(pointer, &value).is_some_and(|normal| normal != value) => {
            found.insert(pointer.to_owned(), value);
        }
        _ => {}
    }
}

/// Records the original values in the labels of the stored service.
pub fn record(sent: &ServiceSpec, labels: &mut StringMap) {
    let mut found = serde_json::Map::new();
    collect("", serde_json::to_value(sent).unwrap_or_default(), &mut found);
    labels.remove(AS_SENT);
    if !found.is_empty() {
        labels.insert(AS_SENT.to_owned(), Value::Object(found).to_string());
    }
}

/// The document with the recorded values restored. `None` if there are none.
pub fn restore(normal: &ServiceSpec, labels: &StringMap) -> Option<ServiceSpec> {
    let noted: BTreeMap<String, Value> = serde_json::from_str(labels.get(AS_SENT)?).ok()?;
    let mut document = serde_json::to_value(normal).ok()?;
    for (pointer, sent) in noted {
        if normal_form(&pointer, &sent).as_ref() != Some(document.pointer(&pointer).unwrap_or(&Value::Null)) {
            continue;
        }
        if let Some(value) = document.pointer_mut(&pointer) {
            *value = sent;
        } else if let Some((parent, key)) = pointer.rsplit_once('/')
            && let Some(Value::Object(members)) = document.pointer_mut(parent)
        {
            members.insert(key.to_owned(), sent);
        }
    }
    serde_json::from_value(document).ok()
}
