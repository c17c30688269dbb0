//! `stack deploy`, `scale` and `rm`: change the desired state, and wait until it is reached.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use stack_api::bodies::{AuthorizeRequest, DeployRequest, ScaleRequest};
use stack_api::releases::{ReleaseRequest, ReleaseSettings};
use stack_api::routes::{self, Route};
use stack_api::views::{
    DeployResponse, ImageSource, NodeView, ResolvedImage, ServiceView, TaskView, VolumeView, WrittenWithWarnings,
};
use stack_api::{Client, ClientError, ErrorBody, ErrorCode};
use stack_model::node::PROTOCOL_0_3;
use stack_model::{DesiredState, Digest, Milliseconds, NodeRole, ServiceKey, ServiceName, Slot, StackName, StackSpec};

use crate::arguments::DeployArguments;
use crate::commands::anonymous_volumes::AnonymousVolumes;
use crate::commands::build::{self, Choice};
use crate::commands::detached::ReleaseVolumes;
use crate::commands::names::{NameResolver, NameTarget, suggest_stack};
use crate::commands::nesting;
use crate::commands::restart::restart_rest;
use crate::commands::route_report::RouteReport;
use crate::commands::shipping::Mounts;
use crate::commands::status::warn_about_data;
use crate::commands::unconfirmed::Unconfirmed;
use crate::commands::wait::{Follower, Goal, wait_for, wait_until_stopped};
use crate::failure::{ExitCode, Failure};
use crate::lookup;
use crate::output::{self, Format};
use crate::progress::Progress;
use crate::request::{QUICK, Session, Timeouts};
use crate::stack_files::ParsedFiles;
use crate::{origin, stack_files};

/// Print a progress message if a response takes longer than this.
const SLOW_RESPONSE: Duration = Duration::from_secs(2);
/// Maximum number of image names in the progress message for a slow registry.
const NAMED_IMAGES: usize = 4;
/// Minimum timeout for the deploy request, so it is sent even with a very short `--timeout`.
const MIN_DEPLOY_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn deploy(session: &Session, arguments: DeployArguments) -> Result<ExitCode, Failure> {
    let mut asked = stack_files::read(&arguments.files)?;
    let services: BTreeSet<ServiceName> = arguments.service.iter().cloned().collect();
    if let Some(unknown) = services.iter().find(|name| !asked.request.spec.services.contains_key(*name)) {
        return Err(Failure::new(ExitCode::NotFound, format!("the service `{unknown}` is not in the stack file")));
    }
    let client = session.client()?;
    for warning in nesting::join(&client, &mut asked.request.spec, &mut asked.mounted_paths).await? {
        output::data_warning(&warning);
    }
    restrict(&mut asked, &services);
    let mut request = DeployRequest { prune: arguments.prune, ..asked.request };
    let name = request.spec.name.clone();
    let has_routes = request.spec.services.values().any(|service| !service.ingress.is_empty());
    let has_ports = request.spec.services.values().any(|service| !service.ports.is_empty());
    let has_mounts = request.spec.services.values().any(|service| !service.container.mounts.is_empty());
    let choice = match (arguments.build, arguments.no_build) {
        (true, _) => Choice::All,
        (false, true) => Choice::None,
        (false, false) => Choice::Missing,
    };
    if services.is_empty() && !(asked.builds.is_empty() && asked.mounted_paths.is_empty()) {
        build::authorize(&client, &name, &AuthorizeRequest { spec: Some(request.spec.clone()), builds: Vec::new() })
            .await?;
    }
    let mounts = Mounts::preview(&client, &request.spec, asked.mounted_paths).await?;
    mounts.warn()?;
    mounts.upload(&client, &mut request.spec).await?;
    let digests = build::for_deploy(&client, &mut request.spec, &asked.builds, choice).await?;
    let timeout = Timeouts::new(arguments.timeout);
    let is_followed = !arguments.detach && timeout.left() > 2 * SLOW_RESPONSE;
    let (known_volumes, routes) = if is_followed {
        tokio::join!(AnonymousVolumes::of(&client, name.as_str()), RouteReport::begin(&client, name.as_str()))
    } else {
        Default::default()
    };
    let declared = ReleaseVolumes::declared(&request.spec);
    let has_releases = supports_releases(&client, timeout).await?;
    let response = if has_releases {
        let commit = arguments.commit.or_else(|| origin::commit(Path::new(&request.origin.as_ref()?.directory)));
        let (message, atomic, force) = (arguments.message, arguments.atomic, arguments.force);
        let min_ready = Some(arguments.stable.into());
        let options =
            ReleaseSettings { services: services.clone(), message, commit, atomic, force, min_ready, digests };
        send_release(&client, ReleaseRequest { deploy: request, options }, timeout).await?
    } else if arguments.atomic || !services.is_empty() {
        let message = "a controller runs an older release, which does not support `--atomic` or `--service`";
        return Err(Failure::new(ExitCode::Failed, message).with_hint("upgrade `stackd` on all controllers first"));
    } else {
        if arguments.message.is_some() || arguments.commit.is_some() {
            output::warning("the message and the commit are not recorded: a controller runs an older release");
        }
        let response = ask(&client, routes::DEPLOY, request, timeout).await?;
        check_built(&response, &digests)?;
        response
    };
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
    if arguments.force && !has_releases {
        restart_rest(&client, &name, &response, timeout).await?;
    }
    if !arguments.detach {
        super::interrupt::explain_release(name.as_str());
        let stable = if response.changed || arguments.force { arguments.stable.into() } else { Milliseconds(0) };
        let keys: BTreeSet<_> =
            services.into_iter().map(|service| ServiceKey { stack: name.clone(), service }).collect();
        let services = Some(&keys).filter(|keys| !keys.is_empty());
        let goal = Goal {
            revision: Some(response.revision),
            is_own: response.changed,
            services,
            stable,
            ignores_updates: false,
            must_run: false,
        };
        if let Err(failure) = wait_for(&client, name.as_str(), goal, timeout).await {
            // The leader may have rolled the release back.
            declared.warn_if_detached(&client, name.as_str()).await;
            routes.warn_after_failure(&client, name.as_str()).await;
            return Err(failure);
        }
        if response.changed {
            let is_meant = |task: &TaskView| services.is_none_or(|keys| keys.contains(&task.service));
            Unconfirmed::among(known_volumes.tasks()).warn_after_change(&client, name.as_str(), is_meant).await;
        }
        mounts.warn_of_late_conflicts(&client, name.as_str()).await;
        if has_routes || routes.had_routes() {
            routes.finish(&client, name.as_str(), timeout.left()).await?;
            warn_of_outages(&client, &name, services).await;
        }
        if has_ports {
            super::status::warn_of_port_conflicts(&client, &name).await;
        }
        if has_mounts {
            super::protection::wait_until_in_sync(&client, name.as_str(), timeout.left()).await;
            warn_about_data(&client, Some(name.as_str())).await;
        }
        known_volumes.report_changes(&client, name.as_str()).await;
    }
    if arguments.format == Format::Json {
        output::json(&response)?;
    }
    Ok(ExitCode::Done)
}

/// A host may fail after the release, while the command waits for the proxies and certificates.
async fn warn_of_outages(client: &Client, stack: &StackName, only: Option<&BTreeSet<ServiceKey>>) {
    let services = client.invoke(routes::SERVICES, &[], QUICK).await;
    let services: Vec<ServiceView> = crate::lookup::for_warnings(services).unwrap_or_default();
    let is_meant = |key: &ServiceKey| key.stack == *stack && only.is_none_or(|keys| keys.contains(key));
    for service in services.iter().filter(|service| is_meant(&service.key) && has_outage(service)) {
        output::warning(&format!("{} has no ready task now; `stack status` shows why", service.key));
    }
}

fn has_outage(service: &ServiceView) -> bool {
    service.ready == 0
        && service.desired > 0
        && !(service.converged || service.removing || service.mode.contains("job"))
}

/// Drops the builds and uploads that the services named with `--service` do not need.
fn restrict(files: &mut ParsedFiles, names: &BTreeSet<ServiceName>) {
    let all = &files.request.spec.services;
    if names.is_empty() {
        return;
    }
    let is_named = |name: &str| names.iter().any(|named| named.as_str() == name);
    let chosen =
        || all.iter().filter(|(name, spec)| is_named(name.as_str()) || spec.pre_start_of().is_some_and(is_named));
    files
        .mounted_paths
        .retain(|path| chosen().any(|(_, spec)| spec.container.relative_mounts.contains_key(&path.volume)));
    let is_used = |image: &str| chosen().any(|(_, spec)| spec.container.images().any(|used| used.reference == image));
    let builders: Vec<String> =
        files.builds.iter().filter(|build| is_used(&build.image)).map(|build| build.service.to_string()).collect();
    let needed = if builders.is_empty() { BTreeSet::new() } else { build::needed(&files.builds, &builders) };
    files.builds.retain(|build| needed.contains(build.service.as_str()));
}

async fn supports_releases(client: &Client, timeout: Timeouts) -> Result<bool, Failure> {
    let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], timeout.quick()).await?;
    Ok(nodes
        .iter()
        .filter(|node| node.role == NodeRole::Controller)
        .all(|node| node.description.protocol >= PROTOCOL_0_3))
}

async fn send_release(client: &Client, request: ReleaseRequest, timeouts: Timeouts) -> Result<DeployResponse, Failure> {
    let (path, timeout) = ([request.deploy.spec.name.as_str()], timeouts.left().max(MIN_DEPLOY_TIMEOUT));
    let response = client.call(routes::RELEASE, &path, None::<&()>, Some(&request), timeout);
    Ok(report_if_slow(response, &wait_message(&request.deploy.spec)).await?)
}

/// An older controller resolves the tags of built images itself, and another client may have moved them.
fn check_built(response: &DeployResponse, built: &BTreeMap<String, Digest>) -> Result<(), Failure> {
    let is_other = |image: &&ResolvedImage| {
        image.source != ImageSource::Registry
            && built.get(&image.reference).is_some_and(|digest| *digest != image.digest)
    };
    let Some(image) = response.images.iter().find(is_other) else { return Ok(()) };
    let message = format!("another client built {} in the meantime, and its image was deployed", image.reference);
    Err(Failure::new(ExitCode::NotConverged, message).with_hint("deploy again"))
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
    let mut replicas = BTreeMap::new();
    for (name, number) in requested {
        let NameTarget::Service(key) = known.find(name)? else {
            return Err(Failure::new(ExitCode::Usage, format!("`{name}` is not a service"))
                .with_hint("`stack services` lists them: a service is named STACK/SERVICE"));
        };
        replicas.insert(key, number);
    }
    let asked: BTreeSet<ServiceKey> = replicas.keys().cloned().collect();
    let stacks: BTreeSet<String> = replicas.keys().map(|key| key.stack.to_string()).collect();
    let unconfirmed = futures::future::join_all(stacks.iter().map(|stack| Unconfirmed::of(&client, stack))).await;
    let request = ScaleRequest { replicas };
    let is_surplus = |task: &TaskView| {
        task.desired == DesiredState::Stopped
            && matches!((task.slot, request.replicas.get(&task.service)), (Slot::Replica(slot), Some(&count)) if slot > count)
    };
    let written: WrittenWithWarnings =
        client.call(routes::SCALE, &[], None::<&()>, Some(&request), timeouts.quick()).await?;
    written.data_warnings.iter().for_each(|warning| output::data_warning(warning));
    written.warnings.iter().for_each(|warning| output::warning(warning));
    if !written.changed {
        output::progress("nothing to change");
    }
    let services: Vec<ServiceView> =
        lookup::for_warnings(client.invoke(routes::SERVICES, &[], timeouts.quick()).await).unwrap_or_default();
    for ServiceView { key, .. } in services.iter().filter(|service| service.stopped && asked.contains(&service.key)) {
        output::warning(&format!("{key} is stopped, so its replicas run only after `stack start {key}`"));
    }
    if !detach {
        for (stack, unconfirmed) in stacks.into_iter().zip(unconfirmed) {
            wait_for(&client, &stack, Goal::added_tasks(&asked), timeouts).await?;
            wait_until_stopped(&client, &stack, is_surplus, timeouts).await?;
            unconfirmed.warn_after_change(&client, &stack, |task| asked.contains(&task.service)).await;
            warn_about_data(&client, Some(&stack)).await;
        }
    }
    Ok(ExitCode::Done)
}

pub async fn remove(session: &Session, stack: &str, detach: bool, timeout: Duration) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    // Older controllers cannot list volumes.
    let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], timeouts.quick()).await.unwrap_or_default();
    let (mut unconfirmed, routes) = tokio::join!(Unconfirmed::of(&client, stack), RouteReport::begin(&client, stack));
    match client.invoke::<WrittenWithWarnings>(routes::REMOVE_STACK, &[stack], timeouts.quick()).await {
        Ok(written) => written.data_warnings.iter().for_each(|warning| output::data_warning(warning)),
        Err(error) => return Err(suggest_stack(&client, error.into(), stack).await),
    }
    routes.warn_after_removal(&client).await;
    let is_of_it = |volume: &&VolumeView| volume.services.iter().any(|service| service.stack.as_str() == stack);
    let has_data = |volume: &&VolumeView| volume.anonymous.is_none() || !volume.only_on.is_empty();
    let kept: Vec<String> =
        volumes.iter().filter(is_of_it).filter(has_data).map(|volume| volume.name.clone()).collect();
    if !kept.is_empty() {
        output::progress(&format!("volumes kept: {}", kept.join(" ")));
        output::hint("`stack volume rm NAME` deletes a volume and its data");
    }
    let is_only_its = |volume: &&VolumeView| volume.services.iter().all(|service| service.stack.as_str() == stack);
    let copied = volumes.iter().filter(is_of_it).filter(is_only_its).filter(|volume| volume.standby.is_some());
    let copied: Vec<&str> = copied.map(|volume| volume.name.as_str()).collect();
    if !copied.is_empty() {
        output::progress(&format!("no longer copied to a standby host: {}", copied.join(" ")));
    }
    if detach {
        return Ok(ExitCode::Done);
    }
    let mut follower = Follower::new(&client, stack, timeouts);
    let mut progress = Progress::new(output::is_progress_on_terminal());
    while let Some(status) = follower.next(None).await? {
        unconfirmed.add(&status.tasks);
        let Some(view) = &status.stack else {
            unconfirmed.warn(&client, |_| true).await;
            output::progress(&format!("stack {stack} is gone"));
            return Ok(ExitCode::Done);
        };
        if !view.removing {
            return Err(Failure::new(ExitCode::NotConverged, format!("stack {stack} was redeployed in the meantime")));
        }
        for line in progress.changed_lines(&status) {
            output::progress(&line);
        }
    }
    Err(Failure::new(
        ExitCode::NotConverged,
        format!("stack {stack} still exists after {}", Milliseconds::from(timeouts.whole)),
    )
    .with_hint("the removal continues in the background; `stack ps` shows the remaining tasks"))
}
