//! Pure. The pages of a listing of objects, or of their versions.

use percent_encoding::percent_decode_str;

use super::xml::Element;

/// A query parameter.
pub(super) type Parameter = (&'static str, String);

pub(super) struct Page<T> {
    pub entries: Vec<T>,
    /// The parameters that request the next page. Empty on the last one.
    pub next: Vec<Parameter>,
}

/// One version of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Version {
    pub key: String,
    /// The parameter that selects it.
    pub id: Parameter,
    /// It only hides earlier versions.
    pub is_delete_marker: bool,
}

/// A key in a child of `parent`. Servers that honour `encoding-type=url` say so in the root, and may write a space as `+`.
fn key(root: &Element<'_>, parent: &Element<'_>, name: &str) -> Option<String> {
    let key = parent.text(name)?;
    if root.text("EncodingType") != Some("url") {
        return Some(key.to_owned());
    }
    Some(percent_decode_str(&key.replace('+', " ")).decode_utf8_lossy().into_owned())
}

/// Returns `None` for a truncated listing that cannot be continued: it must not pass for a complete one.
fn page<T>(root: &Element<'_>, entries: Vec<T>, next: Vec<Parameter>) -> Option<Page<T>> {
    match root.text("IsTruncated") {
        Some("false") => Some(Page { entries, next: Vec::new() }),
        Some("true") if next.is_empty() => None,
        _ => Some(Page { entries, next }),
    }
}

/// Keys and sizes.
pub(super) fn objects(document: &str) -> Option<Page<(String, u64)>> {
    let root = Element::parse(document).filter(|root| root.name == "ListBucketResult")?;
    let object = |object: &Element<'_>| {
        Some((key(&root, object, "Key")?, object.text("Size").and_then(|size| size.parse().ok()).unwrap_or(0)))
    };
    let entries = root.children("Contents").map(object).collect::<Option<_>>()?;
    let token = root.text("NextContinuationToken").map(|token| ("continuation-token", token.to_owned()));
    page(&root, entries, token.into_iter().collect())
}

/// Google Cloud Storage calls versions generations, and lists them in a `ListBucketResult`.
pub(super) fn versions(document: &str) -> Option<Page<Version>> {
    let root = Element::parse(document)?;
    let [id, next_key, next_id] = match root.name {
        "ListVersionsResult" => {
            [("VersionId", "versionId"), ("NextKeyMarker", "key-marker"), ("NextVersionIdMarker", "version-id-marker")]
        }
        "ListBucketResult" => {
            [("Generation", "generation"), ("NextMarker", "marker"), ("NextGenerationMarker", "generation-marker")]
        }
        _ => return None,
    };
    let parameter = |parent: &Element<'_>, (element, name)| Some((name, parent.text(element)?.to_owned()));
    let version = |version: &Element<'_>| {
        let is_delete_marker = version.name == "DeleteMarker";
        Some(Version { key: key(&root, version, "Key")?, id: parameter(version, id)?, is_delete_marker })
    };
    let entries = root.children("Version").chain(root.children("DeleteMarker")).map(version).collect::<Option<_>>()?;
    let next = [key(&root, &root, next_key.0).map(|key| (next_key.1, key)), parameter(&root, next_id)];
    page(&root, entries, next.into_iter().flatten().collect())
}
