//! Pure. The volumes that a stack mounts, and the commands that copy one into another.

use std::collections::BTreeSet;

use stack_model::placeholders::Placeholders;
use stack_model::spec::{MountSource, SLOT, VolumeSpec};
use stack_model::{ServiceKey, ServiceName, StackSpec};
use stack_planner::State;
use stack_planner::names::node_name;
use stack_planner::volumes::{self, copies, inventory, templates};

/// A named volume at a path of a service.
pub(super) struct Mounted<'a> {
    pub(super) service: &'a ServiceName,
    pub(super) target: &'a str,
    pub(super) key: &'a String,
    /// Without the number of a replica.
    pub(super) name: String,
    /// The name with its placeholders of the slot, the node and the task.
    template: String,
    pub(super) volume: &'a VolumeSpec,
    /// The path of a relative mount.
    pub(super) source: Option<&'a str>,
    pub(super) subpath: Option<&'a str>,
    pub(super) writes: bool,
}

impl Mounted<'_> {
    pub(super) fn is_per_replica(&self) -> bool {
        self.volume.per_replica || self.template.contains(SLOT)
    }
}

pub(super) fn mounted(spec: &StackSpec) -> Vec<Mounted<'_>> {
    // A step has the mounts of its service.
    let services = spec.services.iter().filter(|(_, service)| service.pre_start_of().is_none());
    let all =
        services.flat_map(|(name, service)| service.container.mounts.iter().map(move |mount| (name, service, mount)));
    let mounted = all.filter_map(|(name, service, mount)| {
        let MountSource::Volume { name: Some(key), subpath, .. } = &mount.source else { return None };
        let volume = spec.volumes.get(key).filter(|volume| volume.is_local())?;
        let (full, subpath) = (spec.name.full_name(volume.name.as_ref(), key), subpath.as_deref());
        let owner = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        let template = Placeholders::fill_service(&full, &owner, &service.container.labels);
        let source = service.container.relative_mounts.get(key).map(|mount| mount.source.as_str());
        Some(Mounted {
            service: name,
            target: &mount.target,
            key,
            name: template.replace(SLOT, "1"),
            template,
            volume,
            source,
            subpath,
            writes: !mount.read_only,
        })
    });
    mounted.collect()
}

/// The names of the cluster's volumes that have data.
pub(super) struct Data<'a> {
    pub(super) state: &'a State,
    pub(super) names: BTreeSet<&'a str>,
}

impl<'a> Data<'a> {
    /// The volume, or its first one for a replica, if that has data.
    pub(super) fn of(&self, name: &str) -> Option<&'a str> {
        let names = [name, &format!("{name}.1")].map(|name| self.names.get(name).copied());
        names.into_iter().flatten().find(|name| !copies::irreplaceable(self.state, name).is_empty())
    }

    /// The volumes with data that deployed services mount by a name with placeholders.
    pub(super) fn expansions(&self, mounted: &Mounted<'_>) -> BTreeSet<&'a str> {
        let (state, mut found) = (self.state, BTreeSet::new());
        for (node, copies) in state.inventories.iter().filter(|_| mounted.template.contains("{{")) {
            let matching =
                copies.iter().filter(|(name, copy)| !copy.empty && Placeholders::matches(&mounted.template, name));
            let is_mounted = |name: &&str| {
                let users = volumes::services(state, name).map(|(key, ..)| key);
                users.chain(templates::user_on(state, name, *node)).any(|key| key.service == *mounted.service)
            };
            found.extend(matching.map(|(name, _)| name.as_str()).filter(is_mounted));
        }
        found
    }

    /// `first`, or the volumes of all replicas.
    pub(super) fn with_replicas(&self, first: &str, mounted: &Mounted<'_>) -> String {
        let is_replica = |name: &&&str| {
            let number =
                name.strip_prefix(first.strip_suffix(".1").unwrap_or(first)).and_then(|rest| rest.strip_prefix('.'));
            mounted.volume.per_replica
                && number.is_some_and(|number| number.parse::<u32>().is_ok_and(|number| number > 1))
        };
        let expansions = self.expansions(mounted).into_iter().filter(|name| *name != first);
        std::iter::once(first)
            .chain(self.names.iter().filter(is_replica).copied())
            .chain(expansions)
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// The commands that give a new volume the data of an old one.
    pub(super) fn carry_over(&self, spec: &StackSpec, old: &str, new: &Mounted<'_>) -> String {
        // No archive is read from such storage, or restored to it.
        let device = |volume: &VolumeSpec| volume.driver_options.get("device").cloned();
        match (volumes::spec(self.state, old).and_then(device), device(new.volume)) {
            (Some(from), Some(to)) if from == to => return format!("Volume {} mounts the same {to}", new.name),
            (Some(from), Some(to)) => {
                return format!("To carry the data over, stop the service and copy it from {from} to {to}");
            }
            (Some(from), None) => {
                return format!(
                    "To carry the data over, stop the service, pack {from} with tar, and run `stack volume restore {} FILE`",
                    new.name
                );
            }
            (None, Some(to)) => {
                return format!(
                    "To carry the data over, stop the service, run `stack volume backup {old} FILE`, and unpack that with tar in {to}"
                );
            }
            (None, None) => {}
        }
        // Tasks may change their hosts with the volume, so no command could pair old and new copies.
        let used = copies::of(self.state, old).into_iter().filter(|copy| copy.is_current()).map(|copy| copy.node);
        let mut hosts = copies::current_nodes(self.state, old);
        hosts.extend(used.filter(|node| !inventory::is_empty(self.state, old, *node)));
        if hosts.len() > 1 {
            let hosts: Vec<String> = hosts.into_iter().map(|node| node_name(self.state, node)).collect();
            return format!(
                "{} each have their own copy. To use them again, mount a volume with `name: {old}`",
                hosts.join(" and ")
            );
        }
        let users: BTreeSet<_> =
            mounted(spec).iter().filter(|one| one.name == new.name).map(|one| one.service).collect();
        let target = [new.name.clone(), format!("{}.1", new.name)];
        let has_data = target.iter().any(|name| !copies::irreplaceable(self.state, name).is_empty());
        let mut deployed = target.iter().flat_map(|name| copies::deployed_users(self.state, name));
        // The volume that a failed release has added is no other service's.
        if has_data
            && deployed.any(|(key, service, _)| {
                key.stack != spec.name
                    || (key.service != *new.service
                        && service.rollout.stable().is_none()
                        && !service.spec.mode.is_job())
            })
        {
            return format!(
                "Volume {} has data of other services, which a restore would replace. To add this to it, unpack the archive of `stack \
                 volume backup {old} FILE` with tar, and use `stack cp`",
                new.name
            );
        }
        let is_partner =
            |name: &&ServiceName| spec.services.get(*name).is_some_and(|found| found.container.sidecar.is_none());
        let services = match users.iter().all(is_partner) {
            true => users.iter().map(|service| format!("{}/{service}", spec.name)).collect::<Vec<_>>().join(" "),
            false => spec.name.to_string(),
        };
        // Replicas have no common host, and a relative mount has none before its first write.
        let has_replicas =
            users.iter().any(|name| spec.services.get(*name).is_some_and(|one| one.mode.slots() != Some(1)));
        let node =
            copies::current_nodes(self.state, old).first().copied().filter(|_| new.source.is_some() && has_replicas);
        let node = node.map(|node| format!(" --node {}", node_name(self.state, node))).unwrap_or_default();
        let replica = if new.volume.per_replica { ".1" } else { "" };
        let others = if new.is_per_replica() { ", and likewise for the other replicas" } else { "" };
        let loss = if has_data { ". That replaces its present data" } else { "" };
        format!(
            "To carry the data over after the deploy: `stack stop {services} && stack volume backup {old} - | stack volume restore \
             {}{replica} -{node} && stack start {services}`{others}{loss}",
            new.name
        )
    }
}

pub(super) fn carry_over_anonymous(volume: &str) -> String {
    format!(
        "To carry it over to a stopped service: `stack volume backup {volume} - | stack volume restore NEW -`; `stack volume \
         ls` shows NEW"
    )
}
