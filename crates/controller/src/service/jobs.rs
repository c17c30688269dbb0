//! Scheduled jobs.

use stack_api::bodies::StackQuery;
use stack_api::jobs::{JobRunView, RunJobRequest, ScheduledJobView};
use stack_api::views::Written;
use stack_model::job::JobRun;
use stack_planner::Command;

use super::stacks::stack_name;
use super::{Context, Failure};

pub async fn list(context: &Context, query: StackQuery) -> Result<Vec<ScheduledJobView>, Failure> {
    let stack = stack_name(query.stack.as_deref())?;
    let state = context.read().await?;
    let services = state.services.iter().filter(|(key, _)| stack.as_ref().is_none_or(|stack| key.stack == *stack));
    let jobs = services.filter(|(key, _)| context.sees(Some(&key.stack))).filter_map(|(key, service)| {
        let (schedule, runs) = (service.spec.schedule.clone()?, service.runs.as_ref()?);
        let view = |run: &JobRun| {
            let tasks = state.tasks_of(key).filter(|task| runs.run_of(task).is_some_and(|own| own.id == run.id));
            JobRunView { run: run.clone(), tasks: tasks.map(|task| task.id).collect() }
        };
        let after = runs.last_due.max(context.store.time());
        let next = schedule.times().filter(|_| !service.stopped).and_then(|times| times.next(after));
        Some(ScheduledJobView { key: key.clone(), schedule, next, runs: runs.history.iter().map(view).collect() })
    });
    Ok(jobs.collect())
}

pub async fn run(context: &Context, body: RunJobRequest) -> Result<Written, Failure> {
    tracing::info!(service = %body.service, "run job");
    context.write(Command::RunJob { service: body.service }).await
}
