//! Which images a user may see, run, build on and replace. Hosts cache the images of all stacks, and the cluster has the registry
//! logins of all, so neither may serve as a source without a check.

use std::collections::BTreeSet;
use std::sync::Arc;

use stack_api::ErrorCode;
use stack_api::builds::{BuildConfinement, BuildContext, BuildImageRequest};
use stack_api::session::{RegistryAccess, RegistryAnswer};
use stack_api::views::{ImageSource, ResolvedImage};
use stack_impact::protocol;
use stack_impact::registry_paths;
use stack_model::access::{Exception, ExceptionKind as Kind, ObjectKind, Principal, Proof, Right};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Digest, Reference, StackName, shipping};
use stack_planner::access::{AccessChange, owners};
use stack_planner::images::path_of_name;
use stack_planner::{Command, State};

use super::confinement::{Limits, max_memory_bytes};
use super::images::stored_name;
use super::permissions::has_exception;
use super::{Actor, Context, Failure, admission};

/// An exception may name a repository in full, or as a stack file does.
fn spellings(kind: Kind, repository: &str) -> [Exception; 2] {
    let short = repository.strip_prefix("docker.io/").map_or(repository.to_owned(), |_| path_of_name(repository));
    [Exception::of(kind, short), Exception::of(kind, repository)]
}

fn has_image_exception(principal: &Principal, right: Right, kind: Kind, repository: &str) -> bool {
    spellings(kind, repository).iter().any(|needed| has_exception(principal, right, needed))
}

fn owns(principal: &Principal, state: &State, repository: &str) -> bool {
    owners::owner(state, ObjectKind::Image, repository)
        .is_some_and(|owner| principal.may(Right::Deploy, Some(owner.as_str())))
}

/// Whether a user may get the content of a repository of the cluster.
fn may_pull(principal: &Principal, state: &State, repository: &str) -> bool {
    owns(principal, state, repository) || has_image_exception(principal, Right::View, Kind::Image, repository)
}

fn may_pull_digest(principal: &Principal, state: &State, digest: &Digest) -> bool {
    let mut all = state.images.repositories.iter();
    all.any(|(name, repository)| repository.manifests.contains(digest) && may_pull(principal, state, name))
}

/// Pure. The exception that running an image needs, because another stack owns it or its pull uses the cluster's login.
pub(super) fn needed_for_name(limits: &Limits<'_>, text: &str) -> Option<Exception> {
    let (state, reference) = (limits.state, text.parse::<Reference>().ok()?);
    let repository = stored_name(state, &reference);
    let upstream = registry_paths::own_path(state, text).and_then(registry_paths::with_registry);
    let has_login = state.registry_credential(upstream.as_deref().unwrap_or(text)).is_some();
    let is_private = state.images.repositories.contains_key(&repository)
        || (has_login && !repository.starts_with("docker.io/library/"));
    let [short, full] = spellings(Kind::Image, &repository);
    (is_private && !owns(limits.principal, state, &repository) && !limits.allows(&full)).then_some(short)
}

/// The repository that a build with this name is stored in.
fn written_name(state: &State, reference: &Reference) -> String {
    let name = reference.name();
    registry_paths::own_path(state, &name)
        .and_then(|path| registry_paths::names_of_path(path).into_iter().next())
        .unwrap_or(name)
}

fn denied(principal: &Principal, what: &str, needs: &Exception) -> Failure {
    Failure::new(ErrorCode::Forbidden, format!("{principal} lacks the exception `{needs}`, which {what} needs"))
        .with_hint(format!(
            "an admin can grant it: `stack user grant {} --stack STACK --allow '{needs}'`",
            principal.name
        ))
}

impl Context {
    /// Whether a list may show a repository or an image name.
    pub(super) fn sees_image(&self, state: &State, repository: &str) -> bool {
        let Some(principal) = self.restricted() else { return true };
        let is_used = || {
            let visible = state.services.iter().filter(|(key, _)| self.sees(Some(&key.stack)));
            let mut used = visible.flat_map(|(_, service)| service.spec.container.images());
            used.any(|image| {
                image.reference.parse().is_ok_and(|name: Reference| stored_name(state, &name) == repository)
            })
        };
        self.sees(owners::owner(state, ObjectKind::Image, repository))
            || may_pull(principal, state, repository)
            || is_used()
    }

    pub(super) fn may_pull(&self, state: &State, repository: &str) -> bool {
        self.restricted().is_none_or(|principal| may_pull(principal, state, repository))
    }

    pub(super) fn may_pull_digest(&self, state: &State, digest: &Digest) -> bool {
        self.restricted().is_none_or(|principal| may_pull_digest(principal, state, digest))
    }

    pub(super) fn require_image_read(&self, state: &State, repository: &str) -> Result<(), Failure> {
        let Some(principal) = self.restricted().filter(|principal| !may_pull(principal, state, repository)) else {
            return Ok(());
        };
        let [needs, _] = spellings(Kind::Image, repository);
        Err(denied(principal, "using this image", &needs))
    }

    pub(super) fn require_image_write(&self, state: &State, repository: &str) -> Result<(), Failure> {
        let may_write = |principal| {
            owns(principal, state, repository) || has_image_exception(principal, Right::Deploy, Kind::Push, repository)
        };
        let Some(principal) = self.restricted().filter(|principal| !may_write(principal)) else { return Ok(()) };
        let [needs, _] = spellings(Kind::Push, repository);
        Err(denied(principal, "changing an image that is not named after one of its stacks, or is not theirs,", &needs))
    }

    /// Authorises writing to a repository, and claims a new one. A name in the cluster hides that of a registry for all stacks.
    async fn claim_image(&self, repository: &str) -> Result<(), Failure> {
        let state = self.read().await?;
        let Err(denial) = self.require_image_write(&state, repository) else { return Ok(()) };
        let is_foreign_user = |(key, service): (&stack_model::ServiceKey, &stack_planner::Service)| {
            let mut names =
                service.spec.container.images().filter_map(|image| image.reference.parse::<Reference>().ok());
            names.any(|name| name.name() == repository)
                && self.restricted().is_some_and(|principal| !principal.may(Right::Deploy, Some(key.stack.as_str())))
        };
        if state.services.iter().any(is_foreign_user) {
            return Err(denial);
        }
        let claimed = self.claim(ObjectKind::Image, repository).await;
        claimed.map_err(|failure| if failure.0.code == ErrorCode::Forbidden { denial } else { failure })
    }

    /// Gives a stack the new images that an admin builds for it. A deployer's build claims its names itself.
    pub(super) async fn reserve_images(
        &self,
        state: &State,
        stack: &StackName,
        images: &[String],
    ) -> Result<bool, Failure> {
        if self.restricted().is_some() || !state.controllers_support(protocol::USERS.version) {
            return Ok(false);
        }
        let kind = ObjectKind::Image;
        let is_free = |name: &String| {
            owners::owner(state, kind, name).is_none()
                && !owners::exists(state, kind, name)
                && super::free_names::claimants(state, kind, name).contains(stack)
        };
        let names = images.iter().filter_map(|image| Some(written_name(state, &image.parse().ok()?)));
        let names: BTreeSet<String> = names.filter(is_free).collect();
        for name in &names {
            self.propose(Command::ChangeAccess {
                change: AccessChange::Claim { kind, name: name.clone(), stack: stack.clone() },
            })
            .await?;
        }
        Ok(!names.is_empty())
    }

    /// Checks the digests that no registry has just returned. A host would run any digest that it has cached, whatever the name.
    pub(super) async fn confirm_images(
        &self,
        state: &State,
        stack: &StackName,
        resolved: &[ResolvedImage],
    ) -> Result<(), Failure> {
        let Some(limits) = self.limits(state, stack) else { return Ok(()) };
        for ResolvedImage { reference, digest, .. } in
            resolved.iter().filter(|image| image.source != ImageSource::Registry)
        {
            let mut earlier =
                limits.versions().flat_map(|spec| spec.services.values()).flat_map(|one| one.container.images());
            if earlier.any(|image| image.digest.as_ref() == Some(digest))
                || may_pull_digest(limits.principal, state, digest)
            {
                continue;
            }
            let name = reference.split_once('@').map_or(reference.as_str(), |(name, _)| name);
            let confirmed =
                self.resolver.confirm(&format!("{name}@{digest}"), state.registry_credential(reference)).await;
            confirmed.map_err(|reason| {
                self.note_stack(stack);
                let message = format!(
                    "{} may run `{reference}` only from its registry, or from a repository of its stacks or with the exception \
                     `image`: {reason}",
                    limits.principal
                );
                Failure::new(ErrorCode::Forbidden, message)
            })?;
        }
        Ok(())
    }

    /// Checks a build, claims its names, and sets the limits that its host enforces.
    pub(super) async fn confine_build(&self, request: &mut BuildImageRequest) -> Result<(), Failure> {
        request.confinement = None;
        for name in &mut request.names {
            if let Ok(reference) = name.parse::<Reference>() {
                *name = name.replacen(&reference.name(), &written_name(&self.store.state(), &reference), 1);
            }
        }
        let Some(principal) = self.restricted() else { return Ok(()) };
        admission::require_on_nodes(&self.store.state(), protocol::USERS)?;
        let allows = |needed: &Exception| has_exception(principal, Right::Deploy, needed);
        let require = |what: &str, needed: Exception| {
            if allows(&needed) { Ok(()) } else { Err(denied(principal, what, &needed)) }
        };
        let host_network = Exception::of(Kind::HostNamespace, "network");
        if request.network.as_deref() == Some("host") {
            require("`build.network`", host_network.clone())?;
        }
        if request.ulimits.keys().any(|name| ["rtprio", "nice"].contains(&name.as_str())) {
            require("`build.ulimits`", Exception::any(Kind::Priority))?;
        }
        let mut namespace = None;
        for name in &request.names {
            let reference: Reference =
                name.parse().map_err(|error| Failure::new(ErrorCode::BadRequest, format!("{name}: {error}")))?;
            let repository = reference.name();
            self.claim_image(&repository).await?;
            let state = self.store.state();
            let owner = owners::owner(&state, ObjectKind::Image, &repository);
            namespace = namespace.or_else(|| Some(owner.filter(|_| owns(principal, &state, &repository))?.to_string()));
        }
        let state = self.store.state();
        let is_own = |name: &str| {
            name.parse().is_ok_and(|name: Reference| owns(principal, &state, &written_name(&state, &name)))
        };
        let cache_name = |option: &String| {
            let mut references = option.split(',').filter_map(|part| part.trim().strip_prefix("ref="));
            (option != "type=inline").then(|| references.next_back().unwrap_or(option).to_owned())
        };
        for (what, kind, options) in
            [("`cache_from`", Kind::Image, &request.cache_from), ("`cache_to`", Kind::Push, &request.cache_to)]
        {
            options
                .iter()
                .filter_map(cache_name)
                .filter(|name| kind == Kind::Push || !is_own(name))
                .try_for_each(|name| require(what, Exception::of(kind, name)))?;
        }
        let mut readable = BTreeSet::new();
        for context in request.contexts.values() {
            let BuildContext::Image { reference } = context else { continue };
            let Some(reference) = reference.parse::<Reference>().ok() else { continue };
            let Some(digest) = reference.digest().filter(|digest| state.images.manifests.contains_key(*digest)) else {
                continue;
            };
            if may_pull_digest(principal, &state, digest) {
                readable.insert(digest.clone());
            } else if state.images.repositories.contains_key(&stored_name(&state, &reference)) {
                let [needs, _] = spellings(Kind::Image, &stored_name(&state, &reference));
                return Err(denied(principal, "a base image of the build", &needs));
            }
        }
        // A login works for a whole registry.
        request.credentials.retain(|registry, _| allows(&Exception::of(Kind::Image, format!("{registry}/*"))));
        let grants = principal.grants.iter().filter(|grant| grant.includes(Right::Deploy));
        let is_limited = !grants.clone().any(|grant| grant.includes(Right::Admin))
            && state.nodes.values().all(|node| node.description.protocol >= PROTOCOL_0_4);
        request.confinement = Some(BuildConfinement {
            cache_namespace: namespace
                .map_or_else(|| format!("user:{}", principal.name), |stack| format!("stack:{stack}")),
            host_network: allows(&host_network),
            downloads: allows(&Exception::any(Kind::Download)),
            images: readable,
            memory_bytes: max_memory_bytes(grants.flat_map(|grant| &grant.allow)).filter(|_| is_limited),
        });
        Ok(())
    }

    async fn authorize_registry(
        &self,
        principal: &Principal,
        access: RegistryAccess,
    ) -> Result<RegistryAnswer, Failure> {
        let state = self.store.state();
        let existing = |path: &str| {
            let names = registry_paths::names_of_path(path);
            names
                .iter()
                .find(|name| state.images.repositories.contains_key(*name))
                .or(names.first())
                .cloned()
                .unwrap_or_default()
        };
        let pull = |repository: &str| self.require_image_read(&state, repository);
        let may_ship = |path: &str| path == shipping::REPOSITORY && principal.may_somewhere(Right::Deploy);
        // Viewers see the digests of manifests. Listed in a manifest of their own, those would lead to all layers.
        if let RegistryAccess::Push { references, .. } = &access
            && let Some(foreign) = references.iter().find(|digest| {
                state.images.manifests.contains_key(*digest) && !may_pull_digest(principal, &state, digest)
            })
        {
            return Err(Failure::new(
                ErrorCode::Forbidden,
                format!("{principal} may not refer to the image {foreign}"),
            ));
        }
        match access {
            RegistryAccess::Catalogue => {
                let names = state
                    .images
                    .repositories
                    .keys()
                    .filter(|name| *name != shipping::REPOSITORY && self.sees_image(&state, name));
                return Ok(RegistryAnswer::Names {
                    names: names.map(|name| path_of_name(name)).collect::<BTreeSet<_>>().into_iter().collect(),
                });
            }
            RegistryAccess::Pull { repository, blob } => {
                let repository = existing(&repository);
                pull(&repository)?;
                // The registry serves a blob under any name.
                let manifests =
                    state.images.repositories.get(&repository).into_iter().flat_map(|found| &found.manifests);
                let mut manifests = manifests.filter_map(|digest| state.images.manifests.get(digest));
                if blob.is_some_and(|blob| !manifests.any(|stored| stored.summary.blobs.contains_key(&blob))) {
                    return Err(Failure::new(ErrorCode::Forbidden, "this repository has no such blob"));
                }
            }
            RegistryAccess::Probe { repository } if may_ship(&repository) || pull(&existing(&repository)).is_ok() => {}
            RegistryAccess::Push { repository, manifest, .. } if may_ship(&repository) => {
                if let Some(manifest) = manifest {
                    let change = AccessChange::NoteUpload { name: principal.name.clone(), manifest };
                    self.propose(Command::ChangeAccess { change }).await?;
                }
            }
            RegistryAccess::Probe { repository } | RegistryAccess::Push { repository, .. } => {
                self.claim_image(&registry_paths::names_of_path(&repository).into_iter().next().unwrap_or_default())
                    .await?;
            }
        }
        Ok(RegistryAnswer::Done)
    }
}

/// Answers a host whose registry has a request of this user.
pub(super) async fn respond(
    context: &Context,
    proof: &Proof,
    access: RegistryAccess,
) -> Result<RegistryAnswer, Failure> {
    let principal = match context.store.state().access.directory.authenticate(proof, stack_store::now()) {
        Ok(principal) => Arc::new(principal),
        Err(error) => return Ok(RegistryAnswer::Denied { reason: error.to_string() }),
    };
    let context = Context { actor: Actor::User(Arc::clone(&principal)), remote: None, ..context.clone() };
    let pushed = match &access {
        RegistryAccess::Push { repository, manifest: Some(_), .. } if repository != shipping::REPOSITORY => {
            Some(repository.clone())
        }
        _ => None,
    };
    match context.authorize_registry(&principal, access).await {
        Err(Failure(body)) if body.code == ErrorCode::Forbidden => {
            context.audit_denial("/v2/", &body.message);
            Ok(RegistryAnswer::Denied { reason: body.message })
        }
        Ok(answer) => {
            if let Some(repository) = pushed {
                let state = context.store.state();
                let names = registry_paths::names_of_path(&repository);
                let stack = names.iter().find_map(|name| owners::owner(&state, ObjectKind::Image, name));
                context.audit("image push", stack, &repository).await;
            }
            Ok(answer)
        }
        Err(failure) => Err(failure),
    }
}
