//! `/build`: builds images with the protocol of Docker's classic builder.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use stack_build::{BuildError, CacheFilter, Caches, Sent, StepNetwork};
use stack_buildkit::SessionBuild;
use stack_images::{Image, Reference};
use stack_network::NetworkEndpoint;
use stack_oci::Platform;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use super::image_transfer::{documents, drain, reader};
use super::images::only;
use crate::Daemon;
use crate::decode::Parameters;
use crate::decode::build::BuildRequest;
use crate::decode::image::registry_config;
use crate::encode::build::{Transcript, built, failed};
use crate::encode::network::overlay_id;
use crate::encode::progress::failure;
use crate::error::ApiError;

/// Maximum number of lines queued for the client.
const LINES: usize = 64;

/// `POST /build`. The build is cancelled if the client disconnects.
pub async fn build(
    State(daemon): State<Daemon>,
    parameters: Parameters,
    request: Request,
) -> Result<Response, ApiError> {
    let header = request.headers().get("x-registry-config").and_then(|value| value.to_str().ok());
    let credentials = registry_config(header);
    let body = reader(request.into_body());
    let asked = match BuildRequest::decode(&parameters, Platform::of_this_host()) {
        Ok(asked) => asked,
        Err(error) => {
            drain(body).await;
            return Err(error);
        }
    };
    // Libraries open a session only for credentials, and send the context in the body.
    let is_in_session = parameters.text("version") == Some("2") && parameters.text("remote") == Some("client-session");
    if let Some(session) = parameters.text("session").filter(|_| is_in_session) {
        drain(body).await;
        return Ok(with_session(&daemon, session.to_owned(), asked));
    }
    let context = match &asked.remote {
        Some(url) => {
            drain(body).await;
            // The classic build protocol does not support SSH agents, so there are no messages to report.
            daemon.builder.fetch(url, None, drop).await?
        }
        None => daemon.builder.receive(body).await?,
    };
    let BuildRequest { file, names, options, pull, quiet, resources, cache_from, network, remote: _ } = asked;
    let network = match network {
        Some(name) => Some(step_network(&daemon, &name).await?),
        None => None,
    };
    let client = Arc::new(Sent::new(context, file, credentials));
    let inline = options.arguments.get("BUILDKIT_INLINE_CACHE").is_some_and(|value| value == "1");
    let caches = Caches { is_exclusive: !cache_from.is_empty(), from: cache_from, inline, is_written: false };
    let request = stack_build::Request {
        client,
        options,
        names: Some(names.clone()),
        pull,
        resources,
        caches,
        privileged: false,
        network,
        confinement: None,
    };
    let (events, mut received) = mpsc::channel(LINES);
    let builder = daemon.builder.clone();
    // Dropping the handle cancels the build.
    let building = AbortOnDropHandle::new(stack_spawn::spawn(async move { builder.build(request, events).await }));
    // A failure before the first event can still be reported with an HTTP status.
    let mut next = received.recv().await;
    if next.is_none() {
        let image = building.await.map_err(|_| ApiError::Interrupted)??.image;
        return Ok(documents(tokio_stream::iter(last_lines(&image, &names, quiet))));
    }
    // The channel is bounded, so a client that stops reading blocks its build.
    let (response, receiver) = mpsc::channel::<Value>(LINES);
    stack_spawn::spawn(async move {
        let tell = async {
            let mut transcript = Transcript::default();
            while let Some(event) = next {
                for line in transcript.lines(&event).into_iter().filter(|_| !quiet) {
                    // If the client disconnected, the build is cancelled below.
                    let _ = response.send(line).await;
                }
                next = received.recv().await;
            }
            if quiet { Vec::new() } else { transcript.rest() }
        };
        let (outcome, mut last) = tokio::select! {
            both = async { tokio::join!(building, tell) } => both,
            () = response.closed() => return,
        };
        match outcome {
            Ok(Ok(built)) => last.extend(last_lines(&built.image, &names, quiet)),
            Ok(Err(error)) => last.push(failed(&error)),
            Err(_) => last.push(failed(&BuildError::Interrupted)),
        }
        for line in last {
            let _ = response.send(line).await;
        }
    });
    Ok(documents(ReceiverStream::new(receiver)))
}

/// Resolves `--network`: a container, or a network by name, id or id prefix.
async fn step_network(daemon: &Daemon, requested: &str) -> Result<StepNetwork, ApiError> {
    if let Some(name) = requested.strip_prefix("container:") {
        return Ok(StepNetwork::Container(daemon.container(name)?.id));
    }
    let overlays = daemon.overlay_networks().await.into_iter().filter(|network| network.attachable);
    let local = daemon.engine.networks().records().into_iter().map(|network| (network.id, network.name, false));
    let all: Vec<_> = local.chain(overlays.map(|network| (overlay_id(&network.name), network.name, true))).collect();
    let by_id: Vec<_> = all.iter().filter(|(id, ..)| id.starts_with(requested)).collect();
    let (_, name, between_hosts) = match (all.iter().find(|(_, name, _)| name == requested), by_id.as_slice()) {
        (Some(found), _) | (None, &[found]) => found.clone(),
        (None, []) => return Err(ApiError::NoSuchNetwork { name: requested.chars().take(200).collect() }),
        (None, _) => return Err(ApiError::AmbiguousNetwork { prefix: requested.to_owned(), count: by_id.len() }),
    };
    Ok(StepNetwork::Named(Box::new(NetworkEndpoint { name, between_hosts, ..NetworkEndpoint::default() })))
}

/// Builds for a client with a session, such as Docker's CLI before buildx.
fn with_session(daemon: &Daemon, session: String, asked: BuildRequest) -> Response {
    let BuildRequest { file, names, options, pull, quiet, resources, cache_from, network: _, remote: _ } = asked;
    let ask = SessionBuild { session, file, options, names: names.clone(), pull, resources, cache_from };
    let (buildkit, (response, receiver)) = (daemon.buildkit.clone(), mpsc::channel::<Value>(LINES));
    stack_spawn::spawn(async move {
        let (messages, mut received) = mpsc::channel::<Vec<u8>>(LINES);
        let tell = async {
            while let Some(message) = received.recv().await {
                let line = json!({ "id": "moby.buildkit.trace", "aux": STANDARD.encode(message) });
                // If the client disconnected, the build is cancelled below.
                let _ = response.send(line).await;
            }
        };
        let (made, ()) = tokio::select! {
            both = async { tokio::join!(buildkit.build(ask, messages), tell) } => both,
            () = response.closed() => return,
        };
        let last = match made {
            Ok(image) if quiet => json!({ "stream": format!("{}\n", image.id) }),
            Ok(image) => json!({ "id": "moby.image.id", "aux": { "ID": image.id.as_str() } }),
            Err(problem) => failure(&problem),
        };
        // The client may have disconnected.
        let _ = response.send(last).await;
    });
    documents(ReceiverStream::new(receiver))
}

fn last_lines(image: &Image, names: &[Reference], quiet: bool) -> Vec<Value> {
    if quiet { vec![json!({ "stream": format!("{}\n", image.id) })] } else { built(image, names) }
}

/// `POST /build/prune`.
pub async fn prune(State(daemon): State<Daemon>, parameters: Parameters) -> Result<Json<Value>, ApiError> {
    let filters = parameters.filters()?;
    only(&filters, &["until", "type", "id", "description"])?;
    let mut conditions = Vec::new();
    for (name, operator) in [("type", "=="), ("id", "~="), ("description", "==")] {
        conditions.extend(filters.values(name).iter().map(|value| format!("{name}{operator}{value}")));
    }
    let filter = CacheFilter::parse(&[conditions.join(",")]).map_err(|problem| ApiError::Body { problem })?;
    let before = filters.until()?.and_then(|until| u64::try_from(until).ok());
    let bytes = |name| parameters.number(name).map(|number| u64::try_from(number.unwrap_or(0)).unwrap_or(0));
    let reserved = bytes("keep-storage")?.max(bytes("reserved-space")?);
    let keep = daemon.builder.bytes_to_keep(reserved, bytes("max-used-space")?, bytes("min-free-space")?).await?;
    let pruned = daemon.builder.prune(keep, before, filter).await?;
    Ok(Json(json!({ "CachesDeleted": pruned.names, "SpaceReclaimed": pruned.bytes })))
}
