//! A pull with progress: JSON lines, with the result in the last one.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use parking_lot::Mutex;
use stack_api::views::PullLine;
use stack_api::{ErrorBody, JSON_LINES};
use stack_engine::Engine;
use stack_images::{Credentials, Image, PullError, PullProgress, Reference};
use stack_model::Digest;
use tokio::sync::mpsc;

/// The interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Pure. The download progress of an image.
#[derive(Debug, Default)]
struct Transfer {
    total_bytes: u64,
    layers: BTreeMap<Digest, u64>,
}

impl Transfer {
    fn hear(&mut self, update: PullProgress) {
        match update {
            PullProgress::Resolved { total_bytes, .. } => self.total_bytes = total_bytes,
            PullProgress::Transferred { layer, bytes, .. } => {
                self.layers.insert(layer, bytes);
            }
            PullProgress::Present { .. } | PullProgress::Unpacked { .. } => {}
        }
    }

    fn line(&self) -> PullLine {
        let transferred_bytes = self.layers.values().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
        PullLine::Progress { transferred_bytes, total_bytes: self.total_bytes }
    }
}

/// Whether the caller requested progress.
pub fn is_asked_for(headers: &HeaderMap) -> bool {
    headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok())
        .is_some_and(|accept| accept.contains(JSON_LINES))
}

fn written(line: &PullLine) -> io::Result<Bytes> {
    let mut text = serde_json::to_vec(line)?;
    text.push(b'\n');
    Ok(text.into())
}

/// Pulls an image and streams the progress. The pull is cancelled when the client disconnects.
pub fn pull(
    engine: Engine,
    reference: Reference,
    credentials: Option<Credentials>,
    end: impl Fn(Result<Image, PullError>) -> Result<stack_api::views::ImageView, ErrorBody> + Send + 'static,
) -> Response {
    let (sender, mut receiver) = mpsc::channel(4);
    stack_spawn::spawn(async move {
        let transfer = Mutex::new(Transfer::default());
        let hear = |update| transfer.lock().hear(update);
        let pull = engine.images().pull(&reference, credentials.as_ref(), &hear);
        let mut pull = std::pin::pin!(pull);
        let mut look = tokio::time::interval(PROGRESS_INTERVAL);
        let outcome = loop {
            tokio::select! {
                outcome = &mut pull => break outcome,
                () = sender.closed() => return,
                _ = look.tick() => {
                    let line = transfer.lock().line();
                    // A slow reader misses some progress lines.
                    let _ = sender.try_send(written(&line));
                }
            }
        };
        let last = match end(outcome) {
            Ok(image) => PullLine::Image(image),
            Err(error) => PullLine::Error(error),
        };
        // The client may have disconnected.
        let _ = sender.send(written(&last)).await;
    });
    let lines = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
    let mut response = Response::new(Body::from_stream(lines));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON_LINES));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_summed_over_all_layers() {
        let layer = |digit: &str| -> Digest { format!("sha256:{}", digit.repeat(64)).parse().expect("a digest") };
        let mut transfer = Transfer::default();
        transfer.hear(PullProgress::Resolved { digest: layer("0"), total_bytes: 100 });
        transfer.hear(PullProgress::Present { layer: layer("1") });
        for (digit, bytes) in [("2", 10), ("3", 5), ("2", 30)] {
            transfer.hear(PullProgress::Transferred { layer: layer(digit), bytes, total_bytes: 40 });
        }
        assert_eq!(transfer.line(), PullLine::Progress { transferred_bytes: 35, total_bytes: 100 });
    }
}
