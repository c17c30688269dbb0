//! Image pull, import, load and save. The responses are streams of JSON lines, as in Docker.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use serde_json::Value;
use stack_engine::copying::outgoing;
use stack_images::{Credentials, Image, ImportChanges, PullError, PullProgress, PushProgress, Pushed, Reference};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use super::create::{check_platform, decoded_platform};
use super::images::blocking;
use crate::Daemon;
use crate::decode::image::{changes, registry_auth};
use crate::decode::{DecodeError, Parameters};
use crate::encode::progress::{failure, pull as step_line, push as push_line, status, status_of};
use crate::encode::text::familiar;
use crate::error::{ApiError, full_text};

/// Maximum number of bytes drained from a rejected body.
const MAX_DRAIN_BYTES: usize = 256 << 20;
/// Timeout for draining a rejected body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A response with one JSON document per line.
fn lines(receiver: mpsc::UnboundedReceiver<Value>) -> Response {
    documents(UnboundedReceiverStream::new(receiver))
}

/// Like `lines`, for any stream of documents.
pub(super) fn documents(stream: impl Stream<Item = Value> + Send + 'static) -> Response {
    let lines = stream.map(|line| Ok::<_, io::Error>(Bytes::from(format!("{line}\r\n"))));
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response()
}

/// A reader of the request body.
pub(super) fn reader(body: Body) -> impl AsyncRead + Send + Unpin + 'static {
    let stream = body.into_data_stream().map_err(io::Error::other).map_ok(|bytes: Bytes| bytes);
    StreamReader::new(Box::pin(stream))
}

/// `POST /images/create`: a pull (`fromImage`), or an import of the body (`fromSrc=-`).
pub async fn create(
    State(daemon): State<Daemon>,
    parameters: Parameters,
    request: Request,
) -> Result<Response, ApiError> {
    let platform = parameters.text("platform").map(str::to_owned);
    if let Some(image) = parameters.text("fromImage") {
        let header = request.headers().get("x-registry-auth").and_then(|value| value.to_str().ok());
        let credentials = registry_auth(header);
        platform.as_deref().map(decoded_platform).transpose()?;
        let text = match parameters.text("tag") {
            Some(digest) if digest.contains(':') => format!("{image}@{digest}"),
            Some(tag) => format!("{image}:{tag}"),
            None => image.to_owned(),
        };
        let all = !names_one(&text);
        let reference: Reference = text.parse().map_err(|source| ApiError::Reference { text, source })?;
        if all {
            return pull_all(daemon, reference, credentials, platform).await;
        }
        return pull(daemon, reference, credentials, platform).await;
    }
    match parameters.text("fromSrc") {
        Some("-") => {
            let body = request.into_body();
            match import_request(&parameters) {
                Ok((name, changes)) => import(daemon, name, changes, body).await,
                Err(error) => {
                    drain(reader(body)).await;
                    Err(error)
                }
            }
        }
        Some(_) => {
            Err(ApiError::NotSupported { what: "importing from a URL (download it and import the file)".to_owned() })
        }
        None => Err(ApiError::Body { problem: "either `fromImage` or `fromSrc` is required".to_owned() }),
    }
}

/// Converts the failure of a pull's first request to Docker's wording.
fn pull_error(reference: &Reference, error: PullError) -> ApiError {
    match error {
        PullError::Denied { .. } | PullError::Unauthorized { .. } => {
            ApiError::PullDenied { name: familiar(&reference.name()), source: error.into() }
        }
        PullError::NotFound { .. } => {
            ApiError::ManifestUnknown { name: familiar(&reference.to_string()), source: error.into() }
        }
        other => other.into(),
    }
}

/// Whether an image name includes a tag or digest. A name without either refers to all tags of the repository.
fn names_one(text: &str) -> bool {
    text.contains('@') || text.rsplit('/').next().is_some_and(|last| last.contains(':'))
}

/// Pulls every tag of a repository in sequence.
async fn pull_all(
    daemon: Daemon,
    reference: Reference,
    credentials: Option<Credentials>,
    platform: Option<String>,
) -> Result<Response, ApiError> {
    let tags = daemon
        .engine
        .images()
        .tags(&reference, credentials.as_ref())
        .await
        .map_err(|error| pull_error(&reference, error))?;
    let (response, receiver) = mpsc::unbounded_channel();
    stack_spawn::spawn(async move {
        for tag in tags {
            let text = format!("{}:{tag}", reference.name());
            let pulled = async {
                let one: Reference = text.parse().map_err(|source| ApiError::Reference { text, source })?;
                let images = daemon.engine.images();
                let known = images.get(&one.to_string()).ok().map(|image| image.digest);
                let _ = response.send(status_of(&tag, &format!("Pulling from {}", one.repository())));
                let reported = |step: PullProgress| {
                    // The pull continues if the client has disconnected.
                    step_line(&step).into_iter().for_each(|line| drop(response.send(line)));
                };
                let image = images.pull(&one, credentials.as_ref(), &reported).await?;
                check(&image, &one, platform.as_deref())?;
                finish(&response, &one, &image, known.as_ref() == Some(&image.digest));
                Ok::<_, ApiError>(())
            };
            if let Err(error) = pulled.await {
                let _ = response.send(failure(&full_text(&error)));
                return;
            }
        }
    });
    Ok(lines(receiver))
}

async fn pull(
    daemon: Daemon,
    reference: Reference,
    credentials: Option<Credentials>,
    platform: Option<String>,
) -> Result<Response, ApiError> {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let (response, lines_receiver) = mpsc::unbounded_channel();
    let known = daemon.engine.images().get(&reference.to_string()).ok().map(|image| image.digest);
    let name = reference.clone();
    let work = stack_spawn::spawn(async move {
        let reported = |step: PullProgress| {
            // The pull continues if the client has disconnected.
            let _ = sender.send(step);
        };
        daemon.engine.images().pull(&name, credentials.as_ref(), &reported).await
    });
    // A failure before the first progress event can still be reported with an HTTP status.
    let first = receiver.recv().await;
    let tag = reference.tag().map_or_else(|| reference.digest().map(ToString::to_string), |tag| Some(tag.to_owned()));
    let beginning = status_of(&tag.unwrap_or_default(), &format!("Pulling from {}", reference.repository()));
    if first.is_none() {
        let image = work.await.map_err(|_| ApiError::Interrupted)?.map_err(|error| pull_error(&reference, error))?;
        check(&image, &reference, platform.as_deref())?;
        let _ = response.send(beginning);
        finish(&response, &reference, &image, known.as_ref() == Some(&image.digest));
        return Ok(lines(lines_receiver));
    }
    let _ = response.send(beginning);
    stack_spawn::spawn(async move {
        let mut step = first;
        while let Some(now) = step {
            if let Some(line) = step_line(&now) {
                let _ = response.send(line);
            }
            step = receiver.recv().await;
        }
        let outcome = work.await.map_err(|_| ApiError::Interrupted).and_then(|pulled| pulled.map_err(ApiError::from));
        match outcome.and_then(|image| check(&image, &reference, platform.as_deref()).map(|()| image)) {
            Ok(image) => finish(&response, &reference, &image, known.as_ref() == Some(&image.digest)),
            Err(error) => {
                let _ = response.send(failure(&full_text(&error)));
            }
        }
    });
    Ok(lines(lines_receiver))
}

fn check(image: &Image, reference: &Reference, platform: Option<&str>) -> Result<(), ApiError> {
    platform.map_or(Ok(()), |platform| check_platform(image, &reference.familiar(), platform))
}

fn finish(response: &mpsc::UnboundedSender<Value>, reference: &Reference, image: &Image, is_known: bool) {
    let digest = reference.digest().or_else(|| image.indexes.first()).unwrap_or(&image.digest);
    let what = if is_known { "Image is up to date for" } else { "Downloaded newer image for" };
    let _ = response.send(status(&format!("Digest: {digest}")));
    let _ = response.send(status(&format!("Status: {what} {}", reference.familiar())));
}

/// Drains the request body, within limits. Docker's clients miss a response that arrives before they have sent
/// everything.
pub(super) async fn drain(mut body: impl AsyncRead + Unpin) {
    let all = async {
        let mut piece = vec![0; 64 << 10];
        let mut left = MAX_DRAIN_BYTES;
        while let Ok(count @ 1..) = body.read(&mut piece).await {
            left = left.saturating_sub(count);
            if left == 0 {
                return;
            }
        }
    };
    // A client that exceeds the limits gets a broken connection.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, all).await;
}

fn import_request(parameters: &Parameters) -> Result<(Option<Reference>, ImportChanges), ApiError> {
    let mut made = changes(&parameters.all("changes"), &[])?;
    made.message = parameters.text("message").map(str::to_owned);
    made.created = Some(jiff::Timestamp::now().to_string());
    made.platform = parameters.text("platform").map(decoded_platform).transpose()?;
    let name = parameters.text("repo").map(|repository| match parameters.text("tag") {
        Some(tag) => format!("{repository}:{tag}"),
        None => repository.to_owned(),
    });
    let name = name
        .map(|text| text.parse::<Reference>().map_err(|source| ApiError::Reference { text, source }))
        .transpose()?;
    Ok((name, made))
}

async fn import(
    daemon: Daemon,
    name: Option<Reference>,
    changes: ImportChanges,
    body: Body,
) -> Result<Response, ApiError> {
    let image = daemon.engine.images().import(reader(body), name.as_ref(), changes).await?;
    let (response, receiver) = mpsc::unbounded_channel();
    let _ = response.send(status(image.id.as_str()));
    Ok(lines(receiver))
}

/// `POST /images/load`.
pub async fn load(
    State(daemon): State<Daemon>,
    parameters: Parameters,
    request: Request,
) -> Result<Response, ApiError> {
    let platform = requested_platform(&parameters)?;
    let (response, receiver) = mpsc::unbounded_channel();
    let images = match daemon.engine.images().load(reader(request.into_body())).await {
        Ok(images) => images,
        // Clients expect the error in the stream.
        Err(error) => {
            let _ = response.send(failure(&full_text(&ApiError::from(error))));
            return Ok(lines(receiver));
        }
    };
    for image in images {
        let mut texts: Vec<String> =
            image.references.iter().map(|name| format!("Loaded image: {}\n", familiar(name))).collect();
        if texts.is_empty() {
            texts.push(format!("Loaded image ID: {}\n", image.id));
        }
        for text in texts {
            let _ = response.send(serde_json::json!({ "stream": text }));
        }
        if let Some(Err(error)) = platform.as_ref().map(|platform| check_platform(&image, image.id.as_str(), platform))
        {
            let _ = response.send(failure(&full_text(&error)));
        }
    }
    Ok(lines(receiver))
}

/// `GET /images/get`: several images in one archive.
pub async fn get(State(daemon): State<Daemon>, parameters: Parameters) -> Result<Response, ApiError> {
    let names = parameters.all("names");
    if names.is_empty() {
        return Err(ApiError::Body { problem: "the parameter `names` is missing".to_owned() });
    }
    save(daemon, names, &parameters).await
}

/// Rejects a requested platform that differs from the images' platform, because a host stores only one platform per
/// image.
pub(super) fn check_named_platform(daemon: &Daemon, names: &[String], parameters: &Parameters) -> Result<(), ApiError> {
    let Some(platform) = requested_platform(parameters)? else { return Ok(()) };
    names.iter().try_for_each(|name| check_platform(&daemon.engine.images().get(name)?, name, &platform))
}

/// The parameter `platform` as `OS/ARCHITECTURE`. Like Docker without the containerd image store, it accepts only one.
fn requested_platform(parameters: &Parameters) -> Result<Option<String>, ApiError> {
    #[derive(serde::Deserialize)]
    struct RequestedPlatform {
        os: String,
        architecture: String,
    }
    if parameters.all("platform").len() > 1 {
        return Err(ApiError::NotSupported { what: "more than one platform of an image".to_owned() });
    }
    let Some(text) = parameters.text("platform") else { return Ok(None) };
    let requested: RequestedPlatform = serde_json::from_str(text).map_err(|_| DecodeError::Parameter {
        name: "platform",
        value: text.chars().take(80).collect(),
        expected: r#"JSON such as {"os":"linux","architecture":"arm64"}"#,
    })?;
    Ok(Some(format!("{}/{}", requested.os, requested.architecture)))
}

/// Responds with an archive of images.
pub(super) async fn save(daemon: Daemon, names: Vec<String>, parameters: &Parameters) -> Result<Response, ApiError> {
    check_named_platform(&daemon, &names, parameters)?;
    let saving = blocking(move || Ok(daemon.engine.images().saving(&names)?)).await?;
    let (mut writer, stream) = outgoing(CancellationToken::new());
    stack_spawn::spawn_blocking(move || {
        match saving.write(&mut writer) {
            Ok(()) => {
                // Ignore the error if the client has disconnected.
                let _ = writer.finish();
            }
            Err(error) => tracing::warn!(error = full_text(&error), "could not write an image archive"),
        }
    });
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(stream)).into_response())
}

/// `POST /images/{name}/push`: pushes one tag or all tags of a repository. As in Docker, errors are reported in the
/// stream.
pub(super) fn push(
    daemon: Daemon,
    name: &str,
    tag: Option<&str>,
    credentials: Option<Credentials>,
) -> Result<Response, ApiError> {
    let text = match tag {
        Some(tag) => format!("{name}:{tag}"),
        None => name.to_owned(),
    };
    let all = !names_one(&text);
    let reference: Reference = text.parse().map_err(|source| ApiError::Reference { text, source })?;
    let (response, receiver) = mpsc::unbounded_channel();
    // A repository name has no tag to strip.
    let repository = familiar(&reference.name());
    let _ = response.send(status(&format!("The push refers to repository [{repository}]")));
    stack_spawn::spawn(async move {
        let reported = |step: PushProgress| {
            // The push continues if the client has disconnected.
            let _ = response.send(push_line(&step));
        };
        let outcome = daemon.engine.images().push(&reference, all, credentials.as_ref(), &reported).await;
        match outcome {
            Ok(all) => {
                for pushed in all {
                    let Pushed { tag, digest, bytes } = pushed;
                    let _ = response.send(status(&format!("{tag}: digest: {digest} size: {bytes}")));
                    let aux = serde_json::json!({ "Tag": tag, "Digest": digest.as_str(), "Size": bytes });
                    let _ = response.send(serde_json::json!({ "progressDetail": {}, "aux": aux }));
                }
            }
            Err(error) => {
                let _ = response.send(failure(&full_text(&error)));
            }
        }
    });
    Ok(lines(receiver))
}
