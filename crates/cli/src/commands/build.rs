//! Selects the images that `stack build`, `stack deploy` and `stack plan` build. `build_host` runs the builds.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::json;
use stack_api::access::CallerView;
use stack_api::bodies::{AuthorizeRequest, DeployRequest};
use stack_api::views::{ImageSource, PlanView, Written};
use stack_api::{Client, ClientError, ErrorCode, routes};
use stack_model::access::Role;
use stack_model::spec::PullPolicy;
use stack_model::{Digest, FileContents, ServiceName, ServiceSpec, StackName, StackSpec};
use stack_stackfile::{Build, Dockerfile, NamedSource};

use crate::arguments::BuildArguments;
use crate::commands::build_host::Host;
use crate::commands::build_order::full_name;
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, SLOW, Session};
use crate::stack_files::{self, with_home};

/// `stack build`.
pub async fn build(session: &Session, mut arguments: BuildArguments) -> Result<ExitCode, Failure> {
    let (files, requested) = split_arguments(std::mem::take(&mut arguments.files.files));
    arguments.files.files = files;
    let read = stack_files::read(&arguments.files)?;
    let mut builds = read.builds;
    if let Some(unknown) = requested.iter().find(|name| builds.iter().all(|build| build.service.as_str() != *name)) {
        let reason = match read.request.spec.services.keys().any(|service| service.as_str() == unknown) {
            true => "has no `build` section",
            false => "is not in the stack file",
        };
        return Err(Failure::new(ExitCode::NotFound, format!("the service `{unknown}` {reason}")));
    }
    if builds.is_empty() {
        return Err(Failure::new(ExitCode::NotFound, "no service in the stack file has a `build` section"));
    }
    for build in &mut builds {
        build.no_cache |= arguments.no_cache;
        build.pull |= arguments.pull;
        for argument in &arguments.build_arg {
            let (name, value) = match argument.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (argument.as_str(), std::env::var(argument).ok()),
            };
            build.arguments.extend(value.map(|value| (name.to_owned(), value)));
        }
    }
    let client = session.client()?;
    let only_needed = |mut builds: Vec<Build>| {
        let needed = needed(&builds, &requested);
        builds.retain(|build| needed.contains(build.service.as_str()));
        builds
    };
    let mut host = Host::choose(&client, &read.request.spec, &only_needed(builds.clone())).await?;
    let builds = only_needed(host.in_order(builds)?);
    let request = AuthorizeRequest { spec: None, builds: builds.iter().map(|build| build.image.clone()).collect() };
    // The right to write an image may come from an exception on another stack.
    let _ = authorize(&client, &read.request.spec.name, &request).await;
    for build in &builds {
        host.build(build, forces_rebuild(build)).await?;
        output::data(&build.image);
    }
    Ok(ExitCode::Done)
}

/// Reports a missing right before anything is uploaded. Other errors, such as those of an older controller, are left to later requests.
pub(super) async fn authorize(client: &Client, stack: &StackName, request: &AuthorizeRequest) -> Result<(), Failure> {
    match client
        .call::<_, _, Written>(routes::AUTHORIZE, &[stack.as_str()], None::<&()>, Some(request), crate::request::QUICK)
        .await
    {
        Err(ClientError::Refused(body)) if body.code == ErrorCode::Forbidden => Err(ClientError::Refused(body).into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Pure. Whether to rebuild even if the cluster already has the image.
fn forces_rebuild(build: &Build) -> bool {
    build.no_cache || build.pull || !build.no_cache_stages.is_empty()
}

/// Pure. Splits arguments into stack files and service names. A service name has no `/` and no stack file extension.
fn split_arguments(words: Vec<PathBuf>) -> (Vec<PathBuf>, Vec<String>) {
    let (mut files, mut services) = (Vec::new(), Vec::new());
    for word in words {
        match word.to_str() {
            Some(name) if name != "-" && !name.contains('/') && !is_stack_file(&word) => services.push(name.to_owned()),
            _ => files.push(word),
        }
    }
    (files, services)
}

fn is_stack_file(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    matches!(extension.map(str::to_ascii_lowercase).as_deref(), Some("yml" | "yaml" | "json"))
}

/// Pure. The named services (or all), plus the services whose images their builds depend on.
pub fn needed(builds: &[Build], requested: &[String]) -> BTreeSet<String> {
    let mut needed: BTreeSet<String> = match requested {
        [] => builds.iter().map(|build| build.service.to_string()).collect(),
        requested => requested.iter().cloned().collect(),
    };
    // Builds are sorted after their dependencies.
    for build in builds.iter().rev() {
        if needed.contains(build.service.as_str()) {
            let services = build.contexts.values().filter_map(|source| match source {
                NamedSource::Service(service) => Some(service.to_string()),
                NamedSource::Directory(_) | NamedSource::Image(_) => None,
            });
            needed.extend(services);
        }
    }
    needed
}

/// Which images a deploy builds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// Only images that are not in a registry.
    Missing,
    All,
    None,
}

/// Builds the images for a deploy. Services use the built images regardless of their pull policy. Returns their digests, by the
/// references in `spec`.
pub async fn for_deploy(
    client: &Client,
    spec: &mut StackSpec,
    builds: &[Build],
    choice: Choice,
) -> Result<BTreeMap<String, Digest>, Failure> {
    let builds = chosen(client, &spec.name, builds, choice).await?;
    let mut digests = BTreeMap::new();
    if builds.is_empty() {
        return Ok(digests);
    }
    let mut host = Host::choose(client, spec, &builds).await?;
    for build in &host.in_order(builds)? {
        let digest = host.build(build, choice == Choice::All || build.always || forces_rebuild(build)).await?;
        users_of(spec, build).for_each(|service| service.container.pull_policy = PullPolicy::Missing);
        let names: BTreeSet<String> = build.tags.iter().chain([&build.image]).map(|name| full_name(name)).collect();
        let images = spec.services.values().flat_map(|service| service.container.images());
        let built = images.filter(|image| names.contains(&full_name(&image.reference)));
        digests.extend(built.map(|image| (image.reference.clone(), digest.clone())));
    }
    Ok(digests)
}

/// Pure. The service of a build, and those of its `pre_start` steps that use its image.
fn users_of<'a>(spec: &'a mut StackSpec, build: &'a Build) -> impl Iterator<Item = &'a mut ServiceSpec> {
    spec.services.iter_mut().filter_map(|(name, service)| {
        let is_step =
            service.pre_start_of() == Some(build.service.as_str()) && service.container.image.reference == build.image;
        (*name == build.service || is_step).then_some(service)
    })
}

/// Selects the builds that a deploy needs. A named image is not built if it already exists in its registry.
pub async fn chosen(
    client: &Client,
    stack: &StackName,
    builds: &[Build],
    choice: Choice,
) -> Result<Vec<Build>, Failure> {
    let mut chosen = Vec::new();
    for build in builds {
        let is_wanted = match choice {
            Choice::None => false,
            Choice::All => true,
            Choice::Missing => !build.is_named || build.always || !is_available(client, stack, build).await?,
        };
        if !is_wanted {
            continue;
        }
        if let Some(reason) = &build.refusal {
            let text = format!("the image {} of {} cannot be built: {reason}", build.image, build.service);
            return Err(Failure::new(ExitCode::Failed, text).with_hint("push the image to its registry"));
        }
        chosen.push(build.clone());
    }
    Ok(chosen)
}

/// The services whose images a deploy would build, each with a placeholder reference for the plan.
pub async fn for_plan(
    client: &Client,
    spec: &mut StackSpec,
    builds: &[Build],
) -> Result<BTreeMap<ServiceName, String>, Failure> {
    let builds = chosen(client, &spec.name, builds, Choice::Missing).await?;
    let mut changed = BTreeMap::new();
    if builds.is_empty() {
        return Ok(changed);
    }
    let mut host = Host::choose(client, spec, &builds).await?;
    for build in &host.in_order(builds)? {
        let needs = |source: &NamedSource| matches!(source, NamedSource::Service(name) if changed.contains_key(name));
        let is_changed = build.contexts.values().any(needs) || build.no_cache || !host.is_built(build).await?;
        // This digest matches no image, so the plan shows an image change.
        let reference = format!("{}@{}", build.image, stack_api::builds::planned_digest());
        for service in users_of(spec, build) {
            service.container.pull_policy = PullPolicy::Missing;
            if is_changed {
                service.container.image.reference.clone_from(&reference);
            }
        }
        changed.extend(is_changed.then(|| (build.service.clone(), reference)));
    }
    Ok(changed)
}

/// Pure. Labels the images in a plan that are not built yet and so have no digest.
pub fn show_in_plan(plan: &mut PlanView, changed: &BTreeMap<ServiceName, String>) {
    for service in &mut plan.services {
        // A `pre_start` step has the placeholder of its service.
        let is_used = |reference: &&String| {
            service.differences.iter().any(|difference| difference.new == Some(json!(reference).to_string()))
        };
        let own = changed.get(&service.key.service);
        let Some(reference) = own.or_else(|| changed.values().find(is_used)) else { continue };
        let name = reference.split('@').next().unwrap_or(reference);
        for difference in &mut service.differences {
            match difference.path.as_str() {
                "container.image.reference" => difference.new = Some(json!(name).to_string()),
                "container.image.digest" => difference.new = Some("a new build".to_owned()),
                _ => {}
            }
        }
        service.differences.retain(|difference| difference.old != difference.new);
        plan.builds.extend(own.map(|_| service.key.service.to_string()));
    }
    plan.images.retain(|image| changed.values().all(|reference| *reference != image.reference));
}

/// Whether the image is available without building: from a registry, or from the cluster if there is no local
/// Dockerfile.
async fn is_available(client: &Client, stack: &StackName, build: &Build) -> Result<bool, Failure> {
    let has_dockerfile = match &build.dockerfile {
        Dockerfile::File(path) => with_home(path).is_file(),
        Dockerfile::Inline(_) => true,
    };
    if build.refusal.is_some() || !has_dockerfile {
        return Ok(true);
    }
    let name = match client.invoke::<CallerView>(routes::CALLER, &[], QUICK).await {
        Ok(caller) if caller.grants.iter().all(|grant| grant.role != Role::Admin || !grant.stack.is_all()) => {
            stack.as_str()
        }
        // Under another name, the plan does not depend on the deployed stack. Only admins may use any name.
        Ok(_) | Err(_) => "stack-build-images",
    };
    let service = json!({"container": {"image": {"reference": build.image}}, "mode": {"replicated": {"replicas": 0}}});
    let spec: StackSpec = serde_json::from_value(json!({"name": name, "services": {"image": service}}))
        .map_err(|error| Failure::new(ExitCode::Failed, format!("cannot look up the image: {error}")))?;
    let request = DeployRequest::new(spec, FileContents::default());
    let names = [name];
    let mut asked = std::pin::pin!(client.call(routes::PLAN, &names, None::<&()>, Some(&request), SLOW));
    let plan: Result<PlanView, ClientError> = match tokio::time::timeout(QUICK, &mut asked).await {
        Ok(plan) => plan,
        Err(_) => {
            output::progress(&format!("waiting for the registry of {}; `--build` skips it", build.image));
            asked.await
        }
    };
    match plan {
        Ok(plan) => Ok(plan.images.iter().all(|image| image.source == ImageSource::Registry)),
        // The image does not exist, the registry is unreachable, or the caller may not use that image.
        Err(ClientError::Refused(body))
            if matches!(body.code, ErrorCode::Upstream | ErrorCode::Unprocessable | ErrorCode::Forbidden) =>
        {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_shows_new_images_without_a_digest() {
        let reference = "shop-web@sha256:00";
        let mut plan: PlanView = serde_json::from_value(json!({
            "revision": 3,
            "changed": true,
            "services": [{
                "key": "shop/web", "action": "replace", "starts": [], "stops": [], "replaces": 1, "unplaced": null,
                "differences": [
                    {"path": "container.image.digest", "old": "\"sha256:11\"", "new": "\"sha256:00\""},
                    {"path": "container.image.reference", "old": "\"shop-web\"", "new": format!("\"{reference}\"")},
                ],
            }],
            "images": [],
        }))
        .expect("a plan");
        show_in_plan(&mut plan, &[("web".parse().expect("a name"), reference.to_owned())].into());
        let [difference] = plan.services[0].differences.as_slice() else { panic!("one difference") };
        assert_eq!(
            (difference.path.as_str(), difference.new.as_deref()),
            ("container.image.digest", Some("a new build"))
        );
        assert_eq!(plan.builds, ["web"]);
    }

    #[test]
    fn arguments_are_split_into_stack_files_and_services() {
        let words = ["app.yml", "web", "./other", "-", "b.YAML", "my.service"].map(PathBuf::from).to_vec();
        let (files, services) = split_arguments(words);
        assert_eq!(files, ["app.yml", "./other", "-", "b.YAML"].map(PathBuf::from));
        assert_eq!(services, ["web", "my.service"]);
    }
}
