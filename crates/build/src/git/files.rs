//! Writes the files of a commit to a directory.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};

use super::directory::{self, Head, Tracked, hexadecimal};
use super::pack::{Id, Kind, Pack};
use super::wire::Name;

/// The tree mode of a submodule.
const LINK: u32 = 0o160_000;
/// Maximum directory depth.
const MAX_NESTING: usize = 256;

/// A submodule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Module {
    /// The submodule's directory.
    pub path: PathBuf,
    /// The submodule's URL, which may be relative.
    pub url: String,
    /// The commit that the submodule is pinned to.
    pub commit: String,
}

/// Selects what to check out.
pub struct Checkout {
    pub name: Name,
    /// Check out only this subdirectory.
    pub directory: Option<String>,
    /// If set, also write a `.git` directory with this remote URL.
    pub remote: Option<String>,
}

fn damaged(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

fn id(text: &str) -> io::Result<Id> {
    let wrong = || damaged(format!("`{text}` is not a valid hash"));
    let mut id = Id::default();
    if text.len() != 40 || !text.is_ascii() {
        return Err(wrong());
    }
    for (index, byte) in id.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * index..2 * index + 2).unwrap_or_default(), 16).map_err(|_| wrong())?;
    }
    Ok(id)
}

struct Entry {
    mode: u32,
    name: Vec<u8>,
    id: Id,
}

/// The entries of a tree.
fn entries(pack: &mut Pack, tree: &Id) -> io::Result<Vec<Entry>> {
    let object = pack.get(tree)?;
    if object.kind != Kind::Tree {
        return Err(damaged("expected a tree object"));
    }
    let (mut rest, mut all) = (object.content.as_slice(), Vec::new());
    while !rest.is_empty() {
        let entry = || {
            let space = rest.iter().position(|byte| *byte == b' ')?;
            let (mode, after) = rest.split_at_checked(space)?;
            let after = after.get(1..)?;
            let end = after.iter().position(|byte| *byte == 0)?;
            let (name, after) = after.split_at_checked(end)?;
            let (id, after) = after.get(1..)?.split_first_chunk::<20>()?;
            let mode = u32::from_str_radix(std::str::from_utf8(mode).ok()?, 8).ok()?;
            Some((Entry { mode, name: name.to_vec(), id: *id }, after))
        };
        let (entry, after) = entry().ok_or_else(|| damaged("malformed tree object"))?;
        let is_special =
            matches!(entry.name.as_slice(), b"" | b"." | b"..") || entry.name.eq_ignore_ascii_case(b".git");
        if is_special || entry.name.contains(&b'/') {
            return Err(damaged(format!("invalid file name `{}`", String::from_utf8_lossy(&entry.name))));
        }
        all.push(entry);
        rest = after;
    }
    Ok(all)
}

/// Checks out a commit, or one of its subdirectories, into an empty directory. Returns its submodules.
pub fn write(pack: &mut Pack, requested: &Checkout, to: &Path) -> io::Result<Vec<Module>> {
    let mut commit = id(&requested.name.commit)?;
    let mut object = pack.get(&commit)?;
    let header = |content: &[u8], name: &str| {
        let first = content.split(|byte| *byte == b'\n').next().unwrap_or_default();
        std::str::from_utf8(first).ok().and_then(|line| line.strip_prefix(name)).map(|line| line.trim().to_owned())
    };
    while object.kind == Kind::Tag {
        let next = header(&object.content, "object ").ok_or_else(|| damaged("malformed tag object"))?;
        commit = id(&next)?;
        object = pack.get(&commit)?;
    }
    let tree = header(&object.content, "tree ").filter(|_| object.kind == Kind::Commit);
    let root = id(&tree.ok_or_else(|| damaged("the object is not a commit"))?)?;
    let mut tree = root;
    let mut above = PathBuf::new();
    for name in requested.directory.as_deref().unwrap_or_default().split('/').filter(|name| !matches!(*name, "" | "."))
    {
        let found =
            entries(pack, &tree)?.into_iter().find(|entry| entry.name == name.as_bytes() && entry.mode == 0o40000);
        tree = found.ok_or_else(|| damaged(format!("the repository has no directory `{name}`")))?.id;
        above.push(name);
    }
    let mut tracked = Vec::new();
    put(pack, &tree, to, Path::new(""), &mut tracked, 0)?;
    let is_link = |one: &&Tracked| one.mode == LINK;
    let links: Vec<_> = tracked.iter().filter(is_link).map(|one| (one.path.clone(), hexadecimal(&one.id))).collect();
    // A subdirectory checkout gets no `.git` directory.
    if let Some(remote) = requested.remote.as_deref().filter(|_| above.as_os_str().is_empty()) {
        let Name { name, hash, .. } = &requested.name;
        let hash = id(hash)?;
        let is_plain = name.starts_with("refs/") && !name.contains(char::is_control);
        let is_shallow =
            object.content.windows(8).take_while(|part| !part.starts_with(b"\n\n")).any(|part| part == b"\nparent ");
        let reference = is_plain.then_some((name.as_str(), &hash));
        directory::write(pack, &to.join(".git"), &Head { commit: &commit, is_shallow, reference, remote }, tracked)?;
    }
    if links.is_empty() {
        return Ok(Vec::new());
    }
    let list = entries(pack, &root)?.into_iter().find(|entry| entry.name == b".gitmodules");
    let list = list.map(|entry| pack.get(&entry.id)).transpose()?;
    let list = list.map(|object| String::from_utf8_lossy(&object.content).into_owned()).unwrap_or_default();
    let urls = urls(&list);
    let module = |(path, commit): (PathBuf, String)| {
        // As with git, a submodule without a URL stays an empty directory.
        let url = urls.iter().find(|(of, _)| Path::new(of) == above.join(&path))?.1.clone();
        Some(Module { path, url, commit })
    };
    Ok(links.into_iter().filter_map(module).collect())
}

/// Creates every entry exclusively (failing if it exists), so that a symlink cannot redirect later writes.
fn put(
    pack: &mut Pack,
    tree: &Id,
    root: &Path,
    path: &Path,
    tracked: &mut Vec<Tracked>,
    depth: usize,
) -> io::Result<()> {
    if depth > MAX_NESTING {
        return Err(damaged("directories are nested too deeply"));
    }
    for Entry { mode, name, id } in entries(pack, tree)? {
        let path = path.join(std::ffi::OsStr::from_bytes(&name));
        let place = root.join(&path);
        let mode = match mode {
            0o40000 => {
                DirBuilder::new().mode(0o755).create(&place)?;
                put(pack, &id, root, &path, tracked, depth + 1)?;
                continue;
            }
            0o120_000 => {
                symlink(std::ffi::OsStr::from_bytes(&pack.get(&id)?.content), &place)?;
                mode
            }
            LINK => {
                fs::create_dir(&place)?;
                mode
            }
            _ => {
                let mode = if mode & 0o111 == 0 { 0o644 } else { 0o755 };
                OpenOptions::new()
                    .write(true)
                    .create_new(true)
                    .mode(mode)
                    .open(&place)?
                    .write_all(&pack.get(&id)?.content)?;
                0o100_000 | mode
            }
        };
        tracked.push(Tracked { path, mode, id });
    }
    Ok(())
}

/// The paths and URLs of a `.gitmodules` file.
fn urls(text: &str) -> Vec<(String, String)> {
    let (mut all, mut path, mut url) = (Vec::new(), None, None);
    for line in text.lines().map(str::trim).chain(["["]) {
        if line.starts_with('[') {
            all.extend(path.take().zip(url.take()));
        } else if let Some((name, value)) = line.split_once('=') {
            let value = Some(value.trim().trim_matches('"').to_owned());
            match name.trim() {
                "path" => path = value,
                "url" => url = value,
                _ => {}
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submodules_are_found() {
        let text = "[submodule \"a\"]\n\tpath = lib/a\n\turl = ../a.git\n[submodule \"b\"]\n\turl = \"https://b/b.git\"\n\tpath = b\n";
        let expected = [("lib/a", "../a.git"), ("b", "https://b/b.git")];
        assert_eq!(urls(text), expected.map(|(path, url)| (path.to_owned(), url.to_owned())));
    }
}
