//! Exports build results as a local image, an archive, or files on the client.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard_buildkit_proto::moby::buildkit::v1::{Exporter, StatusResponse, Vertex, VertexStatus};
use serde_json::json;
use stack_build::{BuildError, Built};
use stack_images::{Bundle, CommitError, Image, ImageStore, Reference};
use stack_oci::Digest;
use stack_oci::document::{OCI_INDEX, OCI_MANIFEST};
use tonic::Status;

use crate::job::Job;
use crate::outcome::Outcome;
use crate::output_options::{Exported, OutputOptions};
use crate::progress::{internal_vertex, stamp, unused};
use crate::session::Session;
use crate::{Shared, content, failure, send};

/// The client's name for the directory of an output with `tar=false`.
const LAYOUT_STORE: &str = "export";

/// Produces all requested outputs and the response for the client.
pub async fn export(
    shared: &Shared,
    job: &Arc<Job>,
    outcome: &Outcome,
    exporters: &[Exporter],
) -> Result<HashMap<String, String>, Status> {
    let image = &outcome.built.image;
    let mut response = described_image(shared, image);
    response.insert("containerimage.config.digest".to_owned(), image.id.to_string());
    for (output, exporter) in exporters.iter().enumerate() {
        let title = match exporter.r#type.as_str() {
            "moby" | "image" => "exporting to image",
            "docker" => "exporting to docker image format",
            "oci" => "exporting to oci image format",
            "local" => "exporting to client directory",
            "tar" => "exporting to client tarball",
            other => return Err(Status::unimplemented(format!("unknown output type `{other}`"))),
        };
        let vertex = internal_vertex(&format!("export {output}"));
        let made = with_progress(job, title, &vertex, one(shared, job, outcome, (output, exporter), &vertex)).await;
        response.extend(made.map_err(|error| failure::status(&error))?);
    }
    Ok(response)
}

/// Exports the result as a local image.
pub async fn image(shared: &Shared, job: &Job, built: &Built, names: &[Reference]) -> Result<Image, BuildError> {
    let vertex = internal_vertex("export");
    with_progress(job, "exporting to image", &vertex, publish(shared, job, built, names, &vertex)).await
}

/// Runs an export and reports its start and end.
pub async fn with_progress<T, E: std::error::Error>(
    job: &Job,
    title: &str,
    vertex: &str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let started = Some(stamp(jiff::Timestamp::now()));
    let mut vertex = Vertex { digest: vertex.to_owned(), name: title.to_owned(), started, ..Vertex::default() };
    job.emit(StatusResponse { vertexes: vec![vertex.clone()], ..StatusResponse::default() }).await;
    let made = work.await;
    vertex.completed = Some(stamp(jiff::Timestamp::now()));
    vertex.error = made.as_ref().err().map(|error| stack_faults::full_text(error)).unwrap_or_default();
    job.emit(StatusResponse { vertexes: vec![vertex], ..StatusResponse::default() }).await;
    made
}

async fn publish(
    shared: &Shared,
    job: &Job,
    built: &Built,
    names: &[Reference],
    vertex: &str,
) -> Result<Image, BuildError> {
    let image = shared.builder.publish(built, names).await?;
    done(job, vertex, format!("writing image {}", image.id)).await;
    for name in names {
        done(job, vertex, format!("naming to {name}")).await;
    }
    Ok(image)
}

/// The response metadata for an image or index.
fn described(digest: &Digest, size: u64, media_type: &str) -> HashMap<String, String> {
    let descriptor = json!({ "mediaType": media_type, "digest": digest, "size": size });
    HashMap::from([
        ("containerimage.digest".to_owned(), digest.to_string()),
        ("containerimage.descriptor".to_owned(), STANDARD.encode(descriptor.to_string())),
    ])
}

fn described_image(shared: &Shared, image: &Image) -> HashMap<String, String> {
    let size = shared.builder.engine().images().blob_bytes(&image.digest).unwrap_or_default();
    described(&image.digest, size, OCI_MANIFEST)
}

/// Reports a completed part of an export.
async fn done(job: &Job, vertex: &str, text: String) {
    let now = Some(stamp(jiff::Timestamp::now()));
    let status = VertexStatus {
        id: text,
        vertex: vertex.to_owned(),
        timestamp: now,
        started: now,
        completed: now,
        ..VertexStatus::default()
    };
    job.emit(StatusResponse { statuses: vec![status], ..StatusResponse::default() }).await;
}

async fn one(
    shared: &Shared,
    job: &Arc<Job>,
    outcome: &Outcome,
    (output, exporter): (usize, &Exporter),
    vertex: &str,
) -> Result<HashMap<String, String>, BuildError> {
    let (names, kind) = (names(exporter)?, exporter.r#type.as_str());
    let exported = Exported {
        platforms: outcome.built.platforms.len(),
        has_index: outcome.needs_index(),
        source_date_epoch: outcome.built.graph.source_date_epoch,
    };
    let options =
        OutputOptions::read(kind, &exporter.attrs, exported).map_err(|problem| BuildError::Client { problem })?;
    for warning in &options.warnings {
        job.emit(unused(vertex, warning)).await;
    }
    let reformatted = outcome.reformat(&shared.builder, &options).await?;
    let outcome = reformatted.as_ref().unwrap_or(outcome);
    let built = &outcome.built;
    let written: Vec<String> = names.iter().map(Reference::to_string).collect();
    let mut response = HashMap::new();
    if !names.is_empty() {
        response.insert("image.name".to_owned(), written.join(","));
    }
    let builder = &shared.builder;
    let bundle = match kind {
        "moby" | "image" | "oci" if outcome.needs_index() => Some(outcome.bundle(builder, &names, &options).await?),
        _ => None,
    };
    if let Some(bundle) = &bundle {
        response.extend(described(&bundle.digest, bundle.size(), OCI_INDEX));
    } else if !matches!(kind, "local" | "tar") {
        response.extend(described_image(shared, &built.image));
    }
    if matches!(kind, "moby" | "image") {
        publish(shared, job, built, &names, vertex).await?;
        if options.push {
            push(shared, job, &names, bundle.as_ref(), vertex).await?;
        }
        return Ok(response);
    }
    let session = shared.sessions.get(&job.session).await;
    let session = session.ok_or_else(|| BuildError::Client { problem: "the client disconnected".to_owned() })?;
    let save_failed = |error: stack_images::SaveError| BuildError::Client { problem: stack_faults::full_text(&error) };
    match (kind, bundle) {
        ("local", _) => match outcome.tree(shared, job).await? {
            Some(tree) => send::directory(&session, output, builder, &tree).await?,
            None => send::directory(&session, output, builder, built).await?,
        },
        ("tar", _) => {
            let (builder, tree) = (builder.clone(), outcome.tree(shared, job).await?);
            let image = tree.as_ref().unwrap_or(built).image.digest.clone();
            let runtime = tokio::runtime::Handle::current();
            let write = move |writer| {
                let work = builder.with_files(&image, move |files| send::archive(files, writer));
                let wrong = |source| BuildError::Io { action: "write the archive of the result", source };
                runtime.block_on(work)?.map_err(wrong)
            };
            send::file(&session, output, write).await?;
        }
        (_, None) if built.platforms.len() > 1 => {
            let problem = "an archive for `docker load` can hold only one platform: use `type=oci`".to_owned();
            return Err(BuildError::Client { problem });
        }
        (_, bundle) if options.is_directory => {
            write_layout(builder.engine().images(), &session, &built.image, bundle.as_ref()).await?;
        }
        (_, Some(bundle)) => {
            send::file(&session, output, move |writer| bundle.write(&names, writer).map_err(save_failed)).await?;
        }
        (_, None) => {
            let saving = builder.save(built, &names).map_err(save_failed)?;
            send::file(&session, output, move |writer| saving.write(writer).map_err(save_failed)).await?;
        }
    }
    Ok(response)
}

/// The configuration and the layers of an image.
fn blobs(images: &ImageStore, image: &Image) -> Result<BTreeSet<Digest>, CommitError> {
    Ok(images.step_layers(&image.digest)?.into_iter().map(|layer| layer.blob).chain([image.id.clone()]).collect())
}

/// Sends the blobs of an OCI image layout. The client writes `index.json`.
async fn write_layout(
    images: &ImageStore,
    session: &Session,
    image: &Image,
    bundle: Option<&Bundle>,
) -> Result<(), BuildError> {
    let (mut all, mut lease) = (blobs(images, image)?, images.lease_blobs());
    all.insert(image.digest.clone());
    if let Some(bundle) = bundle {
        all.extend(bundle.blobs().cloned());
        for (digest, text) in bundle.documents() {
            lease.add(digest);
            all.insert(images.put_blob(text).map_err(CommitError::from)?);
        }
    }
    for blob in &all {
        content::write(session, LAYOUT_STORE, blob, images.open_blob(blob).map_err(CommitError::from)?).await?;
    }
    Ok(())
}

fn names(exporter: &Exporter) -> Result<Vec<Reference>, BuildError> {
    let names = exporter.attrs.get("name").map(String::as_str).unwrap_or_default();
    let read = |name: &str| {
        let problem = |error| BuildError::Client { problem: format!("`{name}` is not a valid image name: {error}") };
        name.trim().parse::<Reference>().map_err(problem)
    };
    names.split(',').filter(|name| !name.trim().is_empty()).map(read).collect()
}

async fn push(
    shared: &Shared,
    job: &Job,
    names: &[Reference],
    bundle: Option<&Bundle>,
    vertex: &str,
) -> Result<(), BuildError> {
    let session = shared.sessions.get(&job.session).await;
    for name in names {
        let registry = stack_oci::registry_of(&name.name()).to_owned();
        let credentials = match &session {
            Some(session) => crate::client::credentials(session, &registry).await,
            None => None,
        };
        let credentials = credentials.as_ref();
        let images = shared.builder.engine().images();
        let pushed = match bundle {
            Some(bundle) => bundle.push(name, credentials).await,
            None => images.push(name, false, credentials, &|_| {}).await.map(drop),
        };
        pushed.map_err(|error| BuildError::Client {
            problem: format!("cannot push {name}: {}", stack_faults::full_text(&error)),
        })?;
        done(job, vertex, format!("pushing {name}")).await;
    }
    Ok(())
}
