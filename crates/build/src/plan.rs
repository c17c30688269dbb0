//! Resolves base images and turns the Dockerfile into a graph of steps.

use stack_dockerfile::{
    BaseImage, Dockerfile, Graph, Ignore, ImageConfiguration, Images, MissingImage, Network, Plan, Step,
    other_frontend, plan,
};
use stack_images::content::Lease;
use stack_images::{Image, Reference};
use stack_oci::Platform;

use crate::cache::Hold;
use crate::client::Texts;
use crate::error::BuildError;
use crate::layout::{self, OCI_LAYOUT};
use crate::{Builder, Confinement, Event, Listener, RESULT, Request};

/// A graph and the guards that retain its base images.
pub struct Planned {
    pub graph: Graph,
    pub leases: Vec<Lease>,
    pub held: Vec<Hold>,
    pub ignore: Option<(Vec<u8>, Ignore)>,
}

/// Reads a client's Dockerfile and `.dockerignore`, and plans the build.
pub async fn planned(builder: &Builder, request: &mut Request, listener: &Listener) -> Result<Planned, BuildError> {
    let Texts { name: file, dockerfile: text, ignore } = request.client.texts().await?;
    let frontend = other_frontend(&stack_dockerfile::decode(&text), &request.options).map(|name| {
        format!(
            "the frontend `{name}` is not supported, so {file} is read as `docker/dockerfile:1`; if it needs that frontend, \
             build it with BuildKit and push the image"
        )
    });
    let dockerfile = Dockerfile::parse(&text).map_err(|error| {
        let shown = error.render(&file, &stack_dockerfile::decode(&text));
        BuildError::Dockerfile(shown + frontend.as_deref().unwrap_or_default())
    })?;
    if let Some(text) = frontend {
        // The client may have disconnected.
        let _ = listener.send(Event::Unused { text }).await;
    }
    let ignore = match ignore {
        Some(text) => {
            let ignore =
                Ignore::parse(&text).map_err(|error| BuildError::Dockerfile(format!(".dockerignore: {error}")))?;
            request.options.ignore = Some(ignore.clone());
            Some((text, ignore))
        }
        None => None,
    };
    if let Some(confinement) = &request.confinement {
        request.options.arguments.insert("BUILDKIT_CACHE_MOUNT_NS".to_owned(), confinement.cache_namespace.clone());
    }
    let mut images = Images::new();
    let (mut leases, mut held) = (Vec::new(), Vec::new());
    loop {
        let next = plan(&dockerfile, &request.options, &images);
        let missing = match next
            .map_err(|error| BuildError::Dockerfile(error.render(&file, &stack_dockerfile::decode(&text))))?
        {
            Plan::Build(graph) => {
                request.confinement.iter().try_for_each(|confinement| check_steps(confinement, &graph))?;
                if !graph.warnings.is_empty() {
                    let found = Event::Warnings { file, text, warnings: graph.warnings.clone() };
                    // The client may have disconnected.
                    let _ = listener.send(found).await;
                }
                return Ok(Planned { graph: *graph, leases, held, ignore });
            }
            Plan::Resolve(missing) => missing,
        };
        for one in missing {
            let image = match one.request.reference.strip_prefix(OCI_LAYOUT) {
                Some(name) => {
                    let stored = layout::import(builder, &*request.client, name, &one.request.platform).await;
                    let stored = stored.map_err(|reason| BuildError::Client {
                        problem: format!("line {}: cannot read the OCI layout: {reason}", one.span.line),
                    })?;
                    held.push(stored.hold);
                    builder.engine.images().get(stored.image.as_str()).map_err(stack_images::CommitError::from)?
                }
                None => base(builder, request, &one, listener).await?,
            };
            leases.push(builder.engine.images().lease(&image.digest).map_err(stack_images::CommitError::from)?);
            let configuration = ImageConfiguration::read(&image.raw_config).map_err(|error| {
                BuildError::Dockerfile(format!("the configuration of {} is corrupt: {error}", one.request.reference))
            })?;
            images.insert(one.request, BaseImage { digest: Some(image.digest), configuration });
        }
    }
}

/// Pure. Rejects the steps that reach the host's network.
fn check_steps(confinement: &Confinement, graph: &Graph) -> Result<(), BuildError> {
    for node in &graph.nodes {
        let what = match &node.step {
            Step::Run(step) if step.network == Network::Host && !confinement.host_network => {
                "the host's network needs the exception `host-namespace:network`"
            }
            Step::Download(_) | Step::Git(_) if !confinement.downloads => {
                "`ADD` of a URL needs the exception `download`; `RUN` can download without one"
            }
            _ => continue,
        };
        return Err(BuildError::NotSupported { line: node.span.line, what: what.to_owned() });
    }
    Ok(())
}

/// Gets the image for a `FROM` or `COPY --from`, locally or from its registry.
async fn base(
    builder: &Builder,
    request: &Request,
    missing: &MissingImage,
    listener: &Listener,
) -> Result<Image, BuildError> {
    let MissingImage { request: requested, span, similar_stage } = missing;
    let images = builder.engine.images();
    let is_native = images.platform().architecture == requested.platform.architecture;
    let pinned = requested.reference.parse::<Reference>().ok().and_then(|reference| reference.digest().cloned());
    // The host may have cached a private image of another stack.
    let trusts_cache =
        request.confinement.as_ref().is_none_or(|limits| pinned.is_some_and(|digest| limits.images.contains(&digest)));
    if let Some(digest) = requested.reference.strip_prefix(RESULT).filter(|_| trusts_cache) {
        let image = images.get(digest).map_err(stack_images::CommitError::from)?;
        if has_platform(&image, &requested.platform) {
            return Ok(image);
        }
        let what = format!(
            "the result of another build is not available for {}: build it for all platforms",
            requested.platform
        );
        return Err(BuildError::NotSupported { line: span.line, what });
    }
    if !request.pull
        && trusts_cache
        && let Ok(image) = images.get(&requested.reference)
        && (is_native || has_platform(&image, &requested.platform))
    {
        return Ok(image);
    }
    let reference: Reference = requested
        .reference
        .parse()
        .map_err(|error| BuildError::Dockerfile(format!("{}: {error}", requested.reference)))?;
    // For a multi-platform image stored in the cluster, the index is available locally.
    let listed = reference.digest().and_then(|index| images.listed_platform(index, &requested.platform));
    if let Some(image) = listed.filter(|_| trusts_cache).and_then(|listed| images.get(listed.as_str()).ok()) {
        return Ok(image);
    }
    let credentials = request.client.credentials(reference.registry()).await;
    let credentials = credentials.as_ref();
    // Drop progress events if the client is slow.
    let reported = |progress| drop(listener.try_send(Event::Pull { reference: reference.familiar(), progress }));
    let pull = async {
        if !trusts_cache && reference.digest().is_some() {
            images.manifest(&reference, credentials).await?;
        }
        if is_native {
            return images.pull(&reference, credentials, &reported).await;
        }
        // Pull by digest, so that the tag keeps pointing to the image for this host's platform.
        let digest = images.resolve_platform(&reference, credentials, &requested.platform).await?;
        images.pull(&reference.only(&digest), credentials, &reported).await
    };
    let pulled = pull.await;
    let problem = pulled.as_ref().err().map(|error| stack_faults::full_text(error));
    let ended = Event::Pulled { reference: reference.familiar(), problem };
    // The client may have disconnected.
    let _ = listener.send(ended).await;
    pulled.map_err(|source| BuildError::Pull {
        reference: reference.familiar(),
        hint: similar_stage.as_ref().map(|stage| format!(" (did you mean the stage `{stage}`?)")).unwrap_or_default(),
        source: Box::new(source),
    })
}

fn has_platform(image: &Image, requested: &Platform) -> bool {
    ImageConfiguration::read(&image.raw_config).is_ok_and(|found| requested.suits(&found.platform()).is_some())
}
