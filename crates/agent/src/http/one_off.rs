//! One-off containers that run a command with a service's configuration. They are not tasks: they are in no assignment
//! and receive no traffic. Each is stopped when its client disconnects, and removed on exit. Those left by a previous
//! daemon are removed at startup.

use std::sync::LazyLock;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use stack_api::tasks::{Ended, Frame, HostRunRequest, RunRequest};
use stack_api::{ErrorBody, ErrorCode};
use stack_engine::container::{Attach, ContainerConfig, ContainerId, ContainerState, Logging, NetworkMode};
use stack_engine::{Engine, RemoveOptions};
use stack_model::{NodeId, TaskId};
use stack_network::NetworkEndpoint;

use stack_api::error::full_text;

use crate::error::Rejection;
use crate::http::task_streams::{self, Process, begin, outgoing, terminal_size};
use crate::http::tasks::frames;
use crate::labels::TASK_LABEL;
use crate::reconcile::host::StepFailure;
use crate::reconcile::networks::Networks;
use crate::runtime::docker_socket;
use crate::runtime::engine_host::{make_volumes, pull, require_volumes};
use crate::runtime::mounts::RelativeVolumes;
use crate::runtime::translate::{TaskHost, container_config, described_volumes, external_volumes, filled};
use crate::secrets::Files;

/// The label of these containers. Its value identifies the daemon that created them.
const LABEL: &str = "stack.run";
/// A random id for this daemon run.
static DAEMON: LazyLock<String> = LazyLock::new(|| format!("{:016x}", rand::random::<u64>()));
/// The fallback exit code for a container that could not be started.
const NOT_STARTED: i32 = 125;

/// Creates one-off containers.
#[derive(Clone)]
pub(crate) struct OneOff {
    engine: Engine,
    relative: RelativeVolumes,
    networks: Networks,
    node: NodeId,
}

impl OneOff {
    /// Removes the containers of a previous daemon, since their clients are gone.
    pub(crate) fn new(engine: Engine, relative: RelativeVolumes, networks: Networks, node: NodeId) -> Self {
        for container in engine.list() {
            if container.labels.get(LABEL).is_some_and(|daemon| *daemon != *DAEMON) {
                let relative = relative.clone();
                stack_spawn::spawn(async move { remove(&relative, &container.id).await });
            }
        }
        Self { engine, relative, networks, node }
    }
}

/// Pure. A service's task configuration with the operator's overrides applied.
fn adapted(mut config: ContainerConfig, run: RunRequest, id: TaskId, joins: Option<ContainerId>) -> ContainerConfig {
    config.labels.remove(TASK_LABEL);
    config.labels.insert(LABEL.to_owned(), DAEMON.clone());
    let stack = config.name_scope.clone().unwrap_or_default();
    let short: String = id.to_string().chars().take(8).collect();
    config.name = Some(format!("{stack}_{}.run.{short}", run.service));
    if let Some(entrypoint) = run.entrypoint {
        // The service's command only makes sense with its own entrypoint.
        config.entrypoint = Some(vec![entrypoint]);
        config.command = Some(run.command);
    } else if !run.command.is_empty() {
        config.command = Some(run.command);
    }
    config.environment.extend(run.environment);
    config.user = run.user.or(config.user);
    config.working_dir = run.working_dir.or(config.working_dir);
    config.tty = run.tty;
    config.stdin_open = run.input;
    config.stdin_once = run.input;
    config.terminal_size = run.size.filter(|_| run.tty).map(terminal_size);
    config.logging = Logging { driver: Some("none".to_owned()), ..Logging::default() };
    config.healthcheck = None;
    config.ports = Vec::new();
    if let Some(other) = joins {
        config.network_mode = NetworkMode::Container(other);
        config.overlays = Vec::new();
        // These settings come from the joined container.
        config.hostname = None;
        config.domainname = None;
        config.extra_hosts = Vec::new();
        config.dns = Vec::new();
        config.dns_search = Vec::new();
        config.dns_options = Vec::new();
        config.sysctls.retain(|name, _| !name.starts_with("net."));
    }
    config
}

fn rejection(failure: StepFailure) -> Rejection {
    Rejection::new(ErrorCode::Unprocessable, failure.message)
}

/// Creates a container, runs its command with the client's streams, and removes it.
pub(crate) async fn run(State(host): State<OneOff>, body: Body) -> Result<Response, Rejection> {
    let (desired, incoming) = begin::<HostRunRequest>(body).await?;
    let HostRunRequest { run, id: task, node_name, assigned, contents, credentials, joins } = desired;
    let internal = |error: &(dyn std::error::Error + 'static)| Rejection::of(ErrorCode::Internal, error);
    let OneOff { engine, relative, networks, node } = host;
    pull(&engine, &assigned, &credentials).await.map_err(rejection)?;
    let files = Files::of_one(engine.run_directory(), contents);
    let known = networks.wanted();
    let place = TaskHost { node, node_name: &node_name, networks: &known.assigned, files: files.root() };
    require_volumes(engine.volumes(), &external_volumes(task, &assigned, place)).map_err(rejection)?;
    make_volumes(engine.volumes(), &described_volumes(task, &assigned, place)).map_err(rejection)?;
    let mut joins = joins.map(|task| task.to_string().parse()).transpose().map_err(|error| internal(&error))?;
    let streams = Attach { input: run.input, output: true, error: true, replay: false };
    let mut config = container_config(task, &assigned, place);
    if let Some(sidecar) = &assigned.spec.container.sidecar
        && let Some(partner) = joins.take()
    {
        crate::runtime::translate::join_partner(&mut config, sidecar, &partner);
    }
    docker_socket::give(&mut config, engine.run_directory());
    if joins.is_none() && config.network_mode == NetworkMode::Networks {
        let endpoint =
            |name: &String| NetworkEndpoint { name: name.clone(), between_hosts: true, ..NetworkEndpoint::default() };
        config.networks = assigned.spec.networks.keys().map(endpoint).collect();
    }
    let id: ContainerId = task.to_string().parse().map_err(|error| internal(&error))?;
    let cleaning = CleanupGuard { relative: relative.clone(), id: id.clone(), files: files.clone(), task };
    files.prepare(task, &assigned.spec.files, &|text| filled(text, task, &assigned, place)).map_err(rejection)?;
    relative.configure(&assigned, &mut config).await.map_err(rejection)?;
    let config = adapted(config, run, task, joins);
    engine.create(Some(id.clone()), config).await.map_err(|error| Rejection::of(ErrorCode::Unprocessable, &error))?;
    let attachment = engine.streams().attach_with_backpressure(&id, streams).await.map_err(|error| internal(&error))?;
    let (sender, response) = outgoing();
    let locks = relative.before_start(&id).await.map_err(rejection)?;
    // A client that disconnects must not cancel the start half-way.
    stack_spawn::spawn(async move {
        let _cleaning = cleaning;
        let started = engine.start(&id).await;
        drop(locks);
        match started {
            Ok(()) => task_streams::carry(engine, Process::OneOff(id), attachment, incoming, sender).await,
            Err(error) => {
                let code = match engine.inspect(&id).map(|container| container.state) {
                    Some(ContainerState::Exited(status)) => status.code,
                    _ => NOT_STARTED,
                };
                let error = ErrorBody::new(ErrorCode::Unprocessable, full_text(&error));
                // The client may be gone.
                let _ = sender.send(Frame::end(&Ended { exit_code: Some(code), error: Some(error) })).await;
            }
        }
    });
    Ok(frames(response))
}

/// A guard that removes a container and its files, whatever the outcome.
struct CleanupGuard {
    relative: RelativeVolumes,
    id: ContainerId,
    files: Files,
    task: TaskId,
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        let (relative, id, files, task) = (self.relative.clone(), self.id.clone(), self.files.clone(), self.task);
        stack_spawn::spawn(async move {
            remove(&relative, &id).await;
            files.remove(task);
        });
    }
}

async fn remove(relative: &RelativeVolumes, id: &ContainerId) {
    let engine = relative.engine();
    let Some(container) = engine.inspect(id) else { return };
    // The service may be started as soon as the command has ended.
    relative.scan_all(&container).await;
    if let Err(error) = engine.remove(id, RemoveOptions { force: true, volumes: true }).await {
        tracing::warn!(container = %id, error = %full_text(&error), "could not remove a one-off container");
    }
    relative.release(&container).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(command: &[&str], entrypoint: Option<&str>) -> RunRequest {
        RunRequest {
            service: "web".parse().unwrap(),
            command: command.iter().map(ToString::to_string).collect(),
            entrypoint: entrypoint.map(str::to_owned),
            environment: [("A".to_owned(), "2".to_owned())].into(),
            user: None,
            working_dir: None,
            node: None,
            tty: false,
            input: true,
            size: None,
        }
    }

    fn service() -> ContainerConfig {
        let words = |text: &str| Some(text.split(' ').map(str::to_owned).collect());
        ContainerConfig {
            entrypoint: words("/entry"),
            command: words("serve all"),
            environment: [("A", "1"), ("B", "1")].map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            labels: [(TASK_LABEL.to_owned(), "x".to_owned())].into(),
            hostname: Some("web".to_owned()),
            name_scope: Some("shop".to_owned()),
            ..ContainerConfig::default()
        }
    }

    #[test]
    fn command_overrides_the_service_command() {
        let made = |run| {
            let config = adapted(service(), run, TaskId::from_bits(1), None);
            (config.entrypoint.unwrap().join(" "), config.command.unwrap().join(" "))
        };
        let pair = |one: &str, other: &str| (one.to_owned(), other.to_owned());
        assert_eq!(made(request(&[], None)), pair("/entry", "serve all"));
        assert_eq!(made(request(&["migrate"], None)), pair("/entry", "migrate"));
        assert_eq!(made(request(&[], Some("sh"))), pair("sh", ""));
        assert_eq!(made(request(&["-c", "id"], Some("sh"))), pair("sh", "-c id"));
    }

    #[test]
    fn one_off_container_is_not_treated_as_a_task() {
        let neighbour: ContainerId = "neighbour".parse().unwrap();
        let config = adapted(service(), request(&[], None), TaskId::from_bits(1), Some(neighbour.clone()));
        assert!(!config.labels.contains_key(TASK_LABEL) && config.labels.contains_key(LABEL));
        assert!(config.name.unwrap().starts_with("shop_web.run."));
        assert_eq!((config.network_mode, config.hostname), (NetworkMode::Container(neighbour), None));
        assert_eq!(config.environment["A"], "2");
    }
}
