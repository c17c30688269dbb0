//! `stack deploy`, `scale` and `rm`: change the desired state, and wait until it is reached.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::de::DeserializeOwned;
use stack_api::bodies::{DeployRequest, LogQuery, ScaleRequest, StatusQuery};
use stack_api::routes::{self, Route};
use stack_api::views::{
    DeployResponse, ImageSource, ResolvedImage, ServiceView, StackStatus, TaskView, VolumeView, Written,
};
use stack_api::{Client, ClientError, ErrorBody, ErrorCode};
use stack_model::{Milliseconds, ServiceKey, StackSpec};

use crate::arguments::DeployArguments;
use crate::commands::build::{self, Choice};
use crate::commands::logs::read_lines;
use crate::commands::names::{NameResolver, NameTarget, suggest_stack};
use crate::commands::restart::restart_rest;
use crate::commands::shipping::Mounts;
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::progress::{self, Outcome, Progress};
use crate::request::{Session, Timeouts};
use crate::stack_files;

/// Number of trailing log lines shown for a failing task.
const LAST_LINES: u64 = 10;
/// Print a progress message if a response takes longer than this.
const SLOW_RESPONSE: Duration = Duration::from_secs(2);
/// Maximum number of image names in the progress message for a slow registry.
const NAMED_IMAGES: usize = 4;
/// Minimum timeout for the deploy request, so it is sent even with a very short `--timeout`.
const MIN_DEPLOY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum duration of one long poll.
const MAX_LONG_POLL: Milliseconds = Milliseconds(2_000);

pub async fn deploy(session: &Session, arguments: DeployArguments) -> Result<ExitCode, Failure> {
    let asked = stack_files::read(&arguments.files)?;
    let mut request = DeployRequest { prune: arguments.prune, ..asked.request };
    let client = session.client()?;
    let name = request.spec.name.clone();
    let choice = match (arguments.build, arguments.no_build) {
        (true, _) => Choice::All,
        (false, true) => Choice::None,
        (false, false) => Choice::Missing,
    };
    let mounts = Mounts::preview(&client, &request.spec, asked.mounted_paths).await?;
    mounts.warn()?;
    mounts.upload(&client, &mut request.spec).await?;
    build::for_deploy(&client, &mut request.spec, &asked.builds, choice).await?;
    let timeout = Timeouts::new(arguments.timeout);
    let is_followed = !arguments.detach && timeout.left() > 2 * SLOW_RESPONSE;
    let known_volumes = if is_followed { anonymous_volumes(&client, name.as_str()).await } else { BTreeSet::new() };
    let response: DeployResponse = ask(&client, routes::DEPLOY, request, timeout).await?;
    for note in &response.notes {
        output::progress(note);
    }
    for image in &response.images {
        if let ImageSource::Loaded { nodes, asked } = image.source
            && nodes < asked
        {
            output::progress(&format!("image {} is loaded on only {nodes} of {asked} hosts", image.reference));
            output::hint("`stack image load` loads it on all hosts");
        }
    }
    warn_about_images(&response.images);
    for warning in &response.data_warnings {
        output::data_warning(warning);
    }
    if response.changed {
        output::progress(&format!("stack {name} is at revision {}", response.revision));
    } else {
        output::progress(&format!("stack {name} is up to date (revision {})", response.revision));
    }
    if arguments.force {
        restart_rest(&client, &name, &response, timeout).await?;
    }
    if !arguments.detach {
        let stable = if response.changed || arguments.force { arguments.stable.into() } else { Milliseconds(0) };
        wait_until_running(&client, name.as_str(), None, stable, timeout).await?;
        // An image's `VOLUME` declarations are known only to the hosts, not to the client.
        for (service, path) in anonymous_volumes(&client, name.as_str()).await.difference(&known_volumes) {
            output::note(&format!(
                "{service} has an anonymous volume at {}, which is not backed up. It survives restarts and updates \
                 on its host; mount a named volume there for important data",
                path.escape_debug()
            ));
        }
    }
    if arguments.format == Format::Json {
        output::json(&response)?;
    }
    Ok(ExitCode::Done)
}

pub(super) fn warn_about_images(images: &[ResolvedImage]) {
    for image in images {
        // Older controllers send no reason.
        let unexplained = (image.source == ImageSource::Deployed)
            .then_some("its registry did not respond, so the deployed image is kept");
        if let Some(warning) = image.warning.as_deref().or(unexplained) {
            output::warning(&format!("image {}: {warning}", image.reference));
        }
    }
}

/// The anonymous volumes of a stack's tasks. Only used for a note, so errors yield an empty set.
async fn anonymous_volumes(client: &Client, stack: &str) -> BTreeSet<(ServiceKey, String)> {
    let query = StatusQuery { after: 0, wait_milliseconds: 0 };
    let status = client.call(routes::STACK_STATUS, &[stack], Some(&query), None::<&()>, SLOW_RESPONSE).await;
    let tasks = status.map(|status: StackStatus| status.tasks).unwrap_or_default();
    tasks
        .iter()
        .flat_map(|task| task.anonymous_volumes.iter().map(|path| (task.service.clone(), path.clone())))
        .collect()
}

/// Sends a deploy or plan request. Older controllers do not support origins and reject unknown fields.
pub(super) async fn ask<A: DeserializeOwned>(
    client: &Client,
    route: Route,
    mut request: DeployRequest,
    timeouts: Timeouts,
) -> Result<A, Failure> {
    let name = request.spec.name.clone();
    let path = [name.as_str()];
    let wait = wait_message(&request.spec);
    loop {
        let timeout = timeouts.left().max(MIN_DEPLOY_TIMEOUT);
        let response = client.call(route, &path, None::<&()>, Some(&request), timeout);
        match report_if_slow(response, &wait).await {
            Err(ClientError::Refused(body)) if request.origin.is_some() && is_unknown(&body, "origin") => {
                request = DeployRequest::new(request.spec, request.contents);
            }
            response => return Ok(response?),
        }
    }
}

/// The message shown when a deploy is slow, which explains that every image without a digest needs a registry lookup.
fn wait_message(spec: &StackSpec) -> String {
    let all = spec.services.values().flat_map(|service| service.container.images());
    let names: BTreeSet<&str> =
        all.map(|image| image.reference.as_str()).filter(|reference| !reference.contains('@')).collect();
    if names.is_empty() {
        return "waiting for the controllers".to_owned();
    }
    let mut text = names.iter().take(NAMED_IMAGES).copied().collect::<Vec<_>>().join(", ");
    if let more @ 1.. = names.len().saturating_sub(NAMED_IMAGES) {
        text.push_str(&format!(" and {more} more"));
    }
    format!("resolving images: {text}")
}

/// Awaits `response`, and prints the `wait` message if the response is slow.
async fn report_if_slow<A>(response: impl Future<Output = A>, wait: &str) -> A {
    let mut response = std::pin::pin!(response);
    match tokio::time::timeout(SLOW_RESPONSE, &mut response).await {
        Ok(response) => response,
        Err(_) => {
            output::progress(wait);
            response.await
        }
    }
}

fn is_unknown(rejection: &ErrorBody, field: &str) -> bool {
    rejection.code == ErrorCode::BadRequest && rejection.message.contains(&format!("unknown field `{field}`"))
}

/// Watches a stack across leader changes, retrying failed requests until the deadline.
struct Follower<'a> {
    client: &'a Client,
    stack: &'a str,
    revision: u64,
    timeout: Timeouts,
}

impl Follower<'_> {
    async fn next(&mut self, wait: Option<Milliseconds>) -> Result<Option<StackStatus>, Failure> {
        loop {
            let left = Milliseconds::from(self.timeout.left());
            if left.0 == 0 {
                return Ok(None);
            }
            let wait = wait.unwrap_or(MAX_LONG_POLL).min(MAX_LONG_POLL).min(left).max(Milliseconds(1));
            let query = StatusQuery { after: self.revision, wait_milliseconds: wait.0 };
            let timeout = self.timeout.quick() + wait.to_duration();
            let response: Result<StackStatus, ClientError> =
                self.client.call(routes::STACK_STATUS, &[self.stack], Some(&query), None::<&()>, timeout).await;
            match response.map_err(Failure::from) {
                Ok(status) => {
                    self.revision = status.revision;
                    return Ok(Some(status));
                }
                Err(failure) if failure.code == ExitCode::Unreachable => {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }
}

/// Waits until a stack reaches its desired state. `asked` limits the wait to the services named on the command line.
pub async fn wait_until_running(
    client: &Client,
    stack: &str,
    asked: Option<&BTreeSet<ServiceKey>>,
    stable: Milliseconds,
    timeout: Timeouts,
) -> Result<(), Failure> {
    let mut follower = Follower { client, stack, revision: 0, timeout };
    let mut progress = Progress::default();
    let mut wait = None;
    let mut last = None;
    let mut others: Vec<String> = Vec::new();
    while let Some(mut status) = follower.next(wait).await? {
        if status.stack.is_none() {
            return Err(Failure::new(ExitCode::NotConverged, format!("stack {stack} was removed in the meantime")));
        }
        if let Some(asked) = asked {
            let problems;
            (status, problems) = progress::only(status, asked);
            for problem in problems {
                if !others.contains(&problem) {
                    output::progress(&format!("unrelated to this command: {problem}"));
                    others.push(problem);
                }
            }
        }
        for line in progress.news(&status) {
            output::progress(&line);
        }
        match progress.judge(&status, stable, output::now()) {
            Outcome::Done => return Ok(()),
            Outcome::Failed { reason, task } => {
                if let Some(task) = task {
                    show_last_lines(client, &task).await;
                }
                let is_over = |service: &ServiceView| {
                    service.update.as_deref() == Some("paused") || (service.job.is_some() && service.failed > 0)
                };
                let again = match status.services.iter().any(is_over) {
                    true => "; `stack deploy --force` retries the same version",
                    false => "",
                };
                let hint = format!("`stack ps {stack}` shows all tasks, `stack logs {stack}` their output{again}");
                return Err(Failure::new(ExitCode::NotConverged, reason).with_hint(hint));
            }
            Outcome::Wait(at_most) => wait = at_most,
        }
        last = Some(status);
    }
    if let Some(task) = last.iter().flat_map(|status| &status.tasks).find(|task| task.current && !task.ready) {
        show_last_lines(client, task).await;
    }
    Err(Failure::new(
        ExitCode::NotConverged,
        format!("stack {stack} has not reached its desired state after {}", Milliseconds::from(timeout.whole)),
    )
    .with_hint("the deploy continues in the background; `--timeout` sets a longer wait"))
}

/// Waits until the services have no running tasks.
pub async fn wait_until_stopped(
    client: &Client,
    stack: &str,
    asked: &BTreeSet<ServiceKey>,
    timeout: Timeouts,
) -> Result<(), Failure> {
    let mut follower = Follower { client, stack, revision: 0, timeout };
    while let Some(status) = follower.next(None).await? {
        let mut tasks = status.tasks.iter().filter(|task| asked.contains(&task.service));
        if tasks.all(|task| task.phase.is_terminal() || !task.node_ready) {
            return Ok(());
        }
    }
    let waited = Milliseconds::from(timeout.whole);
    Err(Failure::new(ExitCode::NotConverged, format!("tasks of stack {stack} are still running after {waited}"))
        .with_hint(format!("they are being stopped; `stack ps {stack}` shows them")))
}

async fn show_last_lines(client: &Client, task: &TaskView) {
    let query = LogQuery { tail: Some(LAST_LINES), ..LogQuery::default() };
    let name = crate::commands::list::task_name(task);
    match read_lines(client, task, &query).await {
        Ok(lines) if lines.is_empty() => output::progress(&format!("{name} on {} produced no output", task.node_name)),
        Ok(lines) => {
            output::progress(&format!("last log lines of {name} on {}:", task.node_name));
            for line in lines {
                output::progress(&format!("  {}", line.line));
            }
        }
        Err(failure) => {
            output::progress(&format!("cannot read the logs of {name} on {}: {}", task.node_name, failure.message));
        }
    }
}

/// Parses `STACK/SERVICE=NUMBER`.
fn scaled(text: &str) -> Result<(&str, u32), Failure> {
    let reject = || Failure::new(ExitCode::Usage, format!("`{text}` is not STACK/SERVICE=NUMBER"));
    let (name, number) = text.rsplit_once('=').ok_or_else(reject)?;
    Ok((name, number.parse().map_err(|_| reject())?))
}

pub async fn scale(
    session: &Session,
    requested: &[String],
    detach: bool,
    timeout: Duration,
) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    let requested = requested.iter().map(|text| scaled(text)).collect::<Result<Vec<_>, Failure>>()?;
    let known = NameResolver::of(&client).await?;
    let mut replicas = std::collections::BTreeMap::new();
    for (name, number) in requested {
        let NameTarget::Service(key) = known.find(name)? else {
            return Err(Failure::new(ExitCode::Usage, format!("`{name}` is not a service"))
                .with_hint("`stack services` lists them: a service is named STACK/SERVICE"));
        };
        replicas.insert(key, number);
    }
    let asked: BTreeSet<ServiceKey> = replicas.keys().cloned().collect();
    let stacks: BTreeSet<String> = replicas.keys().map(|key| key.stack.to_string()).collect();
    let written: Written =
        client.call(routes::SCALE, &[], None::<&()>, Some(&ScaleRequest { replicas }), timeouts.quick()).await?;
    if !written.changed {
        output::progress("nothing to change");
    }
    if !detach {
        for stack in stacks {
            wait_until_running(&client, &stack, Some(&asked), Milliseconds(0), timeouts).await?;
        }
    }
    Ok(ExitCode::Done)
}

pub async fn remove(session: &Session, stack: &str, detach: bool, timeout: Duration) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    // Older controllers cannot list volumes.
    let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], timeouts.quick()).await.unwrap_or_default();
    if let Err(error) = client.invoke::<Written>(routes::REMOVE_STACK, &[stack], timeouts.quick()).await {
        return Err(suggest_stack(&client, error.into(), stack).await);
    }
    let is_of_it = |volume: &&VolumeView| volume.services.iter().any(|service| service.stack.as_str() == stack);
    let kept: Vec<String> = volumes.iter().filter(is_of_it).map(|volume| volume.name.clone()).collect();
    if !kept.is_empty() {
        output::progress(&format!("volumes kept: {}", kept.join(" ")));
        output::hint("`stack volume rm NAME` deletes a volume and its data");
    }
    if detach {
        return Ok(ExitCode::Done);
    }
    let mut follower = Follower { client: &client, stack, revision: 0, timeout: timeouts };
    let mut progress = Progress::default();
    while let Some(status) = follower.next(None).await? {
        let Some(view) = &status.stack else {
            output::progress(&format!("stack {stack} is gone"));
            return Ok(ExitCode::Done);
        };
        if !view.removing {
            return Err(Failure::new(ExitCode::NotConverged, format!("stack {stack} was redeployed in the meantime")));
        }
        for line in progress.news(&status) {
            output::progress(&line);
        }
    }
    Err(Failure::new(
        ExitCode::NotConverged,
        format!("stack {stack} still exists after {}", Milliseconds::from(timeouts.whole)),
    )
    .with_hint("the removal continues in the background; `stack ps` shows the remaining tasks"))
}
