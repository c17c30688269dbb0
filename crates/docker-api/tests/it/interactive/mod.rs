//! Interactive containers, with the Docker CLI and equivalent raw requests: run, attach, exec and TTYs.

mod attaching;
mod compatibility;
mod exec;
mod host_options;
mod requests;
mod runs;
mod served;
mod terminals;
