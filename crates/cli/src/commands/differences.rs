//! Pure. The changed fields of a service, as `stack plan` and `stack diff` print them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use stack_api::views::Difference;
use stack_model::ingress::IngressRoute;

/// Indented below their service.
pub(super) fn lines(difference: &Difference) -> Vec<String> {
    let Difference { path, old, new } = difference;
    let by_route = (path == "ingress").then(|| Some(of_routes(&routes(old.as_deref())?, &routes(new.as_deref())?)));
    // Routes that only change their order have no line of their own.
    by_route.flatten().filter(|lines| !lines.is_empty()).unwrap_or_else(|| vec![line(path, old.as_ref(), new.as_ref())])
}

fn line(path: &str, old: Option<&String>, new: Option<&String>) -> String {
    let [old, new] = [old, new].map(|value| value.map_or("(unset)", String::as_str));
    format!("    {path}: {old} -> {new}")
}

/// `None` for the routes of a newer release.
fn routes(json: Option<&str>) -> Option<Vec<IngressRoute>> {
    serde_json::from_str(json.unwrap_or("[]")).ok()
}

fn of_routes(old: &[IngressRoute], new: &[IngressRoute]) -> Vec<String> {
    let removed = old.iter().filter(|route| !new.iter().any(|other| other.has_same_address(route)));
    let mut lines: Vec<String> = removed.map(|route| format!("    remove route {}", route.url())).collect();
    for route in new {
        let (url, after) = (route.url(), settings(route));
        let Some(before) = old.iter().find(|other| other.has_same_address(route)).map(settings) else {
            let settings: Vec<String> = after.iter().map(|(key, value)| format!("{key}: {value}")).collect();
            lines.push(format!("    add route {url} ({})", settings.join(", ")));
            continue;
        };
        let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        let changed = keys.into_iter().filter(|key| before.get(*key) != after.get(*key));
        lines.extend(changed.map(|key| line(&format!("route {url} {key}"), before.get(key), after.get(key))));
    }
    lines
}

/// The values of a route beside its address, as JSON.
fn settings(route: &IngressRoute) -> BTreeMap<String, String> {
    let Ok(Value::Object(mut fields)) = serde_json::to_value(route) else { return BTreeMap::new() };
    if let Some(Value::Object(options)) = fields.remove("options") {
        fields.extend(options);
    }
    let fields = fields.into_iter().filter(|(key, _)| !["host", "path"].contains(&key.as_str()));
    fields.map(|(key, value)| (key, value.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn between(old: &[IngressRoute], new: &[IngressRoute]) -> Vec<String> {
        let [old, new] = [old, new].map(|routes| serde_json::to_string(routes).ok());
        lines(&Difference { path: "ingress".to_owned(), old, new })
    }

    #[test]
    fn each_route_names_what_changes() {
        let [kept, gone, added] = ["a.test", "b.test", "c.test"].map(|host| IngressRoute::new(host, 80));
        let protected = IngressRoute { basic_auth: Some("staff".to_owned()), ..kept.clone() };
        let expected = [
            "    remove route https://b.test/",
            "    route https://a.test/ basic_auth: \"staff\" -> (unset)",
            "    add route https://c.test/ (port: 80, tls: \"acme\")",
        ];
        assert_eq!(between(&[protected, gone.clone()], &[kept.clone(), added]), expected);
        assert!(between(&[kept.clone(), gone.clone()], &[gone, kept])[0].starts_with("    ingress: [{"));
    }
}
