//! Compares a pinned schema with the current one, regardless of Rust type names.
//!
//! Two definitions correspond if corresponding members refer to them. Only the roots, which nothing refers to, must be
//! searched for: by name, or else by structure. Each root needs its own counterpart, so that a similar type cannot hide
//! a change.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::schema::{Definition, Flags, Member, Schema};

/// These flags may be dropped but not added. All others may be added but not dropped.
const RESTRICTIONS: [&str; 3] = ["closed", "omitted", "required"];

#[derive(Debug, Default)]
pub struct Changes {
    /// Changes that would break stored data, an older peer or a user's program.
    pub breaking: BTreeSet<String>,
    pub additions: BTreeSet<String>,
}

pub fn compare(pinned: &Schema, present: &Schema) -> Changes {
    let mut comparison = Comparison::new(pinned, present);
    let mut unmatched = roots(pinned);
    let searches: [fn(&str, &str) -> bool; 3] = [has_same_path, has_same_name, |_, _| true];
    for is_candidate in searches {
        // Match the closest pairs first, or a changed type could take an unchanged one's counterpart.
        unmatched.sort_by_cached_key(|root| comparison.best(root, is_candidate).map(|(distance, _)| distance));
        unmatched.retain(|root| {
            let best = comparison.best(root, is_candidate);
            best.inspect(|(_, label)| comparison.definitions(root, label)).is_none()
        });
    }
    for root in unmatched {
        if present.0.contains_key(root) && !comparison.matched.contains(root) {
            comparison.definitions(root, root);
            continue;
        }
        let members = Vec::from_iter(pinned.0[root].members.keys().cloned()).join(", ");
        comparison.changes.breaking.insert(format!("{root}: nothing has its members any more ({members})"));
    }
    for label in present.0.keys().filter(|label| !comparison.matched.contains(label.as_str())) {
        comparison.changes.additions.insert(format!("{label} is new"));
    }
    comparison.changes
}

/// Ignores digits, which only number a module's functions and `json!` objects, and shift when one is added.
fn has_same_path(old: &str, new: &str) -> bool {
    let is_significant = |byte: &u8| !byte.is_ascii_digit();
    old.bytes().filter(is_significant).eq(new.bytes().filter(is_significant))
}

fn has_same_name(old: &str, new: &str) -> bool {
    old.rsplit(':').next() == new.rsplit(':').next()
}

/// The definitions from which all others are reached.
fn roots(schema: &Schema) -> Vec<&str> {
    let references = |label: &str| schema.0[label].members.values().flat_map(Member::references);
    let referenced: BTreeSet<&str> = schema.0.keys().flat_map(|label| references(label)).collect();
    let mut labels: Vec<&str> = schema.0.keys().map(String::as_str).collect();
    // A referenced definition becomes a root only as part of a cycle that nothing else reaches.
    labels.sort_by_key(|label| referenced.contains(label));
    let mut reached = BTreeSet::new();
    labels.retain(|label| {
        let is_root = !reached.contains(label);
        let mut pending = vec![*label];
        while let Some(next) = pending.pop() {
            if reached.insert(next) {
                pending.extend(references(next));
            }
        }
        is_root
    });
    labels
}

/// The counts of breaking changes, reached definitions and additions. A root that reaches more is closer, so it claims
/// its nested definitions before a smaller root of the same shape can.
type Distance = (usize, Reverse<usize>, usize);

struct Comparison<'a> {
    pinned: &'a Schema,
    present: &'a Schema,
    visited: BTreeSet<(&'a str, &'a str)>,
    /// The current definitions that have a pinned counterpart.
    matched: BTreeSet<&'a str>,
    changes: Changes,
}

impl<'a> Comparison<'a> {
    fn new(pinned: &'a Schema, present: &'a Schema) -> Self {
        Self { pinned, present, visited: BTreeSet::new(), matched: BTreeSet::new(), changes: Changes::default() }
    }

    fn best(&self, root: &'a str, is_candidate: fn(&str, &str) -> bool) -> Option<(Distance, &'a str)> {
        let old = &self.pinned.0[root];
        let is_similar = |new: &Definition| {
            let shared = old.members.keys().filter(|name| new.members.contains_key(*name)).count();
            old.kind == new.kind && shared * 2 >= old.members.len()
        };
        let candidates = self.present.0.iter().map(|(label, new)| (label.as_str(), new));
        candidates
            .filter(|(label, new)| is_candidate(root, label) && is_similar(new) && !self.matched.contains(label))
            .map(|(label, _)| {
                let mut trial = Self::new(self.pinned, self.present);
                trial.definitions(root, label);
                let Changes { breaking, additions } = trial.changes;
                ((breaking.len(), Reverse(trial.visited.len()), additions.len()), label)
            })
            .min()
    }

    fn definitions(&mut self, label: &'a str, new_label: &'a str) {
        if !self.visited.insert((label, new_label)) {
            return;
        }
        self.matched.insert(new_label);
        let (old, new) = (&self.pinned.0[label], &self.present.0[new_label]);
        if old.kind != new.kind {
            self.changes.breaking.insert(format!("{label}: was {}, is {}", old.kind, new.kind));
        }
        self.flags(label, &old.flags, &new.flags);
        for (name, member) in &old.members {
            let location = format!("{label}: `{name}`");
            match new.members.get(name) {
                Some(new_member) => self.members(&location, member, new_member),
                None => {
                    self.changes.breaking.insert(format!("{location} was removed or renamed"));
                }
            }
        }
        for (name, member) in new.members.iter().filter(|(name, _)| !old.members.contains_key(*name)) {
            if member.flags.contains("required") && old.flags.contains("reads") {
                self.changes.breaking.insert(format!("{label}: `{name}` is new and has no default"));
            } else {
                self.changes.additions.insert(format!("{label}: `{name}` is new"));
            }
        }
    }

    fn members(&mut self, location: &str, old: &'a Member, new: &'a Member) {
        self.flags(location, &old.flags, &new.flags);
        if old.outline() == new.outline() {
            old.references().zip(new.references()).for_each(|(old, new)| self.definitions(old, new));
        } else {
            self.changes.breaking.insert(format!("{location} was {}, is {}", old.outline(), new.outline()));
        }
    }

    fn flags(&mut self, location: &str, old: &Flags, new: &Flags) {
        for flag in old.symmetric_difference(new) {
            let is_added = new.contains(flag);
            let is_breaking = is_added == RESTRICTIONS.contains(&flag.as_str());
            let changes = if is_breaking { &mut self.changes.breaking } else { &mut self.changes.additions };
            changes.insert(format!("{location} {} [{flag}]", if is_added { "gained" } else { "lost" }));
        }
    }
}
