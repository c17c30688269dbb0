//! Image builds with the real Docker CLI against a real engine.

mod buildkit;
mod builds;
mod cached;
mod classic;
mod exchanged;
mod failures;
mod language;
mod limits;
mod outputs;
mod platforms;
pub mod project;
mod repeated_layers;
mod repositories;
mod reproduced;
mod services;
mod ssh_repositories;
