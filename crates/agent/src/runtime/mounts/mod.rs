//! Task mounts whose content outlives a container without being a volume in the stack file.

pub(crate) mod anonymous;
pub(crate) mod host_paths;
pub(crate) mod http;
mod layout;
mod relative;

pub use relative::RelativeVolumes;

use stack_engine::Engine;
use stack_engine::container::{ContainerConfig, ImageDefaults, image_defaults};
use stack_model::Digest;

use crate::reconcile::host::StepFailure;

/// The manifest and the defaults of a container's image.
fn image_of(engine: &Engine, config: &ContainerConfig) -> Result<(Digest, ImageDefaults), StepFailure> {
    let image = engine.images().get(&config.image).map_err(|error| StepFailure::retryable(&error))?;
    let defaults = image_defaults(&image.raw_config).map_err(|error| StepFailure::retryable(&error))?;
    Ok((image.digest, defaults))
}
