//! Fast path for copies to a path that does not exist yet. The files go directly from the source into the layer,
//! without a container.

use std::io::Write;
use std::os::fd::AsFd as _;

use stack_engine::copying::Files;
use stack_images::pack::Packer;
use stack_images::tar_reader::{Entry, Kind, TarReader};

use crate::sources::described;

/// Maximum number of symlinks and parent directories in a destination path.
const MAX_DEPTH: usize = 64;

/// A destination that does not exist yet.
#[derive(Default)]
pub struct Fresh {
    /// Layer entries for the destination's parent directories, outermost first.
    pub above: Vec<Entry>,
    /// The path in the layer, without a leading slash.
    pub path: String,
}

/// The owner and mode for newly created directories.
#[derive(Clone, Copy)]
pub struct Made {
    pub owner: Option<(u32, u32)>,
    pub mode: u32,
}

/// Checks whether a destination qualifies for the fast path. `directory` is the target directory, and `name` is the
/// file name when a single file is copied. Returns `None` if the destination exists and is not an empty directory, or
/// if its path contains a symlink.
pub fn check_destination(files: Files<'_>, directory: &str, name: Option<&str>, made: Made) -> Option<Fresh> {
    let parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    if parts.len() > MAX_DEPTH
        || parts.iter().chain(&name).any(|part| matches!(*part, "." | "..") || part.starts_with(".wh."))
    {
        return None;
    }
    let (mut above, mut path, mut is_there) = (Vec::<Entry>::new(), String::new(), true);
    for part in parts {
        path = if path.is_empty() { part.to_owned() } else { format!("{path}/{part}") };
        is_there = is_there && files.exists(&path);
        if !is_there {
            touch(above.last_mut());
        }
        above.push(if is_there {
            if !files.is_real_directory(&path) {
                return None;
            }
            entry(files, &path)?
        } else {
            // Inherit the group from a setgid parent, as mkdir(2) does.
            let setgid = above.last().filter(|parent| parent.mode & nix::libc::S_ISGID != 0);
            let (user, group) = made.owner.unwrap_or((0, setgid.map_or(0, |parent| parent.group)));
            let mode = made.mode | setgid.map_or(0, |_| nix::libc::S_ISGID);
            Entry { kind: Kind::Directory, user, group, ..described(&format!("{path}/"), 0, mode) }
        });
    }
    let is_new = match name {
        Some(name) => !is_there || !files.exists(&format!("{path}/{name}")),
        None => !is_there || files.names(if path.is_empty() { "/" } else { &path }).is_ok_and(|names| names.is_empty()),
    };
    touch(above.last_mut());
    is_new.then_some(Fresh { above, path })
}

/// Updates the mtime of a directory that gains an entry.
fn touch(directory: Option<&mut Entry>) {
    if let Some(directory) = directory {
        directory.modified = described("", 0, 0).modified;
    }
}

/// The archive entry for a directory.
fn entry(files: Files<'_>, path: &str) -> Option<Entry> {
    let mut packer = Packer::new(Vec::new());
    packer.one(files.open(path).ok()?.as_fd(), path.as_bytes()).ok()?;
    TarReader::new(packer.finish().ok()?.as_slice()).next_entry().ok()?
}

impl Fresh {
    /// Writes the entries for the parent directories.
    pub fn begin(&self, packer: &mut Packer<&mut dyn Write>) -> std::io::Result<()> {
        self.above.iter().try_for_each(|entry| packer.archive().entry(entry))
    }
}
