//! Pure. The deterministic core of the controllers.
//!
//! [`apply`](apply()) is the replicated state machine, [`plan`](plan()) makes the leader's decisions from a snapshot,
//! [`assignment`](assignment()) is the view of one node. Time, ids and randomness are arguments, so the same entries lead to the
//! same state on every controller and in tests.

pub mod access;
mod affinity;
pub mod alerts;
pub mod apply;
pub mod assignment;
pub mod backups;
pub mod command;
mod content_references;
mod dedup;
pub mod drain;
mod encryption;
pub mod events;
mod gates;
mod guests;
pub mod history;
pub mod images;
mod incremental;
pub mod ingress;
pub mod inventory;
mod jobs;
pub mod limits;
pub mod moves;
mod network_document;
pub mod networks;
pub mod origin;
mod placing;
pub mod plan;
mod ports;
pub mod protocol;
pub mod rebalance;
pub mod reconciliation;
pub mod recovery;
mod rejected;
pub mod release;
pub mod removal;
pub mod restart;
pub mod rollback;
mod rollout;
pub mod runs;
mod schedule;
pub mod secrets;
mod service_plan;
mod shared_map;
mod sidecar_tracking;
pub mod sidecars;
pub mod stable;
pub mod standby;
mod start_order;
pub mod state;
pub mod status;
mod stored_state;
pub mod trust;
pub mod verdict;
pub mod volumes;
pub mod watchers;

pub use apply::{Applied, Entry, apply, is_changed};
pub use assignment::assignment;
pub use command::{Change, ClusterIdentity, Command, NewTask, Plan, Secret};
pub use encryption::acknowledged_announcement;
pub use guests::{Admission, Guest, Said, are_as_declared, guest_answers};
pub use incremental::Planner;
pub use network_document::network_document;
pub use networks::{Network, is_acknowledgement_awaited};
pub use plan::{Ids, plan};
pub use rejected::Rejected;
pub use rollout::{HISTORY, desired_slots, is_current};
pub use schedule::matches_constraints;
pub use shared_map::SharedMap;
pub use state::{ControllerMember, Service, Stack, State, StoredFile, Unplaced, Update, UpdateState};
pub use status::{ServiceStatus, service_status};
