//! This host's images that are in no registry: loaded, imported or committed ones. The cluster registers their names
//! and keeps copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use stack_api::ClientError;
use stack_api::error::full_text;
use stack_api::session::{KnownManifest, RegistryAnswer, RegistryQuestion};
use stack_engine::Engine;
use stack_engine::container::EventKind;
use stack_engine::events::{EventData, ImageEvent};
use stack_images::{Bundle, Image, ImageStore, Origin};
use stack_model::{Digest, ManifestSummary, Reference};
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use crate::images::copies::{content, pin_name};
use crate::images::sharing::Sharing;
use crate::session::Session;

/// Maximum manifest size.
const MANIFEST_LIMIT: u64 = 4 << 20;
/// How long a load waits for the cluster to register the image.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry delay after a failure.
const RETRY: Duration = Duration::from_secs(5);
const ELECTION_RETRY: Duration = Duration::from_millis(250);

/// Registers local-only images with the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Loaded {
    images: ImageStore,
    sharing: Sharing,
    /// The names already reported to the cluster.
    told: Arc<parking_lot::Mutex<BTreeMap<String, Reported>>>,
    /// Serializes the reports.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The last report about a name.
#[derive(Clone)]
struct Reported {
    manifest: Digest,
    at: SystemTime,
}

/// The load times of images loaded by this process, by id or familiar name.
type Fresh = BTreeMap<String, SystemTime>;

/// An image and one of its names.
struct Named {
    name: String,
    repository: String,
    tag: String,
    manifest: KnownManifest,
    is_fresh: bool,
}

/// The names of local-only images that have not been reported since they were loaded.
fn named(images: &ImageStore, reported: &BTreeMap<String, Reported>, fresh: &Fresh) -> Result<Vec<Named>, String> {
    let all = images.list().map_err(|error| full_text(&error))?;
    let mut found = Vec::new();
    for image in all.iter().filter(|image| image.origin != Origin::Registry) {
        for name in &image.references {
            let Ok(reference) = name.parse::<Reference>() else { continue };
            let loaded = fresh.get(image.id.as_str()).max(fresh.get(&reference.familiar()));
            let is_told = |reported: &Reported| {
                reported.manifest == image.digest && loaded.is_none_or(|loaded| *loaded < reported.at)
            };
            if reported.get(name).is_some_and(is_told) {
                continue;
            }
            let Some(tag) = reference.tag().map(str::to_owned) else { continue };
            let text = images.read_blob(&image.digest, MANIFEST_LIMIT).map_err(|error| full_text(&error))?;
            let summary = ManifestSummary::read(None, &text).map_err(|error| full_text(&error))?;
            let manifest = KnownManifest { digest: image.digest.clone(), summary };
            let is_fresh = loaded.is_some();
            found.push(Named { name: name.clone(), repository: reference.name(), tag, manifest, is_fresh });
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
    /// the image was just loaded. After a build, `built` holds the image digest and the digest of the build's inputs.
    async fn register(&self, fresh: Fresh, built: Option<(&Digest, &Digest)>) -> Result<(), String> {
        let _turn = self.turn.lock().await;
        let mut reported = self.told.lock().clone();
        // Report the image again, since its name may have been reported meanwhile without the build identity.
        reported.retain(|_, reported| built.is_none_or(|(image, _)| reported.manifest != *image));
        let images = self.images.clone();
        let found = stack_spawn::spawn_blocking(move || named(&images, &reported, &fresh)).await;
        for Named { name, repository, tag, manifest, is_fresh } in found.map_err(|error| error.to_string())?? {
            let Some(session) = self.sharing.session() else { return Err("this host is not in a cluster".to_owned()) };
            let digest = manifest.digest.clone();
            // Pin the content, so that it survives removal of this host's image.
            let blobs = content(&digest, &manifest.summary);
            self.images.pin(&pin_name(&digest), blobs).map_err(|error| full_text(&error))?;
            let at = SystemTime::now();
            let build = built.filter(|(image, _)| **image == digest).map(|(_, build)| build.clone());
            let question =
                RegistryQuestion::Put { repository, tag: Some(tag), manifest, only_new: !is_fresh, wait: false, build };
            // `run` repeats a failed registration, but knows nothing of a build.
            let answer = if built.is_some() {
                ask_patiently(&session, question).await
            } else {
                session.ask_registry(question).await
            };
            match answer {
                Ok(RegistryAnswer::Done) => {
                    let reported = Reported { manifest: digest, at };
                    self.told.lock().insert(name, reported);
                }
                Ok(other) => return Err(format!("unexpected response from the leader: {other:?}")),
                Err(error) => return Err(full_text(&error)),
            }
        }
        Ok(())
    }

    /// Registers newly created images with the cluster. `build` identifies the build that produced them.
    ///
    /// # Errors
    /// Fails if they are not registered in time.
    pub async fn declare(&self, images: &[Image], build: Option<&Digest>, within: Duration) -> Result<(), String> {
        let now = SystemTime::now();
        let fresh = images.iter().map(|image| (image.id.to_string(), now)).collect();
        let built = images.first().map(|image| &image.digest).zip(build);
        let reported = tokio::time::timeout(within, self.register(fresh, built)).await;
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

    /// Registers newly loaded images with the cluster, waiting briefly for its response.
    pub async fn emit_now(&self, images: &[Image]) {
        if let Err(error) = self.declare(images, None, REGISTER_TIMEOUT).await {
            tracing::warn!(error, "the loaded image is not registered with the cluster yet");
        }
    }

    /// Keeps registering local-only images with the cluster until `stop`.
    pub async fn run(self, engine: Engine, stop: CancellationToken) {
        let mut events = engine.events().listen();
        let mut fresh = Fresh::new();
        loop {
            let outcome = self.register(fresh.clone(), None).await;
            let failed = match &outcome {
                Ok(()) => false,
                Err(error) => {
                    tracing::debug!(error, "this host's images are not registered with the cluster yet");
                    true
                }
            };
            if !failed {
                fresh.clear();
            }
            let update = async {
                loop {
                    match events.recv().await {
                        Ok(event) => {
                            if let Some(image) = loaded_image(&event.what) {
                                fresh.insert(image.to_owned(), UNIX_EPOCH + Duration::from_nanos(event.time));
                                return true;
                            }
                        }
                        Err(RecvError::Lagged(_)) => return true,
                        Err(RecvError::Closed) => return false,
                    }
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                goes_on = update => if !goes_on { return },
                () = tokio::time::sleep(RETRY), if failed => {}
            }
        }
    }
}

/// The id or familiar name of an event's image, if the image may be local-only.
fn loaded_image(data: &EventData) -> Option<&str> {
    match data {
        EventData::Image { id, kind: ImageEvent::Loaded | ImageEvent::Imported, .. } => Some(id),
        EventData::Image { name, kind: ImageEvent::Tagged, .. } => Some(name),
        EventData::Container { kind: EventKind::Committed { image, .. }, .. } => Some(image),
        _ => None,
    }
}
