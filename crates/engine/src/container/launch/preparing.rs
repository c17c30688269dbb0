//! Prepares a start: inspects the host, plans the container, and provides shared resources such as volumes.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use stack_faults::crash_point;
use stack_shim::launch::{Cgroups, Confinement, Joined, Launch, OciRuntime, Root, Users};

use super::devices::{find_devices, injection, with_device_numbers};
use super::{Launcher, chosen_filter};
use crate::cdi::Injection;
use crate::cgroup::{self, Hierarchies};
use crate::config::{ContainerConfig, ContainerId, ContainerMountSource, NetworkMode, Resources};
use crate::confinement::ResolvedDevice;
use crate::confinement::capability;
use crate::container::errors::StartError;
use crate::container::oci::{self, OciError};
use crate::container::record::Record;
use crate::container::roots::OverlayDirectories;
use crate::container::spec::{self, Host};
use crate::seccomp;
use crate::selinux::{Relabel, RelabelError, SelinuxLabels, relabel};

/// Facts about the host that a start depends on.
struct HostFacts {
    devices: Vec<ResolvedDevice>,
    injection: Injection,
    /// The container's limits, with device numbers resolved.
    resources: Resources,
    runtime: Option<OciRuntime>,
    confinement: Option<Confinement>,
    /// `KEY=value` variables for its linked containers.
    link_variables: Vec<String>,
    possible_cpus: usize,
    /// Whether the daemon itself runs in a user namespace.
    in_user_namespace: bool,
}

/// This container's paths.
struct ContainerPaths {
    state: PathBuf,
    run: PathBuf,
    exit_file: PathBuf,
    /// The directory of the container's network files, or of the container whose network it shares.
    network_files: PathBuf,
}

/// The decisions that follow from the configuration and the host alone.
struct StartPlan {
    seccomp: Option<seccomp::Filter>,
    rules: Vec<cgroup::DeviceRule>,
    plan: cgroup::Plan,
}

/// The shared resources of a start, once they exist.
struct Provided {
    /// Each volume's data directory, by its path in the container.
    volumes: BTreeMap<String, PathBuf>,
    /// The compiled filter.
    seccomp: Option<PathBuf>,
}

/// A fully planned start. None of the container's own resources have been created yet.
pub(crate) struct Prepared {
    pub(super) launch: Launch,
    pub(super) plan: cgroup::Plan,
    /// The container's limits, with device numbers resolved.
    pub(super) resources: Resources,
    pub(super) rules: Vec<cgroup::DeviceRule>,
}

impl Prepared {
    pub fn cgroups(&self) -> &Cgroups {
        &self.plan.cgroups
    }

    /// The OCI specification for an external runtime.
    pub fn runtime_spec(&self, filter: Option<&seccomp::Filter>) -> Result<oci_spec::runtime::Spec, OciError> {
        oci::runtime_spec(&self.launch, &self.resources, &self.rules, filter)
    }
}

impl Launcher {
    /// Plans a start. Creates volumes, missing bind mount sources and compiled filters.
    pub fn prepare(&self, record: &Record, joined: Joined, users: Option<Users>) -> Result<Prepared, StartError> {
        let found = self.inspect_host(record)?;
        let decided = decide(record, &found, &self.hierarchies)?;
        let provided = self.provide(record, decided.seccomp.as_ref())?;
        let labels = record.selinux.as_ref().filter(|_| self.confining.selinux.is_labelling());
        let HostFacts {
            devices,
            injection,
            resources,
            runtime,
            confinement,
            link_variables,
            possible_cpus,
            in_user_namespace,
        } = found;
        let places = self.paths_of(record);
        let host = Host {
            root: Root {
                lower: record.overlay.lower.clone(),
                upper: record.overlay.upper.clone(),
                work: record.overlay.work.clone(),
                mountpoint: places.run.join("root"),
                read_only: false,
                label: None,
                // Otherwise the exit would sync the host's whole file system, for files that are removed next, or at the
                // next start of the engine.
                volatile: record.config.volatile || record.config.auto_remove,
            },
            volumes: provided.volumes,
            images: record
                .mounted_images
                .iter()
                .map(|mounted| (mounted.target.clone(), mounted.layers.clone()))
                .collect(),
            devices,
            injection,
            network_files: Some(places.network_files),
            cgroups: decided.plan.cgroups.clone(),
            hierarchies: &self.hierarchies,
            seccomp: provided.seccomp,
            confinement,
            labels: labels.cloned(),
            log_directory: places.state.join("logs"),
            exit_file: places.exit_file,
            attempt: record.starts,
            joined,
            users: users.map(|users| Users { layers: layers(&record.overlay), ..users }),
            processors: possible_cpus,
        };
        let mut launch = spec::launch(&record.id, &record.config, &record.image, &host)
            .map_err(|source| StartError::Spec { id: record.id.clone(), source })?;
        launch.runtime = runtime;
        launch.symlinks.retain(|(path, target)| path != "/dev/core" || Path::new(target).exists());
        if in_user_namespace {
            // The default value refers to groups that are not mapped in the daemon's namespace.
            launch
                .sysctls
                .retain(|name, _| name != "net.ipv4.ping_group_range" || record.config.sysctls.contains_key(name));
        }
        add_variables(&mut launch.process.environment, link_variables);
        read_variables(&mut launch.process.environment, record)?;
        Ok(Prepared { launch, plan: decided.plan, resources, rules: decided.rules })
    }

    /// Inspects the host without changing it.
    fn inspect_host(&self, record: &Record) -> Result<HostFacts, StartError> {
        let (id, config) = (&record.id, &record.config);
        Ok(HostFacts {
            devices: find_devices(id, config)?,
            injection: injection(&self.cdi_directories, record)?,
            resources: with_device_numbers(id, &config.resources)?,
            runtime: self.runtime(id, config).map_err(|source| StartError::Spec { id: id.clone(), source })?,
            confinement: self
                .confining
                .apparmor
                .confinement(config)
                .map_err(|source| StartError::AppArmor { id: id.clone(), source })?,
            link_variables: self.link_variables(record),
            possible_cpus: possible_cpus(),
            in_user_namespace: stack_shim::user_namespace::in_user_namespace(),
        })
    }

    fn paths_of(&self, record: &Record) -> ContainerPaths {
        let state = self.records.directory(&record.id);
        ContainerPaths {
            network_files: match &record.config.network_mode {
                // Sharing a network includes its hosts and resolver files.
                NetworkMode::Container(other) => self.records.directory(other),
                NetworkMode::Networks | NetworkMode::None | NetworkMode::Host => state.clone(),
            },
            run: self.run_directory(&record.id),
            exit_file: self.records.exit_file(&record.id),
            state,
        }
    }

    /// Creates missing volumes, bind mount directories and the compiled filter, and relabels the container's mounts for
    /// SELinux.
    fn provide(&self, record: &Record, filter: Option<&seccomp::Filter>) -> Result<Provided, StartError> {
        let (id, config) = (&record.id, &record.config);
        let mut volumes = BTreeMap::new();
        for volume in spec::volumes(id, config, &record.image) {
            let owner = volume.anonymous.then_some(id.as_str());
            let failed = |source| StartError::Volume { id: id.clone(), source };
            if !volume.anonymous && record.starts > 1 {
                self.volumes.check_remains(&volume.name).map_err(failed)?;
            }
            let data = self.volumes.ensure_own(&volume.name, &volume.description, owner).map_err(failed)?;
            self.volumes.begin_use(&volume.name).map_err(failed)?;
            self.volumes.mount(&volume.name, id.as_str()).map_err(failed)?;
            volumes.insert(volume.target, data);
        }
        crash_point!("start.volumes");
        if config.auto_remove {
            let failed = |source| StartError::Shim { id: id.clone(), what: "prepare its root file system", source };
            record.overlay.allow_mount().map_err(failed)?;
        }
        for mount in &config.mounts {
            if let ContainerMountSource::Bind { path, create_host_path, .. } = &mount.source {
                check_bind_source(id, path, *create_host_path)?;
            }
        }
        if let Some(labels) = record.selinux.as_ref().filter(|_| self.confining.selinux.is_labelling()) {
            // Relabel the writable layer, which may have been written with another label or none.
            relabel(&record.overlay.upper, &labels.mount, false)
                .and_then(|()| label_mounts(config, &volumes, labels))
                .map_err(|source| StartError::Relabel { id: id.clone(), source })?;
        }
        let seccomp = filter
            .map(|filter| seccomp::cached(&self.confining.filters, filter))
            .transpose()
            .map_err(|source| StartError::Filter { id: id.clone(), source })?;
        Ok(Provided { volumes, seccomp })
    }
}

/// Pure. Plans the seccomp filter, devices and cgroups.
fn decide(record: &Record, found: &HostFacts, hierarchies: &Hierarchies) -> Result<StartPlan, StartError> {
    let (id, config) = (&record.id, &record.config);
    let capabilities = capability::resolve(&config.cap_add, &config.cap_drop, config.privileged)
        .map_err(|name| StartError::Spec { id: id.clone(), source: spec::SpecError::Capability { name } })?;
    let seccomp = chosen_filter(config, capabilities)
        .map_err(|source| StartError::Filter { id: id.clone(), source: source.into() })?;
    let allowed: Vec<ResolvedDevice> = found.devices.iter().chain(&found.injection.devices).cloned().collect();
    // In a user namespace, the kernel rejects device rules. That is safe: it also rejects new device nodes, and the
    // outer rules still apply.
    let rules = if found.in_user_namespace {
        vec![cgroup::DeviceRule { kind: 'a', major: None, minor: None, access: "rwm".to_owned() }]
    } else {
        spec::device_rules(config, &allowed)
    };
    let groups = cgroup::place(hierarchies, config.cgroup_parent.as_deref());
    let plan = cgroup::plan(&groups, id.as_str(), &found.resources, &rules);
    Ok(StartPlan { seccomp, rules, plan })
}

/// Adds variables that are not set. Explicit ones take precedence over those of links.
fn add_variables(environment: &mut Vec<String>, more: Vec<String>) {
    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    let set: HashSet<String> = environment.iter().map(|entry| name(entry)).collect();
    environment.extend(more.into_iter().filter(|entry| !set.contains(&name(entry))));
}

/// Sets the variables whose values come from files.
fn read_variables(environment: &mut Vec<String>, record: &Record) -> Result<(), StartError> {
    for (name, path) in &record.config.environment_files {
        let failed = |source| StartError::Variable { id: record.id.clone(), name: name.clone(), source };
        let value = std::fs::read_to_string(path).map_err(failed)?;
        let start = format!("{name}=");
        environment.retain(|entry| !entry.starts_with(&start));
        environment.push(start + &value);
    }
    Ok(())
}

/// The directories to idmap for a container with a user namespace. The upper and work directories must be on one mount,
/// so they are mapped together.
fn layers(overlay: &OverlayDirectories) -> Vec<PathBuf> {
    overlay.lower.iter().cloned().chain(overlay.upper.parent().map(Path::to_owned)).collect()
}

/// Applies SELinux labels to volumes, and to bind mounts that request it.
fn label_mounts(
    config: &ContainerConfig,
    volumes: &std::collections::BTreeMap<String, PathBuf>,
    labels: &SelinuxLabels,
) -> Result<(), RelabelError> {
    let label_of = |how: Relabel| match how {
        Relabel::Shared => labels.shared_mount(),
        Relabel::Private => labels.mount.clone(),
    };
    for (target, path) in volumes {
        let asked = config.mounts.iter().find(|mount| mount.target == *target).and_then(|mount| mount.relabel);
        // New files inherit their directory's label, so one pass is enough.
        relabel(path, &label_of(asked.unwrap_or(Relabel::Shared)), false)?;
    }
    for mount in &config.mounts {
        if let (ContainerMountSource::Bind { path, .. }, Some(how)) = (&mount.source, mount.relabel) {
            relabel(path, &label_of(how), true)?;
        }
    }
    Ok(())
}

/// The number of possible CPUs on this host, including offline ones.
fn possible_cpus() -> usize {
    let known = nix::unistd::sysconf(nix::unistd::SysconfVar::_NPROCESSORS_CONF);
    known.ok().flatten().and_then(|count| usize::try_from(count).ok()).unwrap_or(1)
}

fn check_bind_source(id: &ContainerId, path: &Path, make: bool) -> Result<(), StartError> {
    match fs::metadata(path) {
        Ok(_) => Ok(()),
        Err(_) if make && fs::create_dir_all(path).is_ok() => Ok(()),
        Err(_) => Err(StartError::MountSource { id: id.clone(), path: path.to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_variables_take_precedence_over_those_of_links() {
        let list = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let mut environment = list(&["DB_PORT=1", "A=b=c"]);
        add_variables(&mut environment, list(&["DB_PORT=tcp://10.0.0.2:5432", "A=x", "DB_NAME=/web/db"]));
        assert_eq!(environment, ["DB_PORT=1", "A=b=c", "DB_NAME=/web/db"]);
    }
}
