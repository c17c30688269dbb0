//! Pure. Labels and paths that programs for Docker Swarm rely on.

use std::collections::BTreeMap;

use crate::name::ServiceKey;

/// The label with the stack of an object.
pub const NAMESPACE: &str = "com.docker.stack.namespace";
/// The label of a service and its containers with a name from a Docker client that is not `STACK_SERVICE`.
pub const OWN_NAME: &str = "stack.docker.name";

/// The usual paths of Docker's socket.
pub const USUAL_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// As the source of a mount: the Docker API of the task's host, whatever its run directory is.
pub const SOCKET: &str = "/run/stack/docker.sock";
/// The same for the socket that answers only reads.
pub const READ_ONLY_SOCKET: &str = "/run/stack/docker-read-only.sock";

/// The name of a service for Docker's clients. `labels`: of the service or its containers.
#[must_use]
pub fn service_name(key: &ServiceKey, labels: &BTreeMap<String, String>) -> String {
    labels.get(OWN_NAME).cloned().unwrap_or_else(|| format!("{}_{}", key.stack, key.service))
}
