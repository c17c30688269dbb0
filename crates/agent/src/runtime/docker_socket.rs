//! The Docker API for tasks that mount its socket.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use stack_engine::container::{ContainerConfig, ContainerMount, ContainerMountSource};
use stack_model::swarm::{DEFAULT_SOCKETS, READ_ONLY_SOCKET, SOCKET};

/// Resolves the socket that a mount refers to. `is_there` checks for a socket at the standard path, which takes
/// precedence.
fn resolve_socket(path: &Path, run: &Path, is_there: impl FnOnce() -> bool) -> Option<PathBuf> {
    if path == Path::new(READ_ONLY_SOCKET) {
        return Some(run.join("docker-read-only.sock"));
    }
    let is_default = DEFAULT_SOCKETS.iter().any(|usual| path == Path::new(usual));
    (path == Path::new(SOCKET) || (is_default && !is_there())).then(|| run.join("docker.sock"))
}

/// Points a container's socket mounts to this host's sockets.
pub fn give(config: &mut ContainerConfig, run: &Path) {
    for ContainerMount { source, .. } in &mut config.mounts {
        if let ContainerMountSource::Bind { path, .. } = source
            && let Some(socket) =
                resolve_socket(path, run, || path.metadata().is_ok_and(|found| found.file_type().is_socket()))
        {
            *path = socket;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_resolves_to_the_intended_socket() {
        let resolve_socket = |path: &str, is_there| {
            resolve_socket(Path::new(path), Path::new("/r"), || is_there).map(|path| path.display().to_string())
        };
        assert_eq!(resolve_socket("/var/run/docker.sock", false).as_deref(), Some("/r/docker.sock"));
        assert_eq!(resolve_socket("/run/docker.sock", true), None);
        assert_eq!(
            resolve_socket("/run/stack/docker-read-only.sock", true).as_deref(),
            Some("/r/docker-read-only.sock")
        );
        assert_eq!(resolve_socket("/run/stack/docker.sock", true).as_deref(), Some("/r/docker.sock"));
        assert_eq!(resolve_socket("/srv/docker.sock", false), None);
    }
}
