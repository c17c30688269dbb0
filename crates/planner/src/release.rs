//! Pure. The release records in a stack's history.
//!
//! A stack has at most one release in progress. The leader ends it with a [`Verdict`], or the next release supersedes it and takes
//! over its services. An outcome never changes afterwards.

pub mod failed_jobs;
pub mod history;
pub mod overlay;
pub(crate) mod replay;
pub mod rollback;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::{Milliseconds, ServiceName, Timestamp};

use crate::release::history::{NewVersion, Version};
use crate::rollout::verdict::{LateEvidence, Verdict};
use crate::state::Stack;
use crate::volumes::groups::BATCH_WINDOW;

/// How long tasks must be ready before their release succeeds, unless the client chooses a time.
pub const DEFAULT_MIN_READY: Milliseconds = Milliseconds::from_seconds(2);

/// The settings of a new release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReleaseOptions {
    pub kind: ReleaseKind,
    pub message: Option<String>,
    /// The Git commit of the stack files.
    pub commit: Option<String>,
    /// Roll back all its services if one fails.
    pub atomic: bool,
    /// Replace the tasks of unchanged services too.
    pub force: bool,
    /// How long its tasks must be ready.
    pub min_ready: Option<Milliseconds>,
    /// Judge the stack again if it is unchanged but its latest release failed.
    pub retry: bool,
    /// Continue failed updates, and replace their failed tasks.
    pub resume: bool,
    /// The request may be one of several that form one release.
    pub batch: bool,
    /// Another client has sent the previous request, so a release that has ended keeps its outcome.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub other_client: bool,
    /// For a rollback: the revision that it restores.
    pub target: Option<u64>,
    /// For a rollback: run the restored jobs instead of skipping them.
    pub run_jobs: bool,
}

/// The release that created a version of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Release {
    pub kind: ReleaseKind,
    pub message: Option<String>,
    pub commit: Option<String>,
    pub atomic: bool,
    pub min_ready: Milliseconds,
    pub batch: bool,
    /// It created the stack.
    pub is_first: bool,
    /// It replaced tasks that were newer than a restored backup, so the version before it is not the one that ran.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follows_restore: bool,
    /// For a rollback: the revision that it restores.
    pub target: Option<u64>,
    /// The services that its outcome depends on.
    pub services: BTreeSet<ServiceName>,
    /// For an atomic release: those of them that it has only taken over from the release that it superseded.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub inherited: BTreeSet<ServiceName>,
    /// The services whose definitions in this version are not known to work, including those that an earlier release left so.
    pub unproven: BTreeSet<ServiceName>,
    /// For a failed release: those of them that worked by the next deploy. The undo of that one returns to them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub recovered: BTreeSet<ServiceName>,
    /// The scheduled jobs whose runs in their definition had only failed when the next release began.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_jobs: BTreeSet<ServiceName>,
    pub outcome: ReleaseOutcome,
    /// Why it did not succeed.
    pub reason: Option<String>,
    /// The service that made it fail.
    pub failed_service: Option<ServiceName>,
    /// The release that superseded it or rolled it back.
    pub successor: Option<u64>,
    pub ended_at: Option<Timestamp>,
}

impl Release {
    pub(crate) fn end(&mut self, verdict: Verdict, now: Timestamp) {
        self.outcome = verdict.outcome;
        self.reason = verdict.reason;
        self.failed_service = verdict.failed_service;
        self.unproven.extend(verdict.unproven);
        self.ended_at = Some(now);
    }
}

impl Stack {
    /// The newest release up to a revision, with its version.
    #[must_use]
    pub fn release_at(&self, revision: u64) -> Option<(&Version, &Release)> {
        let version = self.versions.iter().rfind(|version| version.revision <= revision && !version.scaled)?;
        Some((version, version.release.as_ref()?))
    }

    /// The newest release, with its version.
    #[must_use]
    pub fn latest_release(&self) -> Option<(&Version, &Release)> {
        self.release_at(u64::MAX)
    }

    /// The release that has no outcome yet, with its version.
    #[must_use]
    pub fn release_in_progress(&self) -> Option<(&Version, &Release)> {
        self.latest_release().filter(|(_, release)| release.outcome == ReleaseOutcome::InProgress)
    }

    pub(crate) fn release_in_progress_mut(&mut self) -> Option<&mut Release> {
        self.latest_release_mut().filter(|release| release.outcome == ReleaseOutcome::InProgress)
    }

    fn latest_release_mut(&mut self) -> Option<&mut Release> {
        self.versions.iter_mut().rfind(|version| !version.scaled)?.release.as_mut()
    }
}

/// Creates the record of a new release, and supersedes the one in progress. `before` is `None` for a new stack. `evidence`,
/// with the failed jobs, is `None` for that too, and while a controller runs 0.3.
pub(crate) fn begin(
    mut before: Option<&mut Stack>,
    mut services: BTreeSet<ServiceName>,
    evidence: Option<(LateEvidence, BTreeSet<ServiceName>)>,
    (options, follows_restore): (ReleaseOptions, bool),
    (revision, now): (u64, Timestamp),
) -> NewVersion {
    let last =
        before.as_ref().and_then(|stack| stack.versions.last()).filter(|last| now.since(last.time) < BATCH_WINDOW);
    let is_open = |last: &Release| !options.other_client || last.outcome == ReleaseOutcome::InProgress;
    let continued = last.and_then(|last| last.release.clone()).filter(is_open);
    let continued = continued.filter(|last| options.batch && last.batch && last.services.is_disjoint(&services));
    let (mut inherited, mut atomic) = (BTreeSet::new(), options.atomic);
    if let Some(last) = &continued {
        services.extend(last.services.iter().cloned());
    } else if let Some(last) = before.as_mut().and_then(|stack| stack.release_in_progress_mut()) {
        // Its rollouts go on, so the new release answers for them.
        inherited.extend(last.services.difference(&services).filter(|_| options.atomic && evidence.is_some()).cloned());
        services.extend(last.services.iter().cloned());
        // A job that renews a certificate knows nothing of the deploy that it meets.
        let was_atomic = last.atomic && evidence.is_some();
        atomic |= was_atomic && options.kind == ReleaseKind::FileUpdate;
        let is_unguarded = was_atomic && !atomic && options.kind != ReleaseKind::Rollback;
        let consequence = if is_unguarded { ", and is not atomic: a failure will not be rolled back" } else { "" };
        let reason = Some(format!("release {revision} started before it ended{consequence}"));
        let unproven = last.services.clone();
        last.end(Verdict { outcome: ReleaseOutcome::Superseded, reason, failed_service: None, unproven }, now);
        last.successor = Some(revision);
    }
    let (mut unproven, (LateEvidence { recovered, disproved }, failed_jobs)) =
        (BTreeSet::new(), &evidence.unwrap_or_default());
    if let Some(last) = before.as_mut().and_then(|stack| stack.latest_release_mut()) {
        last.failed_jobs.clone_from(failed_jobs);
        // A failed release stays unfit as the target of `stack rollback`.
        if last.outcome == ReleaseOutcome::Succeeded {
            last.unproven = &(&last.unproven - recovered) | disproved;
        } else if last.outcome == ReleaseOutcome::Failed
            && disproved.is_empty()
            && !matches!(options.kind, ReleaseKind::Rollback | ReleaseKind::Retry)
        {
            last.recovered.clone_from(recovered);
        }
        unproven = &(&last.unproven - recovered) - &services;
    }
    unproven.retain(|name| before.as_ref().is_some_and(|stack| stack.spec.services.contains_key(name)));
    let release = Release {
        kind: options.kind,
        message: options.message,
        commit: options.commit,
        atomic,
        min_ready: options.min_ready.unwrap_or(DEFAULT_MIN_READY),
        batch: options.batch,
        is_first: before.is_none() || continued.as_ref().is_some_and(|last| last.is_first),
        follows_restore: follows_restore || continued.as_ref().is_some_and(|last| last.follows_restore),
        target: options.target,
        services,
        inherited,
        unproven,
        ..Release::default()
    };
    if continued.is_some() { NewVersion::Continuation(release) } else { NewVersion::Change(Some(release)) }
}
