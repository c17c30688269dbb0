//! Pure. A persistent map for large values.

use std::borrow::Borrow;
use std::ops::{Index, RangeBounds};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// A change of an [`OrdMap`] copies, and a comparison visits, all values in the same tree node. Here those are only pointers.
#[derive(Debug, Clone)]
pub struct SharedMap<K: Ord, V>(OrdMap<K, Shared<V>>);

#[derive(Debug, Clone)]
struct Shared<V>(Arc<V>);

impl<V: PartialEq> PartialEq for Shared<V> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
    }
}

impl<K: Ord, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one map is an unchanged copy of the other.
    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.0.contains_key(key)
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key).map(|value| &*value.0)
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        self.0.get_key_value(key).map(|(key, value)| (key, &*value.0))
    }

    /// Copies the value if another map shares it.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key).map(|value| Arc::make_mut(&mut value.0))
    }

    pub fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, Shared(Arc::new(value)));
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<Arc<V>>
    where
        K: Borrow<Q>,
    {
        self.0.remove(key).map(|value| value.0)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.0.iter().map(|(key, value)| (key, &*value.0))
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &V)> {
        self.0.range::<_, K>(range).map(|(key, value)| (key, &*value.0))
    }

    /// The changes that turn this map into `other`, at a cost that is proportional to them if both have a common origin.
    pub fn diff<'a, 'b>(&'a self, other: &'b Self) -> impl Iterator<Item = DiffItem<'a, 'b, K, V>>
    where
        V: PartialEq,
    {
        self.0.diff(&other.0).map(|item| match item {
            DiffItem::Add(key, value) => DiffItem::Add(key, &*value.0),
            DiffItem::Remove(key, value) => DiffItem::Remove(key, &*value.0),
            DiffItem::Update { old, new } => DiffItem::Update { old: (old.0, &*old.1.0), new: (new.0, &*new.1.0) },
        })
    }
}

impl<K: Ord + Clone + Borrow<Q>, V: Clone, Q: Ord + ?Sized> Index<&Q> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        &self.0[key].0
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self(entries.into_iter().map(|(key, value)| (key, Shared(Arc::new(value)))).collect())
    }
}

type Side<'a, K, V> = Option<(&'a K, &'a V)>;

/// The entry before and after a difference.
pub(crate) const fn sides<'a, 'b, K, V>(item: DiffItem<'a, 'b, K, V>) -> (Side<'a, K, V>, Side<'b, K, V>) {
    match item {
        DiffItem::Add(key, value) => (None, Some((key, value))),
        DiffItem::Update { old, new } => (Some(old), Some(new)),
        DiffItem::Remove(key, value) => (Some((key, value)), None),
    }
}
