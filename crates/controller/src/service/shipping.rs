//! Relative mounts: their preview, and the checks that keep a deploy from detaching their data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use stack_api::shipping::{HostMountPreview, HostMountRequest, MountHost, MountPreview, MountRequest, TaskPath};
use stack_api::{ErrorCode, routes};
use stack_impact::protocol;
use stack_model::node::PROTOCOL_0_4;
use stack_model::shipping::{RelativeMount, Shipment, ShippedFiles};
use stack_model::spec::MountSource;
use stack_model::{ContainerSpec, NodeId, Phase, Readiness, ServiceKey, StackName, StackSpec};
use stack_planner::volumes::{self, inventory};
use stack_planner::{Stack, State as ClusterState};

use super::sharing::is_available;
use super::{Context, Failure, admission, hosts};

/// A host may have to read all shipped files.
pub(super) const HOST_TIMEOUT: Duration = Duration::from_secs(45);

/// Pure. The stack's files that are already stored and need not be uploaded.
fn stored(state: &ClusterState, name: &StackName, request: &MountRequest) -> Option<ShippedFiles> {
    let stack = state.stacks.get(name).filter(|stack| !stack.removing)?;
    let mut mounts = stack.spec.relative_mounts().filter(|(key, _)| **key == request.volume);
    let is_current = |files: &&ShippedFiles| request.digest.as_ref().is_none_or(|digest| files.listing == *digest);
    // If the hosts that stored the files are lost, the client uploads them again.
    let is_kept = |files: &&ShippedFiles| {
        request.digest.is_none()
            || state.images.manifests.contains_key(&files.image) && is_available(state, &files.image)
    };
    mounts.find_map(|(_, mount)| mount.shipped().filter(is_current).filter(is_kept)).cloned()
}

fn has_tmpfs(container: &ContainerSpec, target: &str) -> bool {
    container.mounts.iter().any(|mount| mount.target == target && matches!(mount.source, MountSource::Tmpfs { .. }))
}

pub async fn preview(context: &Context, name: StackName, request: MountRequest) -> Result<MountPreview, Failure> {
    let state = context.read().await?;
    admission::require_on_nodes(&state, protocol::RELATIVE_MOUNTS)?;
    let volume = format!("{name}_{}", request.volume);
    let homes = state.volumes.get(&volume).map(volumes::Volume::nodes).unwrap_or_default();
    let users = volumes::tasks(&state, &volume).map(|task| task.node);
    let is_up = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.readiness == Readiness::Ready);
    let with_volume: BTreeSet<NodeId> = homes.into_iter().chain(users.filter(is_up)).collect();
    // A host that went down before reporting its first write may have data that is not recorded in the state.
    let lost = state.tasks.values().filter(|task| task.service.stack == name && task.status.phase == Phase::Lost);
    let lost = lost.filter(|task| task.spec.container.relative_mounts.contains_key(&request.volume));
    let asked = with_volume.iter().copied().filter(|_| request.listing.is_some());
    let asked = asked.chain(lost.map(|task| task.node).filter(is_up));
    let mut hosts: BTreeMap<NodeId, Vec<TaskPath>> = asked.map(|node| (node, Vec::new())).collect();
    for (service, path) in &request.targets {
        let key = ServiceKey { stack: name.clone(), service: service.clone() };
        for task in state.tasks_of(&key).filter(|task| task.is_active() && has_tmpfs(&task.spec.container, path)) {
            hosts.entry(task.node).or_default().push(TaskPath { task: task.id, path: path.clone() });
        }
    }
    let path = routes::fill(routes::HOST_VOLUME_PREVIEW.path, &[&volume]);
    let hosts = hosts.into_iter().filter_map(|(node, tmpfs)| Some((state.nodes.get(&node)?, tmpfs)));
    let questions = hosts.map(|(node, tmpfs)| {
        let is_home = with_volume.contains(&node.id);
        let listing = request.listing.as_ref().filter(|_| is_home).cloned();
        let body = HostMountRequest { listing, is_for_data: request.is_for_data, tmpfs };
        let route = (http::Method::POST, path.as_str());
        async move {
            let response = match node.readiness {
                Readiness::Ready => hosts::call_with(context, node, route, Some(&body), HOST_TIMEOUT).await,
                Readiness::Down => Err(Failure::new(ErrorCode::Unavailable, "the node is down")),
            };
            let problem = response.as_ref().err().map(|failure| failure.0.message.clone());
            let preview =
                response.unwrap_or(HostMountPreview { tmpfs_with_data: body.tmpfs, ..HostMountPreview::default() });
            MountHost { node: node.name.clone(), has_stranded_data: preview.is_written && !is_home, preview, problem }
        }
    });
    let is_writable =
        |stack: &Stack| stack.spec.relative_mounts().any(|(key, mount)| *key == request.volume && mount.writable);
    let has_volume = state.stacks.get(&name).is_some_and(is_writable)
        || state.volumes.contains_key(&volume)
        || state
            .nodes
            .keys()
            .any(|node| inventory::reported(&state, &volume, *node).is_some_and(|copy| copy.identity.generation > 0));
    let can_nest = !has_volume && state.nodes.keys().all(|node| state.supports(*node, PROTOCOL_0_4));
    Ok(MountPreview { stored: stored(&state, &name, &request), hosts: join_all(questions).await, can_nest })
}

fn volume_at<'a>(container: &'a ContainerSpec, target: &str) -> Option<&'a String> {
    match &container.mounts.iter().find(|mount| mount.target == target)?.source {
        MountSource::Volume { name, .. } => name.as_ref(),
        MountSource::Bind { .. } | MountSource::Image { .. } | MountSource::Tmpfs { .. } => None,
    }
}

/// Pure. Rejects a deploy that would detach the data of an unchanged relative mount.
pub(super) fn check(state: &ClusterState, spec: &StackSpec) -> Result<(), Failure> {
    check_with(state, spec, None)
}

/// Like [`check`]. Hosts report a first write late, so they are asked if the result depends on one.
pub(super) async fn check_on_hosts(context: &Context, state: &ClusterState, spec: &StackSpec) -> Result<(), Failure> {
    check(state, spec)?;
    let mounts = state.stacks.get(&spec.name).into_iter().flat_map(|stack| stack.spec.relative_mounts());
    let writable: BTreeSet<String> =
        mounts.filter(|(_, mount)| mount.writable).map(|(key, _)| format!("{}_{key}", spec.name)).collect();
    for volume in writable {
        let Err(failure) = check_with(state, spec, Some(&volume)) else { continue };
        let path = routes::fill(routes::HOST_VOLUME_PREVIEW.path, &[&volume]);
        let body = HostMountRequest { listing: None, is_for_data: false, tmpfs: Vec::new() };
        let nodes: BTreeSet<NodeId> = volumes::tasks(state, &volume).map(|task| task.node).collect();
        for node in nodes.iter().filter(|node| state.is_up(**node)).filter_map(|node| state.nodes.get(node)) {
            let preview: HostMountPreview =
                hosts::call_with(context, node, (http::Method::POST, &path), Some(&body), HOST_TIMEOUT).await?;
            if preview.is_written {
                return Err(failure);
            }
        }
    }
    Ok(())
}

fn check_with(state: &ClusterState, spec: &StackSpec, unreported: Option<&str>) -> Result<(), Failure> {
    let has_data = |volume: &str| state.volumes.contains_key(volume) || unreported == Some(volume);
    let reject = |message: String, hint: &str| Err(Failure::new(ErrorCode::Unprocessable, message).with_hint(hint));
    if let Some((_, mount)) = spec.relative_mounts().find(|(_, mount)| mount.files == Shipment::Pending) {
        return reject(format!("the files of `{}` were not uploaded", mount.source), "deploy with `stack deploy`");
    }
    let Some(old) = state.stacks.get(&spec.name).map(|stack| &stack.spec) else {
        return Ok(());
    };
    let full_name = |spec: &StackSpec, key: &String| {
        spec.name.full_name(spec.volumes.get(key).and_then(|volume| volume.name.as_ref()), key)
    };
    let places = sources(spec);
    for (source, (key, subpath)) in sources(old) {
        let volume = full_name(old, key);
        if let Some((new, _)) = places.get(&source).filter(|new| **new != (key, subpath) && has_data(&volume)) {
            let cause = match subpath {
                None => "a volume, config or path with a similar name was added, removed or moved".to_owned(),
                Some(_) => "the mount of a path around it was removed, or the client is an older release".to_owned(),
            };
            let subpath = subpath.map(|subpath| format!(" and `subpath: {subpath}`")).unwrap_or_default();
            return reject(
                format!(
                    "the data of `{source}` is in volume {volume}, but this file maps it to {}",
                    full_name(spec, new)
                ),
                &format!("{cause}: undo that, or mount a volume with `name: {volume}`{subpath} in place of `{source}`"),
            );
        }
    }
    for (key, mount) in spec.relative_mounts().filter(|(key, _)| has_data(&full_name(spec, key))) {
        let Some((_, former)) =
            old.relative_mounts().find(|(other, former)| *other == key && former.source != mount.source)
        else {
            continue;
        };
        // If a service keeps the volume, its directory has moved, as from `./data` to `../data`.
        let has_it = |spec: &StackSpec, name| {
            spec.services.get(name).is_some_and(|one| one.container.relative_mounts.contains_key(key))
        };
        if !spec.services.keys().any(|name| has_it(old, name) && has_it(spec, name)) {
            let volume = full_name(spec, key);
            return reject(
                format!("`{}` would get volume {volume}, which has the data of `{}`", mount.source, former.source),
                &format!("use another path, or mount a volume with `name: {volume}` to take that data over"),
            );
        }
    }
    for (name, service) in &spec.services {
        let Some(before) = old.services.get(name).map(|service| &service.container) else { continue };
        let after = &service.container;
        for config in &before.configs {
            let mount = volume_at(after, &config.target).and_then(|key| after.relative_mounts.get(key));
            if let Some(RelativeMount { source, files: Shipment::Missing, .. }) = mount {
                return reject(
                    format!(
                        "`{source}` does not exist, so `{name}` would get an empty directory instead of the file {}",
                        config.target
                    ),
                    "create the file, or remove the mount",
                );
            }
        }
        for target in before.mounts.iter().map(|mount| &mount.target) {
            let Some(key) = volume_at(before, target) else { continue };
            let (volume, new) = (full_name(old, key), volume_at(after, target));
            let was_relative = before.relative_mounts.contains_key(key);
            let is_relative = new.is_some_and(|new| after.relative_mounts.contains_key(new));
            let mut mounted = after.mounts.iter().filter_map(|mount| volume_at(after, &mount.target));
            let stays = mounted.any(|key| full_name(spec, key) == volume);
            if stays || !(was_relative || is_relative) || !has_data(&volume) {
                continue;
            }
            let is_below =
                |config: &stack_model::FileReference| std::path::Path::new(&config.target).starts_with(target);
            if has_tmpfs(after, target) && after.configs.iter().any(is_below) {
                return reject(
                    format!("`{name}` would get a tmpfs at {target} instead of its data in volume {volume}"),
                    "this version of the stack was created by an older release of `stack`: deploy its files with \
                     the current release",
                );
            }
        }
    }
    Ok(())
}

/// Pure. The key of the volume of each relative path, and the directory in it if the path lies within another.
fn sources(spec: &StackSpec) -> BTreeMap<String, (&String, Option<&String>)> {
    let containers = spec.services.values().map(|service| &service.container);
    let mounts = containers.flat_map(|container| container.mounts.iter().map(move |mount| (container, &mount.source)));
    let sources = mounts.filter_map(|(container, source)| {
        let MountSource::Volume { name: Some(key), subpath, .. } = source else { return None };
        let outer = &container.relative_mounts.get(key)?.source;
        let source = subpath
            .as_ref()
            .map_or_else(|| outer.clone(), |subpath| format!("{}/{subpath}", outer.trim_end_matches('/')));
        Some((source, (key, subpath.as_ref())))
    });
    sources.collect()
}
