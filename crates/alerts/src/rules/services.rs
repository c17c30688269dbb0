//! Pure. Crash loops, OOM kills, missing replicas, blocked updates and failed jobs. A service has at most one of them.

use std::collections::BTreeSet;

use stack_impact::backends::{Login, backend, login};
use stack_impact::stalled::is_stalled;
use stack_model::alert::{AlertKind, OOM_WINDOW, Severity};
use stack_model::job::RunOutcome;
use stack_model::release::ReleaseOutcome;
use stack_model::report::LISTEN_TIMEOUT;
use stack_model::spec::RestartCondition;
use stack_model::{
    DesiredState, Exit, Health, Milliseconds, Phase, ServiceKey, ServiceName, Slot, StackName, Task, Timestamp,
};
use stack_planner::names::{because, located};
use stack_planner::rollout::drain::serves;
use stack_planner::rollout::status::is_server;
use stack_planner::rollout::{published_ports, stable};
use stack_planner::volumes::reconciliation::check_replaceable;
use stack_planner::{Service, ServiceStatus, State, desired_slots, is_current, renames, service_status, volumes};

use super::hosts::lost_key;
use super::{Finding, service_key};

/// A run that lasts longer ends a crash loop.
const MAX_SHORT_RUN: Milliseconds = Milliseconds::from_seconds(300);
/// A container has recovered once it has run for this long, and twice as long as before any of its last exits.
const MIN_STEADY_RUN: Milliseconds = Milliseconds::from_seconds(10);
/// A server that ends sooner, even successfully, is down for much of the time.
const MIN_SERVER_RUN: Milliseconds = Milliseconds::from_seconds(60);
/// A run without a timeout counts as hung once this many later ones were due.
const MAX_BLOCKED_RUNS: usize = 3;

pub(super) fn find(state: &State, now: Timestamp) -> Vec<Finding> {
    let services = state
        .services
        .iter()
        .filter(|(_, service)| !service.removing && (!service.stopped || service.stop_is_temporary));
    let findings = services.filter_map(|(key, service)| {
        let subject = Subject { state, key, service, status: service_status(state, key)?, now };
        let mut finding = if service.stopped {
            Some(subject.stopped_by_restore())
        } else if service.spec.mode.is_job() {
            subject
                .failed_job()
                .or_else(|| subject.hung_job())
                .or_else(|| subject.crash_loop().filter(|_| retries_forever(service)))
                .or_else(|| subject.newer_run())
        } else {
            let failure = subject.crash_loop().or_else(|| subject.missing_replicas());
            let failure = failure.or_else(|| subject.without_host());
            // The tasks of a former version or service may be ready, and yet serve nothing.
            let is_explained = failure.as_ref().is_some_and(|found| found.problem.severity == Severity::Critical);
            if (!is_explained || subject.has_stand_in())
                && let Some(outage) = subject
                    .refused_route()
                    .or_else(|| subject.dead_port())
                    .or_else(|| subject.only_excluded())
                    .or_else(|| subject.closed_route())
            {
                return Some(subject.with_causes(outage));
            }
            let failure = failure.or_else(|| subject.missing_authenticator());
            let failure = failure.or_else(|| subject.out_of_memory()).or_else(|| subject.blocked_update());
            let failure = failure.or_else(|| subject.forgotten_update()).or_else(|| subject.newer_than_backup());
            failure.or_else(|| subject.withheld_port()).or_else(|| subject.missing_listener())
        }?;
        if subject.has_stand_in() {
            finding.problem.severity = Severity::Warning;
        }
        Some(subject.with_causes(finding))
    });
    findings.chain(state.lost_stacks().map(|stack| lost_stack(state, stack))).chain(restored_routes(state)).collect()
}

/// The hosts that have opened these routes may have missed a later access rule, or have forgotten it when they left the cluster.
fn restored_routes(state: &State) -> impl Iterator<Item = Finding> {
    let is_compared = state.ingress.restored.iter().all(|restored| restored.is_compared);
    let stacks =
        state.ingress.restored.iter().flat_map(|restored| &restored.closed).filter(|(_, closed)| closed.is_empty());
    stacks.filter(|(stack, _)| state.unverified.stacks.contains(*stack)).map(move |(stack, _)| {
        let summary = if is_compared {
            format!("the routes of {stack} are those of the restored backup, and may lack later access rules")
        } else {
            format!("the routes of {stack} are closed until a host from before the restore returns")
        };
        let hint = format!("deploy the current stack file of `{stack}`");
        Finding::new(format!("routes:{stack}"), AlertKind::MissingReplicas, stack.as_str(), summary, hint)
            .of_stack(Some(stack))
            .critical_if(!is_compared)
    })
}

fn lost_stack(state: &State, stack: &StackName) -> Finding {
    let closed: Vec<&str> = state.ingress.closed(stack).map(String::as_str).collect();
    let summary = format!("{stack} is closed at {}: the restored backup lacks this stack", closed.join(", "));
    let hint = format!("deploy its current stack file, or give up its names with `stack rm {stack}`");
    let finding = Finding::new(format!("routes:{stack}"), AlertKind::MissingReplicas, stack.as_str(), summary, hint);
    finding.of_stack(Some(stack)).critical_if(true)
}

fn retries_forever(service: &Service) -> bool {
    service.spec.restart.max_attempts.is_none() && service.spec.restart.condition != RestartCondition::None
}

fn run_time(exit: &Exit) -> Milliseconds {
    exit.time.since(exit.started_at)
}

/// The last exit of a task that keeps exiting. A process that ends successfully after some work is a loop by design.
fn last_crash<'a>(state: &State, task: &'a Task, now: Timestamp) -> Option<&'a Exit> {
    let (exits, last) = (&task.status.exits, task.status.exits.last()?);
    let has_clients = state.services.get(&task.service).is_some_and(|one| is_server(state, &task.service, one));
    let min_run = if has_clients { MIN_SERVER_RUN } else { MIN_STEADY_RUN };
    let is_crash = |exit: &Exit| run_time(exit) < if exit.code == 0 { min_run } else { MAX_SHORT_RUN };
    let steady = Milliseconds(exits.iter().map(run_time).max()?.0.saturating_mul(2)).max(MIN_STEADY_RUN);
    let has_recovered = task.status.pid.is_some() && now.since(task.status.since.max(last.time)) >= steady;
    (exits.len() >= Exit::MAX_KEPT && exits.iter().all(is_crash) && !has_recovered).then_some(last)
}

struct Subject<'a> {
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
    status: ServiceStatus,
    now: Timestamp,
}

impl Subject<'_> {
    fn finding(&self, kind: AlertKind, summary: &str, hint: String) -> Finding {
        let key = self.key;
        let mut finding = Finding::new(service_key(key), kind, &key.to_string(), format!("{key} {summary}"), hint);
        finding.problem.service = Some(key.clone());
        finding.of_stack(Some(&key.stack))
    }

    fn with_causes(&self, finding: Finding) -> Finding {
        let is_oom = finding.problem.kind == AlertKind::OutOfMemory;
        let dependencies = self.service.spec.depends_on.keys().filter(|name| !is_oom && self.waits_for(name));
        finding.caused_by(dependencies.map(|name| service_key(&self.sibling(name))))
    }

    fn sibling(&self, name: &ServiceName) -> ServiceKey {
        ServiceKey { stack: self.key.stack.clone(), service: name.clone() }
    }

    /// Whether a dependency can explain a failure: the service waits for it, or none of its replicas works.
    fn waits_for(&self, name: &ServiceName) -> bool {
        let key = self.sibling(name);
        let works = |task: &Task| self.serves(task) && last_crash(self.state, task, self.now).is_none();
        let is_job = self.state.services.get(&key).is_some_and(|other| other.spec.mode.is_job());
        self.service.rollout.is_gated() || !(is_job || self.state.tasks_of(&key).any(works))
    }

    fn serves(&self, task: &Task) -> bool {
        task.is_active() && task.status.ready && self.state.is_up(task.node)
    }

    /// Whether it still works under its former name.
    fn has_stand_in(&self) -> bool {
        self.stand_ins().next().is_some()
    }

    fn stand_ins(&self) -> impl Iterator<Item = (&ServiceKey, &Service)> {
        let stands_in =
            |task: &Task| self.serves(task) && renames::stood_in_for(self.state, task).any(|new| new == self.key);
        let services = self.state.services_of(&self.key.stack);
        services.filter(move |(key, service)| service.removing && self.state.tasks_of(key).any(stands_in))
    }

    /// The reports of a host that is down are stale.
    fn live_tasks(&self) -> impl Iterator<Item = &Task> {
        self.state.tasks_of(self.key).filter(|task| task.is_active() && self.state.is_up(task.node))
    }

    fn memory_hint(&self) -> String {
        format!("raise its memory limit; `stack top {}` shows its usage", self.key)
    }

    fn crash_loop(&self) -> Option<Finding> {
        let crashes = self.live_tasks().filter_map(|task| Some((task, last_crash(self.state, task, self.now)?)));
        let crashes: Vec<(&Task, &Exit)> = crashes.collect();
        let (_, exit) = crashes.first()?;
        let finding = if exit.out_of_memory {
            self.finding(AlertKind::OutOfMemory, "keeps running out of memory", self.memory_hint())
        } else if exit.reason.starts_with(Exit::UNHEALTHY) {
            let hint = format!("run its check with `stack exec {0}`, and see `stack logs {0}`", self.key);
            self.finding(AlertKind::CrashLoop, "keeps failing its health check", hint)
        } else {
            self.finding(AlertKind::CrashLoop, "keeps crashing", format!("`stack logs {}` shows its output", self.key))
        };
        let works = self.live_tasks().any(|task| task.status.ready && last_crash(self.state, task, self.now).is_none());
        let describe = |(task, exit): &(&Task, &Exit)| {
            let (task, restarts) = (located(self.state, task), task.status.restarts);
            format!("{task}: {} (it ran for {}; {restarts} restarts so far)", exit.reason, run_time(exit))
        };
        let since = crashes.iter().filter_map(|(task, _)| Some(task.status.exits.first()?.time)).min();
        let finding = finding.critical_if(!works && !self.service.spec.mode.is_job());
        Some(finding.since(since).details(crashes.iter().map(describe)))
    }

    fn out_of_memory(&self) -> Option<Finding> {
        let is_recent = |exit: &&Exit| exit.out_of_memory && self.now.since(exit.time) < OOM_WINDOW;
        let kills = self.live_tasks().filter_map(|task| {
            let place = || located(self.state, task);
            match task.status.exits.iter().rfind(is_recent) {
                Some(exit) => Some(format!("{}: {} (it ran for {})", place(), exit.reason, run_time(exit))),
                None => (self.state.alerts.observations.oom_kills.contains(&task.id))
                    .then(|| format!("{}: the OOM killer has killed one of its processes", place())),
            }
        });
        let kills: Vec<String> = kills.collect();
        kills.first()?;
        Some(self.finding(AlertKind::OutOfMemory, "ran out of memory", self.memory_hint()).details(kills))
    }

    /// The tasks of a slot, the newest first.
    fn newest_first(&self, slot: Slot) -> Vec<&Task> {
        let mut tasks: Vec<&Task> = self.state.tasks_in(self.key, slot).collect();
        tasks.sort_by_key(|task| std::cmp::Reverse((task.revision, task.id)));
        tasks
    }

    fn missing_slots(&self) -> BTreeSet<Slot> {
        let may_end = !is_server(self.state, self.key, self.service);
        let is_done =
            |task: &Task| may_end && task.desired == DesiredState::Running && task.status.phase == Phase::Complete;
        let mut slots = desired_slots(self.state, self.key, self.service);
        slots.retain(|slot| {
            let is_away = matches!(slot, Slot::Node(node) if !self.state.is_up(*node));
            !is_away && !self.state.tasks_in(self.key, *slot).any(|task| self.serves(task) || is_done(task))
        });
        slots
    }

    /// Whether nothing has gone wrong in a slot so far.
    fn is_starting(&self, slot: Slot) -> bool {
        let tasks = self.newest_first(slot);
        let was_rejected = |task: &&Task| task.status.phase == Phase::Rejected && is_current(self.service, task);
        match tasks.first().filter(|task| task.desired == DesiredState::Running && task.status.phase != Phase::Lost) {
            None => self.service.unplaced.is_none() || (self.service.rollout.is_gated() && self.has_stand_in()),
            Some(Task { status, node, claim, was_ready_for, .. }) => {
                let mut expected = claim.iter().flat_map(|claim| claim.expected.keys());
                let lacks_volume =
                    expected.any(|name| stack_planner::volumes::inventory::is_missing(self.state, name, *node));
                let is_retry = tasks.get(1).is_some_and(was_rejected);
                !status.has_had_failure()
                    && was_ready_for.is_none()
                    && !lacks_volume
                    && !is_retry
                    && self.state.is_up(*node)
            }
        }
    }

    /// The key of the lost host that has the slot's task or data, or had its task until the present one replaced it.
    fn lost_host(&self, slot: Slot) -> Option<String> {
        let pinned = volumes::location::bound(self.state, self.key, self.service, slot).map(|anchor| anchor.node);
        let tasks = self.newest_first(slot);
        let is_replacement = tasks.first().is_some_and(|task| task.status.exit_code.is_none());
        let replaced = tasks.get(1).filter(|task| is_replacement && task.status.phase == Phase::Lost);
        let nodes = tasks.first().into_iter().chain(replaced).map(|task| task.node);
        pinned.into_iter().chain(nodes).find_map(|node| lost_key(self.state, node))
    }

    fn missing_replicas(&self) -> Option<Finding> {
        let ServiceStatus { desired, ready, completed, updated, converged, .. } = self.status;
        if converged || ready + completed >= desired {
            return None;
        }
        let slots = self.missing_slots();
        slots.first()?;
        let tasks = slots.iter().filter_map(|slot| self.newest_first(*slot).first().copied());
        let tasks: Vec<&Task> = tasks.filter(|task| task.desired == DesiredState::Running).collect();
        let describe = |task: &&Task| match task.status.phase {
            _ if !self.state.is_up(task.node) => format!("{} is on a host that is down", located(self.state, task)),
            Phase::Running if task.status.health == Some(Health::Starting) && task.status.message.is_none() => {
                format!("{} has not passed its health check yet", located(self.state, task))
            }
            Phase::Running => format!("{} is not ready{}", located(self.state, task), because(task)),
            Phase::Complete => format!(
                "{} has ended with exit code 0, and its restart policy does not start it again",
                located(self.state, task)
            ),
            phase => format!("{} is {phase}{}", located(self.state, task), because(task)),
        };
        let summary = format!("has {ready} of {desired} replicas ready");
        let mut finding = if tasks.iter().any(|task| task.status.out_of_memory) {
            self.finding(AlertKind::OutOfMemory, &summary, self.memory_hint())
        } else {
            self.finding(AlertKind::MissingReplicas, &summary, format!("`stack ps {}` shows its tasks", self.key))
        };
        finding.starting = slots.iter().all(|slot| self.is_starting(*slot)).then_some(updated);
        let hosts: Option<BTreeSet<String>> = slots.iter().map(|slot| self.lost_host(*slot)).collect();
        // A partner is ready only with its sidecars, and a sidecar runs only beside its partner.
        let partner = self.service.task_spec.container.sidecar.as_ref().map(|sidecar| &sidecar.partner);
        let group = self.service.task_spec.sidecars.keys().chain(partner).map(|name| service_key(&self.sibling(name)));
        let finding = finding
            .critical_if(ready == 0)
            .details(self.service.unplaced.iter().map(|unplaced| unplaced.reason.clone()))
            .details(self.service.rollout.is_gated().then(|| "it waits for its dependencies".to_owned()))
            .details(tasks.iter().map(describe));
        Some(finding.caused_by(hosts.into_iter().flatten().chain(group)))
    }

    fn without_host(&self) -> Option<Finding> {
        let service = self.service;
        let is_global = service.spec.mode.slots().is_none() && !service.is_sidecar() && !service.is_idle();
        (is_global && self.status.desired == 0).then_some(())?;
        let hint = "`stack node ls` shows the hosts; one must be active and match its placement constraints".to_owned();
        let hosts = desired_slots(self.state, self.key, service).into_iter().filter_map(|slot| match slot {
            Slot::Node(node) => lost_key(self.state, node),
            Slot::Replica(_) => None,
        });
        Some(self.finding(AlertKind::MissingReplicas, "has no host to run on", hint).caused_by(hosts))
    }

    fn refused_route(&self) -> Option<Finding> {
        let refusing = (self.status.desired > 0).then_some(&self.state.alerts.refusing_upstreams)?;
        let routed = self.state.ingress.services.get(self.key)?;
        let (route, backend, since) = routed.routes.iter().find_map(|route| {
            let (backend, upstream) = backend(routed, self.key, route);
            Some((route, backend, *refusing.get(&upstream)?))
        })?;
        let tls = if route.options.backend_ca.is_some() { " with a certificate of its `backend_ca`" } else { "" };
        let hint =
            format!("see `stack logs {backend}`; it must listen on 0.0.0.0{tls}, and a health check would restart it");
        let summary = format!("accepts no connections for {}", route.host);
        Some(self.finding(AlertKind::MissingReplicas, &summary, hint).critical_if(true).since(Some(since)))
    }

    /// Its ready tasks are of a version that the route does not use, such as canaries with another protocol.
    fn only_excluded(&self) -> Option<Finding> {
        let routed = self.state.ingress.services.get(self.key)?;
        let route = routed.routes.iter().find(|route| {
            let tasks = self.state.tasks_of(backend(routed, self.key, route).0).filter(|task| serves(self.state, task));
            let is_excluded = |task: &Task| routed.handover(route).is_some_and(|one| one.excluded.contains(&task.id));
            tasks.map(is_excluded).min() == Some(true)
        })?;
        let summary = format!("has no ready task of the version that serves {}", route.host);
        let hint = format!("`stack ps {}` shows its tasks", self.key);
        Some(self.finding(AlertKind::MissingReplicas, &summary, hint).critical_if(true))
    }

    fn dead_port(&self) -> Option<Finding> {
        let mut services = [(self.key, self.service)].into_iter().chain(self.stand_ins());
        let (port, target) = services.find_map(|member| published_ports::dead_port(self.state, member, |_| true))?;
        let hint =
            format!("see `stack logs {}`; it must listen on 0.0.0.0:{target}, or no longer publish that", self.key);
        let summary = format!("accepts no connections on its published port {port}");
        Some(self.finding(AlertKind::MissingReplicas, &summary, hint).critical_if(true))
    }

    /// Other replicas still serve the port.
    fn missing_listener(&self) -> Option<Finding> {
        let served = &self.state.stacks.get(&self.key.stack)?.served_ports;
        let has_started = |task: &&Task| task.ready_since.is_some_and(|since| self.now.since(since) >= LISTEN_TIMEOUT);
        let refusing = self.live_tasks().filter(has_started).filter_map(|task| {
            let mut ports = task.spec.watched_ports();
            let (_, target) =
                ports.find(|(port, _)| served.contains(port) && task.listens_for(*port) == Some(false))?;
            Some(format!("{} does not listen on 0.0.0.0:{target}", located(self.state, task)))
        });
        let refusing: Vec<String> = refusing.collect();
        refusing.first()?;
        let hint = format!("`stack restart {}` replaces its tasks, and a health check would do so by itself", self.key);
        Some(
            self.finding(AlertKind::MissingReplicas, "has a replica that refuses a published port", hint)
                .details(refusing),
        )
    }

    fn closed_route(&self) -> Option<Finding> {
        let ingress = &self.state.ingress;
        let is_reported = |key: &ServiceKey| {
            self.state.services.get(key).is_some_and(|one| !(one.removing || one.stopped || one.spec.mode.is_job()))
        };
        // An address without a route has no service, and a restore stops the former name of a service.
        let mut servers = self.state.services_of(&self.key.stack).filter(|(key, _)| is_reported(key));
        let is_first = ingress.restored.is_some() && servers.next().is_some_and(|(key, _)| key == self.key);
        let is_own = |address: &&String| {
            let (host, path) = address.split_at(address.find('/').unwrap_or(0));
            let routes = ingress.routes().filter(|(key, ..)| key.stack == self.key.stack && is_reported(key));
            let routes = routes.map(|(.., route)| route);
            let own = &self.service.spec.ingress;
            stack_model::ingress::serving_route(routes, host, path).map_or(is_first, |route| own.contains(route))
        };
        let closed: Vec<&str> = ingress.closed(&self.key.stack).filter(is_own).map(String::as_str).collect();
        closed.first()?;
        let summary =
            format!("is closed at {}: the restored backup lacks later routes or access rules", closed.join(", "));
        let hint = format!("deploy the current stack file of `{}`", self.key.stack);
        let others = "any other routes of its stack are those of the backup too, and may lack later access rules";
        Some(self.finding(AlertKind::MissingReplicas, &summary, hint).details([others.to_owned()]).critical_if(true))
    }

    fn missing_authenticator(&self) -> Option<Finding> {
        let ingress = &self.state.ingress;
        self.service.spec.ingress.iter().find_map(|route| {
            let auth = route.options.forward_auth.as_ref()?;
            let closed = |lack: &str, hint: String| {
                let summary = format!(
                    "is closed at {}: its authentication service `{}` has no {lack}",
                    route.url(),
                    auth.service
                );
                self.finding(AlertKind::MissingReplicas, &summary, hint).critical_if(true)
            };
            let Some(Login { service: key, server, .. }) = login(ingress, &self.key.stack, route) else {
                return Some(closed(
                    "route",
                    "deploy that service with its route, or change `forward_auth`".to_owned(),
                ));
            };
            let is_down = self.status.ready > 0 && !self.state.tasks_of(server).any(|task| self.serves(task));
            is_down.then(|| {
                closed("ready task", format!("`stack ps {key}` shows its tasks")).caused_by([service_key(key)])
            })
        })
    }

    fn stopped_by_restore(&self) -> Finding {
        let hint = format!("if no `stack backup restore` is running, `stack start {}` starts it", self.key);
        self.finding(AlertKind::MissingReplicas, "is stopped for the restore of a volume", hint)
    }

    fn hung_job(&self) -> Option<Finding> {
        let run = self.service.runs.as_ref()?.active()?;
        let times = self.service.spec.schedule.as_ref().filter(|schedule| schedule.timeout.is_none())?.times()?;
        let mut due = std::iter::successors(Some(run.started_at), |time| times.next(*time));
        let since = due.nth(MAX_BLOCKED_RUNS).filter(|time| *time <= self.now)?;
        let hint = format!(
            "see `stack job logs {}`; a `timeout` in its schedule ends such a run, or permits a long one",
            self.key
        );
        let detail = format!("run {} has been active for {}", run.id, self.now.since(run.started_at));
        Some(self.finding(AlertKind::JobFailed, "misses its schedule", hint).since(Some(since)).details([detail]))
    }

    /// The old tasks keep serving, so no replica is missing.
    fn blocked_update(&self) -> Option<Finding> {
        // A gate is the concern of its release, unless a later one has succeeded without opening it.
        let latest = self.state.stacks.get(&self.key.stack).and_then(stack_planner::Stack::latest_release);
        let is_left_behind = latest.is_some_and(|(_, release)| {
            release.outcome == ReleaseOutcome::Succeeded && release.unproven.contains(&self.key.service)
        });
        let counts = (!self.service.rollout.is_gated() || is_left_behind) && !self.service.is_sidecar();
        let unplaced = self.service.unplaced.as_ref().filter(|_| counts)?;
        self.live_tasks().find(|task| !is_current(self.service, task))?;
        let hint = format!("`stack ps {}` shows its tasks", self.key);
        let finding = self.finding(AlertKind::MissingReplicas, "cannot replace its outdated tasks", hint);
        Some(finding.details([unplaced.reason.clone()]))
    }

    /// A release of other services has taken the place of the one that failed.
    fn forgotten_update(&self) -> Option<Finding> {
        let (key, rollout) = (self.key, &self.service.rollout);
        let (_, latest) = self.state.stacks.get(&key.stack)?.latest_release()?;
        (!latest.services.contains(&key.service) && is_stalled(self.state, key)).then_some(())?;
        let verb = if stable::awaits_promotion(self.state, key, self.service) { "promote" } else { "resume" };
        let hint = format!("`stack rollback {key}` undoes it, and `stack rollout {verb} {}` continues it", key.stack);
        let summary = if rollout.is_unfinished() {
            "is still in the update of a failed release"
        } else {
            "runs the version from before a failed release"
        };
        let finding = self.finding(AlertKind::MissingReplicas, summary, hint);
        Some(finding.details(rollout.failure().map(str::to_owned)))
    }

    fn withheld_port(&self) -> Option<Finding> {
        let ports =
            Vec::from_iter(self.service.withheld_ports().filter_map(|port| Some(port.host_port()?.to_string())));
        ports.first()?;
        let summary = format!("does not publish port {}", ports.join(", "));
        let hint = format!("deploy the current files of {}, or remove it", self.key.stack);
        let finding = self.finding(AlertKind::MissingReplicas, &summary, hint);
        Some(
            finding
                .details(["that port was closed, or given to another service, after the restored backup".to_owned()]),
        )
    }

    fn newer_than_backup(&self) -> Option<Finding> {
        let is_kept = self.service.lacks_fallback() && self.service.rollout.is_frozen();
        self.live_tasks().find(|task| task.newer || (is_kept && task.is_adopted()))?;
        let hint = format!("deploy the files of the running version of {}", self.key.stack);
        let finding = self.finding(AlertKind::MissingReplicas, "runs a version that the restored backup lacks", hint);
        Some(finding.details(["neither a replacement of its tasks nor a rollback can restore that version".to_owned()]))
    }

    /// A running newer task of the stack already asks for the deploy.
    fn newer_run(&self) -> Option<Finding> {
        check_replaceable(self.state, self.key).err()?;
        let is_reported = self.state.newer_tasks().any(|task| task.service.stack == self.key.stack);
        let hint = format!("deploy the current files of {}: its services may have older versions", self.key.stack);
        (!is_reported)
            .then(|| self.finding(AlertKind::JobFailed, "has run in a version that the restored backup lacks", hint))
    }

    fn failed_job(&self) -> Option<Finding> {
        let key = self.key;
        if let Some(unplaced) = &self.service.unplaced {
            let finding =
                self.finding(AlertKind::JobFailed, "cannot start", format!("`stack ps {key}` shows its tasks"));
            let hosts =
                desired_slots(self.state, key, self.service).into_iter().filter_map(|slot| self.lost_host(slot));
            return Some(finding.details([unplaced.reason.clone()]).caused_by(hosts));
        }
        let Some(runs) = &self.service.runs else {
            let has_failed = |task: &&Task| task.status.phase == Phase::Failed && is_current(self.service, task);
            let failed = self.state.tasks_of(key).filter(has_failed).filter(|_| self.status.failed > 0);
            let failed: Vec<&Task> = failed.collect();
            let finding = self.finding(AlertKind::JobFailed, "failed", format!("`stack logs {key}` shows its output"));
            let details = failed.iter().map(|task| format!("{}{}", located(self.state, task), because(task)));
            return Some(finding.since(failed.first()?.ended_at).details(details));
        };
        let run = runs.history.iter().rfind(|run| !matches!(run.outcome, RunOutcome::Running | RunOutcome::Skipped))?;
        let hint = format!("`stack job logs {key}` shows its output, and `stack job run {key}` runs it again");
        let finding = self.finding(AlertKind::JobFailed, &format!("{} in its last run", run.outcome), hint);
        (run.outcome != RunOutcome::Succeeded).then(|| finding.since(run.ended_at).details(run.reason.clone()))
    }
}
