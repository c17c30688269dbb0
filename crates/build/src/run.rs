//! `RUN`: runs a container and turns its changes into a layer.

use std::collections::BTreeMap;
use std::path::PathBuf;

use stack_dockerfile::{Device, Network, RunStep, Security};
use stack_engine::cdi;
use stack_engine::container::{ContainerConfig, ContainerMount, NetworkMode};
use stack_engine::copying::Files;
use stack_engine::logs::{self, LogQuery};
use stack_network::NetworkEndpoint;
use stack_oci::Digest;

use crate::container::Container;
use crate::error::BuildError;
use crate::execute::Job;
use crate::mounts::{Held, mounts};
use crate::step::Source;
use crate::{StepEvent, StepNetwork, copy, destination, emulation};

/// The host name that BuildKit uses. Programs embed it in their output, so a random one would make builds
/// irreproducible.
const HOSTNAME: &str = "buildkitsandbox";
/// The default network.
pub const NETWORK: &str = "bridge";

/// Runs a command and pins the result. `sources` holds the files for each mount.
pub async fn run(
    job: &Job,
    node: usize,
    step: &RunStep,
    root: &Digest,
    sources: &[Option<&Source>],
    line: u32,
    (pin, description): (String, String),
) -> Result<Digest, BuildError> {
    let engine = &job.builder.engine;
    let rejected = |what: &str| Err(BuildError::NotSupported { line, what: what.to_owned() });
    let privileged = step.security == Security::Insecure;
    if privileged && !job.privileged {
        return rejected(
            "`RUN --security=insecure` needs `--allow security.insecure`, and `privileged_builds` in stackd.toml",
        );
    }
    if !emulation::runs(engine.images().platform(), &step.platform) {
        return rejected(&format!(
            "this host cannot run {} binaries: install an emulator (`apt install qemu-user-static`), or \
             cross-compile in a stage with `FROM --platform=$BUILDPLATFORM`",
            step.platform
        ));
    }
    let mut held = Held::default();
    let mounts = mounts(job, step, sources, line, &mut held).await?;
    let mount_points = mount_points(job, root, &mounts).await?;
    let mut environment: BTreeMap<String, String> = BTreeMap::new();
    for entry in job.graph.proxy.iter().chain(&step.environment) {
        let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
        environment.insert(name.to_owned(), value.to_owned());
    }
    environment.extend(held.empty_variables.iter().map(|name| (name.clone(), String::new())));
    if let Some(socket) = &held.agent_socket {
        environment.entry("SSH_AUTH_SOCK".to_owned()).or_insert_with(|| socket.clone());
    }
    let usual = NetworkEndpoint { name: NETWORK.to_owned(), ..NetworkEndpoint::default() };
    let (network_mode, networks) = match step.network {
        Network::Default => match &job.network {
            None => (NetworkMode::Networks, vec![usual]),
            Some(StepNetwork::Named(endpoint)) => (NetworkMode::Networks, vec![(**endpoint).clone()]),
            Some(StepNetwork::Container(id)) => (NetworkMode::Container(id.clone()), Vec::new()),
        },
        Network::None => (NetworkMode::None, Vec::new()),
        Network::Host => (NetworkMode::Host, Vec::new()),
    };
    let hostname = step.hostname.clone().filter(|name| !name.is_empty()).unwrap_or_else(|| HOSTNAME.to_owned());
    let mut extra_hosts = step.hosts.clone();
    if network_mode == NetworkMode::Host {
        extra_hosts.push((hostname.clone(), "127.0.0.1".to_owned()));
    }
    let is_unset = |name: &String| !environment.contains_key(name) && !held.secret_variables.contains_key(name);
    let environment_removed = ["HOSTNAME".to_owned()].into_iter().filter(is_unset).collect();
    let config = ContainerConfig {
        image: root.to_string(),
        entrypoint: Some(Vec::new()),
        command: Some(step.arguments.clone()),
        environment,
        environment_files: held.secret_variables.clone(),
        user: Some(step.user.clone()).filter(|user| !user.is_empty()),
        working_dir: Some(step.directory.clone()),
        // A container that joins another container's network also inherits that container's host name and `/etc/hosts`.
        hostname: (!matches!(network_mode, NetworkMode::Container(_))).then_some(hostname),
        extra_hosts,
        environment_removed,
        mounts,
        cdi_devices: devices(job, step),
        ulimits: step.ulimits.clone(),
        shm_size: step.shm_size,
        network_mode,
        networks,
        privileged,
        resources: job.builder.limits.resources(&job.resources),
        // Only the resulting layer has to be durable.
        volatile: true,
        ..ContainerConfig::default()
    };
    let container = Container::create(engine, config).await?;
    job.emit(node, StepEvent::Running { container: container.id.to_string() }).await;
    container.start().await?;
    let mut output = engine.logs(&container.id, LogQuery { follow: true, ..LogQuery::default() });
    while let Some(batch) = output.next_batch().await {
        match batch {
            Ok(records) => {
                let parts: Vec<_> = records.chunk_by(|one, next| one.source == next.source).collect();
                for part in parts {
                    let bytes = part.iter().flat_map(|record| record.output.iter().copied()).collect();
                    let is_stderr = part.iter().any(|record| record.source == logs::Source::Stderr);
                    job.emit(node, StepEvent::Output { bytes, is_stderr }).await;
                }
            }
            Err(error) => {
                tracing::warn!(error = stack_faults::full_text(&error), "could not read the output of a build step")
            }
        }
    }
    let status = engine.wait(&container.id).await?;
    if status.code != 0 {
        container.remove().await;
        return Err(BuildError::Command { command: step.arguments.join(" "), code: status.code });
    }
    engine.settled(&container.id).await;
    let image = engine.make_step(&container.id, pin, description, mount_points).await?;
    container.remove().await;
    drop(held);
    Ok(image)
}

/// Resolves mount targets to paths in the layer. For example, `/var/run/x` is `run/x` in most images.
async fn mount_points(job: &Job, root: &Digest, mounts: &[ContainerMount]) -> Result<Vec<PathBuf>, BuildError> {
    if mounts.is_empty() {
        return Ok(Vec::new());
    }
    let targets: Vec<String> = mounts.iter().map(|mount| mount.target.clone()).collect();
    let resolve = move |files: Files<'_>| {
        targets.iter().map(|target| destination::resolve(files, target).trim_start_matches('/').into()).collect()
    };
    copy::read(&job.builder, root, resolve).await
}

/// Resolves device names. A class resolves to its first device. Missing optional devices are skipped.
fn devices(job: &Job, step: &RunStep) -> Vec<String> {
    if step.devices.is_empty() {
        return Vec::new();
    }
    let catalogue = cdi::read(job.builder.engine.cdi_directories());
    let find = |requested: &Device| {
        let is_wanted = |name: &&str| {
            let (class, _) = name.split_once('=').unwrap_or((name, ""));
            *name == requested.name || class == requested.name
        };
        let found = catalogue.names().find(is_wanted).map(str::to_owned);
        // Keep a missing required device, so that starting the container reports it.
        found.or_else(|| requested.required.then(|| requested.name.clone()))
    };
    step.devices.iter().filter_map(find).collect()
}
