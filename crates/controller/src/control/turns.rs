//! Backpressure for the long polls of a large cluster. One deploy may answer thousands of them, and each answer causes further requests.
//! Heartbeats would wait behind all that. So answers take turns, and a turn lasts until the runtime has done its other work. An idle
//! leader passes them on within microseconds; a busy one sends fewer answers, with more changes in each.

use std::time::Duration;

use tokio::sync::Mutex;

/// How long changes that no task waits for are collected.
const MAX_HOLD: Duration = Duration::from_millis(500);
/// A busy leader gives this many answers for tasks for each document.
const DOCUMENT_ROUNDS: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A task may wait for the answer.
    Tasks,
    /// Such as the members of a network, which change with each task that becomes ready.
    Documents,
}

#[derive(Debug, Default)]
pub(crate) struct Turns {
    tasks: Mutex<()>,
    documents: Mutex<()>,
}

impl Turns {
    /// `heartbeat_delay` tells the size of the cluster.
    pub(crate) async fn wait(&self, urgency: Urgency, heartbeat_delay: Duration) {
        let (_turn, rounds) = match urgency {
            Urgency::Tasks => (self.tasks.lock().await, 1),
            Urgency::Documents => {
                tokio::time::sleep((heartbeat_delay / 10).min(MAX_HOLD)).await;
                (self.documents.lock().await, DOCUMENT_ROUNDS)
            }
        };
        for _ in 0..rounds {
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::JoinSet;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn other_work_passes_the_answers_that_wait() {
        let (turns, order) = (Arc::new(Turns::default()), Arc::new(parking_lot::Mutex::new(Vec::new())));
        let mut tasks = JoinSet::new();
        for is_answer in [true; 200].into_iter().chain([false]) {
            let (turns, order) = (Arc::clone(&turns), Arc::clone(&order));
            tasks.spawn(async move {
                if is_answer {
                    turns.wait(Urgency::Tasks, Duration::ZERO).await;
                }
                tokio::task::yield_now().await;
                order.lock().push(is_answer);
            });
        }
        tasks.join_all().await;
        assert!(order.lock().iter().position(|is_answer| !is_answer).unwrap() < 10);
    }

    #[tokio::test]
    async fn only_documents_are_held() {
        let (turns, started) = (Turns::default(), Instant::now());
        let documents = turns.wait(Urgency::Documents, Duration::from_secs(3600));
        tokio::pin!(documents);
        tokio::select! {
            biased;
            () = &mut documents => panic!("they were not held"),
            () = turns.wait(Urgency::Tasks, Duration::from_secs(3600)) => {}
        }
        tokio::time::timeout(Duration::from_secs(300), documents).await.unwrap();
        assert!(started.elapsed() >= MAX_HOLD);
    }
}
