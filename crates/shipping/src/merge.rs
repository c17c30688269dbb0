//! Pure. The three-way merge of shipped files with the content of a volume.
//!
//! Invariant: an entry is replaced or removed only if it still has the content that was shipped.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::shipping::{Conflict, ConflictKind, Entry, Listing, SINGLE_FILE};

use crate::source::is_placeholder;
use crate::{ancestors, split};

/// Files that mark a data directory of PostgreSQL, MySQL or MariaDB, MongoDB, or Redis. A developer's local database is
/// often in the same `./data`, and mixing its files into the production database would corrupt it.
const DATABASE_MARKERS: [&str; 4] = ["PG_VERSION", "ibdata1", "WiredTiger", "appendonly.aof.manifest"];

pub(crate) fn is_database_marker(name: &str) -> bool {
    DATABASE_MARKERS.contains(&name)
}

/// SQLite commits to files with these suffixes and leaves the database file itself unchanged.
const SQLITE_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// The SQLite database that a file would belong to.
pub(crate) fn sqlite_database(path: &str) -> Option<&str> {
    SQLITE_SUFFIXES.iter().find_map(|suffix| path.strip_suffix(suffix))
}

/// Selects shipped files that are treated as container data, and are therefore kept even if the client has changed or
/// removed them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Keep<'a> {
    /// Files that a container wrote before a client shipped the same content.
    pub adopted: &'a BTreeSet<String>,
    /// Keep everything, because the client's directory is an empty placeholder for data.
    pub all: bool,
}

/// The changes to a volume.
#[derive(Debug, Default)]
pub(crate) struct Merge {
    /// Paths to remove. They are removed before any writes, in reverse order.
    pub remove: BTreeSet<String>,
    /// Entries to create, or to replace by renaming.
    pub write: Listing,
    pub chmod: BTreeMap<String, u32>,
    pub conflicts: Vec<Conflict>,
    /// The base listing for the next merge. For a conflict it keeps the old entry, so that the conflict is reported
    /// until it is resolved.
    pub base: Listing,
    /// The value of [`Keep::adopted`] for the next merge.
    pub adopted: BTreeSet<String>,
}

/// Whether two entries have the same content. Owners and modes are ignored, because entrypoints set them on every
/// start.
pub(crate) fn same_content(one: Option<&Entry>, other: Option<&Entry>) -> bool {
    match (one, other) {
        (None, None) | (Some(Entry::Directory { .. }), Some(Entry::Directory { .. })) => true,
        (Some(Entry::File { digest: one, .. }), Some(Entry::File { digest: other, .. })) => one == other,
        (Some(Entry::Symlink { target: one }), Some(Entry::Symlink { target: other })) => one == other,
        _ => false,
    }
}

fn mode(entry: Option<&Entry>) -> Option<u32> {
    match entry? {
        Entry::Directory { mode } | Entry::File { mode, .. } => Some(*mode),
        Entry::Symlink { .. } | Entry::Other => None,
    }
}

const fn is_directory(entry: Option<&Entry>) -> bool {
    matches!(entry, Some(Entry::Directory { .. }))
}

/// The entries that a container created or changed.
fn data<'a>(base: &'a Listing, found: &'a Listing) -> impl Iterator<Item = &'a str> {
    let changed = found.iter().filter(|(path, entry)| !path.is_empty() && !same_content(base.get(*path), Some(entry)));
    changed.map(|(path, _)| path.as_str())
}

/// Whether a container created, changed or removed anything.
pub(crate) fn is_written(base: &Listing, found: &Listing) -> bool {
    data(base, found).next().is_some() || base.keys().any(|path| !found.contains_key(path))
}

/// `base` is the previously shipped listing, `desired` the new one, and `found` the volume's content.
pub(crate) fn merge(base: &Listing, desired: &Listing, found: &Listing, keep: Keep<'_>) -> Merge {
    let mut merge = Merge { base: base.clone(), adopted: keep.adopted.clone(), ..Merge::default() };
    let is_kept = |path: &str| {
        let is_file = found.contains_key(path) && !is_directory(found.get(path));
        let goes = desired.get(path).is_none_or(|entry| is_directory(Some(entry)));
        is_file && (goes && keep.all && !is_placeholder(path) || keep.adopted.contains(path))
    };
    let written: BTreeSet<&str> = data(base, found).collect();
    let kept: BTreeSet<&str> = base.keys().map(String::as_str).filter(|path| is_kept(path)).collect();
    let with_data: BTreeSet<&str> = written.iter().chain(&kept).copied().flat_map(ancestors).collect();
    let open_databases: BTreeSet<&str> = written.union(&kept).copied().filter_map(sqlite_database).collect();
    if with_data.contains("") && found.contains_key(SINGLE_FILE) != desired.contains_key(SINGLE_FILE) {
        merge.conflict("", ConflictKind::Type);
        return merge;
    }
    if keep.all && !kept.is_empty() {
        merge.conflict("", ConflictKind::Emptied);
    }
    let markers = found.keys().map(|path| split(path)).filter(|(_, name)| is_database_marker(name));
    let databases: BTreeSet<&str> = markers.map(|(path, _)| path).filter(|path| with_data.contains(path)).collect();
    // Nothing under these paths is changed.
    let mut blocked: BTreeSet<&str> = BTreeSet::new();
    for path in base.keys().chain(desired.keys()).collect::<BTreeSet<_>>() {
        let (old, new, present) = (base.get(path), desired.get(path), found.get(path));
        if old == new || ancestors(path).any(|above| blocked.contains(above)) {
            continue;
        }
        let is_replaced = |above: &&str| {
            found.contains_key(*above) && !is_directory(found.get(*above)) && !merge.write.contains_key(*above)
        };
        let obstacle = if same_content(present, new) {
            if let Some(desired) = mode(new).filter(|_| mode(present) == mode(old)) {
                merge.chmod.insert(path.clone(), desired);
            }
            if written.contains(path.as_str()) {
                merge.adopted.insert(path.clone());
            }
            None
        } else if same_content(old, new) {
            None
        } else if kept.contains(path.as_str()) {
            new.map(|_| (path.as_str(), ConflictKind::Modified))
        } else if open_databases.contains(sqlite_database(path).unwrap_or(path))
            || sqlite_database(path).is_some_and(|database| written.contains(database) || kept.contains(database))
        {
            Some((path.as_str(), ConflictKind::Database))
        } else if let Some(database) = ancestors(path).filter(|above| databases.contains(above)).last() {
            Some((database, ConflictKind::Database))
        } else if let Some(above) = ancestors(path).find(is_replaced) {
            Some((above, ConflictKind::Modified))
        } else if present.is_some() && !same_content(present, old) {
            Some((path.as_str(), if old.is_some() { ConflictKind::Modified } else { ConflictKind::Created }))
        } else if with_data.contains(path.as_str()) {
            // A directory that contains data is kept. That is a conflict only if something else should replace it.
            new.map(|_| (path.as_str(), ConflictKind::Modified))
        } else {
            merge.replace(path, old, desired, found);
            None
        };
        if let Some((at, kind)) = obstacle {
            merge.conflict(at, kind);
            blocked.insert(at);
        } else if let Some(new) = new {
            merge.base.insert(path.clone(), new.clone());
        }
    }
    // An entry that is kept but no longer shipped is treated as container data from now on.
    merge.base.retain(|path, _| desired.contains_key(path));
    merge.adopted.retain(|path| desired.contains_key(path));
    merge
}

impl Merge {
    fn conflict(&mut self, path: &str, kind: ConflictKind) {
        self.conflicts.push(Conflict { path: path.to_owned(), kind });
    }

    fn replace(&mut self, path: &str, old: Option<&Entry>, desired: &Listing, found: &Listing) {
        let (new, present) = (desired.get(path), found.get(path));
        self.adopted.remove(path);
        if present.is_some() && (new.is_none() || is_directory(present) || is_directory(new)) {
            self.remove.insert(path.to_owned());
        }
        let Some(mut entry) = new.cloned() else { return };
        if let (Entry::File { mode: desired, .. }, Some(Entry::File { mode: own, .. })) = (&mut entry, present)
            && Some(*own) != mode(old)
        {
            *desired = *own;
        }
        self.write.insert(path.to_owned(), entry);
        for above in ancestors(path).filter(|above| !found.contains_key(*above)) {
            self.write.extend(desired.get(above).map(|entry| (above.to_owned(), entry.clone())));
        }
    }
}
