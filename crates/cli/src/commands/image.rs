//! `stack image`: images on the hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::bodies::{ImageQuery, ImportQuery, PruneImagesRequest, PullRequest};
use stack_api::routes::{self, Route};
use stack_api::views::{ClusterImageView, ImageView, NodeView, Written};
use stack_api::{Client, ClientError};
use tokio_util::io::ReaderStream;

use crate::arguments::ImageCommand;
use crate::commands::transfers::Transfers;
use crate::commands::{image_maintenance, image_push};
use crate::failure::{ExitCode, Failure, chain};
use crate::lookup;
use crate::output::{self, Format};
use crate::request::{QUICK, SLOW, Session, nodes_for};

pub async fn run(session: &Session, command: ImageCommand) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    match command {
        ImageCommand::Load { input, nodes } => {
            let nodes = nodes_for(&client, &nodes.node).await?;
            let file = archive(input.as_deref().unwrap_or(Path::new("-")))?;
            let outcomes: Vec<(NodeView, Vec<ImageView>)> =
                upload(&client, nodes, routes::NODE_IMAGE_LOAD, None::<&()>, &file).await?;
            for (node, images) in outcomes {
                for image in images {
                    output::data(&format!("{}: {}", node.name, named(&image)));
                }
            }
        }
        ImageCommand::Import { file, reference, command, entrypoint, nodes } => {
            let nodes = nodes_for(&client, &nodes.node).await?;
            let words = |words: Vec<String>| (!words.is_empty()).then(|| serde_json::json!(words).to_string());
            let query = ImportQuery { reference, command: words(command), entrypoint: words(entrypoint) };
            let file = archive(&file)?;
            let outcomes: Vec<(NodeView, ImageView)> =
                upload(&client, nodes, routes::NODE_IMAGE_IMPORT, Some(&query), &file).await?;
            for (node, image) in outcomes {
                output::data(&format!("{}: {}", node.name, named(&image)));
            }
        }
        ImageCommand::Pull { reference, nodes } => {
            let nodes = nodes_for(&client, &nodes.node).await?;
            let request = PullRequest { reference, credential: None };
            let transfers = Transfers::default();
            let outcomes = on_each(nodes, |node| {
                let (client, request, transfers) = (client.clone(), request.clone(), &transfers);
                async move {
                    let handle_event = |bytes, total| transfers.set(&node.name, bytes, total);
                    client.pull(&node.id.to_string(), &request, SLOW, handle_event).await
                }
            })
            .await?;
            if let Some((_, image)) = outcomes.first() {
                super::image_push::untag_superseded(&client, &request.reference, &image.digest).await?;
            }
            for (node, image) in outcomes {
                output::data(&format!("{}: {}", node.name, named(&image)));
            }
        }
        ImageCommand::Ls { nodes, format } => {
            let everywhere = nodes.node.is_empty();
            #[derive(Serialize)]
            struct Row {
                node: String,
                #[serde(flatten)]
                image: ImageView,
            }
            let nodes = nodes_for(&client, &nodes.node).await?;
            let outcomes = on_each(nodes, |node| {
                let client = client.clone();
                async move { client.invoke::<Vec<ImageView>>(routes::NODE_IMAGES, &[&node.id.to_string()], QUICK).await }
            })
            .await?;
            let rows: Vec<Row> = outcomes
                .into_iter()
                .flat_map(|(node, images)| images.into_iter().map(move |image| Row { node: node.name.clone(), image }))
                .collect();
            if format == Format::Json {
                output::json(&rows)?;
                return Ok(ExitCode::Done);
            }
            // Older clusters have no built-in registry.
            let kept: Vec<ClusterImageView> = match everywhere {
                true => lookup::list(&client, routes::IMAGES).await?,
                false => Vec::new(),
            };
            let found = rows.iter().map(|row| (row.node.as_str(), &row.image));
            let header = ["IMAGE", "ID", "DIGEST", "SIZE", "ORIGIN", "HOSTS"];
            output::data(&output::table(&header, images_of(found, &kept).into_iter()));
        }
        ImageCommand::Rm { reference, nodes } => {
            let everywhere = nodes.node.is_empty();
            let nodes = nodes_for(&client, &nodes.node).await?;
            let query = ImageQuery { reference: reference.clone() };
            let mut removed = 0;
            let is_forbidden =
                |error: &ClientError| error.refused().is_some_and(|body| body.code == stack_api::ErrorCode::Forbidden);
            if everywhere {
                // Remove the image from the cluster's registry first. Otherwise a host that still has it would
                // replicate it again.
                let response: Result<Written, ClientError> =
                    client.call(routes::REMOVE_IMAGE, &[], Some(&query), None::<&()>, QUICK).await;
                match response {
                    Ok(_) => {
                        output::data(&format!("cluster: removed {reference}"));
                        removed += 1;
                    }
                    Err(error) if is_forbidden(&error) => return Err(error.into()),
                    // The reference matches no image or tag in the cluster's registry.
                    Err(error) if error.refused().is_some_and(|body| body.code.status() < 409) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let outcomes = on_each(nodes, |node| {
                let (client, query) = (client.clone(), query.clone());
                async move {
                    let id = node.id.to_string();
                    let response: Result<Vec<ImageView>, ClientError> =
                        client.call(routes::NODE_IMAGE_REMOVE, &[&id], Some(&query), None::<&()>, SLOW).await;
                    match response {
                        // A missing image is an error only if the host was named explicitly.
                        Err(error) if everywhere && is_absent(&error) => Ok(Some(Vec::new())),
                        // The copies on hosts are left to `stack image prune`, which is for admins.
                        Err(error) if everywhere && is_forbidden(&error) => Ok(None),
                        other => other.map(Some),
                    }
                }
            })
            .await?;
            let is_denied = outcomes.iter().any(|(_, images)| images.is_none());
            for (node, images) in outcomes {
                for image in images.into_iter().flatten() {
                    output::data(&format!("{}: removed {}", node.name, named(&image)));
                    removed += 1;
                }
            }
            if removed == 0 && is_denied {
                let failure = Failure::new(ExitCode::NotFound, format!("the cluster has no image `{reference}`"));
                return Err(
                    failure.with_hint("`stack image ls` lists its images; only admins remove the copies on hosts")
                );
            } else if removed == 0 {
                return Err(Failure::new(ExitCode::NotFound, format!("no host has an image `{reference}`")));
            }
        }
        ImageCommand::Push { reference, input } => {
            return image_push::push(&client, &reference, input.as_deref()).await;
        }
        ImageCommand::Prune { all, older_than, nodes } => {
            let everywhere = nodes.node.is_empty();
            let nodes = nodes_for(&client, &nodes.node).await?;
            let request = PruneImagesRequest { all, older_than_seconds: older_than.as_secs() };
            return image_maintenance::prune(&client, nodes, everywhere, request).await;
        }
        ImageCommand::History { reference, format } => {
            let nodes = nodes_for(&client, &[]).await?;
            return image_maintenance::history(&client, nodes, &reference, format).await;
        }
        ImageCommand::Fsck { dry_run, nodes, format } => {
            let nodes = nodes_for(&client, &nodes.node).await?;
            return image_maintenance::fsck(&client, nodes, !dry_run, format).await;
        }
        ImageCommand::Token(command) => return image_maintenance::token(&client, command).await,
        ImageCommand::Trust(command) => return image_maintenance::trust(&client, command).await,
    }
    Ok(ExitCode::Done)
}

const UNNAMED: &str = "<none>";

/// Pure. One row for each image, with the hosts that have it.
fn images_of<'a>(found: impl Iterator<Item = (&'a str, &'a ImageView)>, kept: &[ClusterImageView]) -> Vec<Vec<String>> {
    let short = |digest: &stack_model::Digest| digest.hex().chars().take(12).collect::<String>();
    let mut rows: BTreeMap<(String, String), (Vec<String>, BTreeSet<String>)> = BTreeMap::new();
    for (node, image) in found {
        let names = image.references.join(", ");
        let names = if names.is_empty() { UNNAMED.to_owned() } else { names };
        let digest = short(&image.digest);
        let cells = vec![short(&image.id), digest.clone(), output::bytes(image.size_bytes), image.origin.clone()];
        let (_, hosts) = rows.entry((names, digest)).or_insert_with(|| (cells, BTreeSet::new()));
        hosts.insert(node.to_owned());
    }
    for image in kept {
        let digest = short(&image.digest);
        let known = rows.keys().find(|(names, other)| {
            // The same image in another repository gets a row of its own, or its name would be listed nowhere.
            let repository = image.reference.split([':', '@']).next().unwrap_or_default();
            let is_same = *other == digest && (names == UNNAMED || names.replace(':', "_").contains(repository));
            // A host identifies a multi-platform image by the manifest for its own platform.
            is_same || names.split(", ").any(|name| name.ends_with(&format!("/{}", image.reference)))
        });
        let new = || {
            let cells = vec!["-".to_owned(), digest.clone(), output::bytes(image.bytes), String::new()];
            ((UNNAMED.to_owned(), digest.clone()), (cells, BTreeSet::new()))
        };
        let (mut key, (mut cells, mut hosts)) =
            known.cloned().and_then(|key| rows.remove_entry(&key)).unwrap_or_else(new);
        // Hosts get the cluster's images by digest, as from a registry.
        if key.0 == UNNAMED {
            key.0.clone_from(&image.reference);
            cells.last_mut().into_iter().for_each(|origin| "cluster".clone_into(origin));
        }
        hosts.extend(image.hosts.iter().cloned());
        rows.insert(key, (cells, hosts));
    }
    let row = |((names, _), (cells, hosts)): ((String, String), (Vec<String>, BTreeSet<String>))| {
        let hosts = hosts.into_iter().collect::<Vec<_>>().join(", ");
        std::iter::once(names).chain(cells).chain([hosts]).collect()
    };
    rows.into_iter().map(row).collect()
}

pub(super) fn is_absent(error: &ClientError) -> bool {
    error.refused().is_some_and(|body| body.code == stack_api::ErrorCode::NotFound)
}

fn named(image: &ImageView) -> String {
    let names = image.references.join(", ");
    if names.is_empty() { image.digest.to_string() } else { format!("{names} ({})", image.digest) }
}

/// Opens the archive so that it can be read once per host. Stdin is spooled to a temporary file.
pub(super) fn archive(path: &Path) -> Result<std::fs::File, Failure> {
    let fail =
        |error: std::io::Error| Failure::new(ExitCode::Failed, format!("cannot read {}: {error}", path.display()));
    if path == Path::new("-") {
        let mut file = unnamed_file().map_err(fail)?;
        std::io::copy(&mut std::io::stdin().lock(), &mut file).map_err(fail)?;
        file.seek(SeekFrom::Start(0)).map_err(fail)?;
        return Ok(file);
    }
    std::fs::File::open(path).map_err(fail)
}

/// An unlinked temporary file that disappears when the process exits.
pub fn unnamed_file() -> std::io::Result<std::fs::File> {
    use std::os::unix::fs::OpenOptionsExt;

    std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .mode(0o600)
        .open(std::env::temp_dir())
}

async fn upload<Q, A>(
    client: &Client,
    nodes: Vec<NodeView>,
    route: Route,
    query: Option<&Q>,
    file: &std::fs::File,
) -> Result<Vec<(NodeView, A)>, Failure>
where
    Q: Serialize + Sync,
    A: DeserializeOwned,
{
    let transfers = Arc::new(Transfers::default());
    on_each(nodes, |node| {
        let (client, transfers) = (client.clone(), Arc::clone(&transfers));
        async move {
            // Reopen the file for each host so that concurrent uploads do not share a file offset.
            let opened = reopen(file).map_err(|error| ClientError::Unexpected {
                target: "the archive".to_owned(),
                reason: error.to_string(),
            })?;
            let (host, total) = (node.name.clone(), file.metadata().map_or(0, |file| file.len()));
            let blocks = ReaderStream::with_capacity(opened, 256 * 1024)
                .inspect_ok(move |block| transfers.add(&host, block.len(), total));
            client.upload(route, &[&node.id.to_string()], query, reqwest::Body::wrap_stream(blocks)).await
        }
    })
    .await
}

pub(super) fn reopen(file: &std::fs::File) -> std::io::Result<tokio::fs::File> {
    use std::os::fd::AsRawFd;

    std::fs::File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map(tokio::fs::File::from_std)
}

/// Runs an operation on all nodes concurrently. Reports every failure, and fails if any node does.
pub(super) async fn on_each<A, F>(
    nodes: Vec<NodeView>,
    work: impl Fn(NodeView) -> F,
) -> Result<Vec<(NodeView, A)>, Failure>
where
    F: Future<Output = Result<A, ClientError>>,
{
    let mut running: FuturesUnordered<_> = nodes
        .into_iter()
        .map(|node| {
            let future = work(node.clone());
            async move { (node, future.await) }
        })
        .collect();
    let mut done = Vec::new();
    let mut failed: Option<Failure> = None;
    while let Some((node, outcome)) = running.next().await {
        match outcome {
            Ok(response) => done.push((node, response)),
            Err(error) => {
                output::progress(&format!("{}: {}", node.name, chain(&error)));
                let failure = Failure::from(error);
                failed.get_or_insert(Failure { message: format!("{}: {}", node.name, failure.message), ..failure });
            }
        }
    }
    done.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
    match failed {
        Some(failure) => Err(failure),
        None => Ok(done),
    }
}
