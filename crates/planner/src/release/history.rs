//! Pure. The recent versions of each stack. Secret and config contents are kept as long
//! as a version references them. No history is kept while a controller runs an older release, because its state would
//! diverge.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::release::ReleaseOutcome;
use stack_model::spec::NetworkSpec;
use stack_model::swarm::AS_SENT;
use stack_model::{ContentId, FileKind, RequestId, ServiceName, SharedFile, StackName, StackSpec, Timestamp};

use crate::command::Entry;
use crate::release::Release;
use crate::state::{Stack, State};

/// The number of versions kept in addition to the current one.
const MAX_VERSIONS: usize = 10;
/// The maximum total size of previous versions in bytes, including secret and config contents that only they reference.
const MAX_BYTES: u64 = 4 << 20;

/// One version of a stack.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Version {
    /// The revision that created it.
    pub revision: u64,
    pub time: Timestamp,
    /// The operator's name, `local` for the local socket, or `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
    /// Only replica counts changed, and not through a deploy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scaled: bool,
    /// `None` for the stack's current specification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<Arc<StackSpec>>,
    /// `None` if it only scales, or was recorded before the controllers supported releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
}

/// What a new version is.
pub(crate) enum NewVersion {
    /// A change of replica counts.
    Scale,
    /// Any other change. It has no release while a controller does not support them.
    Change(Option<Release>),
    /// A release that continues the last version, and replaces it in the history.
    Continuation(Release),
}

/// Records a new version of a stack. `before` is the previous stack, if it existed.
pub(crate) fn note(state: &mut State, name: &StackName, before: Option<&Stack>, entry: &Entry, new: NewVersion) {
    if !state.controllers_support(PROTOCOL_0_2) {
        return;
    }
    let mut versions = before.map(|stack| stack.versions.clone()).unwrap_or_default();
    let (scaled, replaces_last, release) = match new {
        // Consecutive scale operations collapse into one version.
        NewVersion::Scale => (true, versions.last().is_some_and(|last| last.scaled), None),
        NewVersion::Change(release) => (false, false, release),
        NewVersion::Continuation(release) => (false, true, Some(release)),
    };
    let (revision, time, by, request) = (state.revision, state.time, entry.by.clone(), entry.request.clone());
    let version = Version { revision, time, by, request, scaled, spec: None, release };
    if replaces_last {
        versions.pop();
    } else if let Some(before) = before {
        let unknown = || Version { revision: before.revision, time: before.updated_at, ..Version::default() };
        let mut last = versions.pop().unwrap_or_else(unknown);
        last.spec = Some(Arc::clone(&before.spec));
        versions.push(last);
    }
    versions.push(version);
    if let Some(stack) = state.stacks.get_mut(name) {
        stack.versions = versions;
    }
    trim(state, name);
}

/// Makes the networks and files that a stack has taken over its own in earlier versions too, which could not be restored otherwise.
pub(crate) fn take_over(state: &mut State, name: &StackName) {
    let Some(stack) = state.stacks.get(name).filter(|_| state.controllers_support(PROTOCOL_0_4)) else { return };
    let mut versions = stack.versions.clone();
    for spec in versions.iter_mut().filter_map(|version| version.spec.as_mut()) {
        let old = Arc::clone(spec);
        for (key, network) in old.networks.iter().filter(|(_, network)| network.external) {
            let full = name.full_name(network.name.as_ref(), key);
            if let Some(own) = state.networks.get(&full).filter(|one| one.stack.as_ref() == Some(name)) {
                let own = NetworkSpec { name: Some(full), ..NetworkSpec::clone(&own.spec) };
                Arc::make_mut(spec).networks.insert(key.clone(), own);
            }
        }
        for kind in [FileKind::Secret, FileKind::Config] {
            for (key, file) in old.files(kind).iter().filter(|(_, file)| file.external) {
                let (full, mut present) = (file.name.as_ref().unwrap_or(key), stack.spec.files(kind).iter());
                if !state.files(kind).contains_key(full)
                    && present.any(|(key, own)| !own.external && name.full_name(own.name.as_ref(), key) == *full)
                {
                    let own = SharedFile { name: Some(full.clone()), external: false, ..file.clone() };
                    Arc::make_mut(spec).files_mut(kind).insert(key.clone(), own);
                }
            }
        }
    }
    if let Some(stack) = state.stacks.get_mut(name) {
        stack.versions = versions;
    }
}

/// Drops a stack's oldest versions until it is within the count and size limits. The latest release and the rollback target
/// are always kept.
fn trim(state: &mut State, name: &StackName) {
    let Some(stack) = state.stacks.get(name) else { return };
    let previous = stack.versions.len().saturating_sub(1);
    let mut named: BTreeSet<ContentId> = contents(&stack.spec).cloned().collect();
    let mut bytes = 0_u64;
    let fits = |spec: &Arc<StackSpec>| {
        let new: Vec<&ContentId> = contents(spec).filter(|id| named.insert((*id).clone())).collect();
        let held = new.into_iter().filter_map(|id| state.contents.get(id)).map(|content| content.0.len() as u64);
        bytes = bytes.saturating_add(written_size(spec)).saturating_add(held.sum());
        bytes <= MAX_BYTES
    };
    let specs = stack.versions.iter().rev().filter_map(|version| version.spec.as_ref());
    let kept = specs.take(MAX_VERSIONS).map(fits).take_while(|fits| *fits).count();
    let first_kept = stack.versions.get(previous.saturating_sub(kept)).map_or(0, |version| version.revision);
    let latest = stack.latest_release().map(|(version, _)| version.revision);
    let [target, other] = if state.controllers_support(PROTOCOL_0_4) {
        last_good(stack)
    } else {
        let target = super::replay::last_successful(stack).filter(|_| latest.is_some());
        [target, target.and_then(|target| stack.release_at(target)).map(|(version, _)| version.revision)]
    };
    let mut protected: BTreeSet<u64> = [latest, target, other].into_iter().flatten().collect();
    if state.controllers_support(PROTOCOL_0_4) {
        protected.extend(last_successes(stack).filter(|revision| Some(*revision) > target));
    }
    if let Some(stack) = state.stacks.get_mut(name) {
        stack.versions.retain(|version| version.revision >= first_kept || protected.contains(&version.revision));
    }
}

/// The last successful release of each service before the latest one, for [`super::overlay`].
fn last_successes(stack: &Stack) -> impl Iterator<Item = u64> {
    let releases =
        stack.versions.iter().rev().filter_map(|version| Some((version.revision, version.release.as_ref()?)));
    let successes = releases.skip(1).filter(|(_, release)| release.outcome == ReleaseOutcome::Succeeded);
    let last = move |name| successes.clone().find(|(_, release)| release.services.contains(name));
    stack.spec.services.keys().filter_map(last).map(|(revision, _)| revision)
}

/// A specification without what only Docker clients read back, such as the counter of their restarts.
pub(super) fn definition(spec: &Arc<StackSpec>) -> Arc<StackSpec> {
    let mut spec = Arc::clone(spec);
    if spec.services.values().any(|service| service.labels.contains_key(AS_SENT)) {
        Arc::make_mut(&mut spec).services.values_mut().for_each(|service| _ = service.labels.remove(AS_SENT));
    }
    spec
}

/// The last good release before the latest one, and the last that also differs from it.
fn last_good(stack: &Stack) -> [Option<u64>; 2] {
    let mut releases = stack.versions.iter().rev().filter(|version| !version.scaled);
    let latest = releases.next().map(|version| definition(version.spec.as_ref().unwrap_or(&stack.spec)));
    let mut good = releases.filter(|version| version.release.as_ref().is_none_or(Release::is_good));
    [good.clone().next(), good.find(|version| version.spec.as_ref().map(definition) != latest)]
        .map(|found| Some(found?.revision))
}

/// The secret and config contents that a specification references.
pub(crate) fn contents(spec: &StackSpec) -> impl Iterator<Item = &ContentId> {
    let kinds = [FileKind::Secret, FileKind::Config];
    kinds.into_iter().flat_map(|kind| spec.files(kind).values()).filter_map(|file| file.content.as_ref())
}

impl Stack {
    /// The specification of the version that a revision created.
    #[must_use]
    pub fn spec_at(&self, revision: u64) -> Option<&StackSpec> {
        let version = self.versions.iter().find(|version| version.revision == revision)?;
        Some(version.spec.as_deref().unwrap_or(&self.spec))
    }

    /// Whether a service is now as it was at a revision. `None` if that has left the history.
    pub(crate) fn has_service_as_at(&self, revision: u64, name: &ServiceName) -> Option<bool> {
        Some(is_same_service(self.spec_at(revision)?, &self.spec, name))
    }
}

pub(super) fn with_counts_of(spec: &StackSpec, other: &StackSpec) -> StackSpec {
    let mut spec = spec.clone();
    for (name, service) in &mut spec.services {
        let count = other.services.get(name).and_then(|other| other.mode.slots());
        service.mode = count.and_then(|count| service.mode.with_slots(count)).unwrap_or(service.mode);
    }
    spec
}

/// Whether two versions of a stack differ, and only in replica counts.
#[must_use]
pub fn is_scaling(before: &StackSpec, after: &StackSpec) -> bool {
    before != after && with_counts_of(before, after) == *after
}

/// Whether a service and the files that it reads are identical in two versions of a stack.
pub(crate) fn is_same_service(one: &StackSpec, other: &StackSpec, name: &ServiceName) -> bool {
    one.services.get(name) == other.services.get(name) && files_of(one, name) == files_of(other, name)
}

pub(super) fn files_of(spec: &StackSpec, name: &ServiceName) -> [Vec<Option<ContentId>>; 2] {
    [FileKind::Secret, FileKind::Config].map(|kind| {
        let keys = spec.services.get(name).into_iter().flat_map(|service| service.file_keys(kind));
        keys.map(|key| spec.files(kind).get(key)?.content.clone()).collect()
    })
}

/// The serialized size of a value in the log and in snapshots.
#[must_use]
pub fn written_size(value: &impl Serialize) -> u64 {
    struct Count(u64);
    impl io::Write for Count {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 = self.0.saturating_add(bytes.len() as u64);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut count = Count(0);
    // A value that cannot be serialized is never proposed.
    serde_json::to_writer(&mut count, value).map_or(u64::MAX, |()| count.0)
}
