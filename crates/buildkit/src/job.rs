//! Builds requested by clients. `Solve` opens a job; `Status` and the bridge calls look it up by reference.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bollard_buildkit_proto::moby::buildkit::v1::StatusResponse;
use parking_lot::Mutex;
use stack_build::CacheOptions;
use tokio::sync::Notify;
use tonic::Status;

use crate::outcome::Outcome;

/// How long to wait for a referenced job to appear. A client makes the calls for a build concurrently.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a finished job is retained, for clients that request its progress late.
const RETENTION: Duration = Duration::from_secs(10);
/// Maximum number of messages queued for the client.
const QUEUE_CAPACITY: usize = 256;

/// The options that a client sends when it opens a job.
#[derive(Debug, Default)]
pub struct JobOptions {
    /// Remote caches.
    pub caches: CacheOptions,
    /// Whether the client allows privileged steps.
    pub privileged: bool,
}

#[derive(Default)]
pub struct Job {
    /// The client's session id.
    pub session: String,
    /// Options for the whole build.
    pub options: JobOptions,
    messages: Mutex<Messages>,
    /// Notified when a message is queued or read, or the job ends.
    changed: Notify,
    /// The result that the client passed to `Return`, if the client drives the build itself.
    returned: Mutex<Option<Result<Vec<String>, Status>>>,
    results: Mutex<HashMap<String, Arc<Outcome>>>,
}

#[derive(Default)]
struct Messages {
    waiting: VecDeque<StatusResponse>,
    /// Whether a client is reading the messages.
    has_reader: bool,
    is_ended: bool,
}

impl Job {
    /// Queues a status message. A client that stops reading blocks its build.
    pub async fn emit(&self, message: StatusResponse) {
        let mut message = Some(message);
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            {
                let mut messages = self.messages.lock();
                if messages.waiting.len() < QUEUE_CAPACITY || !messages.has_reader {
                    if messages.waiting.len() >= QUEUE_CAPACITY {
                        messages.waiting.pop_front();
                    }
                    messages.waiting.extend(message.take());
                    self.changed.notify_waiters();
                    return;
                }
            }
            changed.await;
        }
    }

    /// The next message, or `None` once the job has ended.
    pub async fn next(&self) -> Option<StatusResponse> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            {
                let mut messages = self.messages.lock();
                messages.has_reader = true;
                if let Some(message) = messages.waiting.pop_front() {
                    self.changed.notify_waiters();
                    return Some(message);
                }
                if messages.is_ended {
                    return None;
                }
            }
            changed.await;
        }
    }

    /// Records that the client has stopped reading messages.
    pub fn reader_closed(&self) {
        self.messages.lock().has_reader = false;
        self.changed.notify_waiters();
    }

    fn end(&self) {
        self.results.lock().clear();
        self.messages.lock().is_ended = true;
        self.changed.notify_waiters();
    }

    /// Stores a result and returns the id that the client uses to refer to it.
    pub fn keep(&self, built: Outcome) -> String {
        let id = format!("{:032x}", rand::random::<u128>());
        self.results.lock().insert(id.clone(), Arc::new(built));
        id
    }

    pub fn result(&self, id: &str) -> Option<Arc<Outcome>> {
        self.results.lock().get(id).cloned()
    }

    /// Records the outcome of a client-driven build: result references or an error.
    pub fn give(&self, returned: Result<Vec<String>, Status>) {
        *self.returned.lock() = Some(returned);
        self.changed.notify_waiters();
    }

    /// Waits for the client to call `Return`.
    pub async fn returned(&self) -> Result<Vec<String>, Status> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(returned) = self.returned.lock().take() {
                return returned;
            }
            changed.await;
        }
    }
}

/// The jobs of a host.
#[derive(Default, Clone)]
pub struct Jobs(Arc<Open>);

#[derive(Default)]
struct Open {
    jobs: Mutex<HashMap<String, Arc<Job>>>,
    opened: Notify,
}

/// Guard that ends a job on drop.
pub struct Running {
    pub job: Arc<Job>,
    reference: String,
    open: Arc<Open>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.job.end();
        let (open, reference) = (Arc::clone(&self.open), std::mem::take(&mut self.reference));
        let forget = async move {
            tokio::time::sleep(RETENTION).await;
            open.jobs.lock().remove(&reference);
        };
        // Without a runtime the daemon is shutting down.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(forget);
        }
    }
}

impl Jobs {
    /// Opens a job.
    pub fn open(&self, reference: &str, session: &str, options: JobOptions) -> Result<Running, Status> {
        let job = Arc::new(Job { session: session.to_owned(), options, ..Job::default() });
        let mut jobs = self.0.jobs.lock();
        if jobs.contains_key(reference) {
            return Err(Status::already_exists(format!("build `{reference}` already exists")));
        }
        jobs.insert(reference.to_owned(), Arc::clone(&job));
        drop(jobs);
        self.0.opened.notify_waiters();
        Ok(Running { job, reference: reference.to_owned(), open: Arc::clone(&self.0) })
    }

    /// Looks up a job by reference.
    pub async fn get(&self, reference: &str) -> Result<Arc<Job>, Status> {
        let look = async {
            loop {
                let mut opened = std::pin::pin!(self.0.opened.notified());
                opened.as_mut().enable();
                if let Some(found) = self.0.jobs.lock().get(reference).cloned() {
                    return found;
                }
                opened.await;
            }
        };
        let missing = |_| Status::not_found(format!("there is no build `{reference}`"));
        tokio::time::timeout(TIMEOUT, look).await.map_err(missing)
    }
}
