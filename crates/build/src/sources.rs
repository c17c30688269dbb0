//! Sources of `COPY` and `ADD`: matching, hashing and archiving. Symlinks are confined to the source root.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stack_dockerfile::{CopySource, CopyStep, Decision, Ignore};
use stack_engine::copying::Files;
use stack_faults::full_text;
use stack_images::compression::decoder;
use stack_images::pack::{Choice, Edit, Packer, disk_time};
use stack_images::tar_reader::{Entry, Kind, TarReader};
use stack_oci::{Digest, Hasher};

use crate::digests::Digests;
use crate::mode::changed;

/// The files of a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    /// The digest of names, owners, modes and content, excluding timestamps.
    pub digest: Digest,
    /// The pattern's matches, sorted by name.
    pub matches: Vec<Match>,
}

/// A file or directory in a source. Names need not be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Match {
    path: Vec<u8>,
    /// The file's name in the destination directory.
    pub name: Vec<u8>,
    pub form: Form,
}

/// How a match is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// Copied as is, and possibly renamed to the destination name.
    File,
    /// Only the directory's contents are copied.
    Directory,
    /// An archive that is extracted into the destination.
    Archive,
    /// Copied with its parent directories (`--parents`).
    Tree,
}

impl Match {
    fn open(&self, files: Files<'_>) -> Result<OwnedFd, String> {
        files.open_bytes(&self.path).map_err(|error| unreadable(&self.path, &error))
    }

    /// Adds this match to an archive under the directory `place`. `name` optionally renames a file.
    fn pack<W: Write>(
        &self,
        packer: &mut Packer<W>,
        files: Files<'_>,
        place: &str,
        name: Option<&str>,
    ) -> Result<(), String> {
        let held = self.open(files)?;
        let name = name.map_or(self.name.as_slice(), str::as_bytes);
        let path = if place.is_empty() { name.to_vec() } else { joined(place.as_bytes(), name) };
        // This match may overwrite a file from an earlier match, so earlier files are no longer safe hard link targets.
        packer.forget_hard_links();
        let packed = match self.form {
            Form::Directory => packer.contents(held.as_fd(), place.as_bytes()),
            Form::File | Form::Archive | Form::Tree => packer.tree(held.as_fd(), &path),
        };
        packed.map_err(|error| full_text(&error))
    }
}

/// Finds and hashes the files of a copy source.
pub fn examine(files: Files<'_>, step: &CopyStep, source: &CopySource, digests: Digests) -> Result<Shape, String> {
    let mut matches = match source {
        CopySource::Files { path, unpack, keep_parents, .. } => find(files, path, keep_parents.as_deref(), *unpack)?,
        // An inline file's content is already part of the step definition.
        CopySource::File(file) => {
            let one = Match { path: Vec::new(), name: file.name.clone().into_bytes(), form: Form::File };
            return Ok(Shape { digest: Digest::of(b""), matches: vec![one] });
        }
    };
    let excluded = excluded(step)?;
    matches.retain(|one| {
        matches!(one.form, Form::Directory | Form::Tree)
            || excluded.decide(&String::from_utf8_lossy(&one.name)) == Decision::Include
    });
    shape(files, matches, edit(step, None)?, digests)
}

/// Finds and hashes the files of a mount. The path is not a pattern, and a directory's owner and mode are included.
pub fn examine_mount(files: Files<'_>, path: &str, digests: Digests) -> Result<Shape, String> {
    let one = Match { path: path.into(), name: b"mount".to_vec(), form: Form::Tree };
    shape(files, vec![one], Box::new(|_| Choice::Write), digests)
}

fn shape(files: Files<'_>, matches: Vec<Match>, mut edit: Edit, digests: Digests) -> Result<Shape, String> {
    let mut packer = Packer::new(Hasher::new());
    packer.digests(Box::new(digests));
    packer.edit(Box::new(move |entry| {
        entry.modified = (0, 0);
        edit(entry)
    }));
    for one in &matches {
        // A file and a directory containing only that file produce the same archive but different destinations, so hash
        // the form too.
        packer.marker(format!("/{:?}", one.form).into_bytes()).map_err(|error| full_text(&error))?;
        one.pack(&mut packer, files, "", None)?;
    }
    Ok(Shape { digest: packer.finish().map_err(|error| full_text(&error))?.finish(), matches })
}

/// Writes the files matched by a source to an archive. If a match is an archive to extract, it must be the only match.
/// `name` renames a single file.
pub fn write(
    mut to: impl Write,
    files: Files<'_>,
    (step, source): (&CopyStep, &CopySource),
    matches: &[Match],
    name: Option<&str>,
) -> Result<(), String> {
    if let [one @ Match { form: Form::Archive, .. }] = matches {
        let copied = reopened(&one.open(files)?).and_then(|mut file| io::copy(&mut file, &mut to));
        return copied.and_then(|_| to.flush()).map_err(|error| full_text(&error));
    }
    let mut packer = Packer::new(to);
    match source {
        CopySource::Files { .. } => {
            packer.edit(edit(step, name)?);
            matches.iter().try_for_each(|one| one.pack(&mut packer, files, "", name))?;
        }
        CopySource::File(file) => {
            let mode = step.mode.as_deref().and_then(|mode| changed(mode, 0o644, false)).unwrap_or(0o644);
            let entry = described(name.unwrap_or(&file.name), file.content.len() as u64, mode);
            let archive = packer.archive();
            let written = archive.entry(&entry).and_then(|()| archive.write_all(file.content.as_bytes()));
            written.map_err(|error| full_text(&error))?;
        }
    }
    packer.finish().map(drop).map_err(|error| full_text(&error))
}

/// Writes a match directly into a layer at a path that does not exist yet. Returns false if a file name has a special
/// meaning in layers, in which case the layer is unusable.
pub fn write_fresh(
    packer: &mut Packer<&mut dyn Write>,
    files: Files<'_>,
    step: &CopyStep,
    one: &Match,
    (place, name): (&str, Option<&str>),
    owner: Option<(u32, u32)>,
) -> Result<bool, String> {
    let is_usable = Arc::new(AtomicBool::new(true));
    let (mut edit, seen, prefix) =
        (edit(step, name)?, Arc::clone(&is_usable), place.len() + usize::from(!place.is_empty()));
    packer.edit(Box::new(move |entry: &mut Entry| {
        // Patterns apply to source paths.
        let whole = std::mem::take(&mut entry.path);
        entry.path = whole.get(prefix..).unwrap_or_default().to_vec();
        let choice = edit(entry);
        entry.path = whole;
        let last = entry.path.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty());
        if last.is_some_and(|last| last.starts_with(b".wh.")) {
            seen.store(false, Ordering::Relaxed);
        }
        if let Some((user, group)) = owner {
            (entry.user, entry.group) = (user, group);
        }
        choice
    }));
    one.pack(packer, files, place, name)?;
    Ok(is_usable.load(Ordering::Relaxed))
}

fn excluded(step: &CopyStep) -> Result<Ignore, String> {
    Ignore::from_patterns(step.exclude.iter().map(String::as_str)).map_err(|error| error.to_string())
}

/// Applies `--chmod` and `--exclude`. Patterns do not apply to a file's new name.
fn edit(step: &CopyStep, name: Option<&str>) -> Result<Edit, String> {
    let ignore = excluded(step)?;
    let (excludes, mode) = (!step.exclude.is_empty() && name.is_none(), step.mode.clone());
    Ok(Box::new(move |entry: &mut Entry| {
        if excludes {
            match ignore.decide(String::from_utf8_lossy(&entry.path).trim_end_matches('/')) {
                Decision::Include => {}
                Decision::Exclude => return Choice::Skip,
                Decision::ExcludeAll => return Choice::SkipAll,
            }
        }
        if let Some(mode) = mode.as_deref().filter(|_| entry.kind != Kind::Symlink) {
            entry.mode = changed(mode, entry.mode, entry.kind == Kind::Directory).unwrap_or(entry.mode);
        }
        Choice::Write
    }))
}

pub fn described(name: &str, size: u64, mode: u32) -> Entry {
    let (seconds, nanoseconds) = disk_time();
    Entry {
        path: name.as_bytes().to_vec(),
        kind: Kind::File,
        link: Vec::new(),
        mode,
        user: 0,
        group: 0,
        modified: (seconds, u32::try_from(nanoseconds).unwrap_or_default()),
        device: (0, 0),
        size,
        segments: None,
        attributes: std::collections::BTreeMap::new(),
    }
}

fn reopened(held: &OwnedFd) -> io::Result<File> {
    File::open(format!("/proc/self/fd/{}", held.as_raw_fd()))
}

fn is_archive(held: &OwnedFd) -> bool {
    let first = |file: File| Some(TarReader::new(decoder(file).ok()?).next_entry().ok()?.is_some());
    reopened(held).ok().and_then(first).unwrap_or(false)
}

fn joined(directory: &[u8], name: &[u8]) -> Vec<u8> {
    [directory, b"/", name].concat()
}

fn unreadable(path: &[u8], error: &io::Error) -> String {
    let path = String::from_utf8_lossy(path);
    match is_missing(error) {
        true => format!("{path}: not found in the build context, stage or image, or excluded by .dockerignore"),
        false => format!("cannot open {path}: {error}"),
    }
}

/// The sorted entries of a directory, each with whether it is a real directory (not a symlink). Empty for a
/// non-directory.
fn entries(files: Files<'_>, path: &[u8]) -> Result<Vec<(Vec<u8>, bool)>, String> {
    let read = || {
        let (held, mut all) = (files.open_bytes(path)?, Vec::new());
        for entry in std::fs::read_dir(format!("/proc/self/fd/{}", held.as_raw_fd()))? {
            let entry = entry?;
            all.push((entry.file_name().into_vec(), entry.file_type()?.is_dir()));
        }
        all.sort();
        Ok(all)
    };
    read().or_else(|error| if is_missing(&error) { Ok(Vec::new()) } else { Err(unreadable(path, &error)) })
}

/// Collects a directory and all its subdirectories.
fn directories(files: Files<'_>, path: &[u8], all: &mut Vec<Vec<u8>>) -> Result<(), String> {
    all.push(path.to_owned());
    let mut below = entries(files, path)?.into_iter().filter(|(_, is_directory)| *is_directory);
    below.try_for_each(|(name, _)| directories(files, &joined(path, &name), all))
}

/// Expands a glob with `*`, `?` and `[]`. `parents` is an optional pattern relative to `path`; if it is set, matches
/// keep their parent directories.
fn find(files: Files<'_>, path: &str, parents: Option<&str>, unpack: bool) -> Result<Vec<Match>, String> {
    let base = path.trim_end_matches('/');
    let whole = parents.map_or_else(|| path.to_owned(), |pattern| format!("{base}/{pattern}"));
    let (mut paths, mut has_wildcard) = (vec![Vec::new()], false);
    for part in whole.split('/').filter(|part| !part.is_empty()) {
        let (mut next, is_wildcard) = (Vec::new(), part.contains(['*', '?', '[', '\\']));
        for above in &paths {
            if part == "**" && parents.is_some() {
                directories(files, above, &mut next)?;
            } else if is_wildcard {
                // A wildcard may match nothing, but the directory that precedes the first wildcard must exist.
                if !has_wildcard && parents.is_none() {
                    files.open_bytes(above).map_err(|error| unreadable(above, &error))?;
                }
                let fitting = entries(files, above)?.into_iter().filter(|(name, _)| fits(part.as_bytes(), name));
                next.extend(fitting.map(|(name, _)| joined(above, &name)));
            } else {
                next.push(joined(above, part.as_bytes()));
            }
        }
        (paths, has_wildcard) = (next, has_wildcard || is_wildcard);
    }
    let is_link = |path: &[u8]| parents.is_none() && files.link(&String::from_utf8_lossy(path)).is_some();
    let mut found = Vec::new();
    for path in paths {
        let held = match files.open_bytes(&path) {
            // Skip wildcard expansions that lead through a file or symlink to a missing path. A match that is itself a
            // dangling symlink is still an error.
            Err(error) if is_missing(&error) && has_wildcard && !is_link(&path) => continue,
            held => held.map_err(|error| unreadable(&path, &error))?,
        };
        let name = match parents {
            Some(_) => path.strip_prefix(base.as_bytes()).unwrap_or(&path).strip_prefix(b"/"),
            None => path.rsplit(|byte| *byte == b'/').next(),
        };
        let status = nix::sys::stat::fstat(&held).map_err(|error| unreadable(&path, &error.into()))?;
        let form = match status.st_mode & nix::libc::S_IFMT {
            _ if parents.is_some() => Form::Tree,
            nix::libc::S_IFDIR => Form::Directory,
            nix::libc::S_IFREG if unpack && is_archive(&held) => Form::Archive,
            _ => Form::File,
        };
        found.push(Match { name: name.unwrap_or_default().to_vec(), path, form });
    }
    Ok(found)
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Whether a name matches a pattern, following Go's `filepath.Match`.
fn fits(mut pattern: &[u8], mut name: &[u8]) -> bool {
    // Backtracking point: where the last `*` can consume one more byte.
    let mut again = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            (again, pattern) = (Some((rest, name)), rest);
        } else if pattern.is_empty() && name.is_empty() {
            return true;
        } else if let Some(next) = one(pattern, name) {
            (pattern, name) = next;
        } else if let Some((rest, [_, others @ ..])) = again {
            (again, pattern, name) = (Some((rest, others)), rest, others);
        } else {
            return false;
        }
    }
}

/// Matches one pattern element and returns the rest of the pattern and name.
fn one<'p, 'n>(pattern: &'p [u8], name: &'n [u8]) -> Option<(&'p [u8], &'n [u8])> {
    let (first, others) = name.split_first()?;
    match pattern {
        [b'?', rest @ ..] => {
            // The character may span several bytes.
            let end = others.iter().position(|byte| byte & 0xC0 != 0x80).unwrap_or(others.len());
            Some((rest, others.get(end..)?))
        }
        [b'[', rest @ ..] => {
            let end = rest.iter().skip(1).position(|byte| *byte == b']')? + 1;
            let (class, rest) = (rest.get(..end)?, rest.get(end + 1..)?);
            let (negated, class) = class.strip_prefix(b"^").map_or((false, class), |class| (true, class));
            (contains(class, *first) != negated).then_some((rest, others))
        }
        [b'\\', letter, rest @ ..] | [letter, rest @ ..] => (letter == first).then_some((rest, others)),
        [] => None,
    }
}

fn contains(mut class: &[u8], byte: u8) -> bool {
    while let Some((&low, rest)) = class.split_first() {
        if let [b'-', high, rest @ ..] = rest {
            if (low..=*high).contains(&byte) {
                return true;
            }
            class = rest;
        } else {
            if low == byte {
                return true;
            }
            class = rest;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_names() {
        for (pattern, name, expected) in [
            ("*", "a", true),
            ("*.txt", "a.txt", true),
            ("*.txt", "a.md", false),
            ("a?c", "abc", true),
            ("a?c", "aüc", true),
            ("a?c", "ac", false),
            ("[a-c]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("[", "[", false),
        ] {
            assert_eq!(fits(pattern.as_bytes(), name.as_bytes()), expected, "{pattern} {name}");
        }
    }
}
