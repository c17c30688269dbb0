//! Determines the file type of a relative mount's source.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use stack_stackfile::{Found, FoundFile};

/// The file type at a path. Follows symlinks, as a mount would.
pub fn look(path: &Path) -> Found {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => {
            let is_executable = metadata.permissions().mode() & 0o100 != 0;
            Found::File(FoundFile { path: String::new(), bytes: metadata.len(), is_executable })
        }
        Ok(metadata) if metadata.is_dir() => Found::Directory(Vec::new()),
        Ok(_special) => Found::TooMuch,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Found::Nothing,
        Err(_) => Found::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_directories_and_missing_paths_are_distinguished() {
        let place = tempfile::tempdir().unwrap();
        let script = place.path().join("run.sh");
        std::fs::write(&script, "22").unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(look(&script), Found::File(FoundFile { path: String::new(), bytes: 2, is_executable: true }));
        assert_eq!(look(place.path()), Found::Directory(Vec::new()));
        assert_eq!(look(&place.path().join("none")), Found::Nothing);
        assert_eq!(look(Path::new("/dev/null")), Found::TooMuch);
    }
}
