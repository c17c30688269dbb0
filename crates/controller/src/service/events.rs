//! Streams cluster events as JSON lines.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use stack_api::changes::EventQuery;
use stack_model::StackName;
use stack_model::event::Event;
use tokio::sync::watch;

use super::stacks::stack_name;
use super::{Context, Failure};
use crate::control::events::Recent;

/// The interval of empty keepalive lines while there are no events.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

struct Reader {
    context: Context,
    recent: Arc<Recent>,
    updates: watch::Receiver<u64>,
    position: u64,
    stack: Option<StackName>,
    query: EventQuery,
}

impl Reader {
    fn is_wanted(&self, event: &Event) -> bool {
        self.context.sees(event.kind.stack())
            && self.stack.as_ref().is_none_or(|stack| event.kind.stack() == Some(stack))
            && self.query.since.is_none_or(|since| event.time.0 >= since)
            && self.query.after.is_none_or(|after| event.revision > after)
    }

    /// The next lines. `None` at the end of the stream, or if this reader has fallen too far behind.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            self.updates.mark_unchanged();
            let (events, position) = self.recent.from(self.position, |event| self.is_wanted(event))?;
            self.position = position;
            if !events.is_empty() {
                let mut lines = Vec::new();
                for event in events {
                    serde_json::to_writer(&mut lines, &event).ok()?;
                    lines.push(b'\n');
                }
                return Some(lines.into());
            }
            if !self.query.follow {
                return None;
            }
            match tokio::time::timeout(KEEPALIVE_INTERVAL, self.updates.changed()).await {
                Ok(changed) => changed.ok()?,
                Err(_) => return Some(Bytes::from_static(b"\n")),
            }
        }
    }
}

pub async fn read(context: &Context, query: EventQuery) -> Result<Response, Failure> {
    let stack = stack_name(query.stack.as_deref())?;
    context.store.read_barrier().await?;
    let (recent, revision) = (context.control.recent(), context.store.state().revision);
    let mut updates = recent.watch();
    // Wait for the events of all confirmed revisions. A controller that is stopping responds with what it has.
    let _ = updates.wait_for(|seen| *seen >= revision).await;
    let position = recent.first();
    let reader = Reader { context: context.clone(), recent, updates, position, stack, query };
    let lines = futures::stream::unfold(reader, async |mut reader| {
        let lines = reader.next().await?;
        Some((Ok::<_, Infallible>(lines), reader))
    });
    Ok(([(CONTENT_TYPE, stack_api::JSON_LINES)], Body::from_stream(lines)).into_response())
}
