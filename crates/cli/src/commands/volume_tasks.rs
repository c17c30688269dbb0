//! Waits for the tasks of volumes after a move, a promotion or a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stack_api::bodies::TaskQuery;
use stack_api::views::{NodeView, ServiceView, TaskView, VolumeView};
use stack_api::{Client, routes};
use stack_model::{Availability, DesiredState, Milliseconds, Phase, Readiness, ServiceKey, StackName, report};

use crate::commands::list::task_name;
use crate::commands::wait::{Follower, show_last_lines};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::progress::{CRASH_LOOP_RESTARTS, because};
use crate::request::{QUICK, Timeouts};

/// While another volume of the stack is still lost.
const PARTIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// An obstacle may be outdated, or pass with the next attempt.
const OBSTACLE_GRACE: Duration = Duration::from_secs(10);

/// How long to wait for tasks.
#[derive(Debug, Clone, Copy)]
pub struct TaskTimeouts {
    pub timeout: Duration,
    /// How long they must stay ready. One without a health check is ready at its start, also if it exits right away.
    pub stable: Duration,
}

impl TaskTimeouts {
    /// For commands without flags for it.
    pub const DEFAULT: Self = Self { timeout: Duration::from_secs(300), stable: Duration::from_secs(2) };
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict<'a> {
    /// No task has to run.
    Idle,
    Ready {
        restarts: u32,
    },
    Pending(Option<&'a TaskView>),
    Failing(&'a TaskView),
    Unplaced(&'a str),
}

/// The volumes, and the tasks of one volume's stacks, before a command.
pub struct Snapshot {
    name: String,
    volumes: Vec<VolumeView>,
    tasks: BTreeMap<StackName, Vec<TaskView>>,
    /// The services that the command has stopped and started, whether or not they were working.
    pub restarted: Vec<ServiceKey>,
}

impl Snapshot {
    pub async fn take(client: &Client, name: &str) -> Result<Self, Failure> {
        let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await?;
        let services = volumes.iter().filter(|volume| volume.name == name).flat_map(|volume| &volume.services);
        let mut tasks = BTreeMap::new();
        for stack in services.map(|key| &key.stack).collect::<BTreeSet<_>>() {
            tasks.insert(stack.clone(), tasks_of(client, stack).await?);
        }
        Ok(Self { name: name.to_owned(), volumes, tasks, restarted: Vec::new() })
    }

    pub fn stacks(&self) -> impl Iterator<Item = &StackName> {
        self.tasks.keys()
    }

    /// The hosts that had the volume.
    pub fn nodes(&self) -> &[String] {
        self.volumes.iter().find(|volume| volume.name == self.name).map_or(&[], |volume| &volume.nodes)
    }

    /// Pure. The services whose data is now on another host, and those that the command has interrupted.
    fn affected<'a>(&self, volumes: &'a [VolumeView], node: &str) -> BTreeSet<&'a ServiceKey> {
        let has_arrived = |volume: &VolumeView| {
            let before = self.volumes.iter().find(|before| before.name == volume.name);
            let is_there = |volume: &VolumeView| volume.nodes.iter().any(|other| other == node);
            before.filter(|before| !before.nodes.is_empty()).is_some_and(|before| {
                if volume.nodes == [node] {
                    before.nodes != [node]
                } else {
                    volume.bound.contains_key(node) && !is_there(before)
                }
            })
        };
        let was_running =
            |key: &ServiceKey| self.tasks.values().flatten().any(|task| task.service == *key && serves(task));
        let of_volume = |volume: &'a VolumeView| {
            let (is_named, has_arrived) = (volume.name == self.name, has_arrived(volume));
            let is_attached = move |key: &ServiceKey| {
                volume.nodes.len() > 1 && volume.bound.get(node).is_some_and(|bound| bound.contains(key))
            };
            let has_other_copy = move |key: &ServiceKey| {
                volume.nodes.len() > 1 && volume.bound.iter().any(|(other, bound)| other != node && bound.contains(key))
            };
            let users = volume.services.iter().filter(move |key| !has_other_copy(key));
            users.filter(move |key| has_arrived || (is_named && (was_running(key) || is_attached(key))))
        };
        volumes.iter().flat_map(of_volume).collect()
    }

    /// Waits until the services run with the data that is now on `node`. A host that is not active gets only a note, because
    /// the operator has asked for that, unless the command is about a service that was working.
    pub async fn wait_for_tasks(
        &self,
        client: &Client,
        node: &str,
        task_timeouts: TaskTimeouts,
    ) -> Result<(), Failure> {
        let TaskTimeouts { timeout, stable } = task_timeouts;
        let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await?;
        let mut affected = self.affected(&volumes, node);
        // One that was broken before may need the restore of its next volume.
        let broken = self.restarted.iter().filter(|key| affected.insert(key));
        let next_volume = |key| {
            volumes.iter().find(|one| one.name != self.name && one.anonymous.is_none() && one.services.contains(key))
        };
        let incomplete: BTreeMap<_, _> = broken.filter_map(|key| Some((key, &next_volume(key)?.name))).collect();
        if affected.is_empty() {
            return Ok(());
        }
        let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], QUICK).await?;
        let was_working = self.tasks.values().flatten().any(|task| affected.contains(&task.service) && serves(task));
        if !was_working && nodes.iter().any(|host| host.name == node && host.availability != Availability::Active) {
            output::progress(&format!("its tasks stay pending until `stack node activate {node}`"));
            return Ok(());
        }
        let is_up = |name: &String| nodes.iter().any(|host| host.name == *name && host.readiness == Readiness::Ready);
        let is_lost = |volume: &&VolumeView| {
            let mut pinned = volume.bound.iter().filter(|(host, _)| !is_up(host)).flat_map(|(_, services)| services);
            pinned.any(|key| self.tasks.contains_key(&key.stack))
        };
        // The health of a service may depend on the next volume that the operator recovers.
        let lost = volumes.iter().find(is_lost);
        let waits = affected.into_iter().filter_map(|key| {
            let before = self.tasks.get(&key.stack)?;
            let is_partial = lost.is_some() || incomplete.contains_key(key);
            let timeouts = Timeouts::new(if is_partial { timeout.min(PARTIAL_TIMEOUT) } else { timeout });
            Some(async move { (key, wait_for_service(client, key, before, (timeouts, stable)).await) })
        });
        for (key, result) in futures::future::join_all(waits).await {
            match (result?, lost) {
                (Ending::Running, _) => {}
                (Ending::Unready(reason), Some(VolumeView { name, .. })) => {
                    output::warning(&format!("{reason}. It may need volume {name}, whose host is down"));
                }
                (Ending::Unready(reason) | Ending::NotStarted(reason), _) if let Some(name) = incomplete.get(key) => {
                    output::warning(&format!("{reason}. It may also need a restore of volume {name}"));
                }
                (Ending::Unready(reason) | Ending::NotStarted(reason), _) => {
                    let now = volumes.iter().find(|volume| volume.name == self.name);
                    let is_left = |source: &&String| is_up(source) && now.is_none_or(|now| !now.nodes.contains(source));
                    let source = self.nodes().iter().find(is_left);
                    return Err(self.failure(key, (source, node), &reason));
                }
            }
        }
        Ok(())
    }

    fn failure(&self, key: &ServiceKey, (source, node): (Option<&String>, &str), reason: &str) -> Failure {
        let name = &self.name;
        let back = source.filter(|source| *source != node);
        let back = back.map(|source| format!("; `stack volume move {name} --to {source}` moves it back"));
        Failure::new(ExitCode::NotConverged, format!("{name} is on {node}, but {reason}"))
            .with_hint(format!("`stack ps {key}` shows its state{}", back.unwrap_or_default()))
    }
}

/// After a restore: says if no service gets the data, and names those that still wait for a lost copy.
pub async fn warn_of_unreached(client: &Client, name: &str) -> Result<(), Failure> {
    let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await?;
    let volume = volumes.iter().find(|volume| volume.name == name);
    if volume.is_some_and(|volume| volume.services.is_empty()) {
        output::warning(&format!(
            "no deployed service mounts {name}; `stack volume ls` shows the volumes of each service"
        ));
    }
    let Some(volume) = volume.filter(|volume| volume.nodes.len() > 1) else { return Ok(()) };
    let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], QUICK).await?;
    for host in nodes.iter().filter(|host| host.readiness != Readiness::Ready) {
        for key in volume.bound.get(&host.name).into_iter().flatten() {
            output::data_warning(&format!(
                "{key} still waits for its own copy of {name} on {}. To replace that, restore it with `--node` on a host that \
                 can run the service and has no copy. After `stack volume forget {name}`, it uses a copy that is left",
                host.name
            ));
        }
    }
    Ok(())
}

pub async fn tasks_of(client: &Client, stack: &StackName) -> Result<Vec<TaskView>, Failure> {
    let query = TaskQuery { stack: Some(stack.to_string()), ..TaskQuery::default() };
    Ok(client.call(routes::TASKS, &[], Some(&query), None::<&()>, QUICK).await?)
}

/// How the wait for a service has ended, with the reason.
enum Ending {
    Running,
    /// Its container has started.
    Unready(String),
    NotStarted(String),
}

async fn wait_for_service(
    client: &Client,
    key: &ServiceKey,
    before: &[TaskView],
    (timeouts, stable): (Timeouts, Duration),
) -> Result<Ending, Failure> {
    // A service that is ready at the deadline still gets its time to be stable.
    let mut follower =
        Follower::new(client, key.stack.as_str(), Timeouts::new(stable.saturating_add(timeouts.left() + QUICK)));
    let (mut obstructed_since, mut ready_since, mut wait) = (None, None, None);
    let timed_out = |detail: &str| format!("{key} is not ready after {}{detail}", Milliseconds::from(timeouts.whole));
    let ending = |task: Option<&TaskView>, reason| match task {
        Some(task) if task.phase == Phase::Running => Ending::Unready(reason),
        _ => Ending::NotStarted(reason),
    };
    while let Some(status) = follower.next(wait.take()).await? {
        let Some(service) = status.services.iter().find(|service| service.key == *key) else {
            return Ok(Ending::Running);
        };
        let was_ready = ready_since.take();
        let mut is_final = || {
            obstructed_since.get_or_insert_with(Instant::now).elapsed() >= OBSTACLE_GRACE || timeouts.left().is_zero()
        };
        match judge(service, before, &status.tasks) {
            Verdict::Idle => return Ok(Ending::Running),
            Verdict::Ready { restarts } => {
                let since =
                    was_ready.filter(|(_, then)| *then == restarts).map_or_else(Instant::now, |(since, _)| since);
                let Some(left) = stable.checked_sub(since.elapsed()) else { return Ok(Ending::Running) };
                (ready_since, wait) = (Some((since, restarts)), Some(Milliseconds::from(left)));
            }
            Verdict::Failing(task) if is_final() => {
                if task.phase >= Phase::Running {
                    show_last_lines(client, task).await;
                }
                return Ok(ending(
                    Some(task),
                    format!("{} fails on {}{}", task_name(task), task.node_name, because(task)),
                ));
            }
            Verdict::Unplaced(reason) if is_final() => {
                return Ok(ending(None, format!("{key} cannot start: {reason}")));
            }
            Verdict::Pending(task) if timeouts.left().is_zero() => {
                return Ok(ending(task, timed_out(&task.map(because).unwrap_or_default())));
            }
            Verdict::Pending(_) | Verdict::Failing(_) | Verdict::Unplaced(_) => {
                output::status(&format!("waiting for {key}"));
            }
        }
    }
    Ok(Ending::NotStarted(timed_out("")))
}

fn is_wanted(task: &TaskView) -> bool {
    task.desired == DesiredState::Running && task.node_ready
}

fn serves(task: &TaskView) -> bool {
    is_wanted(task) && task.ready
}

fn is_failing(task: &TaskView) -> bool {
    let is_retried = report::is_retry(task.message.as_deref());
    !task.ready && (task.phase.is_terminal() || task.restarts >= CRASH_LOOP_RESTARTS || is_retried)
}

/// Pure. Each ready task that the command has ended needs a successor, and at least one task has to run with the data. Other
/// replicas that were already failing or pending do not count against the command.
fn judge<'a>(service: &'a ServiceView, before: &[TaskView], tasks: &'a [TaskView]) -> Verdict<'a> {
    if service.job.is_some()
        || service.schedule.is_some()
        || service.stopped
        || service.removing
        || service.desired == 0
    {
        return Verdict::Idle;
    }
    let served = || before.iter().filter(|old| old.service == service.key && serves(old));
    let ended = served().filter(|old| !tasks.iter().any(|task| task.id == old.id && is_wanted(task))).count();
    let is_new =
        |task: &&TaskView| task.service == service.key && is_wanted(task) && served().all(|old| old.id != task.id);
    let new = || tasks.iter().filter(is_new);
    let needed = ended.max(1);
    if service.converged || new().filter(|task| task.ready).count() >= needed {
        return Verdict::Ready { restarts: new().filter(|task| task.ready).map(|task| task.restarts).sum() };
    }
    let is_short = new().filter(|task| !is_failing(task)).count() < needed;
    match (new().filter(|task| is_failing(task)).max_by_key(|task| task.created_at), &service.unplaced) {
        (Some(task), _) if is_short => Verdict::Failing(task),
        (None, Some(unplaced)) if is_short => Verdict::Unplaced(&unplaced.reason),
        _ => Verdict::Pending(new().filter(|task| !task.ready).max_by_key(|task| task.created_at)),
    }
}

#[cfg(test)]
mod tests {
    use stack_api::views::UnplacedView;
    use stack_model::TaskId;

    use super::*;

    fn service() -> ServiceView {
        let unplaced = Some(UnplacedView { count: 1, reason: "no memory".to_owned() });
        ServiceView { job: None, unplaced, ..crate::progress::tests::job(0, 0, 0, None).services.remove(0) }
    }

    fn task(id: u128, phase: Phase, ready: bool, restarts: u32) -> TaskView {
        let task = crate::progress::tests::job(0, 0, restarts, None).tasks.remove(0);
        TaskView { id: TaskId::from_bits(id), phase, ready, exit_code: None, ..task }
    }

    #[test]
    fn a_move_answers_only_for_the_replicas_that_were_ready() {
        let (service, broken) = (service(), task(2, Phase::Running, false, 9));
        let before = [task(1, Phase::Running, true, 0), broken.clone()];
        let starting = [broken.clone(), task(3, Phase::Preparing, false, 0)];
        assert!(matches!(judge(&service, &before, &starting), Verdict::Pending(_)));
        assert_eq!(
            judge(&service, &before, &[broken, task(3, Phase::Running, true, 0)]),
            Verdict::Ready { restarts: 0 }
        );
        let looping = [task(3, Phase::Running, false, 3)];
        assert_eq!(judge(&service, &before, &looping), Verdict::Failing(&looping[0]));
        assert_eq!(judge(&service, &before, &[]), Verdict::Unplaced("no memory"));
    }

    #[test]
    fn a_recovery_needs_a_ready_task_beside_those_that_kept_running() {
        let (service, other) = (service(), [task(1, Phase::Running, true, 0)]);
        assert_eq!(judge(&service, &other, &other), Verdict::Unplaced("no memory"));
        assert!(matches!(judge(&service, &[], &[task(2, Phase::Running, false, 0)]), Verdict::Pending(Some(_))));
        assert_eq!(judge(&service, &[], &[task(2, Phase::Running, true, 1)]), Verdict::Ready { restarts: 1 });
        assert_eq!(judge(&ServiceView { desired: 0, ..service }, &[], &[]), Verdict::Idle);
    }
}
