//! `stack secret` and `stack configs`.

use std::io::Read as _;
use std::path::Path;

use stack_api::Client;
use stack_api::bodies::CreateFileRequest;
use stack_api::changes::VersionView;
use stack_api::releases::{ReleaseView, UpdateFileRequest};
use stack_api::routes::{self, Route};
use stack_api::views::{FileView, Written, WrittenWithWarnings};
use stack_model::release::{ReleaseKind, ReleaseOutcome, file_update_message};
use stack_model::{Content, FileKind, ServiceKey, ServiceName};

use crate::arguments::FileCommand;
use crate::commands::network::labels_of;
use crate::commands::route_report::RouteReport;
use crate::commands::unconfirmed::Unconfirmed;
use crate::commands::wait::{Goal, wait_for};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, Session, Timeouts};

struct Routes {
    list: Route,
    inspect: Route,
    create: Route,
    update: Route,
    remove: Route,
}

const fn routes_of(kind: FileKind) -> Routes {
    match kind {
        FileKind::Secret => Routes {
            list: routes::SECRETS,
            inspect: routes::SECRET,
            create: routes::CREATE_SECRET,
            update: routes::UPDATE_SECRET,
            remove: routes::REMOVE_SECRET,
        },
        FileKind::Config => Routes {
            list: routes::CONFIGS,
            inspect: routes::CONFIG,
            create: routes::CREATE_CONFIG,
            update: routes::UPDATE_CONFIG,
            remove: routes::REMOVE_CONFIG,
        },
    }
}

pub async fn run(session: &Session, kind: FileKind, command: FileCommand) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    let routes = routes_of(kind);
    match command {
        FileCommand::Ls(arguments) => {
            let files: Vec<FileView> = client.invoke(routes.list, &[], QUICK).await?;
            let header = ["NAME", "BYTES", "STACK", "USED BY"];
            output::listing(arguments.format, &files, &header, |file| {
                let users: Vec<&str> = file.used_by.iter().map(stack_model::StackName::as_str).collect();
                vec![
                    file.name.clone(),
                    file.bytes.to_string(),
                    file.stack.as_ref().or(file.owner.as_ref()).map(ToString::to_string).unwrap_or_default(),
                    users.join(" "),
                ]
            })?;
        }
        FileCommand::Inspect { name } => {
            let file: FileView = client.invoke(routes.inspect, &[&name], QUICK).await?;
            output::json(&file)?;
        }
        FileCommand::Create { name, file, labels } => {
            let request = CreateFileRequest { content: read(&file, kind)?, labels: labels_of(labels) };
            let _: Written = client.call(routes.create, &[&name], None::<&()>, Some(&request), QUICK).await?;
            output::progress(&format!("created {kind} {name}; a stack can use it with `external: true`"));
        }
        FileCommand::Update { name, file, wait } => {
            let (request, timeouts) = (UpdateFileRequest { content: read(&file, kind)? }, Timeouts::new(wait.timeout));
            let written: WrittenWithWarnings =
                client.call(routes.update, &[&name], None::<&()>, Some(&request), QUICK).await?;
            written.data_warnings.iter().for_each(|warning| output::data_warning(warning));
            output::progress(&format!(
                "{kind} {name} {}",
                if written.changed { "is updated" } else { "already has this content" }
            ));
            if !wait.detach {
                let file: FileView = client.invoke(routes.inspect, &[&name], QUICK).await?;
                wait_for_users(&client, kind, &file, written.revision, timeouts).await?;
                for stack in &file.used_by {
                    RouteReport::default().finish_if_routed(&client, stack.as_str(), timeouts.left()).await?;
                }
            }
        }
        FileCommand::Rm { name } => {
            let _: Written = client.invoke(routes.remove, &[&name], QUICK).await?;
            output::progress(&format!("removed {kind} {name}"));
        }
    }
    Ok(ExitCode::Done)
}

/// Waits for the releases that an update started. A stack that declares the file but does not mount it has none. The repetition of
/// an update that has not succeeded waits for its services.
async fn wait_for_users(
    client: &Client,
    kind: FileKind,
    file: &FileView,
    revision: u64,
    timeouts: Timeouts,
) -> Result<(), Failure> {
    let message = Some(file_update_message(kind, &file.name));
    let is_update = |release: &&ReleaseView| release.kind == ReleaseKind::FileUpdate && release.message == message;
    let mut last_failure = None;
    for name in &file.used_by {
        let stack = name.as_str();
        let versions: Vec<VersionView> = match client.invoke(routes::STACK_HISTORY, &[stack], QUICK).await {
            Err(error) if error.refused().is_some_and(|body| body.code == stack_api::ErrorCode::NotFound) => continue,
            response => response?,
        };
        let Some(release) = versions
            .iter()
            .filter_map(|version| version.release.as_ref())
            .filter(is_update)
            .max_by_key(|one| one.revision)
        else {
            continue;
        };
        let outcome = if release.revision == revision {
            output::progress(&format!("stack {stack} is at revision {revision}"));
            let outcome = wait_for(client, stack, Goal::release(revision), timeouts).await;
            if outcome.is_ok() {
                Unconfirmed::default().warn_after_change(client, stack, |_| true).await;
            } else if is_rolled_back(client, stack, revision).await {
                output::data_warning(&format!(
                    "the rollback of {stack} has restored the earlier content of {kind} {}, with any passwords that were revoked",
                    file.name
                ));
            }
            outcome
        } else if release.outcome != ReleaseOutcome::Succeeded {
            let key = |service: &ServiceName| ServiceKey { stack: name.clone(), service: service.clone() };
            let services = release.services.iter().map(key).collect();
            wait_for(client, stack, Goal { revision: Some(revision), ..Goal::services(&services) }, timeouts).await
        } else {
            continue;
        };
        match outcome {
            // The other stacks are updated too, and may each need a rollback.
            Err(failure) if failure.code == ExitCode::NotConverged => {
                last_failure.replace(failure).iter().for_each(output::failure);
            }
            outcome => outcome?,
        }
    }
    last_failure.map_or(Ok(()), Err)
}

async fn is_rolled_back(client: &Client, stack: &str, revision: u64) -> bool {
    let versions: Vec<VersionView> = client.invoke(routes::STACK_HISTORY, &[stack], QUICK).await.unwrap_or_default();
    let mut releases = versions.iter().filter_map(|version| version.release.as_ref());
    releases.any(|one| one.revision == revision && one.atomic && one.outcome == ReleaseOutcome::RolledBack)
}

fn read(path: &Path, kind: FileKind) -> Result<Content, Failure> {
    let max = u64::try_from(Content::MAX_BYTES).unwrap_or(u64::MAX).saturating_add(1);
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().lock().take(max).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(max).read_to_end(&mut bytes))
    };
    read.map_err(|error| Failure::new(ExitCode::Usage, format!("cannot read {}: {error}", path.display())))?;
    if bytes.len() > Content::MAX_BYTES {
        let message = format!("the {kind} is larger than {} bytes", Content::MAX_BYTES);
        return Err(Failure::new(ExitCode::Usage, message).with_hint("put large files in an image or a volume"));
    }
    Ok(Content(bytes))
}
