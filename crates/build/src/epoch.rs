//! `SOURCE_DATE_EPOCH`: clamps the timestamps in the finished image's new layers. Steps see the real timestamps,
//! because `make` compares them.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};

use stack_dockerfile::{BuildResult, Graph, Step};
use stack_images::StepLayer;
use stack_images::compression::decoder;
use stack_images::pack::{PackError, Packer};
use stack_images::steps::{NewStep, bare_configuration};
use stack_images::tar_reader::TarReader;
use stack_oci::Digest;

use crate::cache::Stored;
use crate::error::BuildError;
use crate::execute::Job;
use crate::step::key;

/// Clamps the layer timestamps and returns the images whose layers replace those of `root`: the base image, plus one
/// image per new layer. `clamped` maps each original blob to its replacement.
pub async fn clamp(
    job: &Job,
    (result, root): (&BuildResult, &Digest),
    epoch: i64,
    clamped: &mut BTreeMap<Digest, StepLayer>,
) -> Result<Vec<Digest>, BuildError> {
    let images = job.builder.engine.images();
    let mut parts = Vec::from_iter(base(&job.graph, result).cloned());
    for layer in images.step_layers(root)?.into_iter().skip(result.configuration.rootfs.diff_ids.len()) {
        let (key, blob) = (key(&["clamped", layer.diff_id.as_str(), &epoch.to_string()]), layer.blob.clone());
        let stored = job.builder.cache.find_or_make(&key, move |images, pin| {
            let mut write = |packer: &mut Packer<&mut dyn Write>| {
                Ok(rewrite(images.open_blob(&blob)?, packer, epoch).map_err(PackError::from)?)
            };
            let description = "a layer with SOURCE_DATE_EPOCH";
            images.make_step(
                &NewStep { pin, description, parts: &[], configuration: &bare_configuration },
                Some(&mut write),
            )
        });
        let Stored { hold, image, .. } = stored.await?;
        job.held.lock().push(hold);
        clamped.extend(images.step_layers(&image)?.pop().map(|new| (layer.blob, new)));
        parts.push(image);
    }
    Ok(parts)
}

/// The manifest of a result's base image.
fn base<'a>(graph: &'a Graph, result: &BuildResult) -> Option<&'a Digest> {
    let mut node = graph.nodes.get(result.root?.0)?;
    while let Some(input) = node.step.root() {
        node = graph.nodes.get(node.inputs.get(input.0)?.0)?;
    }
    if let Step::Image(source) = &node.step { source.digest.as_ref() } else { None }
}

fn rewrite(layer: impl Read, packer: &mut Packer<&mut dyn Write>, epoch: i64) -> io::Result<()> {
    let mut reader = TarReader::new(BufReader::new(decoder(layer)?));
    while let Some(mut entry) = reader.next_entry().map_err(io::Error::other)? {
        entry.modified = (entry.modified.0.min(epoch), 0);
        packer.archive().entry(&entry)?;
        io::copy(&mut reader, packer.archive())?;
    }
    Ok(())
}
