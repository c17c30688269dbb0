//! Waits for the effect of a change: the leader's verdict on a release, or the convergence of services.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::bodies::{LogQuery, StatusQuery};
use stack_api::releases::ReleaseView;
use stack_api::views::{ServiceView, StackStatus, TaskView};
use stack_api::{Client, ClientError, routes};
use stack_model::release::ReleaseOutcome;
use stack_model::{Milliseconds, ServiceKey, ServiceName};

use crate::commands::logs::read_lines;
use crate::commands::running_jobs::RunningJobs;
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::progress::{self, Outcome, Progress};
use crate::request::Timeouts;

/// Number of trailing log lines shown for a failing task.
pub const LAST_LINES: u64 = 10;
/// Maximum duration of one long poll.
const MAX_LONG_POLL: Milliseconds = Milliseconds(2_000);
const RETRY: Milliseconds = Milliseconds(200);
/// A process that exits at once is ready until its host has reported that.
const MIN_RUN: Milliseconds = Milliseconds(1_000);

/// Watches a stack across leader changes, retrying failed requests until the deadline.
pub struct Follower<'a> {
    client: &'a Client,
    stack: &'a str,
    revision: u64,
    timeout: Timeouts,
}

impl<'a> Follower<'a> {
    pub const fn new(client: &'a Client, stack: &'a str, timeout: Timeouts) -> Self {
        Self { client, stack, revision: 0, timeout }
    }

    /// The next status, or `None` after the deadline.
    pub async fn next(&mut self, wait: Option<Milliseconds>) -> Result<Option<StackStatus>, Failure> {
        loop {
            let left = Milliseconds::from(self.timeout.left());
            if left.0 == 0 {
                return Ok(None);
            }
            let wait = wait.unwrap_or(MAX_LONG_POLL).min(MAX_LONG_POLL).min(left).max(Milliseconds(1));
            let query = StatusQuery { after: self.revision, wait_milliseconds: wait.0 };
            let timeout = self.timeout.quick() + wait.to_duration();
            let response: Result<StackStatus, ClientError> =
                self.client.call(routes::STACK_STATUS, &[self.stack], Some(&query), None::<&()>, timeout).await;
            match response.map_err(Failure::from) {
                Ok(status) => {
                    self.revision = status.revision;
                    return Ok(Some(status));
                }
                Err(failure) if failure.code == ExitCode::Unreachable => {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }
}

/// What a command waits for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Goal<'a> {
    /// The stack revision that the command wrote or found. The outcome of its release decides, if that is not settled yet.
    pub revision: Option<u64>,
    /// Whether the command created that revision.
    pub is_own: bool,
    /// Without a release: the services that must converge. `None` means all.
    pub services: Option<&'a BTreeSet<ServiceKey>>,
    /// Without a release: how long they must stay converged.
    pub stable: Milliseconds,
    /// Only the number of tasks matters, whatever happened to the last update.
    pub ignores_updates: bool,
    /// The command has started the services. A stopped one has converged, but not to this goal.
    pub must_run: bool,
}

impl<'a> Goal<'a> {
    /// The end of a release that the command started.
    pub fn release(revision: u64) -> Self {
        Self { revision: Some(revision), is_own: true, ..Self::default() }
    }

    /// The tasks that a command has added without an update, which would monitor them.
    pub fn added_tasks(services: &'a BTreeSet<ServiceKey>) -> Self {
        Self { ignores_updates: true, stable: MIN_RUN, ..Self::services(services) }
    }

    /// The convergence of some services.
    pub fn services(services: &'a BTreeSet<ServiceKey>) -> Self {
        Self { services: Some(services), ..Self::default() }
    }

    /// Pure. The release whose outcome decides. `None` if the command changed nothing and no release was in progress, or if the
    /// controllers record no releases.
    fn deciding_release(&self, status: &StackStatus) -> Option<u64> {
        let revision = self.revision?;
        if self.is_own {
            return status.releases.iter().any(|release| release.revision >= revision).then_some(revision);
        }
        let release = status.releases.iter().rfind(|release| release.revision <= revision)?;
        matches!(release.outcome, ReleaseOutcome::InProgress | ReleaseOutcome::Superseded).then_some(release.revision)
    }
}

/// Waits until a stack reaches a goal, and prints its progress.
pub async fn wait_for(client: &Client, stack: &str, goal: Goal<'_>, timeout: Timeouts) -> Result<(), Failure> {
    let mut follower = Follower::new(client, stack, timeout);
    let mut progress = Progress::new(output::is_progress_on_terminal());
    let (mut wait, mut last) = (None, None);
    let mut others: Vec<String> = Vec::new();
    let (mut are_hosts_confirmed, mut silent) = (goal.revision.is_none() || goal.is_own, Vec::<String>::new());
    while let Some(mut status) = follower.next(wait).await? {
        if status.stack.is_none() {
            return Err(removed(stack));
        }
        if let Some(revision) = goal.deciding_release(&status).filter(|_| last.is_none()) {
            return wait_for_release(follower, status, revision).await;
        }
        if let Some(later) =
            status.releases.iter().find(|release| goal.revision.is_some_and(|own| release.revision > own))
        {
            return Err(Failure::new(
                ExitCode::NotConverged,
                format!("stack {stack} was changed in the meantime by {}", title(later)),
            ));
        }
        if let Some(asked) = goal.services {
            let problems;
            (status, problems) = progress::only(status, asked);
            for problem in problems {
                if !others.contains(&problem) {
                    output::progress(&format!("unrelated to this command: {problem}"));
                    others.push(problem);
                }
            }
        }
        if let Some(ServiceView { key, .. }) = status.services.iter().find(|service| goal.must_run && service.stopped) {
            return Err(Failure::new(ExitCode::NotConverged, format!("{key} was stopped in the meantime")));
        }
        progress.changed_lines(&status).iter().for_each(|line| output::progress(line));
        if goal.ignores_updates {
            progress::ignore_updates(&mut status, goal.must_run);
        }
        match progress.evaluate(&status, goal.stable, output::now()) {
            // The status must be newer than the responses of its hosts.
            Outcome::Done if !are_hosts_confirmed => {
                let now = silent_nodes(client, stack, timeout).await?;
                for node in now.iter().flatten().filter(|node| !silent.contains(node)) {
                    output::progress(&format!("{node} does not respond; waiting for it, or for its tasks to move"));
                }
                are_hosts_confirmed = now.as_ref().is_some_and(Vec::is_empty);
                silent = now.unwrap_or(silent);
                wait = Some(if are_hosts_confirmed { Milliseconds(0) } else { RETRY });
            }
            Outcome::Done => {
                // No release has watched the tasks of a deploy that changed nothing.
                if goal.revision.is_some() && !goal.is_own {
                    progress::recent_crashes(&status, output::now()).iter().for_each(|crash| output::warning(crash));
                }
                return Ok(());
            }
            Outcome::Failed { reason, task } => {
                if let Some(task) = task {
                    show_last_lines(client, &task).await;
                }
                return Err(Failure::new(ExitCode::NotConverged, reason).with_hint(failure_hint(stack, &status)));
            }
            Outcome::Wait(at_most) => wait = at_most,
        }
        last = Some(status);
    }
    let services = last.iter().flat_map(|status| &status.services);
    let failed = last.iter().filter_map(|status| status.releases.last());
    let failed = failed
        .filter(|release| release.outcome == ReleaseOutcome::Failed)
        .map(|release| format!("release {} has failed, and `stack rollback {stack}` undoes it", release.revision));
    let waiting: Vec<String> = services
        .filter_map(|service| Some(format!("{}: {}", service.key.service, service.unplaced.as_ref()?.reason)))
        .chain(failed)
        .chain(silent.iter().map(|node| format!("{node} does not respond")))
        .collect();
    Err(timed_out(&follower, last.as_ref(), &waiting).await)
}

/// The hosts of a stack that count as up, but do not respond. `None` while the cluster cannot be reached.
async fn silent_nodes(client: &Client, stack: &str, timeout: Timeouts) -> Result<Option<Vec<String>>, Failure> {
    match client.invoke(routes::STACK_SILENT_NODES, &[stack], timeout.quick()).await.map_err(Failure::from) {
        Ok(nodes) => Ok(Some(nodes)),
        Err(failure) if failure.code == ExitCode::Unreachable => Ok(None),
        // Earlier releases lack the route.
        Err(failure) if failure.code == ExitCode::NotFound => Ok(Some(Vec::new())),
        Err(failure) => Err(failure),
    }
}

/// Waits for the leader's verdict. If the release is rolled back as a whole, also waits for that rollback.
async fn wait_for_release(mut follower: Follower<'_>, mut status: StackStatus, revision: u64) -> Result<(), Failure> {
    let (client, stack) = (follower.client, follower.stack);
    let mut progress = Progress::new(output::is_progress_on_terminal());
    let (mut has_hinted, mut has_shown_logs, mut jobs) = (false, false, RunningJobs::default());
    loop {
        jobs.observe(&status);
        let find = |revision: u64| status.releases.iter().find(|release| release.revision == revision);
        let Some(release) = find(revision) else {
            let failure = Failure::new(
                ExitCode::NotConverged,
                format!("release {revision} is no longer in the history of {stack}"),
            );
            return Err(if status.stack.is_none() { removed(stack) } else { failure });
        };
        let successor = release.successor.and_then(find);
        if release.outcome == ReleaseOutcome::Superseded {
            let by = successor.map_or_else(|| "a later release".to_owned(), title);
            return Err(Failure::new(ExitCode::NotConverged, format!("release {revision} was superseded by {by}"))
                .with_hint(format!("`stack rollout status {stack}` shows the current release")));
        }
        let lines = progress.changed_lines_of(&status, |service| release.services.contains(&service.key.service));
        lines.iter().for_each(|line| output::progress(line));
        if release.needs_operator && !std::mem::replace(&mut has_hinted, true) {
            output::progress(&release.waiting.join("; "));
            output::hint(&next_steps(stack, release));
        }
        if release.outcome.is_failure() && !std::mem::replace(&mut has_shown_logs, true) {
            let service =
                status.services.iter().find(|service| Some(&service.key.service) == release.failed_service.as_ref());
            if let Some(task) = service.and_then(|service| progress::failing_task(&status.tasks, service)) {
                show_last_lines(client, task).await;
            }
        }
        if successor.is_some() {
            jobs.take_stopped(&status).iter().for_each(|warning| output::data_warning(warning));
        }
        let pending = successor.unwrap_or(release);
        if release.outcome == ReleaseOutcome::Succeeded {
            return Ok(());
        } else if pending.outcome != ReleaseOutcome::InProgress {
            return Err(failed(stack, &status, release, successor));
        }
        let Some(next) = follower.next(None).await? else {
            if release.outcome.is_failure() {
                return Err(failed(stack, &status, release, successor));
            }
            return Err(timed_out(&follower, Some(&status), &release.waiting).await);
        };
        status = next;
    }
}

/// Pure. Names a release for a message: `release 12 of alice (fix the login)`.
pub fn title(release: &ReleaseView) -> String {
    let by = release.by.as_ref().map(|by| format!(" of {by}")).unwrap_or_default();
    let message = release.message.as_ref().map(|message| format!(" ({message})")).unwrap_or_default();
    format!("release {}{by}{message}", release.revision)
}

/// Pure. The commands that continue a release that waits for an operator.
pub fn next_steps(stack: &str, release: &ReleaseView) -> String {
    let action = if release.waiting.iter().any(|reason| reason.ends_with("is paused")) { "resume" } else { "promote" };
    format!("`stack rollout {action} {stack}` continues the release; `stack rollout abort {stack}` rolls it back")
}

fn removed(stack: &str) -> Failure {
    Failure::new(ExitCode::NotConverged, format!("stack {stack} was removed in the meantime"))
}

fn failed(stack: &str, status: &StackStatus, release: &ReleaseView, rollback: Option<&ReleaseView>) -> Failure {
    let mut message = release.reason.clone().unwrap_or_else(|| format!("release {} failed", release.revision));
    if let Some(rollback) = rollback {
        let target = rollback.target.map(|target| format!(" to revision {target}")).unwrap_or_default();
        let reason = rollback.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        message.push_str(&match rollback.outcome {
            ReleaseOutcome::Succeeded => format!("; the stack was rolled back{target}"),
            ReleaseOutcome::InProgress => format!("; the stack is being rolled back{target}"),
            outcome => format!("; the rollback{target} has the outcome `{outcome}`{reason}"),
        });
    }
    Failure::new(ExitCode::NotConverged, message).with_hint(failure_hint(stack, status))
}

fn failure_hint(stack: &str, status: &StackStatus) -> String {
    let is_over = |service: &ServiceView| {
        service.update.as_deref() == Some("paused") || (service.job.is_some() && service.failed > 0)
    };
    let again =
        if status.services.iter().any(is_over) { "; `stack deploy --force` retries the same version" } else { "" };
    // The version that a failed rollback restored is the current one.
    let restored = status.releases.last().and_then(|release| release.target);
    let is_target =
        |release: &ReleaseView| release.outcome == ReleaseOutcome::Succeeded && Some(release.revision) != restored;
    let limit = status.releases.iter().rposition(|release| release.follows_restore);
    let has_target = status.releases.iter().skip(limit.unwrap_or(0)).any(is_target);
    let is_failed = status.releases.last().is_some_and(|release| release.outcome == ReleaseOutcome::Failed);
    let back = if has_target && is_failed {
        format!("; `stack rollback {stack}` returns to the last successful release")
    } else {
        String::new()
    };
    let once = one_shot_service(status).map_or_else(String::new, |service| {
        format!("{service} ends with exit code 0: if it should run only once, set `restart: \"no\"`; ")
    });
    format!("{once}`stack ps {stack}` shows all tasks, `stack logs {stack}` their output{again}{back}")
}

/// A service that is restarted although it succeeds. Compose would not restart it, so its file may lack a `restart`.
fn one_shot_service(status: &StackStatus) -> Option<&ServiceName> {
    let is_job =
        |task: &TaskView| status.services.iter().any(|service| service.key == task.service && service.job.is_some());
    // The exits are also known while the task is in its next attempt.
    let code = |task: &TaskView| task.exits.last().map(|exit| exit.code).or(task.exit_code);
    let has_failed_successor = |task: &TaskView| {
        let mut later =
            status.tasks.iter().filter(|other| other.service == task.service && other.created_at > task.created_at);
        later.any(|other| code(other).is_some_and(|code| code != 0))
    };
    let is_looping = |task: &&TaskView| {
        task.restarts > 0 && !task.ready && code(task) == Some(0) && !is_job(task) && !has_failed_successor(task)
    };
    status.tasks.iter().find(is_looping).map(|task| &task.service.service)
}

async fn timed_out(follower: &Follower<'_>, last: Option<&StackStatus>, waiting: &[String]) -> Failure {
    if let Some(task) = last.and_then(crate::progress::awaited_task) {
        show_last_lines(follower.client, task).await;
    }
    let (stack, waited) = (follower.stack, Milliseconds::from(follower.timeout.whole));
    let reasons = if waiting.is_empty() { String::new() } else { format!(": {}", waiting.join("; ")) };
    Failure::new(
        ExitCode::NotConverged,
        format!("stack {stack} has not reached its desired state after {waited}{reasons}"),
    )
    .with_hint("the change continues in the background; `--timeout` sets a longer wait")
}

/// Waits until some tasks have ended, or their hosts are down.
pub async fn wait_until_stopped(
    client: &Client,
    stack: &str,
    is_meant: impl Fn(&TaskView) -> bool,
    timeout: Timeouts,
) -> Result<(), Failure> {
    let mut follower = Follower::new(client, stack, timeout);
    while let Some(status) = follower.next(None).await? {
        let mut tasks = status.tasks.iter().filter(|task| is_meant(task));
        if tasks.all(|task| task.phase.is_terminal() || !task.node_ready) {
            return Ok(());
        }
    }
    let waited = Milliseconds::from(timeout.whole);
    Err(Failure::new(ExitCode::NotConverged, format!("tasks of stack {stack} are still running after {waited}"))
        .with_hint(format!("they are being stopped; `stack ps {stack}` shows them")))
}

pub async fn show_last_lines(client: &Client, task: &TaskView) {
    let query = LogQuery { tail: Some(LAST_LINES), ..LogQuery::default() };
    let name = crate::commands::list::task_name(task);
    match read_lines(client, task, &query).await {
        Ok(lines) if lines.is_empty() => output::progress(&format!("{name} on {} produced no output", task.node_name)),
        Ok(lines) => {
            output::progress(&format!("last log lines of {name} on {}:", task.node_name));
            for line in lines {
                output::progress(&format!("  {}", line.line));
            }
        }
        Err(failure) => {
            output::progress(&format!("cannot read the logs of {name} on {}: {}", task.node_name, failure.message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_for_a_service_that_keeps_succeeding_names_the_restart_policy() {
        let mut status = progress::tests::job(0, 0, 3, None);
        status.services[0].job = None;
        assert!(failure_hint("app", &status).starts_with("`stack ps app`"));
        status.tasks[0].exit_code = Some(0);
        let hint = failure_hint("app", &status);
        assert!(
            hint.starts_with("job ends with exit code 0: if it should run only once, set `restart: \"no\"`"),
            "{hint}"
        );
        let successor =
            TaskView { exit_code: Some(1), created_at: stack_model::Timestamp(1), ..status.tasks[0].clone() };
        status.tasks.push(successor);
        assert!(failure_hint("app", &status).starts_with("`stack ps app`"));
    }
}
