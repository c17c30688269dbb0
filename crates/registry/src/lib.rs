//! A host's OCI distribution API 1.1 (`/v2/`). Blobs live in the host's image store. Names and tags live in the cluster
//! state, behind the [`Catalogue`] trait.
//!
//! `route`, `ranges`, `login`, `upstream` and `expiry` are pure. `registry` has the settings and the router, `access`
//! handles logins, and `listener` handles connections. `manifests`, `blobs`, `uploads` and `lists` serve requests.
//! `mirror` and `download` fetch images from upstream registries.

mod access;
mod blobs;
mod catalogue;
mod download;
mod error;
mod expiry;
mod listener;
mod lists;
mod login;
mod manifests;
mod mirror;
mod ranges;
mod registry;
mod route;
mod uploads;
mod upstream;

pub use catalogue::{Access, Catalogue, CatalogueError, Found, Login, Page, Replication, Target};
pub use listener::{PeerAddress, PeerCertificates, Tls, serve};
pub use registry::{Registry, RegistryError, Settings};
pub use route::{Intent, intent};
