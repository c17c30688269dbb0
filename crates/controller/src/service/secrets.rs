//! Secrets and configs.

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use stack_api::ErrorCode;
use stack_api::bodies::CreateFileRequest;
use stack_api::changes::LabelFileRequest;
use stack_api::releases::UpdateFileRequest;
use stack_api::views::{FileView, Written, WrittenWithWarnings};
use stack_model::access::Right;
use stack_model::{Content, ContentId, Contents, Digest, FileContents, FileKind, ServiceKey, StackSpec, TaskFile};
use stack_planner::apply::secrets;
use stack_planner::{Command, State as ClusterState};

use super::{Context, Failure, releases, validation};

/// HMAC-SHA-256 over the concatenated parts.
fn keyed_hash(key: &[u8; 32], parts: &[&[u8]]) -> [u8; 32] {
    // The key is shorter than the SHA-256 block, so it is padded with zeros (RFC 2104).
    let mut block = [0; 64];
    block[..key.len()].copy_from_slice(key);
    let mut hash = Hmac::<Sha256>::new(&block.into());
    for part in parts {
        hash.update(part);
    }
    hash.finalize().into_bytes().into()
}

/// The key of content ids. A rotation of the CA stores it, because new ids would replace every task with a secret.
pub(super) fn content_key(state: &ClusterState) -> Result<Digest, Failure> {
    let missing = || Failure::new(ErrorCode::Unavailable, "the cluster is not initialized".to_owned());
    match &state.access.ca.content_key {
        Some(key) => {
            Digest::from_hex(&key.0).map_err(|_| Failure::new(ErrorCode::Internal, "the key of content ids is corrupt"))
        }
        None => {
            let ca_key = &state.identity.as_ref().ok_or_else(missing)?.ca_key;
            Ok(Digest::of(&[b"names of contents\0", ca_key.0.as_bytes()].concat()))
        }
    }
}

/// Computes a content id. It is keyed with a cluster secret, so that the id cannot be used to guess passwords.
fn content_id(state: &ClusterState, kind: FileKind, content: &Content) -> Result<ContentId, Failure> {
    let hex = content_key(state)?;
    let byte = |at: usize| hex.hex().get(2 * at..2 * at + 2).and_then(|pair| u8::from_str_radix(pair, 16).ok());
    let key = std::array::from_fn(|at| byte(at).unwrap_or_default());
    Ok(ContentId::of_bytes(keyed_hash(&key, &[kind.as_str().as_bytes(), b"\0", &content.0])))
}

/// Sets the content ids in the spec, and returns the contents to store.
pub(super) fn pin(state: &ClusterState, spec: &mut StackSpec, given: FileContents) -> Result<Contents, Failure> {
    let mut contents = Contents::new();
    for (kind, given) in [(FileKind::Secret, given.secrets), (FileKind::Config, given.configs)] {
        for (key, content) in given {
            let Some(file) = spec.files_mut(kind).get_mut(&key).filter(|file| !file.external) else {
                let message = format!("the stack declares no non-external {kind} `{key}`");
                return Err(Failure::new(ErrorCode::BadRequest, message));
            };
            validation::content_size(kind, &key, &content)?;
            let id = content_id(state, kind, &content)?;
            file.content = Some(id.clone());
            contents.insert(id, content);
        }
    }
    Ok(contents)
}

fn views(state: &ClusterState, kind: FileKind) -> Vec<FileView> {
    let bytes = |id: &ContentId| {
        let content = state.contents.get(id);
        content.and_then(|content| u64::try_from(content.0.len()).ok()).unwrap_or(0)
    };
    let by_hand = state.files(kind).iter().map(|(name, file)| FileView {
        name: name.clone(),
        stack: None,
        owner: stack_planner::access::owners::owner(state, kind.into(), name).cloned(),
        labels: file.labels.clone(),
        bytes: bytes(&file.content),
        content: file.content.clone(),
        created_at: Some(file.created_at),
        used_by: secrets::users(state, kind, name).cloned().collect(),
        text: None,
    });
    let of_stacks = state.stacks.iter().flat_map(|(stack, present)| {
        let own = present.spec.files(kind).iter().filter(|(_, file)| !file.external);
        own.filter_map(move |(key, file)| {
            let id = file.content.as_ref()?;
            Some(FileView {
                name: stack.full_name(file.name.as_ref(), key),
                stack: Some(stack.clone()),
                owner: None,
                labels: file.labels.clone(),
                bytes: bytes(id),
                content: id.clone(),
                created_at: None,
                used_by: vec![stack.clone()],
                text: None,
            })
        })
    });
    let mut all: Vec<FileView> = by_hand.chain(of_stacks).collect();
    all.sort_by(|one, other| (&one.name, &one.stack).cmp(&(&other.name, &other.stack)));
    all
}

fn visible(context: &Context, state: &ClusterState, kind: FileKind) -> Vec<FileView> {
    let mut all = views(state, kind);
    all.retain(|view| {
        view.stack
            .as_ref()
            .map_or_else(|| context.sees_object(state, kind.into(), &view.name), |stack| context.sees(Some(stack)))
    });
    all.iter_mut().for_each(|view| view.used_by.retain(|stack| context.sees(Some(stack))));
    all
}

pub async fn list(context: &Context, kind: FileKind) -> Result<Vec<FileView>, Failure> {
    Ok(visible(context, &*context.read().await?, kind))
}

pub async fn inspect(context: &Context, kind: FileKind, name: String) -> Result<FileView, Failure> {
    let state = context.read().await?;
    let Some(mut view) = visible(context, &state, kind).into_iter().find(|view| view.name == name) else {
        match views(&state, kind).into_iter().find(|view| view.name == name).and_then(|view| view.stack) {
            Some(stack) => context.require(Right::View, &stack)?,
            None => context.require_object(&state, Right::View, kind.into(), &name)?,
        }
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no {kind} `{name}`")));
    };
    if kind == FileKind::Config {
        let content = state.contents.get(&view.content);
        view.text = content.and_then(|content| String::from_utf8(content.0.clone()).ok());
    }
    Ok(view)
}

pub async fn create(
    context: &Context,
    kind: FileKind,
    name: String,
    body: CreateFileRequest,
) -> Result<Written, Failure> {
    context.claim(kind.into(), &name).await?;
    let id = content_id(&*context.read().await?, kind, &body.content)?;
    let command = Command::CreateFile { kind, name, labels: body.labels, id, content: body.content };
    context.write(command).await
}

pub async fn update(
    context: &Context,
    kind: FileKind,
    name: String,
    body: UpdateFileRequest,
) -> Result<WrittenWithWarnings, Failure> {
    let before = context.read().await?;
    let id = content_id(&before, kind, &body.content)?;
    let stacks = services_with(&before, kind, &name)
        .map(|key| key.stack.clone())
        .filter(|stack| context.sees(Some(stack)))
        .collect();
    let written = context.write(Command::UpdateFile { kind, name, id, content: body.content }).await?;
    Ok(releases::with_interrupted_jobs(context, &before, stacks, written).await)
}

/// The services that mount a secret or config.
pub(super) fn services_with<'a>(
    state: &'a ClusterState,
    kind: FileKind,
    name: &'a str,
) -> impl Iterator<Item = &'a ServiceKey> {
    let is_meant = move |file: &TaskFile| file.kind == kind && file.name == name;
    state.services.iter().filter(move |(_, service)| service.task_spec.files.iter().any(is_meant)).map(|(key, _)| key)
}

pub async fn remove(context: &Context, kind: FileKind, name: String) -> Result<Written, Failure> {
    context.write(Command::RemoveFile { kind, name }).await
}

pub async fn label(
    context: &Context,
    kind: FileKind,
    name: String,
    LabelFileRequest { labels, expected_revision }: LabelFileRequest,
) -> Result<Written, Failure> {
    let command = Command::LabelFile { kind, name, labels, expected_revision };
    context.write(command).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keyed_hash_is_hmac() {
        // RFC 4231, test case 3. Its key is padded with zeros, as HMAC does anyway.
        let mut key = [0; 32];
        key[..20].fill(0xaa);
        let id = ContentId::of_bytes(keyed_hash(&key, &[&[0xdd; 20], &[0xdd; 30]]));
        assert_eq!(id.as_str(), "773ea91e36800e46854db8ebd09181a72959098b3ef8c122d9635514ced565fe");
    }
}
