//! Merges the logs of several tasks by time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;

use stack_api::LogBlock;
use stack_api::views::LogLine;
use tokio::sync::mpsc;

/// Receives the merged lines in order.
pub trait Sink {
    /// Handles a line from the source with index `of`.
    fn line(&mut self, of: usize, line: LogLine<'_>) -> io::Result<()>;
    /// Called when the next line is not immediately available.
    fn pause(&mut self) -> io::Result<()>;
}

/// The ordered stream of one task's lines.
struct Source {
    blocks: mpsc::Receiver<LogBlock>,
    block: Option<LogBlock>,
    /// The index of the next line in the block.
    at: usize,
}

impl Source {
    fn next(&self) -> Option<LogLine<'_>> {
        self.block.as_ref()?.get(self.at)
    }

    /// The timestamp of the next line. Waits for a line; returns `None` at the end of the stream.
    async fn time(&mut self, sink: &mut impl Sink) -> io::Result<Option<u64>> {
        loop {
            if let Some(line) = self.next() {
                return Ok(Some(line.time_nanoseconds));
            }
            self.block = match self.blocks.try_recv() {
                Ok(block) => Some(block),
                Err(_nothing_now) => {
                    sink.pause()?;
                    self.blocks.recv().await
                }
            };
            self.at = 0;
            if self.block.is_none() {
                return Ok(None);
            }
        }
    }
}

/// Merges sorted sources by timestamp into `sink`. Buffers only the latest block of each source.
pub async fn merge(sources: Vec<mpsc::Receiver<LogBlock>>, sink: &mut impl Sink) -> io::Result<()> {
    let mut sources: Vec<Source> = sources.into_iter().map(|blocks| Source { blocks, block: None, at: 0 }).collect();
    let mut order = BinaryHeap::new();
    for (of, source) in sources.iter_mut().enumerate() {
        order.extend(source.time(sink).await?.map(|time| Reverse((time, of))));
    }
    while let Some(Reverse((_, of))) = order.pop() {
        let Some(source) = sources.get_mut(of) else { continue };
        // Consecutive lines usually come from the same task.
        while let Some(line) = source.next() {
            sink.line(of, line)?;
            source.at += 1;
            let Some(time) = source.time(sink).await? else { break };
            if order.peek().is_some_and(|Reverse(first)| *first < (time, of)) {
                order.push(Reverse((time, of)));
                break;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use stack_api::views::OutputStream;
    use stack_model::TaskId;

    use super::*;

    #[derive(Default)]
    struct Seen(Vec<(u64, usize, String)>);

    impl Sink for Seen {
        fn line(&mut self, of: usize, line: LogLine<'_>) -> io::Result<()> {
            self.0.push((line.time_nanoseconds, of, line.line.into_owned()));
            Ok(())
        }

        fn pause(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn lines_are_merged_by_time_with_bounded_buffering() {
        // With capacity 1, a merge that drained one task first would deadlock.
        let of = |times: Vec<u64>, name: &'static str| {
            let (sender, receiver) = mpsc::channel(1);
            stack_spawn::spawn(async move {
                for times in times.chunks(3) {
                    let mut block = LogBlock::with_capacity(TaskId::from_bits(1), 0);
                    times.iter().for_each(|&time| block.push(time, OutputStream::Stdout, name, false));
                    sender.send(block).await.expect("somebody reads");
                }
            });
            receiver
        };
        let sources = vec![of((0..1000).map(|n| n * 2).collect(), "a"), of(vec![], "b"), of(vec![1, 2, 3, 5000], "c")];
        let mut seen = Seen::default();
        merge(sources, &mut seen).await.expect("merged");
        let seen = seen.0;
        assert_eq!(seen.len(), 1004);
        assert!(seen.is_sorted_by_key(|(time, of, _)| (*time, *of)));
        assert_eq!(seen[..3], [(0, 0, "a".to_owned()), (1, 2, "c".to_owned()), (2, 0, "a".to_owned())]);
        assert_eq!(seen.last(), Some(&(5000, 2, "c".to_owned())));
    }
}
