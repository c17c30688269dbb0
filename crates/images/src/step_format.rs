//! Rewrites the manifest of a built image to add annotations or change the layer compression. The image id is
//! unchanged.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use flate2::write::GzEncoder;
use serde::Serialize;
use stack_oci::Digest;
use stack_oci::document::{
    Descriptor, Document, DocumentError, MANIFEST_LIMIT, OCI_LAYER, OCI_LAYER_GZIP, OCI_LAYER_ZSTD, parse_document,
};

use crate::commit::CommitError;
use crate::compression::decoder;
use crate::content::Lease;
use crate::pack::PackError;
use crate::records::{Pin, Record, Step};
use crate::steps::{missing, now, part_of};
use crate::store::{Image, ImageStore};

/// The compression of exported layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum LayerCompression {
    /// Plain tar archives.
    None,
    /// gzip with a level from 0 to 9.
    Gzip(u8),
    /// zstd with a level from 0 to 22.
    Zstd(u8),
}

/// Changes to apply to a manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct StepFormat {
    pub annotations: BTreeMap<String, String>,
    /// The new layer compression.
    pub compression: Option<LayerCompression>,
    /// The number of bottom layers that keep their compression.
    pub unchanged_layers: usize,
}

/// A manifest or index with annotations.
#[derive(Serialize)]
pub(crate) struct Annotated<'a, T> {
    #[serde(flatten)]
    pub document: &'a T,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: &'a BTreeMap<String, String>,
}

impl LayerCompression {
    const fn media_type(self) -> &'static str {
        match self {
            Self::None => OCI_LAYER,
            Self::Gzip(_) => OCI_LAYER_GZIP,
            Self::Zstd(_) => OCI_LAYER_ZSTD,
        }
    }

    fn recompress(self, from: impl Read, to: &mut impl Write) -> io::Result<()> {
        let mut plain = decoder(from)?;
        match self {
            Self::None => _ = io::copy(&mut plain, to)?,
            Self::Gzip(level) => {
                let mut encoder = GzEncoder::new(&mut *to, flate2::Compression::new(level.into()));
                io::copy(&mut plain, &mut encoder)?;
                encoder.finish()?;
            }
            Self::Zstd(level) => zstd::stream::copy_encode(plain, &mut *to, level.into())?,
        }
        to.flush()
    }
}

impl ImageStore {
    /// Stores a reformatted copy of an image under a pin. Blocking.
    ///
    /// # Errors
    /// Fails if the image is missing or corrupt, or on an I/O error.
    pub fn reformat_step(&self, image: &Digest, format: &StepFormat, pin: &str) -> Result<Image, CommitError> {
        let mut lease = self.lease_blobs();
        let record = part_of(&*self.inner.records.all()?, image)?.clone();
        lease.add_record(&record);
        let Document::Manifest(mut manifest) = parse_document(image, &self.read_blob(image, MANIFEST_LIMIT)?)? else {
            return Err(missing(image).into());
        };
        let mut bytes = 0;
        if let Some(compression) = format.compression {
            for layer in manifest.layers.iter_mut().skip(format.unchanged_layers) {
                self.recompress_layer(layer, compression, &mut lease)?;
                bytes += layer.size;
            }
        }
        let text = serde_json::to_vec(&Annotated { document: &manifest, annotations: &format.annotations })
            .map_err(|source| DocumentError::Malformed { digest: image.clone(), what: "image manifest", source })?;
        let layers = manifest.layers.into_iter().map(|layer| layer.digest).collect();
        let record = Record { manifest: Digest::of(&text), layers, ..record };
        lease.add_record(&record);
        self.put_blob(&text)?;
        let blobs = record.layers.iter().chain([&record.manifest, &record.config]).cloned().collect();
        let step = Step { image: record.clone(), description: "the exported image".to_owned(), bytes };
        self.inner.records.pin_later(pin, Pin { blobs, at: now(), step: Some(step) })?;
        Ok(self.inner.assemble(&*self.inner.records.all()?, &record)?)
    }

    fn recompress_layer(
        &self,
        layer: &mut Descriptor,
        compression: LayerCompression,
        lease: &mut Lease,
    ) -> Result<(), CommitError> {
        let mut writer = self.write_blob()?;
        compression.recompress(self.open_blob(&layer.digest)?, &mut writer).map_err(PackError::from)?;
        (layer.digest, layer.size) = (writer.digest(), writer.bytes());
        compression.media_type().clone_into(&mut layer.media_type);
        lease.add(&layer.digest);
        Ok(self.commit_blob(writer, &layer.digest)?)
    }
}
