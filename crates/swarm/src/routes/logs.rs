//! `/services/{id}/logs` and `/tasks/{id}/logs`: streams the output of tasks on all hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use stack_api::bodies::LogQuery;
use stack_api::views::OutputStream;
use stack_model::{ServiceKey, Task, TaskId};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use super::Manager;
use crate::SwarmError;
use crate::documents::services::find;
use crate::{Consistency, Swarm};
use crate::{READER, cluster_error};
use stack_api::routes;
use stack_controller::service::tasks;
use stack_docker_api::ApiError;
use stack_docker_api::ClusterError;
use stack_docker_api::Name;
use stack_docker_api::decode::{LogsRequest, Parameters};
use stack_docker_api::encode::text::nanoseconds;
use stack_docker_api::frame::{Channel, Framing, frame, put};

/// Interval for discovering new tasks of a followed service.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `GET /services/{id}/logs`.
pub async fn of_service(
    State(swarm): State<Swarm>,
    Manager(snapshot): Manager,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let (key, service) = find(&snapshot.state, &name)?;
    respond(swarm, &parameters, key.clone(), None, service.spec.container.tty)
}

/// `GET /tasks/{id}/logs`.
pub async fn of_task(
    State(swarm): State<Swarm>,
    Manager(snapshot): Manager,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let missing = || SwarmError::NotFound { kind: "task", name: name.clone() };
    let id = crate::documents::tasks::find(&snapshot.state, &name)?.id.parse::<TaskId>().map_err(|_| missing())?;
    // A task that cannot be scheduled has no output.
    let task = snapshot.state.tasks.get(&id).ok_or_else(missing)?;
    respond(swarm, &parameters, task.service.clone(), Some(id), task.spec.container.tty)
}

#[derive(Clone)]
struct Reader {
    swarm: Swarm,
    request: LogsRequest,
    query: LogQuery,
    framing: Framing,
    details: bool,
    to: mpsc::Sender<Result<Bytes, std::io::Error>>,
}

fn respond(
    swarm: Swarm,
    parameters: &Parameters,
    service: ServiceKey,
    only: Option<TaskId>,
    tty: bool,
) -> Result<Response, ApiError> {
    let request = LogsRequest::decode(parameters)?;
    let milliseconds = |time: Option<u64>| time.map(|time| time / 1_000_000);
    let query = LogQuery {
        follow: request.query.follow,
        tail: request.query.tail.map(|tail| u64::try_from(tail).unwrap_or(u64::MAX)),
        since: milliseconds(request.query.since),
        until: milliseconds(request.query.until),
    };
    // A slow client applies backpressure to the readers, so nothing accumulates here.
    let (to, blocks) = mpsc::channel(16);
    let framing = if tty { Framing::Raw } else { Framing::Multiplexed };
    let reader = Reader { swarm, request, query, framing, details: parameters.flag("details"), to };
    stack_spawn::spawn(reader.read_all(service, only));
    let kind = if tty { "application/vnd.docker.raw-stream" } else { "application/vnd.docker.multiplexed-stream" };
    Ok(([(header::CONTENT_TYPE, kind)], Body::from_stream(ReceiverStream::new(blocks))).into_response())
}

impl Reader {
    /// Reads one task of the service, or all of them.
    async fn read_all(mut self, service: ServiceKey, only: Option<TaskId>) {
        let (mut known, mut readers, mut failures) = (BTreeSet::new(), JoinSet::new(), Vec::new());
        while let Ok(snapshot) = self.swarm.read(Consistency::Stale).await {
            let tasks = snapshot.state.tasks_of(&service).filter(|task| only.is_none_or(|only| only == task.id));
            // A task has output once it has a container.
            for task in tasks.filter(|task| task.status.container.is_some() && known.insert(task.id)) {
                readers.spawn(self.clone().read(task.clone()));
            }
            let goes_on = snapshot.state.services.contains_key(&service) && (only.is_none() || known.is_empty());
            if !self.query.follow || !goes_on {
                break;
            }
            // Tasks that start later are read from their beginning.
            self.query.tail = None;
            known.retain(|id| snapshot.state.tasks.contains_key(id));
            failures.extend(std::iter::from_fn(|| readers.try_join_next()).filter_map(|read| read.ok()?.err()));
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.to.closed() => return,
            }
        }
        failures.extend(readers.join_all().await.into_iter().filter_map(Result::err));
        if !failures.is_empty() {
            let text = format!("incomplete log stream: {}\n", failures.join("; "));
            // The client may have disconnected.
            let _ = self.to.send(Ok(frame(self.framing, Channel::Daemon, &[text.as_bytes()]))).await;
        }
    }

    async fn read(self, task: Task) -> Result<(), String> {
        let id = task.id;
        let details = format!(
            "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={id} ",
            task.node,
            task.service.docker_id(),
        );
        let open = async {
            let request = self.swarm.begin(&READER, routes::TASK_LOGS).await?;
            tasks::read_log(&request, id, &self.query).await.map_err(cluster_error)
        };
        let mut log = match open.await {
            Ok(log) => log,
            // The container was removed along with its output.
            Err(ClusterError::NotFound(_)) => return Ok(()),
            Err(error) => return Err(format!("task {id}: {error}")),
        };
        loop {
            let block = tokio::select! {
                block = log.next() => block,
                () = self.to.closed() => return Ok(()),
            };
            let Some(block) = block.map_err(|error| format!("task {id}: {error}"))? else { return Ok(()) };
            let mut chunk = BytesMut::new();
            for line in block.iter() {
                let (requested, channel) = match line.stream {
                    OutputStream::Stdout => (self.request.output, Channel::Output),
                    OutputStream::Stderr => (self.request.error, Channel::Error),
                };
                if !requested {
                    continue;
                }
                let stamp = if self.request.timestamps {
                    format!("{} ", nanoseconds(line.time_nanoseconds))
                } else {
                    String::new()
                };
                let details = if self.details { details.as_str() } else { "" };
                let end: &[u8] = if line.partial { b"" } else { b"\n" };
                put(
                    self.framing,
                    channel,
                    &[stamp.as_bytes(), details.as_bytes(), line.line.as_bytes(), end],
                    &mut chunk,
                );
            }
            if !chunk.is_empty() && self.to.send(Ok(chunk.freeze())).await.is_err() {
                return Ok(());
            }
        }
    }
}
