//! Operator access to tasks: commands, streams and files. Each use is logged with its operator, and proxied to the
//! task's host.

use std::marker::PhantomData;
use std::time::Duration;

use axum::body::{Body as RawBody, BodyDataStream};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use serde::de::DeserializeOwned;
use stack_api::operation::{self, Binary, Json, Operation};
use stack_api::routes::operations;
use stack_api::tasks::{
    AttachRequest, Ended, ExecRequest, FRAMES, ForwardRequest, Frame, Frames, PathQuery, PathView, PutFilesQuery,
};
use stack_api::{ErrorBody, ErrorCode};
use stack_model::access::{Exception, ExceptionKind};
use stack_model::node::PROTOCOL_0_2;
use stack_model::{Node, Task, TaskId};

use super::confinement::Violation;
use super::nodes::find_node;
use super::proxy::{self, Forwarded, Proxied};
use super::{Context, Failure};

/// The timeout for the client's first frame.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a quorum to confirm a task's location. After that the last known state is used, so operators
/// can reach tasks without quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of characters of a command that are logged.
const MAX_COMMAND: usize = 4096;

/// Rejects a host on a release that does not support task access.
pub(super) fn opens_tasks(node: &Node) -> Result<(), Failure> {
    if node.description.protocol >= PROTOCOL_0_2 {
        return Ok(());
    }
    let message = format!("{} runs an older release, which does not support access to its tasks", node.name);
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("upgrade `stackd` there first"))
}

/// A task and its host.
struct TaskLocation {
    task: Task,
    node: Node,
}

impl TaskLocation {
    async fn find(context: &Context, id: TaskId) -> Result<Self, Failure> {
        let confirmed = tokio::time::timeout(QUORUM_TIMEOUT, context.store.read_barrier()).await;
        if !matches!(confirmed, Ok(Ok(()))) {
            tracing::info!("no quorum to confirm the task's location: using the last known state");
        }
        let state = context.store.state();
        let task =
            state.tasks.get(&id).ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no task {id}")))?;
        let node = find_node(&state, &task.node.to_string())?;
        opens_tasks(node)?;
        Ok(Self { task: task.clone(), node: node.clone() })
    }

    async fn audit(&self, context: &Context, action: &str, what: &str) {
        let Task { id, service, .. } = &self.task;
        let detail = format!("{} (task {}) {what}", service.service, id.short());
        context.audit(action, Some(&service.stack), detail.trim_end()).await;
    }

    async fn forward<Q, B, R>(
        &self,
        context: &Context,
        operation: Operation<Q, B, R>,
        request: Forwarded,
    ) -> Result<Proxied<R>, Failure> {
        proxy::forward(context, &self.node, (operation, &[&self.task.id.to_string()]), request).await
    }
}

type StreamOperation<T> = Operation<(), operation::Frames<T>, operation::Frames<Ended>>;

/// Opens a stream of frames to a host. If the host is lost, the client gets a last frame with the reason.
pub(super) async fn converse<T>(
    context: &Context,
    node: &Node,
    route: (StreamOperation<T>, &[&str]),
    body: reqwest::Body,
) -> Result<Response, Failure> {
    let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(FRAMES))]);
    let response = proxy::forward(context, node, route, Forwarded::new(headers, body)).await?;
    Ok(until_end(response.0, &node.name))
}

/// The part of a command for the audit log. Its arguments may contain passwords.
pub(super) fn program(command: &[String]) -> &str {
    command.first().and_then(|word| word.split([' ', '=']).next()).unwrap_or_default()
}

/// Formats a command for the log.
pub(super) fn words(command: &[String]) -> String {
    let text = format!("{command:?}");
    match text.char_indices().nth(MAX_COMMAND) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

pub async fn exec(context: &Context, id: TaskId, frames: IncomingFrames<ExecRequest>) -> Result<Response, Failure> {
    let place = TaskLocation::find(context, id).await?;
    let (desired, body) = frames.begin().await?;
    let (command, user) = (words(&desired.command), desired.user.as_deref().unwrap_or_default());
    let TaskLocation { task, node } = &place;
    tracing::info!(task = %id, service = %task.service, node = node.name, command, user, privileged = desired.privileged, "exec");
    let needs = Exception::any(ExceptionKind::Privileged);
    let violation = desired.privileged.then(|| Violation { place: "`--privileged`".to_owned(), needs });
    context.require_exceptions(&context.store.state(), &task.service.stack, |_| violation.into_iter().collect())?;
    place.audit(context, "exec", program(&desired.command)).await;
    converse(context, node, (operations::HOST_TASK_EXEC, &[&id.to_string()]), body.body()).await
}

pub async fn attach(context: &Context, id: TaskId, frames: IncomingFrames<AttachRequest>) -> Result<Response, Failure> {
    let place = TaskLocation::find(context, id).await?;
    let (desired, body) = frames.begin().await?;
    let TaskLocation { task, node } = &place;
    tracing::info!(task = %id, service = %task.service, node = node.name, input = desired.input, "attach");
    place.audit(context, "attach", "").await;
    converse(context, node, (operations::HOST_TASK_ATTACH, &[&id.to_string()]), body.body()).await
}

pub async fn forward(
    context: &Context,
    id: TaskId,
    frames: IncomingFrames<ForwardRequest>,
) -> Result<Response, Failure> {
    let place = TaskLocation::find(context, id).await?;
    let (desired, body) = frames.begin().await?;
    let TaskLocation { task, node } = &place;
    tracing::info!(task = %id, service = %task.service, node = node.name, port = desired.port, "port-forward");
    place.audit(context, "port-forward", &desired.port.to_string()).await;
    converse(context, node, (operations::HOST_TASK_FORWARD, &[&id.to_string()]), body.body()).await
}

pub async fn path(context: &Context, id: TaskId, request: Forwarded) -> Result<Proxied<Json<PathView>>, Failure> {
    TaskLocation::find(context, id).await?.forward(context, operations::HOST_TASK_PATH, request).await
}

pub async fn files(
    context: &Context,
    id: TaskId,
    query: PathQuery,
    request: Forwarded,
) -> Result<Proxied<Binary>, Failure> {
    let place = TaskLocation::find(context, id).await?;
    let TaskLocation { task, node } = &place;
    tracing::info!(task = %id, service = %task.service, node = node.name, path = query.path, "copy from a task");
    place.audit(context, "cp from", &query.path).await;
    place.forward(context, operations::HOST_TASK_FILES, request).await
}

pub async fn put_files(
    context: &Context,
    id: TaskId,
    query: PutFilesQuery,
    request: Forwarded,
) -> Result<Proxied<()>, Failure> {
    let place = TaskLocation::find(context, id).await?;
    let TaskLocation { task, node } = &place;
    tracing::info!(task = %id, service = %task.service, node = node.name, path = query.path, "copy to a task");
    place.audit(context, "cp to", &query.path).await;
    place.forward(context, operations::HOST_TASK_PUT_FILES, request).await
}

/// The stream of frames from a client. The first frame contains a `T`.
pub struct IncomingFrames<T>(RawBody, PhantomData<fn() -> T>);

impl<T: DeserializeOwned> IncomingFrames<T> {
    pub const fn new(body: RawBody) -> Self {
        Self(body, PhantomData)
    }

    pub(super) async fn begin(self) -> Result<(T, Begun), Failure> {
        begin(self.0).await
    }
}

/// A body whose first frame has been read.
pub(super) struct Begun {
    /// The payload of the first frame.
    content: Bytes,
    /// The bytes already read past the first frame.
    rest: Bytes,
    following: BodyDataStream,
}

impl Begun {
    /// Reassembles the whole body.
    fn body(self) -> reqwest::Body {
        let content = self.content.clone();
        self.with(content)
    }

    /// Reassembles the body with a different first frame.
    pub(super) fn with(self, content: Bytes) -> reqwest::Body {
        let first = [Frame::Begin(content).encode(), self.rest];
        reqwest::Body::wrap_stream(stream::iter(first.map(Ok)).chain(self.following))
    }
}

/// Reads the first frame of a body.
async fn begin<T: DeserializeOwned>(body: RawBody) -> Result<(T, Begun), Failure> {
    let reject = |reason: String| Failure::new(ErrorCode::BadRequest, reason);
    let mut following = body.into_data_stream();
    let mut frames = Frames::default();
    let reading = async {
        loop {
            match frames.take().map_err(|error| reject(error.to_string()))? {
                Some(Frame::Begin(content)) => return Ok(content),
                Some(_) => return Err(reject("the first frame is not a request".to_owned())),
                None => {}
            }
            let chunk = following.next().await.ok_or_else(|| reject("the body has no first frame".to_owned()))?;
            frames.push(&chunk.map_err(|error| reject(error.to_string()))?);
        }
    };
    let late = |_elapsed| reject(format!("the first frame did not arrive within {} s", FIRST_FRAME_TIMEOUT.as_secs()));
    let content = tokio::time::timeout(FIRST_FRAME_TIMEOUT, reading).await.map_err(late)??;
    let desired = serde_json::from_slice(&content).map_err(|error| reject(format!("invalid first frame: {error}")))?;
    Ok((desired, Begun { content, rest: frames.into_rest(), following }))
}

/// Wraps a host's response so that the client of a frame stream is notified if the host is lost.
fn until_end(answer: Response, node: &str) -> Response {
    if !answer.status().is_success() {
        return answer;
    }
    let frames = with_end(answer.into_body().into_data_stream(), node.to_owned());
    let mut response = Response::new(RawBody::from_stream(frames));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(FRAMES));
    response
}

/// The default reason for a lost connection to a host.
const ENDED: &str = "the host closed the connection";

/// Pure. The innermost OS or protocol error, without the wrapping layers.
fn reason(error: &(dyn std::error::Error + 'static)) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    match innermost.downcast_ref::<std::io::Error>() {
        Some(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => ENDED.to_owned(),
        _ => innermost.to_string(),
    }
}

/// Forwards a host's complete frames. If they stop without a final frame, adds one with the reason.
fn with_end<E: std::error::Error + 'static>(
    frames: impl Stream<Item = Result<Bytes, E>> + Send + Unpin + 'static,
    node: String,
) -> impl Stream<Item = Result<Bytes, std::convert::Infallible>> + Send {
    let begun = Some((frames, Frames::default()));
    stream::unfold((begun, node), async |(state, node)| {
        let (mut source, mut frames) = state?;
        loop {
            let reason = match source.next().await {
                Some(Ok(bytes)) => {
                    frames.push(&bytes);
                    let mut whole = BytesMut::new();
                    let broken = loop {
                        match frames.take() {
                            Ok(Some(frame)) => {
                                whole.extend_from_slice(&frame.encode());
                                if matches!(frame, Frame::End(_)) {
                                    return Some((Ok(whole.freeze()), (None, node)));
                                }
                            }
                            Ok(None) => break None,
                            Err(error) => break Some(error.to_string()),
                        }
                    };
                    match broken {
                        None if whole.is_empty() => continue,
                        None => return Some((Ok(whole.freeze()), (Some((source, frames)), node))),
                        Some(reason) => reason,
                    }
                }
                Some(Err(error)) => reason(&error),
                None => ENDED.to_owned(),
            };
            let error = ErrorBody::new(ErrorCode::Unavailable, format!("the connection to {node} was lost: {reason}"));
            let end = Frame::end(&Ended { exit_code: None, error: Some(error) });
            return Some((Ok(end.encode()), (None, node)));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn seen(chunks: Vec<Result<Bytes, std::io::Error>>) -> Vec<Frame> {
        let mut frames = Frames::default();
        let mut out = Box::pin(with_end(stream::iter(chunks), "node2".to_owned()));
        while let Some(Ok(bytes)) = out.next().await {
            frames.push(&bytes);
        }
        std::iter::from_fn(|| frames.take().unwrap()).collect()
    }

    #[tokio::test]
    async fn a_stream_always_has_a_final_frame() {
        let output = Frame::Output(Bytes::from_static(b"out"));
        let end = Frame::end(&Ended { exit_code: Some(0), error: None });
        let (bytes, last) = (output.encode(), end.encode());
        let cut = |at: usize| vec![Ok(bytes.slice(..at)), Ok(bytes.slice(at..)), Ok(last.clone())];
        assert_eq!(seen(cut(3)).await, [output.clone(), end]);
        let broken = vec![Ok(bytes.clone()), Ok(bytes.slice(..6)), Err(std::io::ErrorKind::TimedOut.into())];
        let frames = seen(broken).await;
        let [first, Frame::End(reported)] = &frames[..] else { panic!("{frames:?}") };
        let reported: Ended = serde_json::from_slice(reported).unwrap();
        assert_eq!((first, reported.exit_code), (&output, None));
        assert_eq!(reported.error.unwrap().message, "the connection to node2 was lost: timed out");
    }

    #[test]
    fn a_long_command_is_truncated() {
        assert_eq!(words(&["sh".to_owned(), "a b".to_owned()]), r#"["sh", "a b"]"#);
        assert!(words(&["é".repeat(10_000)]).len() < 3 * MAX_COMMAND);
    }
}
