//! Pure. Labels, paths and platforms that Docker Swarm tools rely on.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::name::ServiceKey;

/// The label with the stack of an object.
pub const NAMESPACE: &str = "com.docker.stack.namespace";
/// The label on a service and its containers that holds the name a Docker client gave the service, if that differs from
/// `STACK_SERVICE`.
pub const OWN_NAME: &str = "stack.docker.name";
/// The hidden label with the values that a client expects back as it sent them: a JSON object, keyed by JSON pointer.
pub const AS_SENT: &str = "stack.docker.as-sent";

/// The usual paths of Docker's socket.
pub const DEFAULT_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
#[deprecated = "renamed to `DEFAULT_SOCKETS`"]
pub const USUAL_SOCKETS: [&str; 2] = DEFAULT_SOCKETS;
/// A mount source that refers to the Docker API of the task's host, regardless of its run directory.
pub const SOCKET: &str = "/run/stack/docker.sock";
/// Like [`SOCKET`], for the read-only socket.
pub const READ_ONLY_SOCKET: &str = "/run/stack/docker-read-only.sock";

/// The service name that Docker clients see. `labels` are those of the service or its containers.
#[must_use]
pub fn service_name(key: &ServiceKey, labels: &BTreeMap<String, String>) -> String {
    labels.get(OWN_NAME).cloned().unwrap_or_else(|| format!("{}_{}", key.stack, key.service))
}

/// A platform that tasks may run on. An empty field matches every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Platform {
    /// `linux`.
    pub os: String,
    /// The OCI or `uname` name: `amd64`, `x86_64`.
    pub architecture: String,
}

impl Platform {
    /// Whether a node has this platform.
    #[must_use]
    pub fn matches(&self, node: &crate::NodeDescription) -> bool {
        (self.os.is_empty() || self.os == node.operating_system)
            && (self.architecture.is_empty()
                || oci_architecture(&self.architecture) == oci_architecture(&node.architecture))
    }
}

/// The OCI name of an architecture, which `uname` may name differently.
#[must_use]
pub fn oci_architecture(name: &str) -> &str {
    match name {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" | "armv8" => "arm64",
        "armv6l" | "armv7l" => "arm",
        "i386" | "i686" => "386",
        "loongarch64" => "loong64",
        other => other,
    }
}
