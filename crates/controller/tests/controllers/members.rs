//! Joining, authentication, and the session between an agent and the leader.

// Helpers may panic too, which fails the test. Timings are printed for information.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

use std::io::{self, Write};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use crate::support::{CALL, Host, description, leader, operator, post, stack, three, tuning, until};
use stack_api::bodies::JoinRequest;
use stack_api::routes::{self, Route};
use stack_api::session::{
    AllNetworksQuery, AssignmentQuery, AssignmentResponse, GuestsRequest, GuestsResponse, HeartbeatRequest,
    HeartbeatResponse, RegisterRequest, RegisterResponse,
};
use stack_api::views::{DeployResponse, NetworkView, NodeView, StackStatus, TokensView, Written};
use stack_api::{Client, ClientError, Endpoint, ErrorCode, Identity};
use stack_controller::{JoinClusterError, join_cluster};
use stack_identity::authority::{CertificateAuthority, Subject, new_key, request_for};
use stack_identity::incarnation::{self, Claim};
use stack_identity::join::{Candidate, join};
use stack_identity::{Credentials, JoinTarget, NodeIdentity};
use stack_identity::{JoinError, renewal};
use stack_model::{DesiredState, NodeId, NodeRole, Phase, Readiness, Report, TaskStatus, Timestamp};
use stack_planner::ClusterIdentity;
use stack_store::Tuning;
use tempfile::TempDir;
use time::OffsetDateTime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Everything that this process logs.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn get() -> Self {
        static LOG: OnceLock<Log> = OnceLock::new();
        LOG.get_or_init(|| {
            let log = Self::default();
            let writer = log.clone();
            tracing_subscriber::fmt()
                .with_ansi(false)
                .with_max_level(tracing::Level::INFO)
                .with_writer(move || writer.clone())
                .init();
            log
        })
        .clone()
    }

    async fn says(&self, what: &[&str]) {
        until(&format!("the log says {what:?}"), async || {
            let text = String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned();
            text.lines().any(|line| what.iter().all(|part| line.contains(part))).then_some(())
        })
        .await;
    }
}

struct Worker {
    identity: NodeIdentity,
    directory: TempDir,
}

impl Worker {
    async fn join(name: &str, host: &Host) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let target = target(name, &host.tokens().await.worker, host);
        let identity = join_cluster(directory.path(), &target).await.unwrap();
        assert_eq!(identity.role, NodeRole::Worker);
        Self { identity, directory }
    }

    fn client(&self, host: &Host) -> Client {
        Client::new(Endpoint::Controllers(vec![host.address]), Some(&self.identity.client_identity())).unwrap()
    }

    async fn beat(&self, host: &Host) -> Result<HeartbeatResponse, ClientError> {
        let request = HeartbeatRequest { node: self.identity.node, life: None };
        post(&self.client(host), routes::NODE_HEARTBEAT, &[], &request).await
    }

    /// Sends a heartbeat to the leader, and repeats it after an election, as an agent does.
    async fn beat_leader(&self, hosts: &[Host]) -> Result<HeartbeatResponse, ClientError> {
        until("a response of the leader", async || match self.beat(&hosts[leader(hosts).await]).await {
            Err(error) if matches!(code(&error), ErrorCode::NotLeader | ErrorCode::Unavailable) => None,
            result => Some(result),
        })
        .await
    }
}

fn target(name: &str, token: &str, host: &Host) -> JoinTarget {
    JoinTarget {
        token: token.to_owned(),
        controllers: vec![host.address],
        address: "127.0.0.1:9".parse().unwrap(),
        description: description(name),
    }
}

async fn refusal(target: &JoinTarget) -> JoinError {
    let directory = tempfile::tempdir().unwrap();
    match join_cluster(directory.path(), target).await {
        Err(JoinClusterError::Join(error)) => {
            assert!(NodeIdentity::load(directory.path()).unwrap().is_none());
            error
        }
        other => panic!("{other:?}"),
    }
}

fn code(error: &ClientError) -> ErrorCode {
    error.refused().unwrap_or_else(|| panic!("{error:?}")).code
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_token_is_refused_and_logged() {
    let log = Log::get();
    let host = Host::first(tuning()).await;
    let other = Host::first(tuning()).await;
    let tokens = host.tokens().await;

    let mut wrong = tokens.worker.clone();
    let last = wrong.pop().unwrap();
    wrong.push(if last == 'a' { 'b' } else { 'a' });
    let error = refusal(&target("w", &wrong, &host)).await;
    let JoinError::Refused { source, .. } = &error else { panic!("{error:?}") };
    assert_eq!(source.code, ErrorCode::Forbidden);
    log.says(&["refused", "the join token is invalid", "127.0.0.1:"]).await;

    let error = refusal(&target("w", &other.tokens().await.worker, &host)).await;
    assert!(matches!(error, JoinError::WrongCluster { .. }), "{error:?}");
    let error = refusal(&target("w", "hunter2", &host)).await;
    assert!(matches!(error, JoinError::Token(_)), "{error:?}");

    let rotated: TokensView =
        host.local().call(routes::ROTATE_TOKEN, &["worker"], None::<&()>, None::<&()>, CALL).await.unwrap();
    assert_ne!(rotated.worker, tokens.worker);
    assert_eq!(rotated.controller, tokens.controller);
    let error = refusal(&target("w", &tokens.worker, &host)).await;
    assert!(matches!(error, JoinError::Refused { .. }), "{error:?}");
    let text = String::from_utf8_lossy(&log.0.lock().unwrap()).into_owned();
    for secret in [&tokens.worker, &tokens.controller, &rotated.worker] {
        assert!(!text.contains(secret.as_str()), "a token is in the log");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_expired_and_missing_certificates_are_refused_and_logged() {
    let log = Log::get();
    let host = Host::first(tuning()).await;
    let other = Host::first(tuning()).await;
    let endpoint = || Endpoint::Controllers(vec![host.address]);
    let list = async |identity: &Identity| {
        let client = Client::new(endpoint(), Some(identity)).unwrap();
        client.invoke::<Vec<NodeView>>(routes::NODES, &[], CALL).await
    };
    let ours = operator(&host, "alice").await;
    assert_eq!(list(&ours).await.unwrap().len(), 1);

    let foreign = operator(&other, "mallory").await;
    let foreign = Identity { ca_certificate: ours.ca_certificate.clone(), ..foreign };
    assert!(matches!(list(&foreign).await, Err(ClientError::Unreachable { .. })));
    log.says(&["refused", "handshake", "127.0.0.1:", "UnknownIssuer"]).await;

    let state = host.controller().store().state();
    let cluster = state.identity.clone().unwrap();
    let ca = CertificateAuthority::load(&cluster.ca_certificate, &cluster.ca_key.0, &cluster.cluster_id).unwrap();
    let (key, request) = new_key().unwrap();
    let then = OffsetDateTime::now_utc() - time::Duration::hours(2);
    let subject = Subject::Operator { name: "alice".to_owned() };
    let certificate = ca.issue(&request, &subject, then, time::Duration::minutes(30)).unwrap();
    let expired = Identity { ca_certificate: ours.ca_certificate.clone(), certificate, key: key.to_string() };
    let rejected = list(&expired).await.unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::Unauthenticated);
    assert!(rejected.to_string().contains("the certificate of operator `alice` has expired"), "{rejected}");
    log.says(&["refused", "127.0.0.1:", "operator `alice`", "has expired"]).await;

    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.certificate().clone()).unwrap();
    let tls = rustls::ClientConfig::builder_with_provider(stack_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let nobody = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .resolve(routes::CONTROLLER_SERVER_NAME, host.address)
        .build()
        .unwrap();
    let url = |path: &str| format!("https://{}:{}{path}", routes::CONTROLLER_SERVER_NAME, host.address.port());
    for path in ["/v1/nodes", "/v1/cluster/tokens"] {
        let response = nobody.get(url(path)).send().await.unwrap();
        assert_eq!(response.status(), 401, "{path}");
    }
    for path in ["/raft/append", "/raft/vote", "/internal/propose", "/v1/operators"] {
        let response = nobody.post(url(path)).body("{}").send().await.unwrap();
        assert_eq!(response.status(), 401, "{path}");
    }
    let body: stack_api::ErrorBody = nobody.get(url("/v1/nothing")).send().await.unwrap().json().await.unwrap();
    assert_eq!(body.code, ErrorCode::NotFound);
    assert!(body.request_id.is_some());
    let response = nobody.put(url("/v1/join")).send().await.unwrap();
    assert_eq!(response.status(), 404, "a known path with another method");
    assert!(response.json::<stack_api::ErrorBody>().await.unwrap().message.contains("PUT /v1/join"));
    let too_much = vec![b'x'; 5 << 20];
    let response = nobody.post(url("/v1/join")).body(too_much).send().await.unwrap();
    assert_eq!(response.status(), 413);
    log.says(&["refused", "a client certificate is required", "/v1/cluster/tokens"]).await;

    let document: serde_json::Value = nobody.get(url("/v1/openapi.json")).send().await.unwrap().json().await.unwrap();
    assert_eq!(document["openapi"].as_str().map(|version| &version[..2]), Some("3."));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_act_only_for_itself() {
    let log = Log::get();
    let host = Host::first(tuning()).await;
    let (one, two) = (Worker::join("one", &host).await, Worker::join("two", &host).await);
    one.beat(&host).await.unwrap();
    let client = one.client(&host);
    let query = AssignmentQuery { node: two.identity.node, after: 0 };
    let rejected = client
        .call::<_, (), AssignmentResponse>(routes::NODE_ASSIGNMENT, &[], Some(&query), None, CALL)
        .await
        .unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::Forbidden);
    log.says(&[
        "refused",
        "may not act on behalf of node",
        &two.identity.node.to_string(),
        &one.identity.node.to_string(),
    ])
    .await;
    let report = Report { inventory: None, node: two.identity.node, generation: 1, tasks: [].into() };
    let rejected = post::<_, serde_json::Value>(&client, routes::NODE_REPORT, &[], &report).await.unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::Forbidden);

    let standalone = GuestsRequest { node: two.identity.node, life: 1, sequence: 1, guests: [].into() };
    let rejected = post::<_, GuestsResponse>(&client, routes::NODE_GUESTS, &[], &standalone).await.unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::Forbidden);
    let query = AllNetworksQuery { node: two.identity.node };
    let asked = client.call::<_, (), Vec<NetworkView>>(routes::NODE_ALL_NETWORKS, &[], Some(&query), None, CALL).await;
    assert_eq!(code(&asked.unwrap_err()), ErrorCode::Forbidden);
    let own = GuestsRequest { node: one.identity.node, ..standalone };
    let answer: GuestsResponse = post(&client, routes::NODE_GUESTS, &[], &own).await.unwrap();
    assert!(answer.guests.is_empty());

    let rejected = client.invoke::<Vec<NodeView>>(routes::NODES, &[], CALL).await.unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::Forbidden, "a worker is no operator");
    for route in [
        routes::NODE_BUILD,
        routes::NODE_BUILD_CONTEXT,
        routes::NODE_BUILD_FILES,
        routes::NODE_BUILD_AGENT,
        routes::KEPT_IMAGES,
        routes::EDIT_STACK,
        routes::SET_ROLE,
        routes::LABEL_SECRET,
        routes::LABEL_CONFIG,
        routes::STOP,
        routes::START,
        routes::STACK_HISTORY,
        routes::ROLLBACK,
        routes::EVENTS,
        routes::TASK_EXEC,
        routes::TASK_ATTACH,
        routes::TASK_FORWARD,
        routes::TASK_PUT_FILES,
        routes::RUN,
    ] {
        let rejected = post::<_, serde_json::Value>(&client, route, &["one"], &()).await.unwrap_err();
        assert_eq!(code(&rejected), ErrorCode::Forbidden, "{}", route.path);
    }
    let internal = |path| Route { path, ..routes::RENEW_OPERATOR };
    for path in ["/internal/propose", "/internal/read-index", "/raft/append", "/raft/vote", "/raft/snapshot"] {
        let rejected = post::<_, serde_json::Value>(&client, internal(path), &[], &()).await.unwrap_err();
        assert_eq!(code(&rejected), ErrorCode::Forbidden, "{path}");
    }

    let id = one.identity.node.to_string();
    let query = stack_api::bodies::RemoveNodeQuery { force: true };
    let _: Written = host.local().call(routes::REMOVE_NODE, &[&id], Some(&query), None::<&()>, CALL).await.unwrap();
    let rejected = one.beat(&host).await.unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::Forbidden, "who was removed is not heard any more");
    two.beat(&host).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_renewed() {
    let host = Host::first(tuning()).await;
    let worker = Worker::join("one", &host).await;
    let credentials = Credentials::new(worker.identity.clone()).unwrap();
    renewal::renew(&credentials, worker.directory.path()).await.unwrap();
    let renewed = NodeIdentity::load(worker.directory.path()).unwrap().unwrap();
    assert_eq!(renewed, *credentials.identity());
    assert_ne!(renewed.certificate, worker.identity.certificate);
    assert_ne!(renewed.key, worker.identity.key);
    assert_eq!(renewed.node, worker.identity.node);
    let renewed = Worker { identity: renewed, directory: worker.directory };
    renewed.beat(&host).await.unwrap();
}

/// Replaces the certificate with one that expired long ago, as if the host had been off.
fn end_certificate(directory: &std::path::Path, cluster: &ClusterIdentity) -> NodeIdentity {
    let mut identity = NodeIdentity::load(directory).unwrap().unwrap();
    let ca = CertificateAuthority::load(&cluster.ca_certificate, &cluster.ca_key.0, &cluster.cluster_id).unwrap();
    let subject = Subject::Node { id: identity.node, role: identity.role };
    let then = OffsetDateTime::now_utc() - time::Duration::days(200);
    let request = request_for(&identity.key).unwrap();
    identity.certificate = ca.issue(&request, &subject, then, time::Duration::days(90)).unwrap();
    identity.save(directory).unwrap();
    identity
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_with_expired_certificates_rejoin() {
    let mut hosts = three(tuning()).await;
    let (mut worker, removed) = (Worker::join("one", &hosts[0]).await, Worker::join("two", &hosts[0]).await);
    let id = removed.identity.node.to_string();
    let query = stack_api::bodies::RemoveNodeQuery { force: true };
    let _: Written = hosts[0].local().call(routes::REMOVE_NODE, &[&id], Some(&query), None::<&()>, CALL).await.unwrap();
    let cluster = hosts[0].controller().store().state().identity.clone().unwrap();
    for host in &mut hosts {
        host.kill().await;
        end_certificate(host.path(), &cluster);
    }
    for host in &mut hosts {
        host.start().await;
    }

    worker.identity = end_certificate(worker.directory.path(), &cluster);
    let rejected = worker.beat_leader(&hosts).await.unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::Unauthenticated, "such a certificate is good for its renewal alone");
    let credentials = Credentials::new(worker.identity.clone()).unwrap();
    renewal::renew(&credentials, worker.directory.path()).await.unwrap();
    worker.identity = (*credentials.identity()).clone();
    worker.beat_leader(&hosts).await.unwrap();

    let gone = Credentials::new(end_certificate(removed.directory.path(), &cluster)).unwrap();
    let rejected = renewal::renew(&gone, removed.directory.path()).await.unwrap_err();
    let renewal::RenewError::Client(rejected) = rejected else { panic!("{rejected:?}") };
    assert_eq!(code(&rejected), ErrorCode::Forbidden, "who was removed gets no new one");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_redirects_agents_to_the_leader() {
    let hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let worker = Worker::join("one", &hosts[(leads + 1) % 3]).await;
    let rejected = worker.beat(&hosts[(leads + 2) % 3]).await.unwrap_err();
    assert_eq!(code(&rejected), ErrorCode::NotLeader);
    assert_eq!(rejected.refused().unwrap().leader, Some(hosts[leads].address.to_string()));
    let response = worker.beat(&hosts[leads]).await.unwrap();
    assert_eq!(response.controllers.len(), 3);
}

async fn register(worker: &Worker, host: &Host, name: &str) {
    let request = RegisterRequest {
        node: worker.identity.node,
        address: "127.0.0.1:9".parse().unwrap(),
        description: description(name),
        life: None,
    };
    let response: RegisterResponse = post(&worker.client(host), routes::NODE_REGISTER, &[], &request).await.unwrap();
    assert_eq!(response.heartbeat_milliseconds, 500);
}

async fn readiness(host: &Host, node: NodeId, expected: Readiness) {
    until("the readiness", async || {
        let state = host.controller().store().state();
        (state.nodes.get(&node)?.readiness == expected).then_some(())
    })
    .await;
}

async fn assigned(worker: &Worker, host: &Host, after: u64) -> stack_model::Assignment {
    until("an assignment", async || {
        let query = AssignmentQuery { node: worker.identity.node, after };
        let response: AssignmentResponse = worker
            .client(host)
            .call(routes::NODE_ASSIGNMENT, &[], Some(&query), None::<&()>, Duration::from_secs(40))
            .await
            .ok()?;
        response.assignment
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_poll_ends_before_its_caller_gives_up() {
    let host = Host::first(tuning()).await;
    let worker = Worker::join("one", &host).await;
    let (query, timeout) = (AssignmentQuery { node: worker.identity.node, after: u64::MAX }, Duration::from_secs(8));
    let client = worker.client(&host);
    let response = client.call::<_, (), AssignmentResponse>(routes::NODE_ASSIGNMENT, &[], Some(&query), None, timeout);
    assert!(response.await.unwrap().assignment.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_go_to_live_nodes_and_leave_silent_ones() {
    let host = Host::first(tuning()).await;
    let (one, two) = (Worker::join("one", &host).await, Worker::join("two", &host).await);
    let (alive, silent) = (Arc::new(one), Arc::new(two));
    register(&alive, &host, "one").await;
    register(&silent, &host, "two").await;
    let beat = |worker: &Arc<Worker>| {
        let (client, node) = (worker.client(&host), worker.identity.node);
        stack_spawn::spawn(async move {
            loop {
                let request = HeartbeatRequest { node, life: None };
                let _: Result<HeartbeatResponse, _> = post(&client, routes::NODE_HEARTBEAT, &[], &request).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
    };
    let (alive_beat, silent_beat) = (beat(&alive), beat(&silent));
    readiness(&host, alive.identity.node, Readiness::Ready).await;
    readiness(&host, silent.identity.node, Readiness::Ready).await;

    let _: DeployResponse = post(&host.local(), routes::DEPLOY, &["shop"], &stack("shop", "web:1", 2)).await.unwrap();
    for worker in [&alive, &silent] {
        let mut after = 0;
        let (generation, tasks) = loop {
            let assignment = assigned(worker, &host, after).await;
            after = assignment.generation;
            if !assignment.tasks.is_empty() {
                break (assignment.generation, assignment.tasks);
            }
        };
        assert_eq!(tasks.len(), 1, "they are spread");
        let status = TaskStatus { phase: Phase::Running, ready: true, ..TaskStatus::assigned(Timestamp(1)) };
        let tasks = tasks.into_keys().map(|id| (id, status.clone())).collect();
        let report = Report { inventory: None, node: worker.identity.node, generation, tasks };
        let _: serde_json::Value = post(&worker.client(&host), routes::NODE_REPORT, &[], &report).await.unwrap();
    }
    let status: StackStatus = host.local().invoke(routes::STACK_STATUS, &["shop"], CALL).await.unwrap();
    assert!(status.stack.unwrap().converged);

    silent_beat.abort();
    readiness(&host, silent.identity.node, Readiness::Down).await;
    let moved = until("its task is elsewhere", async || {
        let assignment = assigned(&alive, &host, 0).await;
        (assignment.tasks.len() == 2).then_some(assignment)
    })
    .await;
    assert!(moved.tasks.values().all(|task| task.desired == DesiredState::Running));
    let text = host.controller().metrics().unwrap();
    assert!(text.contains("stack_controller_raft_leader 1"), "{text}");
    assert!(text.contains("stack_controller_nodes{readiness=\"ready\"} 1"), "{text}");
    alive_beat.abort();
}

/// A client without a certificate that trusts the cluster's CA.
fn stranger(host: &Host) -> rustls::ClientConfig {
    let cluster = host.controller().store().state().identity.clone().unwrap();
    let ca = CertificateAuthority::load(&cluster.ca_certificate, &cluster.ca_key.0, &cluster.cluster_id).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.certificate().clone()).unwrap();
    rustls::ClientConfig::builder_with_provider(stack_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_waits_for_a_quorum() {
    let mut hosts = three(tuning()).await;
    let target = target("late", &hosts[0].tokens().await.worker, &hosts[0]);
    for host in &mut hosts[1..] {
        host.kill().await;
    }
    let directory = tempfile::tempdir().unwrap();
    let (joined, ()) = tokio::join!(join_cluster(directory.path(), &target), async {
        // Two reads outlast the first attempt.
        for _ in 0..2 {
            until("no quorum", async || hosts[0].controller().store().read_barrier().await.err()).await;
        }
        hosts[1].start().await;
    });
    assert_eq!(joined.unwrap().role, NodeRole::Worker);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_join_creates_no_second_member() {
    let host = Host::first(tuning()).await;
    let tokens = host.tokens().await;
    for token in [&tokens.worker, &tokens.controller] {
        let before = host.controller().store().state().nodes.len();
        let directory = tempfile::tempdir().unwrap();
        let target = target("w", token, &host);
        let lost = join(&target, &Candidate::take(directory.path()).unwrap(), None).await.unwrap();
        let identity = join_cluster(directory.path(), &target).await.unwrap();
        assert_eq!((identity.node, identity.raft_id), (lost.node, lost.raft_id));
        assert_eq!(host.controller().store().state().nodes.len(), before + 1);
        assert!(!directory.path().join("joining.json").exists());

        // The token alone does not let another host take over that member.
        let (_key, certificate_request) = new_key().unwrap();
        let request = JoinRequest {
            token: token.clone(),
            node: identity.node,
            certificate_request,
            address: target.address,
            description: description("thief"),
            raft_id: identity.raft_id,
        };
        let nobody = reqwest::Client::builder()
            .tls_backend_preconfigured(stranger(&host))
            .no_proxy()
            .resolve(routes::CONTROLLER_SERVER_NAME, host.address)
            .build()
            .unwrap();
        let url = format!("https://{}:{}/v1/join", routes::CONTROLLER_SERVER_NAME, host.address.port());
        let response = nobody.post(url).json(&request).send().await.unwrap();
        assert_eq!(response.status(), 409);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_connections_are_limited_and_do_not_block_members() {
    let host = Host::first(tuning()).await;
    let ours = operator(&host, "alice").await;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(stranger(&host)));
    let mut strangers = Vec::new();
    // Connect until the limit is reached; a successful read shows that a connection was accepted.
    let rejected = loop {
        assert!(strangers.len() <= 64, "there is no limit");
        let stream = tokio::net::TcpStream::connect(host.address).await.unwrap();
        let name = routes::CONTROLLER_SERVER_NAME.to_owned().try_into().unwrap();
        let mut stream = connector.connect(name, stream).await.unwrap();
        let asked = stream.write_all(b"GET /v1/nodes HTTP/1.1\r\nhost: stack\r\n\r\n").await;
        let mut response = [0; 12];
        match (asked, stream.read_exact(&mut response).await) {
            (Ok(()), Ok(_)) => assert_eq!(&response, b"HTTP/1.1 401"),
            _ => break strangers.len(),
        }
        strangers.push(stream);
    };
    assert_eq!(rejected, 64);
    let client = Client::new(Endpoint::Controllers(vec![host.address]), Some(&ours)).unwrap();
    assert_eq!(client.invoke::<Vec<NodeView>>(routes::NODES, &[], CALL).await.unwrap().len(), 1);
    drop(strangers);
    let token = host.tokens().await.worker;
    let (directory, target) = (tempfile::tempdir().unwrap(), target("w", &token, &host));
    until("there is room for a host that joins", async || join_cluster(directory.path(), &target).await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_rejected_by_every_controller() {
    // A new leader would not know the original yet.
    let [heartbeat, election_min, election_max] = [1, 4, 6].map(std::time::Duration::from_secs);
    let hosts =
        three(Tuning { heartbeat, election_min, election_max, node_timeout: crate::support::TIMEOUT, ..tuning() })
            .await;
    let leads = leader(&hosts).await;
    let worker = Worker::join("one", &hosts[leads]).await;
    let at = |host: u16| std::net::SocketAddr::from(([127, 0, 0, 1], host));
    // The copy was made before the first start.
    let copied = tempfile::tempdir().unwrap();
    let (copy, _) = incarnation::begin(copied.path(), at(2));
    for asked in &hosts {
        let identity = NodeIdentity { controllers: vec![asked.address], ..worker.identity.clone() };
        // A restart is not treated as a clone.
        let (first, kept) = incarnation::begin(worker.directory.path(), at(1));
        kept.unwrap();
        assert_eq!(incarnation::claim(&identity, &first).await, Claim::Admitted);
        let Claim::Refused(reason) = incarnation::claim(&identity, &copy).await else { panic!("a copy is let in") };
        assert!(reason.contains("127.0.0.1:1") && reason.contains("cloned from its disk"), "{reason}");
    }
    let nobody = NodeIdentity { controllers: vec![at(9)], ..worker.identity.clone() };
    assert_eq!(incarnation::claim(&nobody, &copy).await, Claim::Unanswered);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_interval_of_heartbeats_grows_with_the_cluster() {
    let host = Host::first(Tuning { node_heartbeat: Duration::from_millis(4), ..tuning() }).await;
    let client =
        Client::new(Endpoint::Controllers(vec![host.address]), Some(&host.identity.client_identity())).unwrap();
    let request = HeartbeatRequest { node: host.identity.node, life: None };
    for (name, delay) in [("second", 0), ("third", 2), ("fourth", 4)] {
        Worker::join(name, &host).await;
        let response: HeartbeatResponse = post(&client, routes::NODE_HEARTBEAT, &[], &request).await.unwrap();
        assert_eq!(response.delay_milliseconds, delay, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_is_asked_to_renew_after_half_of_the_certificate_lifetime() {
    let host = Host::first(tuning()).await;
    until("it leads", async || host.leads().then_some(())).await;
    let fresh = operator(&host, "alice").await;
    let cluster = host.controller().store().state().identity.clone().unwrap();
    let ca = CertificateAuthority::load(&cluster.ca_certificate, &cluster.ca_key.0, &cluster.cluster_id).unwrap();
    let request = request_for(&fresh.key).unwrap();
    for (age_days, is_due) in [(44, false), (46, true)] {
        let issued = OffsetDateTime::now_utc() - time::Duration::days(age_days);
        let subject = Subject::User { name: "alice".to_owned() };
        let certificate = ca.issue(&request, &subject, issued, time::Duration::days(90)).unwrap();
        let identity = Identity { certificate, ..fresh.clone() };
        let client = Client::new(Endpoint::Controllers(vec![host.address]), Some(&identity)).unwrap();
        client.invoke::<Vec<NodeView>>(routes::NODES, &[], CALL).await.unwrap();
        assert_eq!(client.is_renewal_due(), is_due, "after {age_days} days");
    }
}
