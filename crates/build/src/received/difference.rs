//! Pure. Diffs two file lists in a single pass.

use std::cmp::Ordering;

use stack_dockerfile::{Listed, ListedKind};

/// The sort order of a list: directories before their contents, names bytewise.
pub fn order(one: &str, other: &str) -> Ordering {
    one.split('/').cmp(other.split('/'))
}

/// Whether a path is inside a directory.
fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

/// One change to apply.
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    /// Remove a path recursively.
    Remove(String),
    /// Create or replace a path. An existing directory only gets its mode and mtime updated.
    Make(Listed),
}

/// Computes the changes. Files that differ only in mtime are left alone.
#[derive(Default)]
pub struct Difference {
    /// The ancestors of the current path, and whether each has been emitted.
    above: Vec<(Listed, bool)>,
    /// The most recently removed directory.
    removed: Option<String>,
    changes: Vec<Change>,
}

impl Difference {
    /// The changes for the next path, which is in one or both lists.
    pub fn next(&mut self, old: Option<&Listed>, new: Option<Listed>) -> Vec<Change> {
        if let Some(old) = old {
            let is_same = new.as_ref().is_some_and(|new| new.kind == old.kind && new.mode == old.mode);
            let stays = new.as_ref().is_some_and(|new| is_directory(new) && is_directory(old));
            if is_same {
                self.pass(new);
                return Vec::new();
            }
            if !stays && !self.removed.as_ref().is_some_and(|removed| is_below(&old.path, removed)) {
                self.enter(&old.path);
                self.changes.push(Change::Remove(old.path.clone()));
                self.removed = Some(old.path.clone());
            }
        }
        if let Some(new) = new {
            self.enter(&new.path);
            self.changes.push(Change::Make(new.clone()));
            if is_directory(&new) {
                self.above.push((new, true));
            }
        }
        std::mem::take(&mut self.changes)
    }

    fn pass(&mut self, unchanged: Option<Listed>) {
        if let Some(directory) = unchanged.filter(is_directory) {
            self.leave(&directory.path);
            self.above.push((directory, false));
        }
    }

    fn leave(&mut self, path: &str) {
        while self.above.last().is_some_and(|(directory, _)| !is_below(path, &directory.path)) {
            self.above.pop();
        }
    }

    /// Changing a directory's contents updates its mtime, so the mtime is set again.
    fn enter(&mut self, path: &str) {
        self.leave(path);
        if let Some((directory, is_made @ false)) = self.above.last_mut() {
            *is_made = true;
            self.changes.push(Change::Make(directory.clone()));
        }
    }
}

const fn is_directory(listed: &Listed) -> bool {
    matches!(listed.kind, ListedKind::Directory)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use stack_oci::Digest;

    use super::*;

    type Tree = BTreeMap<Vec<&'static str>, ListedKind>;

    /// Trees built from a few names, so that any two overlap heavily.
    fn tree() -> impl Strategy<Value = Tree> {
        let name = || prop::sample::select(vec!["a", "a-b", "b"]);
        let kind = (0..3u8).prop_map(|number| match number {
            0 => ListedKind::Link { target: "a".to_owned() },
            number => ListedKind::File { digest: Digest::of(&[number]), bytes: 1 },
        });
        prop::collection::vec((prop::collection::vec(name(), 1..4), kind), 0..12).prop_map(|files| {
            let mut tree = Tree::new();
            for (path, kind) in files {
                let above = (1..path.len()).map(|end| path[..end].to_vec());
                let is_free =
                    above.clone().all(|above| tree.get(&above).is_none_or(|kind| *kind == ListedKind::Directory));
                if is_free && !tree.contains_key(&path) {
                    tree.extend(above.map(|above| (above, ListedKind::Directory)));
                    tree.insert(path, kind);
                }
            }
            tree
        })
    }

    fn listed((path, kind): (&Vec<&'static str>, &ListedKind)) -> Listed {
        Listed { path: path.join("/"), mode: 0o644, modified: (0, 0), kind: kind.clone() }
    }

    proptest! {
        #[test]
        fn applying_the_changes_yields_the_new_tree(old in tree(), new in tree()) {
            let mut files: BTreeMap<String, ListedKind> =
                old.iter().map(listed).map(|listed| (listed.path, listed.kind)).collect();
            let mut difference = Difference::default();
            let mut paths: Vec<&Vec<&str>> = old.keys().chain(new.keys()).collect();
            paths.sort();
            paths.dedup();
            for path in paths {
                let before = old.get_key_value(path).map(listed);
                for change in difference.next(before.as_ref(), new.get_key_value(path).map(listed)) {
                    match change {
                        Change::Remove(path) => {
                            prop_assert!(files.remove(&path).is_some(), "{path} is there once");
                            files.retain(|other, _| !is_below(other, &path));
                        }
                        Change::Make(made) => {
                            let above = made.path.rsplit_once('/').map(|(above, _)| above.to_owned());
                            prop_assert!(above.is_none_or(|above| files.get(&above) == Some(&ListedKind::Directory)));
                            files.insert(made.path, made.kind);
                        }
                    }
                }
            }
            let expected: BTreeMap<String, ListedKind> =
                new.iter().map(listed).map(|listed| (listed.path, listed.kind)).collect();
            prop_assert_eq!(files, expected);
        }
    }

    #[test]
    fn directories_come_before_their_content() {
        let mut paths = ["a-b", "a/b", "a", "a/b/c", "b", "a!"];
        paths.sort_by(|one, other| order(one, other));
        assert_eq!(paths, ["a", "a/b", "a/b/c", "a!", "a-b", "b"]);
    }
}
