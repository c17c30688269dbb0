//! Pure. The case of a seed.
//!
//! Each seed enables a random subset of the features and of the actions (swarm testing). With few of them, a case repeats
//! and combines them, which a uniform choice among all would rarely do.

use super::Case;
use super::edit::Edit;
use super::project::{Kind, Mount, NESTED, OUTER, Placement, Project, Service, Source, Volume};
use super::random::Random;
use super::step::{Action, Chore, DeployFlag, Fault, Host, Pace, Recovery, RolloutVerb, Step};

const SERVICE_NAMES: [&str; 4] = ["ledger", "web", "mailer", "indexer"];
const VOLUME_KEYS: [&str; 3] = ["rows", "files", "queue"];

#[derive(Clone, Copy, PartialEq)]
enum Storage {
    Named,
    Anonymous,
    Relative,
    Shipped,
    Nested,
    Absolute,
}

#[derive(Clone, Copy, PartialEq)]
enum Feature {
    ReadOnly,
    Replicas,
    PerReplica,
    Sidecars,
    Jobs,
    PreStart,
    Standby,
    SlowStop,
    StartFirst,
    Canary,
    Haste,
}

/// A family of actions.
#[derive(Clone, Copy, PartialEq)]
enum Theme {
    Update,
    Rename,
    Reshape,
    Scale,
    Stop,
    Restart,
    Remove,
    Rollback,
    OneOff,
    Move,
    Restore,
    ScheduledBackup,
    CleanUp,
    Drain,
    Roles,
    ReplaceHost,
    Disaster,
    Chore,
    Outage,
}

/// What the operator does about a broken host, apart from waiting.
#[derive(Clone, Copy, PartialEq)]
enum Remedy {
    Promote,
    Restore,
    Forget,
    Remove,
    CarryOn,
}

// The chance in percent that a seed enables each.
const STORAGE: &[(Storage, usize)] = &[
    (Storage::Named, 70),
    (Storage::Anonymous, 30),
    (Storage::Relative, 20),
    (Storage::Shipped, 40),
    (Storage::Nested, 12),
    (Storage::Absolute, 15),
];
const FEATURES: &[(Feature, usize)] = &[
    (Feature::ReadOnly, 35),
    (Feature::Replicas, 25),
    (Feature::PerReplica, 20),
    (Feature::Sidecars, 20),
    (Feature::Jobs, 20),
    (Feature::PreStart, 20),
    (Feature::Standby, 30),
    (Feature::SlowStop, 50),
    (Feature::StartFirst, 25),
    (Feature::Canary, 30),
    (Feature::Haste, 45),
];
const THEMES: &[(Theme, usize)] = &[
    (Theme::Update, 15),
    (Theme::Rename, 20),
    (Theme::Reshape, 20),
    (Theme::Scale, 20),
    (Theme::Stop, 25),
    (Theme::Restart, 12),
    (Theme::Remove, 25),
    (Theme::Rollback, 12),
    (Theme::OneOff, 10),
    (Theme::Move, 25),
    (Theme::Restore, 25),
    (Theme::ScheduledBackup, 12),
    (Theme::CleanUp, 15),
    (Theme::Drain, 20),
    (Theme::Roles, 8),
    (Theme::ReplaceHost, 25),
    (Theme::Disaster, 25),
    (Theme::Chore, 10),
    (Theme::Outage, 55),
];
/// What services are taken down for, with any seed.
const MAINTENANCE: &[Theme] =
    &[Theme::Move, Theme::Restore, Theme::CleanUp, Theme::Drain, Theme::ReplaceHost, Theme::Disaster, Theme::Outage];
const FAULTS: &[(Fault, usize)] = &[
    (Fault::PowerOff, 50),
    (Fault::Freeze, 25),
    (Fault::Partition, 40),
    (Fault::DeadDaemon, 30),
    (Fault::FullDisk, 15),
];
const REMEDIES: &[(Remedy, usize)] =
    &[(Remedy::Promote, 50), (Remedy::Restore, 30), (Remedy::Forget, 45), (Remedy::Remove, 30), (Remedy::CarryOn, 50)];

struct Generator {
    random: Random,
    sources: Vec<Source>,
    features: Vec<Feature>,
    themes: Vec<Theme>,
    faults: Vec<Fault>,
    remedies: Vec<Remedy>,
    next_role: u32,
    controllers: usize,
}

impl Case {
    pub fn generate(seed: u64) -> Self {
        let mut random = Random(seed);
        let (storage, features) = (random.subset(STORAGE, 1), random.subset(FEATURES, 0));
        let (themes, faults) = (random.subset(THEMES, 2), random.subset(FAULTS, 1));
        let mut remedies = random.subset(REMEDIES, 1);
        remedies.retain(|remedy| *remedy != Remedy::Promote || features.contains(&Feature::Standby));
        let volumes = 1 + random.below(VOLUME_KEYS.len());
        let sources = storage.iter().flat_map(|storage| sources(*storage, volumes)).collect();
        let controllers = if random.percent(30) { 3 } else { 1 };
        let mut generator =
            Generator { random, sources, features, themes, faults, remedies, next_role: 0, controllers };
        let mut project = generator.project(volumes);
        let hosts = if project.spares_first_host { 4 } else { 3 + generator.random.below(2) };
        let mut steps = generator.steps();
        if generator.random.percent(25) {
            steps.insert(generator.random.below(steps.len()), generator.failed_release());
        }
        if generator.random.percent(35) {
            generator.add_dependencies(&mut project);
        }
        // Shipped files bind a service to its host only from the first write on.
        if generator.random.percent(if storage.contains(&Storage::Shipped) { 45 } else { 10 }) {
            project.services.iter_mut().for_each(|service| service.saves_at_shutdown = generator.random.percent(85));
        }
        if generator.random.percent(12) {
            let action = Action::Upgrade { loses_leader: generator.random.percent(40) };
            steps.insert(generator.random.below(steps.len()), Step { action, pace: Pace::Settle });
        }
        Self { hosts, controllers, project, steps }
    }

    /// A case in which placement rules keep services apart, so that their volumes have current copies on several hosts.
    pub fn generate_apart(seed: u64) -> Self {
        use Placement::{Excluded, Global, Pinned, Spread};
        let mut random = Random(seed);
        loop {
            let mut case = Self::generate(random.below(usize::MAX) as u64);
            let mut servers = case.project.services.iter_mut().filter(|service| service.kind == Kind::Server);
            let (Some(one), Some(other)) = (servers.next(), servers.next()) else { continue };
            let Some(shared) = one.mounts.iter().find(|mount| mount.source != Source::Anonymous) else { continue };
            other.mounts.push(shared.clone());
            (one.placement, other.placement) = random.pick(&[
                (Some(Pinned), Some(Excluded)),
                (Some(Excluded), Some(Pinned)),
                (None, Some(Spread)),
                (None, Some(Global)),
            ]);
            if other.placement == Some(Spread) {
                other.replicas = 2;
            }
            // Such a volume has one copy, so one of the services would wait for it.
            case.project.volumes.iter_mut().for_each(|volume| volume.per_replica = false);
            case.project.normalize();
            return case;
        }
    }
}

fn sources(storage: Storage, volumes: usize) -> Vec<Source> {
    let relative = |path: &str| Source::Relative(path.to_owned());
    match storage {
        Storage::Named => (0..volumes).map(Source::Named).collect(),
        Storage::Anonymous => vec![Source::Anonymous],
        Storage::Relative => vec![relative("state")],
        Storage::Shipped => vec![relative("site")],
        Storage::Nested => vec![relative(OUTER), relative(NESTED)],
        Storage::Absolute => vec![Source::Absolute("srv".to_owned())],
    }
}

impl Generator {
    /// True with this chance in percent, if the seed has the feature.
    fn uses(&mut self, feature: Feature, chance: usize) -> bool {
        self.features.contains(&feature) && self.random.percent(chance)
    }

    fn maybe_index(&mut self, chance: usize) -> Option<usize> {
        self.random.percent(chance).then(|| self.random.index())
    }

    fn project(&mut self, volumes: usize) -> Project {
        let volumes = VOLUME_KEYS[..volumes].iter().map(|key| Volume {
            key: (*key).to_owned(),
            per_replica: self.uses(Feature::PerReplica, 60),
            standby: self.uses(Feature::Standby, 80),
            backup: self.themes.contains(&Theme::ScheduledBackup),
        });
        let volumes = volumes.collect();
        let services = (0..self.random.pick(&[1, 1, 2, 2, 3, 3, 4])).map(|_| self.service()).collect();
        // The only controller cannot be lost for good, nor can a task on it outlive its host.
        let spares_first_host = self.controllers == 1 && self.random.percent(90);
        let mut project =
            Project { name: "shop".to_owned(), services, volumes, spares_first_host, shipped: 1, failover: None };
        project.normalize();
        project
    }

    fn service(&mut self) -> Service {
        let role = self.next_role;
        self.next_role += 1;
        let kind = if role > 0 && self.uses(Feature::Sidecars, 50) {
            Kind::Sidecar { partner_role: 0 }
        } else if role > 0 && self.uses(Feature::Jobs, 50) {
            Kind::Job
        } else {
            Kind::Server
        };
        Service {
            role,
            name: SERVICE_NAMES.get(role as usize).map_or_else(|| format!("extra{role}"), |name| (*name).to_owned()),
            kind,
            replicas: if self.uses(Feature::Replicas, 60) { self.random.pick(&[2, 2, 3]) } else { 1 },
            mounts: (0..self.random.pick(&[1, 1, 2, 2, 3])).map(|_| self.mount(role > 0)).collect(),
            revision: 1,
            stops_slowly: self.uses(Feature::SlowStop, 70),
            saves_at_shutdown: false,
            starts_first: self.uses(Feature::StartFirst, 70),
            pre_start: self.uses(Feature::PreStart, 60),
            canary: self.uses(Feature::Canary, 60),
            crashes: false,
            depends_on: None,
            placement: None,
        }
    }

    /// A sidecar starts with its partner, so it has none of its own.
    fn add_dependencies(&mut self, project: &mut Project) {
        let mut older = Vec::new();
        for service in project.services.iter_mut().filter(|service| !matches!(service.kind, Kind::Sidecar { .. })) {
            service.depends_on = (!older.is_empty()).then(|| self.random.pick(&older));
            older.push(service.role);
        }
    }

    fn mount(&mut self, may_be_read_only: bool) -> Mount {
        Mount {
            source: self.random.pick(&self.sources),
            read_only: may_be_read_only && self.uses(Feature::ReadOnly, 50),
        }
    }

    fn steps(&mut self) -> Vec<Step> {
        let (length, mut steps) = (6 + self.random.below(5), Vec::new());
        while steps.len() < length {
            match self.random.pick(&self.themes) {
                Theme::Outage => self.outage(&mut steps),
                theme @ (Theme::Stop | Theme::Remove) => self.downtime(theme, &mut steps),
                theme => steps.extend(self.step(theme)),
            }
        }
        steps
    }

    fn failed_release(&mut self) -> Step {
        let (service, other) = (self.random.index(), self.random.index());
        let edits = [
            Edit::Revise { service },
            Edit::ReviseAll,
            Edit::RenameService { service },
            Edit::RenameVolume { volume: other },
            Edit::AddMount { service, mount: self.mount(false) },
            Edit::RemoveMount { service, mount: other },
        ];
        let recovery = self.random.pick(&[Recovery::Atomic, Recovery::Abort, Recovery::Rollback, Recovery::Redeploy]);
        Step { action: Action::FailRelease { edit: self.random.pick(&edits), service, recovery }, pace: self.pace() }
    }

    /// A fault, what the operator does meanwhile, and its end.
    fn outage(&mut self, steps: &mut Vec<Step>) {
        let (fault, until_noticed) = (self.random.pick(&self.faults), self.random.percent(75));
        let pace = if until_noticed { Pace::Settle } else { Pace::Wait };
        steps.push(Step { action: Action::Break { host: self.host(), fault, until_noticed }, pace });
        let volume = self.random.index();
        let remedy = (!self.remedies.is_empty() && until_noticed && self.random.percent(80))
            .then(|| self.random.pick(&self.remedies));
        let action = match remedy {
            Some(Remedy::Promote) => Some(Action::Promote { volume }),
            Some(Remedy::Restore) => Some(Action::Restore { volume, to: Some(self.random.index()) }),
            Some(Remedy::Forget) => Some(Action::Forget { volume }),
            Some(Remedy::Remove) => {
                let (force, keeps_disk) = (self.random.percent(70), self.random.percent(50));
                Some(Action::ReplaceHost { host: self.host(), force, keeps_disk })
            }
            Some(Remedy::CarryOn) | None => None,
        };
        match action {
            Some(action) => steps.push(Step { action, pace: self.pace() }),
            None if self.random.percent(60) => {
                let theme = self.random.pick(&self.themes);
                steps.extend(self.step(theme));
            }
            None => {}
        }
        steps.push(Step { action: Action::Repair, pace: self.pace() });
    }

    /// The services are stopped or removed, the operator does maintenance, and they usually come back.
    fn downtime(&mut self, theme: Theme, steps: &mut Vec<Step>) {
        steps.extend(self.step(theme));
        for _ in 0..self.random.pick(&[0, 1, 2, 2, 3]) {
            match self.random.pick(MAINTENANCE) {
                Theme::Outage => self.outage(steps),
                other => steps.extend(self.step(other)),
            }
        }
        let starts = theme == Theme::Stop && self.random.percent(50);
        let action = if starts { Action::Start } else { Action::Deploy { edit: None, flag: None } };
        if self.random.percent(85) {
            steps.push(Step { action, pace: self.pace() });
        }
    }

    fn step(&mut self, theme: Theme) -> Option<Step> {
        Some(Step { action: self.action(theme)?, pace: self.pace() })
    }

    fn pace(&mut self) -> Pace {
        if !self.uses(Feature::Haste, 55) {
            return Pace::Settle;
        }
        let delay = self.random.pick(&[30, 100, 250, 600, 1200]);
        let second = Pace::SecondClient { head_start_ms: delay };
        self.random.pick(&[Pace::Wait, Pace::Detach, second, second, Pace::CtrlC { after_ms: delay }])
    }

    fn host(&mut self) -> Host {
        match self.random.below(10) {
            0 => Host::Leader,
            1 | 2 => Host::Any(self.random.index()),
            _ => Host::OfService(self.random.index()),
        }
    }

    fn action(&mut self, theme: Theme) -> Option<Action> {
        let (service, volume, mount) = (self.random.index(), self.random.index(), self.random.index());
        let (host, to, part) = (self.host(), self.maybe_index(70), self.maybe_index(40));
        let replicas = self.random.pick(&[0, 1, 1, 1, 2, 2, 2, 3]);
        let (often, seldom) = (self.random.percent(70), self.random.percent(30));
        let redeploy = Action::Deploy { edit: None, flag: None };
        let choices = match theme {
            Theme::Update => self.deploys(vec![Edit::Revise { service }, Edit::ReviseAll, Edit::ChangeShippedFiles]),
            Theme::Rename => self.deploys(vec![
                Edit::RenameService { service },
                Edit::RenameService { service },
                Edit::RenameVolume { volume },
                Edit::RenameProject,
            ]),
            Theme::Reshape => {
                let edits = vec![
                    Edit::AddService(self.service()),
                    Edit::RemoveService { service },
                    Edit::AddMount { service, mount: self.mount(true) },
                    Edit::AddMount { service, mount: self.mount(false) },
                    Edit::RemoveMount { service, mount },
                    Edit::ToggleReadOnly { service, mount },
                    Edit::SetReplicas { service, replicas: replicas.max(1) },
                    if often { Edit::ToggleStandby { volume } } else { Edit::TogglePerReplica { volume } },
                ];
                self.deploys(edits)
            }
            Theme::Scale => vec![Action::Scale { service, replicas }],
            Theme::Stop => vec![Action::Stop { service: part }],
            Theme::Restart => vec![Action::Restart { service: part }, Action::KillProcess { service }],
            Theme::Remove => vec![Action::RemoveStack],
            Theme::Rollback => {
                let verbs = [RolloutVerb::Pause, RolloutVerb::Resume, RolloutVerb::Promote, RolloutVerb::Abort];
                let mut choices = self.deploys(vec![Edit::ReviseAll]);
                choices.extend([Action::Rollback { service: part }, Action::Rollout(self.random.pick(&verbs))]);
                choices
            }
            Theme::OneOff => vec![Action::RunJob { service }, Action::RunOnce { service }],
            Theme::Move if seldom && self.features.contains(&Feature::Standby) => vec![Action::Failover { volume }],
            Theme::Move => vec![Action::Move { volume, to }],
            Theme::Restore if often => vec![Action::Restore { volume, to }],
            Theme::Restore => vec![Action::BackUp { volume }],
            Theme::ScheduledBackup if often => vec![Action::RestoreBackup { volume, to }],
            Theme::ScheduledBackup => vec![Action::RunBackup { volume }],
            Theme::CleanUp if seldom => vec![Action::Forget { volume }, Action::Promote { volume }],
            Theme::CleanUp => vec![Action::Prune, Action::RemoveVolume { volume, one_host: often }],
            Theme::Drain if seldom => vec![Action::PauseHost(host), Action::Rebalance],
            Theme::Drain => vec![Action::Drain { host, move_volumes: often }, Action::ActivateHosts],
            Theme::Roles => vec![Action::ChangeRole(host)],
            Theme::ReplaceHost => vec![Action::ReplaceHost { host, force: seldom, keeps_disk: !often }],
            Theme::Disaster if self.controllers > 1 => vec![Action::RecoverQuorum],
            Theme::Disaster if often => vec![Action::RestoreCluster],
            Theme::Disaster => vec![Action::BackUpCluster, redeploy],
            Theme::Chore => [
                Chore::Lock,
                Chore::Unlock,
                Chore::Label,
                Chore::PruneImages,
                Chore::CheckImages,
                Chore::RotateCa,
                Chore::RotateToken,
                Chore::ConfirmUpgrade,
                Chore::EncryptNetworks,
                Chore::DecryptNetworks,
            ]
            .map(Action::Chore)
            .to_vec(),
            Theme::Outage => return None,
        };
        Some(self.random.pick(&choices))
    }

    fn deploys(&mut self, edits: Vec<Edit>) -> Vec<Action> {
        let flag = self.random.percent(20).then(|| self.random.pick(&[DeployFlag::Force, DeployFlag::Atomic]));
        edits.into_iter().map(|edit| Action::Deploy { edit: Some(edit), flag }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_of_the_tests_have_first_writes_at_shutdown() {
        let shipped = Mount { source: Source::Relative("site".to_owned()), read_only: false };
        let has_one = |seed: &u64| {
            let mut writers = Case::generate(*seed).project.services;
            writers.retain(|service| service.mounts.contains(&shipped));
            !writers.is_empty()
                && writers.iter().all(|one| one.saves_at_shutdown && one.kind != Kind::Job && !one.pre_start)
        };
        assert!((1..=110).filter(has_one).count() >= 5);
    }

    #[test]
    fn a_seed_gives_one_case_which_survives_its_file() {
        for seed in 0..200 {
            let saved = serde_json::to_string(&Case::generate(seed)).unwrap();
            assert_eq!(serde_json::from_str::<Case>(&saved).unwrap(), Case::generate(seed));
        }
    }
}
