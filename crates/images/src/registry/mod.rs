//! Registry client for the OCI distribution specification 1.1 with Docker's token authentication. Handles endpoints,
//! authorization and content verification.

mod challenge;
mod config;
mod credential_helper;
mod error;
mod fetch;
mod mirror_backoff;
mod no_proxy;
mod search;
mod session;
mod upload;

pub use config::{Registries, RegistryConfig, RegistryConfigError};
pub use error::PullError;
pub use fetch::{Ask, FetchError};
pub use search::FoundImage;
pub(super) use search::search;
pub use session::Credentials;
pub(super) use session::Session;
pub(super) use upload::Placed;
