//! `stack stop` and `stack start`.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::changes::ServicesRequest;
use stack_api::views::{TaskView, Written, WrittenWithWarnings};
use stack_api::{Client, routes};
use stack_model::{ServiceKey, StackName};

use crate::commands::names::{NameResolver, NameTarget};
use crate::commands::unconfirmed::Unconfirmed;
use crate::commands::wait::{Goal, wait_for, wait_until_stopped};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{Session, Timeouts};

/// Resolves names to services.
async fn services(client: &Client, names: &[String]) -> Result<BTreeSet<ServiceKey>, Failure> {
    let known = NameResolver::of(client).await?;
    let mut services = BTreeSet::new();
    for name in names {
        match known.find(name)? {
            NameTarget::Stack(stack) => services.extend(known.services_of(&stack)),
            NameTarget::Service(key) => drop(services.insert(key)),
            NameTarget::Replica(key, _) | NameTarget::Task(key, _) => {
                return Err(Failure::new(ExitCode::Usage, format!("`{name}` is one task of {key}"))
                    .with_hint(format!("`stack scale {key}=N` changes the number of its tasks")));
            }
        }
    }
    Ok(services)
}

fn stacks(services: &BTreeSet<ServiceKey>) -> BTreeSet<&StackName> {
    services.iter().map(|key| &key.stack).collect()
}

pub async fn stop(session: &Session, names: &[String], detach: bool, timeout: Duration) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    let request = ServicesRequest { services: services(&client, names).await? };
    let written: WrittenWithWarnings =
        client.call(routes::STOP, &[], None::<&()>, Some(&request), timeouts.quick()).await?;
    written.data_warnings.iter().for_each(|warning| output::data_warning(warning));
    if !written.changed {
        output::progress("nothing is running");
    }
    if !detach {
        for stack in stacks(&request.services) {
            let is_meant = |task: &TaskView| request.services.contains(&task.service);
            wait_until_stopped(&client, stack.as_str(), is_meant, timeouts).await?;
            Unconfirmed::of(&client, stack.as_str()).await.warn(&client, is_meant).await;
        }
    }
    Ok(ExitCode::Done)
}

pub async fn start(session: &Session, names: &[String], detach: bool, timeout: Duration) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    let request = ServicesRequest { services: services(&client, names).await? };
    let written: Written = client.call(routes::START, &[], None::<&()>, Some(&request), timeouts.quick()).await?;
    if !written.changed {
        output::progress("nothing is stopped");
    }
    if !detach {
        for stack in stacks(&request.services) {
            wait_for(
                &client,
                stack.as_str(),
                Goal { must_run: true, ..Goal::added_tasks(&request.services) },
                timeouts,
            )
            .await?;
            super::status::warn_about_data(&client, Some(stack.as_str())).await;
        }
    }
    Ok(ExitCode::Done)
}
