//! `stack version`: client, controllers and hosts.

use serde::Serialize;
use stack_api::routes;
use stack_api::views::NodeView;
use stack_program::VERSION;

use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session};

/// The build information of one binary.
#[derive(Debug, Serialize)]
struct Build {
    /// `client`, `controller` or `worker`.
    role: &'static str,
    /// The host's name; `None` for the client.
    node: Option<String>,
    version: String,
}

pub async fn run(session: &Session, format: Format) -> Result<ExitCode, Failure> {
    let mut builds = vec![Build { role: "client", node: None, version: VERSION.to_owned() }];
    let nodes = match session.reader() {
        Ok(client) => client.invoke::<Vec<NodeView>>(routes::NODES, &[], QUICK).await.map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    // Print the client's version even if the cluster is unreachable.
    let missing = match nodes {
        Ok(mut nodes) => {
            nodes.sort_by(|one, other| (one.role.as_str(), &one.name).cmp(&(other.role.as_str(), &other.name)));
            builds.extend(nodes.into_iter().map(|node| Build {
                role: node.role.as_str(),
                node: Some(node.name),
                version: node.description.version,
            }));
            None
        }
        Err(failure) => Some(failure),
    };
    output::listing(format, &builds, &["ROLE", "NODE", "VERSION"], |build| {
        vec![build.role.to_owned(), build.node.clone().unwrap_or_default(), build.version.clone()]
    })?;
    missing.map_or(Ok(ExitCode::Done), Err)
}
