//! Copies to a new path of a file system. Their files go from the source into the layer, and not through a container.

use std::io::Write;
use std::os::fd::AsFd as _;

use stack_engine::copying::Files;
use stack_images::pack::Packer;
use stack_images::tar_reader::{Entry, Kind, TarReader};

use crate::sources::described;

/// The most links and directories above a destination.
const DEEPEST: usize = 64;

/// A new place in a file system.
#[derive(Default)]
pub struct Fresh {
    /// The directories that lead to it, the outermost first, as the layer describes them.
    pub above: Vec<Entry>,
    /// The path of the files in the layer, without a slash at its start.
    pub path: String,
}

/// The owner and mode of directories that are made.
#[derive(Clone, Copy)]
pub struct Made {
    pub owner: Option<(u32, u32)>,
    pub mode: u32,
}

/// Checks a destination. `directory`: the directory for the files. `name`: the name of a single file. None if the destination exists
/// and is no empty directory, or if its path has a symbolic link.
pub fn look(files: Files<'_>, directory: &str, name: Option<&str>, made: Made) -> Option<Fresh> {
    let parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    if parts.len() > DEEPEST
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
            // As with mkdir(2).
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

/// A directory with a new entry has a new time.
fn touch(directory: Option<&mut Entry>) {
    if let Some(directory) = directory {
        directory.modified = described("", 0, 0).modified;
    }
}

/// A directory as an archive describes it.
fn entry(files: Files<'_>, path: &str) -> Option<Entry> {
    let mut packer = Packer::new(Vec::new());
    packer.one(files.open(path).ok()?.as_fd(), path.as_bytes()).ok()?;
    TarReader::new(packer.finish().ok()?.as_slice()).next_entry().ok()?
}

impl Fresh {
    /// Describes the directories that lead to the place.
    pub fn begin(&self, packer: &mut Packer<&mut dyn Write>) -> std::io::Result<()> {
        self.above.iter().try_for_each(|entry| packer.archive().entry(entry))
    }
}
