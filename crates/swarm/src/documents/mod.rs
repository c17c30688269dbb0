//! Pure. Translates between the cluster and Docker's Swarm API.

pub mod accept;
mod as_sent;
pub mod cluster;
pub mod describe;
pub mod events;
pub mod files;
mod generic_resources;
pub mod listing;
pub mod names;
pub mod nodes;
pub mod previous;
#[cfg(test)]
mod samples;
pub mod services;
pub mod tasks;
#[cfg(test)]
mod tests;
pub mod types;

use serde::Serialize;

use stack_docker_api::decode::{DecodeError, Filters};

/// The version of an object. A change must specify the version it is based on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Version {
    /// Increases with each change.
    pub index: u64,
}

/// Rejects unknown filters.
fn check_filters(filters: &Filters, known: &[&str]) -> Result<(), DecodeError> {
    match filters.names().find(|name| !known.contains(name)) {
        Some(name) => Err(DecodeError::Filter { name: name.to_owned() }),
        None => Ok(()),
    }
}

/// Rejects unknown values of a filter.
fn check_filter_values(filters: &Filters, name: &'static str, known: &[&str]) -> Result<(), DecodeError> {
    match filters.values(name).iter().find(|value| !known.contains(&value.as_str())) {
        Some(value) => Err(DecodeError::FilterValue { name, value: value.chars().take(80).collect() }),
        None => Ok(()),
    }
}

/// Whether a string equals one of a filter's values. True if there are none.
fn is_among(values: &[String], text: &str) -> bool {
    values.is_empty() || values.iter().any(|value| value == text)
}

/// Whether a string starts with one of a filter's values. True if there are none.
fn matches_prefix(values: &[String], text: &str) -> bool {
    values.is_empty() || values.iter().any(|value| text.starts_with(value.as_str()))
}
