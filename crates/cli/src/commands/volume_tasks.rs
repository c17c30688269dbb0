//! Waits for the tasks of volumes after a move, a promotion or a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stack_api::bodies::TaskQuery;
use stack_api::views::{NodeView, ServiceView, TaskView, VolumeView};
use stack_api::{Client, routes};
use stack_model::{Availability, DesiredState, Milliseconds, Phase, ServiceKey, StackName};

use crate::commands::list::task_name;
use crate::commands::wait::{Follower, show_last_lines};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::progress::{CRASH_LOOP_RESTARTS, because};
use crate::request::{QUICK, Timeouts};

/// For commands without `--timeout`.
pub const START_TIMEOUT: Duration = Duration::from_secs(300);
/// An obstacle may be outdated, or pass with the next attempt.
const OBSTACLE_GRACE: Duration = Duration::from_secs(10);

/// What the services of a volume have to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// As many ready tasks as before.
    Ready,
    /// A task has started with the data. Its health may depend on the next volume that the operator recovers.
    Started,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict<'a> {
    Reached,
    Pending(Option<&'a TaskView>),
    Failing(&'a TaskView),
    Unplaced(&'a str),
}

/// The volumes, and the tasks of one volume's stacks, before a command.
pub struct Snapshot {
    name: String,
    volumes: Vec<VolumeView>,
    tasks: BTreeMap<StackName, Vec<TaskView>>,
}

impl Snapshot {
    pub async fn take(client: &Client, name: &str) -> Result<Self, Failure> {
        let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await?;
        let services = volumes.iter().filter(|volume| volume.name == name).flat_map(|volume| &volume.services);
        let mut tasks = BTreeMap::new();
        for stack in services.map(|key| &key.stack).collect::<BTreeSet<_>>() {
            let query = TaskQuery { stack: Some(stack.to_string()), ..TaskQuery::default() };
            tasks.insert(stack.clone(), client.call(routes::TASKS, &[], Some(&query), None::<&()>, QUICK).await?);
        }
        Ok(Self { name: name.to_owned(), volumes, tasks })
    }

    /// Pure. The services whose data is now on another host, and those that the command has interrupted.
    fn affected<'a>(&self, volumes: &'a [VolumeView], node: &str) -> BTreeSet<&'a ServiceKey> {
        let has_arrived = |volume: &VolumeView| {
            let before = self.volumes.iter().find(|before| before.name == volume.name);
            volume.nodes == [node] && before.is_some_and(|before| !before.nodes.is_empty() && before.nodes != [node])
        };
        let was_running =
            |key: &ServiceKey| self.tasks.values().flatten().any(|task| task.service == *key && serves(task));
        let of_volume = |volume: &'a VolumeView| {
            let (is_named, has_arrived) = (volume.name == self.name, has_arrived(volume));
            volume.services.iter().filter(move |key| has_arrived || (is_named && was_running(key)))
        };
        volumes.iter().flat_map(of_volume).collect()
    }

    /// Waits until the services run with the data that is now on `node`. A host that is not active gets only a note, because
    /// the operator has asked for that.
    pub async fn wait_for_tasks(
        &self,
        client: &Client,
        node: &str,
        goal: Goal,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await?;
        let affected = self.affected(&volumes, node);
        let host: NodeView = client.invoke(routes::NODE, &[node], QUICK).await?;
        if !affected.is_empty() && host.availability != Availability::Active {
            output::progress(&format!("its tasks stay pending until `stack node activate {node}`"));
            return Ok(());
        }
        let timeouts = Timeouts::new(timeout);
        for key in affected {
            let Some(before) = self.tasks.get(&key.stack) else { continue };
            if let Err(reason) = wait_for_service(client, (key, before), goal, timeouts).await? {
                let message = format!("{} is on {node}, but {reason}", self.name);
                return Err(Failure::new(ExitCode::NotConverged, message).with_hint(self.hint(key, node, goal)));
            }
        }
        Ok(())
    }

    fn hint(&self, key: &ServiceKey, node: &str, goal: Goal) -> String {
        let name = &self.name;
        let source = self.volumes.iter().find(|volume| volume.name == *name).and_then(|volume| volume.nodes.first());
        let back = source.filter(|source| goal == Goal::Ready && *source != node);
        let back = back.map(|source| format!("; `stack volume move {name} --to {source}` moves it back"));
        format!("the cluster keeps trying, and `stack ps {key}` shows the result{}", back.unwrap_or_default())
    }
}

/// The inner error says why the service has not reached the goal.
async fn wait_for_service(
    client: &Client,
    (key, before): (&ServiceKey, &[TaskView]),
    goal: Goal,
    timeouts: Timeouts,
) -> Result<Result<(), String>, Failure> {
    // The deadline applies only after one status has been read.
    let mut follower = Follower::new(client, key.stack.as_str(), Timeouts::new(timeouts.left() + QUICK));
    let mut obstructed_since = None;
    let timed_out = |detail: &str| format!("{key} is not running after {}{detail}", Milliseconds::from(timeouts.whole));
    while let Some(status) = follower.next(None).await? {
        let Some(service) = status.services.iter().find(|service| service.key == *key) else { return Ok(Ok(())) };
        let verdict = judge(service, before, &status.tasks, goal);
        let mut is_final = || {
            obstructed_since.get_or_insert_with(Instant::now).elapsed() >= OBSTACLE_GRACE || timeouts.left().is_zero()
        };
        match verdict {
            Verdict::Reached => return Ok(Ok(())),
            Verdict::Failing(task) if is_final() => {
                if task.phase >= Phase::Running {
                    show_last_lines(client, task).await;
                }
                return Ok(Err(format!("{} fails on {}{}", task_name(task), task.node_name, because(task))));
            }
            Verdict::Unplaced(reason) if is_final() => return Ok(Err(format!("{key} cannot start: {reason}"))),
            Verdict::Pending(task) if timeouts.left().is_zero() => {
                return Ok(Err(timed_out(&task.map(because).unwrap_or_default())));
            }
            Verdict::Pending(_) | Verdict::Failing(_) | Verdict::Unplaced(_) => {
                output::status(&format!("waiting for {key}"));
            }
        }
    }
    Ok(Err(timed_out(": no controller responds")))
}

fn is_wanted(task: &TaskView) -> bool {
    task.desired == DesiredState::Running && task.node_ready
}

fn serves(task: &TaskView) -> bool {
    is_wanted(task) && task.ready
}

fn has_started(task: &TaskView) -> bool {
    task.phase == Phase::Running || task.exit_code.is_some()
}

fn is_failing(task: &TaskView) -> bool {
    let is_retried = task.message.as_ref().is_some_and(|message| message.contains("; trying again"));
    !task.ready && (task.phase.is_terminal() || task.restarts >= CRASH_LOOP_RESTARTS || is_retried)
}

/// Pure. Replicas that were already failing or pending do not count against the command.
fn judge<'a>(service: &'a ServiceView, before: &[TaskView], tasks: &'a [TaskView], goal: Goal) -> Verdict<'a> {
    if service.job.is_some() || service.schedule.is_some() || service.stopped || service.removing {
        return Verdict::Reached;
    }
    let before = || before.iter().filter(|task| task.service == service.key);
    let is_new = |task: &TaskView| !before().any(|old| old.id == task.id && has_started(old));
    let counts =
        |task: &&TaskView| task.service == service.key && is_wanted(task) && (goal == Goal::Ready || is_new(task));
    let tasks = || tasks.iter().filter(counts);
    let (needed, is_done): (usize, fn(&TaskView) -> bool) = match goal {
        Goal::Ready => (before().filter(|task| serves(task)).count(), serves),
        Goal::Started => (usize::from(!service.converged), has_started),
    };
    let needed = needed.min(usize::try_from(service.desired).unwrap_or(usize::MAX));
    if tasks().filter(|task| is_done(task)).count() >= needed {
        return Verdict::Reached;
    }
    let is_short = tasks().filter(|task| !is_failing(task)).count() < needed;
    match (tasks().filter(|task| is_failing(task)).max_by_key(|task| task.created_at), &service.unplaced) {
        (Some(task), _) if is_short => Verdict::Failing(task),
        (None, Some(unplaced)) if is_short => Verdict::Unplaced(&unplaced.reason),
        _ => Verdict::Pending(tasks().find(|task| !is_done(task))),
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
        assert!(matches!(judge(&service, &before, &starting, Goal::Ready), Verdict::Pending(_)));
        assert_eq!(
            judge(&service, &before, &[broken, task(3, Phase::Running, true, 0)], Goal::Ready),
            Verdict::Reached
        );
        let looping = [task(3, Phase::Running, false, 3)];
        assert_eq!(judge(&service, &before, &looping, Goal::Ready), Verdict::Failing(&looping[0]));
        assert_eq!(judge(&service, &before, &[], Goal::Ready), Verdict::Unplaced("no memory"));
    }

    #[test]
    fn a_recovery_needs_a_new_task_but_not_its_health() {
        let (service, other) = (service(), [task(1, Phase::Running, true, 0)]);
        assert_eq!(judge(&service, &other, &other, Goal::Started), Verdict::Unplaced("no memory"));
        assert_eq!(judge(&service, &other, &[task(2, Phase::Running, false, 9)], Goal::Started), Verdict::Reached);
        assert_eq!(judge(&ServiceView { desired: 0, ..service }, &[], &[], Goal::Started), Verdict::Reached);
    }
}
