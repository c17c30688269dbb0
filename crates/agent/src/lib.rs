//! Reconciles one host with its assignment.
//!
//! [`session`] fetches the assignment, [`reconcile::ledger`] stores it, and [`reconcile`] runs one loop after any change and
//! periodically: observe the host, [`plan()`] (pure), execute, [`report()`] (pure). The host is a trait, implemented by [`runtime`]
//! and by the simulation. [`http`] serves the requests of controllers and of other hosts.

mod body;
pub mod doctor;
mod error;
pub mod hooks;
pub mod http;
pub mod images;
pub mod ingress;
pub mod labels;
pub mod network;
pub mod other_hosts;
pub mod recent_log;
pub mod reconcile;
pub mod runtime;
pub mod secrets;
pub mod session;
pub mod usage;
mod volumes;

pub use self::volumes::failover;

pub use http::Builds;
pub use images::loaded::Loaded;
pub use images::sharing::Sharing;
pub use reconcile::host::{Host, Observed, ObservedContainer, ObservedState, ObservedVolumes, PortFault, StepFailure};
pub use reconcile::networks::{HostNetworks, Networks};
pub use reconcile::pass::{Pass, pass};
pub use reconcile::plan::{Step, plan};
pub use reconcile::report::report;
pub use reconcile::restart_state::{Memory, TaskMemory};
pub use runtime::mounts::RelativeVolumes;
pub use volumes::backups::Saver;
pub use volumes::inventory::claimed_volumes;
