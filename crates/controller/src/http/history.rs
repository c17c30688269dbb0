//! The last versions of stacks, and the return to them.

use axum::Json;
use axum::extract::State;
use stack_api::ErrorCode;
use stack_api::changes::{RollbackRequest, RollbackResponse, VersionView};
use stack_api::views::{ImageSource, ResolvedImage};
use stack_model::node::RUNS_JOBS;
use stack_model::{ServiceName, StackName, StackSpec};
use stack_planner::{Command, Stack};

use super::error::{known_to_all, readable_by_all};
use super::extract::{Body, Named, RequestId};
use super::{Context, Failure, signed};
use crate::identity::Peer;

/// How the history names who asked for a change.
pub(super) fn name_of(peer: &Peer) -> Option<&str> {
    match peer {
        Peer::Operator { name } => Some(name),
        Peer::LocalSocket => Some("local"),
        Peer::Node { .. } | Peer::Anonymous | Peer::Ended(_) => None,
    }
}

fn find<'state>(state: &'state stack_planner::State, name: &StackName) -> Result<&'state Stack, Failure> {
    let found = state.stacks.get(name).filter(|stack| !stack.removing);
    found.ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no stack `{name}`")))
}

pub(super) async fn list(
    State(context): State<Context>,
    Named(name): Named<StackName>,
) -> Result<Json<Vec<VersionView>>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    let versions = find(&state, &name)?.changes().into_iter().map(|(version, changes)| VersionView {
        revision: version.revision,
        time: version.time,
        by: version.by.clone(),
        request: version.request.clone(),
        present: version.spec.is_none(),
        changes,
    });
    Ok(Json(versions.collect()))
}

/// The specification that is asked for, and the revision that it is of.
fn former(stack: &Stack, name: &StackName, asked: &RollbackRequest) -> Result<(u64, StackSpec), Failure> {
    let missing = |message: String| {
        Failure::new(ErrorCode::NotFound, message).with_hint(format!("`stack history {name}` lists the versions"))
    };
    match (&asked.service, asked.to) {
        (Some(_), Some(_)) => {
            Err(Failure::new(ErrorCode::BadRequest, "a single service returns to its last version: leave out `to`"))
        }
        (Some(service), None) if !stack.spec.services.contains_key(service) => {
            Err(missing(format!("there is no service `{name}/{service}`")))
        }
        (Some(service), None) => stack
            .with_former_service(service)
            .ok_or_else(|| missing(format!("no former version of `{name}/{service}` is kept"))),
        (None, to) => {
            let found = stack.version(to).map(|(revision, spec)| (revision, spec.clone()));
            found.ok_or_else(|| {
                missing(match to {
                    Some(to) => format!("no former version {to} of stack `{name}` is kept"),
                    None => format!("no former version of stack `{name}` is kept"),
                })
            })
        }
    }
}

pub(super) async fn rollback(
    State(context): State<Context>,
    Named(name): Named<StackName>,
    RequestId(request): RequestId,
    peer: Peer,
    Body(asked): Body<RollbackRequest>,
) -> Result<Json<RollbackResponse>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    known_to_all(&state, RUNS_JOBS, "return to a former version")?;
    let stack = find(&state, &name)?;
    let (to, spec) = former(stack, &name, &asked)?;
    readable_by_all(&state, &spec)?;
    super::shipping::check(&state, &spec)?;
    // The rules for signed images may be newer than the version.
    let images = spec.services.values().flat_map(|service| service.container.images()).filter_map(|image| {
        let digest = image.digest.clone()?;
        Some(ResolvedImage { reference: image.reference.clone(), digest, source: ImageSource::Deployed, warning: None })
    });
    signed::check(&context, &state, &images.collect::<Vec<_>>()).await?;
    tracing::info!(service = asked.service.as_ref().map(ServiceName::as_str), to, "rollback");
    let (spec, revision) = (Box::new(spec), stack.revision);
    let command = match asked.service {
        None => Command::PutStack { spec, expected_revision: Some(revision), contents: Default::default() },
        service => Command::EditStack { spec, expected_revision: revision, service, force: false },
    };
    let applied = context.store.propose_from(&command, &request, name_of(&peer), None).await?;
    Ok(Json(RollbackResponse {
        revision: applied.revision,
        changed: applied.changed && applied.revision != revision,
        to,
    }))
}
