//! An agent without containers: it speaks the real protocol, and reports each task as running as soon as it is assigned.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use stack_api::access::{AccessRequest, AccessResponse};
use stack_api::client::Identity;
use stack_api::ingress::{IngressRequest, IngressResponse};
use stack_api::routes::{self, Route};
use stack_api::session::{
    AssignmentQuery, AssignmentResponse, CopiesRequest, CopiesResponse, GuestsRequest, HeartbeatRequest,
    HeartbeatResponse, NetworksRequest, NetworksResponse,
};
use stack_api::views::Written;
use stack_api::{Client, ClientError};
use stack_faults::Backoff;
use stack_leader_client::{HEARTBEAT_TIMEOUT, Leader, WATCH_TIMEOUT};
use stack_model::{DesiredState, NodeId, Phase, Report, TaskStatus};
use stack_store::now;
use tokio::sync::watch;

// The values of the real agent.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

pub struct Agent {
    node: NodeId,
    leader: Leader,
    report: watch::Sender<Option<Report>>,
    /// The number of running tasks that the leader has acknowledged.
    running: Arc<AtomicUsize>,
}

impl Agent {
    pub fn new(node: NodeId, identity: Identity, controllers: [SocketAddr; 3], running: Arc<AtomicUsize>) -> Self {
        let connect = Arc::new(move |address| Client::for_session(address, &identity));
        let on_failure = Arc::new(move |route: Route, error: &ClientError| {
            assert!(error.is_transient(), "{}: {error}", route.name);
            tracing::debug!(%node, route = route.name, %error, "a request has failed");
        });
        let leader = Leader::new(controllers.into(), connect, on_failure);
        Self { node, leader, report: watch::Sender::default(), running }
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

    /// Repeats a long poll until a leader responds.
    async fn poll<Q: Serialize + Sync, B: Serialize + Sync, A: DeserializeOwned>(
        &self,
        route: Route,
        query: Option<&Q>,
        body: Option<&B>,
    ) -> A {
        let mut backoff = BACKOFF;
        loop {
            match self.leader.poll(route, query, body).await {
                Ok(response) => return response,
                Err(_) => self.leader.back_off(backoff.next_delay()).await,
            }
        }
    }

    /// Repeats a request until a leader responds.
    async fn post<B: Serialize + Sync, A: DeserializeOwned>(&self, route: Route, body: &B, timeout: Duration) -> A {
        let mut backoff = BACKOFF;
        loop {
            match self.leader.call(route, None::<&()>, Some(body), timeout).await {
                Ok(response) => return response,
                Err(_) => tokio::time::sleep(backoff.next_delay()).await,
            }
        }
    }

    async fn beat(&self, every: Duration) {
        let request = HeartbeatRequest { node: self.node, life: None };
        loop {
            let response: HeartbeatResponse = self.post(routes::NODE_HEARTBEAT, &request, HEARTBEAT_TIMEOUT).await;
            let delay = Duration::from_millis(response.delay_milliseconds);
            self.leader.note_heartbeat(delay);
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
            let _ = tokio::time::timeout(self.leader.stretched(REPORT_INTERVAL), reports.changed()).await;
        }
    }

    async fn standalone(&self) {
        let request = GuestsRequest { node: self.node, life: 1, sequence: 0, guests: BTreeMap::new() };
        loop {
            let _: IgnoredAny = self.post(routes::NODE_GUESTS, &request, CALL_TIMEOUT).await;
            tokio::time::sleep(self.leader.stretched(REPORT_INTERVAL)).await;
        }
    }

    async fn resources(&self) {
        loop {
            let _: IgnoredAny =
                self.post(routes::NODE_RESOURCES, &json!({"node": self.node, "oom_kills": []}), WATCH_TIMEOUT).await;
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    async fn assignments(&self) {
        let (mut query, since) = (AssignmentQuery { node: self.node, after: 0 }, now());
        loop {
            let response: AssignmentResponse = self.poll(routes::NODE_ASSIGNMENT, Some(&query), None::<&()>).await;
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
            let response: NetworksResponse = self.poll(routes::NODE_NETWORKS, None::<&()>, Some(&request)).await;
            if let Some(update) = response.news {
                (request.known, request.applied) = (update.networks, update.revision);
            }
        }
    }

    async fn access(&self) {
        let mut request = AccessRequest { node: self.node, generation: None, controllers: BTreeSet::new() };
        loop {
            let response: AccessResponse = self.poll(routes::NODE_ACCESS, None::<&()>, Some(&request)).await;
            if let Some(document) = response.document {
                (request.generation, request.controllers) = (Some(document.generation), document.controllers);
            }
        }
    }

    async fn copies(&self) {
        let mut request = CopiesRequest { node: self.node, known: 0, present: BTreeSet::new() };
        loop {
            let response: CopiesResponse = self.poll(routes::NODE_COPIES, None::<&()>, Some(&request)).await;
            request.known = response.news.map_or(request.known, |update| update.generation);
        }
    }

    async fn ingress(&self) {
        let mut request = IngressRequest { node: self.node, known: 0 };
        loop {
            let response: IngressResponse = self.poll(routes::NODE_INGRESS, None::<&()>, Some(&request)).await;
            request.known = response.document.map_or(request.known, |document| document.generation);
        }
    }
}
