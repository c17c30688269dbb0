//! `POST /containers/create`.

use std::collections::BTreeMap;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use bollard_stubs::models::ContainerCreateResponse;
use stack_engine::container::{Container, ContainerId, ContainerMountSource, CreateError};
use stack_engine::volume::VolumeDescription;
use stack_images::{Image, Platform};

use super::exec::bytes;
use crate::Daemon;
use crate::cluster::ClusterNetwork;
use crate::decode::create::{CreateRequest, Creation, CreationError, HostContext, KnownNetwork, Reach};
use crate::decode::{DecodeError, Parameters};
use crate::encode::image::Configuration;
use crate::encode::network::{networks, overlay_id};
use crate::error::ApiError;
use crate::version::ApiVersion;
use crate::{names, select};

/// Number of generated names to try before appending a digit.
const PLAIN_NAME_ATTEMPTS: u32 = 6;
/// Total number of generated names to try.
const MAX_NAME_ATTEMPTS: u32 = 24;

/// `POST /containers/create`.
pub async fn create(
    State(daemon): State<Daemon>,
    parameters: Parameters,
    Extension(version): Extension<ApiVersion>,
    mut request: Request,
) -> Result<(StatusCode, Json<ContainerCreateResponse>), ApiError> {
    let name = match parameters.text("name") {
        Some(text) => Some(container_name(text)?),
        None => None,
    };
    let asked = CreateRequest::read(&bytes(&mut request).await?)?;
    let platform = parameters.text("platform").map(str::to_owned);
    // The list comes from the leader.
    let overlay = if asked.names_a_network() { daemon.overlay_networks().await } else { Vec::new() };
    daemon.fill_data_containers(&asked).await;
    let creation = {
        let daemon = daemon.clone();
        let work = move || daemon.decide(asked, platform.as_deref(), &overlay, version);
        stack_spawn::spawn_blocking(work).await.map_err(|_| ApiError::Interrupted)??
    };
    let id = daemon.make(name, &creation).await?;
    daemon.engine.make_own_volumes(&id).await;
    Ok((StatusCode::CREATED, Json(ContainerCreateResponse { id: id.to_string(), warnings: creation.warnings })))
}

/// Parses a container name, with or without a leading slash.
pub(super) fn container_name(text: &str) -> Result<String, DecodeError> {
    let name = text.strip_prefix('/').unwrap_or(text);
    if names::is_valid(name) {
        return Ok(name.to_owned());
    }
    Err(DecodeError::ContainerName { name: text.chars().take(80).collect() })
}

impl Daemon {
    /// Populates the volumes of `--volumes-from` source containers. Volumes are normally populated when their container
    /// is first mounted, but a source container may never be started.
    async fn fill_data_containers(&self, asked: &CreateRequest) {
        for text in asked.volumes_from() {
            let name = text.rsplit_once(':').map_or(text.as_str(), |(name, _)| name);
            let Ok(source) = select::container(&self.engine.meant_by(name), name) else { continue };
            if source.starts == 0
                && let Err(error) = self.engine.files().stat_path(&source.id, "/").await
            {
                tracing::warn!(container = %source.id, error = stack_faults::full_text(&error), "cannot populate the volumes of a data container");
            }
        }
    }

    /// Translates a request for this host. Reads from disk and creates the volumes it references.
    fn decide(
        &self,
        asked: CreateRequest,
        platform: Option<&str>,
        overlay: &[ClusterNetwork],
        version: ApiVersion,
    ) -> Result<Creation, ApiError> {
        let image = self.engine.images().get(asked.image()?)?;
        if let Some(requested) = platform {
            check_platform(&image, asked.image()?, requested)?;
        }
        let creation = asked.clone().translate(&self.world(&asked, &image, overlay), version).map_err(needed)?;
        for mount in &creation.config.mounts {
            if let ContainerMountSource::Bind { path, create_host_path: false, .. } = &mount.source
                && !path.exists()
            {
                let problem = "invalid mount config for type \"bind\": bind source path does not exist";
                return Err(CreationError::DockerMessage(format!("{problem}: {}", path.display())).into());
            }
            if let ContainerMountSource::Image { reference, .. } = &mount.source {
                self.engine.images().get(reference).map_err(|error| needed(error.into()))?;
            }
        }
        for volume in &creation.volumes {
            let VolumeDescription { labels, options } = &volume.description;
            self.check_volume_name(&volume.name)?;
            if options.is_empty() {
                self.engine.volumes().ensure(&volume.name, labels, None)?;
            } else {
                self.engine.volumes().create(&volume.name, labels, options)?;
            }
        }
        for (target, description) in &creation.config.own_volumes {
            description.check(target)?;
        }
        Ok(creation)
    }

    /// Collects the host state that a request may refer to.
    fn world(&self, asked: &CreateRequest, image: &Image, overlay: &[ClusterNetwork]) -> HostContext {
        let containers: Vec<Container> =
            asked.containers().iter().flat_map(|name| self.engine.meant_by(name)).collect();
        let declared = |digest: &str| -> Vec<String> {
            let image = self.engine.images().get(digest).ok();
            let configuration = image.and_then(|image| Configuration::read(&image).ok());
            configuration.and_then(|found| found.config?.volumes).unwrap_or_default()
        };
        let mut image_volumes = BTreeMap::new();
        for text in asked.volumes_from() {
            let name = text.rsplit_once(':').map_or(text.as_str(), |(name, _)| name);
            if let Ok(container) = select::container(&containers, name) {
                image_volumes.insert(container.id, declared(&container.image_digest));
            }
        }
        let known = self.empty_networks();
        let networks = networks(&known, &[]).into_iter();
        let networks = networks
            .filter_map(|network| Some(KnownNetwork { name: network.name?, id: network.id?, reach: Reach::Host }));
        let overlay = overlay.iter().map(|network| KnownNetwork {
            name: network.name.clone(),
            id: overlay_id(&network.name),
            reach: Reach::Cluster { attachable: network.attachable },
        });
        let ports = Configuration::read(image).ok().and_then(|found| found.config?.exposed_ports);
        HostContext {
            networks: networks.chain(overlay).collect(),
            bridges: known.into_iter().map(|status| status.network).collect(),
            containers,
            image_volumes,
            image_ports: ports.unwrap_or_default(),
            runtimes: self.engine.runtimes().keys().cloned().collect(),
            root: self.info.root.clone(),
            ..HostContext::of_host()
        }
    }

    /// Creates the container, generating a name if none was given.
    async fn make(&self, name: Option<String>, creation: &Creation) -> Result<ContainerId, ApiError> {
        let is_generated = name.is_none();
        let mut generated = 0;
        loop {
            let name =
                name.clone().unwrap_or_else(|| names::generated(rand::random(), generated >= PLAIN_NAME_ATTEMPTS));
            generated += 1;
            let mut config = creation.config.clone();
            config.name = Some(name);
            let engine = self.engine.clone();
            // Spawn a task, so that a client disconnect cannot leave the container half-created.
            let made = stack_spawn::spawn(async move { engine.create(None, config).await });
            match made.await.map_err(|_| ApiError::Interrupted)? {
                Ok(id) => return Ok(id),
                Err(CreateError::NameTaken { .. }) if is_generated && generated < MAX_NAME_ATTEMPTS => {}
                Err(CreateError::NameTaken { name, other }) => {
                    return Err(ApiError::NameTaken { name, other: other.to_string() });
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Rewrites not-found errors for other objects, so that clients do not mistake them for a missing image.
fn needed(error: ApiError) -> ApiError {
    if error.status() == StatusCode::NOT_FOUND { CreationError::Needed(error.full_text()).into() } else { error }
}

/// Parses and normalizes a platform such as `linux/arm64` or `arm64`.
///
/// # Errors
/// Fails if the OS or architecture is unknown.
pub(super) fn decoded_platform(text: &str) -> Result<Platform, ApiError> {
    let known = |part: &str, all: &[&str]| all.contains(&part);
    let mut parts = text.split('/').map(str::to_ascii_lowercase);
    let (first, second, third) = (parts.next().unwrap_or_default(), parts.next(), parts.next());
    let (os, architecture, variant) = match second {
        None if known(&first, &SYSTEMS) => (first, Platform::of_this_host().architecture, None),
        None => ("linux".to_owned(), first, None),
        Some(second) => (first, second, third),
    };
    let (architecture, variant) = match architecture.as_str() {
        "x86_64" | "x86-64" => ("amd64".to_owned(), variant),
        "i386" | "i686" => ("386".to_owned(), variant),
        "aarch64" => ("arm64".to_owned(), variant),
        "armhf" => ("arm".to_owned(), Some("v7".to_owned())),
        "armel" => ("arm".to_owned(), Some("v6".to_owned())),
        _ => (architecture, variant),
    };
    if !known(&os, &SYSTEMS) || !known(&architecture, &ARCHITECTURES) || parts.next().is_some() {
        return Err(DecodeError::Parameter {
            name: "platform",
            value: text.chars().take(80).collect(),
            expected: "an OS and an architecture, such as linux/arm64",
        }
        .into());
    }
    Ok(Platform { architecture, os, variant })
}

/// Known operating systems.
const SYSTEMS: [&str; 5] = ["linux", "windows", "darwin", "freebsd", "wasi"];
/// Known architectures.
const ARCHITECTURES: [&str; 14] = [
    "386", "amd64", "arm", "arm64", "loong64", "mips", "mips64", "mips64le", "mipsle", "ppc64", "ppc64le", "riscv64",
    "s390x", "wasm",
];

/// Checks that an image matches the requested platform, such as `linux/amd64`, with an optional variant.
pub(super) fn check_platform(image: &Image, name: &str, requested: &str) -> Result<(), ApiError> {
    let (system, architecture) = (image.config.os().to_string(), image.config.architecture().to_string());
    let mut parts = requested.split('/');
    let fits = |part: Option<&str>, own: &str| part.is_none_or(|part| part.is_empty() || part == own);
    // A platform may be given as a single component.
    let fine = match (parts.next(), parts.next()) {
        (Some(single), None) => [&system, &architecture].into_iter().any(|own| own == single),
        (first, second) => fits(first, &system) && fits(second, &architecture),
    };
    if fine {
        return Ok(());
    }
    Err(ApiError::Platform {
        image: name.to_owned(),
        wanted: requested.chars().take(80).collect(),
        actual: format!("{system}/{architecture}"),
    })
}
