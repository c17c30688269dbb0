//! Pure. The cluster as Docker Swarm's API shows it, and what that API asks of it.

pub mod accept;
mod as_sent;
pub mod cluster;
pub mod describe;
pub mod files;
pub mod former;
pub mod happenings;
pub mod listing;
pub mod names;
pub mod nodes;
#[cfg(test)]
mod samples;
pub mod services;
pub mod tasks;
#[cfg(test)]
mod tests;
pub mod types;

use serde::Serialize;

use stack_docker_api::decode::{DecodeError, Filters};

/// The version of an object. A change names the one that it is based on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Version {
    /// Grows with each change.
    pub index: u64,
}

/// Refuses filters that there are not.
fn know(filters: &Filters, known: &[&str]) -> Result<(), DecodeError> {
    match filters.names().find(|name| !known.contains(name)) {
        Some(name) => Err(DecodeError::Filter { name: name.to_owned() }),
        None => Ok(()),
    }
}

/// Refuses values that a filter does not have.
fn know_values(filters: &Filters, name: &'static str, known: &[&str]) -> Result<(), DecodeError> {
    match filters.values(name).iter().find(|value| !known.contains(&value.as_str())) {
        Some(value) => Err(DecodeError::FilterValue { name, value: value.chars().take(80).collect() }),
        None => Ok(()),
    }
}

/// Whether a text is one of the values of a filter, if there are any.
fn is_among(values: &[String], text: &str) -> bool {
    values.is_empty() || values.iter().any(|value| value == text)
}

/// Whether a text begins like one of the values of a filter, if there are any.
fn is_meant(values: &[String], text: &str) -> bool {
    values.is_empty() || values.iter().any(|value| text.starts_with(value.as_str()))
}
