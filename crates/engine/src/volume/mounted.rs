//! Volumes with mount options: mounted on the host while a running container uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, mount, umount2};
use parking_lot::Mutex;

use super::options::MountSource;
use stack_faults::crash_point;

/// Tracks the containers that use each mounted volume.
#[derive(Debug, Default)]
pub struct Mounts {
    /// The containers, by volume.
    users: Mutex<BTreeMap<String, BTreeSet<String>>>,
}

impl Mounts {
    /// Adds a container as a user, and mounts the volume at `data` if needed.
    pub fn take(&self, volume: &str, container: &str, source: &MountSource, data: &Path) -> io::Result<()> {
        let mut users = self.users.lock();
        if !is_mounted(data)? {
            let kind = (!source.kind.is_empty()).then_some(source.kind.as_str());
            let text = (!source.data.is_empty()).then_some(source.data.as_str());
            mount(Some(source.device.as_str()), data, kind, source.flags, text)?;
            // A bind mount only takes its other flags on a remount.
            let bind = nix::mount::MsFlags::MS_BIND;
            if source.flags.contains(bind) && source.flags != bind {
                let none: Option<&str> = None;
                let flags = source.flags | nix::mount::MsFlags::MS_REMOUNT;
                if let Err(error) = mount(none, data, none, flags, none) {
                    let _ = umount2(data, MntFlags::MNT_DETACH);
                    return Err(error.into());
                }
            }
        }
        crash_point!("volume.mounted");
        users.entry(volume.to_owned()).or_default().insert(container.to_owned());
        Ok(())
    }

    /// Releases a container's volumes and unmounts the unused ones. Continues past failures.
    pub fn leave(&self, container: &str, data: impl Fn(&str) -> PathBuf) -> Vec<String> {
        let mut users = self.users.lock();
        let mut failures = Vec::new();
        users.retain(|volume, containers| {
            containers.remove(container);
            if !containers.is_empty() {
                return true;
            }
            match unmount(&data(volume)) {
                Ok(()) => false,
                Err(error) => {
                    failures.push(format!("could not unmount volume `{volume}`: {error}"));
                    true
                }
            }
        });
        failures
    }

    /// Unmounts unused volumes under `root`, which a previous process may have left.
    pub fn sweep(&self, root: &Path) -> Vec<String> {
        let users = self.users.lock();
        let mounted = match mountpoints() {
            Ok(mounted) => mounted,
            Err(error) => return vec![format!("could not read this host's mounts: {error}")],
        };
        let mut failures = Vec::new();
        for point in mounted.iter().rev().filter(|point| point.starts_with(root)) {
            let volume =
                point.strip_prefix(root).ok().and_then(|rest| rest.iter().next()).and_then(|name| name.to_str());
            if volume.is_some_and(|volume| users.contains_key(volume)) || stack_mirror::Image::is_mount_point(point) {
                continue;
            }
            if let Err(error) = unmount(point) {
                failures.push(format!("could not unmount {}: {error}", point.display()));
            }
        }
        failures
    }
}

/// Unmounts a path, even if a host process still has files open there.
pub fn unmount(point: &Path) -> io::Result<()> {
    while is_mounted(point)? {
        let flags = MntFlags::UMOUNT_NOFOLLOW;
        if umount2(point, flags).is_err() {
            umount2(point, flags | MntFlags::MNT_DETACH)?;
        }
    }
    Ok(())
}

/// Whether something is mounted on exactly this directory.
pub fn is_mounted(point: &Path) -> io::Result<bool> {
    let point = match point.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        // An unresponsive mount, such as that of a dead file server, still counts as mounted.
        Err(_) => point.to_owned(),
        Ok(point) => point,
    };
    Ok(mountpoints()?.contains(&point))
}

/// Field 5 of each line of /proc/self/mountinfo (proc(5)), where whitespace is octal-escaped.
fn mountpoints() -> io::Result<Vec<PathBuf>> {
    let text = std::fs::read("/proc/thread-self/mountinfo")?;
    let lines = text.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4)).map(unescape).collect())
}

fn unescape(text: &[u8]) -> PathBuf {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()).filter(|_| first == b'\\') {
            Some(byte) => {
                plain.push(byte);
                rest = &after[3..];
            }
            None => {
                plain.push(first);
                rest = after;
            }
        }
    }
    OsString::from_vec(plain).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn octal_escapes_are_decoded() {
        assert_eq!(unescape(b"/a\\040b\\134c"), PathBuf::from("/a b\\c"));
        assert_eq!(unescape(b"/plain\\9"), PathBuf::from("/plain\\9"));
    }
}
