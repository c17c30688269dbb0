//! Pure. A daemon's observed behavior as named facts, and the differences between two daemons.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

/// The facts of one step. A key is `ASPECT` or `ASPECT ITEM`, such as `file.mode /etc`. An empty value equals a missing
/// one.
#[derive(Default)]
pub struct Facts {
    values: BTreeMap<String, String>,
    /// An error message, which is shown with a difference but not compared.
    pub note: String,
}

impl Facts {
    /// Values for the same key accumulate.
    pub fn add(&mut self, key: impl Into<String>, value: impl fmt::Display) {
        let value = value.to_string();
        self.values.entry(key.into()).and_modify(|all| *all = format!("{all} | {value}")).or_insert(value);
    }

    pub fn map_values(&mut self, change: impl Fn(&str) -> String) {
        self.values.values_mut().for_each(|value| *value = change(value));
    }

    pub fn get(&self, key: &str) -> &str {
        self.values.get(key).map_or("", String::as_str)
    }

    /// Adds a fact for each field. Null, false, 0 and empty lists equal a missing field, as they do for Docker's
    /// clients.
    pub fn add_json(&mut self, key: &str, value: &Value) {
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    let is_field = name.starts_with(|first: char| first.is_ascii_uppercase());
                    if is_field {
                        self.add_json(&format!("{key}.{name}"), field);
                    } else {
                        // An entry of a map or set counts even if it is empty.
                        self.add(format!("{key} {name}"), "present");
                        self.add_json(&format!("{key} {name}"), field);
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| match item {
                Value::Object(_) => self.add_json(key, item),
                _ => self.add(key, item),
            }),
            Value::Null | Value::Bool(false) => {}
            Value::String(text) if text.is_empty() => {}
            Value::String(text) => self.add(key, text),
            Value::Number(number) if number.as_u64() == Some(0) => {}
            Value::Number(_) | Value::Bool(true) => self.add(key, value),
        }
    }

    /// A fact for each line `KEY=VALUE` that a script printed.
    pub fn add_output(&mut self, prefix: &str, output: &str) {
        for line in output.lines() {
            let (key, value) = line.split_once('=').unwrap_or(("stdout", line));
            self.add(format!("{prefix}.{key}"), if value.is_empty() { "(empty)" } else { value });
        }
    }
}

#[derive(Clone)]
pub struct Difference {
    pub step: String,
    pub key: String,
    pub ours: String,
    pub docker: String,
    /// Ours, then Docker's.
    pub notes: [String; 2],
}

impl Difference {
    /// A case that could not be completed, for example after a timeout.
    pub fn error(message: String) -> Self {
        Self { step: "case".into(), key: "error".into(), ours: message, docker: String::new(), notes: <_>::default() }
    }

    /// Differences of one aspect are reported together.
    pub fn aspect(&self) -> &str {
        self.key.split(' ').next().unwrap_or_default()
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "  {}: {}", self.step, self.key)?;
        writeln!(out, "    stack:  {:?} {}", self.ours, self.notes[0])?;
        write!(out, "    Docker: {:?} {}", self.docker, self.notes[1])
    }
}

pub fn compare(step: &str, ours: &Facts, docker: &Facts) -> Vec<Difference> {
    let keys: BTreeSet<&String> = ours.values.keys().chain(docker.values.keys()).collect();
    keys.into_iter()
        .filter(|key| ours.get(key) != docker.get(key))
        .map(|key| Difference {
            step: step.to_owned(),
            key: key.clone(),
            ours: ours.get(key).to_owned(),
            docker: docker.get(key).to_owned(),
            notes: [ours.note.clone(), docker.note.clone()],
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn empty_fields_are_ignored_but_entries_and_order_are_not() {
        let (mut ours, mut docker) = (Facts::default(), Facts::default());
        ours.add_json("c", &json!({"User": "", "Env": [], "Cmd": ["a", "b"], "Volumes": {"/v": {}}}));
        docker.add_json("c", &json!({"Env": null, "Tty": false, "Cmd": ["b", "a"], "Memory": 1}));
        let keys: Vec<String> = compare("", &ours, &docker).into_iter().map(|found| found.key).collect();
        assert_eq!(keys, ["c.Cmd", "c.Memory", "c.Volumes /v"]);
    }
}
