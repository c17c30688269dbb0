//! Reconciles one host with its assignment.
//!
//! [`watch`] fetches the assignment, [`ledger`] stores it, and [`reconcile`] runs one loop after any change and
//! periodically: observe the host, [`plan`](plan::plan) (pure), execute, [`report`](report::report) (pure). The host is
//! a trait, implemented by the engine and by the simulation.

pub mod copies;
mod docker_socket;
pub mod doctor;
mod doctor_networks;
pub mod encryption;
pub mod engine_host;
pub mod files;
pub mod guests;
pub mod hooks;
pub mod host;
pub mod host_end;
pub mod http;
mod http_build_agents;
mod http_builds;
mod http_images;
mod http_task_files;
mod http_tasks;
mod http_volume_data;
mod http_volumes;
pub mod images;
mod inventory;
pub mod ledger;
pub mod loaded;
mod locks;
mod log_blocks;
pub mod log_lines;
pub mod memory;
pub mod metrics;
mod mounts;
pub mod names;
pub mod networks;
mod one_off;
pub mod overlay;
pub mod pass;
pub mod plan;
mod pulling;
pub mod reconcile;
pub mod report;
pub mod sharing;
mod standby;
mod task_streams;
pub mod translate;
pub mod usage;
mod usage_history;
mod volume_backups;
pub mod watch;

pub use host::{Host, Observed, ObservedContainer, ObservedState, ObservedVolumes, StepFailure};
pub use http_builds::Builds;
pub use inventory::claimed_volumes;
pub use loaded::Loaded;
pub use memory::{Memory, TaskMemory};
pub use mounts::RelativeVolumes;
pub use networks::{HostNetworks, Networks};
pub use pass::{Pass, pass};
pub use plan::{Step, plan};
pub use report::report;
pub use sharing::Sharing;
