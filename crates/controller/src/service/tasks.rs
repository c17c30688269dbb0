//! Tasks.

use http::{HeaderMap, HeaderValue, header};
use stack_api::bodies::{LogQuery, TaskQuery};
use stack_api::operation::JsonLines;
use stack_api::routes::{self, operations};
use stack_api::views::{LogLine, TaskView};
use stack_api::{ErrorCode, LOG_RECORDS, TaskLog};
use stack_model::{Node, ServiceKey, Task, TaskId};
use stack_planner::State;

use super::nodes::find_node;
use super::proxy::{self, Forwarded, Proxied};
use super::stacks::stack_name;
use super::{Context, Failure, hosts, views};

pub async fn list(context: &Context, query: TaskQuery) -> Result<Vec<TaskView>, Failure> {
    let stack = stack_name(query.stack.as_deref())?;
    let service: Option<ServiceKey> = match (&stack, query.service.as_deref()) {
        (_, None) => None,
        (None, Some(_)) => {
            return Err(Failure::new(ErrorCode::BadRequest, "filtering by service requires a stack"));
        }
        (Some(stack), Some(service)) => {
            let service = service
                .parse()
                .map_err(|error: stack_model::NameError| Failure::new(ErrorCode::BadRequest, error.to_string()))?;
            Some(ServiceKey { stack: stack.clone(), service })
        }
    };
    let state = context.read().await?;
    let node = match query.node.as_deref() {
        None => None,
        Some(text) => Some(find_node(&state, text)?.id),
    };
    let desired = state.tasks.values().filter(|task| {
        context.sees(Some(&task.service.stack))
            && stack.as_ref().is_none_or(|stack| task.service.stack == *stack)
            && service.as_ref().is_none_or(|service| task.service == *service)
            && node.is_none_or(|node| task.node == node)
    });
    Ok(views::tasks(&state, desired))
}

fn find(state: &State, id: TaskId) -> Result<&Task, Failure> {
    state.tasks.get(&id).ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no task {id}")))
}

fn node_of(state: &State, id: TaskId) -> Result<&Node, Failure> {
    let removed = || Failure::new(ErrorCode::NotFound, format!("the host of task {id} was removed from the cluster"));
    state.nodes.get(&find(state, id)?.node).ok_or_else(removed)
}

pub async fn inspect(context: &Context, id: TaskId) -> Result<TaskView, Failure> {
    let state = context.read().await?;
    Ok(views::task(&state, find(&state, id)?))
}

/// Returns a task's log in the host's encoding.
pub async fn logs(
    context: &Context,
    id: TaskId,
    request: Forwarded,
) -> Result<Proxied<JsonLines<LogLine<'static>>>, Failure> {
    let state = context.read().await?;
    proxy::forward(context, node_of(&state, id)?, (operations::HOST_TASK_LOGS, &[&id.to_string()]), request).await
}

/// Returns a task's log, decoded.
pub async fn read_log(context: &Context, id: TaskId, query: &LogQuery) -> Result<TaskLog, Failure> {
    let state = context.read().await?;
    let node = node_of(&state, id)?;
    let LogQuery { follow, tail, since, until } = *query;
    let mut query = format!("follow={follow}");
    for (name, value) in [("tail", tail), ("since", since), ("until", until)] {
        query.extend(value.map(|value| format!("&{name}={value}")));
    }
    let headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(LOG_RECORDS))]);
    let request = Forwarded { headers, query: Some(query), body: "".into() };
    let response = proxy::send(context, node, (routes::HOST_TASK_LOGS, &[&id.to_string()]), request).await?;
    Ok(TaskLog::from_response(id, hosts::successful(node, response).await?))
}
