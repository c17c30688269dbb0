//! Pure. The volumes of a service with their standby and backup settings, which task specs do not have.

use stack_model::spec::VolumeSpec;

use crate::state::{Service, Stack};

/// A volume of a service.
#[derive(Debug, Clone, Copy)]
pub struct Declared<'a> {
    pub key: &'a str,
    /// From a task spec, with the full name.
    pub mounted: &'a VolumeSpec,
    /// From the stack file.
    pub settings: &'a VolumeSpec,
}

/// Until a rollout has succeeded, the stable version may run. Its volumes keep the settings of the last file that had them.
pub fn declared<'a>(stack: &'a Stack, service: &'a Service) -> impl Iterator<Item = Declared<'a>> {
    let stable = service.rollout.stable().into_iter().map(|stable| &stable.task_spec);
    let all = std::iter::once(&service.task_spec).chain(stable).flat_map(|spec| &spec.volumes);
    all.filter_map(move |(key, mounted)| {
        let older = stack.versions.iter().rev().filter_map(|version| version.spec.as_ref());
        let mut settings = std::iter::once(&stack.spec).chain(older).filter_map(|spec| spec.volumes.get(key));
        let is_same = |settings: &&VolumeSpec| {
            let name = stack.spec.name.full_name(settings.name.as_ref(), key);
            super::templates::is_unresolved(&name)
                || mounted.name_prefix().is_some_and(|prefix| prefix == name || prefix.strip_suffix('.') == Some(&name))
        };
        Some(Declared { key, mounted, settings: settings.find(is_same)? })
    })
}
