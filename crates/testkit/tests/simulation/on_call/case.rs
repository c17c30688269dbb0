//! A stack file, and the steps of the team that releases it.

use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::RolloutAction;
use stack_model::spec::FailureAction;
use stack_model::{ServiceSpec, StackSpec};
use stack_testkit::dice::Dice;
use stack_testkit::specs::{service, stack};

/// What a service is for, whatever its name. It is also the name of its image.
pub type Role = &'static str;
pub const ROLES: [Role; 3] = ["web", "api", "mail"];

/// The suffix of an image's tag, from which the hosts derive its behaviour.
pub type Fate = &'static str;
pub const WORKS: Fate = "works";
pub const CRASHES: Fate = "crashes";
/// It exits, and is not restarted.
pub const DIES: Fate = "dies";
pub const REJECTED: Fate = "rejected";
pub const UNPLACEABLE: Fate = "unplaceable";
pub const MIGRATION_FAILS: Fate = "migration-fails";
pub const MIGRATION_HANGS: Fate = "migration-hangs";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flag {
    StopFirst,
    AllAtOnce,
    Canary,
    AutomaticRollback,
    Migration,
    NeedsApi,
    Global,
    Renamed,
    Absent,
}

#[derive(Debug, Clone, Copy)]
pub enum Edit {
    Version(Fate),
    Replicas(u32),
    Toggle(Flag),
}

#[derive(Debug, Clone, Copy)]
pub enum Step {
    Edit(Role, Edit),
    Deploy {
        only: Option<Role>,
        atomic: bool,
    },
    Rollback(Option<Role>),
    /// The good release that has this many good ones after it.
    RollbackTo(usize),
    /// `docker service update --force`.
    Force(Role),
    Control(RolloutAction),
    Scale(Role, u32),
    Restart(Role),
    StopAndStart(Role),
    /// The other hosts are up and active afterwards.
    Drain(u64),
    Kill(u64),
    Seconds(u64),
    Rest,
}

pub fn generate(seed: u64) -> Vec<Step> {
    use Flag::{Absent, AllAtOnce, AutomaticRollback, Canary, Global, Migration, NeedsApi, Renamed, StopFirst};
    use RolloutAction::{Abort, Pause, Promote, Resume};
    let mut dice = Dice::new(seed);
    // Swarm testing: few features in each case, so that they meet again and again.
    let flags = [StopFirst, AllAtOnce, Canary, AutomaticRollback, Migration, NeedsApi, Global, Renamed, Absent];
    let flags: Vec<Flag> = flags.into_iter().filter(|_| dice.chance(35)).collect();
    let kinds: Vec<u64> = (0..22).filter(|kind| *kind < 2 || dice.chance(55)).collect();
    let faults = [CRASHES, CRASHES, DIES, REJECTED, UNPLACEABLE, MIGRATION_FAILS, MIGRATION_HANGS];
    let faults = [(); 2].map(|()| *dice.pick(&faults).unwrap());
    let (rest_percent, mut steps) = (dice.between(50, 110), Vec::new());
    for _ in 0..14 {
        let (role, kind) = (*dice.pick(&ROLES).unwrap(), *dice.pick(&kinds).unwrap());
        for role in ROLES.into_iter().filter(|_| kind < 6) {
            let fate = if dice.chance(55) { WORKS } else { *dice.pick(&faults).unwrap() };
            let edits = [
                dice.chance(55).then_some(Edit::Version(fate)),
                dice.chance(20).then(|| Edit::Replicas(dice.between(1, 3).try_into().unwrap())),
                dice.pick(&flags).filter(|_| dice.chance(40)).map(|flag| Edit::Toggle(*flag)),
            ];
            steps.extend(edits.into_iter().flatten().map(|edit| Step::Edit(role, edit)));
        }
        steps.push(match kind {
            0..=5 => Step::Deploy { only: (kind > 2).then_some(role), atomic: dice.chance(25) },
            6..=8 => Step::Rollback((kind == 8).then_some(role)),
            9 | 10 => Step::Control(Abort),
            11 | 12 => Step::Control(Promote),
            13 => Step::Control(Pause),
            14 => Step::Control(Resume),
            15 => Step::Scale(role, dice.below(4).try_into().unwrap()),
            16 => Step::Restart(role),
            17 => Step::StopAndStart(role),
            18 => Step::Drain(dice.between(1, 3)),
            19 => Step::Force(role),
            20 => Step::RollbackTo(dice.below(4).try_into().unwrap()),
            _ => Step::Kill(dice.between(1, 3)),
        });
        steps.push(if dice.chance(rest_percent) { Step::Rest } else { Step::Seconds(dice.below(8)) });
    }
    steps
}

/// A service in the stack file.
#[derive(Clone)]
pub struct Definition {
    pub role: Role,
    version: u32,
    fate: Fate,
    replicas: u32,
    flags: std::collections::BTreeSet<Flag>,
}

impl Definition {
    pub fn new(role: Role) -> Self {
        Self { role, version: 1, fate: WORKS, replicas: 2, flags: [].into() }
    }

    pub fn edit(&mut self, edit: Edit) {
        match edit {
            Edit::Version(fate) => (self.version, self.fate) = (self.version + 1, fate),
            Edit::Replicas(count) => self.replicas = count,
            // The others depend on it.
            Edit::Toggle(Flag::Renamed | Flag::Absent | Flag::NeedsApi) if self.role == "api" => {}
            Edit::Toggle(flag) => self.flags = &self.flags ^ &[flag].into(),
        }
    }

    /// The service and its `pre_start` step.
    pub fn spec(&self) -> StackSpec {
        let (has, mut spec) = (|flag| self.flags.contains(&flag), stack("app", []));
        if has(Flag::Absent) {
            return spec;
        }
        let name = if has(Flag::Renamed) { format!("{}2", self.role) } else { self.role.to_owned() };
        let image = format!("{}:{}-{}", self.role, self.version, self.fate);
        let on = |condition| Dependency { condition, ..Dependency::default() };
        let on_api = has(Flag::NeedsApi).then(|| ("api".parse().unwrap(), on(DependencyCondition::Healthy)));
        let base = || service(&image).monitor(2000).with(|spec| spec.depends_on.extend(on_api.clone()));
        let server = if has(Flag::Global) { base().global() } else { base().replicas(self.replicas) };
        let server = if self.fate == UNPLACEABLE { server.reserve_cpu(99_000) } else { server };
        let server = server.parallelism(u32::from(!has(Flag::AllAtOnce)));
        let mut server = if has(Flag::StopFirst) { server } else { server.start_first() }.spec();
        server.canary = has(Flag::Canary).then_some(1);
        if has(Flag::AutomaticRollback) {
            server.update.failure_action = FailureAction::Rollback;
        }
        if has(Flag::Migration) || [MIGRATION_FAILS, MIGRATION_HANGS].contains(&self.fate) {
            let (step, mut job) = (format!("{name}-pre-start-1"), base().job(1, 0).spec());
            job.labels.insert(ServiceSpec::PRE_START_LABEL.to_owned(), name.clone());
            server.depends_on.insert(step.parse().unwrap(), on(DependencyCondition::Completed));
            spec.services.insert(step.parse().unwrap(), job);
        }
        spec.services.insert(name.parse().unwrap(), server);
        spec
    }
}
