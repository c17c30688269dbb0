//! `stack builder`: the build caches of the hosts.

use std::time::SystemTime;

use serde::Serialize;
use stack_api::builds::{BuildCacheView, PruneBuildsRequest};
use stack_api::routes;
use stack_api::views::{NodeView, PrunedView};

use crate::arguments::BuilderCommand;
use crate::commands::image::on_each;
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, SLOW, Session, nodes_for};

/// `stack builder`.
pub async fn builder(session: &Session, command: BuilderCommand) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    match command {
        BuilderCommand::Du { nodes, format } => {
            let nodes = nodes_for(&client, &nodes.node).await?;
            let caches = on_each(nodes, |node| {
                let client = client.clone();
                async move {
                    client
                        .call(routes::NODE_BUILD_CACHE, &[&node.id.to_string()], None::<&()>, None::<&()>, QUICK)
                        .await
                }
            });
            show(caches.await?, format)
        }
        BuilderCommand::Prune { keep, older_than, nodes } => {
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let before = older_than.map(|age| now.saturating_sub(*age).as_secs());
            let request = PruneBuildsRequest { keep_bytes: keep.map_or(0, |keep| keep.0), before };
            let nodes = nodes_for(&client, &nodes.node).await?;
            let pruned: Vec<(NodeView, PrunedView)> = on_each(nodes, |node| {
                let client = client.clone();
                async move {
                    let id = node.id.to_string();
                    client.call(routes::NODE_BUILD_PRUNE, &[&id], None::<&()>, Some(&request), SLOW).await
                }
            })
            .await?;
            for (node, PrunedView { removed, freed_bytes }) in pruned {
                let freed = output::bytes(freed_bytes);
                output::data(&format!("{}: {} cache entries removed, {freed} freed", node.name, removed.len()));
            }
            Ok(ExitCode::Done)
        }
    }
}

/// A cache entry and its host.
#[derive(Serialize)]
struct Row {
    node: String,
    #[serde(flatten)]
    cached: BuildCacheView,
}

fn show(caches: Vec<(NodeView, Vec<BuildCacheView>)>, format: Format) -> Result<ExitCode, Failure> {
    let rows = caches
        .into_iter()
        .flat_map(|(node, all)| all.into_iter().map(move |cached| Row { node: node.name.clone(), cached }));
    let rows: Vec<Row> = rows.collect();
    output::listing(format, &rows, &["NODE", "SIZE", "IN USE", "RESULT"], |Row { node, cached }| {
        let in_use = if cached.in_use { "yes" } else { "no" };
        vec![node.clone(), output::bytes(cached.bytes), in_use.to_owned(), cached.description.clone()]
    })?;
    output::progress(&format!("{} total", output::bytes(rows.iter().map(|row| row.cached.bytes).sum())));
    Ok(ExitCode::Done)
}
