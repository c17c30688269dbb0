//! Pure. Rule 3: exit code 0 means that the requested state holds.

use super::ledger::Ledger;
use super::{Breach, Violation};
use crate::case::{Kind, Project};
use crate::listing::{Observation, Task, Volume};
use crate::rows::{Row, Store};

/// The state that a command was asked for. A `scope` is `STACK` or `STACK/SERVICE`.
#[derive(Debug, Clone)]
pub enum Claim {
    Deployed(Project),
    Replicas {
        service: String,
        count: u32,
    },
    Running {
        scope: String,
    },
    Stopped {
        scope: String,
    },
    Removed {
        scope: String,
    },
    /// None of the tasks runs any more.
    Replaced {
        tasks: Vec<String>,
    },
    VolumeOn {
        volume: String,
        host: String,
    },
    VolumeGone {
        volume: String,
        host: Option<String>,
    },
    Drained {
        host: String,
    },
    Availability {
        host: String,
        value: &'static str,
    },
    NoMember {
        host: String,
    },
}

fn is_within(service: &str, scope: &str) -> bool {
    service == scope || service.strip_prefix(scope).is_some_and(|rest| rest.starts_with('/'))
}

impl Claim {
    /// Judges the observation that directly follows the command.
    pub fn judge(&self, command: &'static str, seen: &Observation) -> Option<Violation> {
        let objection = self.objection(seen)?;
        Some(Violation::of_cluster(Breach::FalseSuccess(command), format!("exit code 0, but {objection}")))
    }

    fn objection(&self, seen: &Observation) -> Option<String> {
        let unfinished = |is_meant: &dyn Fn(&Task) -> bool| {
            let task = seen.tasks.iter().find(|task| task.id.is_some() && !task.has_ended() && is_meant(task))?;
            Some(format!(
                "a task of {} is {} on {}",
                task.service,
                task.state,
                task.node.as_deref().unwrap_or("no host")
            ))
        };
        let copies = |name: &str| -> Vec<&String> {
            seen.volumes.iter().filter(|volume| volume.name == name).flat_map(Volume::hosts).collect()
        };
        match self {
            Self::Deployed(project) => not_deployed(project, seen),
            // `stack start` has the claim that they run.
            Self::Replicas { service, .. } if seen.service(service).is_some_and(|service| service.stopped) => {
                unfinished(&|task| task.service == *service)
            }
            Self::Replicas { service, count } => wrong_count(seen, service, *count),
            Self::Running { scope } => {
                let mut services = seen.services.iter().filter(|service| is_within(&service.key, scope));
                services.find_map(|service| match service {
                    _ if service.job.is_some() || service.removing => None,
                    _ if service.stopped => Some(format!("{} is stopped", service.key)),
                    _ if seen.running(&service.key) >= service.desired as usize => None,
                    _ => wrong_count(seen, &service.key, service.desired),
                })
            }
            Self::Stopped { scope } => unfinished(&|task| is_within(&task.service, scope)),
            Self::Removed { scope } => {
                let service = seen.services.iter().find(|service| is_within(&service.key, scope))?;
                Some(format!("{} still exists", service.key))
            }
            Self::Replaced { tasks } => {
                unfinished(&|task| task.is_running() && task.id.as_ref().is_some_and(|id| tasks.contains(id)))
            }
            Self::VolumeOn { volume, host } => {
                (!copies(volume).contains(&host)).then(|| format!("{volume} is on {:?}", copies(volume)))
            }
            Self::VolumeGone { volume, host } => {
                let left = copies(volume).into_iter().find(|node| host.as_ref().is_none_or(|host| host == *node))?;
                Some(format!("{volume} is still listed on {left}"))
            }
            Self::Drained { host } => unfinished(&|task| task.node.as_ref() == Some(host)),
            Self::Availability { host, value } => {
                let node = seen.node(host).filter(|node| node.availability != *value)?;
                Some(format!("the availability of {host} is {}", node.availability))
            }
            Self::NoMember { host } => seen.node(host).map(|_| format!("{host} is still a member")),
        }
    }
}

fn wrong_count(seen: &Observation, service: &str, count: u32) -> Option<String> {
    let running = seen.running(service);
    (running != count as usize).then(|| format!("{service} has {running} running tasks instead of {count}"))
}

fn not_deployed(project: &Project, seen: &Observation) -> Option<String> {
    for service in project.services.iter().filter(|service| service.kind != Kind::Job) {
        let key = project.key(service);
        let hosts = seen.service(&key).filter(|_| service.is_global()).map(|listed| listed.desired);
        if let Some(objection) = wrong_count(seen, &key, hosts.unwrap_or(project.leader_of(service).replicas)) {
            return Some(objection);
        }
        if let Some(old) = seen.probes.iter().find(|probe| probe.service == key && probe.revision != service.revision) {
            return Some(format!("{key} runs revision {} instead of {}", old.revision, service.revision));
        }
    }
    let is_in_file = |key: &str| project.services.iter().any(|service| project.key(service) == key);
    let stray =
        seen.probes.iter().find(|probe| is_within(&probe.service, &project.name) && !is_in_file(&probe.service))?;
    Some(format!("{} still runs", stray.service))
}

impl Ledger {
    /// A backup has every row that was acknowledged before it.
    pub fn judge_backup(&self, volume: &str, archive: &[Row]) -> Option<Violation> {
        let store = Store::volume(volume);
        let account = self.accounts.get(&store).filter(|account| account.has_one_copy() && !self.is_broken(&store))?;
        let missing = account.rows.keys().filter(|row| account.requires(row) && !archive.contains(row)).count();
        let details = format!("exit code 0, but the archive lacks {missing} of {} rows", account.rows.len());
        (missing > 0).then(|| Violation::of_store(Breach::FalseSuccess("volume backup"), &store, details))
    }
}
