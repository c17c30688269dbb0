//! Pure. Canaries, schedules and timed pull policies.

use stack_model::job::{Concurrency, JobSchedule, MissedFires};
use stack_model::spec::{RestartCondition, RestartPolicy, ServiceMode};
use stack_model::validation::rules::Checked;
use stack_model::{Milliseconds, StackSpec, validation};
use stack_units::duration;

use super::read::{self, Fields};
use super::service::is_chosen;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

pub(super) const CANARY: &str = "x-stack-canary";
const SCHEDULE: &str = "x-stack-schedule";
const DAY: u64 = 86_400;

/// A string that must pass a rule of the shared validation.
fn checked(fields: &Fields<'_>, key: &str, rule: fn(&str) -> Checked, journal: &mut Journal) -> Option<String> {
    let (node, text) = (fields.node(key)?, fields.text(key, journal)?);
    if let Err(rule) = rule(&text) {
        journal.push(read::violation(Code::BadValue, node, &fields.path.key(key), rule));
    }
    Some(text)
}

/// `x-stack-schedule`, as a cron pattern or a mapping.
pub(super) fn schedule(service: &Fields<'_>, journal: &mut Journal) -> Option<JobSchedule> {
    if service.node(SCHEDULE)?.as_mapping().is_none() {
        return Some(JobSchedule {
            cron: checked(service, SCHEDULE, validation::cron, journal)?,
            ..JobSchedule::default()
        });
    }
    let fields = service.fields(SCHEDULE);
    let queues = is_chosen(&fields, "concurrency", ["forbid", "queue"], journal);
    let skips = is_chosen(&fields, "missed_fires", ["one", "skip"], journal);
    Some(JobSchedule {
        timezone: fields.given("timezone").and_then(|_| checked(&fields, "timezone", validation::time_zone, journal)),
        concurrency: if queues { Concurrency::Queue } else { Concurrency::Forbid },
        missed_fires: if skips { MissedFires::Skip } else { MissedFires::One },
        timeout: fields.duration("timeout", journal).filter(|timeout| timeout.0 > 0),
        cron: checked(&fields, "cron", validation::cron, journal)?,
    })
}

/// Makes a scheduled service a job. By default a failed run is not repeated before the next one.
pub(super) fn make_job(
    service: &Fields<'_>,
    deploy: &Fields<'_>,
    mode: &mut ServiceMode,
    restart: &mut RestartPolicy,
    journal: &mut Journal,
) {
    if let Some(node) = deploy.node("mode").filter(|_| !mode.is_job()) {
        let text = format!("`{SCHEDULE}` cannot be used together with `mode: {}`", mode.as_str());
        let problem = Problem::new(Code::Conflict, node.place, &deploy.path.key("mode"), text);
        journal.push(problem.hint("remove `mode`, or use `replicated-job` or `global-job`"));
    }
    if let ServiceMode::Replicated { replicas } = *mode {
        *mode = ServiceMode::ReplicatedJob { total_completions: replicas, max_concurrent: 0 };
    }
    if service.given("restart").is_none() && deploy.node("restart_policy").is_none() {
        restart.condition = RestartCondition::None;
    }
}

/// The interval of a timed `pull_policy`.
pub(super) fn refresh(service: &Fields<'_>, journal: &mut Journal) -> Option<Milliseconds> {
    const AFTER: &str = "pull_refresh_after";
    let policy = service.node("pull_policy").and_then(|node| node.as_text()).unwrap_or_default();
    if (policy == "refresh") != service.given(AFTER).is_some() {
        let key = if policy == "refresh" { "pull_policy" } else { AFTER };
        let text = format!("`pull_policy: refresh` and `{AFTER}` must be used together");
        let problem = Problem::new(Code::Conflict, service.key_place(key), &service.path.key(key), text);
        journal.push(problem.hint("add the other key, or use a policy such as `pull_policy: every_12h`"));
        return None;
    }
    let key = if policy == "refresh" { AFTER } else { "pull_policy" };
    let (node, path) = (service.node(key)?, service.path.key(key));
    let interval = match policy {
        "daily" => Milliseconds::from_seconds(DAY),
        "weekly" => Milliseconds::from_seconds(7 * DAY),
        "refresh" => service.duration(AFTER, journal)?,
        _ => match duration::parse_with_days(policy.strip_prefix("every_")?) {
            Ok(interval) => interval.into(),
            Err(error) => {
                let text = format!("{} has no valid interval: {error}", node.quoted());
                journal.push(
                    Problem::new(Code::BadDuration, node.place, &path, text).hint("use a policy such as `every_12h`"),
                );
                return None;
            }
        },
    };
    if let Err(rule) = validation::refresh(interval) {
        journal.push(read::violation(Code::OutOfRange, node, &path, rule));
    }
    Some(interval)
}

/// Rejects canaries that could not run beside the old tasks.
pub(super) fn check_canaries(spec: &StackSpec, top: &Fields<'_>, journal: &mut Journal) {
    let services = top.fields("services");
    for (name, service) in &spec.services {
        let Err(rule) = validation::canary(spec, service) else { continue };
        let fields = services.fields(name.as_str());
        let text = format!("`{CANARY}` {}", rule.problem);
        journal.push(
            Problem::new(Code::Conflict, fields.key_place(CANARY), &fields.path.key(CANARY), text).hint(rule.hint),
        );
    }
}
