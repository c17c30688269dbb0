//! Pure. Health checks that connect to the name of their own service. That name leads only to ready tasks, so the first task would
//! never get ready, and a later one would be judged by its predecessor.

use stack_model::spec::{NamespaceMode, NetworkMode, ServiceSpec};

use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

const MAX_HOSTNAME_BYTES: usize = 64;

/// Whether a command has `name` in the place of a host. The name of a service is often also that of a user, a database or a program.
fn connects_to(command: &str, name: &str) -> bool {
    let is_in_name = |one: char| one.is_ascii_alphanumeric() || matches!(one, '.' | '_' | '-');
    command.match_indices(name).any(|(start, _)| {
        let (before, after) = (&command[..start], &command[start + name.len()..]);
        let has_port = after.strip_prefix(':').is_some_and(|port| port.starts_with(|one: char| one.is_ascii_digit()));
        let option = before.trim_end_matches([' ', '=', '"', '\'']).rsplit(' ').next().unwrap_or_default();
        let is_host = has_port || before.ends_with("://") || ["-h", "--host", "-z"].contains(&option);
        is_host && !before.ends_with(is_in_name) && !after.starts_with(is_in_name)
    })
}

/// Makes that name the hostname of a single replica, which then reaches itself as in Compose.
pub(super) fn resolve_locally(name: &str, spec: &mut ServiceSpec, fields: &Fields<'_>, journal: &mut Journal) {
    let container = &mut spec.container;
    let Some(check) = container.healthcheck.as_ref().filter(|_| container.network_mode == NetworkMode::Networks) else {
        return;
    };
    let command = check.test.join(" ");
    let aliases = spec.networks.values().flat_map(|network| &network.aliases).map(String::as_str);
    let mut names = std::iter::once(name).chain(aliases).filter(|own| container.hostname.as_deref() != Some(own));
    let Some(own) = names.find(|own| !own.is_empty() && connects_to(&command, own)) else { return };
    let is_free =
        container.hostname.is_none() && container.sidecar.is_none() && container.uts_mode != NamespaceMode::Host;
    if is_free && own.len() <= MAX_HOSTNAME_BYTES && spec.mode.slots().is_some_and(|slots| slots <= 1) {
        container.hostname = Some(own.to_owned());
    } else {
        let message = "the health check connects to its own service, which has only the tasks that are already healthy";
        let problem =
            Problem::new(Code::Differs, fields.key_place("healthcheck"), &fields.path.key("healthcheck"), message);
        journal.push(problem.hint("use `127.0.0.1` in the place of that name"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_in_the_place_of_a_host_counts() {
        for command in
            ["curl http://db/up", "mongosh db:27017/test", "pg_isready -h db", "x --host='db'", "nc -z db 80"]
        {
            assert!(connects_to(command, "db"), "{command}");
        }
        for command in
            ["pg_isready -U db -d db", "db ping", "curl http://db.example/", "x -h mydb", "x -h db-2", "/db:x"]
        {
            assert!(!connects_to(command, "db"), "{command}");
        }
    }
}
