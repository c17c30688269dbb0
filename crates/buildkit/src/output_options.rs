//! Pure. Parses the attributes of an `--output`. Each one either takes effect or produces a warning.

use std::collections::{BTreeMap, HashMap};

use stack_dockerfile::parse_platform;
use stack_images::{LayerCompression, StepFormat};
use stack_oci::Platform;

/// The attributes of an output.
#[derive(Debug, Default)]
pub struct OutputOptions {
    pub push: bool,
    /// `tar=false`: an OCI image layout in a directory.
    pub is_directory: bool,
    pub index_annotations: BTreeMap<String, String>,
    /// Annotation names and values, each for one platform or for all platforms.
    annotations: Vec<(Option<Platform>, String, String)>,
    compression: Option<LayerCompression>,
    /// Also recompress the layers of the base image.
    force_compression: bool,
    /// Warnings about ignored attributes.
    pub warnings: Vec<String>,
}

/// The shape of a build's result.
#[derive(Debug, Clone, Copy)]
pub struct Exported {
    pub platforms: usize,
    pub has_index: bool,
    pub source_date_epoch: Option<i64>,
}

fn flag(name: &str, value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "" | "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => Err(format!("the output has `{name}={value}`: expected true or false")),
    }
}

fn compression(attributes: &HashMap<String, String>, is_forced: bool) -> Result<Option<LayerCompression>, String> {
    let given = attributes.get("compression-level");
    let level = |default: u8, max: u8| match given {
        None => Ok(default),
        Some(text) => (text.parse().ok().filter(|level| *level <= max))
            .ok_or_else(|| format!("the output has `compression-level={text}`: expected 0 to {max}")),
    };
    Ok(match attributes.get("compression").map_or("gzip", String::as_str) {
        "gzip" if given.is_none() && !is_forced => None,
        "gzip" => Some(LayerCompression::Gzip(level(6, 9)?)),
        "zstd" => Some(LayerCompression::Zstd(level(3, 22)?)),
        "uncompressed" => Some(LayerCompression::None),
        other => return Err(format!("`compression={other}` is not supported: use gzip, zstd or uncompressed")),
    })
}

impl OutputOptions {
    /// Parses the attributes for an output type. The error is user-facing.
    pub fn read(kind: &str, attributes: &HashMap<String, String>, exported: Exported) -> Result<Self, String> {
        let mut options = Self::default();
        let (is_stored, is_archive) = (matches!(kind, "moby" | "image"), matches!(kind, "oci" | "docker"));
        let is_image = is_stored || is_archive;
        for (name, value) in attributes.iter().collect::<BTreeMap<_, _>>() {
            let mut unused = None;
            match name.as_str() {
                // buildx adds these automatically. Names are parsed when the image is exported.
                "name" | "attestation-inline" | "buildinfo-attrs" | "prefer-image-digest" | "unpack" => {}
                "push" if is_stored => options.push = flag(name, value)?,
                // Fail instead of warning, because the push would already have overwritten the tag.
                "push-by-digest" if flag(name, value)? => {
                    return Err("`push-by-digest` is not supported: push with a separate tag".to_owned());
                }
                // The host can always look up an image by digest.
                "name-canonical" if is_stored => {}
                "tar" if is_archive => options.is_directory = !flag(name, value)?,
                "compression" | "compression-level" if is_image => {}
                "force-compression" if is_image => options.force_compression = flag(name, value)?,
                "oci-mediatypes" => unused = (!flag(name, value)?).then_some("images always have OCI media types"),
                "store" => {
                    unused = (!flag(name, value)?).then_some("the host keeps the image; remove it with `docker rmi`")
                }
                "rewrite-timestamp" => {
                    let differs = flag(name, value)? != exported.source_date_epoch.is_some();
                    unused = differs.then_some(
                        "timestamps are rewritten if and only if the build argument SOURCE_DATE_EPOCH is set",
                    );
                }
                "source-date-epoch" => {
                    let differs = value.parse().ok() != exported.source_date_epoch;
                    unused = differs.then_some("use the build argument SOURCE_DATE_EPOCH");
                }
                "platform-split" => {
                    let differs = flag(name, value)? != (exported.platforms > 1);
                    unused = differs.then_some(
                        "multi-platform builds always get one directory per platform, and single-platform builds \
                         never do",
                    );
                }
                "registry.insecure" => {
                    unused = flag(name, value)?.then_some("insecure registries are configured in stackd.toml")
                }
                _ if is_image && name.starts_with("annotation") => {
                    unused = options.annotate(name, value, exported.has_index && kind != "docker")?;
                }
                _ => unused = Some("this output type does not support it"),
            }
            options.warnings.extend(unused.map(|reason| format!("the output option `{name}` has no effect: {reason}")));
        }
        if is_image {
            options.compression = compression(attributes, options.force_compression)?;
        }
        Ok(options)
    }

    /// Parses `annotation[-LEVEL][[PLATFORM]].NAME`. If the annotation would have no effect, returns the reason.
    fn annotate(&mut self, key: &str, value: &str, has_index: bool) -> Result<Option<&'static str>, String> {
        let (level, name) = key.split_once('.').ok_or_else(|| format!("the annotation `{key}` has no name"))?;
        let (level, platform) = match level.strip_suffix(']').and_then(|level| level.split_once('[')) {
            Some((level, text)) => {
                (level, Some(parse_platform(text, &Platform::of_this_host()).map_err(|error| error.to_string())?))
            }
            None => (level, None),
        };
        match level {
            "annotation" | "annotation-manifest" => {
                self.annotations.push((platform, name.to_owned(), value.to_owned()))
            }
            "annotation-index" if has_index => _ = self.index_annotations.insert(name.to_owned(), value.to_owned()),
            "annotation-index" => {
                return Ok(Some(
                    "a single-platform image without attestations has no index; annotate the manifest instead",
                ));
            }
            _ => return Ok(Some("use the level `manifest` or `index`")),
        }
        Ok(None)
    }

    /// Whether the build's manifests must be rewritten.
    pub fn changes_manifests(&self) -> bool {
        self.compression.is_some() || !self.annotations.is_empty()
    }

    /// The format for one platform's image, given the number of layers in its base image.
    pub fn format(&self, platform: &Platform, base_layers: usize) -> StepFormat {
        let own = self.annotations.iter().filter(|(only, ..)| only.as_ref().is_none_or(|only| only == platform));
        StepFormat {
            annotations: own.map(|(_, name, value)| (name.clone(), value.clone())).collect(),
            compression: self.compression,
            unchanged_layers: if self.force_compression { 0 } else { base_layers },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(kind: &str, name: &str, value: &str) -> Result<OutputOptions, String> {
        let exported = Exported { platforms: 1, has_index: false, source_date_epoch: None };
        OutputOptions::read(kind, &[(name.to_owned(), value.to_owned())].into(), exported)
    }

    #[test]
    fn annotations_can_be_for_one_platform() {
        let options = read("oci", "annotation-manifest[linux/arm64].a.b", "c").unwrap();
        let of = |text| options.format(&parse_platform(text, &Platform::of_this_host()).unwrap(), 0).annotations;
        assert_eq!(of("linux/arm64")["a.b"], "c");
        assert!(of("linux/amd64").is_empty());
    }

    #[test]
    fn no_option_is_ignored_silently() {
        for (kind, name, value) in [
            ("image", "annotation-index.a", "b"),
            ("image", "oci-mediatypes", "false"),
            ("image", "rewrite-timestamp", "true"),
            ("local", "compression", "zstd"),
            ("oci", "unknown", "1"),
        ] {
            assert!(read(kind, name, value).unwrap().warnings[0].contains(name));
        }
        for (name, value) in [("compression", "estargz"), ("compression-level", "10"), ("push", "maybe")] {
            assert!(read("image", name, value).unwrap_err().contains(value));
        }
    }
}
