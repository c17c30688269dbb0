//! Log records in batches, since passing single records would cost more than reading them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::Stream;
use tokio::sync::mpsc;

use super::{LogError, LogRecord};

/// The records from one read, in order.
pub type Batch = Result<Vec<LogRecord>, LogError>;

/// A stream of records: one by one as a [`Stream`], or with [`next_batch`](Self::next_batch).
#[derive(Debug)]
pub struct LogStream {
    batches: mpsc::Receiver<Batch>,
    /// The remainder of a partially consumed batch.
    rest: std::vec::IntoIter<LogRecord>,
}

impl LogStream {
    /// A stream of the batches from a channel.
    #[must_use]
    pub fn new(batches: mpsc::Receiver<Batch>) -> Self {
        Self { batches, rest: Vec::new().into_iter() }
    }

    /// A stream that yields only this error.
    pub(crate) fn refused(error: LogError) -> Self {
        let (sender, receiver) = mpsc::channel(1);
        // Cannot fail: the channel has room and the receiver is alive.
        let _ = sender.try_send(Err(error));
        Self::new(receiver)
    }

    /// The next batch, or `None` at the end. Cancel-safe.
    pub async fn next_batch(&mut self) -> Option<Batch> {
        if self.rest.len() > 0 {
            return Some(Ok(std::mem::take(&mut self.rest).collect()));
        }
        self.batches.recv().await
    }
}

impl Stream for LogStream {
    type Item = Result<LogRecord, LogError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(record) = self.rest.next() {
                return Poll::Ready(Some(Ok(record)));
            }
            match ready!(self.batches.poll_recv(context)) {
                Some(Ok(batch)) => self.rest = batch.into_iter(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}
