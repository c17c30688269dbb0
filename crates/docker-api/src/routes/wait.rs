//! `/containers/{id}/wait`.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use stack_engine::Engine;
use stack_engine::container::{Container, ContainerId, ContainerState, EventKind, ExitStatus, WaitError};
use stack_engine::events::{Event, EventData};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::Name;
use crate::Daemon;
use crate::decode::{Parameters, WaitCondition};
use crate::encode::container::waited;
use crate::error::ApiError;

/// Clients such as dockerode send their wait after the start. Docker needs longer to remove a container than they need for that.
const LATE_WAIT: Duration = Duration::from_secs(5);

/// The containers with `AutoRemove` that a client has just started, oldest first.
#[derive(Debug, Default)]
pub struct RecentStarts(Mutex<VecDeque<(Instant, ContainerId)>>);

impl RecentStarts {
    fn current(&self) -> MutexGuard<'_, VecDeque<(Instant, ContainerId)>> {
        let mut starts = self.0.lock();
        while starts.pop_front_if(|(time, _)| time.elapsed() > LATE_WAIT).is_some() {}
        starts
    }

    pub(super) fn note(&self, id: ContainerId) {
        self.current().push_back((Instant::now(), id));
    }

    /// The exit of one that is already removed.
    fn exit(&self, engine: &Engine, id: &str) -> Option<ExitStatus> {
        let id = self.current().iter().find(|(_, started)| started.as_str() == id)?.1.clone();
        past_exit(engine, &id)
    }
}

/// A container that is being removed, or is gone, has its exit only in the retained events.
fn past_exit(engine: &Engine, id: &ContainerId) -> Option<ExitStatus> {
    engine.events().since(0).0.into_iter().rev().find_map(|event| match event.what {
        EventData::Container { id: other, kind: EventKind::Exited(status), .. } if other == *id => Some(status),
        _ => None,
    })
}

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
    let container = match daemon.container(&name) {
        Ok(container) => container,
        Err(missing) => {
            let status = daemon.recent_starts.exit(&daemon.engine, &name).ok_or(missing)?;
            return Ok(Json(waited(&status)).into_response());
        }
    };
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

async fn ended(
    engine: &Engine,
    mut events: Receiver<Event>,
    container: &Container,
    condition: WaitCondition,
) -> ExitStatus {
    let id = &container.id;
    let mut last = match &container.state {
        ContainerState::Exited(status) => status.clone(),
        ContainerState::Removing => past_exit(engine, id).unwrap_or_else(unseen),
        _ => unseen(),
    };
    let runs = matches!(container.state, ContainerState::Running { .. } | ContainerState::Starting);
    if condition == WaitCondition::NotRunning {
        if !runs {
            return last;
        }
        return match engine.wait(id).await {
            Ok(status) => status,
            Err(WaitError::Missing { .. }) => past_exit(engine, id).unwrap_or(last),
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
                None => return past_exit(engine, id).unwrap_or(last),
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
