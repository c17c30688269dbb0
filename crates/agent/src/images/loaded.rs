//! This host's images that are in no registry: loaded, imported or committed ones. The cluster registers their names
//! and keeps copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use stack_api::error::full_text;
use stack_api::session::{KnownManifest, RegistryAnswer, RegistryQuestion};
use stack_api::{ClientError, ErrorCode};
use stack_engine::Engine;
use stack_images::{Bundle, Image, ImageStore, NewName, Origin};
use stack_model::{Digest, ManifestSummary, Reference};
use tokio_util::sync::CancellationToken;

use crate::images::copies::{content, pin_name};
use crate::images::sharing::Sharing;
use crate::session::Session;

/// Maximum manifest size.
const MANIFEST_LIMIT: u64 = 4 << 20;
/// Retry delay after a failure.
const RETRY: Duration = Duration::from_secs(5);
const ELECTION_RETRY: Duration = Duration::from_millis(250);

/// Registers local-only images with the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Loaded {
    images: ImageStore,
    sharing: Sharing,
    /// The names already reported to the cluster, with their manifests.
    told: Arc<parking_lot::Mutex<BTreeMap<String, Digest>>>,
    /// Serializes the reports.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The names that users have just given. They replace those of the cluster.
type Fresh = BTreeMap<String, NewName>;

/// An image and one of its names.
struct Named {
    name: String,
    repository: String,
    tag: String,
    manifest: KnownManifest,
    is_fresh: bool,
    is_pulled: bool,
}

/// The names that are fresh or belong to the `built` image, and those of local-only images that have not been reported.
fn named(
    images: &ImageStore,
    reported: &BTreeMap<String, Digest>,
    fresh: &Fresh,
    built: Option<&Digest>,
) -> Result<Vec<Named>, String> {
    let all = images.list().map_err(|error| full_text(&error))?;
    let mut found = Vec::new();
    for image in &all {
        for name in &image.references {
            let Ok(reference) = name.parse::<Reference>() else { continue };
            let is_fresh =
                built == Some(&image.digest) || fresh.get(name).is_some_and(|new| new.manifest == image.digest);
            let is_pulled = image.origin == Origin::Registry;
            if !is_fresh && (is_pulled || reported.get(name) == Some(&image.digest)) {
                continue;
            }
            let Some(tag) = reference.tag().map(str::to_owned) else { continue };
            let text = images.read_blob(&image.digest, MANIFEST_LIMIT).map_err(|error| full_text(&error))?;
            let summary = ManifestSummary::read(None, &text).map_err(|error| full_text(&error))?;
            let manifest = KnownManifest { digest: image.digest.clone(), summary };
            found.push(Named { name: name.clone(), repository: reference.name(), tag, manifest, is_fresh, is_pulled });
        }
    }
    Ok(found)
}

/// Repeats the request while there is no leader. The caller sets a timeout.
async fn ask_patiently(session: &Session, question: RegistryQuestion) -> Result<RegistryAnswer, ClientError> {
    loop {
        match session.ask_registry(question.clone()).await {
            Err(error) if error.is_transient() => tokio::time::sleep(ELECTION_RETRY).await,
            answer => return answer,
        }
    }
}

async fn has_name(session: &Session, repository: &str, tag: &str) -> Result<bool, String> {
    let question =
        RegistryQuestion::Manifest { repository: repository.to_owned(), tag: Some(tag.to_owned()), digest: None };
    let answer = session.ask_registry(question).await.map_err(|error| full_text(&error))?;
    Ok(matches!(answer, RegistryAnswer::Manifests { .. }))
}

impl Loaded {
    #[must_use]
    pub fn new(engine: &Engine, sharing: Sharing) -> Self {
        let images = engine.images().clone();
        Self { images, sharing, told: Arc::default(), turn: Arc::default() }
    }

    /// The image exchange with other hosts.
    #[must_use]
    pub const fn sharing(&self) -> &Sharing {
        &self.sharing
    }

    /// Registers this host's image names with the cluster. A name that the cluster already has is overwritten only if
    /// it is fresh. After a build, `built` holds the image digest and the digest of the build's inputs.
    async fn register(&self, fresh: Fresh, built: Option<(&Digest, &Digest)>) -> Result<(), String> {
        let _turn = self.turn.lock().await;
        let (images, reported) = (self.images.clone(), self.told.lock().clone());
        let image = built.map(|(image, _)| image.clone());
        let found = stack_spawn::spawn_blocking(move || named(&images, &reported, &fresh, image.as_ref())).await;
        for Named { name, repository, tag, manifest, is_fresh, is_pulled } in
            found.map_err(|error| error.to_string())??
        {
            let Some(session) = self.sharing.session() else { return Err("this host is not in a cluster".to_owned()) };
            // A pulled image takes a name that the cluster has, as in a rollback by `docker tag`. Other names stay with their registry.
            if is_pulled && built.is_none() && !has_name(&session, &repository, &tag).await? {
                continue;
            }
            let digest = manifest.digest.clone();
            // Pin the content, so that it survives removal of this host's image.
            let blobs = content(&digest, &manifest.summary);
            self.images.pin(&pin_name(&digest), blobs).map_err(|error| full_text(&error))?;
            let build = built.filter(|(image, _)| **image == digest).map(|(_, build)| build.clone());
            let is_built = build.is_some();
            let question =
                RegistryQuestion::Put { repository, tag: Some(tag), manifest, only_new: !is_fresh, wait: false, build };
            // `run` repeats a failed registration, but knows nothing of a build.
            let answer = if built.is_some() {
                ask_patiently(&session, question).await
            } else {
                session.ask_registry(question).await
            };
            match answer {
                Ok(RegistryAnswer::Done) => {}
                // Such as a manifest above the size limit. It must not hold up the other names.
                Err(ClientError::Refused(body)) if body.code == ErrorCode::Unprocessable && !is_built => {
                    tracing::warn!(name, reason = body.message, "the cluster has rejected an image");
                }
                Ok(other) => return Err(format!("unexpected response from the leader: {other:?}")),
                Err(error) => return Err(full_text(&error)),
            }
            self.told.lock().insert(name, digest);
        }
        Ok(())
    }

    /// Registers the names of a built image with the cluster, with the identity of its build.
    ///
    /// # Errors
    /// Fails if they are not registered in time.
    pub async fn declare(&self, image: &Image, build: &Digest, within: Duration) -> Result<(), String> {
        let reported = tokio::time::timeout(within, self.register(Fresh::new(), Some((&image.digest, build)))).await;
        reported.unwrap_or_else(|_| Err("no controller is responding".to_owned()))
    }

    /// Registers a multi-platform image with the cluster and tags its image index. `build` identifies the build that
    /// produced it.
    ///
    /// # Errors
    /// Fails if it is not registered in time.
    pub async fn declare_index(
        &self,
        bundle: &Bundle,
        names: &[Reference],
        build: &Digest,
        within: Duration,
    ) -> Result<(), String> {
        let reported = tokio::time::timeout(within, self.register_index(bundle, names, build)).await;
        reported.unwrap_or_else(|_| Err("no controller is responding".to_owned()))
    }

    async fn register_index(&self, bundle: &Bundle, names: &[Reference], build: &Digest) -> Result<(), String> {
        let _turn = self.turn.lock().await;
        let session = self.sharing.session().ok_or("this host is not in a cluster")?;
        for name in names {
            // No image references the index, and it is only kept as a copy once it is registered with the leader.
            let index = std::iter::once(bundle.digest.clone()).collect();
            self.images.pin(&format!("index/{name}"), index).map_err(|error| full_text(&error))?;
        }
        let mut manifests = Vec::new();
        for (digest, text) in bundle.documents() {
            let summary = ManifestSummary::read(None, text).map_err(|error| full_text(&error))?;
            self.images.pin(&pin_name(digest), content(digest, &summary)).map_err(|error| full_text(&error))?;
            manifests.push(KnownManifest { digest: digest.clone(), summary });
            if *digest == bundle.digest {
                self.images.put_blob(text).map_err(|error| full_text(&error))?;
            }
        }
        let images = self.images.clone();
        let written = stack_spawn::spawn_blocking(move || images.write_steps()).await;
        written.map_err(|error| error.to_string())?.map_err(|error| full_text(&error))?;
        for name in names {
            for manifest in &manifests {
                let is_index = manifest.digest == bundle.digest;
                let question = RegistryQuestion::Put {
                    repository: name.name(),
                    tag: is_index.then(|| name.tag().unwrap_or("latest").to_owned()),
                    manifest: manifest.clone(),
                    only_new: false,
                    wait: false,
                    build: is_index.then(|| build.clone()),
                };
                match ask_patiently(&session, question).await {
                    Ok(RegistryAnswer::Done) => {}
                    Ok(other) => return Err(format!("unexpected response from the leader: {other:?}")),
                    Err(error) => return Err(full_text(&error)),
                }
            }
        }
        Ok(())
    }

    /// Keeps registering local-only images with the cluster until `stop`. Names count as fresh from this call on.
    pub fn run(self, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        let registrar = self.images.registrar();
        let follow = async move {
            loop {
                let fresh = registrar.pending();
                let session = self.sharing.session();
                let reconnected = || OptionFuture::from(session.as_ref().map(|session| session.reconnected()));
                let set_pending =
                    |is_pending| session.iter().for_each(|session| session.set_images_pending(is_pending));
                set_pending(true);
                let registered = tokio::select! {
                    registered = self.register(fresh.clone(), None) => registered,
                    // The request may be waiting for a leader that is gone.
                    Some(()) = reconnected() => continue,
                };
                match registered {
                    Ok(()) => {
                        set_pending(false);
                        registrar.confirm(&fresh);
                        registrar.added().await;
                    }
                    Err(error) => {
                        tracing::debug!(error, "this host's images are not registered with the cluster yet");
                        tokio::select! {
                            () = registrar.added() => {}
                            Some(()) = reconnected() => {}
                            () = tokio::time::sleep(RETRY) => {}
                        }
                    }
                }
            }
        };
        async move {
            stop.run_until_cancelled(follow).await;
        }
    }
}
