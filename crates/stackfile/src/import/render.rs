//! Pure. Prints imported routes, and checks them as a deploy would.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use stack_model::ingress::wildcard_of;

use super::Draft;
use crate::{Environment, FileError, Files, Severity, Source, SourceFile};

/// The files of the secrets do not exist yet.
struct AnyFile;

impl Files for AnyFile {
    fn read(&self, _path: &str) -> Result<String, FileError> {
        Ok("content".to_owned())
    }
}

/// What the validation rejects becomes a gap of its route.
pub(super) fn valid_file(routes: &mut [Draft]) -> String {
    routes.sort_by(|one, other| one.service.cmp(&other.service));
    let services: BTreeSet<_> =
        routes.iter().map(|route| format!("{}: {{image: 'any:1'}}", scalar(&route.service))).collect();
    let base = format!("services: {{{}}}", Vec::from_iter(services).join(", "));
    loop {
        let (text, by_line) = file(routes);
        let files = [SourceFile { name: "base", text: &base }, SourceFile { name: "routes", text: &text }];
        let source = Source { files: &files, directory: "/", name: Some("import"), profiles: &[], reader: &AnyFile };
        let mut is_valid = true;
        for error in crate::parse(source, &Environment::default()).err().into_iter().flatten() {
            let index = error.location.and_then(|location| by_line.get(&(location.line as usize)));
            if let Some(route) =
                index.and_then(|index| routes.get_mut(*index)).filter(|_| error.severity == Severity::Error)
            {
                route.gaps.push(error.message);
                is_valid = false;
            }
        }
        if is_valid {
            return text;
        }
    }
}

/// Also returns the index of the active route on each line.
fn file(routes: &[Draft]) -> (String, BTreeMap<usize, usize>) {
    let with_gaps = routes.iter().filter(|route| !route.gaps.is_empty()).map(|route| route.get("host"));
    // A wildcard would get the visitors of a name that is left out.
    let incomplete: BTreeSet<_> = with_gaps.flat_map(|host| [host.to_owned(), wildcard_of(host)]).collect();
    let is_active = |route: &Draft| !incomplete.contains(route.get("host"));
    let line = |is_active: bool, text: &str| format!("{}{text}", if is_active { "" } else { "# " });
    let mut lines = vec![if routes.iter().any(is_active) { "services:" } else { "services: {}" }.to_owned()];
    let (mut by_line, mut indexes, mut secrets) = (BTreeMap::new(), 0.., BTreeMap::new());
    for of_service in routes.chunk_by(|one, other| one.service == other.service) {
        let head = [&format!("  {}:", scalar(&of_service[0].service)), "    x-stack-ingress:"];
        lines.extend(head.map(|text| line(of_service.iter().any(is_active), text)));
        for (route, index) in of_service.iter().zip(&mut indexes) {
            lines.push(line(is_active(route), &format!("      - {}", flow(&route.keys.clone().into()))));
            by_line.extend(is_active(route).then_some((lines.len(), index)));
            *secrets.entry(route.get("basic_auth")).or_insert(false) |= is_active(route);
        }
    }
    secrets.remove("");
    lines.extend(secrets.values().max().map(|is_used| line(*is_used, "secrets:")));
    lines.extend(
        secrets
            .iter()
            .map(|(name, is_used)| line(*is_used, &format!("  {}: {{file: ./{name}.htpasswd}}", scalar(name)))),
    );
    (lines.join("\n") + "\n", by_line)
}

fn flow(value: &Value) -> String {
    match value {
        Value::String(text) => scalar(&text.replace('$', "$$")),
        Value::Array(items) => format!("[{}]", items.iter().map(flow).collect::<Vec<_>>().join(", ")),
        Value::Object(keys) => {
            let entries: Vec<_> = keys.iter().map(|(key, value)| format!("{}: {}", scalar(key), flow(value))).collect();
            format!("{{{}}}", entries.join(", "))
        }
        other => other.to_string(),
    }
}

fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte))
        && !["true", "false", "null", "yes", "no", "on", "off", "y", "n"].contains(&text.to_ascii_lowercase().as_str());
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}
