//! List commands for stacks, services and tasks, and `inspect`.

use std::collections::BTreeMap;

use serde::Serialize;
use stack_api::bodies::{StackQuery, TaskQuery};
use stack_api::routes;
use stack_api::views::{NodeView, ServiceView, StackDetail, StackView, TaskView};
use stack_model::{DesiredState, Exit, Slot, Timestamp};

use crate::arguments::{PsArguments, StackListArguments};
use crate::commands::exits;
use crate::commands::names::{NameResolver, NameTarget, suggest_node};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session};

pub async fn stacks(session: &Session, format: Format) -> Result<ExitCode, Failure> {
    let stacks: Vec<StackView> = session.reader()?.invoke(routes::STACKS, &[], QUICK).await?;
    let now = output::now();
    output::listing(format, &stacks, &["STACK", "SERVICES", "TASKS", "STATE", "UPDATED"], |stack| {
        let state = match (stack.removing, stack.converged) {
            (true, _) => "removing",
            (false, true) if stack.desired == 0 => "stopped",
            (false, true) => "running",
            (false, false) => "converging",
        };
        vec![
            stack.name.to_string(),
            stack.services.to_string(),
            format!("{}/{}", stack.ready, stack.desired),
            stack.lock.as_ref().map_or_else(|| state.to_owned(), |lock| format!("{state}, {lock}")),
            format!("{} ago", output::ago(stack.updated_at, now)),
        ]
    })?;
    Ok(ExitCode::Done)
}

async fn fetch_services(client: &stack_api::Client, meant: Option<&NameTarget>) -> Result<Vec<ServiceView>, Failure> {
    let query = StackQuery { stack: meant.map(|meant| meant.stack().to_string()) };
    let mut services: Vec<ServiceView> = client.call(routes::SERVICES, &[], Some(&query), None::<&()>, QUICK).await?;
    if let Some(service) = meant.and_then(NameTarget::service) {
        services.retain(|view| view.key == *service);
    }
    Ok(services)
}

/// Resolves the optional name that filters a listing.
async fn resolve_filter(client: &stack_api::Client, name: Option<&str>) -> Result<Option<NameTarget>, Failure> {
    match name {
        Some(name) => NameResolver::of(client).await?.find(name).map(Some),
        None => Ok(None),
    }
}

pub async fn services(session: &Session, arguments: StackListArguments) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let meant = resolve_filter(&client, arguments.stack.as_deref()).await?;
    let services = fetch_services(&client, meant.as_ref()).await?;
    output::listing(
        arguments.format,
        &services,
        &["SERVICE", "MODE", "TASKS", "IMAGE", "PORTS", "STATE"],
        |service| {
            vec![
                service.key.to_string(),
                service.mode.clone(),
                match &service.job {
                    Some(job) => format!("{}/{} completed", job.completed, service.desired),
                    None => format!("{}/{}", service.ready, service.desired),
                },
                service.image.clone(),
                service.ports.join(", "),
                service_state(service),
            ]
        },
    )?;
    Ok(ExitCode::Done)
}

fn service_state(service: &ServiceView) -> String {
    let mut state = match (&service.update, service.removing, service.converged) {
        (_, true, _) => "removing".to_owned(),
        _ if service.stopped => "stopped".to_owned(),
        _ if service.skipped => "not run after a rollback".to_owned(),
        _ if service.schedule.is_some() => "scheduled".to_owned(),
        (Some(update), ..) => update.clone(),
        (None, _, _) if service.job.is_some() => job_state(service).to_owned(),
        (None, _, true) if service.ready == 0 && service.desired > 0 => "completed".to_owned(),
        (None, _, true) => "running".to_owned(),
        (None, _, false) => "converging".to_owned(),
    };
    if let Some(reason) = &service.update_reason {
        state.push_str(&format!(": {reason}"));
    }
    if let Some(unplaced) = &service.unplaced {
        state.push_str(&format!("; {} pending: {}", unplaced.count, unplaced.reason));
    }
    state
}

const fn job_state(service: &ServiceView) -> &'static str {
    match (service.converged, service.failed, service.ready) {
        (true, ..) => "completed",
        (false, 1.., 0) => "failed",
        (false, ..) => "running",
    }
}

/// One row of `ps`: a task, or slots that cannot be scheduled on any node.
#[derive(Debug, Serialize)]
struct Row {
    id: Option<String>,
    name: String,
    service: String,
    node: Option<String>,
    image: String,
    desired: &'static str,
    state: String,
    ready: bool,
    health: Option<stack_model::Health>,
    restarts: u32,
    exit_code: Option<i32>,
    pid: Option<u32>,
    container: Option<String>,
    ports: Vec<String>,
    since_milliseconds: Option<u64>,
    message: Option<String>,
    /// The last exits of its container, oldest first.
    exits: Vec<Exit>,
}

impl Row {
    /// Every task that ends after a stop is `complete`, which would suggest that a killed job has done its work.
    fn shown_state(&self) -> &str {
        let was_ended =
            self.desired == "stopped" && self.state == "complete" && self.exit_code.is_some_and(|code| code != 0);
        if was_ended { "stopped" } else { &self.state }
    }

    /// The task's message, or else the exit that caused its last restart.
    fn note(&self, now: Timestamp) -> String {
        let exit = self.exits.last().filter(|_| self.restarts > 0);
        let exit = exit.map(|exit| format!("{} ago: {}", output::ago(exit.time, now), exit.reason));
        self.message.clone().or(exit).unwrap_or_default()
    }
}

/// The display name of a task: `web.1`, or `web.NODE` for a global service.
pub fn task_name(task: &TaskView) -> String {
    match task.slot {
        Slot::Replica(number) => format!("{}.{number}", task.service.service),
        Slot::Node(_) => format!("{}.{}", task.service.service, task.node_name),
    }
}

/// The task's phase, qualified by readiness and health.
fn task_state(task: &TaskView) -> String {
    use stack_model::{Health, Phase};

    match (task.phase, task.ready, task.health) {
        (_, _, _) if !task.node_ready && !task.phase.is_terminal() => "node down".to_owned(),
        (Phase::Running, true, Some(Health::Healthy)) => "running (healthy)".to_owned(),
        (Phase::Running, true, _) => "running".to_owned(),
        (Phase::Running, false, Some(Health::Starting)) => "running (starting)".to_owned(),
        (Phase::Running, false, Some(Health::Unhealthy)) => "running (unhealthy)".to_owned(),
        (Phase::Running, false, _) if task.pid.is_some() && task.restarts == 0 => "running (starting)".to_owned(),
        (Phase::Running, false, _) => "restarting".to_owned(),
        (phase, _, _) => phase.to_string(),
    }
}

pub async fn tasks(session: &Session, arguments: PsArguments) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let meant = resolve_filter(&client, arguments.stack.as_deref()).await?;
    let query = meant.as_ref().map(NameTarget::query).unwrap_or_default();
    let query = TaskQuery { node: arguments.node.clone(), ..query };
    let tasks = client.call::<_, _, Vec<TaskView>>(routes::TASKS, &[], Some(&query), None::<&()>, QUICK).await;
    let mut tasks = match (tasks, &arguments.node) {
        (Err(error), Some(node)) => return Err(suggest_node(&client, error.into(), node).await),
        (tasks, _) => tasks?,
    };
    tasks.retain(|task| meant.as_ref().is_none_or(|meant| meant.has(task)));
    // The controller sorts the tasks of a slot by age.
    let latest: BTreeMap<_, _> = tasks.iter().map(|task| ((&task.service, task.slot), task.id)).collect();
    let is_relevant = |task: &TaskView| task.current || latest.get(&(&task.service, task.slot)) == Some(&task.id);
    let shown = |task: &&TaskView| {
        arguments.all || !task.phase.is_terminal() || (task.desired == DesiredState::Running && is_relevant(task))
    };
    let mut rows: Vec<Row> = tasks.iter().filter(shown).map(row).collect();
    let whole_services = !matches!(meant, Some(NameTarget::Replica(..) | NameTarget::Task(..)));
    if arguments.node.is_none() && whole_services {
        for service in fetch_services(&client, meant.as_ref()).await? {
            if let Some(unplaced) = &service.unplaced {
                rows.push(Row {
                    id: None,
                    name: format!("{} (x{})", service.key.service, unplaced.count),
                    service: service.key.to_string(),
                    node: None,
                    image: service.image.clone(),
                    desired: "running",
                    state: "pending".to_owned(),
                    ready: false,
                    health: None,
                    restarts: 0,
                    exit_code: None,
                    pid: None,
                    container: None,
                    ports: Vec::new(),
                    since_milliseconds: None,
                    message: Some(unplaced.reason.clone()),
                    exits: Vec::new(),
                });
            }
        }
    }
    rows.sort_by(|one, other| (&one.service, &one.name).cmp(&(&other.service, &other.name)));
    let now = output::now();
    output::listing(
        arguments.format,
        &rows,
        &["ID", "NAME", "STACK", "NODE", "IMAGE", "STATE", "RESTARTS", "SINCE", "PORTS", "MESSAGE"],
        |row| {
            vec![
                row.id.as_deref().map_or("-".to_owned(), |id| id.chars().take(12).collect()),
                row.name.clone(),
                row.service.split('/').next().unwrap_or_default().to_owned(),
                row.node.clone().unwrap_or_else(|| "-".to_owned()),
                row.image.clone(),
                row.shown_state().to_owned(),
                row.restarts.to_string(),
                row.since_milliseconds.map_or_else(String::new, |at| output::ago(Timestamp(at), now)),
                row.ports.join(", "),
                row.note(now),
            ]
        },
    )?;
    Ok(ExitCode::Done)
}

fn row(task: &TaskView) -> Row {
    Row {
        id: Some(task.id.to_string()),
        name: task_name(task),
        service: task.service.to_string(),
        node: Some(task.node_name.clone()),
        image: task.image.clone(),
        desired: match task.desired {
            DesiredState::Running => "running",
            DesiredState::Stopped => "stopped",
        },
        state: task_state(task),
        ready: task.ready && task.node_ready,
        health: task.health,
        restarts: task.restarts,
        exit_code: task.exit_code,
        pid: task.pid,
        container: task.container.clone(),
        ports: task.ports.clone(),
        since_milliseconds: Some(task.since.0),
        message: task.message.clone().or_else(|| task.canary.then(|| "canary".to_owned())),
        exits: task.exits.clone(),
    }
}

#[derive(Serialize)]
struct TaskDetail<'a> {
    #[serde(flatten)]
    task: &'a TaskView,
    last_exits: Vec<exits::ExitDetail>,
}

/// Prints the stack, service, node or task with this name.
pub async fn inspect(session: &Session, name: &str) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let meant = NameResolver::of(&client).await?.find(name);
    // A node name takes precedence over an unqualified service name.
    if !name.contains('/') && !matches!(meant, Ok(NameTarget::Stack(_))) {
        match client.invoke::<NodeView>(routes::NODE, &[name], QUICK).await.map_err(Failure::from) {
            Ok(node) => return output::json(&node).map(|()| ExitCode::Done),
            Err(failure) if failure.code == ExitCode::NotFound => {}
            Err(failure) => return Err(failure),
        }
    }
    let meant = meant?;
    match &meant {
        NameTarget::Stack(stack) => {
            output::json(&client.invoke::<StackDetail>(routes::STACK, &[stack.as_str()], QUICK).await?)?;
        }
        NameTarget::Service(key) => {
            let services = fetch_services(&client, Some(&meant)).await?;
            let detail: StackDetail = client.invoke(routes::STACK, &[key.stack.as_str()], QUICK).await?;
            let spec = detail.spec.services.get(&key.service);
            let tasks: Vec<TaskView> =
                client.call(routes::TASKS, &[], Some(&meant.query()), None::<&()>, QUICK).await?;
            let last_exits = exits::latest(&client, &tasks).await;
            output::json(&serde_json::json!({"service": services.first(), "spec": spec, "last_exits": last_exits}))?;
        }
        NameTarget::Replica(..) | NameTarget::Task(..) => {
            let tasks: Vec<TaskView> =
                client.call(routes::TASKS, &[], Some(&meant.query()), None::<&()>, QUICK).await?;
            // For a replica, use its running or most recent task.
            let found = tasks.iter().filter(|task| meant.has(task));
            let found = found.max_by_key(|task| (task.desired == DesiredState::Running, task.created_at));
            let gone = || Failure::new(ExitCode::NotFound, format!("`{name}` no longer exists"));
            let task = found.ok_or_else(gone)?;
            let last_exits = exits::latest(&client, tasks.iter().filter(|task| meant.has(task))).await;
            output::json(&TaskDetail { task, last_exits })?;
        }
    }
    Ok(ExitCode::Done)
}
