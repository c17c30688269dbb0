//! Pure. The options `--provenance` and `--sbom`.

use tonic::Status;

/// The default SBOM generator image.
const GENERATOR: &str = "docker/buildkit-syft-scanner:stable-1";

/// The attestations that a client requested.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attestations {
    pub provenance: Option<Provenance>,
    /// The SBOM generator image.
    pub generator: Option<String>,
}

/// Options of `--provenance`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Provenance {
    /// Whether to include build arguments and the Dockerfile.
    pub is_full: bool,
    /// The URI of the builder.
    pub builder: String,
    /// Whether the client declares the build reproducible.
    pub is_reproducible: bool,
    /// The file name used when exporting files.
    pub file: String,
    /// Whether to use SLSA 1.0 instead of 0.2.
    pub is_version_1: bool,
}

impl Attestations {
    /// Parses the attribute `attest:NAME`.
    pub fn add(&mut self, name: &str, value: &str) -> Result<(), Status> {
        let pairs = value.split(',').filter_map(|pair| pair.split_once('='));
        let options: Vec<(&str, &str)> = pairs.map(|(name, value)| (name.trim(), value.trim())).collect();
        let find = |requested: &str| options.iter().find(|(name, _)| *name == requested).map(|(_, value)| *value);
        let is_set = |requested| matches!(find(requested), Some("true" | "1"));
        if is_set("disabled") {
            return Ok(());
        }
        let wrong = |option: &str, value: &str, expected: &str| {
            Status::invalid_argument(format!("`--{name}` has `{option}={value}`: expected {expected}"))
        };
        match name {
            // Clients send this by default, without the user asking for it.
            "provenance" if is_set("inline-only") => {}
            "provenance" => {
                self.provenance = Some(Provenance {
                    is_full: match find("mode") {
                        None | Some("max") => true,
                        Some("min") => false,
                        Some(other) => return Err(wrong("mode", other, "min or max")),
                    },
                    builder: find("builder-id").unwrap_or_default().to_owned(),
                    is_reproducible: is_set("reproducible"),
                    file: find("filename").unwrap_or("provenance.json").to_owned(),
                    is_version_1: match find("version") {
                        None | Some("v0.2") => false,
                        Some("v1") => true,
                        Some(other) => return Err(wrong("version", other, "v0.2 or v1")),
                    },
                });
            }
            "sbom" => self.generator = Some(find("generator").unwrap_or(GENERATOR).to_owned()),
            other => {
                return Err(Status::invalid_argument(format!("unknown attestation `{other}`: use provenance or sbom")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read() {
        let mut all = Attestations::default();
        all.add("provenance", "mode=min,inline-only=true").unwrap();
        assert_eq!(all, Attestations::default(), "the default of clients");
        all.add("provenance", "mode=min,version=v1").unwrap();
        let provenance = all.provenance.as_ref().unwrap();
        assert!(!provenance.is_full && provenance.is_version_1);
        all.add("sbom", "generator=scanner:1").unwrap();
        assert_eq!(all.generator.as_deref(), Some("scanner:1"));
        for (name, value, part) in [
            ("provenance", "mode=some", "min or max"),
            ("provenance", "version=3", "v0.2 or v1"),
            ("other", "", "other"),
        ] {
            let error = all.add(name, value).unwrap_err();
            assert!(error.message().contains(part), "{error}");
        }
    }
}
