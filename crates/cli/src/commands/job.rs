//! `stack job`.

use stack_api::bodies::StackQuery;
use stack_api::jobs::{JobRunView, RunJobRequest, ScheduledJobView};
use stack_api::views::{ServiceView, TaskView, Written};
use stack_api::{Client, routes};
use stack_model::job::RunOutcome;
use stack_model::{Milliseconds, Phase, ServiceKey, StackName, Timestamp};

use crate::arguments::{JobCommand, WaitArguments};
use crate::commands::names::{NameResolver, NameTarget};
use crate::commands::wait::{Follower, show_last_lines};
use crate::commands::{logs, restart};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session, Timeouts};

pub async fn run(session: &Session, command: JobCommand) -> Result<ExitCode, Failure> {
    match command {
        JobCommand::Ls { name, format } => list(session, name.as_deref(), format).await,
        JobCommand::Run { name, wait } => start(session, &name, wait).await,
        JobCommand::Logs { name, run } => print_logs(session, &name, run).await,
    }
    .map(|()| ExitCode::Done)
}

async fn fetch(client: &Client, stack: Option<&StackName>) -> Result<Vec<ScheduledJobView>, Failure> {
    let query = StackQuery { stack: stack.map(ToString::to_string) };
    Ok(client.call(routes::JOBS, &[], Some(&query), None::<&()>, QUICK).await?)
}

async fn fetch_runs(client: &Client, key: &ServiceKey) -> Result<Vec<JobRunView>, Failure> {
    let job = fetch(client, Some(&key.stack)).await?.into_iter().find(|job| job.key == *key);
    job.map(|job| job.runs).ok_or_else(|| {
        Failure::new(ExitCode::NotFound, format!("{key} has no schedule"))
            .with_hint(format!("`stack ps --all {key}` lists its tasks, and `stack logs {key}` prints their output"))
    })
}

/// Pure. A time in UTC, to the second.
pub(super) fn utc(time: Timestamp) -> String {
    let time = i64::try_from(time.0).ok().and_then(|time| jiff::Timestamp::from_millisecond(time).ok());
    time.map_or_else(|| "-".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

async fn list(session: &Session, name: Option<&str>, format: Format) -> Result<(), Failure> {
    let client = session.reader()?;
    let meant = match name {
        Some(name) => Some(NameResolver::of(&client).await?.find(name)?),
        None => None,
    };
    let now = output::now();
    if let Some(key) = meant.as_ref().and_then(NameTarget::service) {
        let mut runs = fetch_runs(&client, key).await?;
        runs.reverse();
        return output::listing(
            format,
            &runs,
            &["RUN", "DUE", "STARTED", "DURATION", "OUTCOME", "REASON"],
            |JobRunView { run, .. }| {
                vec![
                    run.id.to_string(),
                    run.due.map_or_else(|| "manual".to_owned(), utc),
                    format!("{} ago", output::ago(run.started_at, now)),
                    run.ended_at.unwrap_or(now).since(run.started_at).to_string(),
                    run.outcome.to_string(),
                    run.reason.clone().unwrap_or_default(),
                ]
            },
        );
    }
    let jobs = fetch(&client, meant.as_ref().map(NameTarget::stack)).await?;
    output::listing(format, &jobs, &["JOB", "SCHEDULE", "TIME ZONE", "NEXT", "LAST RUN"], |job| {
        let last = latest(&job.runs)
            .map(|JobRunView { run, .. }| format!("{}, {} ago", run.outcome, output::ago(run.started_at, now)));
        vec![
            job.key.to_string(),
            job.schedule.cron.clone(),
            job.schedule.timezone.clone().unwrap_or_else(|| "UTC".to_owned()),
            job.next.map_or_else(|| "stopped".to_owned(), utc),
            last.unwrap_or_else(|| "-".to_owned()),
        ]
    })
}

/// Pure. The latest run that was started.
fn latest(runs: &[JobRunView]) -> Option<&JobRunView> {
    runs.iter().rfind(|view| view.run.outcome != RunOutcome::Skipped)
}

async fn start(session: &Session, name: &str, WaitArguments { detach, timeout }: WaitArguments) -> Result<(), Failure> {
    let (client, timeouts) = (session.client()?, Timeouts::new(timeout));
    let key = NameResolver::of(&client).await?.service(name)?;
    let services: Vec<ServiceView> = client.invoke(routes::SERVICES, &[], QUICK).await?;
    match services.iter().find(|service| service.key == key).filter(|service| service.job.is_some()) {
        None => {
            let failure = Failure::new(ExitCode::Usage, format!("{key} is not a job"));
            return Err(failure.with_hint(format!(
                "`stack run {key}` runs its command once; `stack restart {key}` replaces its tasks"
            )));
        }
        Some(job) if job.schedule.is_none() => {
            restart::restart(session, &[key.to_string()], detach, timeout).await?;
            // A job without tasks has converged, but has not run.
            let services: Vec<ServiceView> = client.invoke(routes::SERVICES, &[], QUICK).await?;
            let has_tasks = services.iter().any(|job| job.key == key && job.desired > 0);
            let message = format!("{key} has not completed: it is scaled to 0 or removed, or no host can run it");
            return if has_tasks { Ok(()) } else { Err(Failure::new(ExitCode::NotConverged, message)) };
        }
        Some(_) => {}
    }
    let request = RunJobRequest { service: key.clone() };
    let Written { revision: id, .. } =
        client.call(routes::RUN_JOB, &[], None::<&()>, Some(&request), timeouts.quick()).await?;
    output::progress(&format!("run {id} of {key} has started"));
    let mut follower = Follower::new(&client, key.stack.as_str(), timeouts);
    if detach {
        return Ok(());
    }
    let mut pending = String::new();
    while let Some(status) = follower.next(None).await? {
        let service = status.services.iter().find(|service| service.key == key);
        pending =
            service.and_then(|service| Some(format!(": {}", service.unplaced.as_ref()?.reason))).unwrap_or_default();
        let runs = match fetch_runs(&client, &key).await {
            Err(failure) if failure.code == ExitCode::Unreachable => continue,
            runs => runs?,
        };
        let gone = || Failure::new(ExitCode::NotConverged, format!("run {id} of {key} is no longer in its history"));
        let JobRunView { run, tasks } = runs.into_iter().find(|view| view.run.id == id).ok_or_else(gone)?;
        match run.outcome {
            RunOutcome::Running => {}
            RunOutcome::Succeeded => {
                output::progress(&format!("run {id} of {key} succeeded; `stack job logs {key}` prints its output"));
                return Ok(());
            }
            outcome => {
                let own = status.tasks.iter().filter(|task| tasks.contains(&task.id));
                if let Some(task) = own.max_by_key(|task| task.phase == Phase::Failed) {
                    show_last_lines(&client, task).await;
                }
                return Err(Failure::new(
                    ExitCode::NotConverged,
                    format!("run {id} of {key} {outcome}: {}", run.reason.unwrap_or_default()),
                ));
            }
        }
    }
    let message = format!("run {id} of {key} has not ended after {}{pending}", Milliseconds::from(timeouts.whole));
    Err(Failure::new(ExitCode::NotConverged, message)
        .with_hint(format!("it continues; `stack job ls {key}` shows its outcome")))
}

async fn print_logs(session: &Session, name: &str, id: Option<u64>) -> Result<(), Failure> {
    let client = session.reader()?;
    let key = NameResolver::of(&client).await?.service(name)?;
    let runs = fetch_runs(&client, &key).await?;
    let missing = |message: String| {
        Failure::new(ExitCode::NotFound, message).with_hint(format!("`stack job ls {key}` lists its runs"))
    };
    let view = match id {
        Some(id) => {
            runs.iter().find(|view| view.run.id == id).ok_or_else(|| missing(format!("{key} has no run {id}")))?
        }
        None => latest(&runs).ok_or_else(|| missing(format!("{key} has not run yet")))?,
    };
    let query = NameTarget::Service(key.clone()).query();
    let mut tasks: Vec<TaskView> = client.call(routes::TASKS, &[], Some(&query), None::<&()>, QUICK).await?;
    tasks.retain(|task| view.tasks.contains(&task.id));
    if tasks.is_empty() {
        return Err(missing(format!(
            "run {} of {key} has no output: it started no task, or its tasks are no longer kept",
            view.run.id
        )));
    }
    logs::print_tasks(&client, &tasks).await
}
