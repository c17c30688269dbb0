//! Pure. The deterministic core of the controllers.
//!
//! [`apply`](apply()) is the replicated state machine, [`plan`](plan()) makes the leader's decisions from a snapshot.
//! Time, ids and randomness are arguments, so the same entries lead to the same state on every controller and in tests.

pub mod access;
pub mod alerts;
pub mod apply;
pub mod command;
mod content_references;
mod dedup;
pub mod images;
pub mod ingress;
pub mod names;
pub mod networks;
pub mod partners;
pub mod plan;
mod rejected;
pub mod release;
pub mod renames;
pub mod rollout;
mod schedule;
mod shared_map;
pub mod state;
mod stored_service;
mod stored_state;
pub mod volumes;

pub use apply::{Applied, apply, is_changed};
pub use command::{Change, ClusterIdentity, Command, Entry, NewTask, Plan, Secret};
pub use networks::Network;
pub use networks::draining::is_acknowledgement_awaited;
pub use networks::encryption::acknowledged_announcement;
pub use networks::standalone::{Admission, DeclarationId, StandaloneContainer, are_as_declared, attachment_responses};
pub use plan::incremental::Planner;
pub use plan::{Ids, plan};
pub use rejected::Rejected;
pub use rollout::machine::{Rollout, Update, UpdateState};
pub use rollout::status::{ServiceStatus, service_status};
pub use rollout::{HISTORY, desired_slots, is_current};
pub use schedule::{is_full, lack_of_room, matches_constraints};
pub use shared_map::SharedMap;
pub use state::{ControllerMember, PreviousVersion, Service, Stack, State, StoredFile, Unplaced};
