//! Atomic replacement of a file: write a temporary file beside it, fsync that, rename it, and fsync the directory. After a crash or a
//! power loss the file has its old or its new content, never a part.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// The mode of a file that may contain credentials.
pub const PRIVATE: u32 = 0o600;
/// The mode of other files, before the umask.
pub const PUBLIC: u32 = 0o666;

/// The extension of the temporary file of [`Replacement::new`]. A crash can leave one behind; the next write replaces it.
pub const TEMPORARY_EXTENSION: &str = "new";

/// Replaces a file durably. One writer at a time.
pub fn write(path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    Replacement::new(path, mode)?.with(content)?.commit()
}

/// Replaces a file atomically for other processes. After a power loss it may be old, empty or missing, so this is for caches and for
/// state that a reboot invalidates. One writer at a time.
pub fn write_unsynced(path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    Replacement::new(path, mode)?.with(content)?.rename().map(drop)
}

/// Makes the creation, rename and removal of the entries of a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// The same for the directory that contains `path`.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_directory(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// The single steps, for a caller that sets attributes or has crash points between them. The target is unchanged until the rename.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    temporary: Temporary,
    target: PathBuf,
}

/// Removes the file unless it was renamed.
#[derive(Debug)]
struct Temporary {
    path: PathBuf,
    is_renamed: bool,
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.is_renamed {
            // The caller reports the error that led here.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Replacement {
    /// For one writer at a time.
    pub fn new(target: &Path, mode: u32) -> io::Result<Self> {
        let temporary = target.with_extension(TEMPORARY_EXTENSION);
        // The leftover of a crash may have another mode or owner.
        match Self::create(temporary.clone(), target, mode) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(&temporary)?;
                Self::create(temporary, target, mode)
            }
            created => created,
        }
    }

    /// For concurrent writers, of which the last one wins. The name of the temporary file begins with `prefix`, by which the caller
    /// can remove the leftovers of a crash.
    pub fn concurrent(target: &Path, mode: u32, prefix: &str) -> io::Result<Self> {
        static COUNTER: AtomicU64 = AtomicU64::new(0);
        loop {
            let name = format!("{prefix}{}-{}", std::process::id(), COUNTER.fetch_add(1, Ordering::Relaxed));
            match Self::create(target.with_file_name(name), target, mode) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => return created,
            }
        }
    }

    fn create(path: PathBuf, target: &Path, mode: u32) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).mode(mode).open(&path)?;
        Ok(Self { file, temporary: Temporary { path, is_renamed: false }, target: target.to_owned() })
    }

    pub fn with(mut self, content: &[u8]) -> io::Result<Self> {
        self.file.write_all(content).map(|()| self)
    }

    #[must_use]
    pub const fn file(&self) -> &File {
        &self.file
    }

    /// The temporary file, for a library that opens it by name.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.temporary.path
    }

    /// Replaces the target without any fsync.
    pub fn rename(mut self) -> io::Result<File> {
        fs::rename(&self.temporary.path, &self.target)?;
        self.temporary.is_renamed = true;
        Ok(self.file)
    }

    /// Replaces the target durably.
    pub fn commit(self) -> io::Result<()> {
        let target = self.target.clone();
        self.file.sync_all()?;
        self.rename()?;
        sync_parent(&target)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn entries(directory: &Path) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn a_leftover_passes_on_neither_its_mode_nor_its_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys.json");
        fs::write(path.with_extension(TEMPORARY_EXTENSION), "a longer leftover").unwrap();
        write(&path, PRIVATE, b"secret").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"secret");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, PRIVATE);
        assert_eq!(entries(directory.path()), 1);
    }

    #[test]
    fn an_abandoned_replacement_changes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        write_unsynced(&path, PUBLIC, b"old").unwrap();
        drop(Replacement::new(&path, PUBLIC).unwrap().with(b"new").unwrap());
        assert_eq!((fs::read(&path).unwrap(), entries(directory.path())), (b"old".to_vec(), 1));
    }

    #[test]
    fn concurrent_writers_do_not_mix() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let [first, second] = [&b"first"[..], b"2nd"]
            .map(|content| Replacement::concurrent(&path, PUBLIC, ".r-").unwrap().with(content).unwrap());
        second.commit().unwrap();
        first.commit().unwrap();
        assert_eq!((fs::read(&path).unwrap(), entries(directory.path())), (b"first".to_vec(), 1));
    }
}
