//! Pure. The images that a path of the cluster's registry API stands for.

use stack_model::Reference;
use stack_planner::State;
use stack_planner::images::mirrored_name;

/// The full names that a registry API path can have in the state: `team/app` is `docker.io/team/app`, and
/// `ghcr.io/team/app` is either an image pushed under that name or a mirror of that registry.
#[must_use]
pub fn names_of_path(path: &str) -> Vec<String> {
    let Some(name) = with_registry(path) else {
        return path.parse::<Reference>().map(|name| vec![name.name()]).unwrap_or_default();
    };
    // Older releases treated the first `_` anywhere in the path as a port's colon.
    let misspelt = Some(path.replacen('_', ":", 1)).filter(|misspelt| *misspelt != name);
    let name = name.parse::<Reference>().map_or(name, |parsed| parsed.name());
    [Some(name), Some(mirrored_name(path)), misspelt].into_iter().flatten().collect()
}

/// The image name for a registry API path that starts with another registry's host. In such paths, `_` stands for a
/// port's colon.
#[must_use]
pub fn with_registry(path: &str) -> Option<String> {
    let (registry, rest) = path.split_once('/').filter(|(first, _)| first.contains('.') || *first == "localhost")?;
    Some(format!("{}/{rest}", registry.replacen('_', ":", 1)))
}

/// Strips a leading registry host from an image name or pattern, if it is one of the cluster's own hosts.
#[must_use]
pub fn own_path<'a>(state: &State, name: &'a str) -> Option<&'a str> {
    let (registry, path) = name.split_once('/')?;
    let (host, port) = match registry.rsplit_once(':') {
        Some((host, port)) => (host.trim_matches(['[', ']']), port.parse().ok()?),
        None if registry.contains('.') => (registry, 443),
        None => return None,
    };
    let is_own = |node: &stack_model::Node| {
        let address = node.address.ip().to_string();
        let mut names =
            [&node.name, &node.description.hostname, &address].into_iter().chain(&node.description.registry_names);
        ["localhost", "127.0.0.1"].contains(&host) || names.any(|name| name.eq_ignore_ascii_case(host))
    };
    state.nodes.values().filter(|node| node.description.registry == Some(port)).any(is_own).then_some(path)
}
