//! `stack restart`, and `stack deploy --force`.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::bodies::RestartRequest;
use stack_api::views::{DeployResponse, ServiceView, TaskView, WrittenWithWarnings};
use stack_api::{Client, routes};
use stack_model::{DesiredState, ServiceKey, StackName, TaskId};

use crate::commands::names::{NameResolver, NameTarget};
use crate::commands::unconfirmed::Unconfirmed;
use crate::commands::wait::{Goal, wait_for};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, Session, Timeouts};

pub async fn restart(
    session: &Session,
    names: &[String],
    detach: bool,
    timeout: Duration,
) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    let known = NameResolver::of(&client).await?;
    let (mut services, mut tasks) = (BTreeSet::new(), BTreeSet::new());
    for name in names {
        match known.find(name)? {
            NameTarget::Stack(stack) => {
                // A `pre_start` step, or a job that a rollback has skipped, may be an old migration. It runs only if it is named,
                // or if it is stopped and would block its dependents.
                let is_restarted = |view: &ServiceView| {
                    view.key.stack == stack
                        && !view.removing
                        && (view.stopped || (!view.skipped && view.pre_start_of.is_none()))
                };
                let all: Vec<ServiceView> = client.invoke(routes::SERVICES, &[], QUICK).await?;
                services.extend(all.into_iter().filter(is_restarted).map(|view| view.key));
            }
            NameTarget::Service(key) => drop(services.insert(key)),
            meant @ (NameTarget::Replica(..) | NameTarget::Task(..)) => {
                tasks.insert(present_task(&client, &meant, name).await?);
            }
        }
    }
    let mut asked = services.clone();
    // Skip tasks whose whole service is restarted anyway.
    tasks.retain(|(_, service)| !services.contains(service));
    asked.extend(tasks.iter().map(|(_, service)| service.clone()));
    let request = RestartRequest { services, before: None, tasks: tasks.into_iter().map(|(task, _)| task).collect() };
    let written: WrittenWithWarnings =
        client.call(routes::RESTART, &[], None::<&()>, Some(&request), timeouts.quick()).await?;
    written.data_warnings.iter().for_each(|warning| output::data_warning(warning));
    if !written.changed {
        output::progress("there is nothing to restart");
    }
    if !detach {
        let stacks: BTreeSet<&StackName> = asked.iter().map(|key| &key.stack).collect();
        for stack in stacks {
            wait_for(
                &client,
                stack.as_str(),
                Goal {
                    ignores_updates: request.services.is_empty(),
                    must_run: request.tasks.is_empty(),
                    ..if request.tasks.is_empty() { Goal::services(&asked) } else { Goal::added_tasks(&asked) }
                },
                timeouts,
            )
            .await?;
            Unconfirmed::default()
                .warn_after_change(&client, stack.as_str(), |task| asked.contains(&task.service))
                .await;
        }
    }
    Ok(ExitCode::Done)
}

/// Resolves a name to a task. For a replica, its running or most recent task.
async fn present_task(client: &Client, meant: &NameTarget, name: &str) -> Result<(TaskId, ServiceKey), Failure> {
    let tasks: Vec<TaskView> = client.call(routes::TASKS, &[], Some(&meant.query()), None::<&()>, QUICK).await?;
    let found = tasks.into_iter().filter(|task| meant.has(task));
    let found = found.max_by_key(|task| (task.desired == DesiredState::Running, task.created_at));
    let gone = || Failure::new(ExitCode::NotFound, format!("`{name}` no longer exists"));
    found.map(|task| (task.id, task.service)).ok_or_else(gone)
}

/// Restarts the services that a deploy left unchanged.
pub async fn restart_rest(
    client: &Client,
    stack: &StackName,
    deployed: &DeployResponse,
    timeout: Timeouts,
) -> Result<(), Failure> {
    let all: Vec<ServiceView> = client.invoke(routes::SERVICES, &[], timeout.quick()).await?;
    let services: BTreeSet<ServiceKey> =
        all.into_iter().map(|view| view.key).filter(|key| key.stack == *stack).collect();
    let request =
        RestartRequest { services, before: deployed.changed.then_some(deployed.revision), tasks: BTreeSet::new() };
    let written: WrittenWithWarnings =
        client.call(routes::RESTART, &[], None::<&()>, Some(&request), timeout.quick()).await?;
    written.data_warnings.iter().for_each(|warning| output::data_warning(warning));
    Ok(())
}
