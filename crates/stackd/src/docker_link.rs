//! The symlink at the conventional path of Docker's socket.

use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

/// Links `link` to our socket if the path is free. On a host that runs Docker, Docker's socket is left in place.
pub fn offer(link: &Path, socket: &Path) {
    match make(link, socket) {
        Ok(true) => tracing::info!(link = %link.display(), "the Docker API is also available at this path"),
        Ok(false) => tracing::info!(link = %link.display(), "another socket exists at this path; leaving it in place"),
        Err(error) => {
            tracing::warn!(link = %link.display(), error = stack_faults::full_text(&error), "could not create the link to the Docker API")
        }
    }
}

/// Returns false if something else is at the path.
fn make(link: &Path, socket: &Path) -> io::Result<bool> {
    match std::fs::read_link(link) {
        Ok(target) if target == socket => return Ok(true),
        // A dangling symlink, for example from a daemon with a different run directory.
        Ok(_) if !link.exists() => std::fs::remove_file(link)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // A container that mounted the missing socket left an empty directory.
        Err(_) if std::fs::remove_dir(link).is_ok() => {}
        Ok(_) | Err(_) => return Ok(false),
    }
    symlink(socket, link)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_is_created_only_at_a_free_path() {
        let directory = tempfile::tempdir().unwrap();
        let (link, socket) = (directory.path().join("docker.sock"), directory.path().join("own.sock"));
        std::fs::write(&socket, "").unwrap();
        std::fs::create_dir(&link).unwrap();
        assert!(make(&link, &socket).unwrap() && make(&link, &socket).unwrap());
        assert_eq!(std::fs::read_link(&link).unwrap(), socket);
        let other = directory.path().join("other.sock");
        std::fs::write(&other, "").unwrap();
        assert!(!make(&link, &other).unwrap(), "it leads to a socket");
        std::fs::remove_file(&socket).unwrap();
        assert!(make(&link, &other).unwrap(), "it led nowhere");
        assert!(!make(&other, &link).unwrap() && other.is_file());
    }
}
