//! Pure. The images stored in the cluster itself: pushed to its registry, or loaded, imported or built on a host.
//!
//! Names and tags are in the state; content is on hosts. The leader chooses hosts for copies, and each host reports the
//! copies that it has.

mod copies;
pub mod trust;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Digest, ManifestSummary, NodeId, ServiceKey, Timestamp, shipping};

use crate::images::trust::TrustRule;
use crate::rejected::Rejected;
use crate::state::State;

pub use copies::{RESTART, copies_of, needed_only_on, own, place, possible_copies, unfinished};
pub(crate) use copies::{forget_holders, set_keepers};

/// All images of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Images {
    /// The revision that last changed the placement of copies.
    pub generation: u64,
    /// By full name: `docker.io/team/app`.
    #[serde(default)]
    pub repositories: OrdMap<String, Repository>,
    /// The manifests of all repositories.
    #[serde(default)]
    pub manifests: OrdMap<Digest, StoredManifest>,
    /// Registry tokens, by name.
    #[serde(default)]
    pub tokens: OrdMap<String, RegistryToken>,
    /// Rules for signed images, by name.
    #[serde(default)]
    pub trust: OrdMap<String, TrustRule>,
}

impl Images {
    /// Whether no image or token has ever been added.
    #[must_use]
    pub fn is_untouched(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Repository {
    #[serde(default)]
    pub tags: OrdMap<String, Digest>,
    /// Maps each tag to the identity of the build that produced its image, if a host reported one.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub builds: OrdMap<String, Digest>,
    /// Its manifests, including untagged ones.
    #[serde(default)]
    pub manifests: OrdSet<Digest>,
}

/// A manifest, and the hosts that have its content.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredManifest {
    /// The blobs and manifests that it references.
    pub summary: Arc<ManifestSummary>,
    /// When it was added, or last gained or lost a tag.
    pub changed_at: Timestamp,
    /// The hosts that should have a copy. Set by the leader.
    #[serde(default)]
    pub keepers: OrdSet<NodeId>,
    /// The hosts that have a copy. Set by their agents.
    #[serde(default)]
    pub holders: OrdSet<NodeId>,
    /// Hosts that use the image in a build, and when their access expires.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub borrowers: OrdMap<NodeId, Timestamp>,
}

/// A token for the cluster's registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegistryToken {
    /// The digest of the random token.
    pub digest: Digest,
    /// The token may only pull.
    pub read_only: bool,
    pub created_at: Timestamp,
}

/// A manifest to add to a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewManifest {
    /// Its full name: `docker.io/team/app`.
    pub repository: String,
    /// `None` adds it by digest only.
    pub tag: Option<String>,
    pub digest: Digest,
    /// The blobs and manifests that it references.
    pub summary: Arc<ManifestSummary>,
    /// The host that has the manifest's content.
    pub node: NodeId,
    /// Do not overwrite an existing tag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_new: bool,
    /// The identity of the build that produced it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<Digest>,
}

/// The name prefix for images mirrored from other registries.
const MIRRORED: &str = "mirror/";

/// Whether a repository is mirrored from another registry.
#[must_use]
pub fn is_mirrored(name: &str) -> bool {
    name.starts_with(MIRRORED)
}

/// The full name of a mirrored repository.
#[must_use]
pub fn mirrored_name(path: &str) -> String {
    format!("{MIRRORED}{path}")
}

/// The registry API path for another registry's repository, given its full name. The path includes that registry.
#[must_use]
pub fn path_of_registry(name: &str) -> String {
    // Repository paths in the registry API cannot contain a colon.
    name.replacen(':', "_", 1)
}

/// The registry API path of a repository.
#[must_use]
pub fn path_of_name(name: &str) -> String {
    if let Some(path) = name.strip_prefix(MIRRORED) {
        return path.to_owned();
    }
    match name.strip_prefix("docker.io/") {
        Some(rest) => rest.strip_prefix("library/").unwrap_or(rest).to_owned(),
        None => path_of_registry(name),
    }
}

/// The digest that a tag points to. `repository` is a full name.
#[must_use]
pub fn tagged<'a>(state: &'a State, repository: &str, tag: &str) -> Option<&'a Digest> {
    state.images.repositories.get(repository)?.tags.get(tag)
}

/// The manifests of an image that contain a blob or document: the image itself or, for an index, its children.
fn parts<'a>(images: &'a Images, image: &Digest, blob: &Digest) -> Vec<&'a StoredManifest> {
    let Some(whole) = images.manifests.get(image) else { return Vec::new() };
    if image == blob || whole.summary.blobs.contains_key(blob) {
        return vec![whole];
    }
    let listed = whole.summary.manifests.iter().filter_map(|digest| Some((digest, images.manifests.get(digest)?)));
    listed
        .filter(|(digest, part)| *digest == blob || part.summary.blobs.contains_key(blob))
        .map(|(_, part)| part)
        .collect()
}

/// The hosts that have a blob of an image. `None` if the cluster does not store that image, or it has no such blob.
#[must_use]
pub fn holders(state: &State, image: &Digest, blob: &Digest) -> Option<BTreeSet<NodeId>> {
    let parts = parts(&state.images, image, blob);
    let all = parts.iter().flat_map(|part| part.holders.iter().copied()).collect();
    (!parts.is_empty()).then_some(all)
}

/// Whether a host should have a copy of an image or of part of it.
#[must_use]
pub fn keeps(state: &State, node: NodeId, image: &Digest) -> bool {
    state.images.manifests.get(image).is_some_and(|stored| stored.keepers.contains(&node))
}

/// Whether a host currently has build access to an image.
#[must_use]
pub fn borrows(state: &State, node: NodeId, image: &Digest) -> bool {
    let until = state.images.manifests.get(image).and_then(|stored| stored.borrowers.get(&node));
    until.is_some_and(|until| *until > state.time)
}

pub(crate) fn lend(state: &mut State, node: NodeId, images: &BTreeSet<Digest>, until: Timestamp) -> bool {
    let now = state.time;
    let mut any = false;
    for image in images {
        if let Some(stored) = state.images.manifests.get_mut(image) {
            keep(&mut stored.borrowers, |_, until| *until > now);
            stored.borrowers.insert(node, until);
            any = true;
        }
    }
    any
}

/// A service that runs an image or could roll back to it.
#[must_use]
pub fn user(state: &State, image: &Digest) -> Option<ServiceKey> {
    let is_it = |digest: Option<&Digest>| {
        let lists = |digest: &Digest| {
            digest == image
                || state.images.manifests.get(digest).is_some_and(|stored| stored.summary.manifests.contains(image))
        };
        digest.is_some_and(lists)
    };
    let uses = |(_, service): &(&ServiceKey, &crate::state::Service)| {
        let specs = std::iter::once(&service.spec)
            .chain(service.previous.as_ref().map(|previous| &previous.spec))
            .chain(service.rollout.stable().into_iter().map(|stable| &stable.spec));
        specs.flat_map(|spec| spec.container.image_digests()).any(|digest| is_it(Some(digest)))
    };
    state.services.iter().find(uses).map(|(key, _)| key.clone()).or_else(|| {
        let is_kept = is_shipped(state, image) || state.controllers_support(PROTOCOL_0_3);
        is_kept.then(|| previous_user(state, &is_it))?
    })
}

/// A service whose stack history references an image. A rollback could not pull that image from any other registry.
fn previous_user(state: &State, is_it: &dyn Fn(Option<&Digest>) -> bool) -> Option<ServiceKey> {
    let specs = state
        .stacks
        .values()
        .flat_map(|stack| stack.versions.iter().filter_map(|version| version.spec.as_ref()).chain([&stack.spec]));
    specs.into_iter().find_map(|spec| {
        let mut services = spec.services.iter();
        let (name, _) =
            services.find(|(_, service)| service.container.image_digests().any(|digest| is_it(Some(digest))))?;
        Some(ServiceKey { stack: spec.name.clone(), service: name.clone() })
    })
}

/// Whether a manifest holds the files of a relative mount.
#[must_use]
pub fn is_shipped(state: &State, manifest: &Digest) -> bool {
    state
        .images
        .repositories
        .get(shipping::REPOSITORY)
        .is_some_and(|repository| repository.manifests.contains(manifest))
}

pub(crate) fn put(state: &mut State, new: NewManifest) -> Result<bool, Rejected> {
    let NewManifest { repository, tag, digest, summary, node, only_new, build } = new;
    if !state.nodes.contains_key(&node) {
        return Err(Rejected::UnknownNode { node });
    }
    let present = state.images.repositories.get(&repository);
    if only_new && tag.as_ref().is_some_and(|tag| present.is_some_and(|present| present.tags.contains_key(tag))) {
        return Ok(false);
    }
    let has_tag = tag.as_ref().is_none_or(|tag| present.is_some_and(|present| present.tags.get(tag) == Some(&digest)));
    let has_manifest = present.is_some_and(|present| present.manifests.contains(&digest));
    let is_held = state.images.manifests.get(&digest).is_some_and(|stored| stored.holders.contains(&node));
    let noted = tag.as_ref().and_then(|tag| present?.builds.get(tag));
    let has_build = build.is_none() || tag.is_none() || noted == build.as_ref();
    if has_tag && has_manifest && is_held && has_build {
        return Ok(false);
    }
    let (revision, now) = (state.revision, state.time);
    // A restore uploads the content of known images, which must still look older than it.
    let is_new = tag.is_some() || !has_manifest || !state.controllers_support(PROTOCOL_0_4);
    let stored = state.images.manifests.entry(digest.clone()).or_insert_with(|| StoredManifest {
        summary,
        changed_at: now,
        keepers: OrdSet::new(),
        holders: OrdSet::new(),
        borrowers: OrdMap::new(),
    });
    if is_new {
        stored.changed_at = now;
    }
    stored.holders.insert(node);
    // Make the source host the first keeper, so that the image is not lost before the leader places copies.
    if stored.keepers.is_empty() {
        stored.keepers.insert(node);
    }
    let previous = tag.as_ref().and_then(|tag| tagged(state, &repository, tag)).cloned();
    if let Some(previous) = previous {
        touch(state, &previous);
    }
    let repository = state.images.repositories.entry(repository).or_default();
    repository.manifests.insert(digest.clone());
    if let Some(tag) = tag {
        match build {
            Some(build) => repository.builds.insert(tag.clone(), build),
            // Pushing the same image again keeps its build identity.
            None if has_tag => None,
            None => repository.builds.remove(&tag),
        };
        repository.tags.insert(tag, digest);
    }
    state.images.generation = revision;
    Ok(true)
}

/// Resets a manifest's age when it loses a tag.
fn touch(state: &mut State, digest: &Digest) {
    let (now, is_known) = (state.time, state.controllers_support(PROTOCOL_0_3));
    if is_known && let Some(stored) = state.images.manifests.get_mut(digest) {
        stored.changed_at = now;
    }
}

/// A manifest, its children, and their signatures.
fn family(state: &State, repository: &Repository, digest: &Digest) -> BTreeSet<Digest> {
    let summary = |digest: &Digest| state.images.manifests.get(digest).map(|stored| &stored.summary);
    let (mut family, mut new) = (BTreeSet::new(), vec![digest.clone()]);
    while let Some(next) = new.pop() {
        if family.insert(next.clone()) {
            new.extend(summary(&next).into_iter().flat_map(|summary| summary.manifests.iter().cloned()));
            let refers =
                |other: &&Digest| summary(other).is_some_and(|summary| summary.subject.as_ref() == Some(&next));
            new.extend(repository.manifests.iter().filter(refers).cloned());
        }
    }
    family
}

/// Removes a tag, or a manifest and all its tags, from a repository. With `sweep`, a manifest that loses its last tag
/// is also removed, with everything that only it references.
pub(crate) fn remove(state: &mut State, name: &str, target: &ImageTarget, sweep: bool) -> Result<bool, Rejected> {
    let missing = || Rejected::UnknownImage { image: target.in_repository(name) };
    let repository = state.images.repositories.get(name).ok_or_else(missing)?;
    let digest = match target {
        ImageTarget::Tag(tag) => repository.tags.get(tag).ok_or_else(missing)?.clone(),
        ImageTarget::Digest(digest) if repository.manifests.contains(digest) => digest.clone(),
        ImageTarget::Digest(_) => return Err(missing()),
    };
    let is_last = match target {
        ImageTarget::Tag(tag) => !repository.tags.iter().any(|(other, tagged)| other != tag && *tagged == digest),
        ImageTarget::Digest(_) => true,
    };
    let goes = matches!(target, ImageTarget::Digest(_)) || sweep && is_last;
    if goes && let Some(service) = user(state, &digest) {
        return Err(Rejected::ImageInUse { image: target.in_repository(name), service });
    }
    let mut spared = Vec::new();
    if state.controllers_support(PROTOCOL_0_3) {
        let family = if goes { family(state, repository, &digest) } else { BTreeSet::new() };
        spared.extend(repository.manifests.iter().filter(|other| !family.contains(*other)).cloned());
    }
    touch(state, &digest);
    if let Some(repository) = state.images.repositories.get_mut(name) {
        match target {
            ImageTarget::Tag(tag) => repository.tags.remove(tag),
            ImageTarget::Digest(_) => None,
        };
        if goes {
            keep(&mut repository.tags, |_, tagged| *tagged != digest);
            repository.manifests.remove(&digest);
        }
    }
    if sweep {
        drop_unneeded(state, name, &spared);
    }
    forget_unlisted(state);
    Ok(true)
}

/// Removes the manifests that are unreachable from a tag or from `spared`, either through an index or as a signature.
fn drop_unneeded(state: &mut State, name: &str, spared: &[Digest]) {
    let Images { repositories, manifests, .. } = &mut state.images;
    let Some(repository) = repositories.get_mut(name) else { return };
    let mut needed: OrdSet<Digest> = repository.tags.values().chain(spared).cloned().collect();
    loop {
        let before = needed.len();
        for digest in &repository.manifests {
            let Some(stored) = manifests.get(digest) else { continue };
            if needed.contains(digest) {
                needed.extend(stored.summary.manifests.iter().cloned());
            } else if stored.summary.subject.as_ref().is_some_and(|subject| needed.contains(subject)) {
                needed.insert(digest.clone());
            }
        }
        if needed.len() == before {
            break;
        }
    }
    let all: Vec<Digest> = repository.manifests.iter().cloned().collect();
    let gone: Vec<Digest> = all.into_iter().filter(|digest| !needed.contains(digest)).collect();
    let gone: Vec<Digest> = gone.into_iter().filter(|digest| user(state, digest).is_none()).collect();
    if let Some(repository) = state.images.repositories.get_mut(name) {
        for digest in gone {
            repository.manifests.remove(&digest);
        }
    }
}

/// Retains the entries that satisfy a condition.
fn keep<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, condition: impl Fn(&K, &V) -> bool) {
    let gone: Vec<K> = map.iter().filter(|(key, value)| !condition(key, value)).map(|(key, _)| key.clone()).collect();
    for key in gone {
        map.remove(&key);
    }
}

/// Deletes empty repositories, build identities of removed tags, and manifests that are in no repository.
fn forget_unlisted(state: &mut State) {
    let images = &mut state.images;
    let outdated = |repository: &Repository| repository.builds.keys().any(|tag| !repository.tags.contains_key(tag));
    let names = images.repositories.iter().filter(|(_, repository)| outdated(repository));
    for name in names.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        if let Some(Repository { tags, builds, .. }) = images.repositories.get_mut(&name) {
            keep(builds, |tag, _| tags.contains_key(tag));
        }
    }
    keep(&mut images.repositories, |_, repository| !repository.manifests.is_empty());
    let listed: BTreeSet<Digest> =
        images.repositories.values().flat_map(|repository| repository.manifests.iter().cloned()).collect();
    let before = images.manifests.len();
    keep(&mut images.manifests, |digest, _| listed.contains(digest));
    if images.manifests.len() != before {
        images.generation = state.revision;
    }
}

/// Removes untagged manifests that no service needs and that are unchanged since `before`. With `all`, also removes
/// tagged ones.
pub(crate) fn prune(state: &mut State, before: Timestamp, all: bool) -> bool {
    let had = state.images.clone();
    let names: Vec<String> = state.images.repositories.keys().cloned().collect();
    for name in names {
        // Mirrored images can be fetched again.
        if all || name.starts_with(MIRRORED) {
            let Some(repository) = state.images.repositories.get(&name) else { continue };
            let is_old =
                |digest: &Digest| state.images.manifests.get(digest).is_none_or(|stored| stored.changed_at <= before);
            let gone: BTreeSet<Digest> = repository
                .tags
                .values()
                .filter(|digest| is_old(digest) && user(state, digest).is_none())
                .cloned()
                .collect();
            if let Some(repository) = state.images.repositories.get_mut(&name) {
                keep(&mut repository.tags, |_, digest| !gone.contains(digest));
            }
        }
        // Keep recent manifests, whose tag may not have been pushed yet.
        let young =
            |digest: &&Digest| state.images.manifests.get(*digest).is_some_and(|stored| stored.changed_at > before);
        let Some(repository) = state.images.repositories.get(&name) else { continue };
        let kept: Vec<Digest> = repository.manifests.iter().filter(young).cloned().collect();
        // An index's children keep their old timestamps when the index loses its tag, so exempt them explicitly.
        let spared = if state.controllers_support(PROTOCOL_0_3) { kept.as_slice() } else { &[] };
        drop_unneeded(state, &name, spared);
        if let Some(repository) = state.images.repositories.get_mut(&name) {
            repository.manifests.extend(kept);
        }
    }
    forget_unlisted(state);
    state.images != had
}

/// A tag or a digest in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageTarget {
    Tag(String),
    Digest(Digest),
}

impl ImageTarget {
    fn in_repository(&self, name: &str) -> String {
        match self {
            Self::Tag(tag) => format!("{name}:{tag}"),
            Self::Digest(digest) => format!("{name}@{digest}"),
        }
    }
}

/// Records the full set of complete copies on a host.
pub(crate) fn report(state: &mut State, node: NodeId, present: &BTreeSet<Digest>) -> bool {
    let differs =
        |(digest, stored): &(&Digest, &StoredManifest)| stored.holders.contains(&node) != present.contains(*digest);
    let changed: Vec<Digest> =
        state.images.manifests.iter().filter(differs).map(|(digest, _)| digest.clone()).collect();
    for digest in &changed {
        let Some(stored) = state.images.manifests.get_mut(digest) else { continue };
        match present.contains(digest) {
            true => stored.holders.insert(node),
            false => stored.holders.remove(&node),
        };
    }
    !changed.is_empty()
}

/// Whether a report changes anything.
#[must_use]
pub fn report_changes_state(state: &State, node: NodeId, present: &BTreeSet<Digest>) -> bool {
    state.images.manifests.iter().any(|(digest, stored)| stored.holders.contains(&node) != present.contains(digest))
}

pub(crate) fn forget_node(state: &mut State, node: NodeId) {
    let with: Vec<Digest> = state
        .images
        .manifests
        .iter()
        .filter(|(_, stored)| {
            stored.keepers.contains(&node) || stored.holders.contains(&node) || stored.borrowers.contains_key(&node)
        })
        .map(|(digest, _)| digest.clone())
        .collect();
    for digest in with {
        if let Some(stored) = state.images.manifests.get_mut(&digest) {
            stored.keepers.remove(&node);
            stored.holders.remove(&node);
            stored.borrowers.remove(&node);
            state.images.generation = state.revision;
        }
    }
}
