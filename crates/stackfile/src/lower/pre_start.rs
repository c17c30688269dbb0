//! Pure. `pre_start`: each step becomes a job that inherits the service's container. The jobs are chained by dependencies, so
//! they run in order, once for each version, and a failed one keeps the new version of the service from starting.

use std::collections::BTreeMap;

use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::spec::{
    EndpointMode, Healthcheck, Image, RestartCondition, RestartPolicy, ServiceMode, ServiceSpec, UpdatePolicy,
};
use stack_model::{ServiceName, StackSpec};

use super::container;
use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

pub(super) const KEY: &str = "pre_start";

/// What one step changes in the container of its service.
pub(super) struct Step {
    service: ServiceName,
    job: ServiceName,
    image: Option<Image>,
    command: Option<Vec<String>>,
    user: Option<String>,
    privileged: bool,
    working_dir: Option<String>,
    environment: BTreeMap<String, String>,
}

/// The steps of all services, in order.
pub(super) fn steps(services: &Fields<'_>, journal: &mut Journal) -> Vec<Step> {
    let mut steps = Vec::new();
    for name in services.mapping.into_iter().flat_map(|mapping| mapping.keys()) {
        let service = services.fields(name);
        let list = service.path.key(KEY);
        for (index, node) in service.items(KEY).iter().enumerate() {
            let fields = Fields::new(node, list.index(index));
            let job = format!("{name}-pre-start-{}", index + 1);
            let mut reject = |code, text: String, hint: &'static str| {
                journal.push(Problem::new(code, node.place, &fields.path, text).hint(hint));
            };
            if service.node("x-stack-schedule").is_some() {
                let text = format!("`{KEY}` cannot be used together with `x-stack-schedule`");
                reject(Code::Conflict, text, "put the step into the job's command");
            } else if services.node(&job).is_some() || job.parse::<ServiceName>().is_err() {
                let text = format!("this step needs the service name `{job}`, which is taken or too long");
                reject(Code::BadName, text, "rename the service");
            }
            steps.extend(
                name.parse().ok().zip(job.parse().ok()).map(|(service, job)| step(service, job, &fields, journal)),
            );
        }
    }
    steps
}

fn step(service: ServiceName, job: ServiceName, fields: &Fields<'_>, journal: &mut Journal) -> Step {
    if fields.boolean("per_replica", journal) == Some(true) {
        let (place, path) = (fields.key_place("per_replica"), fields.path.key("per_replica"));
        let problem = Problem::new(Code::NotSupportedYet, place, &path, "`per_replica: true` is not supported yet");
        journal.push(problem.hint("run the command in the service's entrypoint"));
    }
    Step {
        service,
        job,
        image: fields.given("image").and_then(|_| container::image(fields, "image", journal)),
        command: fields.texts("command", journal),
        user: fields.text("user", journal).filter(|user| !user.is_empty()),
        privileged: fields.boolean("privileged", journal).unwrap_or(false),
        working_dir: container::absolute(fields, "working_dir", journal),
        environment: container::environment(fields, journal).0,
    }
}

/// Adds the jobs. The first one takes over the dependencies of its service, and the service waits for the last one.
pub(super) fn add_jobs(spec: &mut StackSpec, steps: Vec<Step>) {
    let completion = Dependency { condition: DependencyCondition::Completed, ..Dependency::default() };
    for step in steps {
        let Some(service) = spec.services.get_mut(&step.service) else { continue };
        let (name, job) = (step.job.clone(), job(service, step));
        service.depends_on.insert(name.clone(), completion);
        spec.services.insert(name, job);
    }
}

fn job(service: &ServiceSpec, step: Step) -> ServiceSpec {
    let mut job = service.clone();
    let container = &mut job.container;
    if let Some(image) = step.image.filter(|image| *image != container.image) {
        // The service's entrypoint may not exist in another image.
        (container.image, container.entrypoint) = (image, None);
    }
    container.command = step.command;
    container.user = step.user.or(container.user.take());
    container.working_dir = step.working_dir.or(container.working_dir.take());
    container.privileged |= step.privileged;
    container.environment_removed.retain(|name| !step.environment.contains_key(name));
    container.environment.extend(step.environment);
    let disabled = vec!["NONE".to_owned()];
    container.healthcheck = Some(Healthcheck {
        test: disabled,
        interval: None,
        timeout: None,
        retries: None,
        start_period: None,
        start_interval: None,
    });
    (container.post_start, container.pre_stop) = (Vec::new(), Vec::new());
    // A step must not receive the service's traffic, whether by name, address, port, or a proxy that reads labels.
    (container.hostname, container.labels) = (None, BTreeMap::new());
    for attachment in job.networks.values_mut() {
        (attachment.aliases, attachment.address, attachment.ipv6_address) = (Vec::new(), None, None);
    }
    // The service's old tasks still hold their generic resources, so a step would wait for them forever.
    container.generic_resources.clear();
    job.placement.affinity.clear();
    job.placement.anti_affinity.clear();
    // The service's own dependencies decide whether it restarts; a step runs only when its container changes.
    job.depends_on.values_mut().for_each(|dependency| dependency.restart = false);
    ServiceSpec {
        mode: ServiceMode::ReplicatedJob {
            total_completions: u32::from(service.mode.slots() != Some(0)),
            max_concurrent: 0,
        },
        restart: RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() },
        update: UpdatePolicy::default(),
        rollback: None,
        ports: Vec::new(),
        endpoint_mode: EndpointMode::default(),
        sticky: false,
        labels: [(ServiceSpec::PRE_START_LABEL.to_owned(), step.service.to_string())].into(),
        ingress: Vec::new(),
        canary: None,
        ..job
    }
}
