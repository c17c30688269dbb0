//! Pure. Selects the version that a rollback restores. A release that failed is restored only if the user names it.

use stack_model::lifecycle::DependencyCondition;
use stack_model::release::ReleaseOutcome;
use stack_model::{FileKind, ServiceName, StackSpec};

use crate::release::Release;
use crate::release::history::{Version, is_same_service};
use crate::state::Stack;

/// Whether a service runs once for each version: a job, or a service whose completion another one awaits.
#[must_use]
pub fn runs_once(stack: &StackSpec, name: &ServiceName) -> bool {
    let dependencies = stack.services.values().filter_map(|service| service.depends_on.get(name));
    stack.services.get(name).is_some_and(|service| service.mode.is_job() && service.schedule.is_none())
        || dependencies.into_iter().any(|dependency| dependency.condition == DependencyCondition::Completed)
}

impl Stack {
    /// The revision of the last release that replaced tasks newer than a restored backup. The versions before it may not suit
    /// the data, so a rollback restores one only if the user names it.
    #[must_use]
    pub fn rollback_limit(&self) -> Option<u64> {
        let follows_restore = |version: &&Version| version.release.as_ref().is_some_and(|one| one.follows_restore);
        self.versions.iter().rfind(follows_restore).map(|version| version.revision)
    }

    /// The previous versions that a rollback may choose by itself.
    fn candidates(&self) -> impl Iterator<Item = (&Version, &StackSpec, Option<&Release>)> {
        let limit = self.rollback_limit();
        self.previous_versions().filter(move |(version, ..)| Some(version.revision) >= limit)
    }

    /// The previous versions, newest first, each with the release whose outcome applies to it.
    fn previous_versions(&self) -> impl Iterator<Item = (&Version, &StackSpec, Option<&Release>)> {
        self.versions.iter().rev().filter_map(|version| {
            let release = self.release_at(version.revision).map(|(_, release)| release);
            Some((version, version.spec.as_deref()?, release))
        })
    }

    /// The newest previous version that differs from the current one and is known to work. A version without a release record
    /// is assumed to work.
    #[must_use]
    pub fn last_successful(&self) -> Option<(&Version, &StackSpec)> {
        let is_good = |release: &Release| release.outcome == ReleaseOutcome::Succeeded && release.unproven.is_empty();
        let found = self.candidates().find(|(_, spec, release)| release.is_none_or(is_good) && **spec != *self.spec);
        found.map(|(version, spec, _)| (version, spec))
    }

    /// The rollback target and its revision: the given revision, or else the last successful version, or else the last one that
    /// has not failed.
    #[must_use]
    pub fn version(&self, revision: Option<u64>) -> Option<(u64, &StackSpec)> {
        // A partial release still contains the services that failed before it.
        let may_work =
            |release: &Release| !release.outcome.is_failure() && release.unproven.is_subset(&release.services);
        let found = match revision {
            Some(revision) => self.previous_versions().find(|(version, ..)| version.revision == revision),
            None => self.candidates().find(|(_, spec, release)| **spec != *self.spec && release.is_none_or(may_work)),
        };
        let successful = self.last_successful().filter(|_| revision.is_none());
        let found = successful.or(found.map(|(version, spec, _)| (version, spec)));
        found.map(|(version, spec)| (version.revision, spec))
    }

    /// Returns the current specification with one service reverted to its last working definition, and the revision that
    /// this definition comes from.
    #[must_use]
    pub fn with_previous_service(&self, name: &ServiceName) -> Option<(u64, StackSpec)> {
        self.spec.services.get(name)?;
        let find = |is_good: &dyn Fn(&Release) -> bool| {
            self.candidates().find(|(_, spec, release)| {
                spec.services.contains_key(name)
                    && !is_same_service(spec, &self.spec, name)
                    && release.is_none_or(is_good)
            })
        };
        let proven = find(&|release| release.outcome != ReleaseOutcome::InProgress && !release.unproven.contains(name));
        let may_work = |release: &Release| !release.outcome.is_failure() && release.services.contains(name);
        let (version, previous, _) = proven.or_else(|| find(&may_work))?;
        let mut spec = StackSpec::clone(&self.spec);
        spec.services.insert(name.clone(), previous.services.get(name)?.clone());
        // Its `pre_start` steps are part of its definition.
        spec.services.retain(|_, service| service.pre_start_of() != Some(name.as_str()));
        let steps = previous.services.iter().filter(|(_, service)| service.pre_start_of() == Some(name.as_str()));
        spec.services.extend(steps.map(|(step, service)| (step.clone(), service.clone())));
        // The service may need resources that were since removed from the stack. Resources that still exist keep their
        // current definition for the other services, except for files that only this service reads.
        let others = |kind: FileKind, key: &str| {
            let all = self.spec.services.iter();
            let mut others = all.filter(|(other, spec)| *other != name && spec.pre_start_of() != Some(name.as_str()));
            others.any(|(_, other)| other.file_keys(kind).any(|used| used == key))
        };
        for (key, network) in &previous.networks {
            spec.networks.entry(key.clone()).or_insert_with(|| network.clone());
        }
        for (key, volume) in &previous.volumes {
            spec.volumes.entry(key.clone()).or_insert_with(|| volume.clone());
        }
        for kind in [FileKind::Secret, FileKind::Config] {
            for (key, file) in previous.files(kind) {
                if !spec.files(kind).contains_key(key) || !others(kind, key) {
                    spec.files_mut(kind).insert(key.clone(), file.clone());
                }
            }
        }
        Some((version.revision, spec))
    }
}
