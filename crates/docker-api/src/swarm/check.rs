//! Pure. Refuses containers that no host could start, before they replace running ones.

use std::collections::BTreeSet;

use stack_engine::container::signal_number;

use super::documents::ContainerSpec;
use super::refused::Refused;

pub fn container(spec: &ContainerSpec) -> Result<(), Refused> {
    let lists = [("Command", &spec.command), ("Args", &spec.args), ("Env", &spec.env), ("Groups", &spec.groups)];
    let mut texts = lists
        .into_iter()
        .flat_map(|(field, texts)| texts.iter().map(move |text| (field, text)))
        .chain([("Hostname", &spec.hostname), ("Dir", &spec.dir), ("User", &spec.user)])
        .chain(spec.mounts.iter().flat_map(|mount| [("Mounts", &mount.source), ("Mounts", &mount.target)]));
    if let Some((field, _)) = texts.find(|(_, text)| text.contains('\0')) {
        return Err(Refused::of(field, "a text has a NUL character"));
    }
    if spec.env.iter().any(|line| line.is_empty() || line.starts_with('=')) {
        return Err(Refused::of("Env", "a variable has no name"));
    }
    if !spec.stop_signal.is_empty() && signal_number(&spec.stop_signal).is_none() {
        return Err(Refused::of("StopSignal", format_args!("`{}` is no signal", spec.stop_signal)));
    }
    let kind = spec.healthcheck.as_ref().and_then(|check| check.test.first());
    if kind.is_some_and(|kind| !matches!(kind.as_str(), "NONE" | "CMD" | "CMD-SHELL")) {
        return Err(Refused::of("Healthcheck.Test", "expected `NONE`, `CMD` or `CMD-SHELL` first"));
    }
    let mut targets = BTreeSet::new();
    match spec.mounts.iter().find(|mount| !targets.insert(mount.target.trim_end_matches('/'))) {
        Some(mount) => Err(Refused::of("Mounts", format_args!("duplicate mount point: {}", mount.target))),
        None => Ok(()),
    }
}
