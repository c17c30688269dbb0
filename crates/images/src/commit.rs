//! Creates an image from another one with an additional layer and a new configuration.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::events::ImageEvent;
use super::events::familiar;
use super::layer::LayerError;
use super::pack::{PackError, Packer};
use super::parallel_gzip::ParallelGzip;
use super::records::{Origin, Record, RecordError};
use super::selection::{SelectError, select};
use super::store::{GetError, Image, ImageStore, Inner};
use super::stream::{ChannelWriter, channel};
use super::tar_reader::TarReader;
use crate::content::store::ContentError;
use crate::content::{BlobWriter, Lease};
use stack_faults::crash_point;
use stack_oci::document::{
    CONFIGURATION_LIMIT, Document, DocumentError, MANIFEST_LIMIT, add_layer, parse_configuration, parse_document,
};
use stack_oci::reference::Reference;
use stack_oci::{Digest, Hasher};

/// Configuration of the new image.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CommitChanges {
    /// The `config` object of the OCI image specification.
    pub config: Map<String, Value>,
    pub author: Option<String>,
    /// The commit message.
    pub message: Option<String>,
    /// The command that ran in the container.
    pub created_by: String,
    /// Creation time (RFC 3339).
    pub created: String,
}

#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    #[error("could not read the container's changes")]
    Changes(#[source] io::Error),
    /// A directory was renamed with an overlayfs redirect, which is only valid on this host.
    #[error(
        "{} was renamed by overlayfs and its content is not in the container's layer: set the overlayfs option \
         `redirect_dir` to off, and copy the directory",
        path.display()
    )]
    Redirected { path: std::path::PathBuf },
    #[error("the container's image is missing")]
    Base(#[from] GetError),
    #[error("`{name}` contains a digest, which cannot be assigned as a name")]
    Name { name: String },
    #[error(transparent)]
    Pack(#[from] PackError),
    #[error(transparent)]
    Layer(#[from] LayerError),
    #[error(transparent)]
    Content(#[from] ContentError),
    #[error(transparent)]
    Document(#[from] DocumentError),
    #[error(transparent)]
    Records(#[from] RecordError),
}

/// The size of the chunks for the thread that unpacks.
const CHUNK_SIZE: usize = 128 << 10;

/// Takes the archive of a new layer: hashes it, compresses it and has it unpacked, all at the same time.
struct LayerWriter<'a> {
    hasher: Hasher,
    gzip: ParallelGzip<&'a mut BlobWriter>,
    unpacker: ChannelWriter,
}

impl Write for LayerWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for chunk in bytes.chunks(CHUNK_SIZE) {
            self.hasher.update(chunk);
            self.gzip.write_all(chunk)?;
            // It stops at the end-of-archive marker, or with an error of its own.
            self.unpacker.blocking_send(Bytes::copy_from_slice(chunk));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the diff id.
fn write_layer(write: Layer<'_>, blob: &mut BlobWriter, unpacker: ChannelWriter) -> Result<Digest, CommitError> {
    let gzip = ParallelGzip::new(blob).map_err(PackError::from)?;
    let mut buffered = BufWriter::with_capacity(CHUNK_SIZE, LayerWriter { hasher: Hasher::new(), gzip, unpacker });
    let mut packer = Packer::of_layer(&mut buffered as &mut dyn Write);
    write(&mut packer)?;
    packer.finish()?;
    let LayerWriter { hasher, gzip, .. } =
        buffered.into_inner().map_err(|error| PackError::from(error.into_error()))?;
    gzip.finish().and_then(|blob| blob.flush()).map_err(PackError::from)?;
    Ok(hasher.finish())
}

/// Writes the entries of a layer.
pub type Layer<'a> = &'a mut dyn FnMut(&mut Packer<&mut dyn Write>) -> Result<(), CommitError>;

impl ImageStore {
    /// Creates and tags an image that adds one layer to `base`. Blocking.
    ///
    /// # Errors
    /// Fails if `base` is missing, the layer cannot be created or stored, or the name contains a digest.
    pub fn commit(
        &self,
        base: &str,
        name: Option<&Reference>,
        changes: &CommitChanges,
        layer: Layer<'_>,
    ) -> Result<Image, CommitError> {
        let name = match name {
            Some(name) if name.digest().is_some() => return Err(CommitError::Name { name: name.to_string() }),
            name => name.and_then(Reference::tagged_name),
        };
        let image = self.inner.commit(base, name.clone(), changes, layer)?;
        if let Some(name) = name {
            self.inner.emit_image_event(&image, &familiar(&name), ImageEvent::Tagged);
            self.inner.new_names.announce([(&name, &image.digest)]);
        }
        Ok(image)
    }
}

impl Inner {
    fn commit(
        &self,
        base: &str,
        name: Option<String>,
        changes: &CommitChanges,
        write: Layer<'_>,
    ) -> Result<Image, CommitError> {
        let mut lease = self.leases.lease();
        let records = self.records.all()?;
        let selected = select(&records, base).map_err(GetError::from)?;
        let missing = || GetError::from(SelectError::Missing { text: base.to_owned() });
        let base = records.images.get(&selected.manifest).ok_or_else(missing)?;
        lease.add_record(base);

        let (diff_id, blob, size) = self.pack_layer(&mut lease, write, None)?;
        let before = self.blobs.read(&base.config, CONFIGURATION_LIMIT)?;
        let config_text = configuration(&base.config, &before, &diff_id, changes)?;
        let config = Digest::of(&config_text);
        let mut diff_ids = base.diff_ids.clone();
        diff_ids.push(diff_id);
        parse_configuration(&config, &config_text, diff_ids.len())?;
        let manifest = self.blobs.read(&base.manifest, MANIFEST_LIMIT)?;
        let Document::Manifest(manifest) = parse_document(&base.manifest, &manifest)? else {
            return Err(missing().into());
        };
        let manifest = add_layer(manifest, (config.clone(), config_text.len() as u64), (blob.clone(), size));
        let malformed = |source| DocumentError::Malformed { digest: config.clone(), what: "image manifest", source };
        let manifest = serde_json::to_vec(&manifest).map_err(malformed)?;
        let mut layers = base.layers.clone();
        layers.push(blob);
        let record = Record { manifest: Digest::of(&manifest), config, layers, diff_ids, origin: Origin::Committed };
        lease.add_record(&record);
        self.blobs.put(&config_text)?;
        self.blobs.put(&manifest)?;
        crash_point!("commit.documents");
        self.records.put(&record, name.as_slice(), &[])?;
        let records = self.records.all()?;
        Ok(self.assemble(&records, &record)?)
    }

    /// Stores a layer both compressed and unpacked. Returns the diff id, and the digest and size of the compressed
    /// blob. `originals` is the directory that `write` packs, if the layer may take its files.
    pub(super) fn pack_layer(
        &self,
        lease: &mut Lease,
        write: Layer<'_>,
        originals: Option<&Path>,
    ) -> Result<(Digest, Digest, u64), CommitError> {
        let (mut writer, (unpacker, archive)) = (self.blobs.writer()?, channel());
        let (diff_id, staged) = std::thread::scope(|scope| {
            let staging = scope.spawn(|| self.layers.stage(&mut TarReader::new(archive), rand::random(), originals));
            let diff_id = write_layer(write, &mut writer, unpacker);
            (diff_id, staging.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        let diff_id = diff_id?;
        let layer = staged?.named(&diff_id)?;
        crash_point!("commit.packed");
        let (blob, size) = (writer.digest(), writer.bytes());
        lease.add(&blob);
        lease.add(&diff_id);
        let writing = self.deferred.begin().map_err(RecordError::Sync)?;
        let lock = self.locks.of(&diff_id);
        let held = lock.blocking_lock();
        if !self.layers.contains(&diff_id) {
            self.layers.publish_later(layer, &writing)?;
        }
        drop(held);
        self.blobs.commit_later(writer, &blob, &writing)?;
        Ok((diff_id, blob, size))
    }
}

/// Applies the changes to the base image's configuration, preserving all other fields.
fn configuration(
    digest: &Digest,
    before: &[u8],
    layer: &Digest,
    changes: &CommitChanges,
) -> Result<Vec<u8>, DocumentError> {
    let malformed = |source| DocumentError::Malformed { digest: digest.clone(), what: "image configuration", source };
    let mut document: Map<String, Value> = serde_json::from_slice(before).map_err(malformed)?;
    document.insert("created".to_owned(), json!(changes.created));
    document.remove("author");
    if let Some(author) = &changes.author {
        document.insert("author".to_owned(), json!(author));
    }
    document.insert("config".to_owned(), Value::Object(changes.config.clone()));
    // Docker's metadata about the container that the base image was committed from.
    for note in ["container", "container_config", "docker_version"] {
        document.remove(note);
    }
    let mut entry = json!({ "created": changes.created, "created_by": changes.created_by });
    for (key, value) in [("author", &changes.author), ("comment", &changes.message)] {
        if let Some(value) = value {
            entry[key] = json!(value);
        }
    }
    let mut extend = |outer: Option<&str>, key: &str, value: Value| {
        let place = match outer {
            None => Some(&mut document),
            Some(outer) => document.entry(outer).or_insert_with(|| json!({})).as_object_mut(),
        };
        let list = place.map(|place| place.entry(key).or_insert_with(|| json!([])));
        if let Some(list) = list {
            match list.as_array_mut() {
                Some(list) => list.push(value),
                // The field is `null` instead of a list.
                None => *list = json!([value]),
            }
        }
    };
    extend(None, "history", entry);
    extend(Some("rootfs"), "diff_ids", json!(layer));
    Ok(Value::Object(document).to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_fields_of_the_base_config_are_preserved() {
        let before = json!({
            "architecture": "amd64", "os": "linux", "os.features": ["x"], "author": "somebody", "container": "abc",
            "config": { "Cmd": ["old"] }, "rootfs": { "type": "layers", "diff_ids": [] }, "history": null,
        });
        let changes = CommitChanges {
            config: json!({"Cmd": ["new"]}).as_object().unwrap().clone(),
            author: None,
            message: Some("why".to_owned()),
            created_by: "sh -c x".to_owned(),
            created: "2026-01-31T12:00:00Z".to_owned(),
        };
        let digest = Digest::of(b"");
        let text = configuration(&digest, before.to_string().as_bytes(), &digest, &changes).unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&text).unwrap(),
            json!({
                "architecture": "amd64", "os": "linux", "os.features": ["x"], "created": "2026-01-31T12:00:00Z",
                "config": { "Cmd": ["new"] }, "rootfs": { "type": "layers", "diff_ids": [digest] },
                "history": [{"created": "2026-01-31T12:00:00Z", "created_by": "sh -c x", "comment": "why"}],
            })
        );
    }
}
