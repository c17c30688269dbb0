//! Commit: a container's changes become a new layer on its image.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use stack_shim::mount_calls::{c_string, openat2};

use super::Engine;
use super::difference::{Difference, Ended, Ignored, differences};
use super::reader_pause::Hold;
use crate::container::CommitError;
use crate::container::{ContainerId, ContainerState, EventKind, OverlayDirectories};
use stack_faults::crash_point;
use stack_images::pack::Packer;
use stack_images::{self as image, CommitChanges, Image, Reference};

/// The xattrs that overlayfs, if so configured, sets on entries whose content is in another layer.
const ELSEWHERE: [&std::ffi::CStr; 2] = [c"trusted.overlay.redirect", c"trusted.overlay.metacopy"];

impl Engine {
    /// Creates a named image from a container. With `pause`, a running container is frozen meanwhile.
    ///
    /// # Errors
    /// Fails if the container or its image does not exist, or its changes cannot be read or stored.
    pub async fn commit(
        &self,
        id: &ContainerId,
        name: Option<Reference>,
        changes: CommitChanges,
        pause: bool,
    ) -> Result<Image, CommitError> {
        // Use a separate task, so that a cancelled caller does not leave the container paused.
        let (engine, id) = (self.clone(), id.clone());
        let task = stack_spawn::spawn(async move { engine.commit_now(&id, name, changes, pause).await });
        task.await.unwrap_or(Err(CommitError::Interrupted))
    }

    async fn commit_now(
        &self,
        id: &ContainerId,
        name: Option<Reference>,
        changes: CommitChanges,
        pause: bool,
    ) -> Result<Image, CommitError> {
        let slot = self.slot(id).ok_or_else(|| CommitError::Missing { id: id.clone() })?;
        // Keeps the container's writable layer from being removed meanwhile.
        let _guard = slot.copies.share().await;
        if slot.current() == ContainerState::Removing {
            return Err(CommitError::Missing { id: id.clone() });
        }
        let runs = matches!(slot.current(), ContainerState::Running { .. });
        let hold = if pause && runs { self.volume_data().pause_for_reader(id, None).await } else { Ok(None) };
        let hold = hold.map_err(CommitError::Pause)?;
        crash_point!("commit.paused");
        let record = slot.record();
        let images = self.images().clone();
        let shown = name.as_ref().map(Reference::familiar).unwrap_or_default();
        let engine = self.clone();
        let work = move || {
            let commit = || {
                engine.image_mounts().mount_layers(&record).map_err(image::CommitError::Changes)?;
                let mut layer = |packer: &mut Packer<&mut dyn Write>| {
                    pack(packer, &record.overlay, Ignored::default())?;
                    if hold.as_ref().is_some_and(Hold::has_timed_out) {
                        let error = io::Error::new(io::ErrorKind::TimedOut, "the pause of the container timed out");
                        return Err(image::CommitError::Changes(error));
                    }
                    Ok(())
                };
                images.commit(&record.image_digest, name.as_ref(), &changes, &mut layer)
            };
            (commit(), hold)
        };
        let (outcome, hold) = stack_spawn::spawn_blocking(work).await.map_err(|_| CommitError::Interrupted)?;
        crash_point!("commit.made");
        if let Some(hold) = hold {
            hold.release().await;
        }
        crash_point!("commit.resumed");
        let image = outcome?;
        self.emitter().emit(id, EventKind::Committed { image: image.id.to_string(), name: shown });
        Ok(image)
    }
}

/// Writes a container's changes as a layer.
pub(super) fn pack(
    packer: &mut Packer<&mut dyn Write>,
    overlay: &OverlayDirectories,
    ignored: Ignored<'_>,
) -> Result<(), image::CommitError> {
    let root = OwnedFd::from(File::open(&overlay.upper).map_err(image::CommitError::Changes)?);
    let mut emit = |path: &Path, difference| {
        let inner = path.strip_prefix("/").unwrap_or(path);
        match difference {
            Difference::Deleted => packer.marker(whiteout(inner))?,
            Difference::Added | Difference::Changed => {
                let Some(found) = open(root.as_fd(), inner).map_err(image::CommitError::Changes)? else {
                    return Ok(());
                };
                if is_elsewhere(&found) {
                    return Err(image::CommitError::Redirected { path: path.to_owned() });
                }
                packer.one(found.as_fd(), inner.as_os_str().as_bytes())?;
            }
        }
        Ok(())
    };
    differences(&overlay.upper, &overlay.lower, ignored, &mut emit).map_err(|ended| match ended {
        Ended::Read(error) => image::CommitError::Changes(error),
        Ended::Callback(error) => error,
    })
}

/// Opens a path in the layer without following symlinks. `None` if it no longer exists.
fn open(root: BorrowedFd<'_>, path: &Path) -> io::Result<Option<OwnedFd>> {
    let name = c_string(path.as_os_str().as_bytes())?;
    let resolve = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS;
    match openat2(root, &name, libc::O_PATH | libc::O_NOFOLLOW, resolve) {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The whiteout entry that hides a path in lower layers (OCI image specification, "Whiteouts").
fn whiteout(path: &Path) -> Vec<u8> {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let mut whole = path.parent().map(|parent| parent.as_os_str().as_bytes().to_vec()).unwrap_or_default();
    if !whole.is_empty() {
        whole.push(b'/');
    }
    whole.extend_from_slice(b".wh.");
    whole.extend_from_slice(name);
    whole
}

fn is_elsewhere(found: &OwnedFd) -> bool {
    let Ok(path) = c_string(format!("/proc/self/fd/{}", found.as_raw_fd())) else { return false };
    ELSEWHERE.iter().any(|name| {
        // SAFETY: both strings are NUL-terminated, and only the value's length is requested.
        unsafe { libc::getxattr(path.as_ptr(), name.as_ptr(), std::ptr::null_mut(), 0) >= 0 }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whiteout_is_named_after_the_hidden_path() {
        assert_eq!(whiteout(Path::new("etc/passwd")), b"etc/.wh.passwd");
        assert_eq!(whiteout(Path::new("file")), b".wh.file");
    }
}
