//! Pure. What the read-only commands print with `--format json`. Fields that earlier releases lack have defaults.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use crate::rows::{Probe, Row, Store};

#[derive(Debug, Clone, Deserialize)]
pub struct Node {
    pub name: String,
    pub role: String,
    pub availability: String,
    pub readiness: String,
    /// Milliseconds since the epoch.
    pub readiness_since: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub struct Service {
    /// `STACK/SERVICE`.
    pub key: String,
    pub desired: u32,
    pub ready: u32,
    pub converged: bool,
    pub removing: bool,
    #[serde(default)]
    pub stopped: bool,
    #[serde(default)]
    pub frozen: bool,
    pub unplaced: Option<Value>,
    pub job: Option<Value>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Task {
    pub id: Option<String>,
    pub service: String,
    pub node: Option<String>,
    pub desired: String,
    pub state: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub struct Volume {
    pub name: String,
    /// The hosts whose copies its services use.
    pub nodes: Vec<String>,
    #[serde(default)]
    pub copies: Vec<VolumeCopy>,
    pub anonymous: Option<AnonymousMount>,
    pub services: Vec<String>,
    pub moving: Option<Value>,
    pub standby: Option<Standby>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct VolumeCopy {
    pub node: String,
    pub state: String,
}

#[derive(Debug, Clone, Deserialize)]
pub struct AnonymousMount {
    pub service: String,
    /// `{"replica": N}`.
    pub slot: Value,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Standby {
    pub node: Option<String>,
    /// Milliseconds since the epoch.
    pub taken_at: Option<u64>,
    #[serde(default)]
    pub promoting: bool,
    pub last_failover: Option<Failover>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub struct Failover {
    pub time: u64,
    /// The start of the window of lost writes, if there is one.
    pub lost_since: Option<u64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub struct Status {
    #[serde(default)]
    pub problems: Vec<Value>,
    #[serde(default)]
    pub releases: Vec<Value>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub struct Cluster {
    pub controllers: Vec<Controller>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Controller {
    pub name: String,
    pub voter: bool,
}

/// A copy that `stack volume ls` lists.
#[derive(Debug, Clone)]
pub struct ListedCopy {
    pub volume: String,
    pub host: String,
    /// `None` if its host is out of reach.
    pub rows: Option<Vec<Row>>,
}

/// All that a user can find out at one time.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// Milliseconds since the epoch, at its start.
    pub time: u64,
    /// The same after the last probe.
    pub end: u64,
    pub nodes: Vec<Node>,
    pub services: Vec<Service>,
    pub tasks: Vec<Task>,
    pub volumes: Vec<Volume>,
    pub status: Status,
    pub cluster: Cluster,
    pub probes: Vec<Probe>,
    /// Read only if the tasks lack rows.
    pub copies: Vec<ListedCopy>,
}

impl Node {
    pub fn is_ready(&self) -> bool {
        self.readiness == "ready"
    }

    pub fn is_controller(&self) -> bool {
        self.role == "controller"
    }
}

impl Service {
    pub fn should_run(&self) -> bool {
        self.job.is_none() && !self.stopped && !self.removing
    }

    /// Whether waiting would not change it.
    pub fn is_at_rest(&self) -> bool {
        !self.removing && (self.converged || self.unplaced.is_some() || self.frozen && self.ready >= self.desired)
    }
}

impl Task {
    pub fn is_running(&self) -> bool {
        self.desired == "running" && self.state.starts_with("running")
    }

    pub fn has_ended(&self) -> bool {
        ["complete", "failed", "rejected", "lost"].contains(&self.state.as_str())
    }
}

impl Volume {
    /// The hosts with a copy that stays until a user removes it.
    pub fn hosts(&self) -> BTreeSet<&String> {
        let lasting = self.copies.iter().filter(|copy| copy.state == "current" || copy.state == "kept");
        self.nodes.iter().chain(lasting.map(|copy| &copy.node)).collect()
    }

    pub fn anonymous_store(&self) -> Option<Store> {
        self.anonymous.as_ref().map(|mount| Store::anonymous(&mount.service, &mount.slot["replica"].to_string()))
    }

    pub fn is_at_rest(&self) -> bool {
        self.moving.is_none() && !self.standby.as_ref().is_some_and(|standby| standby.promoting)
    }
}

impl Observation {
    pub fn service(&self, key: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.key == key)
    }

    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name)
    }

    pub fn running(&self, service: &str) -> usize {
        self.tasks.iter().filter(|task| task.service == service && task.is_running()).count()
    }

    /// The last time at which a host was down. A busy machine can cause that without a fault.
    pub fn last_outage(&self) -> u64 {
        let times = self.nodes.iter().map(|node| if node.is_ready() { node.readiness_since } else { self.time });
        times.max().unwrap_or_default()
    }

    pub fn stacks(&self) -> BTreeSet<&str> {
        self.services.iter().filter_map(|service| service.key.split('/').next()).collect()
    }

    /// Whether nothing is under way.
    pub fn is_at_rest(&self) -> bool {
        self.services.iter().all(Service::is_at_rest)
            && self.volumes.iter().all(Volume::is_at_rest)
            && self.tasks.iter().all(|task| task.desired == "running" || task.has_ended())
    }

    /// Whether no earlier command can still take effect.
    pub fn is_healthy(&self) -> bool {
        let is_done = |service: &Service| service.converged && !service.frozen;
        self.is_at_rest()
            && self.status.releases.is_empty()
            && self.services.iter().all(is_done)
            && self.nodes.iter().all(Node::is_ready)
    }
}

impl Status {
    /// The text of each problem.
    pub fn texts(&self) -> impl Iterator<Item = String> {
        self.problems.iter().map(Value::to_string)
    }

    /// The arguments of the first `stack volume move VOLUME --to HOST` that a problem suggests.
    pub fn suggested_move(&self) -> Option<String> {
        self.texts().find_map(|text| {
            let (_, rest) = text.split_once("stack volume move ")?;
            let mut words = rest.split(|letter: char| !letter.is_ascii_alphanumeric() && !"_-.".contains(letter));
            let (volume, option, host) = (words.next()?, words.next()?, words.next()?.trim_end_matches('.'));
            (option == "--to" && host.starts_with("node")).then(|| format!("{volume} --to {host}"))
        })
    }
}

/// Whether the text has this name, and not just a longer one that contains it.
pub fn mentions(text: &str, name: &str) -> bool {
    let continues = |letter: char| letter.is_ascii_alphanumeric() || letter == '-';
    text.match_indices(name).any(|(start, _)| {
        !text[..start].ends_with(char::is_alphanumeric) && !text[start + name.len()..].starts_with(continues)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_name_is_no_mention() {
        assert!(mentions("volume `shop_data` is on node2.", "shop_data"));
        assert!(!mentions("newshop_data and shop_data-up", "shop_data"));
    }
}
