//! `/containers/{id}/wait`.

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use stack_engine::Engine;
use stack_engine::container::{Container, ContainerId, ContainerState, EventKind, ExitStatus, WaitError};
use stack_engine::events::{Event, EventData};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use super::Name;
use crate::Daemon;
use crate::decode::{Parameters, WaitCondition};
use crate::encode::container::waited;
use crate::error::ApiError;

/// `POST /containers/{id}/wait`. The response head is sent immediately, so that the client knows the wait is
/// registered.
pub async fn wait(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let condition = WaitCondition::decode(&parameters)?;
    // Subscribe before inspecting the container, so that no event is missed.
    let events = daemon.engine.events().listen();
    let container = daemon.container(&name)?;
    let body = futures::stream::once(async move {
        let status = ended(&daemon.engine, events, &container, condition).await;
        serde_json::to_vec(&waited(&status)).map(Bytes::from)
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(body)).into_response())
}

/// The status for a container that never ran, or was removed before its exit was observed.
fn unseen() -> ExitStatus {
    ExitStatus { code: 0, signal: None, oom: false, started_at: None, finished_at: 0, error: None }
}

/// The container's most recent exit among the events received so far.
fn last_exit(events: &mut Receiver<Event>, id: &ContainerId) -> Option<ExitStatus> {
    let mut found = None;
    loop {
        match events.try_recv() {
            Ok(Event { what: EventData::Container { id: other, kind: EventKind::Exited(status), .. }, .. })
                if other == *id =>
            {
                found = Some(status);
            }
            Ok(_) | Err(TryRecvError::Lagged(_)) => {}
            Err(TryRecvError::Empty | TryRecvError::Closed) => return found,
        }
    }
}

async fn ended(
    engine: &Engine,
    mut events: Receiver<Event>,
    container: &Container,
    condition: WaitCondition,
) -> ExitStatus {
    let id = &container.id;
    let mut last = match &container.state {
        ContainerState::Exited(status) => status.clone(),
        _ => unseen(),
    };
    let runs = matches!(container.state, ContainerState::Running { .. } | ContainerState::Starting);
    if condition == WaitCondition::NotRunning {
        if !runs {
            return last;
        }
        return match engine.wait(id).await {
            Ok(status) => status,
            // The container was removed right after exiting, but its exit status is still in the events.
            Err(WaitError::Missing { .. }) => last_exit(&mut events, id).unwrap_or(last),
        };
    }
    let before = container.state.clone();
    loop {
        match events.recv().await {
            Ok(Event { what: EventData::Container { id: other, kind, .. }, .. }) if other == *id => {
                if kind == EventKind::Removed {
                    return last;
                }
                if let EventKind::Exited(status) = kind {
                    last = status;
                    if condition == WaitCondition::NextExit {
                        return last;
                    }
                }
            }
            Ok(_) => {}
            Err(RecvError::Closed) => return last,
            // Events were missed, so check the container's current state in case the awaited event was among them.
            Err(RecvError::Lagged(_)) => match engine.inspect(id).map(|container| container.state) {
                None => return last,
                Some(ContainerState::Exited(status)) => {
                    let is_new = ContainerState::Exited(status.clone()) != before;
                    last = status;
                    if is_new && condition == WaitCondition::NextExit {
                        return last;
                    }
                }
                Some(_) => {}
            },
        }
    }
}
