//! Pure. Names of repositories mirrored from upstream registries.
//!
//! In the catalogue they are prefixed with the registry: `docker.io/library/nginx`. The colon before a port becomes
//! `_`. Three request forms map to this name: the name itself, `ns=docker.io` as sent by containerd, and
//! `library/nginx` as sent by Docker to Docker Hub mirrors.

use stack_oci::reference::{DEFAULT_REGISTRY, Reference};
use stack_oci::{Digest, registry_name};

/// A repository in an upstream registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Source {
    registry: String,
    repository: String,
}

/// Where to look for a repository.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Places {
    /// The repository's catalogue name, if it was pushed to this registry.
    pub(crate) own: Option<String>,
    /// The upstream to fall back to.
    pub(crate) source: Option<Source>,
}

fn component(registry: &str) -> String {
    registry.to_ascii_lowercase().replace(':', "_")
}

impl Source {
    fn new(registry: &str, repository: &str) -> Self {
        let is_official = registry == DEFAULT_REGISTRY && !repository.contains('/');
        let repository = if is_official { format!("library/{repository}") } else { repository.to_owned() };
        Self { registry: registry.to_owned(), repository }
    }

    /// The repository's name in the catalogue.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}", component(&self.registry), self.repository)
    }

    /// Returns a reference to a tag in this repository.
    pub(crate) fn tagged(&self, tag: &str) -> Option<Reference> {
        format!("{}/{}:{tag}", self.registry, self.repository).parse().ok()
    }

    /// Returns a reference to a manifest or blob in this repository, by digest.
    pub(crate) fn pinned(&self, digest: &Digest) -> Option<Reference> {
        format!("{}/{}@{digest}", self.registry, self.repository).parse().ok()
    }
}

/// Where to look for a requested repository. `namespace` is the `ns` query parameter.
pub(crate) fn places(repository: &str, namespace: Option<&str>, mirrored: &[String]) -> Places {
    let mut registries = mirrored.iter().map(|registry| registry_name(registry));
    if let Some(namespace) = namespace.map(registry_name).filter(|namespace| !namespace.is_empty()) {
        return match registries.find(|registry| *registry == namespace) {
            Some(registry) => Places { own: None, source: Some(Source::new(registry, repository)) },
            // Never serve an image with the same name from a different registry.
            None => Places { own: Some(format!("{}/{repository}", component(namespace))), source: None },
        };
    }
    let named = repository.split_once('/').and_then(|(first, rest)| {
        registries.clone().find(|registry| component(registry) == first).map(|registry| Source::new(registry, rest))
    });
    if named.is_some() {
        return Places { own: None, source: named };
    }
    let hub = registries.find(|registry| *registry == DEFAULT_REGISTRY);
    Places { own: Some(repository.to_owned()), source: hub.map(|registry| Source::new(registry, repository)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn three_request_forms_map_to_one_name() {
        let mirrored = ["https://index.docker.io/v1/".to_owned(), "registry.example:5000".to_owned()];
        let name = |repository: &str, namespace: Option<&str>| {
            let Places { own, source } = places(repository, namespace, &mirrored);
            (own, source.map(|source| source.name()))
        };
        let nginx = Some("docker.io/library/nginx".to_owned());
        assert_eq!(name("library/nginx", Some("docker.io")), (None, nginx.clone()));
        assert_eq!(name("docker.io/library/nginx", None), (None, nginx.clone()));
        assert_eq!(name("docker.io/nginx", None), (None, nginx.clone()));
        assert_eq!(name("library/nginx", None), (Some("library/nginx".to_owned()), nginx));
        let app = Some("registry.example_5000/app".to_owned());
        assert_eq!(name("app", Some("registry.example:5000")), (None, app.clone()));
        assert_eq!(name("registry.example_5000/app", None), (None, app));
        assert_eq!(name("app", Some("ghcr.io")), (Some("ghcr.io/app".to_owned()), None));
        assert_eq!(places("app", None, &[]), Places { own: Some("app".to_owned()), source: None });
        let source = places("app", Some("registry.example:5000"), &mirrored).source.unwrap();
        assert_eq!(source.tagged("1").unwrap().to_string(), "registry.example:5000/app:1");
    }

    proptest! {
        #[test]
        fn catalogue_names_map_to_themselves(repository in "[a-z]{1,4}(/[a-z]{1,4}){0,2}", namespace in "(docker\\.io|a\\.b:1)") {
            let mirrored = ["docker.io".to_owned(), "a.b:1".to_owned()];
            let source = places(&repository, Some(&namespace), &mirrored).source.unwrap();
            prop_assert_eq!(places(&source.name(), None, &mirrored).source, Some(source));
        }
    }
}
