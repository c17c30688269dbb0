//! An agent without containers: it speaks the real protocol, and reports each task as running as soon as it is assigned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::Client;
use stack_api::access::{AccessRequest, AccessResponse};
use stack_api::ingress::{IngressRequest, IngressResponse};
use stack_api::routes::{self, Route};
use stack_api::session::{
    AssignmentQuery, AssignmentResponse, CopiesRequest, CopiesResponse, HeartbeatRequest, HeartbeatResponse,
    NetworksRequest, NetworksResponse,
};
use stack_api::views::Written;
use stack_model::{DesiredState, NodeId, Phase, Report, TaskStatus};
use stack_store::now;

const POLL_TIMEOUT: Duration = Duration::from_secs(40);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

pub struct Agent {
    pub node: NodeId,
    pub client: Client,
    /// The number of running tasks that the leader has acknowledged.
    pub running: Arc<AtomicUsize>,
}

impl Agent {
    pub async fn run(self, heartbeat: Duration) {
        tokio::join!(
            self.beat(heartbeat),
            self.assignments(),
            self.networks(),
            self.access(),
            self.copies(),
            self.ingress()
        );
    }

    /// Retries until a leader responds.
    async fn call<Q: Serialize + Sync, B: Serialize + Sync, A: DeserializeOwned>(
        &self,
        route: Route,
        (query, body): (Option<&Q>, Option<&B>),
        timeout: Duration,
    ) -> A {
        let mut backoff = Duration::from_millis(100);
        loop {
            if let Ok(response) = self.client.call(route, &[], query, body, timeout).await {
                return response;
            }
            tokio::time::sleep(backoff.mul_f64(0.5 + rand::random::<f64>() / 2.0)).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn post<B: Serialize + Sync, A: DeserializeOwned>(&self, route: Route, body: &B, timeout: Duration) -> A {
        self.call(route, (None::<&()>, Some(body)), timeout).await
    }

    async fn beat(&self, every: Duration) {
        let request = HeartbeatRequest { node: self.node, life: None };
        loop {
            let response: HeartbeatResponse = self.post(routes::NODE_HEARTBEAT, &request, CALL_TIMEOUT).await;
            tokio::time::sleep(every + Duration::from_millis(response.delay_milliseconds)).await;
        }
    }

    async fn assignments(&self) {
        let (mut query, since) = (AssignmentQuery { node: self.node, after: 0 }, now());
        loop {
            let response: AssignmentResponse =
                self.call(routes::NODE_ASSIGNMENT, (Some(&query), None::<&()>), POLL_TIMEOUT).await;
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
            let running = tasks.values().filter(|status| status.ready).count();
            let report = Report { node: self.node, generation: assignment.generation, tasks, inventory: None };
            let _: Written = self.post(routes::NODE_REPORT, &report, CALL_TIMEOUT).await;
            self.running.store(running, Ordering::Relaxed);
        }
    }

    async fn networks(&self) {
        let mut request = NetworksRequest { node: self.node, known: BTreeMap::new(), applied: 0 };
        loop {
            let response: NetworksResponse = self.post(routes::NODE_NETWORKS, &request, POLL_TIMEOUT).await;
            if let Some(update) = response.news {
                (request.known, request.applied) = (update.networks, update.revision);
            }
        }
    }

    async fn access(&self) {
        let mut request = AccessRequest { node: self.node, generation: None, controllers: BTreeSet::new() };
        loop {
            let response: AccessResponse = self.post(routes::NODE_ACCESS, &request, POLL_TIMEOUT).await;
            if let Some(document) = response.document {
                (request.generation, request.controllers) = (Some(document.generation), document.controllers);
            }
        }
    }

    async fn copies(&self) {
        let mut request = CopiesRequest { node: self.node, known: 0, present: BTreeSet::new() };
        loop {
            let response: CopiesResponse = self.post(routes::NODE_COPIES, &request, POLL_TIMEOUT).await;
            request.known = response.news.map_or(request.known, |update| update.generation);
        }
    }

    async fn ingress(&self) {
        let mut request = IngressRequest { node: self.node, known: 0 };
        loop {
            let response: IngressResponse = self.post(routes::NODE_INGRESS, &request, POLL_TIMEOUT).await;
            request.known = response.document.map_or(request.known, |document| document.generation);
        }
    }
}
