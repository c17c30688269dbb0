//! Diffs a container against its image by walking the overlay's upper directory, which the container may be writing to.
//! Follows no symlinks, and never holds a whole directory in memory.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

use super::Files;
use crate::container::ContainerId;

/// How a path differs from the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    /// The path, or something under it, differs from the image.
    Changed,
    /// The path is not in the image.
    Added,
    /// The path exists only in the image.
    Deleted,
}

/// Maximum directory depth. Each level holds a file descriptor.
const MAX_DEPTH: usize = 256;
/// Maximum number of names in memory across all directories on the current path, at about a megabyte per ten thousand.
/// A directory that exceeds its share is read in several passes.
const NAMES: usize = 128 << 10;
/// The minimum number of names that a directory may hold in memory, however many its ancestors hold.
const MIN_NAMES: usize = 128;
/// Mountpoints that a container's start creates. They do not count as changes.
const MOUNTED: [&str; 11] = [
    "/dev",
    "/dev/console",
    "/dev/mqueue",
    "/dev/pts",
    "/dev/shm",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/resolv.conf",
    "/proc",
    "/sys",
    "/etc",
];
/// Marker files that a start also creates, except in a build step.
const MARKS: [&str; 2] = [".dockerenv", "etc/mtab"];

impl Files<'_> {
    /// Reports each path that differs from the container's image, parents first and sorted by name. The callback can
    /// stop the walk. Returns `None` if the container does not exist.
    ///
    /// # Errors
    /// Fails on an I/O error or if the callback does.
    pub async fn differences(
        self,
        id: &ContainerId,
        mut report: impl FnMut(&Path, Difference) -> io::Result<()> + Send + 'static,
    ) -> Option<io::Result<()>> {
        let (engine, record) = (self.engine.clone(), self.engine.slot(id)?.record());
        let work = move || {
            engine.image_mounts().mount_layers(&record)?;
            differences(&record.overlay.upper, &record.overlay.lower, Ignored::default(), &mut report)
        };
        Some(match stack_spawn::spawn_blocking(work).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(Ended::Read(error) | Ended::Callback(error))) => Err(error),
            Err(error) => Err(io::Error::other(error)),
        })
    }
}

/// Why the walk stopped early.
#[derive(Debug)]
pub(super) enum Ended<E> {
    Read(io::Error),
    /// The callback returned an error.
    Callback(E),
}

impl<E> From<io::Error> for Ended<E> {
    fn from(error: io::Error) -> Self {
        Self::Read(error)
    }
}

/// `lower` are the image's layers, the topmost first.
pub(super) fn differences<E>(
    upper: &Path,
    lower: &[PathBuf],
    ignored: Ignored<'_>,
    report: &mut dyn FnMut(&Path, Difference) -> Result<(), E>,
) -> Result<(), Ended<E>> {
    let root = OwnedFd::from(fs::File::open(upper)?);
    let mut walk = Walk { lower, ignored, unreported: Vec::new(), free: NAMES, report };
    walk.directory(&root, Path::new(""), Above::default(), 0)
}

/// Changes that are not reported.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ignored<'a> {
    /// The mountpoints that a container's start creates.
    pub start: bool,
    /// Whether to ignore [`MARKS`].
    pub marks: bool,
    /// Empty files and directories at these paths, without a leading slash, if the image has nothing there.
    pub targets: &'a [PathBuf],
}

impl Default for Ignored<'_> {
    fn default() -> Self {
        Self { start: true, marks: true, targets: &[] }
    }
}

struct Walk<'a, E> {
    lower: &'a [PathBuf],
    ignored: Ignored<'a>,
    /// Ancestor directories whose reporting is deferred until a change inside them is found.
    unreported: Vec<(PathBuf, Difference)>,
    /// The remaining budget of names in memory.
    free: usize,
    report: &'a mut dyn FnMut(&Path, Difference) -> Result<(), E>,
}

/// How a container's directory relates to the image's entry at the same path.
#[derive(Debug, Clone, Copy, Default)]
struct Above {
    /// The directory or an ancestor is opaque, hiding the image's contents.
    hides: bool,
    /// The directory also replaces a directory in the image.
    replaces: bool,
}

impl<E> Walk<'_, E> {
    fn report(&mut self, path: &Path, difference: Difference) -> Result<(), Ended<E>> {
        for (above, difference) in self.unreported.drain(..) {
            (self.report)(&Path::new("/").join(above), difference).map_err(Ended::Callback)?;
        }
        (self.report)(&Path::new("/").join(path), difference).map_err(Ended::Callback)
    }

    fn directory(&mut self, directory: &OwnedFd, path: &Path, is: Above, depth: usize) -> Result<(), Ended<E>> {
        if depth > MAX_DEPTH {
            return Err(Ended::Read(io::Error::other(format!(
                "the directories in {} are nested more than {MAX_DEPTH} deep",
                path.display()
            ))));
        }
        // Go through the descriptor, which stays valid if the directory is renamed.
        let own = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        let mut all = vec![own.clone()];
        if is.hides && is.replaces {
            // Entries that exist only in the image's directory were deleted.
            all.extend(self.lower.iter().map(|layer| layer.join(path)));
        }
        // Use half of the remaining budget, leaving the rest for subdirectories.
        let free = self.free;
        let max = (free / 2).max(MIN_NAMES);
        let mut last = None;
        loop {
            let names = next_names(&all, last.as_deref(), max)?;
            self.free = free.saturating_sub(names.len());
            let is_end = names.len() < max;
            for name in &names {
                let one = path.join(name);
                match present(fs::symlink_metadata(own.join(name)))? {
                    Some(metadata) => self.entry(directory, &one, name, &metadata, is, depth)?,
                    None if all.len() > 1 && self.before(&one)?.is_some() => self.report(&one, Difference::Deleted)?,
                    None => {}
                }
            }
            self.free = free;
            if is_end {
                return Ok(());
            }
            last = names.into_iter().next_back();
        }
    }

    fn entry(
        &mut self,
        parent: &OwnedFd,
        path: &Path,
        name: &OsStr,
        metadata: &Metadata,
        above: Above,
        depth: usize,
    ) -> Result<(), Ended<E>> {
        let before = self.before(path)?;
        if is_whiteout(metadata) {
            // A whiteout for a path that the image lacks is left over from a file that was created and removed.
            return if before.is_some() { self.report(path, Difference::Deleted) } else { Ok(()) };
        }
        let is_target = before.is_none() && self.ignored.targets.iter().any(|target| target == path);
        let is_mounted = is_target
            || self.ignored.marks && MARKS.iter().any(|mark| Path::new(mark) == path)
            || self.ignored.start
                && MOUNTED.iter().any(|mounted| Path::new(mounted).strip_prefix("/").is_ok_and(|one| one == path));
        // Compare only the entry itself: a directory may have been copied up just for its contents.
        let (difference, counts) = match &before {
            None => {
                let is_link = metadata.is_symlink() && path == Path::new("etc/mtab");
                (Difference::Added, !(is_mounted && (metadata.is_dir() || metadata.len() == 0 || is_link)))
            }
            Some(before) if metadata.is_dir() && before.is_dir() => {
                // A new mountpoint changes its directory's mtime, but never the owner or mode.
                let is_same = if is_mounted { access(before) == access(metadata) } else { is_same(before, metadata) };
                (Difference::Changed, !is_same)
            }
            Some(before) => (Difference::Changed, !(is_mounted && before.is_dir())),
        };
        if !metadata.is_dir() {
            return if counts { self.report(path, difference) } else { Ok(()) };
        }
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        // It may have been replaced or removed meanwhile.
        let Ok(directory) = openat(parent, name, flags, Mode::empty()) else { return Ok(()) };
        if counts {
            self.report(path, difference)?;
        } else {
            self.unreported.push((path.to_owned(), difference));
        }
        let is = Above {
            // Opacity is inherited by subdirectories.
            hides: above.hides || is_opaque(&directory),
            replaces: before.as_ref().is_some_and(Metadata::is_dir),
        };
        self.directory(&directory, path, is, depth + 1)?;
        if self.unreported.last().is_some_and(|(unreported, _)| unreported == path) {
            self.unreported.pop();
        }
        Ok(())
    }

    /// The image's metadata for a path.
    fn before(&self, path: &Path) -> io::Result<Option<Metadata>> {
        'layers: for layer in self.lower {
            // Layers are immutable, so checking each component separately has no race.
            let mut at = layer.clone();
            let parts: Vec<_> = path.iter().collect();
            for (index, part) in parts.iter().enumerate() {
                at.push(part);
                let Some(metadata) = present(fs::symlink_metadata(&at))? else { continue 'layers };
                if is_whiteout(&metadata) {
                    return Ok(None);
                }
                if index + 1 == parts.len() {
                    return Ok(Some(metadata));
                }
                if !metadata.is_dir() {
                    return Ok(None);
                }
                // An opaque directory hides the lower layers, and this layer lacks the entry too.
                if is_opaque(&OwnedFd::from(fs::File::open(&at)?))
                    && present(fs::symlink_metadata(at.join(parts[index + 1])))?.is_none()
                {
                    return Ok(None);
                }
            }
        }
        Ok(None)
    }
}

/// The first `most` names after `last` in the union of the directories, sorted. Missing directories are skipped.
fn next_names(directories: &[PathBuf], last: Option<&OsStr>, max: usize) -> io::Result<BTreeSet<OsString>> {
    let mut names = BTreeSet::new();
    for directory in directories {
        let Some(entries) = present(fs::read_dir(directory))? else { continue };
        for entry in entries {
            let name = entry?.file_name();
            let is_passed = last.is_some_and(|last| name.as_os_str() <= last);
            let is_late = names.len() >= max && names.last().is_some_and(|greatest| name >= *greatest);
            if is_passed || is_late {
                continue;
            }
            names.insert(name);
            if names.len() > max {
                names.pop_last();
            }
        }
    }
    Ok(names)
}

fn present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_whiteout(metadata: &Metadata) -> bool {
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

fn access(metadata: &Metadata) -> (u32, u32, u32) {
    (metadata.mode(), metadata.uid(), metadata.gid())
}

fn is_same(before: &Metadata, now: &Metadata) -> bool {
    let of = |metadata: &Metadata| (access(metadata), metadata.mtime(), metadata.mtime_nsec());
    of(before) == of(now)
}

fn is_opaque(directory: &OwnedFd) -> bool {
    let (name, mut value) = (stack_images::opaque_xattr(), [0_u8; 1]);
    // SAFETY: the name is NUL-terminated, and the length matches the buffer.
    let length =
        unsafe { libc::fgetxattr(directory.as_raw_fd(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    length == 1 && value == *b"y"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_listed_in_sorted_batches() {
        let place = tempfile::tempdir().unwrap();
        let (one, two) = (place.path().join("one"), place.path().join("two"));
        for (directory, names) in [(&one, ["b", "a", "d", "f"]), (&two, ["c", "e", "a", "g"])] {
            fs::create_dir(directory).unwrap();
            for name in names {
                fs::write(directory.join(name), "").unwrap();
            }
        }
        let all = [one, place.path().join("none"), two];
        let next = |last: Option<&str>, max| next_names(&all, last.map(OsStr::new), max).unwrap();
        assert_eq!(next(None, 3), ["a", "b", "c"].map(OsString::from).into());
        assert_eq!(next(Some("c"), 3), ["d", "e", "f"].map(OsString::from).into());
        assert_eq!(next(Some("f"), 3), ["g"].map(OsString::from).into());
        assert_eq!(next(None, 7).len(), 7);
    }

    #[test]
    fn directories_are_reported_before_their_changed_contents_only() {
        let place = tempfile::tempdir().unwrap();
        let (upper, lower) = (place.path().join("upper"), place.path().join("lower"));
        for directory in ["same/deep/er", "same/other", "gone"] {
            fs::create_dir_all(lower.join(directory)).unwrap();
            fs::create_dir_all(upper.join(directory)).unwrap();
        }
        let now = fs::File::open(lower.join("same")).unwrap().metadata().unwrap();
        fs::create_dir_all(upper.join("many")).unwrap();
        let count = NAMES / 2 + 7;
        for index in 0..count {
            fs::write(upper.join(format!("many/{index:06}")), "").unwrap();
        }
        fs::write(upper.join("same/deep/er/new"), "").unwrap();
        // Image directories that were only copied up for their contents.
        for directory in ["same/deep/er", "same/deep", "same/other", "same", "gone"] {
            for place in [&lower, &upper] {
                let times = fs::FileTimes::new().set_modified(now.modified().unwrap());
                fs::File::open(place.join(directory)).unwrap().set_times(times).unwrap();
            }
        }
        let mut reported = Vec::new();
        let mut report = |path: &Path, difference| {
            reported.push((path.to_str().unwrap().to_owned(), difference));
            Ok::<_, io::Error>(())
        };
        differences(&upper, std::slice::from_ref(&lower), Ignored::default(), &mut report).unwrap();
        assert_eq!(reported.len(), 1 + count + 4);
        assert!(reported.is_sorted_by(|one, other| Path::new(&one.0) < Path::new(&other.0)));
        assert_eq!(reported[0], ("/many".to_owned(), Difference::Added));
        let rest: Vec<_> =
            reported[count + 1..].iter().map(|(path, difference)| (path.as_str(), *difference)).collect();
        let changed = ["/same", "/same/deep", "/same/deep/er"].map(|path| (path, Difference::Changed));
        assert_eq!(rest[..3], changed);
        assert_eq!(rest[3], ("/same/deep/er/new", Difference::Added));

        let mut report = |_: &Path, _| Err(io::Error::other("enough"));
        assert!(matches!(differences(&upper, &[lower], Ignored::default(), &mut report), Err(Ended::Callback(_))));
    }
}
