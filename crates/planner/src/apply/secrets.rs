//! Pure. Secrets and configs, and the lifetime of their content.
//!
//! Content is stored once, by its id. Specifications and tasks refer to it and never change, so a task keeps its content across
//! deploys. Unreferenced content is deleted.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::swarm::NAMESPACE;
use stack_model::{
    Content, ContentId, Contents, FileKind, ServiceKey, ServiceSpec, StackName, StackSpec, Task, TaskFile,
};

use crate::apply::stamps;
use crate::ingress::secrets::external_name;
use crate::rejected::Rejected;
use crate::state::{State, StoredFile};

const KINDS: [FileKind; 2] = [FileKind::Secret, FileKind::Config];

/// Which external files keep the content that the specification names, instead of getting their newest one.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pinned {
    None,
    /// A change of some services must not bring back a content that was rolled back.
    Mounted,
    /// For a rollback.
    All,
}

/// Resolves the content of external files, and checks that the content of all others is available.
pub(crate) fn settle(state: &State, spec: &mut StackSpec, contents: &Contents, pinned: Pinned) -> Result<(), Rejected> {
    let (stack, passwords) = (spec.name.clone(), returning_passwords(state, spec));
    for kind in KINDS {
        for (key, file) in spec.files_mut(kind) {
            if file.external {
                let name = file.name.as_ref().unwrap_or(key);
                let found = state.files(kind).get(name);
                let found = found.ok_or_else(|| Rejected::NoExternalFile { kind, name: name.clone() })?;
                let is_kept = |id: &ContentId| match pinned {
                    Pinned::None => false,
                    Pinned::Mounted => {
                        let mut mounted = state.services_of(&stack).flat_map(|(_, service)| &service.task_spec.files);
                        let mut routed =
                            state.services_of(&stack).filter_map(|(one, _)| state.ingress.services.get(one));
                        mounted.any(|one| (one.kind, &one.name, &one.content) == (kind, name, id))
                            || routed.any(|routed| routed.secrets.get(key) == Some(id))
                    }
                    Pinned::All => {
                        state.contents.contains_key(id) && !(kind == FileKind::Secret && passwords.contains(key))
                    }
                };
                file.content = file.content.take().filter(is_kept).or_else(|| Some(found.content.clone()));
            }
            let known = |id: &ContentId| contents.contains_key(id) || state.contents.contains_key(id);
            if !file.content.as_ref().is_some_and(known) {
                return Err(Rejected::NoContent { kind, name: stack.full_name(file.name.as_ref(), key) });
            }
        }
    }
    Ok(())
}

/// The keys of the external `basic_auth` secrets that the stack does not read at present. Their updates were no releases of it, so
/// a rollback must not undo them.
fn returning_passwords(state: &State, spec: &StackSpec) -> BTreeSet<String> {
    let present = state.stacks.get(&spec.name).filter(|_| state.controllers_support(PROTOCOL_0_4));
    let Some(present) = present.map(|stack| &stack.spec) else { return BTreeSet::new() };
    let read = present.services.values().flat_map(|service| service.file_keys(FileKind::Secret));
    let read: BTreeSet<_> = read.filter_map(|key| external_name(present, key)).collect();
    let keys = spec.services.values().flat_map(|service| &service.ingress).flat_map(|route| &route.basic_auth);
    keys.filter(|key| external_name(spec, key).is_some_and(|name| !read.contains(name))).cloned().collect()
}

/// The secrets and configs mounted in a service's tasks.
pub(crate) fn of_task(stack: &StackSpec, key: &ServiceKey, service: &ServiceSpec) -> Result<Vec<TaskFile>, Rejected> {
    let mut files = Vec::new();
    for kind in KINDS {
        for reference in service.container.files(kind) {
            let reject = || Rejected::UnknownFile { service: key.clone(), kind, name: reference.source.clone() };
            let file = stack.files(kind).get(&reference.source).ok_or_else(reject)?;
            files.push(TaskFile {
                kind,
                name: stack.name.full_name(file.name.as_ref(), &reference.source),
                content: file.content.clone().ok_or_else(reject)?,
                template: file.template,
                reference: reference.clone(),
            });
        }
    }
    Ok(files)
}

/// Stores the contents sent with a deploy; [`sweep`] drops those that the spec does not reference.
pub(crate) fn keep(state: &mut State, contents: Contents) {
    for (id, content) in contents {
        state.contents.insert(id, content);
    }
}

/// Deletes unreferenced contents.
pub(crate) fn sweep(state: &mut State) {
    state.update_references();
    if state.references.unused.is_empty() {
        return;
    }
    let manual = KINDS.into_iter().flat_map(|kind| state.files(kind).values()).map(|file| &file.content);
    let named: BTreeSet<&ContentId> =
        manual.chain(state.ingress.services.values().flat_map(crate::ingress::RoutedService::contents)).collect();
    let unnamed: Vec<ContentId> = state.references.unused.iter().filter(|id| !named.contains(id)).cloned().collect();
    for id in unnamed {
        state.contents.remove(&id);
    }
}

pub(crate) fn create(
    state: &mut State,
    kind: FileKind,
    name: String,
    labels: BTreeMap<String, String>,
    id: ContentId,
    content: Content,
) -> Result<(), Rejected> {
    if state.files(kind).contains_key(&name) {
        return Err(Rejected::FileExists { kind, name });
    }
    let (created_at, stamp) = (state.time, stamps::present(state));
    state.contents.insert(id.clone(), content);
    state.files_mut(kind).insert(name, StoredFile { content: id, labels, created_at, stamp });
    Ok(())
}

pub(crate) fn label(
    state: &mut State,
    kind: FileKind,
    name: &str,
    labels: BTreeMap<String, String>,
    expected_revision: u64,
) -> Result<(), Rejected> {
    let stamp = stamps::present(state);
    let file = state.files_mut(kind).get_mut(name);
    let file = file.ok_or_else(|| Rejected::UnknownStoredFile { kind, name: name.to_owned() })?;
    if file.stamp.revision != expected_revision {
        return Err(Rejected::OutOfSequence { what: format!("{kind} `{name}`") });
    }
    (file.labels, file.stamp) = (labels, stamp);
    Ok(())
}

/// `docker stack deploy` creates a stack's files separately. Replace them with those that the stack now defines, unless
/// another stack uses them.
pub(crate) fn adopt(state: &mut State, stack: &StackName) {
    let present = state.stacks.get(stack).filter(|_| state.controllers_support(PROTOCOL_0_2));
    let Some(spec) = present.map(|present| present.spec.clone()) else { return };
    for kind in KINDS {
        for (key, file) in spec.files(kind).iter().filter(|(_, file)| !file.external) {
            let name = stack.full_name(file.name.as_ref(), key);
            let owner = state.files(kind).get(&name).and_then(|file| file.labels.get(NAMESPACE));
            if owner.is_some_and(|owner| owner == stack.as_str()) && users(state, kind, &name).next().is_none() {
                state.files_mut(kind).remove(&name);
            }
        }
    }
}

pub(crate) fn remove(state: &mut State, kind: FileKind, name: &str) -> Result<(), Rejected> {
    if !state.files(kind).contains_key(name) {
        return Err(Rejected::UnknownStoredFile { kind, name: name.to_owned() });
    }
    // A rollback of the rename would need it.
    let stands_in = |task: &&Task| {
        task.spec.files.iter().any(|file| file.kind == kind && file.name == name)
            && crate::renames::stood_in_for(state, task).next().is_some()
            && state.controllers_support(PROTOCOL_0_4)
    };
    let renamed = || state.tasks.values().find(stands_in).map(|task| &task.service.stack);
    if let Some(stack) = users(state, kind, name).next().or_else(renamed) {
        return Err(Rejected::FileInUse { kind, name: name.to_owned(), stack: stack.clone() });
    }
    state.files_mut(kind).remove(name);
    sweep(state);
    Ok(())
}

/// The stacks that use a manually created secret or config.
pub fn users<'a>(state: &'a State, kind: FileKind, name: &str) -> impl Iterator<Item = &'a StackName> {
    state.stacks.iter().filter_map(move |(stack, present)| {
        let mut files = present.spec.files(kind).iter();
        files.any(|(key, file)| file.external && file.name.as_ref().unwrap_or(key) == name).then_some(stack)
    })
}
