//! `stack node`.

use std::time::{Duration, Instant};

use stack_api::bodies::{RemoveNodeQuery, UpdateNodeRequest};
use stack_api::changes::SetRoleRequest;
use stack_api::views::{MemberView, NodeView, RemovedNodeView, TokensView, VolumeView, Written};
use stack_api::{Client, routes};
use stack_model::{Availability, NodeRole, Readiness};

use crate::arguments::NodeCommand;
use crate::commands::names::suggest_node;
use crate::commands::node_drain;
use crate::commands::volume_data::POLL_INTERVAL;
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::remote::{self, Task};
use crate::request::{QUICK, Session, find_node};

const READY_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(session: &Session, command: NodeCommand) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    match command {
        NodeCommand::Ls(arguments) => {
            let mut nodes: Vec<NodeView> = session.reader()?.invoke(routes::NODES, &[], QUICK).await?;
            nodes.sort_by(|one, other| one.name.cmp(&other.name));
            let now = output::now();
            output::listing(
                arguments.format,
                &nodes,
                &[
                    "ID",
                    "NAME",
                    "ADDRESS",
                    "ROLE",
                    "STATE",
                    "AVAILABILITY",
                    "TASKS",
                    "CPUS",
                    "MEMORY",
                    "VERSION",
                    "LABELS",
                ],
                |node| {
                    let state = match node.readiness {
                        Readiness::Ready if node.awaited => "awaited".to_owned(),
                        Readiness::Ready => "ready".to_owned(),
                        Readiness::Down => format!("down for {}", output::ago(node.readiness_since, now)),
                    };
                    let role = if node.leader { "leader" } else { node.role.as_str() };
                    let labels: Vec<String> = node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
                    vec![
                        node.id.short(),
                        node.name.clone(),
                        node.address.to_string(),
                        role.to_owned(),
                        state,
                        node.availability.as_str().to_owned(),
                        node.tasks.to_string(),
                        format!("{}", node.description.cpu_millis / 1000),
                        output::bytes(node.description.memory_bytes),
                        node.description.version.clone(),
                        labels.join(","),
                    ]
                },
            )?;
        }
        NodeCommand::Inspect { node } => {
            output::json(&find_node(&session.reader()?, &node).await?)?;
        }
        NodeCommand::Drain { node, move_volumes, wait, timeout } => {
            let before = find_node(&client, &node).await?;
            if move_volumes {
                node_drain::check_movable(&client, &before).await?;
            }
            let replicas = node_drain::replicas_on(&client, &node).await?;
            let jobs = node_drain::running_jobs(&client, &node).await?;
            let request = UpdateNodeRequest { availability: Some(Availability::Drain), ..Default::default() };
            let node = update(&client, &node, &request).await?;
            jobs.iter().for_each(|warning| output::data_warning(warning));
            return node_drain::finish_drain(&client, &node.name, &replicas, (move_volumes, wait), timeout).await;
        }
        NodeCommand::Activate { node } => {
            let request = UpdateNodeRequest { availability: Some(Availability::Active), ..Default::default() };
            let node = update(&client, &node, &request).await?;
            output::progress(&format!("{} accepts tasks", node.name));
        }
        NodeCommand::Pause { node } => {
            let request = UpdateNodeRequest { availability: Some(Availability::Pause), ..Default::default() };
            let node = update(&client, &node, &request).await?;
            output::progress(&format!(
                "{} is paused: existing tasks keep running, and no new tasks are scheduled",
                node.name
            ));
        }
        NodeCommand::Promote { node } => set_role(&client, &node, NodeRole::Controller).await?,
        NodeCommand::Demote { node } => set_role(&client, &node, NodeRole::Worker).await?,
        NodeCommand::Rm { node, force } => {
            let query = RemoveNodeQuery { force };
            // Only for the wording of the warnings.
            let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await.unwrap_or_default();
            let removed: RemovedNodeView =
                match client.call(routes::REMOVE_NODE, &[&node], Some(&query), None::<&()>, QUICK).await {
                    Ok(removed) => removed,
                    Err(error) => return Err(suggest_node(&client, error.into(), &node).await),
                };
            output::progress(&format!("{node} is no longer a member"));
            for name in &removed.lost_volumes {
                output::data_warning(&loss_warning(name, volumes.iter().find(|volume| volume.name == *name)));
            }
            for volume in removed.unverified_volumes {
                output::data_warning(&format!(
                    "that node reported no write to volume {volume}; any later write was only there"
                ));
            }
            if !removed.left_volumes.is_empty() {
                let names = removed.left_volumes.join(", ");
                output::data_warning(&format!("that host keeps files of {names} on its disk"));
            }
            for image in removed.lost_images {
                output::data_warning(&format!("no other host has a copy of {image}"));
            }
        }
        NodeCommand::Add { host, role, advertise, from } => {
            let tokens: TokensView = client.invoke(routes::TOKENS, &[], QUICK).await?;
            let mut arguments: Vec<String> = advertise.iter().map(|address| format!("--advertise={address}")).collect();
            arguments.extend(tokens.controllers.iter().map(ToString::to_string));
            let token = role.of(&tokens).to_owned();
            arguments.push("--format=json".to_owned());
            let printed = remote::set_up(&host, from, &Task::Join { token, arguments })?;
            wait_until_ready(&client, &host.host, &printed).await?;
            output::progress(&format!("{} is a {} of the cluster", host.host, role.as_str()));
        }
        NodeCommand::Label { node, labels } => {
            let labels = labels
                .iter()
                .map(|label| match (label.split_once('='), label.strip_suffix('-')) {
                    (Some((key, value)), _) if !key.is_empty() => Ok((key.to_owned(), Some(value.to_owned()))),
                    (None, Some(key)) if !key.is_empty() => Ok((key.to_owned(), None)),
                    _ => Err(Failure::new(ExitCode::Usage, format!("`{label}` is neither KEY=VALUE nor KEY-"))),
                })
                .collect::<Result<_, _>>()?;
            let node = update(&client, &node, &UpdateNodeRequest { labels, ..Default::default() }).await?;
            let labels: Vec<String> = node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
            output::progress(&format!("{} has labels: {}", node.name, labels.join(", ")));
        }
    }
    Ok(ExitCode::Done)
}

/// A new member counts as down until the leader has recorded its first heartbeat. `member` is the output of its `cluster join`.
async fn wait_until_ready(client: &Client, host: &str, member: &str) -> Result<(), Failure> {
    let member: MemberView = serde_json::from_str(member)
        .map_err(|error| Failure::new(ExitCode::Failed, format!("{host} returned an invalid response: {error}")))?;
    let deadline = Instant::now() + READY_TIMEOUT;
    while Instant::now() < deadline {
        let nodes: Vec<NodeView> = match client.invoke(routes::NODES, &[], QUICK).await {
            Err(error) if error.is_transient() => Vec::new(),
            nodes => nodes?,
        };
        if let Some(node) = nodes.iter().find(|node| node.id == member.node && node.readiness == Readiness::Ready) {
            if node.description.behind_nat {
                output::note(&format!(
                    "{host} is behind NAT: it opens all connections itself, and takes part only in encrypted networks"
                ));
            }
            if let Some(reason) = node.description.encryption.as_ref().and_then(|encryption| encryption.unable.as_ref())
            {
                output::warning(&format!("{host} can run no task of an encrypted network: {reason}"));
            }
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = format!("{host} has joined, but is not ready after {} s", READY_TIMEOUT.as_secs());
    Err(Failure::new(ExitCode::NotConverged, message)
        .with_hint("`stack doctor` on that host shows what it cannot reach"))
}

async fn update(client: &Client, node: &str, request: &UpdateNodeRequest) -> Result<NodeView, Failure> {
    match client.call(routes::UPDATE_NODE, &[node], None::<&()>, Some(request), QUICK).await {
        Ok(view) => Ok(view),
        Err(error) => Err(suggest_node(client, error.into(), node).await),
    }
}

async fn set_role(client: &Client, node: &str, role: NodeRole) -> Result<(), Failure> {
    let request = SetRoleRequest { role };
    match client.call(routes::SET_ROLE, &[node], None::<&()>, Some(&request), QUICK).await {
        Ok(Written { changed: true, .. }) => output::progress(&format!("{node} is becoming a {}", role.as_str())),
        Ok(Written { changed: false, .. }) => output::progress(&format!("{node} is already a {}", role.as_str())),
        Err(error) => return Err(suggest_node(client, error.into(), node).await),
    }
    Ok(())
}

/// Pure. `before` is the volume before the removal of a node that had data of it.
fn loss_warning(name: &str, before: Option<&VolumeView>) -> String {
    let loss = if before.is_some_and(|volume| volume.only_on.len() > 1) {
        format!("that node had its own data of volume {name}; `stack volume ls` shows the different copies that remain")
    } else {
        format!(
            "the only copy of volume {name} was on that node: its tasks start with an empty volume, or with the different \
             data that their next host has"
        )
    };
    let standby = before.and_then(|volume| volume.standby.as_ref());
    let standby = standby.map(|_| format!(". A standby copy of that data stays as {name}.standby-TIME"));
    loss + &standby.unwrap_or_default()
}
