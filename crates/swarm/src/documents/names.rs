//! Pure. The ids and names of cluster objects as Docker's clients see them.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};
pub use stack_model::swarm::{NAMESPACE, OWN_NAME, service_name};
use stack_model::{ContentId, FileKind, ServiceKey, ServiceName, StackName, TaskId};

/// The label for the image as written in the stack file.
pub const IMAGE: &str = "com.docker.stack.image";
/// Hidden label for a service that clients see as having no stack. Internally, such a service has a stack of its own.
pub const ALONE: &str = "stack.docker.alone";
/// Hidden label for a secret or config that is a template.
pub const TEMPLATE: &str = "stack.docker.template";

/// Derives a deterministic Swarm-style id from these strings.
fn id(words: &[&str]) -> String {
    let digest: [u8; 32] = Sha256::digest(words.join("\0")).into();
    let half = digest.first_chunk::<16>().copied().unwrap_or_default();
    TaskId::from_bits(u128::from_be_bytes(half)).to_string()
}

/// The id of a secret or config. It changes with the content.
pub fn file_id(kind: FileKind, name: &str, content: &ContentId) -> String {
    id(&[kind.as_str(), name, content.as_str()])
}

/// The id of a task that cannot be scheduled.
pub fn waiting_id(service: &str, number: u32) -> String {
    id(&["waiting", service, &number.to_string()])
}

/// Whether a service has this name. Does not allocate, because it is called for every service.
pub fn is_named(key: &ServiceKey, labels: &BTreeMap<String, String>, name: &str) -> bool {
    match labels.get(OWN_NAME) {
        Some(own) => own == name,
        None => {
            name.strip_prefix(key.stack.as_str()).and_then(|rest| rest.strip_prefix('_')) == Some(key.service.as_str())
        }
    }
}

/// The stack and name assigned to a new service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceLocation {
    /// Its stack and its name within that stack.
    pub key: ServiceKey,
    /// The labels that preserve its name for clients.
    pub marks: BTreeMap<String, String>,
}

/// Places a service with this name in the stack that its label specifies. `None` if the name is invalid.
pub fn place(name: &str, namespace: Option<&str>, taken: impl Fn(&StackName) -> bool) -> Option<ServiceLocation> {
    let mark = BTreeMap::from([(OWN_NAME.to_owned(), name.to_owned())]);
    if let Some(namespace) = namespace {
        let stack: StackName = namespace.parse().ok()?;
        let rest = name.strip_prefix(stack.as_str()).and_then(|rest| rest.strip_prefix('_'));
        if let Some(service) = rest.and_then(|rest| rest.parse::<ServiceName>().ok()) {
            return Some(ServiceLocation { key: ServiceKey { stack, service }, marks: BTreeMap::new() });
        }
        return Some(ServiceLocation { key: ServiceKey { stack, service: name.parse().ok()? }, marks: mark });
    }
    let service: ServiceName = name.parse().ok()?;
    let lower = name.to_ascii_lowercase().replace('.', "-");
    let lower = lower.trim_start_matches(['-', '_']);
    let names = std::iter::once(lower.to_owned()).chain((2..100).map(|number| format!("{lower}-{number}")));
    let stack = names.filter_map(|name| name.parse::<StackName>().ok()).find(|stack| !taken(stack))?;
    let marks = mark.into_iter().chain([(ALONE.to_owned(), "true".to_owned())]).collect();
    Some(ServiceLocation { key: ServiceKey { stack, service }, marks })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_service_is_placed_in_its_stack() {
        let place = |name: &str, namespace: Option<&str>| {
            let found = place(name, namespace, |stack| stack.as_str() == "taken");
            found.map(|place| (place.key.to_string(), place.marks.len()))
        };
        assert_eq!(place("shop_web", Some("shop")), Some(("shop/web".to_owned(), 0)));
        assert_eq!(place("web", Some("shop")), Some(("shop/web".to_owned(), 1)));
        assert_eq!(place("Web", None), Some(("web/Web".to_owned(), 2)));
        assert_eq!(place("taken", None), Some(("taken-2/taken".to_owned(), 2)));
        assert_eq!(place("Shop_web", Some("Shop")), None);
        assert_eq!(place("a b", None), None);
        assert_eq!(place("", None), None);
    }

    #[test]
    fn ids_have_swarms_format() {
        let one = waiting_id("a", 1);
        assert!(one.len() == 25 && one.parse::<TaskId>().is_ok());
        assert_ne!(one, waiting_id("a", 2));
    }
}
