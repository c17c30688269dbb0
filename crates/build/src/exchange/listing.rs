//! Pure. The listing (table of contents) of an exported cache, which maps cache keys to step results and their layers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use stack_images::StepLayer;
use stack_oci::Digest;

/// The listing format version.
const VERSION: u32 = 2;
/// The image configuration field that holds an inline cache.
pub const INLINE: &str = "stack.build.cache";

/// The results of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    version: u32,
    /// The layers of all steps.
    layers: Vec<StepLayer>,
    steps: Vec<Entry>,
}

/// The result of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    /// The step's cache key.
    key: Digest,
    /// The manifest digest of the result's image.
    image: Digest,
    /// Identifies this result in the cache keys of dependent steps.
    id: Digest,
    /// Human-readable description.
    description: String,
    /// Indexes of the result's layers, bottom first. `None` if the cache does not include the layers, in which case the
    /// result is only used to compute the keys of dependent steps.
    layers: Option<Vec<usize>>,
}

/// The result of a step, with its layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownStep {
    /// The manifest digest of the result's image.
    pub image: Digest,
    /// Identifies this result in the cache keys of dependent steps.
    pub id: Digest,
    /// Human-readable description.
    pub description: String,
    /// The result's layers, bottom first, if available.
    pub layers: Option<Vec<StepLayer>>,
}

/// Results by step key.
pub type Steps = BTreeMap<Digest, KnownStep>;

#[derive(Debug, thiserror::Error)]
pub enum ListingError {
    #[error("the cache is corrupt: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the cache was written by a newer release (version {0})")]
    Version(u32),
    /// The listing has an older format version, so its keys may map to incorrect results.
    #[error("the cache was written by an older release, so its steps will run again; `--cache-to` replaces it")]
    Outdated,
    #[error("the cache is corrupt: a step references an unknown layer")]
    Layer,
}

impl Listing {
    /// Builds a listing of `steps`. `wanted` selects the layers to include; `None` includes all.
    #[must_use]
    pub fn new(steps: &Steps, requested: Option<&BTreeSet<Digest>>) -> Self {
        let mut layers: Vec<StepLayer> = Vec::new();
        let mut numbers: BTreeMap<StepLayer, usize> = BTreeMap::new();
        let mut number = |layer: &StepLayer| {
            *numbers.entry(layer.clone()).or_insert_with(|| {
                layers.push(layer.clone());
                layers.len() - 1
            })
        };
        let has_all = |own: &&Vec<StepLayer>| {
            requested.is_none_or(|requested| own.iter().all(|layer| requested.contains(&layer.blob)))
        };
        let steps = steps.iter().map(|(key, known)| Entry {
            key: key.clone(),
            image: known.image.clone(),
            id: known.id.clone(),
            description: known.description.clone(),
            layers: known.layers.as_ref().filter(has_all).map(|own| own.iter().map(&mut number).collect()),
        });
        let steps = steps.collect();
        Self { version: VERSION, layers, steps }
    }

    /// Parses a listing.
    ///
    /// # Errors
    /// Fails if it is corrupt or was written by a newer release.
    pub fn read(text: &[u8]) -> Result<Self, ListingError> {
        Self::of(serde_json::from_slice(text)?)
    }

    /// Parses the inline listing in an image configuration. `None` if there is none.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub fn read_inline(configuration: &[u8]) -> Result<Option<Self>, ListingError> {
        let mut whole: Value = serde_json::from_slice(configuration)?;
        whole.get_mut(INLINE).map(|listing| Self::of(listing.take())).transpose()
    }

    fn of(value: Value) -> Result<Self, ListingError> {
        // Check the version first, because the other fields may differ in newer versions.
        let version = value.get("version").and_then(Value::as_u64).unwrap_or_default();
        let version = u32::try_from(version).unwrap_or(u32::MAX);
        if version > VERSION {
            return Err(ListingError::Version(version));
        }
        if (1..VERSION).contains(&version) {
            return Err(ListingError::Outdated);
        }
        Ok(serde_json::from_value(value)?)
    }

    pub fn layers(&self) -> &[StepLayer] {
        &self.layers
    }

    /// Converts the listing to steps.
    ///
    /// # Errors
    /// Fails if a step references a layer that is not listed.
    pub fn steps(self) -> Result<Steps, ListingError> {
        let Self { layers, steps, .. } = self;
        let step = |entry: Entry| {
            let own = entry.layers.map(|numbers| {
                let layer = |number: usize| layers.get(number).cloned().ok_or(ListingError::Layer);
                numbers.into_iter().map(layer).collect::<Result<Vec<_>, _>>()
            });
            let known = KnownStep {
                image: entry.image,
                id: entry.id,
                description: entry.description,
                layers: own.transpose()?,
            };
            Ok((entry.key, known))
        };
        steps.into_iter().map(step).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(name: &str) -> StepLayer {
        let digest = Digest::of(name.as_bytes());
        StepLayer { blob: digest.clone(), diff_id: digest, size: 1, media_type: "tar".to_owned() }
    }

    fn step(name: &str, layers: &[&str]) -> (Digest, KnownStep) {
        let layers = Some(layers.iter().map(|name| layer(name)).collect());
        let image = Digest::of(format!("image {name}").as_bytes());
        (Digest::of(name.as_bytes()), KnownStep { id: image.clone(), image, description: name.to_owned(), layers })
    }

    #[test]
    fn listing_keeps_steps_and_deduplicates_layers() {
        let steps: Steps = [step("build", &["base", "tools"]), step("result", &["base", "copied"])].into();
        let whole = Listing::new(&steps, None);
        assert_eq!(whole.layers().len(), 3);
        let text = serde_json::to_vec(&whole).unwrap();
        assert_eq!(Listing::read(&text).unwrap().steps().unwrap(), steps);
    }

    #[test]
    fn steps_outside_the_result_have_no_layers() {
        let steps: Steps = [step("build", &["base", "tools"]), step("result", &["base", "copied"])].into();
        let result = ["base", "copied"].map(|name| layer(name).blob).into();
        let min = Listing::new(&steps, Some(&result));
        assert_eq!(min.layers().len(), 2);
        let read = min.steps().unwrap();
        assert_eq!(read[&Digest::of(b"build")].layers, None);
        assert_eq!(read[&Digest::of(b"build")].image, steps[&Digest::of(b"build")].image);
        assert!(read[&Digest::of(b"result")].layers.is_some());
    }

    #[test]
    fn corrupt_listings_are_rejected() {
        let entry = r#"{"key":"KEY","image":"KEY","id":"KEY","description":"","layers":[3]}"#;
        let entry = entry.replace("KEY", Digest::of(b"").as_str());
        for (text, part) in [
            ("{}".to_owned(), "corrupt"),
            (r#"{"version":3,"other":1}"#.to_owned(), "newer release"),
            (r#"{"version":1,"layers":[],"steps":[]}"#.to_owned(), "older release"),
            (format!(r#"{{"version":2,"layers":[],"steps":[{entry}]}}"#), "unknown layer"),
        ] {
            let error = Listing::read(text.as_bytes()).and_then(Listing::steps).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
        assert!(Listing::read_inline(br#"{"os":"linux"}"#).unwrap().is_none());
    }
}
