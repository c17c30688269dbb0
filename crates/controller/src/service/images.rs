//! Resolves image names to digests for a deploy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use stack_api::bodies::ImageQuery;
use stack_api::routes;
use stack_api::views::{ImageSource, ImageView, ResolvedImage};
use stack_identity::mesh::with_request_id;
use stack_impact::registry_paths;
use stack_model::access::{ObjectKind, Role};
use stack_model::node::PROTOCOL_0_4;
use stack_model::signature::Signature;
use stack_model::spec::{PullPolicy, ServiceSpec};
use stack_model::{Digest, Node, Readiness, Reference, RegistryCredential, StackName, StackSpec, registry_of};
use stack_planner::access::owners;
use stack_planner::{State, images};

use super::image_names::{self, ImageNames};
use super::signed::{self, KeptContent};
use super::{Context, Deadline, Failure};

/// The timeout for a host to list its images.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);
/// What is left for the hosts after a registry has used up the time of a deploy.
const MIN_HOST_TIMEOUT: Duration = Duration::from_millis(500);

/// An error resolving an image name.
#[derive(Debug, thiserror::Error)]
#[error("image `{reference}`: {reason}")]
pub struct ResolveImageError {
    /// The image reference as written in the stack file.
    pub reference: String,
    /// The registry's error, or why it was unreachable. Never contains credentials.
    pub reason: String,
    /// The registry rejected the credentials, or the credential helper failed.
    pub login_failed: bool,
}

/// Resolves image names at their registries. Implemented by the daemon, which has an engine.
pub trait ImageResolver: Send + Sync + 'static {
    /// The digest of the manifest or index that the name currently refers to.
    fn resolve<'call>(
        &'call self,
        reference: &'call str,
        credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<Digest, ResolveImageError>>;

    /// Asks the registry whether it serves the digest in a reference. The error is a human-readable reason.
    fn confirm<'call>(
        &'call self,
        reference: &'call str,
        _credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<(), String>> {
        Box::pin(async move { Err(format!("{reference} cannot be confirmed")) })
    }

    /// Fetches an image's signatures from its registry, without verifying them. The error is a human-readable reason.
    fn signatures<'call>(
        &'call self,
        reference: &'call str,
        _image: &'call Digest,
        _credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<Vec<Signature>, String>> {
        Box::pin(async move { Err(format!("the signatures of {reference} cannot be read")) })
    }

    /// Reads a small document stored in the cluster, from any host. The error is a human-readable reason.
    fn read_kept(&self, kept: KeptContent) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(async move { Err(format!("{} cannot be read", kept.content)) })
    }
}

/// The digest contained in a reference, if any.
fn digest_in(reference: &str) -> Option<Digest> {
    reference.rsplit_once('@').and_then(|(_, digest)| digest.parse().ok())
}

/// The repository in the state that a reference refers to.
pub(super) fn stored_name(state: &State, reference: &Reference) -> String {
    let name = reference.name();
    let names: Vec<_> = match registry_paths::own_path(state, &name) {
        // Earlier releases stored a build under the name with the host.
        Some(path) => registry_paths::names_of_path(path).into_iter().chain([name.clone()]).collect(),
        None => {
            let pushed = registry_paths::names_of_path(&images::path_of_registry(&name));
            std::iter::once(name.clone()).chain(pushed.into_iter().filter(|name| !images::is_mirrored(name))).collect()
        }
    };
    names.iter().find(|name| state.images.repositories.contains_key(*name)).or(names.first()).cloned().unwrap_or(name)
}

/// Rewrites references to the cluster's own mirror (`HOST:5000/ghcr.io/team/app`) to the upstream name. Hosts share
/// their pulls anyway, and the upstream name needs no login at the mirror and tracks the upstream tag.
fn bypass_mirror(state: &State, service: &mut ServiceSpec) {
    for image in service.container.images_mut() {
        if let Some(upstream) =
            registry_paths::own_path(state, &image.reference).and_then(registry_paths::with_registry)
        {
            image.reference = upstream;
        }
    }
}

/// The warning for a loaded or pushed image that shadows an image of another registry.
fn hides_registry(state: &State, reference: &str) -> Option<String> {
    let registry = registry_of(reference);
    let is_built = kept_with_build(state, reference).is_some_and(|(_, build)| build.is_some());
    let is_foreign =
        reference.starts_with(&format!("{registry}/")) && registry_paths::own_path(state, reference).is_none();
    (is_foreign && !is_built).then(|| {
        format!(
            "the image was loaded or pushed into the cluster, so {registry} is not queried. Run `stack image pull \
             {reference}` to use the registry again, or set `pull_policy: never` to keep using the cluster's copy"
        )
    })
}

/// The warning for an image that the deployers of another stack can replace.
fn foreign_owner(state: &State, stack: &StackName, reference: &str) -> Option<String> {
    let owner = owners::owner(state, ObjectKind::Image, &stored_name(state, &reference.parse().ok()?))?;
    let mut grants = state.access.directory.users.values().flat_map(|user| &user.grants);
    let is_exposed = grants.any(|grant| {
        grant.role == Role::Deployer && grant.stack.matches(owner.as_str()) && !grant.stack.matches(stack.as_str())
    });
    is_exposed.then(|| format!("it belongs to stack `{owner}`, whose deployers can replace it"))
}

/// The image stored in the cluster under a name.
fn kept(state: &State, reference: &str) -> Option<Digest> {
    kept_with_build(state, reference).map(|(digest, _)| digest.clone())
}

/// Like `kept`, plus the identity of the build that produced it.
pub(super) fn kept_with_build<'a>(state: &'a State, reference: &str) -> Option<(&'a Digest, Option<&'a Digest>)> {
    let named: Reference = reference.parse().ok()?;
    let name = stored_name(state, &named);
    let (repository, tag) = (state.images.repositories.get(&name)?, named.tag().unwrap_or("latest"));
    Some((repository.tags.get(tag)?, repository.builds.get(tag)))
}

/// The image most recently mirrored under a name, as a fallback when its registry is unreachable.
fn mirrored(state: &State, reference: &str) -> Option<Digest> {
    let named: Reference = reference.parse().ok()?;
    let name = images::mirrored_name(&images::path_of_registry(&named.name()));
    images::tagged(state, &name, named.tag().unwrap_or("latest")).cloned()
}

/// The source that determines what an image name resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Resolver {
    /// The hosts have an image under that name, with this digest.
    Hosts(Digest),
    /// The image's registry, with a fallback in case it is unreachable.
    Registry { otherwise: Option<Fallback> },
    /// No source: the pull policy forbids querying the registry, and no host has the image.
    Unavailable,
}

/// The fallback digest for a name whose registry is unreachable.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Fallback {
    /// The digest that the stack currently runs.
    Deployed(Digest),
    /// The digest that hosts have.
    Hosts(Digest),
    /// The digest stored in the cluster.
    Kept(Digest),
}

/// Chooses how to resolve an image name. `found` lists the hosts' images with that name. By default a loaded image
/// resolves to itself and any other through its registry; `always` uses only the registry, and `never` only the hosts.
/// If several results are valid, the deployed one wins, so that redeploying changes nothing.
fn authority(policy: PullPolicy, found: &[ImageView], deployed: Option<&Digest>) -> Resolver {
    let choose = |images: &mut dyn Iterator<Item = &ImageView>| {
        let mut digests: Vec<&Digest> = images.map(|image| &image.digest).collect();
        digests.sort();
        let kept = deployed.filter(|deployed| digests.contains(deployed));
        kept.or(digests.first().copied()).cloned()
    };
    let loaded = choose(&mut found.iter().filter(|image| image.origin != "registry"));
    let any = choose(&mut found.iter());
    match (policy, loaded) {
        (PullPolicy::Always, _) => Resolver::Registry { otherwise: None },
        (PullPolicy::Missing | PullPolicy::Never, Some(loaded)) => Resolver::Hosts(loaded),
        (PullPolicy::Missing, None) => {
            let deployed = deployed.cloned().map(Fallback::Deployed);
            Resolver::Registry { otherwise: deployed.or(any.map(Fallback::Hosts)) }
        }
        (PullPolicy::Never, None) => any.map_or(Resolver::Unavailable, Resolver::Hosts),
    }
}

/// The digest that a stack runs for each image name. If its services differ, the first one wins.
fn deployed(state: &State, stack: &StackName) -> BTreeMap<String, Digest> {
    let mut found = BTreeMap::new();
    let services = state.stacks.get(stack).map(|stack| &stack.spec.services);
    for service in services.into_iter().flat_map(|services| services.values()) {
        for image in service.container.images() {
            if let Some(digest) = &image.digest {
                found.entry(image.reference.clone()).or_insert_with(|| digest.clone());
            }
        }
    }
    found
}

/// The number of concurrent lookups.
const MAX_CONCURRENT_LOOKUPS: usize = 8;

/// Resolves the digests of all of a stack's images according to their pull policies. `built` has the digests that
/// the client has just built, because another client may have moved their tags since.
pub(super) async fn pin(
    context: &Context,
    state: &State,
    spec: &mut StackSpec,
    built: &BTreeMap<String, Digest>,
    deadline: Deadline,
) -> Result<Vec<ResolvedImage>, Failure> {
    let deployed = deployed(state, &spec.name);
    let ImageNames { state, warning } = &image_names::read(context, deadline).await?;
    spec.services.values_mut().for_each(|service| bypass_mirror(state, service));
    // Mounted images use the service's pull policy.
    let keys = |service: &ServiceSpec| -> Vec<(String, PullPolicy)> {
        let policy = service.container.pull_policy;
        service.container.images().map(|image| (image.reference.clone(), policy)).collect()
    };
    let desired: BTreeSet<(String, PullPolicy)> = spec.services.values().flat_map(keys).collect();
    let questions = desired.into_iter().map(|(reference, policy)| {
        let deployed = deployed.get(&reference);
        async move {
            let response = match built.get(&reference).filter(|_| policy != PullPolicy::Always) {
                Some(digest) => in_cluster(state, &reference, digest.clone()),
                None => resolve(context, state, (&reference, policy), deployed, deadline).await?,
            };
            Ok::<_, Failure>(((reference, policy), response))
        }
    });
    let resolved: BTreeMap<_, ResolvedImage> =
        futures::stream::iter(questions).buffered(MAX_CONCURRENT_LOOKUPS).try_collect().await?;
    for service in spec.services.values_mut() {
        let policy = service.container.pull_policy;
        for image in service.container.images_mut() {
            image.digest = resolved.get(&(image.reference.clone(), policy)).map(|response| response.digest.clone());
        }
    }
    let mut images: Vec<ResolvedImage> = resolved.into_values().collect();
    // Entries for the same reference are adjacent.
    images.dedup();
    let planned = (context.route.name == stack_api::routes::PLAN.name).then(stack_api::builds::planned_digest);
    let existing: Vec<_> = images.iter().filter(|image| Some(&image.digest) != planned.as_ref()).cloned().collect();
    context.confirm_images(state, &spec.name, &existing).await?;
    for image in &mut images {
        let own = image.warning.take().or_else(|| foreign_owner(state, &spec.name, &image.reference));
        let is_named = image.source != ImageSource::Reference && !built.contains_key(&image.reference);
        let all = own.into_iter().chain(warning.clone().filter(|_| is_named));
        image.warning = all.reduce(|first, second| format!("{first}; {second}"));
    }
    signed::check(context, state, &existing).await?;
    Ok(images)
}

/// Resolves a service's images that have no digest yet. An already pinned image is unaffected if its tag has moved.
/// Returns the warning of [`ImageNames`].
pub(super) async fn pin_service(
    context: &Context,
    state: &State,
    stack: &StackName,
    service: &mut ServiceSpec,
    deadline: Deadline,
) -> Result<Option<String>, Failure> {
    let (deployed, policy) = (deployed(state, stack), service.container.pull_policy);
    let has_names = service.container.images().any(|image| image.digest.is_none());
    let names = if has_names { Some(image_names::read(context, deadline).await?) } else { None };
    let state = names.as_ref().map_or(state, |names| &names.state);
    let mut new = Vec::new();
    bypass_mirror(state, service);
    for image in service.container.images_mut().collect::<Vec<_>>() {
        let (reference, deployed) = (image.reference.clone(), deployed.get(&image.reference));
        let resolved = match &image.digest {
            Some(digest) if Some(digest) == deployed => continue,
            Some(digest) => {
                ResolvedImage { reference, digest: digest.clone(), source: ImageSource::Reference, warning: None }
            }
            None => resolve(context, state, (&reference, policy), deployed, deadline).await?,
        };
        image.digest = Some(resolved.digest.clone());
        new.push(resolved);
    }
    context.confirm_images(state, stack, &new).await?;
    signed::check(context, state, &new).await?;
    Ok(names.and_then(|names| names.warning))
}

/// An image that the cluster stores. Every host can fetch it.
fn in_cluster(state: &State, reference: &str, digest: Digest) -> ResolvedImage {
    let all = state.nodes.values().filter(|node| node.readiness == Readiness::Ready).count();
    let all = u32::try_from(all).unwrap_or(u32::MAX);
    ResolvedImage {
        reference: reference.to_owned(),
        digest,
        source: ImageSource::Loaded { nodes: all, asked: all },
        warning: None,
    }
}

/// Takes the newest local image with a service's name, as `docker service update --force` does. An image from a registry keeps
/// its digest. Returns the warning of [`ImageNames`].
pub(super) async fn follow_local_tag(
    context: &Context,
    service: &mut ServiceSpec,
    deadline: Deadline,
) -> Result<Option<String>, Failure> {
    let image = &mut service.container.image;
    if service.container.pull_policy == PullPolicy::Always || digest_in(&image.reference).is_some() {
        return Ok(None);
    }
    let ImageNames { state, warning } = &image_names::read(context, deadline).await?;
    let (_, found) = ask_hosts(context, state, &image.reference, Hosts::Unrecorded, deadline).await;
    let on_hosts = match authority(PullPolicy::Missing, &found, image.digest.as_ref()) {
        Resolver::Hosts(digest) => Some(digest),
        Resolver::Registry { .. } | Resolver::Unavailable => None,
    };
    image.digest = kept(state, &image.reference).or(on_hosts).or(image.digest.take());
    Ok(warning.clone())
}

async fn resolve(
    context: &Context,
    state: &State,
    (reference, policy): (&str, PullPolicy),
    deployed: Option<&Digest>,
    deadline: Deadline,
) -> Result<ResolvedImage, Failure> {
    let response = |digest, source| ResolvedImage { reference: reference.to_owned(), digest, source, warning: None };
    if let Some(digest) = digest_in(reference) {
        return Ok(response(digest, ImageSource::Reference));
    }
    let everywhere = |digest| in_cluster(state, reference, digest);
    let kept = kept(state, reference);
    let is_kept = kept.is_some();
    let warning = hides_registry(state, reference).filter(|_| policy == PullPolicy::Missing);
    if let Some(digest) = kept.as_ref().filter(|_| policy != PullPolicy::Always) {
        return Ok(ResolvedImage { warning, ..everywhere(digest.clone()) });
    }
    let from_registry = async || {
        in_time(reference, deadline, context.resolver.resolve(reference, state.registry_credential(reference))).await
    };
    let ask = async |hosts| ask_hosts(context, state, reference, hosts, deadline).await;
    let mut answer = None;
    let (asked, found) = match policy {
        PullPolicy::Always => (0, Vec::new()),
        PullPolicy::Never => ask(Hosts::All).await,
        PullPolicy::Missing => {
            let (_, unrecorded) = ask(Hosts::Unrecorded).await;
            if !matches!(authority(policy, &unrecorded, deployed), Resolver::Hosts(_)) {
                match from_registry().await {
                    Ok(digest) => return Ok(response(digest, ImageSource::Registry)),
                    failure => answer = Some(failure),
                }
            }
            ask(Hosts::All).await
        }
    };
    let on_hosts = |digest: Digest| {
        let nodes = found.iter().filter(|image| image.digest == digest).count();
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        response(digest, ImageSource::Loaded { nodes, asked })
    };
    let otherwise = match authority(policy, &found, deployed) {
        Resolver::Hosts(digest) => return Ok(ResolvedImage { warning, ..on_hosts(digest) }),
        // Fall back to the cluster's own registry.
        Resolver::Registry { otherwise } => {
            otherwise.or(kept.or_else(|| mirrored(state, reference)).map(Fallback::Kept))
        }
        Resolver::Unavailable => {
            return Err(ResolveImageError {
                reference: reference.to_owned(),
                reason: format!("the image is not loaded on any of the {asked} hosts, and its pull policy is `never`"),
                login_failed: false,
            }
            .into());
        }
    };
    let answer = match answer {
        Some(answer) => answer,
        None => from_registry().await,
    };
    match (answer, otherwise) {
        (Ok(digest), _) => Ok(response(digest, ImageSource::Registry)),
        // An outage is temporary, but an expired login is not, and every deploy would silently use the old image.
        (Err(error), _) if error.login_failed && !is_kept => Err(Failure::from(error).with_hint(format!(
            "renew the login with `stack registry login {}`, or set `pull_policy: never` to use the image on the \
             hosts",
            registry_of(reference)
        ))),
        (Err(error), Some(otherwise)) => {
            tracing::warn!(
                reference,
                reason = stack_api::error::full_text(&error),
                "the registry is unreachable: using the known digest of the image"
            );
            let known = match otherwise {
                Fallback::Deployed(digest) => response(digest, ImageSource::Deployed),
                Fallback::Hosts(digest) => on_hosts(digest),
                Fallback::Kept(digest) => everywhere(digest),
            };
            let warning = (!is_kept).then(|| format!("using the last known version: {}", error.reason));
            Ok(ResolvedImage { warning, ..known })
        }
        (Err(error), None) => Err(error.into()),
    }
}

/// Queries a registry, with a timeout at `deadline`.
async fn in_time(
    reference: &str,
    deadline: Deadline,
    response: BoxFuture<'_, Result<Digest, ResolveImageError>>,
) -> Result<Digest, ResolveImageError> {
    let Some(at) = deadline.0 else { return response.await };
    tokio::time::timeout_at(at, response).await.unwrap_or_else(|_| {
        let registry = registry_of(reference);
        let reason = format!("its registry, {registry}, did not respond within the command's timeout");
        Err(ResolveImageError { reference: reference.to_owned(), reason, login_failed: false })
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Hosts {
    /// For the images that they have pulled, of which the cluster has no record.
    All,
    /// Those of earlier releases. The others register the name of each image that is in no registry, and a deploy waits for that.
    Unrecorded,
}

/// The number of hosts queried, and the responses of those that have the image.
async fn ask_hosts(
    context: &Context,
    state: &State,
    reference: &str,
    hosts: Hosts,
    deadline: Deadline,
) -> (u32, Vec<ImageView>) {
    let timeout = deadline.first_step(HOST_TIMEOUT).max(MIN_HOST_TIMEOUT);
    let query = ImageQuery { reference: reference.to_owned() };
    let ask = |node: &Node| {
        let target = (node.id, node.address);
        let path = format!("{}?reference={}", routes::HOST_IMAGE.path, routes::encode(&query.reference));
        async move {
            let headers = with_request_id(&context.request_id);
            let send = context.store.mesh().send(target, http::Method::GET, &path, headers, "".into(), timeout);
            let response = send.await.ok()?;
            if !response.status().is_success() {
                return None;
            }
            response.json::<ImageView>().await.ok()
        }
    };
    let asks_all = hosts == Hosts::All || !state.controllers_support(PROTOCOL_0_4);
    let ready = state.nodes.values().filter(|node| node.readiness == Readiness::Ready);
    let mut questions: FuturesUnordered<_> =
        ready.filter(|node| asks_all || node.description.protocol < PROTOCOL_0_4).map(ask).collect();
    let asked = u32::try_from(questions.len()).unwrap_or(u32::MAX);
    let mut found = Vec::new();
    while let Some(response) = questions.next().await {
        found.extend(response);
    }
    found.sort_by(|one, other| one.digest.cmp(&other.digest));
    (asked, found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_a_host(digit: &str, origin: &str) -> ImageView {
        let digest: Digest = format!("sha256:{}", digit.repeat(64)).parse().unwrap();
        ImageView {
            digest: digest.clone(),
            id: digest,
            references: vec!["app:1".to_owned()],
            size_bytes: 1,
            origin: origin.to_owned(),
            created: None,
        }
    }

    #[test]
    fn the_pull_policy_selects_the_source() {
        let (pulled, loaded) = (on_a_host("a", "registry"), on_a_host("b", "loaded"));
        let hosts = |image: &ImageView| Resolver::Hosts(image.digest.clone());
        let both = [pulled.clone(), loaded.clone()];
        let only_pulled = std::slice::from_ref(&pulled);

        assert_eq!(authority(PullPolicy::Missing, &both, None), hosts(&loaded));
        let otherwise = Some(Fallback::Hosts(pulled.digest.clone()));
        assert_eq!(authority(PullPolicy::Missing, only_pulled, None), Resolver::Registry { otherwise });
        assert_eq!(authority(PullPolicy::Missing, &[], None), Resolver::Registry { otherwise: None });

        for found in [&both[..], only_pulled, &[]] {
            assert_eq!(authority(PullPolicy::Always, found, None), Resolver::Registry { otherwise: None });
        }

        assert_eq!(authority(PullPolicy::Never, &both, None), hosts(&loaded));
        assert_eq!(authority(PullPolicy::Never, only_pulled, None), hosts(&pulled));
        assert_eq!(authority(PullPolicy::Never, &[], None), Resolver::Unavailable);
    }

    #[test]
    fn the_deployed_digest_is_kept_if_it_is_a_valid_result() {
        let (one, other) = (on_a_host("a", "loaded"), on_a_host("b", "loaded"));
        let both = [one.clone(), other.clone()];
        for kept in [&one, &other] {
            for policy in [PullPolicy::Missing, PullPolicy::Never] {
                assert_eq!(authority(policy, &both, Some(&kept.digest)), Resolver::Hosts(kept.digest.clone()));
            }
        }
        // Every host has a new image, so that one is used.
        let old = on_a_host("c", "loaded").digest;
        assert_eq!(
            authority(PullPolicy::Missing, std::slice::from_ref(&other), Some(&old)),
            Resolver::Hosts(other.digest.clone())
        );
        // Hosts may have pulled another one since, for another stack.
        let pulled = on_a_host("d", "registry");
        let otherwise = Some(Fallback::Deployed(old.clone()));
        assert_eq!(authority(PullPolicy::Missing, &[pulled], Some(&old)), Resolver::Registry { otherwise });
    }

    #[test]
    fn a_digest_in_the_reference_is_used() {
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(digest_in(&format!("host:5000/app:1@{digest}")).unwrap().as_str(), digest);
        assert_eq!(digest_in("host:5000/app:1"), None);
        assert_eq!(digest_in("app@sha256:short"), None);
    }
}
