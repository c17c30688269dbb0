//! An agent without containers: it speaks the real protocol, and reports each task as running as soon as it is assigned.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use stack_api::Client;
use stack_api::access::{AccessRequest, AccessResponse};
use stack_api::client::Identity;
use stack_api::ingress::{IngressRequest, IngressResponse};
use stack_api::routes::{self, Route};
use stack_api::session::{
    AssignmentQuery, AssignmentResponse, CopiesRequest, CopiesResponse, GuestsRequest, HeartbeatRequest,
    HeartbeatResponse, NetworksRequest, NetworksResponse, stretched,
};
use stack_api::views::Written;
use stack_model::{DesiredState, NodeId, Phase, Report, TaskStatus};
use stack_store::now;
use tokio::sync::watch;

// The values of the real agent.
const POLL_TIMEOUT: Duration = Duration::from_secs(40);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1200);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

pub struct Agent {
    node: NodeId,
    identity: Identity,
    controllers: [SocketAddr; 3],
    /// The presumed leader, after the number of earlier ones.
    leader: Mutex<(usize, Client)>,
    heartbeat_delay: Mutex<Duration>,
    report: watch::Sender<Option<Report>>,
    /// The number of running tasks that the leader has acknowledged.
    running: Arc<AtomicUsize>,
}

impl Agent {
    pub fn new(node: NodeId, identity: Identity, controllers: [SocketAddr; 3], running: Arc<AtomicUsize>) -> Self {
        let leader = Mutex::new((0, Client::for_session(controllers[0], &identity).unwrap()));
        let (heartbeat_delay, report) = Default::default();
        Self { node, identity, controllers, leader, heartbeat_delay, report, running }
    }

    pub async fn run(self, heartbeat: Duration) {
        tokio::join!(
            self.beat(heartbeat),
            self.assignments(),
            self.reports(),
            self.networks(),
            self.access(),
            self.copies(),
            self.ingress(),
            self.standalone(),
            self.resources()
        );
    }

    fn stretched(&self, interval: Duration) -> Duration {
        stretched(interval, *self.heartbeat_delay.lock())
    }

    /// Retries until a leader responds. As the real agent, it has one connection, which any failure replaces.
    async fn call<Q: Serialize + Sync, B: Serialize + Sync, A: DeserializeOwned>(
        &self,
        route: Route,
        (query, body): (Option<&Q>, Option<&B>),
        timeout: Duration,
    ) -> A {
        let mut backoff = Duration::from_millis(50);
        loop {
            let (serial, client) = self.leader.lock().clone();
            let error = match client.call(route, &[], query, body, timeout).await {
                Ok(response) => return response,
                Err(error) => error,
            };
            assert!(error.is_transient(), "{}: {error}", route.name);
            let redirect: Option<SocketAddr> = error.refused().and_then(|body| body.leader.as_deref()?.parse().ok());
            if self.leader.lock().0 == serial {
                let next = redirect.unwrap_or(self.controllers[(serial + 1) % self.controllers.len()]);
                *self.leader.lock() = (serial + 1, Client::for_session(next, &self.identity).unwrap());
            }
            if redirect.is_none() {
                tokio::time::sleep(backoff.mul_f64(0.5 + rand::random::<f64>() / 2.0)).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
        }
    }

    async fn post<B: Serialize + Sync, A: DeserializeOwned>(&self, route: Route, body: &B, timeout: Duration) -> A {
        self.call(route, (None::<&()>, Some(body)), timeout).await
    }

    async fn beat(&self, every: Duration) {
        let request = HeartbeatRequest { node: self.node, life: None };
        loop {
            let timeout = HEARTBEAT_TIMEOUT + *self.heartbeat_delay.lock() / 2;
            let response: HeartbeatResponse = self.post(routes::NODE_HEARTBEAT, &request, timeout).await;
            let delay = Duration::from_millis(response.delay_milliseconds);
            *self.heartbeat_delay.lock() = delay;
            tokio::time::sleep(every + delay).await;
        }
    }

    async fn reports(&self) {
        let mut reports = self.report.subscribe();
        loop {
            let report = reports.borrow_and_update().clone();
            if let Some(report) = report {
                let _: Written = self.post(routes::NODE_REPORT, &report, CALL_TIMEOUT).await;
                self.running.store(report.tasks.values().filter(|status| status.ready).count(), Ordering::Relaxed);
            }
            let _ = tokio::time::timeout(self.stretched(REPORT_INTERVAL), reports.changed()).await;
        }
    }

    async fn standalone(&self) {
        let request = GuestsRequest { node: self.node, life: 1, sequence: 0, guests: BTreeMap::new() };
        loop {
            let _: IgnoredAny = self.post(routes::NODE_GUESTS, &request, CALL_TIMEOUT).await;
            tokio::time::sleep(self.stretched(REPORT_INTERVAL)).await;
        }
    }

    async fn resources(&self) {
        loop {
            let _: IgnoredAny =
                self.post(routes::NODE_RESOURCES, &json!({"node": self.node, "oom_kills": []}), POLL_TIMEOUT).await;
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    async fn assignments(&self) {
        let (mut query, since) = (AssignmentQuery { node: self.node, after: 0 }, now());
        loop {
            let response: AssignmentResponse =
                self.call(routes::NODE_ASSIGNMENT, (Some(&query), None::<&()>), self.stretched(POLL_TIMEOUT)).await;
            let Some(assignment) = response.assignment else { continue };
            query.after = assignment.generation;
            let status = |desired| {
                let ready = desired == DesiredState::Running;
                TaskStatus {
                    phase: if ready { Phase::Running } else { Phase::Complete },
                    ready,
                    ..TaskStatus::assigned(since)
                }
            };
            let tasks: BTreeMap<_, _> = assignment.tasks.iter().map(|(id, task)| (*id, status(task.desired))).collect();
            let report = Report { node: self.node, generation: assignment.generation, tasks, inventory: None };
            self.report.send_replace(Some(report));
        }
    }

    async fn networks(&self) {
        let mut request = NetworksRequest { node: self.node, known: BTreeMap::new(), applied: 0 };
        loop {
            let response: NetworksResponse =
                self.post(routes::NODE_NETWORKS, &request, self.stretched(POLL_TIMEOUT)).await;
            if let Some(update) = response.news {
                (request.known, request.applied) = (update.networks, update.revision);
            }
        }
    }

    async fn access(&self) {
        let mut request = AccessRequest { node: self.node, generation: None, controllers: BTreeSet::new() };
        loop {
            let response: AccessResponse = self.post(routes::NODE_ACCESS, &request, self.stretched(POLL_TIMEOUT)).await;
            if let Some(document) = response.document {
                (request.generation, request.controllers) = (Some(document.generation), document.controllers);
            }
        }
    }

    async fn copies(&self) {
        let mut request = CopiesRequest { node: self.node, known: 0, present: BTreeSet::new() };
        loop {
            let response: CopiesResponse = self.post(routes::NODE_COPIES, &request, self.stretched(POLL_TIMEOUT)).await;
            request.known = response.news.map_or(request.known, |update| update.generation);
        }
    }

    async fn ingress(&self) {
        let mut request = IngressRequest { node: self.node, known: 0 };
        loop {
            let response: IngressResponse =
                self.post(routes::NODE_INGRESS, &request, self.stretched(POLL_TIMEOUT)).await;
            request.known = response.document.map_or(request.known, |document| document.generation);
        }
    }
}
