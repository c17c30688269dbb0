//! Pure. What a change of the state affects. Nothing here is replicated, so a correction needs no protocol gate.

pub mod backends;
pub mod backup_schedules;
pub mod backups;
pub mod blobs;
pub mod changes;
pub mod conversion;
pub mod copy_conflicts;
pub mod data_warnings;
pub mod dns_names;
pub mod drain_progress;
pub mod earlier_routes;
pub mod early_redirects;
pub mod events;
pub mod forgotten_copies;
pub mod former_standbys;
pub mod handovers;
pub mod held_ports;
pub mod host_volumes;
pub mod ingress;
pub mod limits;
pub mod migrations;
mod network_document;
pub mod one_offs;
pub mod origin;
pub mod plans;
pub mod redaction;
pub mod registry_paths;
pub mod removal;
pub mod restored;
pub mod rollback;
pub mod stalled;
pub mod substitutes;
pub mod trust_patterns;
pub mod watchers;

pub use network_document::network_document;
