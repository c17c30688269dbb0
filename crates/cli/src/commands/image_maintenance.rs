//! Image maintenance: pruning, integrity checks, registry tokens and signature rules.

use std::io::Read as _;
use std::path::Path;

use stack_api::bodies::{CheckImagesRequest, CreateImageTokenRequest, ImageQuery, PruneImagesRequest, SetTrustRequest};
use stack_api::views::{
    CheckedView, ClusterImageView, ClusterView, HistoryView, ImageTokenView, NodeView, PrunedView, TrustView, Written,
};
use stack_api::{Client, routes};
use stack_model::Digest;

use crate::arguments::{ImageTokenCommand, TrustCommand};
use crate::commands::image::{is_absent, on_each};
use crate::failure::{ExitCode, Failure};
use crate::lookup;
use crate::output::{self, Format};
use crate::request::{QUICK, SLOW};

/// Removes unused images from hosts, and also from the cluster's registry unless specific hosts were named.
pub async fn prune(
    client: &Client,
    nodes: Vec<NodeView>,
    everywhere: bool,
    request: PruneImagesRequest,
) -> Result<ExitCode, Failure> {
    if everywhere {
        let _: Written = client.call(routes::PRUNE_IMAGES, &[], None::<&()>, Some(&request), QUICK).await?;
    }
    let outcomes: Vec<(NodeView, PrunedView)> = on_each(nodes, |node| {
        let client = client.clone();
        async move {
            client.call(routes::NODE_IMAGE_PRUNE, &[&node.id.to_string()], None::<&()>, Some(&request), SLOW).await
        }
    })
    .await?;
    // Older clusters have no built-in registry.
    let kept: Vec<ClusterImageView> =
        lookup::for_warnings(client.invoke(routes::IMAGES, &[], QUICK).await).unwrap_or_default();
    let mut freed = 0;
    for (node, pruned) in outcomes {
        freed += pruned.freed_bytes;
        for image in pruned.removed {
            output::data(&format!("{}: removed {image}", node.name));
            if let Some(copy) =
                kept.iter().find(|copy| copy.digest.as_str() == image && copy.hosts.contains(&node.name))
            {
                let (node, name) = (&node.name, &copy.reference);
                output::progress(&format!(
                    "{node}: only its unpacked layers are gone; the cluster keeps a copy of {name} there"
                ));
            }
        }
    }
    output::progress(&format!("{} freed", output::bytes(freed)));
    Ok(ExitCode::Done)
}

/// Prints an image's history from the first host that has it.
pub async fn history(
    client: &Client,
    nodes: Vec<NodeView>,
    reference: &str,
    format: Format,
) -> Result<ExitCode, Failure> {
    let query = ImageQuery { reference: reference.to_owned() };
    for node in nodes {
        let id = node.id.to_string();
        let response = client.call(routes::NODE_IMAGE_HISTORY, &[&id], Some(&query), None::<&()>, QUICK).await;
        let steps: Vec<HistoryView> = match response {
            Err(error) if is_absent(&error) => continue,
            response => response?,
        };
        output::listing(format, &steps, &["CREATED", "SIZE", "CREATED BY"], |step| {
            vec![
                step.created.clone().unwrap_or_else(|| "-".to_owned()),
                step.size_bytes.map_or_else(|| "-".to_owned(), output::bytes),
                step.created_by.clone().or_else(|| step.comment.clone()).unwrap_or_else(|| "-".to_owned()),
            ]
        })?;
        return Ok(ExitCode::Done);
    }
    Err(Failure::new(ExitCode::NotFound, format!("no host has an image `{reference}`")))
}

/// Checks the images of hosts, and repairs them.
pub async fn fsck(client: &Client, nodes: Vec<NodeView>, repair: bool, format: Format) -> Result<ExitCode, Failure> {
    #[derive(serde::Serialize)]
    struct Row {
        node: String,
        #[serde(flatten)]
        checked: CheckedView,
    }
    let request = CheckImagesRequest { repair, ..CheckImagesRequest::default() };
    let outcomes: Vec<(NodeView, CheckedView)> = on_each(nodes, |node| {
        let (client, request) = (client.clone(), request.clone());
        async move {
            client.call(routes::NODE_IMAGE_CHECK, &[&node.id.to_string()], None::<&()>, Some(&request), SLOW).await
        }
    })
    .await?;
    let rows: Vec<Row> = outcomes.into_iter().map(|(node, checked)| Row { node: node.name, checked }).collect();
    let left = rows.iter().flat_map(|row| &row.checked.findings).filter(|finding| !finding.repaired).count();
    if format == Format::Json {
        output::json(&rows)?;
    } else {
        for Row { node, checked } in &rows {
            for finding in &checked.findings {
                let images: Vec<&str> = finding.images.iter().map(String::as_str).collect();
                let needed =
                    if images.is_empty() { String::new() } else { format!(", needed by {}", images.join(", ")) };
                let state = if finding.repaired { "repaired" } else { "damaged" };
                let (part, digest, problem) = (&finding.part, &finding.digest, &finding.problem);
                output::data(&format!("{node}: {state}: {part} {digest}: {problem}{needed}"));
            }
            let unneeded = match (checked.unneeded_bytes, repair) {
                (0, _) => String::new(),
                (bytes, true) => format!(", {} freed", output::bytes(bytes)),
                (bytes, false) => format!(", {} unused", output::bytes(bytes)),
            };
            let (images, blobs, layers) = (checked.images, checked.blobs, checked.layers);
            output::data(&format!("{node}: checked {images} images, {blobs} blobs and {layers} layers{unneeded}"));
        }
    }
    if left == 0 {
        return Ok(ExitCode::Done);
    }
    let failure = Failure::new(ExitCode::Failed, format!("{left} image components are corrupt or missing"));
    Err(match repair {
        true => failure.with_hint("remove these images and load or pull them again"),
        false => failure.with_hint("`stack image fsck` without `--dry-run` replaces them"),
    })
}

/// 32 random bytes, hex-encoded.
fn random_token() -> Result<String, Failure> {
    let mut bytes = [0_u8; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// `stack image token`.
pub async fn token(client: &Client, command: ImageTokenCommand) -> Result<ExitCode, Failure> {
    match command {
        ImageTokenCommand::Create { name, read_only } => {
            let token = random_token()?;
            let request = CreateImageTokenRequest { digest: Digest::of(token.as_bytes()), read_only };
            let _: Written =
                client.call(routes::CREATE_IMAGE_TOKEN, &[&name], None::<&()>, Some(&request), QUICK).await?;
            output::progress(&format!("log in with `docker login HOST:PORT --username {name} --password-stdin`"));
            output::data(&token);
        }
        ImageTokenCommand::Ls(arguments) => {
            let tokens: Vec<ImageTokenView> = client.invoke(routes::IMAGE_TOKENS, &[], QUICK).await?;
            let now = output::now();
            output::listing(arguments.format, &tokens, &["NAME", "ACCESS", "CREATED"], |token| {
                let access = if token.read_only { "pull" } else { "pull, push" };
                vec![token.name.clone(), access.to_owned(), format!("{} ago", output::ago(token.created_at, now))]
            })?;
        }
        ImageTokenCommand::Rm { name } => {
            let _: Written = client.invoke(routes::REMOVE_IMAGE_TOKEN, &[&name], QUICK).await?;
            output::progress(&format!("removed the token of {name}"));
        }
        ImageTokenCommand::Certificate => {
            let cluster: ClusterView = client.invoke(routes::CLUSTER, &[], QUICK).await?;
            output::data(cluster.ca_certificate.trim_end());
        }
    }
    Ok(ExitCode::Done)
}

/// `stack image trust`.
pub async fn trust(client: &Client, command: TrustCommand) -> Result<ExitCode, Failure> {
    match command {
        TrustCommand::Add { name, key, images } => {
            let text = match key.as_path() {
                path if path == Path::new("-") => std::io::read_to_string(std::io::stdin().lock().take(64 * 1024)),
                path => std::fs::read_to_string(path),
            };
            let text = text
                .map_err(|error| Failure::new(ExitCode::Failed, format!("cannot read {}: {error}", key.display())))?;
            let request = SetTrustRequest { key: text, images };
            let _: Written = client.call(routes::SET_TRUST, &[&name], None::<&()>, Some(&request), QUICK).await?;
            output::progress("deploys now require this signature; running services are not affected");
        }
        TrustCommand::Ls(arguments) => {
            let rules: Vec<TrustView> = client.invoke(routes::TRUST, &[], QUICK).await?;
            output::listing(arguments.format, &rules, &["NAME", "IMAGES"], |rule| {
                vec![rule.name.clone(), if rule.images.is_empty() { "all".to_owned() } else { rule.images.join(", ") }]
            })?;
        }
        TrustCommand::Rm { name } => {
            let _: Written = client.invoke(routes::REMOVE_TRUST, &[&name], QUICK).await?;
            output::progress(&format!("removed rule {name}"));
        }
    }
    Ok(ExitCode::Done)
}
