//! Access control for images between hosts.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::{CALL, Host, description, leader, post, stack, three, tuning, until};
use serde_json::json;
use stack_api::session::{
    HeartbeatQuery, HeartbeatRequest, HeartbeatResponse, ImagesAnswer, ImagesQuestion, ImagesRequest, KnownManifest,
    RegistryAnswer, RegistryQuestion, RegistryRequest,
};
use stack_api::views::DeployResponse;
use stack_api::{Client, Endpoint, ErrorCode, routes};
use stack_controller::join_cluster;
use stack_identity::{JoinTarget, NodeIdentity};
use stack_model::node::PROTOCOL;
use stack_model::{Digest, ManifestSummary, NodeDescription, NodeId};
use stack_planner::Command;
use stack_store::Tuning;

struct Worker {
    identity: NodeIdentity,
    client: Client,
    _directory: tempfile::TempDir,
}

impl Worker {
    async fn join(name: &str, host: &Host) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let target = JoinTarget {
            token: host.tokens().await.worker,
            controllers: vec![host.address],
            address: "127.0.0.1:9".parse().unwrap(),
            description: description(name),
        };
        let identity = join_cluster(directory.path(), &target).await.unwrap();
        let endpoint = Endpoint::Controllers(vec![host.address]);
        let client = Client::new(endpoint, Some(&identity.client_identity())).unwrap();
        Self { identity, client, _directory: directory }
    }

    async fn ask(&self, question: ImagesQuestion) -> ImagesAnswer {
        let request = ImagesRequest { node: self.identity.node, question };
        post(&self.client, routes::NODE_IMAGE_SOURCES, &[], &request).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_goes_only_to_nodes_with_a_task_for_it() {
    let host = Host::first(tuning()).await;
    let (runs, other) = (Worker::join("runs", &host).await, Worker::join("other", &host).await);
    let spec = stack("shop", "web", 1);
    let _: DeployResponse = host.local().call(routes::DEPLOY, &["shop"], None::<&()>, Some(&spec), CALL).await.unwrap();
    // Only this node sends heartbeats, so it gets the task.
    let task = until("a task", async || {
        let request = HeartbeatRequest { node: runs.identity.node, life: None };
        let _: HeartbeatResponse = post(&runs.client, routes::NODE_HEARTBEAT, &[], &request).await.ok()?;
        host.controller().store().state().tasks_on(runs.identity.node).next().cloned()
    })
    .await;
    let image = task.spec.container.image.digest.clone().unwrap();
    let blob = Digest::of(b"layer");
    let asks = |asker: NodeId| ImagesQuestion::Permission { image: image.clone(), blob: blob.clone(), asker };
    assert_eq!(other.ask(asks(runs.identity.node)).await, ImagesAnswer::Permitted { belongs: false });
    let rejected = runs.ask(asks(other.identity.node)).await;
    assert!(matches!(&rejected, ImagesAnswer::Refused { reason } if reason.contains("has no task")), "{rejected:?}");
    // A node without a task gets no source, even if another node has the image.
    let source = || ImagesQuestion::Source { image: image.clone(), blob: blob.clone(), passed: Vec::new() };
    assert_eq!(runs.ask(source()).await, ImagesAnswer::Registry);
    assert_eq!(other.ask(source()).await, ImagesAnswer::Registry);

    // A node cannot ask on behalf of another.
    let request = ImagesRequest { node: runs.identity.node, question: source() };
    let rejected = post::<_, ImagesAnswer>(&other.client, routes::NODE_IMAGE_SOURCES, &[], &request).await.unwrap_err();
    assert_eq!(rejected.refused().unwrap().code, ErrorCode::Forbidden);
    let question = RegistryQuestion::Repositories { after: None, most: 10 };
    let request = RegistryRequest { node: runs.identity.node, question };
    let rejected = post::<_, RegistryAnswer>(&other.client, routes::NODE_REGISTRY, &[], &request).await.unwrap_err();
    assert_eq!(rejected.refused().unwrap().code, ErrorCode::Forbidden);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_may_have_the_images_that_it_is_asked_to_build_with() {
    let host = Host::first(tuning()).await;
    let store = host.controller().store();
    let id = *store.state().controllers.keys().next().unwrap();
    let description = description("first");
    store.propose(&Command::DescribeNode { id, address: host.address, description }).await.unwrap();
    let (has, builds) = (Worker::join("has", &host).await, Worker::join("builds", &host).await);
    let text = br#"{"mediaType": "application/vnd.oci.image.manifest.v1+json"}"#;
    let image = Digest::of(text);
    let question = RegistryQuestion::Put {
        repository: "docker.io/team/base".to_owned(),
        tag: Some("1".to_owned()),
        manifest: KnownManifest { digest: image.clone(), summary: ManifestSummary::read(None, text).unwrap() },
        only_new: false,
        wait: false,
        build: None,
    };
    let request = RegistryRequest { node: has.identity.node, question };
    let _: RegistryAnswer = post(&has.client, routes::NODE_REGISTRY, &[], &request).await.unwrap();
    let permission = async || {
        let (image, blob) = (image.clone(), image.clone());
        has.ask(ImagesQuestion::Permission { image, blob, asker: builds.identity.node }).await
    };
    assert!(matches!(permission().await, ImagesAnswer::Refused { .. }));

    let build = json!({
        "names": ["app"],
        "dockerfile": {"name": "Dockerfile", "content": ""},
        "context": image,
        "contexts": {"base": {"image": {"reference": format!("team/base:1@{image}")}}},
    });
    // The node does not respond, but access was granted.
    post::<_, serde_json::Value>(&host.local(), routes::NODE_BUILD, &["builds"], &build).await.unwrap_err();
    assert_eq!(permission().await, ImagesAnswer::Permitted { belongs: true });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_asks_no_host_for_an_image_that_its_registry_has() {
    let host = Host::first(tuning()).await;
    let (worker, listener) = (Worker::join("one", &host).await, std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    listener.set_nonblocking(true).unwrap();
    let (store, id) = (host.controller().store(), worker.identity.node);
    let description = NodeDescription { protocol: PROTOCOL, ..description("one") };
    store.propose(&Command::DescribeNode { id, address: listener.local_addr().unwrap(), description }).await.unwrap();
    let beat = stack_spawn::spawn(async move {
        loop {
            let request = HeartbeatRequest { node: id, life: None };
            let _: Result<HeartbeatResponse, _> = post(&worker.client, routes::NODE_HEARTBEAT, &[], &request).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    until("a ready node", async || store.state().is_up(id).then_some(())).await;
    let mut spec = serde_json::to_value(stack("shop", "web", 0)).unwrap();
    for (policy, asks) in [("missing", false), ("never", true)] {
        spec["spec"]["services"]["web"]["container"]["pull_policy"] = json!(policy);
        let deployed = post::<_, DeployResponse>(&host.local(), routes::DEPLOY, &["shop"], &spec).await;
        assert_eq!((deployed.is_ok(), listener.accept().is_ok()), (!asks, asks), "{policy}");
    }
    beat.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_waits_for_a_name_that_a_host_gave_without_a_leader() {
    // Neither an election nor a suspicion may end the wait.
    let hosts = three(Tuning { node_timeout: Duration::from_secs(60), ..tuning().at_distance(8) }).await;
    let first = leader(&hosts).await;
    let (worker, is_pending) = (Worker::join("worker", &hosts[first]).await, AtomicBool::new(true));
    let node = worker.identity.node;
    let heartbeat = async || {
        let query = HeartbeatQuery { images_pending: Some(is_pending.load(Ordering::SeqCst)) };
        let request = HeartbeatRequest { node, life: None };
        let _: HeartbeatResponse =
            worker.client.call(routes::NODE_HEARTBEAT, &[], Some(&query), Some(&request), CALL).await.unwrap();
    };
    heartbeat().await;
    until("a ready node", async || hosts[first].controller().store().state().is_up(node).then_some(())).await;
    let deploy = async |host: &Host| {
        let request = stack("shop", "team/app:1", 0);
        post::<_, DeployResponse>(&host.local(), routes::DEPLOY, &["shop"], &request).await.unwrap().images.remove(0)
    };
    let warning = deploy(&hosts[first]).await.warning.unwrap();
    assert!(warning.contains("node `worker` has not registered"), "{warning}");

    // The first name hides an image of the registry, and the second one replaces the first.
    for (number, host) in [first, (first + 1) % 3].map(|index| &hosts[index]).into_iter().enumerate() {
        is_pending.store(true, Ordering::SeqCst);
        heartbeat().await;
        let text = json!({"mediaType": "application/vnd.oci.image.manifest.v1+json", "number": number}).to_string();
        let (digest, summary) = (Digest::of(text.as_bytes()), ManifestSummary::read(None, text.as_bytes()).unwrap());
        let mut deploying = std::pin::pin!(deploy(host));
        assert!(tokio::time::timeout(Duration::from_millis(200), &mut deploying).await.is_err(), "it did not wait");
        let register = async {
            let question = RegistryQuestion::Put {
                repository: "docker.io/team/app".to_owned(),
                tag: Some("1".to_owned()),
                manifest: KnownManifest { digest: digest.clone(), summary },
                only_new: false,
                wait: false,
                build: None,
            };
            let request = RegistryRequest { node, question };
            let _: RegistryAnswer = post(&worker.client, routes::NODE_REGISTRY, &[], &request).await.unwrap();
            is_pending.store(false, Ordering::SeqCst);
            heartbeat().await;
        };
        let (image, ()) = tokio::join!(deploying, register);
        assert_eq!((image.digest, image.warning), (digest, None));
    }
}
