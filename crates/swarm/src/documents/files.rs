//! Pure. Secrets and configs, including those that belong to stacks.

use std::collections::BTreeMap;

use base64::Engine as _;
use serde::Serialize;
use stack_model::{ContentId, FileKind, StackName, Stamp, Timestamp};
use stack_planner::State;

use super::names::{NAMESPACE, TEMPLATE, file_id};
use super::types::Driver;
use super::{Version, matches_prefix};
use crate::SwarmError;
use stack_docker_api::decode::{DecodeError, Filters};
use stack_docker_api::encode::text::milliseconds;

/// A secret or config of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    pub id: String,
    /// Unique among those of its kind.
    pub name: String,
    /// The owning stack. `None` if it was created manually.
    pub stack: Option<StackName>,
    pub labels: BTreeMap<String, String>,
    /// Whether it is a template that is rendered for each task.
    pub template: bool,
    /// The version of its last label change.
    pub stamp: Stamp,
    content: ContentId,
    created_at: Timestamp,
}

impl File {
    /// Its data.
    pub fn content<'a>(&self, state: &'a State) -> Option<&'a [u8]> {
        state.contents.get(&self.content).map(|content| content.0.as_slice())
    }
}

/// All secrets, or all configs.
pub fn all(state: &State, kind: FileKind) -> Vec<File> {
    let by_hand = state.files(kind).iter().map(|(name, file)| File {
        id: file_id(kind, name, &file.content),
        name: name.clone(),
        stack: None,
        labels: file.labels.clone().into_iter().filter(|(label, _)| label != TEMPLATE).collect(),
        template: file.labels.contains_key(TEMPLATE),
        stamp: file.stamp,
        content: file.content.clone(),
        created_at: file.created_at,
    });
    let of_stacks = state.stacks.iter().flat_map(|(stack, present)| {
        present.spec.files(kind).iter().filter(|(_, file)| !file.external).filter_map(move |(key, file)| {
            let (name, content) = (stack.full_name(file.name.as_ref(), key), file.content.clone()?);
            let mut labels = file.labels.clone();
            labels.insert(NAMESPACE.to_owned(), stack.to_string());
            let id = file_id(kind, &name, &content);
            let (template, stamp) = (file.template, Stamp { revision: present.revision, time: present.updated_at });
            Some(File {
                id,
                name,
                stack: Some(stack.clone()),
                labels,
                template,
                stamp,
                content,
                created_at: present.created_at,
            })
        })
    });
    by_hand.chain(of_stacks).collect()
}

/// Finds one by id, name or id prefix.
pub fn find(state: &State, kind: FileKind, text: &str) -> Result<File, SwarmError> {
    let mut files = all(state, kind);
    if let Some(at) = files.iter().position(|file| file.id == text || file.name == text) {
        return Ok(files.swap_remove(at));
    }
    files.retain(|file| !text.is_empty() && file.id.starts_with(text));
    match (files.pop(), files.len()) {
        (Some(file), 0) => Ok(file),
        (Some(_), others) => {
            Err(SwarmError::Ambiguous { kind: kind.as_str(), name: text.to_owned(), count: others + 1 })
        }
        (None, _) => Err(SwarmError::NotFound { kind: kind.as_str(), name: text.to_owned() }),
    }
}

/// The document of a secret or config.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Document {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    spec: Spec,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Spec {
    name: String,
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    templating: Option<Driver>,
}

/// Builds the document. A secret's data is never included.
pub fn document(state: &State, kind: FileKind, file: File) -> Document {
    let content = file.content(state).filter(|_| kind == FileKind::Config);
    Document {
        id: file.id,
        version: Version { index: file.stamp.revision },
        created_at: milliseconds(file.created_at.0),
        updated_at: milliseconds(file.created_at.max(file.stamp.time).0),
        spec: Spec {
            name: file.name,
            labels: file.labels,
            templating: file.template.then(|| Driver { name: "golang".to_owned(), ..Driver::default() }),
            data: content.map(|content| base64::engine::general_purpose::STANDARD.encode(content)),
        },
    }
}

/// The documents that match the filters.
pub fn list(state: &State, kind: FileKind, filters: &Filters) -> Result<Vec<Document>, DecodeError> {
    super::check_filters(filters, &["id", "name", "names", "label"])?;
    let meant = |file: &File| {
        let names = filters.values("names");
        matches_prefix(filters.values("id"), &file.id)
            && matches_prefix(filters.values("name"), &file.name)
            && (names.is_empty() || names.contains(&file.name))
            && filters.match_labels(|label| file.labels.get(label).map(String::as_str))
    };
    Ok(all(state, kind).into_iter().filter(meant).map(|file| document(state, kind, file)).collect())
}
