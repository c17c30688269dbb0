//! Converts a build result to the forms that outputs need: an index of its images, or a single file tree.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use stack_build::{BuildError, Builder, Built, Client};
use stack_images::{Bundle, Bundled, Reference};

use crate::Shared;
use crate::attest::Predicate;
use crate::attributes::SourceLocations;
use crate::bridge;
use crate::inner::{self, Inner};
use crate::job::Job;
use crate::output_options::OutputOptions;

/// The result of a build.
pub struct Outcome {
    pub built: Built,
    /// The attestations for each platform's image.
    pub predicates: Vec<Vec<Predicate>>,
}

impl Outcome {
    fn has_predicates(&self) -> bool {
        self.predicates.iter().any(|own| !own.is_empty())
    }

    /// Whether the result needs an index instead of a single manifest.
    pub fn needs_index(&self) -> bool {
        self.built.platforms.len() > 1 || self.has_predicates()
    }

    /// Rewrites the manifests as an output requires. `None` if nothing needs to change.
    pub async fn reformat(&self, builder: &Builder, options: &OutputOptions) -> Result<Option<Self>, BuildError> {
        if !options.changes_manifests() {
            return Ok(None);
        }
        let results = self.built.graph.results.iter();
        let formats =
            results.map(|one| options.format(&one.platform, one.configuration.rootfs.diff_ids.len())).collect();
        Ok(Some(Self { built: builder.reformat(&self.built, formats).await?, predicates: self.predicates.clone() }))
    }

    /// An index of all images and attestations.
    pub async fn bundle(
        &self,
        builder: &Builder,
        names: &[Reference],
        options: &OutputOptions,
    ) -> Result<Bundle, BuildError> {
        let images = self.built.platforms.iter().zip(&self.predicates).map(|(image, predicates)| Bundled {
            platform: image.platform.clone(),
            image: image.image.digest.clone(),
            statements: predicates.iter().map(|predicate| predicate.about(image, names)).collect(),
        });
        let (store, images) = (builder.engine().images().clone(), images.collect::<Vec<_>>());
        let annotations = options.index_annotations.clone();
        let bundle = stack_spawn::spawn_blocking(move || store.annotated_bundle(&images, &annotations)).await;
        Ok(bundle.map_err(|_| BuildError::Interrupted)??)
    }

    /// Builds a single file tree with the files of all platforms and the attestations. Returns `None` if the result
    /// already has this form.
    pub async fn tree(&self, shared: &Shared, job: &Arc<Job>) -> Result<Option<Built>, BuildError> {
        if !self.needs_index() {
            return Ok(None);
        }
        let has_directories = self.built.platforms.len() > 1;
        let (mut stages, mut copies) = (String::new(), String::new());
        let (mut images, mut files) = (BTreeMap::new(), Vec::new());
        for (number, (image, predicates)) in self.built.platforms.iter().zip(&self.predicates).enumerate() {
            let directory = match has_directories {
                true => format!("{}/", image.platform.to_string().replace('/', "_")),
                false => String::new(),
            };
            images.insert(format!("result{number}"), image.name());
            // Writing to a `String` cannot fail.
            let _ = writeln!(stages, "FROM --platform={} result{number} AS files{number}", image.platform);
            let _ = writeln!(copies, "COPY --from=files{number} / /{directory}");
            for predicate in predicates {
                let name = format!("{}-{number}", files.len());
                let _ = writeln!(copies, "COPY [\"{name}\", {}]", json(&format!("/{directory}{}", predicate.file)));
                files.push((name, predicate.about(image, &[]).text));
            }
        }
        let dockerfile = format!("{stages}FROM scratch\n{copies}");
        let client = bridge::client(shared, job, SourceLocations::usual(String::new())).await;
        let client = client.map_err(|status| BuildError::Client { problem: status.message().to_owned() })?;
        let client = client as Arc<dyn Client>;
        inner::build(shared, None, &client, Inner { dockerfile, images, files }).await.map(Some)
    }
}

fn json(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
