//! Pure. Changes of a stack file. Each applies to any project, so that shrinking can drop the ones before it.

use serde::{Deserialize, Serialize};

use super::project::{Mode, Mount, Project, Service};

/// A `service`, `volume` or `mount` is an index modulo their number.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Edit {
    Revise { service: usize },
    ReviseAll,
    ChangeShippedFiles,
    RenameService { service: usize },
    RenameVolume { volume: usize },
    RenameProject,
    AddService(Service),
    RemoveService { service: usize },
    AddMount { service: usize, mount: Mount },
    RemoveMount { service: usize, mount: usize },
    ToggleReadOnly { service: usize, mount: usize },
    SetReplicas { service: usize, replicas: u32 },
    ToggleStandby { volume: usize },
    TogglePerReplica { volume: usize },
    SwitchStandbyMode,
}

fn at<T>(items: &mut [T], index: usize) -> Option<&mut T> {
    let index = index.checked_rem(items.len())?;
    items.get_mut(index)
}

/// A second rename returns to the first name, whose data must still be there.
fn rename(name: &mut String) {
    *name = name.strip_prefix("new").map_or_else(|| format!("new{name}"), str::to_owned);
}

impl Edit {
    pub fn applied_to(&self, project: &Project) -> Project {
        let mut edited = project.clone();
        self.apply(&mut edited);
        edited.normalize();
        edited
    }

    /// `None` if the project lacks what the edit is about.
    fn apply(&self, project: &mut Project) -> Option<()> {
        let Project { name, services, volumes, shipped, failover, .. } = project;
        match self {
            Self::Revise { service } => at(services, *service)?.revision += 1,
            Self::ReviseAll => services.iter_mut().for_each(|service| service.revision += 1),
            Self::ChangeShippedFiles => *shipped += 1,
            Self::RenameService { service } => rename(&mut at(services, *service)?.name),
            Self::RenameVolume { volume } => rename(&mut at(volumes, *volume)?.key),
            Self::RenameProject => rename(name),
            Self::AddService(service) => services.push(service.clone()),
            Self::RemoveService { service } if services.len() > 1 => drop(services.remove(service % services.len())),
            Self::RemoveService { .. } => {}
            Self::AddMount { service, mount } => at(services, *service)?.mounts.push(mount.clone()),
            Self::RemoveMount { service, mount } => {
                let mounts = &mut at(services, *service)?.mounts;
                mounts.remove(mount.checked_rem(mounts.len())?);
            }
            Self::ToggleReadOnly { service, mount } => {
                at(&mut at(services, *service)?.mounts, *mount)?.read_only ^= true
            }
            Self::SetReplicas { service, replicas } => at(services, *service)?.replicas = *replicas,
            Self::ToggleStandby { volume } => at(volumes, *volume)?.standby ^= true,
            Self::TogglePerReplica { volume } => at(volumes, *volume)?.per_replica ^= true,
            Self::SwitchStandbyMode => {
                *failover = Some(if (*failover)? == Mode::Sync { Mode::Rounds } else { Mode::Sync })
            }
        }
        Some(())
    }
}
