//! Pure. The capacity that this host states: its settings `max_tasks` and `generic_resources`, and its CDI devices.

use std::collections::{BTreeMap, BTreeSet};

use stack_engine::cdi;
use stack_model::capacity::{Capacity, GenericResource, is_cdi_kind};
use stack_model::validation::resource_kind;
use toml::Value;

/// Checks the settings.
pub fn configured(max_tasks: Option<u32>, settings: BTreeMap<String, Value>) -> Result<Capacity, String> {
    if max_tasks == Some(0) {
        return Err("`max_tasks` is 0: expected at least 1; `stack node drain` empties a host".to_owned());
    }
    let resource = |(kind, setting): (String, Value)| match generic_resource(&kind, &setting) {
        Ok(resource) => Ok((kind, resource)),
        Err(problem) => Err(format!("`generic_resources`: `{kind}` {problem}")),
    };
    Ok(Capacity { max_tasks, generic_resources: settings.into_iter().map(resource).collect::<Result<_, _>>()? })
}

fn generic_resource(kind: &str, setting: &Value) -> Result<GenericResource, String> {
    resource_kind(kind).map_err(|rule| format!("{}; {}", rule.problem, rule.hint))?;
    let name = |item: &Value| {
        item.as_str().filter(|name| cdi::is_device(name)).map(str::to_owned).ok_or_else(|| {
            format!("lists {item}, which is not a name; use quoted letters and digits, with `_`, `-`, `.` or `:` between them")
        })
    };
    match setting {
        Value::Array(names) => names.iter().map(name).collect::<Result<_, _>>().map(GenericResource::Named),
        _ if is_cdi_kind(kind) => Err("is a kind of CDI devices; list their names".to_owned()),
        Value::Integer(amount @ 0..) => Ok(GenericResource::Discrete(amount.unsigned_abs())),
        _ => Err(format!("is {setting}: expected an amount such as 3, or a list of names")),
    }
}

/// Adds the kinds of these CDI devices that the settings do not mention.
pub fn with_devices<'a>(mut capacity: Capacity, devices: impl Iterator<Item = &'a str>) -> Capacity {
    let mut kinds: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (kind, name) in devices.filter_map(|device| device.split_once('=')).filter(|(_, name)| *name != "all") {
        kinds.entry(kind).or_default().insert(name.to_owned());
    }
    let is_index = |name: &String| name.bytes().all(|byte| byte.is_ascii_digit());
    for (kind, mut names) in kinds {
        // Vendors list a GPU by its index, and again by its UUID.
        if names.iter().any(is_index) {
            names.retain(is_index);
        }
        capacity.generic_resources.entry(kind.to_owned()).or_insert(GenericResource::Named(names));
    }
    capacity
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Capacity, String> {
        configured(None, toml::from_str(text).map_err(|error| error.to_string())?)
    }

    #[test]
    fn each_device_counts_once_and_settings_take_precedence() {
        let devices = ["a.com/gpu=0", "a.com/gpu=GPU-3f", "a.com/gpu=all", "b.com/tpu=left", "c.com/nic=0"];
        let capacity = with_devices(read("ssd = 3\n'c.com/nic' = []").unwrap(), devices.into_iter());
        let expected = serde_json::json!({
            "a.com/gpu": {"named": ["0"]}, "b.com/tpu": {"named": ["left"]}, "c.com/nic": {"named": []}, "ssd": {"discrete": 3},
        });
        assert_eq!(serde_json::to_value(capacity.generic_resources).unwrap(), expected);
    }

    #[test]
    fn invalid_settings_name_the_remedy() {
        for (text, part) in [
            ("'a.com/gpu' = 2", "list their names"),
            ("'a b' = 2", "is not the kind"),
            ("gpu = ['a,b']", "is not a name"),
            ("gpu = -1", "expected an amount"),
        ] {
            assert!(read(text).unwrap_err().contains(part), "{text}");
        }
        assert!(configured(Some(0), BTreeMap::new()).is_err());
    }
}
