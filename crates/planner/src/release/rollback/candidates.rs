//! Pure. What the history of a stack says about each release as the target of a rollback.

use std::collections::BTreeSet;

use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::{ServiceName, StackSpec};

use super::Scope;
use crate::release::Release;
use crate::release::history::{Version, is_same_service, with_counts_of};
use crate::state::Stack;

/// A version that is more than a change of replica counts. One without a record is assumed to work.
#[derive(Clone, Copy)]
pub(super) struct Released<'a> {
    pub(super) revision: u64,
    pub(super) spec: &'a StackSpec,
    pub(super) record: Option<&'a Release>,
    /// The version that it has replaced, which may be a scaling.
    former: Option<&'a StackSpec>,
}

impl Released<'_> {
    fn is(&self, kind: ReleaseKind) -> bool {
        self.record.is_some_and(|record| record.kind == kind)
    }

    fn includes(&self, name: &ServiceName) -> bool {
        self.record.is_some_and(|record| record.services.contains(name))
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.record.is_some_and(|record| record.outcome == ReleaseOutcome::Succeeded)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.record.is_some_and(|record| record.outcome.is_failure())
    }
}

/// The releases of a stack, newest first.
pub(super) struct History<'a> {
    pub(super) all: Vec<Released<'a>>,
    pub(super) latest: Released<'a>,
    pub(super) scope: Scope<'a>,
}

impl<'a> History<'a> {
    pub(super) fn new(stack: &'a Stack, scope: Scope<'a>) -> Option<Self> {
        let versions = stack.versions.iter().rev().filter(|version| !version.scaled);
        let released = |version: &'a Version| Released {
            revision: version.revision,
            spec: version.spec.as_deref().unwrap_or(&stack.spec),
            record: version.release.as_ref(),
            former: stack
                .versions
                .iter()
                .rfind(|one| one.revision < version.revision)
                .and_then(|one| one.spec.as_deref()),
        };
        let all: Vec<Released<'a>> = versions.map(released).collect();
        Some(Self { latest: *all.first()?, all, scope })
    }

    /// Whether a release has what the latest one has.
    pub(super) fn is_current(&self, one: &Released<'_>) -> bool {
        match self.scope {
            Scope::Latest => one.spec == self.latest.spec,
            Scope::Stack => {
                with_counts_of(one.spec, self.latest.spec) == *self.latest.spec
                    && (one.spec == self.latest.spec
                        || !one.spec.services.keys().any(|name| self.changes_count(one, name)))
            }
            // The release of another service carries the count that this one was scaled to.
            Scope::Service(name) => {
                is_same_service(&with_counts_of(one.spec, self.latest.spec), self.latest.spec, name)
                    && !self.has_set_count(one, name)
            }
        }
    }

    /// Whether a release of the service itself has changed its count after `one`.
    fn has_set_count(&self, one: &Released<'_>, name: &ServiceName) -> bool {
        let mode = |released: &Released<'_>| released.spec.services.get(name).map(|service| service.mode);
        let own = self.all.iter().find(|later| later.record.is_none_or(|record| record.services.contains(name)));
        own.is_some_and(|own| own.revision > one.revision && mode(own) != mode(one)) && self.changes_count(one, name)
    }

    /// Whether a release after `one` has done more to the count of a service than to carry that of a scaling.
    fn changes_count(&self, one: &Released<'_>, name: &ServiceName) -> bool {
        let mode = |spec: &StackSpec| spec.services.get(name).map(|service| service.mode);
        let mut later = self.all.iter().take_while(|later| later.revision > one.revision);
        later.any(|later| later.former.is_none_or(|former| mode(former) != mode(later.spec)))
    }

    pub(super) fn is_proven(&self, one: &Released<'_>) -> bool {
        let Some(record) = one.record else { return true };
        match self.scope {
            Scope::Stack => record.is_good(),
            Scope::Service(name) => !record.unproven.contains(name),
            // An older release would undo more than the latest one.
            Scope::Latest => self.failures(one).is_empty() && self.may_be_base(one),
        }
    }

    /// The services of a release that must be taken from earlier ones.
    pub(super) fn failures(&self, one: &Released<'_>) -> BTreeSet<ServiceName> {
        let unproven = one.record.into_iter().flat_map(|record| record.unproven.difference(&record.recovered));
        unproven.filter(|name| !self.is_left_alone(one, name)).cloned().collect()
    }

    /// Whether a release may be restored, apart from its failed services. The undo of a partial release leaves the others as
    /// they are, even after a failure. Any undo returns to a failed release that has recovered as a whole.
    pub(super) fn may_be_base(&self, one: &Released<'_>) -> bool {
        let is_partial = || !self.latest.spec.services.keys().all(|name| self.is_attempted(name));
        let is_earlier = || self.attempts().all(|attempt| attempt.revision > one.revision);
        let has_recovered =
            one.record.is_some_and(|record| !record.recovered.is_empty() && record.recovered == record.unproven);
        one.has_succeeded()
            || (self.scope == Scope::Latest && one.has_failed() && (has_recovered || is_partial()) && is_earlier())
    }

    /// The latest release, and the failed ones that it resumes.
    fn attempts(&self) -> impl Iterator<Item = &Released<'a>> {
        let pairs = self.all.iter().zip(self.all.iter().skip(1));
        let resumed = pairs.take_while(|(later, one)| later.is(ReleaseKind::Retry) && one.has_failed());
        resumed.map(|(_, one)| one).chain([&self.latest])
    }

    /// Whether the undo of the latest release is not about a service, which `one` has in its present form.
    fn is_left_alone(&self, one: &Released<'_>, name: &ServiceName) -> bool {
        self.scope == Scope::Latest
            && !self.is_attempted(name)
            && is_same_service(&with_counts_of(one.spec, self.latest.spec), self.latest.spec, name)
    }

    fn is_attempted(&self, name: &ServiceName) -> bool {
        self.attempts().any(|attempt| attempt.includes(name))
    }

    /// Whether a rollback has replaced the whole of a release that was not known to work.
    fn has_undone_failure(&self, rollback: &Released<'_>) -> bool {
        let before = self.all.iter().find(|one| one.revision < rollback.revision).and_then(|one| one.record);
        before.is_some_and(|before| {
            let mut own =
                before.services.difference(&before.inherited).filter(|name| rollback.spec.services.contains_key(*name));
            before.unproven.iter().any(|name| rollback.includes(name)) && own.all(|name| rollback.includes(name))
        })
    }

    /// Whether a release was superseded before anything was known against it.
    pub(super) fn may_work(&self, record: &Release) -> bool {
        !record.outcome.is_failure()
            && match self.scope {
                // A partial release still contains the services that failed before it.
                Scope::Stack => record.unproven.is_subset(&record.services),
                Scope::Service(name) => record.services.contains(name),
                Scope::Latest => false,
            }
    }

    /// The revision that a rollback has restored. That of a Docker client names none, and restores one service.
    fn restored_by(&self, one: &Released<'_>) -> Option<u64> {
        let older = || self.all.iter().filter(|other| other.revision < one.revision);
        let record = one.record.filter(|record| record.kind == ReleaseKind::Rollback)?;
        let has = |spec: &StackSpec, name| is_same_service(&with_counts_of(spec, one.spec), one.spec, name);
        let of_service = || {
            let name = record.services.iter().find(|name| one.former.is_some_and(|former| !has(former, name)))?;
            older().find(|other| has(other.spec, name))
        };
        record.target.or_else(|| Some(older().find(|other| other.spec == one.spec).or_else(of_service)?.revision))
    }

    pub(super) fn was_undone(&self, one: &Released<'_>) -> bool {
        let mut later = self.all.iter().filter(|later| later.revision > one.revision && !later.has_failed());
        later.any(|later| {
            let is_affected = match self.scope {
                Scope::Stack => true,
                Scope::Service(name) => later.includes(name),
                Scope::Latest => false,
            };
            is_affected && self.restored_by(later).is_some_and(|restored| restored < one.revision)
        })
    }

    /// The rollback that the scope owes its present definition to, and the revision that it has restored.
    pub(super) fn last_rollback(&self) -> Option<(Released<'a>, u64)> {
        let arrival = match self.scope {
            Scope::Stack | Scope::Latest => self.attempts().find(|one| !one.is(ReleaseKind::Retry)),
            Scope::Service(_) => self.all.iter().take_while(|one| self.is_current(one)).last(),
        };
        // The abort of a rollback returns to what the user wanted to leave.
        let is_cancelled = |one: &Released<'_>| {
            one.is(ReleaseKind::Rollback)
                && one.record.is_some_and(|record| record.outcome == ReleaseOutcome::RolledBack)
        };
        let before = self.all.iter().find(|one| Some(one.revision) < arrival.map(|arrival| arrival.revision));
        let restored = self.restored_by(arrival?)?;
        // That of a service's rollback may instead complete it.
        let cancelled = before.filter(|one| is_cancelled(one) && self.restored_by(one) != Some(restored));
        (self.scope == Scope::Latest || cancelled.is_none()).then_some((*arrival?, restored))
    }

    /// Whether a rollback has restored all services.
    pub(super) fn is_whole(&self, rollback: &Released<'_>, restored: u64) -> bool {
        let target = self.all.iter().find(|one| one.revision == restored);
        target.is_some_and(|target| with_counts_of(target.spec, rollback.spec) == *rollback.spec)
            || (rollback.spec.services.keys().all(|name| rollback.includes(name))
                && !self.leaves_out(rollback, restored))
    }

    /// The rollback of one service also answers for those of the release that it has superseded, without restoring them. Nor does
    /// it bring back a removed one.
    fn leaves_out(&self, rollback: &Released<'_>, restored: u64) -> bool {
        let comparable = |one: &Released<'_>| with_counts_of(one.spec, rollback.spec);
        let target = self.all.iter().find(|one| one.revision == restored).map(comparable);
        let before = self.all.iter().find(|one| one.revision < rollback.revision).map(comparable);
        let Some(((target, before), record)) = target.zip(before).zip(rollback.record) else { return false };
        let removed = target.services.keys().filter(|name| !rollback.spec.services.contains_key(*name));
        record
            .services
            .iter()
            .chain(removed)
            .any(|name| !is_same_service(&target, rollback.spec, name) && is_same_service(&before, rollback.spec, name))
    }

    /// A good release between the target and the last deploy that no rollback of the whole stack has undone.
    pub(super) fn passed_over(&self, target: u64) -> Option<u64> {
        let is_undone = |one: &Released<'_>| {
            self.all.iter().filter(|later| later.revision > one.revision).any(|later| {
                self.restored_by(later)
                    .is_some_and(|restored| restored < one.revision && self.is_whole(later, restored))
            })
        };
        let older = self.all.iter().skip_while(|one| one.is(ReleaseKind::Rollback)).skip(1);
        let mut good = older.filter(|one| one.revision > target && one.has_succeeded());
        good.find(|one| !self.is_current(one) && !is_undone(one)).map(|one| one.revision)
    }

    /// Whether `--to` has sent a rollback elsewhere than to the last success. Such a one can be aborted.
    fn has_named_target(&self, rollback: &Released<'_>, restored: u64) -> bool {
        let is_later_success =
            |one: &Released<'_>| (restored + 1..rollback.revision).contains(&one.revision) && one.has_succeeded();
        let is_unfit = |one: &Released<'_>| one.revision == restored && one.record.is_some() && !self.may_be_base(one);
        rollback.spec.services.keys().all(|name| rollback.includes(name))
            && self.all.iter().any(|one| is_later_success(one) || is_unfit(one))
    }

    /// Whether a rollback has left nothing to undo in the scope.
    pub(super) fn is_complete(&self, rollback: &Released<'_>, restored: u64) -> bool {
        let Some(latest) = self.latest.record else { return false };
        match self.scope {
            Scope::Stack => latest.unproven.is_empty() && self.is_whole(rollback, restored),
            Scope::Service(name) => !latest.unproven.contains(name),
            Scope::Latest => {
                !self.latest.has_failed()
                    && self.has_undone_failure(rollback)
                    && !self.leaves_out(rollback, restored)
                    && !self.has_named_target(rollback, restored)
            }
        }
    }
}
