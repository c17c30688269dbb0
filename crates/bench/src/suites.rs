//! The subcommands.

mod builds;
mod console;
mod containers;
mod debian;
mod edits;
mod failover;
mod images;
mod ingress;
mod pgbench;
mod proxies;
mod services;
mod swarm;
mod volumes;
mod writes;

use anyhow::Result;

use crate::report::Report;
use crate::workspace::Workspace;

#[derive(clap::Subcommand)]
pub enum Suite {
    /// Single containers, one replica and the idle daemon, beside Docker.
    Containers(containers::Options),
    /// The phases of a container's start.
    Phases,
    /// Many replicas, their shims and their logs, beside Swarm.
    Services,
    /// Writes to the cluster's state, beside Swarm.
    Writes,
    /// Recovery from a killed host or leader.
    Failover,
    /// Pulls and pushes of a large image, beside Docker.
    Images(images::Options),
    /// Image builds, beside Docker.
    Builds(builds::Options),
    /// From an edited source file until it is served, beside Compose.
    Edits,
    /// Listings of the Swarm API with many services, beside Swarm.
    Swarm(swarm::Options),
    /// Moves, backups and standby copies, beside rsync, and synchronous volumes beside PostgreSQL's replication.
    Volumes(volumes::Options),
    /// The proxy beside nginx, Caddy and Traefik.
    Ingress(ingress::Options),
    /// The console in Chromium.
    Console,
    /// The CPU time of idle hosts with history and alerts.
    Idle(console::IdleOptions),
}

impl Suite {
    /// Runs before the sandbox, which has no network.
    pub fn download(&self) -> Result<()> {
        if matches!(self, Self::Builds(options) if options.debian) { debian::download() } else { Ok(()) }
    }

    pub fn run(&self, workspace: &Workspace, report: &mut Report) -> Result<()> {
        match self {
            Self::Containers(options) => containers::run(workspace, options, report),
            Self::Phases => containers::phases(workspace, report),
            Self::Services => services::run(workspace, report),
            Self::Writes => writes::run(workspace, report),
            Self::Failover => failover::run(workspace, report),
            Self::Images(options) => images::run(workspace, options, report),
            Self::Builds(options) => builds::run(workspace, options, report),
            Self::Edits => edits::run(workspace, report),
            Self::Swarm(options) => swarm::run(workspace, options, report),
            Self::Volumes(options) => volumes::run(workspace, options, report),
            Self::Ingress(options) => ingress::run(workspace, options, report),
            Self::Console => console::run(workspace, report),
            Self::Idle(options) => console::idle(workspace, options, report),
        }
    }
}
