//! Pure. Hides confidential values in text. Messages quote the output of hooks and health checks, which may print anything that their
//! container knows, also in part or cut off.

use std::collections::BTreeSet;

use serde_json::Value;
use stack_planner::State;

/// Text is hidden if this many of its bytes also follow each other in a value.
const WINDOW: usize = 8;
/// Shorter values are hidden only if they are known to be credentials, and have at least this length.
const MIN_CREDENTIAL: usize = 4;
/// The fields of a service whose values may be confidential.
const SOURCES: [&str; 7] = ["environment", "command", "entrypoint", "test", "labels", "options", "request_headers"];
/// Parts of the names of variables that hold credentials.
const CREDENTIALS: [&str; 5] = ["PASS", "SECRET", "TOKEN", "KEY", "PWD"];
/// The fields of views with names. A variable often has the name of a service, and must not hide that.
const NAMES: [&str; 10] =
    ["id", "key", "name", "stack", "service", "services", "subject", "node", "node_name", "image"];

pub struct Redactor {
    /// Sorted.
    windows: Vec<[u8; WINDOW]>,
    short: BTreeSet<Vec<u8>>,
}

impl Redactor {
    #[must_use]
    pub fn of(state: &State) -> Self {
        let mut redactor = Self { windows: Vec::new(), short: BTreeSet::new() };
        let specs = state
            .stacks
            .values()
            .flat_map(|stack| stack.versions.iter().flat_map(|version| &version.spec).chain([&stack.spec]));
        let specs: Vec<_> = specs.collect();
        let own = specs.iter().flat_map(|spec| spec.secrets.values().flat_map(|file| &file.content));
        let secrets: BTreeSet<_> = own.chain(state.secrets.values().map(|file| &file.content)).collect();
        for content in secrets.into_iter().filter_map(|id| state.contents.get(id)) {
            redactor.add(content.0.trim_ascii(), true);
        }
        state.registry_credentials.values().for_each(|login| redactor.add(login.password.as_bytes(), true));
        for service in specs.iter().flat_map(|spec| spec.services.values()) {
            redactor.add_fields("", &serde_json::to_value(service).unwrap_or_default(), false);
        }
        redactor.windows.sort_unstable();
        redactor.windows.dedup();
        redactor
    }

    fn add(&mut self, value: &[u8], is_credential: bool) {
        self.windows.extend(value.array_windows::<WINDOW>());
        if is_credential && (MIN_CREDENTIAL..WINDOW).contains(&value.len()) {
            self.short.insert(value.to_vec());
        }
    }

    fn add_fields(&mut self, name: &str, value: &Value, is_source: bool) {
        match value {
            Value::String(text) if is_source => {
                self.add(text.as_bytes(), CREDENTIALS.iter().any(|part| name.to_ascii_uppercase().contains(part)));
            }
            Value::Array(items) => items.iter().for_each(|item| self.add_fields(name, item, is_source)),
            Value::Object(fields) => {
                fields.iter().for_each(|(name, field)| {
                    self.add_fields(name, field, is_source || SOURCES.contains(&name.as_str()))
                });
            }
            _ => {}
        }
    }

    /// Hides the values in all strings of a view.
    pub fn redact(&self, view: &mut Value) {
        match view {
            Value::String(text) => *text = self.hide(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact(item)),
            Value::Object(fields) => {
                let is_name = |name: &str, field: &Value| {
                    NAMES.contains(&name) && (field.is_string() || field.get(0).is_some_and(Value::is_string))
                };
                fields
                    .iter_mut()
                    .filter(|(name, field)| !is_name(name, field))
                    .for_each(|(_, field)| self.redact(field));
            }
            _ => {}
        }
    }

    fn hide(&self, text: &str) -> String {
        let length_at = |rest: &[u8]| match rest.first_chunk() {
            Some(window) if self.windows.binary_search(window).is_ok() => Some(WINDOW),
            _ => {
                (MIN_CREDENTIAL..WINDOW).rfind(|length| rest.get(..*length).is_some_and(|one| self.short.contains(one)))
            }
        };
        let (mut shown, mut hidden_until, mut was_hidden) = (String::new(), 0, false);
        for (at, character) in text.char_indices() {
            for start in at..at + character.len_utf8() {
                hidden_until =
                    hidden_until.max(length_at(&text.as_bytes()[start..]).map_or(0, |length| start + length));
            }
            match (at < hidden_until, std::mem::replace(&mut was_hidden, at < hidden_until)) {
                (false, _) => shown.push(character),
                (true, false) => shown.push_str("[redacted]"),
                (true, true) => {}
            }
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parts_of_values_are_hidden_in_text_and_names_stay() {
        let mut redactor = Redactor { windows: Vec::new(), short: BTreeSet::new() };
        let environment =
            json!({"URL": "postgres://app:gehéim-wörter@database", "DB_Password": "hunt2", "MODE": "fast"});
        redactor.add_fields(
            "",
            &json!({"container": {"environment": environment, "image": "registry.test/shop"}}),
            false,
        );
        redactor.windows.sort_unstable();
        for (text, expected) in [
            ("login with gehéim-wörter failed", "login with [redacted] failed"),
            ("cut off: gehéim-wö…", "cut off: [redacted]…"),
            ("hunt2 is wrong in fast mode", "[redacted] is wrong in fast mode"),
            ("cannot pull registry.test/shop", "cannot pull registry.test/shop"),
        ] {
            let mut view = json!({"services": [{"service": "shop/database", "details": [text]}]});
            redactor.redact(&mut view);
            assert_eq!(view, json!({"services": [{"service": "shop/database", "details": [expected]}]}));
        }
    }
}
