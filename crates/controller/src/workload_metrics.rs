//! Pure. The metrics of services, alerts and certificates, which are derived from the state at each scrape.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stack_model::job::RunOutcome;
use stack_planner::ingress::certificates::Issuer;
use stack_planner::{State, service_status};

struct Gauges(Family<Vec<(&'static str, String)>, Gauge<u64, AtomicU64>>);

impl Gauges {
    fn add(&self, labels: &[(&'static str, &str)], value: impl Into<u64>) {
        // The encoder does not escape labels.
        let labels = labels.iter().map(|(name, text)| (*name, text.replace(['"', '\\', '\n'], "_"))).collect();
        self.0.get_or_create(&labels).inc_by(value.into());
    }
}

pub(crate) fn of(state: &State) -> Registry {
    let mut registry = Registry::with_prefix("stack_controller");
    let mut gauges = |name: &str, help: &str| {
        let gauges = Gauges(Family::default());
        registry.register(name, help, gauges.0.clone());
        gauges
    };
    let desired = gauges("service_replicas_desired", "The replicas that a service should have");
    let ready = gauges("service_replicas_ready", "The replicas of a service that are ready");
    let restarts = gauges("service_restarts", "The restarts of the present tasks of a service");
    let failed = gauges("job_failed", "1 if a job, or its last run, has failed");
    let succeeded = gauges(
        "job_last_success_timestamp_seconds",
        "The end of a scheduled job's last successful run; 0 if none is kept",
    );
    for (key, service) in state.services.iter().filter(|(_, service)| !service.removing) {
        let Some(status) = service_status(state, key) else { continue };
        let labels = &[("stack", key.stack.as_str()), ("service", key.service.as_str())];
        if let Some(runs) = &service.runs {
            let mut ended = runs
                .history
                .iter()
                .rev()
                .filter(|run| !matches!(run.outcome, RunOutcome::Running | RunOutcome::Skipped));
            failed.add(labels, ended.clone().next().is_some_and(|run| run.outcome != RunOutcome::Succeeded));
            let success = ended.find(|run| run.outcome == RunOutcome::Succeeded).and_then(|run| run.ended_at);
            succeeded.add(labels, success.map_or(0, |time| time.0 / 1000));
        } else if service.spec.mode.is_job() {
            failed.add(labels, status.failed > 0);
        } else {
            desired.add(labels, status.desired);
            ready.add(labels, status.ready);
            state
                .tasks_of(key)
                .filter(|task| task.is_active())
                .for_each(|task| restarts.add(labels, task.status.restarts));
        }
    }
    let open = gauges("alerts_open", "The open alerts");
    for problem in state.alerts.open.values().map(|open| &open.alert.problem) {
        open.add(&[("kind", problem.kind.as_str()), ("severity", &problem.severity.to_string())], true);
    }
    let failing = gauges("receiver_failing", "1 if the last delivery to a receiver of alerts has failed");
    state.alerts.receivers.iter().for_each(|(name, one)| failing.add(&[("receiver", name)], one.error.is_some()));
    let expiry =
        gauges("certificate_expiry_timestamp_seconds", "The end of a certificate that the ingress has obtained");
    for (issuer, name) in [(Issuer::Acme, "acme"), (Issuer::Internal, "internal")] {
        for (host, record) in state.ingress.records(issuer) {
            record
                .issued
                .iter()
                .for_each(|issued| expiry.add(&[("host", host), ("issuer", name)], issued.not_after.0 / 1000));
        }
    }
    registry
}
