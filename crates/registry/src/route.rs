//! Pure. Parses distribution API paths. Repository names may contain slashes, so paths are matched from the end.

use axum::http::Method;
use stack_oci::Digest;
use stack_oci::reference::{is_repository, is_tag};

use crate::catalogue::Target;
use crate::error::Rejection;

/// The resource that a request addresses.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// `/v2/`.
    Base,
    /// `_catalog`.
    Catalogue,
    /// `NAME/tags/list`.
    Tags { repository: String },
    /// `NAME/manifests/REFERENCE`.
    Manifest { repository: String, target: Target },
    /// `NAME/blobs/DIGEST`.
    Blob { repository: String, digest: Digest },
    /// `NAME/blobs/uploads/`.
    Uploads { repository: String },
    /// `NAME/blobs/uploads/ID`.
    Upload { repository: String, id: String },
    /// `NAME/referrers/DIGEST`.
    Referrers { repository: String, subject: Digest },
}

/// What a request does, for access control by repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    Base,
    Catalogue,
    /// Reads tags or manifests, or the content of a blob.
    Pull {
        repository: String,
        blob: Option<Digest>,
    },
    /// Asks whether a blob exists.
    Probe {
        repository: String,
    },
    /// Uploads a blob, or removes a manifest.
    Push {
        repository: String,
    },
    PutManifest {
        repository: String,
    },
}

/// `None` for an invalid request, and for the removal of a blob, which all repositories share.
#[must_use]
pub fn intent(method: &Method, path: &str) -> Option<Intent> {
    Some(match (route(path).ok()?, method) {
        (Route::Base, _) => Intent::Base,
        (Route::Catalogue, _) => Intent::Catalogue,
        (Route::Blob { repository, .. }, &Method::HEAD) => Intent::Probe { repository },
        (Route::Blob { repository, digest }, &Method::GET) => Intent::Pull { repository, blob: Some(digest) },
        (Route::Blob { .. }, _) => return None,
        (Route::Manifest { repository, .. }, &Method::PUT) => Intent::PutManifest { repository },
        (Route::Manifest { repository, .. }, &Method::DELETE)
        | (Route::Uploads { repository } | Route::Upload { repository, .. }, _) => Intent::Push { repository },
        (Route::Manifest { repository, .. } | Route::Tags { repository } | Route::Referrers { repository, .. }, _) => {
            Intent::Pull { repository, blob: None }
        }
    })
}

/// Parses a digest. Algorithms other than SHA-256 get a specific error.
pub(crate) fn digest(text: &str) -> Result<Digest, Rejection> {
    text.parse().map_err(|error: stack_oci::ParseDigestError| {
        let algorithm = text.split(':').next().unwrap_or_default();
        Rejection::DigestInvalid(if matches!(algorithm, "sha512" | "sha384" | "blake3") && text.contains(':') {
            format!("{algorithm} digests are not supported; use sha256")
        } else {
            error.to_string()
        })
    })
}

/// Parses a path without its `/v2/` prefix.
pub(crate) fn route(path: &str) -> Result<Route, Rejection> {
    let path = path.trim_start_matches('/');
    if path.is_empty() {
        return Ok(Route::Base);
    }
    if path.trim_end_matches('/') == "_catalog" {
        return Ok(Route::Catalogue);
    }
    let named = |repository: &str| {
        if is_repository(repository) {
            return Ok(repository.to_owned());
        }
        let shown: String = repository.chars().take(100).collect();
        Err(Rejection::NameInvalid(format!(
            "`{shown}` is not a valid repository name: use at most 255 lower-case letters and digits, separated by \
             `.`, `_`, `__`, `-` or `/`"
        )))
    };
    if let Some(repository) = path.strip_suffix("/tags/list") {
        return Ok(Route::Tags { repository: named(repository)? });
    }
    if let Some(repository) = path.strip_suffix("/blobs/uploads/").or_else(|| path.strip_suffix("/blobs/uploads")) {
        return Ok(Route::Uploads { repository: named(repository)? });
    }
    let (rest, last) = path.rsplit_once('/').ok_or(Rejection::NoRoute)?;
    if let Some(repository) = rest.strip_suffix("/blobs/uploads") {
        return Ok(Route::Upload { repository: named(repository)?, id: last.to_owned() });
    }
    if let Some(repository) = rest.strip_suffix("/blobs") {
        return Ok(Route::Blob { repository: named(repository)?, digest: digest(last)? });
    }
    if let Some(repository) = rest.strip_suffix("/referrers") {
        return Ok(Route::Referrers { repository: named(repository)?, subject: digest(last)? });
    }
    if let Some(repository) = rest.strip_suffix("/manifests") {
        let repository = named(repository)?;
        // A tag never contains a colon.
        let target = if last.contains(':') {
            Target::Digest(digest(last)?)
        } else if is_tag(last) {
            Target::Tag(last.to_owned())
        } else {
            let shown: String = last.chars().take(130).collect();
            return Err(Rejection::ManifestInvalid(format!(
                "`{shown}` is not a valid tag: use at most 128 letters, digits, `_`, `.` and `-`, not starting \
                 with `.` or `-`"
            )));
        };
        return Ok(Route::Manifest { repository, target });
    }
    Err(Rejection::NoRoute)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_matched_from_the_end() {
        let digest = Digest::of(b"x");
        let a = || "a".to_owned();
        for (path, expected) in [
            ("", Route::Base),
            ("_catalog", Route::Catalogue),
            ("a/tags/list", Route::Tags { repository: a() }),
            ("a/manifests/1", Route::Manifest { repository: a(), target: Target::Tag("1".into()) }),
            (
                &format!("blobs/uploads/manifests/{digest}"),
                Route::Manifest { repository: "blobs/uploads".into(), target: Target::Digest(digest.clone()) },
            ),
            (&format!("a/b/blobs/{digest}"), Route::Blob { repository: "a/b".into(), digest: digest.clone() }),
            ("a/blobs/uploads/", Route::Uploads { repository: a() }),
            ("a/blobs/uploads/1f", Route::Upload { repository: a(), id: "1f".into() }),
            (&format!("a/referrers/{digest}"), Route::Referrers { repository: a(), subject: digest.clone() }),
        ] {
            assert_eq!(route(path).unwrap(), expected, "{path}");
        }
    }

    #[test]
    fn invalid_paths_are_rejected_with_a_reason() {
        let long = format!("{}/tags/list", "a".repeat(256));
        for (path, reason) in [
            ("a", "unknown path"),
            ("a/b/c", "unknown path"),
            ("A/tags/list", "`A` is not a valid repository name"),
            ("a/../b/tags/list", "is not a valid repository name"),
            (&long, "255"),
            ("a/manifests/.x", "is not a valid tag"),
            (&format!("a/manifests/sha512:{}", "0".repeat(128)), "sha512 digests are not supported"),
            ("a/blobs/sha256:0", "is not a digest"),
        ] {
            assert!(route(path).unwrap_err().to_string().contains(reason), "{path}");
        }
    }

    proptest! {
        #[test]
        fn no_path_panics(path in "(/?(a|A|\\.\\.|manifests|blobs|uploads|tags|list|referrers|sha256:[0-9a-f]{0,3}|\\PC{0,5})){0,7}") {
            let _ = route(&path);
        }
    }
}
