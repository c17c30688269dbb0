//! Pure. Short constructors for specifications.

use std::collections::BTreeMap;

use stack_model::lifecycle::Hook;
use stack_model::spec::{
    Constraint, EndpointMode, FailureAction, Healthcheck, Image, Placement, Protocol, PublishMode, PublishedPort,
    Resources, RestartCondition, RestartPolicy, ServiceMode, UpdateOrder, UpdatePolicy,
};
use stack_model::{ContainerSpec, Digest, Milliseconds, ServiceKey, ServiceName, ServiceSpec, StackName, StackSpec};

/// The digest of `text`.
///
/// # Panics
/// Never: the generated string is always a valid digest.
#[must_use]
pub fn digest(text: &str) -> Digest {
    let mut bits = 0xcbf2_9ce4_8422_2325_u64;
    for byte in text.bytes() {
        bits = (bits ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    format!("sha256:{}", format!("{bits:016x}").repeat(4)).parse().expect("64 hexadecimal digits")
}

/// Parses a stack name.
///
/// # Panics
/// Panics if it is invalid.
#[must_use]
pub fn stack_name(name: &str) -> StackName {
    name.parse().expect("a test names its stacks well")
}

/// Parses a `stack/service` key.
///
/// # Panics
/// Panics if it is invalid.
#[must_use]
pub fn key(text: &str) -> ServiceKey {
    text.parse().expect("a test names its services well")
}

/// Builds a stack from these services.
///
/// # Panics
/// Panics if a name is invalid.
#[must_use]
pub fn stack<const N: usize>(name: &str, services: [(&str, Service); N]) -> StackSpec {
    StackSpec {
        name: stack_name(name),
        services: services
            .into_iter()
            .map(|(name, service)| {
                (name.parse::<ServiceName>().expect("a test names its services well"), service.spec())
            })
            .collect(),
        networks: BTreeMap::new(),
        volumes: BTreeMap::new(),
        secrets: BTreeMap::new(),
        configs: BTreeMap::new(),
    }
}

/// A builder for a service spec.
#[derive(Debug, Clone)]
pub struct Service(ServiceSpec);

/// A single-replica service that runs `image`.
///
/// # Panics
/// Never: the image is the only required field.
#[must_use]
pub fn service(image: &str) -> Service {
    let image = Image { reference: image.to_owned(), digest: Some(digest(image)) };
    // Deserialize so that all other fields, including future ones, get their defaults.
    let container: ContainerSpec =
        serde_json::from_value(serde_json::json!({ "image": image })).expect("an image is all that is required");
    Service(ServiceSpec {
        container,
        mode: ServiceMode::Replicated { replicas: 1 },
        placement: Placement::default(),
        resources: Resources::default(),
        restart: RestartPolicy::default(),
        update: UpdatePolicy::default(),
        rollback: None,
        depends_on: BTreeMap::new(),
        ports: Vec::new(),
        networks: BTreeMap::new(),
        endpoint_mode: EndpointMode::default(),
        sticky: false,
        labels: BTreeMap::new(),
        ingress: Vec::new(),
        canary: None,
        schedule: None,
        refresh: None,
    })
}

impl Service {
    #[must_use]
    pub fn spec(self) -> ServiceSpec {
        self.0
    }

    /// Applies a change that has no builder method.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut ServiceSpec)) -> Self {
        change(&mut self.0);
        self
    }

    #[must_use]
    pub fn sidecar_of(self, partner: &str) -> Self {
        let (partner, starts_after) = (key(&format!("any/{partner}")).service, BTreeMap::new());
        self.with(|spec| {
            spec.container.network_mode = stack_model::spec::NetworkMode::None;
            spec.container.sidecar =
                Some(stack_model::sidecar::Sidecar { partner, network: true, pid: false, ipc: false, starts_after });
        })
    }

    #[must_use]
    pub fn replicas(self, replicas: u32) -> Self {
        self.with(|spec| spec.mode = ServiceMode::Replicated { replicas })
    }

    /// One task on every node.
    #[must_use]
    pub fn global(self) -> Self {
        self.with(|spec| spec.mode = ServiceMode::Global)
    }

    /// A job that runs `total_completions` tasks to success, at most `max_concurrent` at once (0 means unlimited).
    #[must_use]
    pub fn job(self, total_completions: u32, max_concurrent: u32) -> Self {
        self.ending().with(|spec| spec.mode = ServiceMode::ReplicatedJob { total_completions, max_concurrent })
    }

    /// A job that runs one task to success on every node.
    #[must_use]
    pub fn global_job(self) -> Self {
        self.ending().with(|spec| spec.mode = ServiceMode::GlobalJob)
    }

    fn ending(self) -> Self {
        self.with(|spec| spec.restart.condition = RestartCondition::OnFailure)
    }

    /// Sets the command, from which the fake host derives the container's behaviour.
    #[must_use]
    pub fn command(self, command: &[&str]) -> Self {
        self.with(|spec| spec.container.command = Some(command.iter().map(|&word| word.to_owned()).collect()))
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn environment(self, key: &str, value: &str) -> Self {
        self.with(|spec| drop(spec.container.environment.insert(key.to_owned(), value.to_owned())))
    }

    /// Reserves memory, in bytes.
    #[must_use]
    pub fn reserve_memory(self, bytes: u64) -> Self {
        self.with(|spec| spec.resources.memory_reservation_bytes = bytes)
    }

    /// Reserves CPU, in millicores.
    #[must_use]
    pub fn reserve_cpu(self, millis: u64) -> Self {
        self.with(|spec| spec.resources.cpu_reservation_millis = millis)
    }

    /// Constrains placement to nodes where the attribute has this value.
    #[must_use]
    pub fn only_where(self, attribute: &str, value: &str) -> Self {
        let constraint = Constraint { attribute: attribute.to_owned(), equal: true, value: value.to_owned() };
        self.with(|spec| spec.placement.constraints.push(constraint))
    }

    /// Limits the number of tasks per node.
    #[must_use]
    pub fn at_most_per_node(self, limit: u32) -> Self {
        self.with(|spec| spec.placement.max_replicas_per_node = Some(limit))
    }

    /// Publishes a port on one host port from a range.
    #[must_use]
    pub fn publish_within(self, target: u16, first: u16, last: u16) -> Self {
        self.publish(target, None).with(|spec| {
            if let Some(port) = spec.ports.last_mut() {
                port.published_within = Some((first, last));
            }
        })
    }

    /// Publishes a container port on all hosts. With `None` the cluster allocates the number.
    #[must_use]
    pub fn publish(self, target: u16, published: Option<u16>) -> Self {
        self.port(target, published, PublishMode::Ingress)
    }

    /// Publishes a container port only on the task's own host.
    #[must_use]
    pub fn publish_on_host(self, target: u16, published: u16) -> Self {
        self.port(target, Some(published), PublishMode::Host)
    }

    fn port(self, target: u16, published: Option<u16>, mode: PublishMode) -> Self {
        let port = PublishedPort {
            target,
            published,
            published_within: None,
            protocol: Protocol::Tcp,
            mode,
            host_ip: None,
            proxy_protocol: false,
        };
        self.with(|spec| spec.ports.push(port))
    }

    #[must_use]
    pub fn restart(self, restart: RestartPolicy) -> Self {
        self.with(|spec| spec.restart = restart)
    }

    /// Sets how many tasks an update replaces at once.
    #[must_use]
    pub fn parallelism(self, parallelism: u32) -> Self {
        self.with(|spec| spec.update.parallelism = parallelism)
    }

    /// The pause between two batches, in milliseconds.
    #[must_use]
    pub fn update_delay(self, milliseconds: u64) -> Self {
        self.with(|spec| spec.update.delay = Milliseconds(milliseconds))
    }

    /// How long a new task is monitored, in milliseconds.
    #[must_use]
    pub fn monitor(self, milliseconds: u64) -> Self {
        self.with(|spec| spec.update.monitor = Milliseconds(milliseconds))
    }

    /// Waits for the new task to be ready before stopping the old one.
    #[must_use]
    pub fn start_first(self) -> Self {
        self.with(|spec| spec.update.order = UpdateOrder::StartFirst)
    }

    /// What happens when an update fails.
    #[must_use]
    pub fn on_failure(self, action: FailureAction) -> Self {
        self.with(|spec| spec.update.failure_action = action)
    }

    /// Adds a hook that runs after each container start.
    #[must_use]
    pub fn post_start(self, command: &[&str]) -> Self {
        let command = command.iter().map(|&word| word.to_owned()).collect();
        self.with(|spec| spec.container.post_start.push(Hook { command, ..Hook::default() }))
    }

    /// Adds a health check, which gates readiness.
    #[must_use]
    pub fn healthcheck(self) -> Self {
        self.with(|spec| {
            spec.container.healthcheck = Some(Healthcheck {
                test: vec!["CMD".to_owned(), "probe".to_owned()],
                interval: None,
                timeout: None,
                retries: None,
                start_period: None,
                start_interval: None,
            });
        })
    }
}

/// Gives a service a writable relative mount `./KEY` with shipped files.
///
/// # Panics
/// Panics if the stack has no such service.
pub fn ship(spec: &mut StackSpec, service: &str, key: &str, version: &str) {
    use stack_model::shipping::{RelativeMount, Shipment, ShippedFiles};
    use stack_model::spec::{Mount, MountSource};

    let name = service.parse().expect("a name");
    let container = &mut spec.services.get_mut(&name).expect("a service").container;
    let source =
        MountSource::Volume { name: Some(key.to_owned()), no_copy: false, subpath: None, labels: Default::default() };
    container.mounts.push(Mount { target: format!("/{key}"), read_only: false, source });
    let files =
        Shipment::Uploaded(ShippedFiles { listing: digest(version), image: digest(version), placeholder: false });
    container
        .relative_mounts
        .insert(key.to_owned(), RelativeMount { source: format!("./{key}"), writable: true, files });
    spec.volumes.entry(key.to_owned()).or_default();
}
