//! Local socket routes for disaster recovery, backups and leaving the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Json, State};
use stack_agent::labels::TASK_LABEL;
use stack_api::recovery::{LeaveRequest, LostController, RecoveryView, RestoreRequest};
use stack_api::routes::operations;
use stack_api::views::MemberView;
use stack_api::{ErrorCode, error::full_text};
use stack_controller::controller::{Controller, FirstHost};
use stack_controller::recovery::{forget_membership, recover_alone, restore as restore_state, state_of};
use stack_controller::service::Failure;
use stack_engine::RemoveOptions;
use stack_engine::container::Container;
use stack_identity::NodeIdentity;
use stack_model::NodeId;
use stack_routing::handle;
use stack_store::stopped;

use crate::daemon::{Daemon, chain};
use crate::description;
use crate::format;
use crate::membership::{begin_as_first, bind_first, member_view};

/// How long the agent has to stop the tasks of a leaving host before they are killed.
const END_OF_TASKS: Duration = Duration::from_secs(60);
/// How long a leaving controller waits for the others to have a quorum without it.
const RELEASE: Duration = Duration::from_secs(15);

pub fn routes() -> Router<Arc<Daemon>> {
    stack_routing::router([
        handle(operations::RECOVERY, view),
        handle(operations::RECOVER, recover),
        handle(operations::RESTORE, restore).max_body(usize::MAX),
        handle(operations::CLUSTER_LEAVE, |State(daemon), Json(request)| async move {
            leave(&daemon, request).await.map(Json)
        }),
    ])
}

fn internal(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(ErrorCode::Internal, full_text(error))
}

/// The controller to recover from. `None` if it did not start because its log has lost entries: what is left can be recovered too.
async fn controller(daemon: &Daemon) -> Result<Option<Arc<Controller>>, Failure> {
    let controller = daemon.controller().await;
    if controller.is_some() || daemon.has_lost_entries.load(Ordering::Relaxed) {
        return Ok(controller);
    }
    let message = match (daemon.identity().await, daemon.controller_failure().await) {
        (None, _) => "this host is not in a cluster".to_owned(),
        (Some(_), Some(reason)) => format!("this host's controller is not running: {reason}"),
        (Some(_), None) => "this host has no controller".to_owned(),
    };
    Err(Failure::new(ErrorCode::Conflict, message)
        .with_hint("recover on a host that was a controller, or restore a backup: `stack cluster restore`"))
}

async fn identity(daemon: &Daemon) -> Result<Arc<NodeIdentity>, Failure> {
    daemon.identity().await.ok_or_else(|| Failure::new(ErrorCode::Conflict, "this host is not in a cluster"))
}

/// The controllers that a recovery on this host would drop.
async fn lost(state: &stack_planner::State, own: NodeId) -> Vec<LostController> {
    let others = state.controllers.keys().filter(|id| **id != own).filter_map(|id| state.nodes.get(id));
    let asked = others.map(|node| async move {
        let connected = tokio::net::TcpStream::connect(node.address);
        let responses = matches!(tokio::time::timeout(Duration::from_secs(1), connected).await, Ok(Ok(_)));
        LostController { name: node.name.clone(), address: node.address, answers: responses }
    });
    futures::future::join_all(asked).await
}

async fn view(State(daemon): State<Arc<Daemon>>) -> Result<Json<RecoveryView>, Failure> {
    let controller = controller(&daemon).await?;
    let identity = identity(&daemon).await?;
    let state = if let Some(controller) = &controller {
        controller.store().state()
    } else {
        let _one_at_a_time = daemon.membership.lock().await;
        let read = stopped::read(&daemon.configuration.state_directory, identity.raft_id.unwrap_or_default());
        Arc::new(read.await.map_err(|error| internal(&error))?)
    };
    Ok(Json(RecoveryView {
        has_majority: controller.is_some_and(|controller| controller.store().is_in_touch()),
        last_change: state.time,
        stacks: state.stacks.len(),
        lost: lost(&state, identity.node).await,
    }))
}

async fn recover(State(daemon): State<Arc<Daemon>>) -> Result<Json<MemberView>, Failure> {
    let _one_at_a_time = daemon.membership.lock().await;
    let controller = controller(&daemon).await?;
    if controller.as_ref().is_some_and(|controller| controller.store().is_in_touch()) {
        return Err(Failure::new(ErrorCode::Conflict, "the controllers have a quorum: there is nothing to recover"));
    }
    let identity = identity(&daemon).await?;
    let address =
        daemon.address(&identity).ok_or_else(|| Failure::new(ErrorCode::Conflict, "set `advertise` in stackd.toml"))?;
    tracing::warn!("recovering with this controller only: the others are removed from the cluster");
    daemon.set_controller(None, Some("the cluster is being recovered".to_owned())).await;
    if let Some(controller) = controller {
        controller.shutdown().await;
    }
    let recovered = recover_alone(&daemon.configuration.state_directory, &identity, address).await;
    // Restart with the new state, or with the previous one on failure.
    daemon.restart_daemon.notify_one();
    Ok(Json(member_view(&recovered.map_err(|error| internal(&error))?)))
}

async fn restore(
    State(daemon): State<Arc<Daemon>>,
    Json(request): Json<RestoreRequest>,
) -> Result<Json<MemberView>, Failure> {
    let _one_at_a_time = daemon.membership.lock().await;
    let state = state_of(&request.backup).map_err(|error| Failure::new(ErrorCode::Unprocessable, chain(&error)))?;
    let (address, listener) = bind_first(&daemon, None, request.advertise).await?;
    let description = description::describe(&daemon.configuration);
    let host = FirstHost { address, description, encrypts_networks: false, address_pools: None };
    let identity = restore_state(&daemon.configuration.state_directory, state, host, &daemon.tuning())
        .await
        .map_err(|error| Failure::new(ErrorCode::Conflict, chain(&error)))?;
    begin_as_first(&daemon, identity, listener).await.map(Json)
}

pub async fn leave(daemon: &Arc<Daemon>, request: LeaveRequest) -> Result<(), Failure> {
    // Spawn a task, so that a disconnecting client cannot leave the host half removed.
    daemon.tasks.spawn(leave_cluster(Arc::clone(daemon), request)).await.map_err(|error| internal(&error))?
}

async fn leave_cluster(daemon: Arc<Daemon>, request: LeaveRequest) -> Result<(), Failure> {
    let _one_at_a_time = daemon.membership.lock().await;
    let Some(identity) = daemon.identity().await else {
        return Err(Failure::new(ErrorCode::Conflict, "this host is not in a cluster"));
    };
    let session = daemon.session().await;
    let asked = match session {
        Some(session) => session.leave(request.force).await.map_err(|error| match error.refused() {
            Some(body) => Failure::new(body.code, body.message.clone()),
            None => Failure::new(ErrorCode::Unavailable, full_text(&error)),
        }),
        None => Err(Failure::new(
            ErrorCode::Unavailable,
            "leaving without notifying the cluster, which has already rejected this host",
        )),
    };
    let is_known = asked.is_ok();
    match asked {
        Ok(()) => {}
        Err(failure) if request.force => {
            tracing::warn!(reason = failure.0.message, "this host is leaving without confirmation from the cluster");
        }
        Err(failure) => {
            let hint = "`stack node drain` moves its tasks away. `--force` leaves anyway";
            return Err(failure.with_hint(hint));
        }
    }
    end_membership(&daemon, &identity, is_known).await
}

/// Handles a controller's notification that this host was removed.
pub async fn removed(State(daemon): State<Arc<Daemon>>) -> Json<()> {
    let leaving = Arc::clone(&daemon);
    daemon.tasks.spawn(async move {
        let _one_at_a_time = leaving.membership.lock().await;
        let Some(identity) = leaving.identity().await else { return };
        if let Err(failure) = end_membership(&leaving, &identity, true).await {
            tracing::error!(
                reason = failure.0.message,
                "this host was removed from its cluster, but could not leave it"
            );
        }
    });
    Json(())
}

/// Removes the pre-upgrade backups of the state files.
pub async fn confirm_upgrade(State(daemon): State<Arc<Daemon>>) -> Result<Json<bool>, Failure> {
    crate::upgrade::remove_leftovers().await;
    format::confirm(&daemon.configuration.state_directory).map(Json).map_err(|error| internal(&error))
}

/// Stops this host's tasks and controller, and deletes its membership data. `is_known` means that the cluster has
/// accepted the departure.
async fn end_membership(daemon: &Arc<Daemon>, identity: &NodeIdentity, is_known: bool) -> Result<(), Failure> {
    if is_known {
        wait_for_release(daemon, identity).await;
    }
    if let Some(session) = daemon.session().await {
        session.give_up_tasks().await;
    }
    wait_for_tasks(daemon).await;
    let has_stopped = daemon.stop_member().await;
    remove_tasks(daemon).await;
    let forgotten = forget_membership(&daemon.configuration.state_directory);
    if has_stopped && forgotten.is_ok() {
        daemon.become_standalone().await;
    } else {
        tracing::warn!("could not leave the cluster cleanly: restarting the daemon");
        daemon.restart_daemon.notify_one();
    }
    forgotten.map_err(|error| internal(&error))?;
    tracing::info!(cluster = identity.cluster_id, "this host left its cluster; its volumes and images are kept");
    Ok(())
}

/// Waits until this host's controller has left the Raft group, since the other controllers may need its vote to commit
/// the removal.
async fn wait_for_release(daemon: &Daemon, identity: &NodeIdentity) {
    let (Some(controller), Some(raft_id)) = (daemon.controller().await, identity.raft_id) else { return };
    let until = Instant::now() + RELEASE;
    while controller.store().membership().voters.contains(&raft_id) && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn task_containers(daemon: &Daemon) -> impl Iterator<Item = Container> {
    daemon.engine.list().into_iter().filter(|container| container.labels.contains_key(TASK_LABEL))
}

/// Waits until the agent has stopped the task containers.
async fn wait_for_tasks(daemon: &Daemon) {
    let until = Instant::now() + END_OF_TASKS;
    let has_agent = daemon.session().await.is_some();
    while has_agent && task_containers(daemon).next().is_some() && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn remove_tasks(daemon: &Daemon) {
    for container in task_containers(daemon) {
        let options = RemoveOptions { force: true, volumes: false };
        if let Err(error) = daemon.engine.remove(&container.id, options).await {
            tracing::warn!(container = %container.id, error = %chain(&error), "could not remove a leftover task container");
        }
    }
}
