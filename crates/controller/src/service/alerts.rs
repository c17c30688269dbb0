//! The status of the cluster, and the operations on alerts.

use std::sync::Arc;

use stack_alerts::message::Message;
use stack_alerts::{Sender, rules};
use stack_api::ErrorCode;
use stack_api::alerts::{
    AlertsView, ProblemView, ReceiverView, ReleaseInProgress, ResourceReport, SilenceRequest, StatusView, Tally,
};
use stack_api::views::Written;
use stack_model::access::Right;
use stack_model::alert::{Alert, AlertReceiver, AlertSettings, Notification, Problem};
use stack_model::{NodeId, ServiceKey, StackName};
use stack_planner::alerts::{AlertChange, Alerts, Receiver};
use stack_planner::{Command, Rejected, State, service_status};

use super::session::only_the_leader;
use super::views::count;
use super::{Context, Failure, releases};
use crate::control::alerts::cluster_id;

const MAX_PROBLEMS: usize = 100;
const MAX_RELEASES: usize = 20;
const MAX_NOTIFICATIONS: usize = 100;
const MAX_PATH_BYTES: usize = 4096;

/// A problem without what the caller may not see. All users see the nodes.
fn visible(context: &Context, problem: Problem) -> Option<Problem> {
    let mut problem = if context.sees(problem.stack.as_ref()) { problem } else { rules::public_part(&problem)? };
    problem.consequences.retain(|consequence| context.sees(consequence.stack.as_ref()));
    Some(problem.truncated())
}

fn visible_alert(context: &Context, alert: &Alert) -> Option<Alert> {
    Some(Alert { problem: visible(context, alert.problem.clone())?, ..*alert })
}

fn receiver_view(alerts: &Alerts, name: &str, receiver: &Receiver) -> ReceiverView {
    ReceiverView {
        name: name.to_owned(),
        kind: receiver.target.kind().to_owned(),
        destination: stack_alerts::destination(&receiver.target),
        undelivered: count(alerts.undelivered(name).count()),
        last_success: receiver.last_success,
        error: receiver.error.clone(),
    }
}

fn receivers(context: &Context, alerts: &Alerts) -> Vec<ReceiverView> {
    let is_admin = context.restricted().is_none_or(|principal| principal.may(Right::Admin, None));
    alerts.receivers.iter().filter(|_| is_admin).map(|(name, one)| receiver_view(alerts, name, one)).collect()
}

pub async fn status(context: &Context) -> Result<StatusView, Failure> {
    let (state, context) = (context.read().await?, context.clone());
    let view = stack_spawn::spawn_blocking(move || status_view(&context, &state)).await;
    view.map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))
}

fn status_view(context: &Context, state: &State) -> StatusView {
    let (alerts, time) = (&state.alerts, context.store.time());
    let problems = rules::find(state, time).into_iter().chain(rules::notices(state)).filter_map(|finding| {
        let alerted_at = alerts.open.get(&finding.problem.key).map(|open| open.alert.opened_at);
        (!finding.is_harmless_start() || alerted_at.is_some()).then_some(())?;
        let problem = visible(context, finding.problem)?;
        Some(ProblemView { silenced_until: alerts.silenced_until(&problem, time), problem, alerted_at })
    });
    let mut problems: Vec<ProblemView> = problems.collect();
    let problem_count = count(problems.len());
    problems.truncate(MAX_PROBLEMS);
    let stacks = || state.stacks.iter().filter(|(name, _)| context.sees(Some(name)));
    let releases = stacks().filter(|(_, stack)| stack.release_in_progress().is_some()).filter_map(|(name, stack)| {
        Some(ReleaseInProgress { stack: name.clone(), release: releases::views(state, stack).pop()? })
    });
    let (mut services, mut replicas) = (0, Tally::default());
    for (key, service) in state.services.iter().filter(|(key, _)| context.sees(Some(&key.stack))) {
        services += 1;
        if let Some(status) = service_status(state, key).filter(|_| !service.spec.mode.is_job()) {
            replicas.ready += (status.ready + status.completed).min(status.desired);
            replicas.total += status.desired;
        }
    }
    let tally = |nodes: Vec<&NodeId>, is_ready: fn(&State, NodeId) -> bool| Tally {
        ready: count(nodes.iter().filter(|node| is_ready(state, ***node)).count()),
        total: count(nodes.len()),
    };
    StatusView {
        revision: state.revision,
        time,
        cluster_name: alerts.settings.cluster_name.clone(),
        problems,
        problem_count,
        releases: releases.take(MAX_RELEASES).collect(),
        nodes: tally(state.nodes.keys().collect(), State::is_up),
        controllers: tally(state.controllers.keys().collect(), rules::is_voting),
        stacks: count(stacks().count()),
        services,
        replicas,
        receivers: count(alerts.receivers.values().filter(|receiver| !receiver.target.is_heartbeat()).count()),
        failing_receivers: receivers(context, alerts).into_iter().filter(|view| view.error.is_some()).collect(),
    }
}

pub async fn list(context: &Context) -> Result<AlertsView, Failure> {
    let (alerts, now) = (Arc::clone(&context.read().await?.alerts), context.store.time());
    let sent = alerts.outbox.iter().rev().filter(|one| one.only_for.is_none()).map(|one| &one.notification);
    let sent = sent.filter_map(|one| Some(Notification { alert: visible_alert(context, &one.alert)?, ..*one }));
    let mut notifications: Vec<Notification> = sent.take(MAX_NOTIFICATIONS).collect();
    notifications.reverse();
    let sees = |subject: &String| {
        let stack = subject.split('/').next().and_then(|name| name.parse::<StackName>().ok());
        context.sees(stack.as_ref())
    };
    let silences = alerts.silences.iter().filter(|one| now < one.until && one.subject.as_ref().is_none_or(sees));
    Ok(AlertsView {
        open: alerts.open.values().filter_map(|open| visible_alert(context, &open.alert)).collect(),
        notifications,
        silences: silences.cloned().collect(),
        receivers: receivers(context, &alerts),
        settings: alerts.settings.clone(),
    })
}

async fn change(context: &Context, change: AlertChange) -> Result<Written, Failure> {
    context.write(Command::ChangeAlerts { change }).await
}

pub async fn set_settings(context: &Context, settings: AlertSettings) -> Result<Written, Failure> {
    change(context, AlertChange::Settings(settings)).await
}

pub async fn set_receiver(context: &Context, name: String, target: AlertReceiver) -> Result<Written, Failure> {
    change(context, AlertChange::Receiver { name, target: Some(target) }).await
}

pub async fn remove_receiver(context: &Context, name: String) -> Result<Written, Failure> {
    change(context, AlertChange::Receiver { name, target: None }).await
}

/// Sends from this controller, which need not be the leader.
pub async fn test_receiver(context: &Context, name: String) -> Result<ReceiverView, Failure> {
    let state = context.read().await?;
    let receiver = state.alerts.receivers.get(&name).ok_or_else(|| Rejected::UnknownReceiver { name: name.clone() })?;
    let message = Message::test(cluster_id(&state), &state.alerts.settings);
    let sent = Sender::new(receiver.target.clone()).send(&message).await;
    sent.map_err(|error| Failure::new(ErrorCode::Upstream, format!("cannot reach `{name}`: {error}")))?;
    Ok(receiver_view(&state.alerts, &name, receiver))
}

/// Whether a silence can match this name.
fn is_subject(state: &State, name: &str) -> bool {
    state.nodes.values().any(|node| node.name == name)
        || name.parse().is_ok_and(|stack: StackName| state.stacks.contains_key(&stack))
        || name.parse().is_ok_and(|key: ServiceKey| state.services.contains_key(&key))
        || state.volumes.contains_key(name)
        || state.ingress.routes().any(|(.., route)| route.host == name)
        || state.alerts.open.values().any(|open| open.alert.problem.subject == name)
}

pub async fn silence(context: &Context, request: SilenceRequest) -> Result<Written, Failure> {
    let (SilenceRequest { kind, subject, duration, comment }, state) = (request, context.read().await?);
    if let Some(name) = subject.as_ref().filter(|name| !is_subject(&state, name)) {
        let message = format!("there is no node, stack, service, volume or route `{}`", name.escape_debug());
        return Err(Failure::new(ErrorCode::NotFound, message).with_hint("name a service as STACK/SERVICE"));
    }
    change(context, AlertChange::Silence { kind, subject, duration, comment }).await
}

pub async fn end_silence(context: &Context, id: u64) -> Result<Written, Failure> {
    change(context, AlertChange::EndSilence { id }).await
}

pub async fn report_resources(context: &Context, report: ResourceReport) -> Result<(), Failure> {
    only_the_leader(context)?;
    if report.disk.as_ref().is_some_and(|disk| disk.path.len() > MAX_PATH_BYTES || disk.percent > 100) {
        return Err(Failure::new(ErrorCode::BadRequest, "the path or the percentage of the disk is invalid"));
    }
    context.control.note_resources(report);
    Ok(())
}
