//! Planner guarantees: examples and property tests. One binary, so that it is linked only once.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::result_large_err,
    reason = "a test that cannot go on fails"
)]

mod backups;
mod certificates;
mod copies;
mod deploys;
mod disks;
mod drains;
mod earlier_routes;
mod edits;
mod encryption;
mod events;
mod failover;
mod file_updates;
mod files;
mod first_writes;
mod full_disks;
mod gates;
mod global_jobs;
mod groups;
mod handovers;
mod healing;
mod history;
mod images;
mod incremental;
mod ingress;
mod job_rollbacks;
mod jobs;
mod limits;
mod listeners;
mod losses;
mod moves;
mod networks;
mod owners;
mod placement;
mod properties;
mod protection;
mod rebalance;
mod recovery;
mod relative;
mod releases;
mod renames;
mod restored_jobs;
mod restored_tasks;
mod rollbacks;
mod route_changes;
mod route_kinds;
mod route_secrets;
mod schedules;
mod services;
mod shared_volumes;
mod sidecars;
mod standalone;
mod standby;
mod storage_changes;
mod stored_volumes;
mod subnets;
mod successors;
mod surplus_tasks;
mod swarm_options;
mod volumes;
