//! Exec, attach and port forwarding for this host's tasks, for controllers.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use stack_api::tasks::{AttachRequest, AttachedView, Ended, ExecRequest, FRAMES, ForwardRequest, Frame};
use stack_api::{ErrorBody, ErrorCode};
use stack_engine::Engine;
use stack_engine::container::{
    Attach, AttachError, Container, ContainerId, ContainerState, DialError, ExecConfig, ExecError,
};
use stack_model::TaskId;

use stack_api::error::full_text;

use crate::error::Rejection;
use crate::http::task_streams::{self, Process, begin, outgoing, terminal_size};

/// The container of a task.
pub(crate) fn container_of(engine: &Engine, task: &str) -> Result<Container, Rejection> {
    let task: TaskId = task.parse().map_err(|error| Rejection::of(ErrorCode::BadRequest, &error))?;
    let id: ContainerId = task.to_string().parse().map_err(|error| Rejection::of(ErrorCode::BadRequest, &error))?;
    let missing = || Rejection::new(ErrorCode::NotFound, format!("this host has no container for task {task}"));
    engine.inspect(&id).ok_or_else(missing)
}

/// The container of a running task.
pub(crate) fn running(engine: &Engine, task: &str) -> Result<Container, Rejection> {
    let container = container_of(engine, task)?;
    let state = match &container.state {
        ContainerState::Running { .. } => return Ok(container),
        ContainerState::Created | ContainerState::Starting => "has not started yet".to_owned(),
        ContainerState::Exited(status) => format!("is not running: it ended with exit code {}", status.code),
        ContainerState::Removing => "is being removed".to_owned(),
    };
    Err(Rejection::new(ErrorCode::Conflict, format!("task {} {state}", container.name)))
}

pub(crate) fn frames(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(FRAMES));
    response
}

fn rejection(error: &ExecError) -> Rejection {
    let code = match error {
        ExecError::Missing { .. } | ExecError::NoSuchExec { .. } => ErrorCode::NotFound,
        ExecError::NotRunning { .. } | ExecError::Paused { .. } | ExecError::ExecNotRunning { .. } => {
            ErrorCode::Conflict
        }
        ExecError::User { .. } | ExecError::Spec { .. } => ErrorCode::Unprocessable,
        _ => ErrorCode::Internal,
    };
    Rejection::of(code, error)
}

/// Runs a command in a task.
pub(crate) async fn exec(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    body: Body,
) -> Result<Response, Rejection> {
    // A client disconnect cancels this handler, which would leak a process if it happened during the start.
    let start = tracing::Instrument::in_current_span(start_command(engine, task, body));
    stack_spawn::spawn(start).await.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?
}

async fn start_command(engine: Engine, task: String, body: Body) -> Result<Response, Rejection> {
    let (desired, incoming) = begin::<ExecRequest>(body).await?;
    let container = running(&engine, &task)?;
    if desired.command.is_empty() {
        return Err(Rejection::new(ErrorCode::BadRequest, "no command was given"));
    }
    let attached = !desired.detach;
    let size = desired.size.filter(|_| desired.tty).map(terminal_size);
    let config = ExecConfig {
        arguments: desired.command,
        environment: desired.environment,
        environment_removed: Vec::new(),
        user: desired.user,
        working_dir: desired.working_dir,
        privileged: desired.privileged,
        tty: desired.tty,
        input: desired.input && attached,
        output: attached,
        error: attached,
        detach_keys: None,
        terminal_size: size,
    };
    let streams = Attach { input: config.input, output: attached, error: attached, replay: false };
    let id = engine.execs().create(&container.id, config).await.map_err(|error| rejection(&error))?;
    let started = engine.execs().start(&id, attached.then_some(streams), size).await;
    let (sender, response) = outgoing();
    let ended = match started {
        Ok(Some(attachment)) => {
            stack_spawn::spawn(task_streams::carry(engine, Process::Command(id), attachment, incoming, sender));
            return Ok(frames(response));
        }
        Ok(None) => Ended::default(),
        // The exit code says whether the program was not found or could not be run.
        Err(ExecError::Command { source, .. }) => {
            let error = ErrorBody::new(ErrorCode::Unprocessable, full_text(&source));
            Ended { exit_code: Some(source.kind.exit_code()), error: Some(error) }
        }
        Err(error) => return Err(rejection(&error)),
    };
    // Cannot fail: the channel has room for one frame.
    let _ = sender.try_send(Frame::end(&ended));
    Ok(frames(response))
}

/// Attaches to a task's main process.
pub(crate) async fn attach(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    body: Body,
) -> Result<Response, Rejection> {
    let (desired, incoming) = begin::<AttachRequest>(body).await?;
    let container = running(&engine, &task)?;
    let (tty, input) = (container.config.tty, container.config.stdin_open && desired.input);
    let view = serde_json::to_vec(&AttachedView { tty, input });
    let view = view.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    let streams = Attach { input, output: true, error: true, replay: false };
    let attachment = engine.streams().attach(&container.id, streams).await.map_err(|error| {
        let code = match error {
            AttachError::Missing { .. } => ErrorCode::NotFound,
            AttachError::NotRunning { .. } => ErrorCode::Conflict,
            _ => ErrorCode::Internal,
        };
        Rejection::of(code, &error)
    })?;
    let process = Process::Container(container.id);
    let (sender, response) = outgoing();
    stack_spawn::spawn(async move {
        // A disconnected client is detected below.
        let _ = sender.send(Frame::Begin(view.into())).await;
        if let Some(size) = desired.size.filter(|_| tty) {
            process.resize(&engine, terminal_size(size)).await;
        }
        task_streams::carry(engine, process, attachment, incoming, sender).await;
    });
    Ok(frames(response))
}

/// Forwards a connection to a task's port.
pub(crate) async fn forward(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    body: Body,
) -> Result<Response, Rejection> {
    let (desired, incoming) = begin::<ForwardRequest>(body).await?;
    let container = running(&engine, &task)?;
    let connection = engine.networking().dial(&container.id, desired.port).await.map_err(|error| match error {
        DialError::Refused { port, source, .. } => {
            let message = format!("task {} does not accept connections on port {port}: {source}", container.name);
            Rejection::new(ErrorCode::Upstream, message)
        }
        DialError::NotRunning { .. } => Rejection::of(ErrorCode::Conflict, &error),
        DialError::Namespace { .. } => Rejection::of(ErrorCode::Internal, &error),
    })?;
    let (sender, response) = outgoing();
    stack_spawn::spawn(task_streams::relay(connection, incoming, sender));
    Ok(frames(response))
}
