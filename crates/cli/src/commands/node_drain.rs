//! Waits for tasks to leave a drained node, and handles the volumes that pin tasks to it.

use std::time::{Duration, Instant};

use stack_api::bodies::TaskQuery;
use stack_api::views::{ClusterImageView, NodeView, TaskView, VolumeView};
use stack_api::{Client, routes};
use stack_model::{Availability, Readiness};

use crate::commands::volume_data::{POLL_INTERVAL, begin_move, wait_for_move};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::QUICK;

/// Timeout for copying all of a node's images to other hosts.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// The volumes that pin tasks to a node, including those of services that currently have no tasks.
async fn binding(client: &Client, node: &str) -> Vec<VolumeView> {
    // Older controllers cannot list volumes, and they reschedule every task.
    let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await.unwrap_or_default();
    volumes
        .into_iter()
        .filter(|volume| volume.bound.contains_key(node) || volume.only_on.iter().any(|only| only == node))
        .collect()
}

/// Completes a drain. `move_volumes` also moves the node's volumes; `wait` waits until no task is left.
pub async fn finish_drain(client: &Client, node: &str, move_volumes: bool, wait: bool) -> Result<ExitCode, Failure> {
    output::progress(&format!("{node} is draining; `stack ps --node {node}` shows the remaining tasks"));
    if move_volumes {
        move_all(client, node).await?;
    }
    let staying = binding(client, node).await;
    for volume in &staying {
        for service in volume.bound.get(node).into_iter().flatten() {
            output::progress(&format!("{service} stays on the node: its volume {} exists only there", volume.name));
        }
        if !volume.bound.contains_key(node) {
            output::progress(&format!("volume {} exists only on this node and is not moved", volume.name));
        }
    }
    if !staying.is_empty() {
        output::hint(&format!(
            "`stack node drain {node} --move-volumes` moves them too; `stack scale SERVICE=0` stops a service"
        ));
    }
    if !wait {
        return Ok(ExitCode::Done);
    }
    loop {
        let query = TaskQuery { node: Some(node.to_owned()), ..TaskQuery::default() };
        let tasks: Vec<TaskView> = client.call(routes::TASKS, &[], Some(&query), None::<&()>, QUICK).await?;
        let left = tasks.iter().filter(|task| !task.phase.is_terminal());
        let is_bound = |task: &&TaskView| {
            staying.iter().filter_map(|volume| volume.bound.get(node)).flatten().any(|service| *service == task.service)
        };
        let (bound, leaving): (Vec<&TaskView>, Vec<&TaskView>) = left.partition(is_bound);
        match (leaving.len(), bound.len()) {
            (0, 0) => {
                output::progress(&format!("{node} has no tasks"));
                wait_for_images(client, node).await?;
                wait_for_standbys(client, node).await;
                return Ok(ExitCode::Done);
            }
            (0, _) => {
                let message = format!("{} tasks cannot leave {node} because of their volumes", bound.len());
                return Err(Failure::new(ExitCode::NotConverged, message));
            }
            (count, _) => output::status(&format!("{node}: waiting for {count} tasks to stop")),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a node's images are replicated to other hosts, if any are available.
async fn wait_for_images(client: &Client, node: &str) -> Result<(), Failure> {
    let until = Instant::now() + COPY_TIMEOUT;
    loop {
        let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], QUICK).await?;
        let takes_copies =
            |other: &&NodeView| other.readiness == Readiness::Ready && other.availability != Availability::Drain;
        let others: Vec<&String> = nodes.iter().filter(takes_copies).map(|other| &other.name).collect();
        // Older controllers have no built-in registry.
        let images: Vec<ClusterImageView> = client.invoke(routes::IMAGES, &[], QUICK).await.unwrap_or_default();
        let is_left = |image: &&ClusterImageView| {
            image.hosts.iter().any(|host| host == node) && !image.hosts.iter().any(|host| others.contains(&host))
        };
        let is_up = nodes.iter().any(|one| one.name == node && one.readiness == Readiness::Ready);
        match images.iter().filter(is_left).count() {
            0 => return Ok(()),
            count if others.is_empty() || !is_up => {
                output::progress(&format!(
                    "{count} images stay on the node: they cannot be copied to another host now"
                ));
                return Ok(());
            }
            count if Instant::now() >= until => {
                let failure = Failure::new(
                    ExitCode::NotConverged,
                    format!("{count} images on {node} have not been replicated yet"),
                );
                return Err(failure
                    .with_hint("`stack doctor` reports full disks; `stack image ls` shows the hosts of each image"));
            }
            count => output::status(&format!("{node}: {count} images are being copied")),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a node's standby copies are replaced by newer ones on other hosts, where possible.
async fn wait_for_standbys(client: &Client, node: &str) {
    loop {
        let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await.unwrap_or_default();
        let standbys = volumes.iter().filter_map(|volume| Some((&volume.name, volume.standby.as_ref()?)));
        let left: Vec<_> = standbys.filter(|(_, standby)| standby.node.as_deref() == Some(node)).collect();
        if left.iter().all(|(_, standby)| standby.problem.is_some()) {
            for (name, standby) in left {
                let problem = standby.problem.as_deref().unwrap_or_default();
                output::progress(&format!("the only standby copy of {name} stays on the node: {problem}"));
            }
            return;
        }
        output::status(&format!("{node}: {} standby copies are being replaced", left.len()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Moves all volumes that pin tasks to a node.
async fn move_all(client: &Client, node: &str) -> Result<(), Failure> {
    let mut begun = Vec::new();
    let mut failed: Option<Failure> = None;
    for volume in binding(client, node).await {
        // The volumes of one task move together.
        let present = binding(client, node).await.into_iter().find(|other| other.name == volume.name);
        if present.as_ref().is_none_or(|present| present.moving.is_some()) {
            begun.push((volume.name, 0));
            continue;
        }
        match begin_move(client, &volume.name, None).await {
            Ok(written) => begun.push((volume.name, written.revision)),
            Err(failure) => {
                output::progress(&format!("{} was not moved: {}", volume.name, failure.message));
                failed.get_or_insert(failure);
            }
        }
    }
    for (name, revision) in begun {
        if let Err(failure) = wait_for_move(client, &name, revision).await {
            output::progress(&failure.message);
            failed.get_or_insert(failure);
        }
    }
    failed.map_or(Ok(()), Err)
}
