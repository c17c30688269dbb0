//! An in-memory host. It executes steps instantly and reports their duration. A container's command determines its
//! [`Behaviour`], which the owner of the clock simulates.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use stack_agent::{Host, HostNetworks, Observed, ObservedContainer, ObservedState, PortFault, Step, StepFailure};
use stack_model::ingress::BackendProtocol;
use stack_model::inventory::{AnonymousMount, AnonymousVolume, Inventory, StandbyCopy, VolumeIdentity};
use stack_model::spec::{MountSource, PublishMode};
use stack_model::{AssignedTask, Health, Milliseconds, ServiceKey, TaskId, Timestamp};

/// What a running container does, selected by the first word of its command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    /// Anything else: it runs until it is stopped.
    Serve,
    /// `exit CODE MILLISECONDS`: exits this long after each start.
    Exit(i32, Milliseconds),
    /// `sicken MILLISECONDS`: fails its health check this long after each start.
    Sicken(Milliseconds),
    /// `linger MILLISECONDS`: takes this long to stop.
    Linger(Milliseconds),
    /// `reject`: its host can never run it.
    Reject,
    /// `unpullable`: pulling its image fails with a transient error.
    Unpullable,
}

impl Behaviour {
    #[must_use]
    pub fn of(assigned: &AssignedTask) -> Self {
        let words: Vec<&str> = assigned.spec.container.command.iter().flatten().map(String::as_str).collect();
        let number = |index: usize| words.get(index).and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
        match words.first() {
            Some(&"exit") => Self::Exit(i32::try_from(number(1)).unwrap_or(1), Milliseconds(number(2))),
            Some(&"sicken") => Self::Sicken(Milliseconds(number(1))),
            Some(&"linger") => Self::Linger(Milliseconds(number(1))),
            Some(&"reject") => Self::Reject,
            Some(&"unpullable") => Self::Unpullable,
            _ => Self::Serve,
        }
    }
}

/// Faults injected into the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Faults {
    /// Every image pull fails.
    pub registry_is_down: bool,
    /// Creating anything fails.
    pub disk_is_full: bool,
    /// Every container is permanently rejected.
    pub rejects_everything: bool,
}

#[derive(Debug, Clone)]
struct Container {
    id: String,
    assigned: AssignedTask,
    state: ObservedState,
    /// The start count, which identifies the container's incarnation.
    starts: u64,
    /// For a sidecar, the incarnation of its partner at its start.
    joined: Option<u64>,
    /// The name of its anonymous volume.
    anonymous: Option<String>,
    /// The volume was inherited, or the container has run. Until then nothing reports it.
    uses_anonymous: bool,
}

/// The path of the anonymous volume that the command `keep` has.
const KEPT_PATH: &str = "/data";

/// A volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FakeVolume {
    /// The identity reported to the controllers.
    pub identity: VolumeIdentity,
    /// Its data: the number of rows.
    pub rows: u64,
    /// Set for an anonymous volume, once a container on this host has run with it.
    pub mount: Option<AnonymousMount>,
    /// See [`AnonymousVolume::revision`].
    pub revision: Option<u64>,
}

/// A complete standby copy.
#[derive(Debug, Clone, Default)]
pub struct FakeStandby {
    pub volumes: BTreeMap<String, FakeVolume>,
    /// The time of its last round.
    pub taken_at: Timestamp,
}

impl FakeStandby {
    /// The copy as reported to the controllers.
    #[must_use]
    pub fn reported(&self) -> StandbyCopy {
        let volumes = self.volumes.iter().map(|(name, volume)| (name.clone(), volume.identity.clone()));
        StandbyCopy { volumes: volumes.collect(), taken_at: Some(self.taken_at), replicas: Default::default() }
    }
}

/// An in-memory host.
#[derive(Debug, Clone, Default)]
pub struct FakeHost {
    containers: BTreeMap<TaskId, Container>,
    images: BTreeSet<String>,
    made: u32,
    pub volumes: BTreeMap<String, FakeVolume>,
    /// See [`Inventory::removed`].
    pub removed: BTreeSet<String>,
    pub standbys: BTreeMap<String, FakeStandby>,
    pub problem: Faults,
    /// See [`Observed::open_files`].
    pub open_files: Option<u64>,
}

/// Whether a task's command has this word.
#[must_use]
pub fn does(assigned: &AssignedTask, word: &str) -> bool {
    assigned.spec.container.command.iter().flatten().any(|argument| argument == word)
}

impl Container {
    /// The command `write` writes to its relative mounts, and `keep` has an anonymous volume.
    fn volumes(&self) -> stack_agent::ObservedVolumes {
        let spec = &self.assigned.spec;
        let has_written = does(&self.assigned, "write") && self.state != ObservedState::Created;
        let written = spec.container.relative_mounts.keys().filter(|_| has_written);
        stack_agent::ObservedVolumes {
            written: written.filter_map(|key| spec.volumes.get(key)?.name.clone()).collect(),
            anonymous: self.uses_anonymous.then(|| KEPT_PATH.to_owned()).into_iter().collect(),
            heir: self.uses_anonymous.then(|| stack_agent::reconcile::plan::slot_name(&self.assigned)),
            writes: written_volumes(&self.assigned).collect(),
            host_paths: BTreeMap::new(),
        }
    }

    fn names(&self) -> impl Iterator<Item = String> {
        volume_names(&self.assigned).chain(self.anonymous.clone())
    }
}

/// The named volumes that a task mounts without `:ro`.
pub fn written_volumes(assigned: &AssignedTask) -> impl Iterator<Item = String> {
    assigned.spec.container.mounts.iter().filter(|mount| !mount.read_only).filter_map(|mount| {
        let MountSource::Volume { name: Some(key), .. } = &mount.source else { return None };
        assigned.spec.volumes.get(key)?.name_for(assigned.slot).map(Into::into)
    })
}

fn volume_names(assigned: &AssignedTask) -> impl Iterator<Item = String> {
    assigned.spec.volumes.values().filter_map(|volume| volume.name_for(assigned.slot)).map(Into::into)
}

impl FakeHost {
    /// A snapshot of the host's state.
    #[must_use]
    pub fn observe(&self) -> Observed {
        let containers = self.containers.iter().map(|(task, container)| {
            let ports = container.assigned.spec.ports.iter();
            let ports = ports.filter_map(|port| port.published.map(|number| (number, port.protocol.as_str())));
            let observed = ObservedContainer {
                id: container.id.clone(),
                state: container.state.clone(),
                ports: ports.collect(),
                volumes: container.volumes(),
                is_paused: false,
                was_stopped: false,
                complaint: matches!(container.state, ObservedState::Running { health: Some(Health::Unhealthy), .. })
                    .then(|| "the ledger is locked".to_owned()),
            };
            (*task, observed)
        });
        Observed {
            containers: containers.collect(),
            inventory: self.inventory(),
            open_files: self.open_files,
            ..Observed::default()
        }
    }

    fn inventory(&self) -> Inventory {
        let volumes = self.volumes.iter().map(|(name, volume)| (name.clone(), volume.identity.clone()));
        let standbys = self.standbys.iter().map(|(name, copy)| (name.clone(), copy.reported())).collect();
        let anonymous = self.volumes.iter().filter_map(|(name, volume)| {
            let users = self.containers.iter().filter(|(_, container)| container.anonymous.as_ref() == Some(name));
            let task = users.map(|(task, _)| *task).max();
            Some((name.clone(), AnonymousVolume { mount: volume.mount.clone()?, task, revision: volume.revision }))
        });
        let runs_with = |name: &String| {
            let running = self.containers.values().filter(|one| matches!(one.state, ObservedState::Running { .. }));
            running.flat_map(Container::names).any(|other| other == *name)
        };
        let empty = self.volumes.iter().filter(|(name, volume)| volume.rows == 0 && !runs_with(name));
        Inventory {
            volumes: volumes.collect(),
            removed: self.removed.clone(),
            standbys,
            anonymous: anonymous.collect(),
            empty: empty.map(|(name, _)| name.clone()).collect(),
            mounts: BTreeMap::new(),
            images: Default::default(),
        }
    }

    /// Whether any container, running or exited, uses a volume.
    #[must_use]
    pub fn is_in_use(&self, name: &str) -> bool {
        self.containers.values().any(|container| container.names().any(|other| other == name))
    }

    /// The anonymous volume of a task's container.
    #[must_use]
    pub fn anonymous(&self, task: TaskId) -> Option<&String> {
        self.containers.get(&task)?.anonymous.as_ref()
    }

    /// The anonymous volume for a new container: the claimed one, that of the slot's last container, or a new one.
    fn inherit(&self, task: TaskId, assigned: &AssignedTask) -> String {
        let claim = assigned.claim.clone().unwrap_or_default();
        let of_slot = || {
            let all = self.containers.iter().rev();
            all.filter(|(_, other)| {
                (&other.assigned.service, other.assigned.slot) == (&assigned.service, assigned.slot)
            })
        };
        let previous =
            of_slot().filter_map(|(_, other)| other.anonymous.as_ref()).filter(|name| !claim.stale.contains_key(*name));
        let found =
            claim.anonymous.get(KEPT_PATH).into_iter().chain(previous).find(|name| self.volumes.contains_key(*name));
        let found = found.filter(|_| of_slot().all(|(other, _)| self.incarnation(*other).is_none()));
        found.cloned().unwrap_or_else(|| format!("t{}.own_data", task.bits()))
    }

    fn attach_anonymous(&mut self, task: TaskId) {
        let Some(container) = self.containers.get_mut(&task) else { return };
        let (Some(name), AssignedTask { service, slot, .. }) = (&container.anonymous, &container.assigned) else {
            return;
        };
        let volume = self.volumes.entry(name.clone()).or_default();
        volume.identity.id.get_or_insert_with(|| task.to_string());
        volume.mount = Some(AnonymousMount { service: service.clone(), slot: *slot, path: KEPT_PATH.to_owned() });
        container.uses_anonymous = true;
    }

    /// Creates a task's missing volumes and increments their generations.
    fn claim_volumes(&mut self, task: TaskId, assigned: &AssignedTask) {
        let claimed = stack_agent::claimed_volumes(assigned);
        for name in volume_names(assigned) {
            self.removed.remove(&name);
            let is_stale = |volume: &FakeVolume| {
                assigned.claim.as_ref().is_some_and(|claim| claim.rejects(&name, &volume.identity))
            };
            if let Some(stale) = self.volumes.get(&name).filter(|volume| is_stale(volume)).cloned() {
                self.volumes.remove(&name);
                self.volumes.insert(format!("{name}.superseded-{}", self.made), stale);
            }
            let claim = assigned.claim.as_ref().filter(|_| claimed.contains(&name));
            let identity = &mut self.volumes.entry(name).or_default().identity;
            identity.id.get_or_insert_with(|| task.to_string());
            identity.generation = identity.generation.max(claim.map_or(0, |claim| claim.generation));
        }
    }

    /// The service of each container, and whether it runs.
    pub fn containers(&self) -> impl Iterator<Item = (TaskId, &ServiceKey, bool)> {
        self.containers.iter().map(|(task, container)| {
            (*task, &container.assigned.service, matches!(container.state, ObservedState::Running { .. }))
        })
    }

    /// The task of a container.
    #[must_use]
    pub fn assigned(&self, task: TaskId) -> Option<&AssignedTask> {
        self.containers.get(&task).map(|container| &container.assigned)
    }

    /// The tasks whose containers run.
    pub fn running(&self) -> impl Iterator<Item = &AssignedTask> {
        let running = |container: &&Container| matches!(container.state, ObservedState::Running { .. });
        self.containers.values().filter(running).map(|container| &container.assigned)
    }

    /// The incarnation and behaviour of the task's container, or `None` if it is not running.
    #[must_use]
    pub fn incarnation(&self, task: TaskId) -> Option<(u64, Behaviour, bool)> {
        let container = self.containers.get(&task)?;
        let ObservedState::Running { health, .. } = container.state else { return None };
        Some((container.starts, Behaviour::of(&container.assigned), health.is_some()))
    }

    /// A running sidecar whose partner has exited since its start.
    #[must_use]
    pub fn stranded_sidecar(&self) -> Option<TaskId> {
        self.containers.iter().filter(|(task, _)| self.incarnation(**task).is_some()).find_map(|(task, container)| {
            let partner = container.assigned.spec.partner_task(*task, &container.assigned.service.service)?;
            (self.incarnation(partner).map(|(incarnation, ..)| incarnation) != container.joined).then_some(*task)
        })
    }

    /// The minimum duration of a step. For a stop, it depends on the container's behaviour.
    #[must_use]
    pub fn min_time(&self, step: &Step) -> Milliseconds {
        match step {
            Step::Pull { assigned, .. } if self.images.contains(&assigned.spec.container.image.reference) => {
                Milliseconds(1)
            }
            Step::Pull { .. } => Milliseconds(40),
            Step::Create { .. } => Milliseconds(5),
            Step::Start { .. } => Milliseconds(4),
            Step::Stop { task, .. } => match self.containers.get(task).map(|found| Behaviour::of(&found.assigned)) {
                Some(Behaviour::Linger(time)) => time,
                _ => Milliseconds(6),
            },
            Step::Remove { .. } => Milliseconds(3),
        }
    }

    /// Executes a step, failing as a real host would.
    pub fn perform(&mut self, step: &Step, now: Timestamp) -> Result<(), StepFailure> {
        let later = |message: String| Err(StepFailure { message, may_heal: true });
        let never = |message: String| Err(StepFailure { message, may_heal: false });
        match step {
            Step::Pull { assigned, .. } => {
                let image = &assigned.spec.container.image.reference;
                if Behaviour::of(assigned) == Behaviour::Unpullable {
                    return later(format!("cannot pull `{image}`: the registry answers 503"));
                }
                if self.problem.registry_is_down && !self.images.contains(image) {
                    return later(format!("cannot pull `{image}`: the registry does not answer"));
                }
                self.images.insert(image.clone());
                if assigned.held && self.problem.disk_is_full {
                    return later("the disk is full".to_owned());
                }
            }
            Step::Create { task, assigned, .. } => {
                let image = &assigned.spec.container.image.reference;
                if Behaviour::of(assigned) == Behaviour::Reject || self.problem.rejects_everything {
                    return never(format!("image `{image}` is for another processor"));
                }
                if self.problem.disk_is_full {
                    return later("no space left on the device".to_owned());
                }
                if !self.images.contains(image) {
                    return later(format!("image `{image}` is not here"));
                }
                if let Some(name) = assigned.claim.as_ref().and_then(|claim| claim.missing(&self.inventory())) {
                    return later(format!("volume `{name}` is missing"));
                }
                if !self.containers.contains_key(task) {
                    self.claim_volumes(*task, assigned);
                    self.made = self.made.saturating_add(1);
                    let container = Container {
                        id: format!("container-{}-{}", task.short(), self.made),
                        assigned: AssignedTask::clone(assigned),
                        state: ObservedState::Created,
                        starts: 0,
                        joined: None,
                        anonymous: does(assigned, "keep").then(|| self.inherit(*task, assigned)),
                        uses_anonymous: false,
                    };
                    let is_heir = container.anonymous.as_ref().is_some_and(|name| self.volumes.contains_key(name));
                    self.containers.insert(*task, container);
                    if is_heir {
                        self.attach_anonymous(*task);
                    }
                }
            }
            Step::Start { task, container, .. } => {
                let Some(found) = self.containers.get(task).filter(|found| found.id == *container) else {
                    return later(format!("there is no container {container}"));
                };
                if matches!(found.state, ObservedState::Running { .. }) {
                    return Ok(());
                }
                if let Some(port) = self.taken_port(*task, &found.assigned) {
                    return later(format!("port {port} is taken by another container"));
                }
                let partner = found.assigned.spec.partner_task(*task, &found.assigned.service.service);
                let joined = partner.and_then(|partner| self.incarnation(partner)).map(|(incarnation, ..)| incarnation);
                if partner.is_some() && joined.is_none() {
                    return later("its partner is not running".to_owned());
                }
                let has_check = found.assigned.spec.container.healthcheck.is_some();
                self.made = self.made.saturating_add(1);
                let pid = self.made.saturating_add(1000);
                self.attach_anonymous(*task);
                if let Some(found) = self.containers.get_mut(task) {
                    found.starts = found.starts.saturating_add(1);
                    found.joined = joined;
                    let health = has_check.then_some(Health::Starting);
                    found.state = ObservedState::Running { pid, since: now, health };
                    let generation = found.assigned.claim.as_ref().map_or(0, |claim| claim.generation).max(1);
                    for name in found.volumes().written {
                        let volume = self.volumes.get_mut(&name).filter(|volume| volume.identity.generation == 0);
                        volume.into_iter().for_each(|volume| volume.identity.generation = generation);
                    }
                }
            }
            Step::Stop { task, container, .. } => {
                let Some(found) = self.containers.get(task).filter(|found| found.id == *container) else {
                    return Ok(());
                };
                let incarnation = found.starts;
                self.end(*task, incarnation, 143, now);
            }
            Step::Remove { task, container } => {
                if self.containers.get(task).is_some_and(|found| found.id == *container) {
                    self.containers.remove(task);
                }
            }
        }
        Ok(())
    }

    /// A port of this task that a running container already holds. Tasks of one stack share their ports unless those
    /// are exclusive.
    fn taken_port(&self, task: TaskId, assigned: &AssignedTask) -> Option<u16> {
        let others = self
            .containers
            .iter()
            .filter(|(other, container)| **other != task && matches!(container.state, ObservedState::Running { .. }));
        others
            .flat_map(|(_, other)| other.assigned.spec.ports.iter().map(move |port| (other, port)))
            .find(|(other, theirs)| {
                assigned.spec.ports.iter().any(|port| {
                    let shared = other.assigned.service.stack == assigned.service.stack
                        && [port.mode, theirs.mode].contains(&PublishMode::Ingress)
                        && (port.mode == theirs.mode
                            || !(assigned.addresses.is_empty() || other.assigned.addresses.is_empty()));
                    port.published == theirs.published && port.protocol == theirs.protocol && !shared
                })
            })
            .and_then(|(_, port)| port.published)
    }

    /// Exits the container's main process if it is still in this incarnation. Returns whether it was.
    pub fn end(&mut self, task: TaskId, incarnation: u64, code: i32, now: Timestamp) -> bool {
        let Some(container) = self.containers.get_mut(&task).filter(|container| container.starts == incarnation) else {
            return false;
        };
        let ObservedState::Running { since, .. } = container.state else { return false };
        container.state =
            ObservedState::Exited { code, out_of_memory: false, started: since, finished: now.max(since) };
        true
    }

    /// Sets the container's health if it is still in this incarnation. Returns whether it was.
    pub fn set_health(&mut self, task: TaskId, incarnation: u64, verdict: Health) -> bool {
        let Some(container) = self.containers.get_mut(&task).filter(|container| container.starts == incarnation) else {
            return false;
        };
        match &mut container.state {
            ObservedState::Running { health: health @ Some(_), .. } => {
                *health = Some(verdict);
                true
            }
            _ => false,
        }
    }

    /// Simulates a power cut: all processes exit and the disk is preserved.
    pub fn lose_power(&mut self, now: Timestamp) {
        let incarnations: Vec<(TaskId, u64)> =
            self.containers.iter().map(|(task, container)| (*task, container.starts)).collect();
        for (task, incarnation) in incarnations {
            self.end(task, incarnation, 137, now);
        }
    }
}

/// [`FakeHost`] behind the agent's own trait, with the real clock.
#[derive(Debug, Default)]
pub struct SharedFakeHost(Mutex<FakeHost>);

impl SharedFakeHost {
    pub fn lock(&self) -> MutexGuard<'_, FakeHost> {
        self.0.lock()
    }
}

impl Host for SharedFakeHost {
    async fn probe(&self, _address: std::net::SocketAddr, _protocol: Option<&BackendProtocol>) -> Option<PortFault> {
        None
    }

    async fn observe(&self) -> Observed {
        self.lock().observe()
    }

    // The fake host never prunes volumes.
    fn keep_volumes(&self, _assignment: &stack_model::Assignment) {}

    async fn execute(&self, step: &Step) -> Result<(), StepFailure> {
        self.lock().perform(step, stack_agent::reconcile::now())
    }

    async fn apply_networks(&self, _networks: &HostNetworks) -> Result<(), StepFailure> {
        Ok(())
    }
}
