//! Waits for tasks to leave a drained node, and handles the volumes that pin tasks to it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use stack_api::bodies::TaskQuery;
use stack_api::releases::{EvictionStage, EvictionView};
use stack_api::views::{ClusterImageView, NodeView, ServiceView, TaskView, VolumeView};
use stack_api::{Client, ErrorCode, routes};
use stack_model::{Availability, Milliseconds, Readiness, ServiceKey, Slot};

use crate::commands::volume_data::{POLL_INTERVAL, begin_move, wait_for_move};
use crate::commands::volume_tasks::{TaskTimeouts, tasks_of};
use crate::failure::{ExitCode, Failure};
use crate::lookup;
use crate::output;
use crate::request::{QUICK, Timeouts};

/// Timeout for copying all of a node's images to other hosts.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// The volumes with data that only this node has, including those that no task uses.
async fn binding(client: &Client, node: &str) -> Result<Vec<VolumeView>, Failure> {
    let mut volumes: Vec<VolumeView> = lookup::list(client, routes::VOLUMES).await?;
    volumes.retain(|volume| is_binding(volume, node));
    Ok(volumes)
}

fn is_binding(volume: &VolumeView, node: &str) -> bool {
    volume.bound.contains_key(node) || volume.only_on.iter().any(|only| only == node)
}

fn is_movable(volume: &VolumeView, node: &str) -> bool {
    volume.nodes == [node] || volume.bound.contains_key(node)
}

async fn tasks_on(client: &Client, node: &str) -> Result<Vec<TaskView>, Failure> {
    let query = TaskQuery { node: Some(node.to_owned()), ..TaskQuery::default() };
    let tasks: Vec<TaskView> = client.call(routes::TASKS, &[], Some(&query), None::<&()>, QUICK).await?;
    Ok(tasks.into_iter().filter(|task| !task.phase.is_terminal()).collect())
}

/// The replicas that are ready on a node before its drain.
pub async fn replicas_on(client: &Client, node: &str) -> Result<BTreeSet<(ServiceKey, Slot)>, Failure> {
    let tasks = tasks_on(client, node).await?;
    Ok(tasks.into_iter().filter(|task| task.ready).map(|task| (task.service, task.slot)).collect())
}

/// Warnings about the migrations and other jobs that a drain of the node interrupts. Scheduled ones are meant to be repeated.
pub async fn running_jobs(client: &Client, node: &str) -> Result<Vec<String>, Failure> {
    let tasks = tasks_on(client, node).await?;
    let services: Vec<ServiceView> = lookup::list(client, routes::SERVICES).await?;
    let runs = |job: &&ServiceView| tasks.iter().any(|task| task.service == job.key && task.pid.is_some());
    let jobs = services.iter().filter(|service| service.job.is_some() && service.schedule.is_none()).filter(runs);
    let warning = |ServiceView { key, .. }: &ServiceView| {
        format!(
            "the job {key} is still running on {node}. Unless its data holds it there, it is stopped and starts over"
        )
    };
    Ok(jobs.map(warning).collect())
}

/// Rejects a drain with `--move-volumes` that would send replicas away from data that no move can carry.
pub async fn check_movable(client: &Client, node: &NodeView) -> Result<(), Failure> {
    if node.availability == Availability::Drain || node.readiness != Readiness::Ready {
        return Ok(());
    }
    let (node, tasks) = (&node.name, tasks_on(client, &node.name).await?);
    let left = binding(client, node).await?.into_iter().find_map(|volume| {
        let is_user =
            |task: &&TaskView| matches!(task.slot, Slot::Replica(_)) && volume.services.contains(&task.service);
        let task = tasks.iter().find(is_user).filter(|_| volume.nodes.contains(node) && !is_movable(&volume, node))?;
        Some((volume.name, &task.service))
    });
    let Some((volume, service)) = left else { return Ok(()) };
    let message = format!(
        "{node} was not drained: each host of {service} has its own copy of volume {volume}, so that cannot move"
    );
    Err(Failure::new(ExitCode::Failed, message).with_hint(format!(
        "to carry the data of the first replica, run `stack scale {service}=1` first. To leave the copy on {node}, run \
         `stack node drain {node}` first"
    )))
}

/// Completes a drain. `move_volumes` also moves the node's volumes; `wait` waits until no task is left and their successors are
/// ready. `replicas` is the result of [`replicas_on`].
pub async fn finish_drain(
    client: &Client,
    node: &str,
    replicas: &BTreeSet<(ServiceKey, Slot)>,
    (move_volumes, wait): (bool, bool),
    timeout: Duration,
) -> Result<ExitCode, Failure> {
    output::progress(&format!("{node} is draining; `stack ps --node {node}` shows the remaining tasks"));
    let mut left = timeout;
    let moved = if move_volumes { move_all(client, node, &mut left).await } else { Ok(()) };
    // The leader moves the anonymous volumes of tasks.
    let is_carried = |volume: &VolumeView| volume.anonymous.is_some() && !volume.services.is_empty();
    let (carried, staying): (Vec<_>, Vec<_>) = binding(client, node).await?.into_iter().partition(is_carried);
    for volume in &staying {
        for service in volume.bound.get(node).into_iter().flatten() {
            output::progress(&format!("{service} stays on the node: its volume {} exists only there", volume.name));
        }
        if !is_movable(volume, node) {
            warn_of_copy(node, &volume.name);
        } else if !volume.bound.contains_key(node) {
            output::progress(&format!("volume {} exists only on this node and is not moved", volume.name));
        }
    }
    moved?;
    if staying.iter().any(|volume| is_movable(volume, node)) {
        output::hint(&format!(
            "`stack node drain {node} --move-volumes` moves them too; `stack scale SERVICE=0` stops a service"
        ));
    }
    if !wait {
        report_possible_writes(client, node).await?;
        check_late_writes(client, node, &staying, move_volumes).await?;
        return Ok(ExitCode::Done);
    }
    let (timeouts, mut reported) = (Timeouts::new(left), BTreeSet::new());
    let line = |eviction: &EvictionView| format!("{}.{} {}", eviction.service, eviction.slot, eviction.reason);
    let (mut last_pending, mut restarts) = (Instant::now(), 0);
    let evictions = loop {
        let evictions = match evictions(client, node, &staying).await {
            // The drain continues across a leader change.
            Err(failure) if failure.code == ExitCode::Unreachable && !timeouts.left().is_zero() => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            evictions => evictions?,
        };
        let is_pending =
            |eviction: &&EvictionView| matches!(eviction.stage, EvictionStage::Leaving | EvictionStage::Starting);
        let pending: Vec<String> = evictions.iter().filter(is_pending).map(line).collect();
        if pending.is_empty() {
            // A successor without a health check is ready between its crashes.
            let now = restarts_of(client, replicas).await.unwrap_or(restarts);
            if std::mem::replace(&mut restarts, now) != now && !timeouts.left().is_zero() {
                last_pending = Instant::now();
            }
            let is_stable = last_pending.elapsed() >= TaskTimeouts::DEFAULT.stable;
            if replicas.is_empty() || is_stable || failing(&evictions, replicas).is_some() {
                break evictions;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        last_pending = Instant::now();
        if timeouts.left().is_zero() {
            let message = format!(
                "the drain of {node} has not finished after {}: {}",
                Milliseconds::from(timeout),
                pending.join("; ")
            );
            let hint =
                "it continues in the background; `--timeout` sets a longer wait, and `stack stop NAME` stops a service";
            return Err(Failure::new(ExitCode::NotConverged, message).with_hint(hint));
        }
        pending.into_iter().filter(|line| reported.insert(line.clone())).for_each(|line| output::progress(&line));
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let at = |stage: EvictionStage| evictions.iter().filter(move |eviction| eviction.stage == stage);
    if let count @ 1.. = at(EvictionStage::Pinned).count() {
        at(EvictionStage::Pinned).for_each(|eviction| output::progress(&line(eviction)));
        return Err(Failure::new(
            ExitCode::NotConverged,
            format!("{count} tasks cannot leave {node} because of their volumes"),
        ));
    }
    let nodes: Vec<NodeView> = lookup::list(client, routes::NODES).await?;
    if nodes.iter().any(|one| one.name == node && one.readiness == Readiness::Down) {
        output::warning(&format!(
            "{node} is down and has not confirmed the end of its tasks. If it is only cut off, they run until it returns"
        ));
    } else {
        output::progress(&format!("{node} has no tasks"));
    }
    at(EvictionStage::Unschedulable).for_each(|eviction| output::warning(&line(eviction)));
    check_carried(client, node, &carried).await?;
    wait_for_images(client, node).await?;
    wait_for_standbys(client, node, timeouts).await?;
    check_late_writes(client, node, &staying, move_volumes).await?;
    match failing(&evictions, replicas) {
        Some(eviction) => Err(Failure::new(ExitCode::NotConverged, line(eviction))),
        None => Ok(ExitCode::Done),
    }
}

fn warn_of_copy(node: &str, name: &str) {
    output::data_warning(&format!(
        "{node} keeps its own copy of volume {name}, which cannot be merged with another. `stack volume backup {name} FILE \
         --node {node}` saves it, and `stack volume rm {name} --node {node}` discards it"
    ));
}

/// Names the volumes for which [`check_late_writes`] comes too early, because their tasks have not stopped.
async fn report_possible_writes(client: &Client, node: &str) -> Result<(), Failure> {
    let tasks = tasks_on(client, node).await?;
    let volumes: Vec<VolumeView> = lookup::list(client, routes::VOLUMES).await?;
    for volume in volumes.iter().filter(|volume| volume.anonymous.is_none() && !is_binding(volume, node)) {
        // The volume of a single replica ends with its number.
        let slot = volume.name.rsplit_once('.').and_then(|(_, number)| number.parse().ok()).map(Slot::Replica);
        let runs_here = |service: &&ServiceKey| {
            tasks.iter().any(|task| task.service == **service && slot.is_none_or(|slot| slot == task.slot))
        };
        if let Some(service) = volume.services.iter().find(runs_here) {
            output::progress(&format!(
                "{service} may still write to volume {} on {node}; `--wait` checks whether data stays there",
                volume.name
            ));
        }
    }
    Ok(())
}

/// Reports the copies whose first write came while a replica was leaving. `known` are those from before.
async fn check_late_writes(
    client: &Client,
    node: &str,
    known: &[VolumeView],
    move_volumes: bool,
) -> Result<(), Failure> {
    let mut late = binding(client, node).await?;
    late.retain(|volume| {
        volume.anonymous.is_none() && !is_movable(volume, node) && known.iter().all(|other| other.name != volume.name)
    });
    late.iter().for_each(|volume| warn_of_copy(node, &volume.name));
    late.first().filter(|_| move_volumes).map_or(Ok(()), |volume| {
        let message = format!("volume {} was not moved: a replica first wrote to it while it left {node}", volume.name);
        Err(Failure::new(ExitCode::NotConverged, message))
    })
}

/// Fails if a task has left without its anonymous volume, because the node went down before that had moved.
async fn check_carried(client: &Client, node: &str, carried: &[VolumeView]) -> Result<(), Failure> {
    if carried.is_empty() {
        return Ok(());
    }
    let volumes: Vec<VolumeView> = lookup::list(client, routes::VOLUMES).await?;
    let is_left = |volume: &&VolumeView| {
        carried.iter().any(|other| other.name == volume.name)
            && volume.only_on.iter().any(|only| only == node)
            && volume.copies.iter().any(|copy| copy.node == node && copy.stranded)
    };
    let left: Vec<&str> = volumes.iter().filter(is_left).map(|volume| volume.name.as_str()).collect();
    if left.is_empty() {
        return Ok(());
    }
    let message = format!("tasks have left {node} without their anonymous volumes: {}", left.join(", "));
    Err(Failure::new(ExitCode::NotConverged, message)
        .with_hint("the data is kept; `stack status` shows how to put it back"))
}

/// Pure. A replica that was failing before is not the drain's fault.
fn failing<'a>(evictions: &'a [EvictionView], replicas: &BTreeSet<(ServiceKey, Slot)>) -> Option<&'a EvictionView> {
    let mut failing = evictions.iter().filter(|eviction| eviction.stage == EvictionStage::Failing);
    failing.find(|eviction| replicas.contains(&(eviction.service.clone(), eviction.slot)))
}

/// The sum of the restarts of the tasks in these slots.
async fn restarts_of(client: &Client, replicas: &BTreeSet<(ServiceKey, Slot)>) -> Result<u32, Failure> {
    let mut restarts = 0_u32;
    for stack in replicas.iter().map(|(key, _)| &key.stack).collect::<BTreeSet<_>>() {
        let tasks = tasks_of(client, stack).await?;
        let successors = tasks.into_iter().filter(|task| replicas.contains(&(task.service.clone(), task.slot)));
        restarts = successors.fold(restarts, |sum, task| sum.saturating_add(task.restarts));
    }
    Ok(restarts)
}

/// What the drain waits for. An older controller cannot tell, so the tasks on the node are all that is known then.
async fn evictions(client: &Client, node: &str, staying: &[VolumeView]) -> Result<Vec<EvictionView>, Failure> {
    match client.invoke(routes::EVICTIONS, &[node], QUICK).await {
        Err(error) if error.refused().is_some_and(|body| body.code == ErrorCode::NotFound) => {}
        response => return Ok(response?),
    }
    let eviction = |task: TaskView| {
        let mut pinned = staying.iter().filter_map(|volume| volume.bound.get(node)).flatten();
        let stage =
            if pinned.any(|service| *service == task.service) { EvictionStage::Pinned } else { EvictionStage::Leaving };
        EvictionView { service: task.service, slot: task.slot, stage, reason: "has not stopped yet".to_owned() }
    };
    Ok(tasks_on(client, node).await?.into_iter().map(eviction).collect())
}

/// Waits until a node's images are replicated to other hosts, if any are available.
async fn wait_for_images(client: &Client, node: &str) -> Result<(), Failure> {
    let until = Instant::now() + COPY_TIMEOUT;
    loop {
        let nodes: Vec<NodeView> = lookup::list(client, routes::NODES).await?;
        let takes_copies =
            |other: &&NodeView| other.readiness == Readiness::Ready && other.availability != Availability::Drain;
        let others: Vec<&String> = nodes.iter().filter(takes_copies).map(|other| &other.name).collect();
        let images: Vec<ClusterImageView> = lookup::list(client, routes::IMAGES).await?;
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
async fn wait_for_standbys(client: &Client, node: &str, timeouts: Timeouts) -> Result<(), Failure> {
    loop {
        let volumes: Vec<VolumeView> = lookup::list(client, routes::VOLUMES).await?;
        let standbys = volumes.iter().filter_map(|volume| Some((&volume.name, volume.standby.as_ref()?)));
        let left: Vec<_> = standbys.filter(|(_, standby)| standby.node.as_deref() == Some(node)).collect();
        if left.iter().all(|(_, standby)| standby.problem.is_some() && !standby.catching_up) {
            for (name, standby) in left {
                let problem = standby.problem.as_deref().unwrap_or_default();
                output::progress(&format!("the only standby copy of {name} stays on the node: {problem}"));
            }
            return Ok(());
        }
        if timeouts.left().is_zero() {
            let message = format!("{} standby copies on {node} have not been replaced yet", left.len());
            return Err(Failure::new(ExitCode::NotConverged, message).with_hint("`--timeout` sets a longer wait"));
        }
        output::status(&format!("{node}: {} standby copies are being replaced", left.len()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Moves all volumes that are only on this node.
async fn move_all(client: &Client, node: &str, timeout: &mut Duration) -> Result<(), Failure> {
    let mut begun = Vec::new();
    let mut failed: Option<Failure> = None;
    let mut volumes = binding(client, node).await?;
    // The move of a named volume includes the anonymous ones of its replica, also if that is scaled away.
    volumes.sort_by_key(|volume| volume.anonymous.is_some());
    for volume in volumes.into_iter().filter(|volume| is_movable(volume, node)) {
        // The volumes of a storage group move together, and the leader moves anonymous ones by itself.
        let has_begun = async || {
            let present = binding(client, node).await?.into_iter().find(|other| other.name == volume.name);
            Ok::<_, Failure>(present.is_none_or(|present| present.moving.is_some()))
        };
        if has_begun().await? {
            begun.push((volume.name, 0));
            continue;
        }
        match begin_move(client, &volume.name, None).await {
            Ok(written) => begun.push((volume.name, written.revision)),
            Err(_) if has_begun().await? => begun.push((volume.name, 0)),
            Err(failure) => {
                output::progress(&format!("{} was not moved: {}", volume.name, failure.message));
                failed.get_or_insert(failure);
            }
        }
    }
    for (name, revision) in begun {
        if let Err(failure) = wait_for_move(client, &name, revision, timeout).await {
            output::progress(&failure.message);
            failed.get_or_insert(failure);
        }
    }
    failed.map_or(Ok(()), Err)
}
