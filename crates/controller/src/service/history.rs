//! Stack history and rollbacks.

use stack_api::ErrorCode;
use stack_api::changes::{RollbackRequest, RollbackResponse, VersionView};
use stack_api::views::{ImageSource, ResolvedImage};
use stack_model::{ServiceName, StackName, StackSpec};
use stack_planner::{Command, Stack};

use super::{Context, Failure, signed};

fn find<'state>(state: &'state stack_planner::State, name: &StackName) -> Result<&'state Stack, Failure> {
    let found = state.stacks.get(name).filter(|stack| !stack.removing);
    found.ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no stack `{name}`")))
}

pub async fn list(context: &Context, name: StackName) -> Result<Vec<VersionView>, Failure> {
    let state = context.read().await?;
    let versions = find(&state, &name)?.changes().into_iter().map(|(version, changes)| VersionView {
        revision: version.revision,
        time: version.time,
        by: version.by.clone(),
        request: version.request.clone(),
        present: version.spec.is_none(),
        changes,
    });
    Ok(versions.collect())
}

/// The specification to roll back to, and its revision.
fn former(stack: &Stack, name: &StackName, asked: &RollbackRequest) -> Result<(u64, StackSpec), Failure> {
    let missing = |message: String| {
        Failure::new(ErrorCode::NotFound, message).with_hint(format!("`stack history {name}` lists the versions"))
    };
    match (&asked.service, asked.to) {
        (Some(_), Some(_)) => Err(Failure::new(
            ErrorCode::BadRequest,
            "a single service can only be rolled back to its previous version: omit `to`",
        )),
        (Some(service), None) if !stack.spec.services.contains_key(service) => {
            Err(missing(format!("there is no service `{name}/{service}`")))
        }
        (Some(service), None) => stack
            .with_previous_service(service)
            .ok_or_else(|| missing(format!("there is no previous version of `{name}/{service}` in the history"))),
        (None, to) => {
            let found = stack.version(to).map(|(revision, spec)| (revision, spec.clone()));
            found.ok_or_else(|| {
                missing(match to {
                    Some(to) => format!("there is no previous version {to} of stack `{name}` in the history"),
                    None => format!("there is no previous version of stack `{name}` in the history"),
                })
            })
        }
    }
}

pub async fn rollback(context: &Context, name: StackName, asked: RollbackRequest) -> Result<RollbackResponse, Failure> {
    let state = context.read().await?;
    let stack = find(&state, &name)?;
    let (to, spec) = former(stack, &name, &asked)?;
    // The signing rules may have changed since that version was deployed.
    let images = spec.services.values().flat_map(|service| service.container.images()).filter_map(|image| {
        let digest = image.digest.clone()?;
        Some(ResolvedImage { reference: image.reference.clone(), digest, source: ImageSource::Deployed, warning: None })
    });
    signed::check(context, &state, &images.collect::<Vec<_>>()).await?;
    tracing::info!(service = asked.service.as_ref().map(ServiceName::as_str), to, "rollback");
    let (spec, revision) = (Box::new(spec), stack.revision);
    let command = match asked.service {
        None => Command::PutStack { spec, expected_revision: Some(revision), contents: Default::default() },
        service => Command::EditStack { spec, expected_revision: revision, service, force: false },
    };
    let applied = context.propose(command).await?;
    Ok(RollbackResponse { revision: applied.revision, changed: applied.changed && applied.revision != revision, to })
}
