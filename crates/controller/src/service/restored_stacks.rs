//! Pure. Checks the first deploy of a stack after a restore. See [`stack_impact::restored`].

use std::collections::{BTreeMap, BTreeSet};

use stack_api::ErrorCode;
use stack_api::views::{ImageSource, ResolvedImage};
use stack_impact::restored::{self, FirstDeploy};
use stack_model::{Contents, Digest, StackSpec};
use stack_planner::{Command, State};

use super::{Failure, admission};

const STALE_TAG: &str = "its tag is from the restored backup. If you loaded or pushed it later, do so again";

#[derive(Default)]
pub(super) struct Findings {
    downgrades: Vec<String>,
    jobs: Vec<String>,
    others: Vec<String>,
}

/// Also adds warnings to `images`. The client has compared those in `built` with their sources.
pub(super) fn examine(
    state: &State,
    (spec, contents): (&StackSpec, &Contents),
    images: &mut [ResolvedImage],
    built: &BTreeMap<String, Digest>,
) -> Findings {
    if !restored::is_unverified(state, &spec.name) {
        return Findings::default();
    }
    let mut stale = BTreeSet::new();
    for image in images.iter_mut().filter(|image| !built.contains_key(&image.reference)) {
        let is_stale = match image.source {
            ImageSource::Deployed => true,
            ImageSource::Loaded { .. } => restored::is_image_of_backup(state, &image.digest),
            ImageSource::Reference | ImageSource::Registry => false,
        };
        if is_stale {
            image.warning.get_or_insert_with(|| STALE_TAG.to_owned());
            stale.insert(image.reference.as_str());
        }
    }
    let command =
        Command::PutStack { spec: Box::new(spec.clone()), expected_revision: None, contents: contents.clone() };
    let Some(after) = admission::applied(state, &command) else { return Findings::default() };
    let deploy = FirstDeploy { before: state, after: &after, stack: &spec.name };
    Findings {
        downgrades: deploy.downgrades(&stale).into_iter().collect(),
        jobs: deploy.jobs(),
        others: deploy
            .reverted()
            .into_iter()
            .chain(deploy.without_rollback())
            .chain(deploy.unverified_files())
            .collect(),
    }
}

impl Findings {
    pub(super) fn for_plan(self) -> Vec<String> {
        [self.downgrades, self.jobs, self.others].concat()
    }

    /// Returns the warnings. A forced deploy is meant to repeat all jobs.
    pub(super) fn for_deploy(self, is_forced: bool) -> Result<Vec<String>, Failure> {
        if is_forced {
            Ok([self.downgrades, self.others].concat())
        } else if self.downgrades.is_empty() {
            Ok([self.jobs, self.others].concat())
        } else {
            Err(Failure::new(ErrorCode::Conflict, self.downgrades.join("; "))
                .with_hint("`--force` deploys what the backup has, and repeats all jobs"))
        }
    }
}
