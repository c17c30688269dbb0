//! Base images from an OCI image layout on the client: `--build-context NAME=oci-layout://PATH`.

use stack_images::StepLayer;
use stack_images::steps::NewStep;
use stack_oci::document::{CONFIGURATION_LIMIT, Document, MANIFEST_LIMIT, choose, parse_configuration, parse_document};
use stack_oci::{Digest, Platform};

use crate::cache::Stored;
use crate::exchange::{CacheLocation, document, fetch};
use crate::step::key;
use crate::{Builder, Client};

/// Name prefix of such images, followed by `STORE[:TAG]@DIGEST`. It cannot collide with a real registry.
pub const OCI_LAYOUT: &str = "stack.invalid/layout/";
/// Maximum nesting depth of indexes.
const MAX_INDEXES: usize = 4;

/// Imports the image `STORE[:TAG]@DIGEST` into the cache.
pub async fn import(builder: &Builder, client: &dyn Client, name: &str, platform: &Platform) -> Result<Stored, String> {
    let reported = |error: &dyn std::error::Error| stack_faults::full_text(error);
    let (store, digest) = name.split_once('@').ok_or("its name has no digest")?;
    let store = format!("oci:{}", store.split(':').next().unwrap_or(store));
    let mut digest = digest.parse::<Digest>().map_err(|error| reported(&error))?;
    let mut indexes = 0;
    let manifest = loop {
        let text = document(client, &store, &digest, MANIFEST_LIMIT).await?;
        match parse_document(&digest, &text).map_err(|error| reported(&error))? {
            Document::Manifest(manifest) => break manifest,
            Document::Index(_) if indexes == MAX_INDEXES => {
                return Err(format!("it nests more than {MAX_INDEXES} indexes"));
            }
            Document::Index(index) => {
                digest = choose(&index, platform).map_err(|error| reported(&error))?.digest.clone()
            }
        }
        indexes += 1;
    };
    let text = document(client, &store, &manifest.config.digest, CONFIGURATION_LIMIT).await?;
    let parsed = parse_configuration(&manifest.config.digest, &text, manifest.layers.len());
    let layers = manifest.layers.into_iter().zip(parsed.map_err(|error| reported(&error))?.diff_ids);
    let layers: Vec<StepLayer> = layers
        .map(|(layer, diff_id)| StepLayer {
            blob: layer.digest,
            diff_id,
            size: layer.size,
            media_type: layer.media_type,
        })
        .collect();
    let _lease =
        fetch(builder.engine.images(), client, &CacheLocation::Client { store, digest: None }, &layers).await?;
    let key = key(&["layout", digest.as_str()]);
    let stored = builder.cache.find_or_make(&key, move |images, pin| {
        let configuration = &|_: &[Digest]| text.clone();
        images.restore_step(&NewStep { pin, description: "an OCI layout", parts: &[], configuration }, &layers)
    });
    stored.await.map_err(|error| error.reason())
}
