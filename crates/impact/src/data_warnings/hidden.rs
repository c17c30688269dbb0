//! Pure. Data that stays mounted, and that a new version of a service no longer sees.

use std::path::Path;

use stack_model::spec::{Mount, MountSource};
use stack_model::{ServiceKey, ServiceName, StackSpec};
use stack_planner::State;
use stack_planner::names::node_name;
use stack_planner::volumes::copies;

use super::mounted::Mounted;

/// Volumes that stay mounted, and that a service no longer sees, or only in part, at their path.
pub(super) fn named(
    state: &State,
    (old_spec, before): (&StackSpec, &[Mounted<'_>]),
    (spec, after): (&StackSpec, &[Mounted<'_>]),
) -> Vec<String> {
    let has_data = |one: &Mounted<'_>| {
        [one.name.clone(), format!("{}.1", one.name)].iter().any(|name| !copies::irreplaceable(state, name).is_empty())
    };
    let warning = |old: &Mounted<'_>| {
        let (service, name, own) = (old.service, &old.name, || after.iter().filter(|new| new.service == old.service));
        let (former, mounts) =
            (&old_spec.services.get(service)?.container.mounts, &spec.services.get(service)?.container.mounts);
        let kept = own().filter(|new| new.name == old.name).min_by_key(|new| new.target != old.target);
        // The first write to a relative mount may be unreported, or come when the task ends.
        let may_have_data = has_data(old) || (old.writes && old.source.is_some());
        let other = own().find(|new| new.target == old.target && new.name != old.name);
        if let Some(new) = other.filter(|new| kept.is_none() || has_data(new)) {
            let text =
                format!("`{service}` gets volume {} at {}. Its data stays in volume {name}", new.name, old.target);
            return (may_have_data && after.iter().any(|one| one.name == old.name)).then_some(text);
        }
        let Some(kept) = kept else {
            // Other services keep the volume.
            let is_left = old.writes && !old.volume.start_empty && after.iter().any(|one| one.name == old.name);
            return (is_left && may_have_data).then(|| {
                format!(
                    "`{service}` no longer mounts volume {name} at {}. What it wrote there stays in that volume",
                    old.target
                )
            });
        };
        let covers = |new: &&Mount| {
            let is_inner = new.target.strip_prefix(old.target).is_some_and(|rest| rest.starts_with('/'));
            let is_new = former.iter().all(|one| one.target != new.target);
            (if kept.target == old.target { is_inner && is_new } else { new.target == old.target })
                && !own().any(|one| one.target == new.target && has_data(one))
        };
        let text = if kept.subpath == old.subpath || kept.target != old.target {
            let is_unmounted = old.writes && mounts.iter().all(|new| Path::new(&new.target) != Path::new(old.target));
            match mounts.iter().find(covers) {
                Some(cover) => hides(service, &cover.target, &format!("volume {name}")),
                None if is_unmounted && root(kept) != root(old) => format!(
                    "`{service}` no longer has its data at {}: it gets volume {name} at {}",
                    old.target, kept.target
                ),
                None => return None,
            }
        } else {
            let place = old.subpath.map(|subpath| format!("{subpath} of ")).unwrap_or_default();
            format!(
                "`{service}` mounts another directory at {}. What it wrote there stays in {place}volume {name}",
                old.target
            )
        };
        may_have_data.then_some(text)
    };
    before.iter().filter_map(warning).collect()
}

/// Where the root of the volume would be in the container. Mounts that agree in it show each file at the same path.
fn root<'a>(mounted: &Mounted<'a>) -> &'a Path {
    Path::new(mounted.subpath.and_then(|subpath| mounted.target.strip_suffix(subpath)).unwrap_or(mounted.target))
}

/// As [`named`], for anonymous volumes and writable host paths.
pub(super) fn unnamed(state: &State, old: &StackSpec, spec: &StackSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, former) in &old.services {
        let (Some(service), before) = (spec.services.get(name), &former.container.mounts) else { continue };
        let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        let anonymous = super::anonymous::used_by(state, &key).map(|(volume, path)| (path, format!("volume {volume}")));
        let paths = before.iter().filter(|mount| !mount.read_only).filter_map(|mount| {
            let MountSource::Bind { path, .. } = &mount.source else { return None };
            let node = node_name(state, *copies::irreplaceable(state, path).first()?);
            Some((mount.target.as_str(), format!("{path} on {node}")))
        });
        let stores: Vec<(&str, String)> = anonymous.chain(paths).collect();
        for Mount { target, .. } in
            service.container.mounts.iter().filter(|new| before.iter().all(|old| old.target != new.target))
        {
            let around = stores.iter().filter(|(outer, _)| Path::new(target).starts_with(outer));
            let inner =
                around.max_by_key(|(outer, _)| outer.len()).filter(|(outer, _)| Path::new(outer) != Path::new(target));
            warnings.extend(inner.map(|(_, store)| hides(name, target, store)));
        }
    }
    warnings
}

fn hides(service: &ServiceName, target: &str, store: &str) -> String {
    format!("the new mount at {target} hides whatever `{service}` has written there. That stays in {store}")
}
