//! Pure. Failed releases, which explain the problems of their services.

use std::collections::{BTreeMap, BTreeSet};

use stack_impact::earlier_routes::older_tasks;
use stack_impact::restored;
use stack_impact::stalled::is_stalled;
use stack_model::alert::{AlertKind, Consequence, Severity};
use stack_model::ingress::IngressRoute;
use stack_model::release::ReleaseOutcome;
use stack_model::{ServiceKey, ServiceName, StackName, Timestamp};
use stack_planner::ingress::protection::has_login;
use stack_planner::release::Release;
use stack_planner::release::rollback::{self, Scope};
use stack_planner::{Stack, State, service_status};

use super::{DAY, Finding, HOUR, service_key};

/// The newest release with a verdict, and its revision. An automatic rollback does not make up for the failure before it.
fn last_decided(stack: &Stack) -> Option<(u64, &Release)> {
    let releases = || stack.versions.iter().filter_map(|version| Some((version.revision, version.release.as_ref()?)));
    let is_decided =
        |release: &Release| !matches!(release.outcome, ReleaseOutcome::InProgress | ReleaseOutcome::Superseded);
    let last = releases().rfind(|(_, release)| is_decided(release))?;
    let reverted = releases().find(|(_, release)| {
        release.outcome == ReleaseOutcome::RolledBack && release.atomic && release.successor == Some(last.0)
    });
    reverted.filter(|_| last.1.outcome == ReleaseOutcome::Succeeded).or(Some(last))
}

/// Makes a release the cause of the problems of its services. A further outage gets an alert of its own once that of the release is
/// critical, because no message would name it.
fn explain(state: &State, release: &str, services: &BTreeSet<String>, findings: &mut BTreeMap<String, Finding>) {
    let is_down = |key: &&String| findings.get(*key).is_some_and(|one| one.problem.severity == Severity::Critical);
    let outages: BTreeSet<&String> = services.iter().filter(is_down).collect();
    let sent = state.alerts.open.get(release).map(|open| &open.alert.problem);
    let sent = sent.filter(|sent| sent.severity == Severity::Critical && sent.omitted == 0 && outages.len() > 1);
    for key in services {
        let Some(finding) = findings.get_mut(key) else { continue };
        let is_named = |one: &Consequence| one.key == *key && one.summary.starts_with(&finding.problem.summary);
        if !outages.contains(key) || sent.is_none_or(|sent| sent.consequences.iter().any(is_named)) {
            finding.causes.push(release.to_owned());
        }
    }
}

pub(super) fn add(state: &State, now: Timestamp, findings: &mut BTreeMap<String, Finding>) {
    for (name, stack) in state.stacks.iter().filter(|(_, stack)| !stack.removing) {
        // The history of a restored backup lacks the releases that have followed.
        let is_outdated = state.newer_tasks().any(|task| task.service.stack == *name);
        let Some((revision, release)) = last_decided(stack).filter(|_| !is_outdated) else { continue };
        // A release that an operator has aborted names no service.
        let (Some(failed), Some(ended_at)) = (&release.failed_service, release.ended_at) else { continue };
        let of_stack = |service: &ServiceName| ServiceKey { stack: name.clone(), service: service.clone() };
        let (key, failed) = (format!("release:{name}"), of_stack(failed));
        let service = state.services.get(&failed);
        let is_reverted = release.outcome == ReleaseOutcome::RolledBack
            || service.is_some_and(|service| service.rollout.is_rolled_back());
        let is_stuck = release.unproven.iter().any(|service| is_stalled(state, &of_stack(service)));
        let (summary, hint) = if is_reverted {
            if now.since(ended_at) >= DAY && !is_stuck {
                continue;
            }
            let is_new =
                |service: &stack_planner::Service| service.version == revision && !service.rollout.is_rolled_back();
            if release.outcome != ReleaseOutcome::RolledBack && state.services_of(name).any(|(_, one)| is_new(one)) {
                let hint = format!("correct it, and deploy again; `stack rollback {name}` undoes the rest");
                ("failed and was rolled back in part", hint)
            } else {
                ("failed and was rolled back", "correct it, and deploy again".to_owned())
            }
        } else {
            let is_paused = service.is_some_and(|service| service.rollout.has_failed() && !service.stopped);
            let is_broken = findings.contains_key(&service_key(&failed))
                || service_status(state, &failed).is_some_and(|status| !status.converged);
            // Once the service has recovered, its later problems are its own.
            let is_same_fault = now.since(ended_at) < HOUR || state.alerts.open.contains_key(&key);
            // Its resolution would read as the end of the outage that it has announced.
            let is_down = |service| {
                findings
                    .get(&service_key(&of_stack(service)))
                    .is_some_and(|one| one.problem.severity == Severity::Critical)
            };
            let announced = state.alerts.open.get(&key).map(|open| open.alert.problem.severity);
            let is_outage = announced == Some(Severity::Critical) && release.unproven.iter().any(is_down);
            if !(is_paused || is_stuck || is_outage || (is_broken && is_same_fault)) {
                continue;
            }
            let services = release.unproven.iter().chain([&failed.service]);
            explain(state, &key, &services.map(|service| service_key(&of_stack(service))).collect(), findings);
            let has_run =
                state.tasks_of(&failed).any(|task| task.status.exit_code.is_some() || task.status.pid.is_some());
            let hint = if has_run {
                format!("`stack logs {failed}` shows its output")
            } else {
                format!("`stack ps {failed}` shows its tasks")
            };
            let has_no_target = release.is_first
                || rollback::choose(stack, Scope::Stack).is_none()
                || state.services_of(name).any(|(key, _)| restored::awaited_for(state, key).is_some());
            ("failed", if has_no_target { hint } else { format!("{hint}, and `stack rollback {name}` undoes it") })
        };
        let summary = format!("release {revision} of {name} {summary}");
        let mut finding = Finding::new(key.clone(), AlertKind::ReleaseFailed, name.as_str(), summary, hint);
        finding.problem.service = Some(failed);
        let details = release.reason.clone().into_iter().chain(former_logins(state, name));
        findings.insert(key, finding.of_stack(Some(name)).since(Some(ended_at)).details(details));
    }
}

/// Unlike users and networks, a login cannot be revoked in part. So it may stay for old tasks, and an operator must know that.
fn former_logins<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = String> + 'a {
    let login = |route: &IngressRoute| (route.basic_auth.is_some(), route.options.forward_auth.clone());
    let routes =
        state.ingress.of_stack(stack).flat_map(|(_, routed)| routed.routes.iter().map(move |one| (routed, one)));
    routes.filter_map(move |(routed, new)| {
        let in_force = || older_tasks(routed.earlier.iter().find(|one| one.are_in_force)?, state, stack, new);
        let old = routed.predecessor(new).map(|old| old.route.clone()).or_else(|| Some(in_force()?.route))?;
        (has_login(&old) && login(&old) != login(new))
            .then(|| format!("{} may keep its former login until the new version serves it", new.url()))
    })
}
