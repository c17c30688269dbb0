//! Listing of repositories, tags and referrers.

use axum::Json;
use axum::http::header::{CONTENT_TYPE, LINK};
use axum::http::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::json;
use stack_oci::Digest;
use stack_oci::document::{MANIFEST_LIMIT, OCI_INDEX};

use crate::catalogue::{Found, Page};
use crate::error::Rejection;
use crate::registry::{Inner, Parameters};

/// Maximum number of entries per response. The `Link` header points to the next page.
const MAX_PAGE_SIZE: usize = 1000;

/// Parses the pagination parameters.
fn page(query: &Parameters) -> Result<Page, Rejection> {
    let max = match query.get("n") {
        None => MAX_PAGE_SIZE,
        Some(number) if !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()) => {
            number.parse().unwrap_or(MAX_PAGE_SIZE).min(MAX_PAGE_SIZE)
        }
        Some(_) => return Err(Rejection::PageInvalid),
    };
    Ok(Page { after: query.get("last").filter(|last| !last.is_empty()).cloned(), most: max })
}

/// The `Link` header for the next page.
fn link(path: &str, parameters: &[(&str, &str)]) -> Option<HeaderValue> {
    let mut query = String::new();
    for (name, value) in parameters {
        query.push(if query.is_empty() { '?' } else { '&' });
        query.push_str(name);
        query.push('=');
        for byte in value.bytes() {
            if byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-') {
                query.push(char::from(byte));
            } else {
                query.push_str(&format!("%{byte:02X}"));
            }
        }
    }
    HeaderValue::from_str(&format!("</v2/{path}{query}>; rel=\"next\"")).ok()
}

/// Truncates a list to the page size. The caller fetches one extra entry to detect a next page.
fn cut(entries: &mut Vec<String>, path: &str, page: &Page) -> Option<HeaderValue> {
    let is_more = entries.len() > page.most;
    entries.truncate(page.most);
    let last = entries.last().filter(|_| is_more)?;
    link(path, &[("n", &page.most.to_string()), ("last", last)])
}

fn linked(document: serde_json::Value, next: Option<HeaderValue>) -> Response {
    let mut response = Json(document).into_response();
    response.headers_mut().extend(next.map(|next| (LINK, next)));
    response
}

/// An entry in the referrers list.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Referrer<'a> {
    media_type: &'a str,
    digest: &'a Digest,
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    artifact_type: Option<&'a str>,
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    annotations: &'a std::collections::BTreeMap<String, String>,
}

/// Serializes the entries after `last` that fit in one document, and indicates whether more remain.
fn referrers(found: &[Found], last: Option<&str>, limit: u64) -> (Vec<String>, Option<Digest>) {
    let (mut entries, mut bytes, mut end) = (Vec::new(), 0, None);
    for manifest in found.iter().filter(|manifest| last.is_none_or(|last| manifest.digest.as_str() > last)) {
        let summary = &manifest.summary;
        let entry = serde_json::to_string(&Referrer {
            media_type: &summary.media_type,
            digest: &manifest.digest,
            size: summary.bytes,
            artifact_type: summary.artifact_type.as_deref(),
            annotations: &summary.annotations,
        });
        // Serializing these types cannot fail.
        let Ok(entry) = entry else { continue };
        bytes += entry.len() as u64 + 1;
        if bytes > limit && end.is_some() {
            return (entries, end);
        }
        entries.push(entry);
        end = Some(manifest.digest.clone());
    }
    (entries, None)
}

impl Inner {
    pub(crate) async fn list_repositories(&self, query: &Parameters) -> Result<Response, Rejection> {
        let page = page(query)?;
        let asked = Page { most: page.most + 1, ..page.clone() };
        let mut names = self.catalogue.repositories(&asked).await?;
        let next = cut(&mut names, "_catalog", &page);
        Ok(linked(json!({ "repositories": names }), next))
    }

    pub(crate) async fn list_tags(&self, repository: &str, query: &Parameters) -> Result<Response, Rejection> {
        let page = page(query)?;
        let asked = Page { most: page.most + 1, ..page.clone() };
        let mut tags = match self.catalogue.tags(repository, &asked).await? {
            Some(tags) => tags,
            None if self.is_noted(repository) => Vec::new(),
            None => return Err(Rejection::NameUnknown(repository.to_owned())),
        };
        let next = cut(&mut tags, &format!("{repository}/tags/list"), &page);
        Ok(linked(json!({ "name": repository, "tags": tags }), next))
    }

    pub(crate) async fn list_referrers(
        &self,
        repository: &str,
        subject: &Digest,
        query: &Parameters,
    ) -> Result<Response, Rejection> {
        let mut found = self.catalogue.referrers(repository, subject).await?;
        let kind = query.get("artifactType").filter(|kind| !kind.is_empty());
        if let Some(kind) = kind {
            found.retain(|manifest| manifest.summary.artifact_type.as_ref() == Some(kind));
        }
        found.sort_by(|one, other| one.digest.cmp(&other.digest));
        let last = query.get("last").map(String::as_str);
        let (entries, end) = referrers(&found, last, MANIFEST_LIMIT - 1000);
        let text = format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_INDEX}","manifests":[{}]}}"#, entries.join(","));
        let mut response = ([(CONTENT_TYPE, OCI_INDEX)], text).into_response();
        let headers = response.headers_mut();
        if kind.is_some() {
            headers.insert(HeaderName::from_static("oci-filters-applied"), HeaderValue::from_static("artifactType"));
        }
        if let Some(end) = end {
            let mut parameters = vec![("last", end.as_str())];
            parameters.extend(kind.map(|kind| ("artifactType", kind.as_str())));
            headers.extend(link(&format!("{repository}/referrers/{subject}"), &parameters).map(|next| (LINK, next)));
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use stack_oci::ManifestSummary;

    use super::*;

    #[test]
    fn a_link_keeps_its_parameters() {
        let next = link("a/tags/list", &[("n", "2"), ("last", "a&b\r\n/é")]).unwrap();
        assert_eq!(next, "</v2/a/tags/list?n=2&last=a%26b%0D%0A%2F%C3%A9>; rel=\"next\"");
    }

    #[test]
    fn many_referrers_are_paginated() {
        let annotations = BTreeMap::from([("a".to_owned(), "b".repeat(100))]);
        let mut found: Vec<_> = (0..10u8)
            .map(|number| Found {
                digest: Digest::of(&[number]),
                summary: ManifestSummary {
                    media_type: OCI_INDEX.to_owned(),
                    bytes: 1,
                    blobs: BTreeMap::new(),
                    manifests: std::collections::BTreeSet::new(),
                    subject: Some(Digest::of(b"subject")),
                    artifact_type: None,
                    annotations: annotations.clone(),
                },
            })
            .collect();
        found.sort_by(|one, other| one.digest.cmp(&other.digest));
        let (mut seen, mut last) = (0, None::<Digest>);
        loop {
            let (entries, end) = referrers(&found, last.as_ref().map(Digest::as_str), 1000);
            assert!((1..=4).contains(&entries.len()));
            seen += entries.len();
            last = end;
            if last.is_none() {
                break;
            }
        }
        assert_eq!(seen, found.len());
        // An oversized entry gets its own page.
        assert_eq!(referrers(&found, None, 1).0.len(), 1);
    }
}
