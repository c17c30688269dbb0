//! Pure. A generated Compose project, and the stores that its mounts stand for.

use serde::{Deserialize, Serialize};

use crate::rows::Store;

/// A relative mount that lies within [`OUTER`].
pub const NESTED: &str = "data/up";
pub const OUTER: &str = "data";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Project {
    pub name: String,
    pub services: Vec<Service>,
    pub volumes: Vec<Volume>,
    /// Keeps tasks off the first host, so that it can lose its disk.
    pub spares_first_host: bool,
    /// The content of the shipped files.
    pub shipped: u32,
    /// Standby copies are promoted automatically, and services call `fsync`.
    #[serde(default)]
    pub failover: Option<Mode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Mode {
    Rounds,
    Sync,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Service {
    /// Its identity for the user, which a rename does not change.
    pub role: u32,
    pub name: String,
    pub kind: Kind,
    pub replicas: u32,
    pub mounts: Vec<Mount>,
    /// Stands for any change of the image or the environment.
    pub revision: u32,
    /// It writes for a while after SIGTERM, as a database does.
    pub stops_slowly: bool,
    /// It writes only after SIGTERM, as Redis does with its dump.
    #[serde(default)]
    pub saves_at_shutdown: bool,
    pub starts_first: bool,
    pub pre_start: bool,
    pub canary: bool,
    /// It exits with an error after its first row.
    #[serde(default)]
    pub crashes: bool,
    /// The role of an older service, so that there is no cycle.
    #[serde(default)]
    pub depends_on: Option<u32>,
    #[serde(default)]
    pub placement: Option<Placement>,
}

/// A rule that may keep a service from those that it shares storage with.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Placement {
    /// On `node2`.
    Pinned,
    /// Anywhere but on `node2`.
    Excluded,
    /// At most one replica on each host.
    Spread,
    /// It only reads, as a log shipper does: `stack volume ls` would not list the copies with its rows.
    Global,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Kind {
    Server,
    Job,
    Sidecar { partner_role: u32 },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Mount {
    pub source: Source,
    pub read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Source {
    /// An index of [`Project::volumes`].
    Named(usize),
    Anonymous,
    /// `site` has shipped files, the others are missing on the client.
    Relative(String),
    Absolute(String),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Volume {
    pub key: String,
    pub per_replica: bool,
    pub standby: bool,
    pub backup: bool,
}

/// A directory in which a task finds the rows of a store.
pub struct Access {
    pub directory: String,
    pub store: Store,
    pub writes: bool,
}

impl Source {
    pub fn target(&self) -> String {
        match self {
            Self::Named(index) => format!("/volume{index}"),
            Self::Anonymous => "/scratch".to_owned(),
            Self::Relative(path) | Self::Absolute(path) => format!("/{}", path.replace('/', "-")),
        }
    }
}

impl Project {
    pub fn key(&self, service: &Service) -> String {
        format!("{}/{}", self.name, service.name)
    }

    pub fn with_role(&self, role: u32) -> Option<&Service> {
        self.services.iter().find(|service| service.role == role)
    }

    /// The service that determines the number of replicas of this one.
    pub fn leader_of<'a>(&'a self, service: &'a Service) -> &'a Service {
        match service.kind {
            Kind::Sidecar { partner_role } => self.with_role(partner_role).unwrap_or(service),
            Kind::Server | Kind::Job => service,
        }
    }

    /// What a user expects the task in `slot` to reach.
    pub fn accesses(&self, service: &Service, slot: &str) -> Vec<Access> {
        let volume = |key: &str| Store::volume(&format!("{}_{}", self.name, key.replace('/', "-")));
        let mut accesses = Vec::new();
        for Mount { source, read_only } in &service.mounts {
            let directory = source.target();
            let store = match source {
                Source::Named(index) => match &self.volumes[*index] {
                    Volume { key, per_replica: true, .. } => volume(&format!("{key}.{slot}")),
                    Volume { key, .. } => volume(key),
                },
                Source::Anonymous => Store::anonymous(&self.key(service), slot),
                Source::Relative(path) => volume(path),
                Source::Absolute(path) => Store::host_path(path),
            };
            if *source == Source::Relative(OUTER.to_owned()) {
                accesses.push(Access { directory: format!("/{NESTED}"), store: volume(NESTED), writes: false });
            }
            accesses.push(Access { directory, store, writes: !read_only });
        }
        accesses
    }

    /// The stores of the task in `slot`.
    pub fn stores(&self, service: &Service, slot: u32) -> Vec<Store> {
        self.accesses(service, &slot.to_string()).into_iter().map(|access| access.store).collect()
    }

    /// Drops what `stack check` would reject, so that generators and edits need not know the rules.
    pub fn normalize(&mut self) {
        let servers = self.services.iter().filter(|service| service.kind == Kind::Server && !service.is_global());
        let servers: Vec<u32> = servers.map(|service| service.role).collect();
        for service in &mut self.services {
            if matches!(service.kind, Kind::Sidecar { partner_role } if !servers.contains(&partner_role)) {
                service.kind = Kind::Server;
            }
            if service.kind != Kind::Server {
                (service.replicas, service.pre_start, service.starts_first) = (1, false, false);
                service.placement = None;
            }
            let is_job = service.kind == Kind::Job;
            let mut seen = Vec::new();
            service.mounts.retain_mut(|mount| {
                let is_anonymous = mount.source == Source::Anonymous;
                mount.read_only &= !is_anonymous;
                let is_kept = !(seen.contains(&mount.source) || is_job && is_anonymous);
                seen.push(mount.source.clone());
                is_kept
            });
            let has_one_writer = |mount: &Mount| match mount.source {
                Source::Named(index) => self.volumes[index].per_replica,
                Source::Anonymous => true,
                Source::Relative(_) | Source::Absolute(_) => false,
            };
            if service.is_global() {
                service.replicas = 1;
                service.mounts.retain(|mount| !has_one_writer(mount));
                service.mounts.iter_mut().for_each(|mount| mount.read_only = true);
            }
            service.canary &= service.placement != Some(Placement::Spread);
            service.canary &= service.replicas > 1 && !service.mounts.iter().any(has_one_writer);
        }
    }

    /// Whether the volume can have a standby copy: replicas need a volume each for that.
    pub fn can_have_standby(&self, index: usize) -> bool {
        let mut users = self.services.iter().filter(|service| service.mounts_volume(index));
        self.volumes[index].per_replica
            || users.all(|service| self.leader_of(service).replicas == 1 && !service.is_global())
    }
}

impl Service {
    pub fn is_global(&self) -> bool {
        self.placement == Some(Placement::Global)
    }

    pub fn mounts_volume(&self, index: usize) -> bool {
        self.mounts.iter().any(|mount| mount.source == Source::Named(index))
    }
}
