//! Pure. An index of containers by id, name and id prefix, with constant cost.

use std::collections::{BTreeMap, HashMap};

use crate::container::ContainerId;

#[derive(Debug)]
pub struct Index<T> {
    by_id: BTreeMap<ContainerId, (String, T)>,
    by_name: HashMap<String, ContainerId>,
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Self { by_id: BTreeMap::new(), by_name: HashMap::new() }
    }
}

impl<T> Index<T> {
    /// Adds or replaces a container.
    pub fn insert(&mut self, id: ContainerId, name: String, value: T) {
        self.remove(&id);
        // An unnamed container is indexed under its id, unless another container already uses that id as its name.
        self.by_name.entry(name.clone()).or_insert_with(|| id.clone());
        self.by_id.insert(id, (name, value));
    }

    pub fn remove(&mut self, id: &ContainerId) {
        if let Some((name, _)) = self.by_id.remove(id) {
            self.forget_name(id, &name);
        }
    }

    /// Renames a container. The name must be free.
    pub fn rename(&mut self, id: &ContainerId, name: &str) {
        let Some((own, _)) = self.by_id.get_mut(id) else { return };
        let before = std::mem::replace(own, name.to_owned());
        self.forget_name(id, &before);
        self.by_name.entry(name.to_owned()).or_insert_with(|| id.clone());
    }

    fn forget_name(&mut self, id: &ContainerId, name: &str) {
        if self.by_name.get(name) == Some(id) {
            self.by_name.remove(name);
        }
    }

    pub fn get(&self, id: &ContainerId) -> Option<&T> {
        self.by_id.get(id).map(|(_, value)| value)
    }

    /// The id of the container with this name.
    pub fn named(&self, name: &str) -> Option<&ContainerId> {
        self.by_name.get(name)
    }

    /// All values, sorted by id.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.by_id.values().map(|(_, value)| value)
    }

    /// Resolves a string by id, then name, then id prefix. Returns two values if the prefix is ambiguous.
    pub fn meant_by(&self, text: &str) -> Vec<&T> {
        let id = text.parse::<ContainerId>().ok();
        let whole = id.as_ref().and_then(|id| self.get(id));
        let named = || self.get(self.named(text.strip_prefix('/').unwrap_or(text))?);
        if let Some(exact) = whole.or_else(named) {
            return vec![exact];
        }
        let Some(first) = id else { return Vec::new() };
        let begun = self.by_id.range(first..).take_while(|(id, _)| id.as_str().starts_with(text));
        begun.take(2).map(|(_, (_, value))| value).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(all: &[(&str, &str)]) -> Index<String> {
        let mut index = Index::default();
        for (id, name) in all {
            index.insert(id.parse().unwrap(), (*name).to_owned(), (*id).to_owned());
        }
        index
    }

    #[test]
    fn lookup_by_id_name_and_prefix() {
        let all = index(&[("aa11", "bb"), ("bb22", "web"), ("bb33", "x"), ("cc", "cc")]);
        for (text, meant) in [
            ("bb22", &["bb22"][..]),
            ("bb", &["aa11"]),
            ("/web", &["bb22"]),
            ("aa", &["aa11"]),
            ("b", &["bb22", "bb33"]),
            ("cc", &["cc"]),
            ("nope", &[]),
            ("", &[]),
            ("/", &[]),
            ("a b", &[]),
        ] {
            assert_eq!(all.meant_by(text), meant, "{text}");
        }
    }

    #[test]
    fn names_follow_their_containers() {
        let mut all = index(&[("aa", "one"), ("bb", "two")]);
        let [aa, bb] = ["aa", "bb"].map(|id| id.parse::<ContainerId>().unwrap());
        all.rename(&aa, "three");
        assert_eq!((all.named("one"), all.named("three")), (None, Some(&aa)));
        all.rename(&bb, "one");
        assert_eq!(all.meant_by("one"), ["bb"]);
        all.remove(&aa);
        assert_eq!((all.named("three"), all.get(&aa)), (None, None));
        // An unnamed container is found by its id, regardless of other names.
        all.insert("one".parse().unwrap(), "one".to_owned(), "one".to_owned());
        assert_eq!((all.meant_by("one"), all.named("one")), (vec![&"one".to_owned()], Some(&bb)));
        all.remove(&"one".parse().unwrap());
        assert_eq!(all.named("one"), Some(&bb));
    }
}
