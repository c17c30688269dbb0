//! Pure. Parses the `--cache-from` and `--cache-to` options of clients and stack files.

use std::collections::HashMap;

use stack_oci::Reference;

use super::{CacheLocation, CacheTarget};
use crate::Caches;

/// A single `--cache-from` or `--cache-to` value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CacheOption {
    /// `registry`, `local`, `inline`, …
    pub kind: String,
    /// The remaining attributes, by name.
    pub attributes: HashMap<String, String>,
}

/// A cache to export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestedTarget {
    pub target: CacheTarget,
    /// Whether the build succeeds even if the export fails.
    pub is_optional: bool,
}

/// The caches requested by a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CacheOptions {
    /// Caches to import.
    pub from: Vec<CacheLocation>,
    /// Caches to export.
    pub to: Vec<RequestedTarget>,
    /// Whether to embed an inline cache in the image.
    pub inline: bool,
    /// Warnings about ignored options.
    pub unused: Vec<String>,
}

impl CacheOption {
    /// Parses `type=registry,ref=NAME` or a plain image name.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        if !text.contains('=') {
            return Self { kind: "registry".to_owned(), attributes: [("ref".to_owned(), text.to_owned())].into() };
        }
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        let mut attributes: HashMap<String, String> =
            pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect();
        Self { kind: attributes.remove("type").unwrap_or_else(|| "registry".to_owned()), attributes }
    }

    fn get(&self, name: &str) -> &str {
        self.attributes.get(name).map(String::as_str).unwrap_or_default()
    }

    fn registry(&self) -> Result<CacheLocation, String> {
        let name = self.get("ref");
        let wrong = |error| format!("the cache `ref={name}` is not a valid image name: {error}");
        name.parse::<Reference>().map(CacheLocation::Registry).map_err(wrong)
    }
}

fn unknown_type(flag: &str, kind: &str) -> String {
    format!("`{flag} type={kind}` has no effect: use `type=registry`")
}

impl CacheOptions {
    /// Parses the cache options of a build.
    ///
    /// # Errors
    /// Returns a user-facing message if an option is invalid.
    pub fn read(
        from: impl IntoIterator<Item = CacheOption>,
        to: impl IntoIterator<Item = CacheOption>,
    ) -> Result<Self, String> {
        let mut all = Self::default();
        for option in from {
            match option.kind.as_str() {
                "registry" => all.from.push(option.registry()?),
                "local" => {
                    let store = format!("local:{}", option.get("src"));
                    all.from.push(CacheLocation::Client { store, digest: option.get("digest").parse().ok() });
                }
                kind => all.unused.push(unknown_type("--cache-from", kind)),
            }
        }
        for option in to {
            let place = match option.kind.as_str() {
                "inline" => {
                    all.inline = true;
                    continue;
                }
                "registry" => option.registry()?,
                "local" => CacheLocation::Client { store: format!("local:{}", option.get("dest")), digest: None },
                kind => {
                    all.unused.push(unknown_type("--cache-to", kind));
                    continue;
                }
            };
            let is_whole = match option.get("mode") {
                "" | "min" => false,
                "max" => true,
                other => return Err(format!("invalid cache `mode={other}`: expected min or max")),
            };
            if !matches!(option.get("compression"), "" | "gzip") || !option.get("compression-level").is_empty() {
                all.unused.push(
                    "the compression option of `--cache-to` has no effect: layers are exported unchanged".to_owned(),
                );
            }
            let is_optional = matches!(option.get("ignore-error"), "true" | "1");
            all.to.push(RequestedTarget { target: CacheTarget { place, is_whole }, is_optional });
        }
        Ok(all)
    }

    /// The settings that the builder needs.
    #[must_use]
    pub fn caches(&self) -> Caches {
        Caches { from: self.from.clone(), inline: self.inline, is_written: !self.to.is_empty(), is_exclusive: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(from: &[&str], to: &[&str]) -> Result<CacheOptions, String> {
        CacheOptions::read(from.iter().copied().map(CacheOption::parse), to.iter().copied().map(CacheOption::parse))
    }

    #[test]
    fn options_select_cache_locations() {
        let to = ["type=inline", "type=local,dest=/cache,mode=max,ignore-error=true"];
        let all = read(&["example.org/app:cache", "type=gha"], &to).unwrap();
        assert_eq!(all.from, [CacheLocation::Registry("example.org/app:cache".parse().unwrap())]);
        assert!(all.inline);
        let place = CacheLocation::Client { store: "local:/cache".to_owned(), digest: None };
        assert_eq!(all.to, [RequestedTarget { target: CacheTarget { place, is_whole: true }, is_optional: true }]);
        assert_eq!(all.unused, ["`--cache-from type=gha` has no effect: use `type=registry`"]);
    }

    #[test]
    fn invalid_options_are_reported() {
        for (to, part) in [("type=registry,ref=A B", "A B"), ("type=local,dest=x,mode=some", "min or max")] {
            let error = read(&[], &[to]).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
