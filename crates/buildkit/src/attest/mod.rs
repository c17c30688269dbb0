//! Attestations: in-toto statements about an image.

mod options;
mod provenance;
mod sbom;

use serde_json::{Value, json};
use stack_build::PlatformImage;
use stack_images::{Reference, Statement};
use stack_oci::Platform;

pub use options::Attestations;
pub use provenance::Facts;
pub use sbom::scan;

/// An in-toto predicate, which is a statement without its subject.
#[derive(Debug, Clone, PartialEq)]
pub struct Predicate {
    /// The URI of the predicate type.
    pub kind: String,
    /// The file name used when exporting files.
    pub file: String,
    pub content: Value,
}

/// The package URL (purl) of an image.
fn package(name: &Reference, platform: &Platform) -> String {
    let familiar = name.familiar();
    let version = name.digest().map_or_else(|| name.tag().unwrap_or_default().to_owned(), ToString::to_string);
    let plain = familiar.split('@').next().unwrap_or(&familiar);
    let plain = name.tag().and_then(|tag| plain.strip_suffix(&format!(":{tag}"))).unwrap_or(plain);
    let platform = platform.to_string().replace('/', "%2F");
    format!("pkg:docker/{plain}@{version}?platform={platform}")
}

impl Predicate {
    /// Builds the in-toto statement for an image with the given names.
    pub fn about(&self, image: &PlatformImage, names: &[Reference]) -> Statement {
        let digest = json!({ "sha256": image.image.digest.hex() });
        let mut subjects: Vec<Value> =
            names.iter().map(|name| json!({ "name": package(name, &image.platform), "digest": digest })).collect();
        if subjects.is_empty() {
            subjects.push(json!({ "name": "_", "digest": digest }));
        }
        let statement = json!({
            "_type": "https://in-toto.io/Statement/v0.1",
            "predicateType": self.kind,
            "subject": subjects,
            "predicate": self.content,
        });
        Statement { predicate_type: self.kind.clone(), text: statement.to_string().into_bytes() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_have_package_urls() {
        let platform = Platform { os: "linux".to_owned(), architecture: "amd64".to_owned(), variant: None };
        for (name, expected) in [
            ("alpine:3", "pkg:docker/alpine@3?platform=linux%2Famd64"),
            ("localhost:5000/a/b", "pkg:docker/localhost:5000/a/b@latest?platform=linux%2Famd64"),
        ] {
            assert_eq!(package(&name.parse().unwrap(), &platform), expected);
        }
    }
}
