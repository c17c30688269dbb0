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

use crate::http::Refusal;
use crate::task_streams::{self, Process, begin, outgoing, terminal_size};

/// The container of a task.
pub(crate) fn container_of(engine: &Engine, task: &str) -> Result<Container, Refusal> {
    let task: TaskId = task.parse().map_err(|error| Refusal::of(ErrorCode::BadRequest, &error))?;
    let id: ContainerId = task.to_string().parse().map_err(|error| Refusal::of(ErrorCode::BadRequest, &error))?;
    let missing = || Refusal::new(ErrorCode::NotFound, format!("this host has no container for task {task}"));
    engine.inspect(&id).ok_or_else(missing)
}

/// The container of a running task.
pub(crate) fn running(engine: &Engine, task: &str) -> Result<Container, Refusal> {
    let container = container_of(engine, task)?;
    let state = match &container.state {
        ContainerState::Running { .. } => return Ok(container),
        ContainerState::Created | ContainerState::Starting => "has not started yet".to_owned(),
        ContainerState::Exited(status) => format!("is not running: it ended with exit code {}", status.code),
        ContainerState::Removing => "is being removed".to_owned(),
    };
    Err(Refusal::new(ErrorCode::Conflict, format!("task {} {state}", container.name)))
}

pub(crate) fn frames(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(FRAMES));
    response
}

fn refusal(error: &ExecError) -> Refusal {
    let code = match error {
        ExecError::Missing { .. } | ExecError::NoSuchExec { .. } => ErrorCode::NotFound,
        ExecError::NotRunning { .. } | ExecError::Paused { .. } | ExecError::ExecNotRunning { .. } => {
            ErrorCode::Conflict
        }
        ExecError::User { .. } | ExecError::Spec { .. } => ErrorCode::Unprocessable,
        _ => ErrorCode::Internal,
    };
    Refusal::of(code, error)
}

/// Runs a command in a task.
pub(crate) async fn exec(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    body: Body,
) -> Result<Response, Refusal> {
    // A client disconnect cancels this handler. During the start, that would leak a process.
    let start = tracing::Instrument::in_current_span(start_command(engine, task, body));
    tokio::spawn(start).await.map_err(|error| Refusal::of(ErrorCode::Internal, &error))?
}

async fn start_command(engine: Engine, task: String, body: Body) -> Result<Response, Refusal> {
    let (wanted, incoming) = begin::<ExecRequest>(body).await?;
    let container = running(&engine, &task)?;
    if wanted.command.is_empty() {
        return Err(Refusal::new(ErrorCode::BadRequest, "no command was given"));
    }
    let attached = !wanted.detach;
    let size = wanted.size.filter(|_| wanted.tty).map(terminal_size);
    let config = ExecConfig {
        arguments: wanted.command,
        environment: wanted.environment,
        environment_removed: Vec::new(),
        user: wanted.user,
        working_dir: wanted.working_dir,
        privileged: wanted.privileged,
        tty: wanted.tty,
        input: wanted.input && attached,
        output: attached,
        error: attached,
        detach_keys: None,
        terminal_size: size,
    };
    let streams = Attach { input: config.input, output: attached, error: attached, replay: false };
    let id = engine.execs().create(&container.id, config).await.map_err(|error| refusal(&error))?;
    let started = engine.execs().start(&id, attached.then_some(streams), size).await;
    let (sender, answer) = outgoing();
    let ended = match started {
        Ok(Some(attachment)) => {
            tokio::spawn(task_streams::carry(engine, Process::Command(id), attachment, incoming, sender));
            return Ok(frames(answer));
        }
        Ok(None) => Ended::default(),
        // The exit code says whether the program was not found or could not be run.
        Err(ExecError::Command { source, .. }) => {
            let error = ErrorBody::new(ErrorCode::Unprocessable, full_text(&source));
            Ended { exit_code: Some(source.kind.exit_code()), error: Some(error) }
        }
        Err(error) => return Err(refusal(&error)),
    };
    // There is room for one frame.
    let _ = sender.try_send(Frame::end(&ended));
    Ok(frames(answer))
}

/// Attaches to a task's main process.
pub(crate) async fn attach(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    body: Body,
) -> Result<Response, Refusal> {
    let (wanted, incoming) = begin::<AttachRequest>(body).await?;
    let container = running(&engine, &task)?;
    let (tty, input) = (container.config.tty, container.config.stdin_open && wanted.input);
    let view = serde_json::to_vec(&AttachedView { tty, input });
    let view = view.map_err(|error| Refusal::of(ErrorCode::Internal, &error))?;
    let streams = Attach { input, output: true, error: true, replay: false };
    let attachment = engine.streams().attach(&container.id, streams).await.map_err(|error| {
        let code = match error {
            AttachError::Missing { .. } => ErrorCode::NotFound,
            AttachError::NotRunning { .. } => ErrorCode::Conflict,
            _ => ErrorCode::Internal,
        };
        Refusal::of(code, &error)
    })?;
    let process = Process::Container(container.id);
    let (sender, answer) = outgoing();
    tokio::spawn(async move {
        // A disconnected client is detected below.
        let _ = sender.send(Frame::Begin(view.into())).await;
        if let Some(size) = wanted.size.filter(|_| tty) {
            process.resize(&engine, terminal_size(size)).await;
        }
        task_streams::carry(engine, process, attachment, incoming, sender).await;
    });
    Ok(frames(answer))
}

/// Forwards a connection to a task's port.
pub(crate) async fn forward(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    body: Body,
) -> Result<Response, Refusal> {
    let (wanted, incoming) = begin::<ForwardRequest>(body).await?;
    let container = running(&engine, &task)?;
    let connection = engine.networking().dial(&container.id, wanted.port).await.map_err(|error| match error {
        DialError::Refused { port, source, .. } => {
            let message = format!("task {} does not accept connections on port {port}: {source}", container.name);
            Refusal::new(ErrorCode::Upstream, message)
        }
        DialError::NotRunning { .. } => Refusal::of(ErrorCode::Conflict, &error),
        DialError::Namespace { .. } => Refusal::of(ErrorCode::Internal, &error),
    })?;
    let (sender, answer) = outgoing();
    tokio::spawn(task_streams::relay(connection, incoming, sender));
    Ok(frames(answer))
}
