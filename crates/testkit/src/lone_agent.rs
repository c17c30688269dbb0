//! One agent with a simulated host, for tests. Steps execute instantly, and time advances only on request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_agent::reconcile::plan::PlanInputs;
use stack_agent::reconcile::restart_state::Memory;
use stack_agent::{Pass, Step, pass};
use stack_model::{
    AssignedTask, Assignment, DesiredState, Health, Milliseconds, NodeId, Slot, TaskId, TaskSpec, TaskStatus, Timestamp,
};

use crate::fake_host::FakeHost;
use crate::simulation::check_pass;
use crate::specs::{Service, key};

/// An upper bound on the passes needed to converge.
const PASSES: usize = 200;

/// The agent, its host and its clock.
#[derive(Debug, Clone)]
pub struct LoneAgent {
    pub host: FakeHost,
    /// The latest assignment.
    pub want: Assignment,
    /// The agent's persisted state.
    pub memory: Memory,
    pub now: Timestamp,
    /// No task is started before this time, as after a boot.
    pub start_not_before: Option<Timestamp>,
    pulled: BTreeSet<TaskId>,
    last: Option<Pass>,
}

impl Default for LoneAgent {
    fn default() -> Self {
        Self {
            host: FakeHost::default(),
            want: Assignment {
                node: NodeId::from_bits(1),
                generation: 1,
                tasks: BTreeMap::new(),
                registry_credentials: BTreeMap::new(),
                networks: BTreeMap::new(),
                contents: Default::default(),
                kept_volumes: None,
                unattached_volumes: Default::default(),
                pairings: Default::default(),
            },
            memory: Memory::default(),
            now: Timestamp(1_000_000),
            start_not_before: None,
            pulled: BTreeSet::new(),
            last: None,
        }
    }
}

/// The `number`th task's id.
#[must_use]
pub const fn task(number: u64) -> TaskId {
    TaskId::from_bits(number as u128) // a widening that `From` cannot do in a constant function
}

/// The task spec of a service.
#[must_use]
pub fn task_spec(service: Service) -> TaskSpec {
    let spec = service.spec();
    TaskSpec {
        container: spec.container,
        resources: spec.resources,
        restart: spec.restart,
        ports: spec.ports,
        networks: BTreeMap::new(),
        volumes: BTreeMap::new(),
        files: Vec::new(),
        round: 0,
        sidecars: BTreeMap::new(),
    }
}

impl LoneAgent {
    /// Assigns a task to the agent.
    pub fn assign(&mut self, number: u64, service: Service) {
        self.assign_of("app/web", number, service);
    }

    /// Assigns a task of the named service.
    pub fn assign_of(&mut self, of: &str, number: u64, service: Service) {
        self.want.generation += 1;
        let assigned = AssignedTask {
            held: false,
            claim: None,
            awaited_ports: Default::default(),
            depends_on: Default::default(),
            canary: false,
            request: None,
            service: key(of),
            slot: Slot::Replica(1),
            spec: Arc::new(task_spec(service)),
            desired: DesiredState::Running,
            addresses: BTreeMap::new(),
            resources: BTreeMap::new(),
        };
        self.want.tasks.insert(task(number), assigned);
    }

    /// Marks a task to be stopped.
    pub fn stop(&mut self, number: u64) {
        self.want.generation += 1;
        if let Some(assigned) = self.want.tasks.get_mut(&task(number)) {
            assigned.desired = DesiredState::Stopped;
        }
    }

    /// Removes a task from the assignment.
    pub fn drop_task(&mut self, number: u64) {
        self.want.generation += 1;
        self.want.tasks.remove(&task(number));
    }

    /// Runs one pass and executes its steps. Returns them as strings such as `start 1`, `stop 2`.
    ///
    /// # Panics
    /// Panics if the pass violates an invariant.
    pub fn turn(&mut self) -> Vec<String> {
        self.pulled.retain(|task| self.want.tasks.contains_key(task));
        let have = self.host.observe();
        let busy = BTreeSet::new();
        let circumstances = PlanInputs {
            memory: &self.memory,
            busy: &busy,
            pulled: &self.pulled,
            start_not_before: self.start_not_before.filter(|at| *at > self.now),
            now: self.now,
        };
        let decided = pass(&self.want, &have, circumstances);
        if let Err(broken) = check_pass(&self.want, &have, circumstances, &decided) {
            panic!("{broken}");
        }
        self.memory = decided.memory.clone();
        for step in &decided.steps {
            let outcome = self.host.perform(step, self.now);
            match (step, &outcome) {
                (Step::Pull { task, .. }, Ok(())) => drop(self.pulled.insert(*task)),
                (Step::Create { task, .. }, _) => drop(self.pulled.remove(task)),
                _ => {}
            }
            self.memory.end(step, outcome, self.now);
        }
        let done = decided.steps.iter().map(|step| format!("{} {}", step.kind(), step.task().bits())).collect();
        self.last = Some(decided);
        done
    }

    /// Runs passes until there is nothing to do. Returns all executed steps.
    ///
    /// # Panics
    /// Panics if the agent does not converge.
    pub fn settle(&mut self) -> Vec<String> {
        let mut done = Vec::new();
        for _ in 0..PASSES {
            let steps = self.turn();
            if steps.is_empty() {
                return done;
            }
            done.extend(steps);
        }
        panic!("the agent does not come to rest: {done:?}")
    }

    /// The time until the next wake-up, or `None` if no timer is pending.
    #[must_use]
    pub fn sleeps(&self) -> Option<u64> {
        self.last.as_ref().and_then(|pass| pass.wake_at).map(|at| at.since(self.now).0)
    }

    /// Advances the clock.
    pub fn pass_time(&mut self, milliseconds: u64) {
        self.now = self.now + Milliseconds(milliseconds);
    }

    /// Makes a container's process exit.
    pub fn end(&mut self, number: u64, code: i32) {
        if let Some((incarnation, _, _)) = self.host.incarnation(task(number)) {
            self.host.end(task(number), incarnation, code, self.now);
        }
    }

    /// Sets the result of a container's health check.
    pub fn verdict(&mut self, number: u64, health: Health) {
        if let Some((incarnation, _, _)) = self.host.incarnation(task(number)) {
            self.host.set_health(task(number), incarnation, health);
        }
    }

    /// Whether the task's container runs.
    #[must_use]
    pub fn runs(&self, number: u64) -> bool {
        self.host.incarnation(task(number)).is_some()
    }

    /// The last reported status of a task.
    ///
    /// # Panics
    /// Panics if none was reported.
    #[must_use]
    pub fn says(&self, number: u64) -> TaskStatus {
        let report = self.last.as_ref().map(|pass| &pass.report);
        report.and_then(|report| report.tasks.get(&task(number))).cloned().expect("the task was reported")
    }

    /// Restarts the agent from its persisted state.
    ///
    /// # Panics
    /// Panics if that state cannot be read back.
    pub fn restart(&mut self) {
        let written = serde_json::to_string(&(&self.want, &self.memory)).expect("the ledger can be written");
        (self.want, self.memory) = serde_json::from_str(&written).expect("the ledger reads back");
        self.pulled.clear();
        self.last = None;
    }
}
