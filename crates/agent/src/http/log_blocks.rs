//! Streams a task's log in blocks of lines. Otherwise each line would become its own HTTP/2 frame, and servers close
//! connections that flood them with small frames.

use std::io;
use std::time::Duration;

use axum::body::Bytes;
use futures::Stream;
use stack_engine::logs::LogStream;
use stack_model::TaskId;

use crate::http::log_lines::{Form, LogLines};

/// The minimum size of a block in bytes. A block is smaller only when no more output is available.
const BLOCK: usize = 64 * 1024;
/// The maximum time that output is buffered for a client that follows the log.
const PAUSE: Duration = Duration::from_millis(2);
struct Blocks {
    /// The log's records. `None` after a read error.
    records: Option<LogStream>,
    lines: LogLines,
    /// A read error, reported after the output that preceded it.
    failure: Option<io::Error>,
}

/// Streams the lines in blocks. A failure ends the stream after all preceding output.
pub fn blocks(task: TaskId, records: LogStream, form: Form) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let blocks = Blocks { records: Some(records), lines: LogLines::of(task.to_string(), form), failure: None };
    futures::stream::unfold(blocks, |mut blocks| async move {
        // A long log is always ready, and must not keep a worker thread from heartbeats.
        tokio::task::yield_now().await;
        let block = blocks.next().await?;
        Some((block, blocks))
    })
}

impl Blocks {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        let mut block = Vec::new();
        while let Some(records) = &mut self.records
            && block.len() < BLOCK
        {
            let more = records.next_batch();
            let batch = if block.is_empty() {
                more.await
            } else {
                match tokio::time::timeout(PAUSE, more).await {
                    Ok(batch) => batch,
                    Err(_elapsed) => break,
                }
            };
            let written = match batch {
                None => break,
                Some(Ok(batch)) => self.lines.write_all(&batch, &mut block).map_err(io::Error::other),
                Some(Err(error)) => Err(io::Error::other(error)),
            };
            if let Err(error) = written {
                self.failure = Some(error);
                self.records = None;
            }
        }
        if !block.is_empty() {
            return Some(Ok(block.into()));
        }
        self.failure.take().map(Err)
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use stack_engine::logs::{Batch, LogError, LogRecord, Source};
    use tokio::sync::mpsc;

    use super::*;

    fn record(time: u64, length: usize) -> LogRecord {
        let mut output = vec![b'x'; length];
        output.push(b'\n');
        LogRecord { time, source: Source::Stdout, output: output.into(), partial: false }
    }

    fn source() -> (mpsc::Sender<Batch>, impl Stream<Item = io::Result<Bytes>>) {
        let (sender, receiver) = mpsc::channel(256);
        (sender, blocks(TaskId::from_bits(1), LogStream::new(receiver), Form::Json))
    }

    fn lines(block: &[u8]) -> usize {
        block.iter().filter(|&&byte| byte == b'\n').count()
    }

    #[tokio::test]
    async fn long_log_is_delivered_completely_in_large_blocks() {
        let (sender, blocks) = source();
        stack_spawn::spawn(async move {
            for time in 0..20_000 {
                sender.send(Ok(vec![record(time, 20)])).await.expect("somebody reads");
            }
        });
        let blocks: Vec<Bytes> = blocks.map(|block| block.expect("a block")).collect().await;
        assert_eq!(blocks.iter().map(|block| lines(block)).sum::<usize>(), 20_000);
        let bytes: usize = blocks.iter().map(Bytes::len).sum();
        assert!(blocks.len() <= bytes / (16 * 1024), "{} blocks of {bytes} bytes", blocks.len());
        assert!(blocks.iter().all(|block| block.ends_with(b"\n")));
    }

    #[tokio::test]
    async fn follow_returns_existing_lines() {
        let (sender, blocks) = source();
        let mut blocks = std::pin::pin!(blocks);
        for count in [1, 3] {
            let batch = (0..count).map(|time| record(time, 5)).collect();
            sender.send(Ok(batch)).await.expect("somebody reads");
            let block = blocks.next().await.expect("not the end").expect("a block");
            assert_eq!(lines(&block), usize::try_from(count).expect("few"));
        }
    }

    #[tokio::test]
    async fn failure_ends_the_log_after_the_preceding_output() {
        let (sender, blocks) = source();
        sender.send(Ok(vec![record(1, 5)])).await.expect("somebody reads");
        sender.send(Err(LogError::Missing { id: "x".to_owned() })).await.expect("somebody reads");
        sender.send(Ok(vec![record(2, 5)])).await.expect("somebody reads");
        let blocks: Vec<io::Result<Bytes>> = blocks.collect().await;
        assert_eq!(blocks.len(), 2);
        assert!(blocks[0].as_ref().is_ok_and(|block| lines(block) == 1) && blocks[1].is_err());
    }
}
