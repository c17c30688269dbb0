//! The entries of a volume whose inodes running containers hold. After a rename or a removal, writes to them would be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;

use stack_model::shipping::SINGLE_FILE;

use crate::apply::DirEntryRef;
use crate::merge::Merge;
use crate::{beneath, split};

/// The existing entries that a merge changes, and that are bind-mounted or open for writing.
pub(crate) fn held(root: &File, merge: &Merge, mounted: &BTreeSet<String>) -> io::Result<BTreeSet<String>> {
    let (mut held, mut files) = (BTreeSet::new(), BTreeMap::new());
    for path in merge.write.keys().chain(&merge.remove) {
        let Ok(Some(metadata)) = DirEntryRef::of(root, path).and_then(|place| place.metadata()) else { continue };
        let is_mounted = mounted.contains(path) || (path == SINGLE_FILE && !merge.remove.contains(path));
        if is_mounted && (metadata.is_dir() || metadata.is_file() && !is_program(root, path)?) {
            held.insert(path.clone());
        } else if metadata.is_file() {
            files.insert((metadata.dev(), metadata.ino()), path.as_str());
        }
    }
    if !files.is_empty() {
        held.extend(open_for_writing(&files)?.into_iter().map(str::to_owned));
    }
    Ok(held)
}

/// A program must not change while it runs. The mode alone does not tell, because on some clients all files are executable.
fn is_program(root: &File, path: &str) -> io::Result<bool> {
    let (file, mut magic) = (beneath::open_file(root, path, false)?, Vec::new());
    (&file).take(4).read_to_end(&mut magic)?;
    let is_jar = magic == b"PK\x03\x04" && file.metadata()?.mode() & 0o111 != 0;
    Ok(is_jar || magic.starts_with(b"#!") || magic == b"\x7fELF")
}

/// `files` has paths by device and inode. Errors mean that a process or a descriptor has gone.
fn open_for_writing<'a>(files: &BTreeMap<(u64, u64), &'a str>) -> io::Result<Vec<&'a str>> {
    let names: BTreeSet<&str> = files.values().map(|path| split(path).1).collect();
    let processes = fs::read_dir("/proc")?.flatten().filter_map(|process| fs::read_dir(process.path().join("fd")).ok());
    let find = |descriptor: fs::DirEntry| {
        // The name first, because a stat of any open file could block on a network file system.
        names.get(fs::read_link(descriptor.path()).ok()?.file_name()?.to_str()?)?;
        // The mode of the link is the access mode of the descriptor.
        descriptor.metadata().ok().filter(|link| link.mode() & 0o200 != 0)?;
        let file = fs::metadata(descriptor.path()).ok()?;
        files.get(&(file.dev(), file.ino())).copied()
    };
    Ok(processes.flatten().flatten().filter_map(find).collect())
}
