//! The place where programs look for Docker's socket.

use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

/// Links `link` to our socket if nothing is there. A host with Docker keeps Docker's socket.
pub fn offer(link: &Path, socket: &Path) {
    match make(link, socket) {
        Ok(true) => tracing::info!(link = %link.display(), "the Docker API answers here, too"),
        Ok(false) => tracing::info!(link = %link.display(), "another socket is here; it stays"),
        Err(error) => tracing::warn!(link = %link.display(), %error, "the link to the Docker API cannot be made"),
    }
}

/// False: something else is there.
fn make(link: &Path, socket: &Path) -> io::Result<bool> {
    match std::fs::read_link(link) {
        Ok(target) if target == socket => return Ok(true),
        // It leads nowhere, for example to a daemon with another directory.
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
    fn only_a_free_place_is_taken() {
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
