//! Resolves names to cluster objects. Every name that a list command prints is accepted as a command argument.

use std::cmp::Reverse;

use stack_api::bodies::TaskQuery;
use stack_api::views::{NodeView, ServiceView, StackView, TaskView};
use stack_api::{Client, routes};
use stack_model::{DesiredState, Phase, ServiceKey, Slot, StackName, TaskId};
use stack_stackfile::did_you_mean;

use crate::commands::list::task_name;
use crate::failure::{ExitCode, Failure};
use crate::request::QUICK;

/// The target that a name resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameTarget {
    /// A whole stack.
    Stack(StackName),
    /// All tasks of a service.
    Service(ServiceKey),
    /// Any current or future task of this replica, such as `web.1`.
    Replica(ServiceKey, String),
    /// One task.
    Task(ServiceKey, TaskId),
}

/// How to choose among several tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// A running task.
    Running,
    /// A running task, or else the most recent one.
    Any,
}

/// The cluster objects that names are resolved against.
#[derive(Debug, Default)]
pub struct NameResolver {
    stacks: Vec<StackName>,
    services: Vec<ServiceKey>,
    /// Those of `services` that have left their stack, and still have tasks.
    removed: Vec<ServiceKey>,
    tasks: Vec<TaskView>,
}

impl NameResolver {
    /// Fetches the objects from the cluster.
    pub async fn of(client: &Client) -> Result<Self, Failure> {
        let (stacks, services, tasks): (Vec<StackView>, Vec<ServiceView>, Vec<TaskView>) = tokio::try_join!(
            client.invoke(routes::STACKS, &[], QUICK),
            client.invoke(routes::SERVICES, &[], QUICK),
            client.invoke(routes::TASKS, &[], QUICK),
        )?;
        Ok(Self {
            stacks: stacks.into_iter().map(|stack| stack.name).collect(),
            removed: services.iter().filter(|service| service.removing).map(|service| service.key.clone()).collect(),
            services: services.into_iter().map(|service| service.key).collect(),
            tasks,
        })
    }

    /// Pure. Resolves `STACK`, `STACK/SERVICE`, `SERVICE`, a replica as printed by `ps` (`web.1`) or `logs`
    /// (`web.1@node1`) with or without its stack, or a task id or id prefix.
    pub fn find(&self, text: &str) -> Result<NameTarget, Failure> {
        if let Some(stack) = self.stacks.iter().find(|stack| stack.as_str() == text) {
            return Ok(NameTarget::Stack(stack.clone()));
        }
        let (stack, name) = match text.split_once('/') {
            Some((stack, name)) => (Some(stack), name),
            None => (None, text),
        };
        let in_stack = |key: &ServiceKey| stack.is_none_or(|stack| key.stack.as_str() == stack);
        let mut found: Vec<NameTarget> = Vec::new();
        let services = self.services.iter().filter(|key| in_stack(key) && key.service.as_str() == name);
        found.extend(services.cloned().map(NameTarget::Service));
        if found.is_empty() {
            let (replica, node) = match name.split_once('@') {
                Some((replica, node)) => (replica, Some(node)),
                None => (name, None),
            };
            for task in self.tasks.iter().filter(|task| in_stack(&task.service) && task_name(task) == replica) {
                let meant = match node {
                    None => NameTarget::Replica(task.service.clone(), replica.to_owned()),
                    Some(node) if node == task.node_name => NameTarget::Task(task.service.clone(), task.id),
                    Some(_) => continue,
                };
                if !found.contains(&meant) {
                    found.push(meant);
                }
            }
        }
        if found.is_empty() && stack.is_none() && !text.is_empty() {
            let tasks = self.tasks.iter().filter(|task| task.id.to_string().starts_with(text));
            found.extend(tasks.map(|task| NameTarget::Task(task.service.clone(), task.id)));
        }
        if found.is_empty() && stack.is_none() {
            found.extend(self.find_docker_name(text));
        }
        match (found.pop(), found.is_empty()) {
            (Some(one), true) => Ok(one),
            (Some(last), false) => {
                let names: Vec<String> = found.iter().chain([&last]).map(NameTarget::full_name).collect();
                let message = format!("`{text}` is ambiguous: it matches {}", names.join(" or "));
                Err(Failure::new(ExitCode::NotFound, message).with_hint("use the full name"))
            }
            (None, _) => Err(self.unknown(text, stack)),
        }
    }

    /// Resolves Docker-style names: `STACK_SERVICE` and `STACK_SERVICE.SLOT`, optionally followed by the task id as in
    /// container names.
    fn find_docker_name(&self, text: &str) -> Option<NameTarget> {
        if let Some((_, last)) = text.rsplit_once('.')
            && let Some(task) = self.tasks.iter().find(|task| task.id.to_string() == last)
        {
            return Some(NameTarget::Task(task.service.clone(), task.id));
        }
        self.stacks.iter().find_map(|stack| {
            let name = text.strip_prefix(stack.as_str())?.strip_prefix('_')?;
            self.find(&format!("{stack}/{name}")).ok()
        })
    }

    /// Pure. Resolves a name to exactly one service.
    pub fn service(&self, text: &str) -> Result<ServiceKey, Failure> {
        match self.find(text)? {
            NameTarget::Service(key) => Ok(key),
            NameTarget::Stack(stack) => {
                let mut services = self.services_of(&stack);
                let usage = || Failure::new(ExitCode::Usage, format!("`{text}` is a stack, not a service"));
                let only = services.next().ok_or_else(usage)?;
                match services.next() {
                    None => Ok(only),
                    Some(other) => {
                        Err(usage().with_hint(format!("specify one of its services: `{only}` or `{other}`")))
                    }
                }
            }
            NameTarget::Replica(key, _) | NameTarget::Task(key, _) => {
                Err(Failure::new(ExitCode::Usage, format!("`{text}` is one task of {key}"))
                    .with_hint(format!("specify the service: `{key}`")))
            }
        }
    }

    /// Pure. Resolves a name to exactly one task. For a service or slot, picks the running task with the lowest slot.
    pub fn task(&self, text: &str, choice: Choice) -> Result<&TaskView, Failure> {
        let meant = match self.find(text)? {
            NameTarget::Stack(_) => NameTarget::Service(self.service(text)?),
            meant => meant,
        };
        let runs = |task: &TaskView| task.phase == Phase::Running && task.node_ready;
        let named = matches!(meant, NameTarget::Task(..));
        let eligible = self.tasks_of(Some(&meant)).filter(|task| named || choice == Choice::Any || runs(task));
        let rank = |task: &&TaskView| {
            let slot = match task.slot {
                Slot::Replica(number) => number,
                Slot::Node(_) => 0,
            };
            (!runs(task), task.desired != DesiredState::Running, !task.ready, slot, Reverse(task.created_at))
        };
        eligible.min_by_key(rank).ok_or_else(|| {
            Failure::new(ExitCode::NotFound, format!("no task of {} is running", meant.full_name()))
                .with_hint(format!("`stack ps --all {}` shows why", meant.stack()))
        })
    }

    /// The matching tasks, or all tasks if no name is given.
    pub fn tasks_of<'known, 'meant>(
        &'known self,
        meant: Option<&'meant NameTarget>,
    ) -> impl Iterator<Item = &'known TaskView> + use<'known, 'meant> {
        self.tasks.iter().filter(move |task| {
            meant.is_none_or(|meant| {
                let of_service = meant.service().is_none_or(|key| task.service == *key);
                task.service.stack == *meant.stack() && of_service && meant.has(task)
            })
        })
    }

    /// The services of a stack.
    pub fn services_of(&self, stack: &StackName) -> impl Iterator<Item = ServiceKey> {
        self.services.iter().filter(move |key| key.stack == *stack && !self.removed.contains(key)).cloned()
    }

    fn unknown(&self, text: &str, stack: Option<&str>) -> Failure {
        let what = match stack {
            Some(stack) if self.stacks.iter().any(|known| known.as_str() == stack) => "service or task",
            Some(_) | None => "stack, service or task",
        };
        let failure = Failure::new(ExitCode::NotFound, format!("there is no {what} `{text}`"));
        let stacks = self.stacks.iter().map(ToString::to_string);
        let services = self
            .services
            .iter()
            .flat_map(|key| [key.to_string(), key.service.to_string(), format!("{}_{}", key.stack, key.service)]);
        let replicas = self.tasks.iter().flat_map(|task| {
            let name = task_name(task);
            [format!("{}/{name}", task.service.stack), name]
        });
        let candidates: Vec<String> = stacks.chain(services).chain(replicas).collect();
        match did_you_mean(text, candidates.iter().map(String::as_str)) {
            Some(meant) => failure.with_hint(format!("did you mean `{meant}`?")),
            None => {
                failure.with_hint("`stack services` and `stack ps` list the names; a service is named STACK/SERVICE")
            }
        }
    }
}

impl NameTarget {
    fn full_name(&self) -> String {
        match self {
            Self::Stack(stack) => stack.to_string(),
            Self::Service(key) => key.to_string(),
            Self::Replica(key, name) => format!("{}/{name}", key.stack),
            Self::Task(_, id) => id.to_string(),
        }
    }

    /// The stack that the target belongs to.
    pub const fn stack(&self) -> &StackName {
        match self {
            Self::Stack(stack) => stack,
            Self::Service(key) | Self::Replica(key, _) | Self::Task(key, _) => &key.stack,
        }
    }

    /// The service that the target belongs to, or `None` for a whole stack.
    pub const fn service(&self) -> Option<&ServiceKey> {
        match self {
            Self::Stack(_) => None,
            Self::Service(key) | Self::Replica(key, _) | Self::Task(key, _) => Some(key),
        }
    }

    /// The query that fetches candidate tasks; filter the result with [`has`](Self::has).
    pub fn query(&self) -> TaskQuery {
        let service = self.service().map(|key| key.service.to_string());
        TaskQuery { stack: Some(self.stack().to_string()), service, node: None }
    }

    /// Whether a task matches this target. The task must belong to the target's service.
    pub fn has(&self, task: &TaskView) -> bool {
        match self {
            Self::Stack(_) | Self::Service(_) => true,
            Self::Replica(_, name) => task_name(task) == *name,
            Self::Task(_, id) => task.id == *id,
        }
    }
}

/// Adds a "did you mean" hint to a not-found error.
pub fn suggest<'a>(failure: Failure, written: &str, candidates: impl IntoIterator<Item = &'a str>) -> Failure {
    match did_you_mean(written, candidates) {
        // If the name exists, something else was not found.
        Some(meant) if failure.code == ExitCode::NotFound && meant != written => {
            failure.with_hint(format!("did you mean `{meant}`?"))
        }
        _ => failure,
    }
}

/// Adds a suggestion to the error for an unknown node.
pub async fn suggest_node(client: &Client, failure: Failure, written: &str) -> Failure {
    if failure.code != ExitCode::NotFound {
        return failure;
    }
    let Ok(nodes) = client.invoke::<Vec<NodeView>>(routes::NODES, &[], QUICK).await else { return failure };
    suggest(failure, written, nodes.iter().map(|node| node.name.as_str()))
}

/// Adds a suggestion to the error for an unknown name in a command that takes a whole stack.
pub async fn suggest_stack(client: &Client, failure: Failure, written: &str) -> Failure {
    if failure.code != ExitCode::NotFound && !written.contains('/') {
        return failure;
    }
    let Ok(stacks) = client.invoke::<Vec<StackView>>(routes::STACKS, &[], QUICK).await else { return failure };
    if let Some((stack, _service)) = written.split_once('/')
        && stacks.iter().any(|view| view.name.as_str() == stack)
    {
        return Failure::new(ExitCode::Usage, format!("`{written}` is not a stack; it belongs to stack `{stack}`"))
            .with_hint(format!("`stack scale {written}=0` stops the tasks of a service"));
    }
    suggest(failure, written, stacks.iter().map(|view| view.name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(number: u128, service: &str, replica: u32, node: &str) -> TaskView {
        let view = serde_json::json!({
            "id": TaskId::from_bits(number), "service": service, "slot": {"replica": replica},
            "node": stack_model::NodeId::from_bits(1), "node_name": node, "node_ready": true, "image": "a", "digest": null,
            "desired": "running", "current": true, "phase": "running", "ready": true, "health": null, "restarts": 0,
            "message": null, "exit_code": null, "out_of_memory": false, "container": null, "pid": null, "ports": [],
            "since": 0, "created_at": 0,
        });
        serde_json::from_value(view).expect("a task")
    }

    fn known() -> NameResolver {
        let key = |text: &str| text.parse::<ServiceKey>().expect("a key");
        let services = ["shop/web", "shop/db", "blog/web"];
        let big = u128::MAX / 3;
        NameResolver {
            stacks: ["shop", "blog"].map(|name| name.parse().expect("a name")).into(),
            services: services.map(key).into(),
            removed: Vec::new(),
            tasks: vec![
                task(big, "shop/web", 1, "node1"),
                task(big / 5, "shop/db", 1, "node1"),
                task(big / 7, "shop/db", 1, "node2"),
                task(big / 11, "blog/web", 1, "node2"),
            ],
        }
    }

    fn found(text: &str) -> Result<String, String> {
        known().find(text).map(|meant| meant.full_name()).map_err(|failure| {
            assert_eq!(failure.code, ExitCode::NotFound);
            format!("{} ({})", failure.message, failure.hint.unwrap_or_default())
        })
    }

    #[test]
    fn every_printed_name_resolves() {
        let id = TaskId::from_bits(u128::MAX / 3).to_string();
        let second = TaskId::from_bits(u128::MAX / 21).to_string();
        for (text, meant) in [
            ("shop", "shop"),
            ("shop/web", "shop/web"),
            ("db", "shop/db"),
            ("db.1", "shop/db.1"),
            ("shop/web.1", "shop/web.1"),
            ("db.1@node2", &second),
            (&id[..12], &id),
            (&id, &id),
            ("shop_web", "shop/web"),
            ("shop_web.1", "shop/web.1"),
            (&format!("shop_web.1.{id}"), &id),
        ] {
            assert_eq!(found(text).as_deref(), Ok(meant), "{text}");
        }
    }

    #[test]
    fn a_running_task_is_preferred() {
        let mut known = known();
        known.tasks.push(task(u128::MAX / 13, "shop/db", 2, "node2"));
        let replica = |known: &NameResolver, text: &str, choice| {
            let task = known.task(text, choice).map_err(|failure| failure.message)?;
            Ok::<_, String>((task.service.to_string(), task.slot, task.phase))
        };
        let found = |name: &str, number, phase| Ok((name.to_owned(), Slot::Replica(number), phase));
        assert_eq!(replica(&known, "shop/db", Choice::Running), found("shop/db", 1, Phase::Running));
        for task in known.tasks.iter_mut().filter(|task| task.slot == Slot::Replica(1)) {
            task.phase = Phase::Failed;
        }
        assert_eq!(replica(&known, "shop/db", Choice::Running), found("shop/db", 2, Phase::Running));
        assert_eq!(replica(&known, "blog", Choice::Any), found("blog/web", 1, Phase::Failed));
        assert_eq!(replica(&known, "blog", Choice::Running), Err("no task of blog/web is running".to_owned()));
        assert_eq!(known.task("shop", Choice::Any).unwrap_err().code, ExitCode::Usage);
    }

    #[test]
    fn unknown_and_ambiguous_names_get_suggestions() {
        for (text, message) in [
            ("shop/wbe", "there is no service or task `shop/wbe` (did you mean `shop/web`?)"),
            ("shpo", "there is no stack, service or task `shpo` (did you mean `shop`?)"),
            ("web.1", "`web.1` is ambiguous: it matches shop/web.1 or blog/web.1 (use the full name)"),
            ("web", "`web` is ambiguous: it matches shop/web or blog/web (use the full name)"),
        ] {
            assert_eq!(found(text).as_ref().map_err(String::as_str), Err(message));
        }
        assert!(found("").is_err_and(|message| message.contains("stack services")));
    }
}
