//! `stack rebalance`.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::rebalance::{RebalanceRequest, RebalanceView, TaskMoveView};
use stack_api::views::{ServiceView, TaskView};
use stack_api::{Client, routes};
use stack_model::{DesiredState, Milliseconds, ServiceKey, TaskId};

use crate::commands::names::{NameResolver, NameTarget};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, SLOW, Session, Timeouts};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `wait` is the timeout for the moves, or `None` to return once they have begun.
pub async fn rebalance(
    session: &Session,
    names: &[String],
    dry_run: bool,
    wait: Option<Duration>,
    format: Format,
) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    let services = if names.is_empty() { None } else { Some(services(&client, names).await?) };
    // A retry after a timeout must not succeed while the moves of the first attempt are unfinished.
    let mut moves: Vec<TaskMoveView> = client.invoke(routes::TASK_MOVES, &[], QUICK).await?;
    moves.retain(|one| services.as_ref().is_none_or(|services| services.contains(&one.service)));
    let request = RebalanceRequest { services, dry_run };
    let view: RebalanceView = client.call(routes::REBALANCE, &[], None::<&()>, Some(&request), SLOW).await?;
    match format {
        Format::Json => output::json(&view)?,
        Format::Table => print(&view),
    }
    // The request may have begun a move again that ended just before it.
    moves.retain(|earlier| view.moves.iter().all(|one| one.task != earlier.task));
    moves.extend(view.moves);
    if let Some(timeout) = wait.filter(|_| !dry_run && !moves.is_empty()) {
        wait_for(&client, &moves, timeout).await?;
        let tasks: Vec<TaskView> = client.invoke(routes::TASKS, &[], SLOW).await?;
        check(&moves, &tasks)?;
        output::progress(&format!("{} of {0} tasks have moved", moves.len()));
    }
    Ok(ExitCode::Done)
}

async fn services(client: &Client, names: &[String]) -> Result<BTreeSet<ServiceKey>, Failure> {
    let known = NameResolver::of(client).await?;
    let all: Vec<ServiceView> = client.invoke(routes::SERVICES, &[], QUICK).await?;
    let mut services = BTreeSet::new();
    for name in names {
        match known.find(name)? {
            NameTarget::Stack(stack) => {
                services.extend(all.iter().map(|view| view.key.clone()).filter(|key| key.stack == stack))
            }
            NameTarget::Service(key) => drop(services.insert(key)),
            NameTarget::Replica(key, _) | NameTarget::Task(key, _) => {
                let failure =
                    Failure::new(ExitCode::Usage, format!("`{name}` is a task, but only services are rebalanced"));
                return Err(failure.with_hint(format!("stack rebalance {key}")));
            }
        }
    }
    Ok(services)
}

fn replica(one: &TaskMoveView) -> String {
    format!("{}.{}", one.service, one.slot)
}

fn print(view: &RebalanceView) {
    for skipped in &view.skipped {
        output::progress(&format!("{} stays as it is: {}", skipped.service, skipped.reason));
    }
    if view.moves.is_empty() {
        return output::progress("there is nothing to move");
    }
    let row = |one: &TaskMoveView| vec![replica(one), one.from.clone(), one.to.clone()];
    output::data(&output::table(&["TASK", "FROM", "TO"], view.moves.iter().map(row)));
}

async fn wait_for(client: &Client, moves: &[TaskMoveView], timeout: Duration) -> Result<(), Failure> {
    let (timeouts, own) = (Timeouts::new(timeout), moves.iter().map(|one| one.task).collect::<BTreeSet<TaskId>>());
    let mut left = own.len();
    loop {
        match client.invoke::<Vec<TaskMoveView>>(routes::TASK_MOVES, &[], QUICK).await {
            Ok(unfinished) => left = unfinished.iter().filter(|one| own.contains(&one.task)).count(),
            // The moves continue across a leader change.
            Err(error) if error.is_transient() && !timeouts.left().is_zero() => {}
            Err(error) => return Err(error.into()),
        }
        if left == 0 {
            return Ok(());
        }
        if timeouts.left().is_zero() {
            let message =
                format!("{left} of {} moves have not finished after {}", own.len(), Milliseconds::from(timeout));
            return Err(Failure::new(ExitCode::NotConverged, message)
                .with_hint("they continue in the background; see `stack ps`"));
        }
        output::status(&format!("{left} of {} moves are left", own.len()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Pure. Fails unless every replica now runs on its target, and only there.
fn check(moves: &[TaskMoveView], tasks: &[TaskView]) -> Result<(), Failure> {
    let active = || tasks.iter().filter(|task| task.desired == DesiredState::Running && !task.phase.is_terminal());
    let ids: BTreeSet<TaskId> = active().map(|task| task.id).collect();
    let places: BTreeSet<_> = active().map(|task| (&task.service, task.slot, &task.node_name)).collect();
    let has_moved =
        |one: &&TaskMoveView| !ids.contains(&one.task) && places.contains(&(&one.service, one.slot, &one.to));
    let stayed: Vec<String> = moves.iter().filter(|one| !has_moved(one)).map(replica).collect();
    if stayed.is_empty() {
        return Ok(());
    }
    let message = format!("{} of {} tasks did not move: {}", stayed.len(), moves.len(), stayed.join(", "));
    let hint = "a move is abandoned if its new task fails or no longer fits, if one of its hosts goes down or is drained, or if the \
                service changes; see `stack ps --all` and `stack node ls`";
    Err(Failure::new(ExitCode::NotConverged, message).with_hint(hint))
}
