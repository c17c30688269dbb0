//! Pure. Resolves a name or id to an image, and plans its removal.

use std::str::FromStr as _;

use super::records::{Record, Records};
use stack_oci::Digest;
use stack_oci::reference::{ParseReferenceError, Reference};

/// Maximum number of candidates listed in an error.
const SHOWN: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    /// No image has this name or digest.
    #[error("there is no image `{text}` on this host")]
    Missing { text: String },
    /// The prefix matches several ids.
    #[error("`{text}` matches several image ids: {}; use a longer prefix", candidates.join(", "))]
    Ambiguous {
        text: String,
        /// Up to eight matching ids.
        candidates: Vec<String>,
    },
    /// Neither a name nor a digest.
    #[error("`{text}` is not a valid image reference")]
    BadName { text: String, source: ParseReferenceError },
}

/// A resolved image and the name that matched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selected {
    /// The manifest digest.
    pub manifest: Digest,
    /// The matching recorded name. `None` if the image was selected by digest or id.
    pub name: Option<String>,
}

/// Finds an image by trying, in order: a digest (of its manifest, index or configuration), a name with a tag or digest,
/// and a prefix of its configuration or manifest digest.
///
/// # Errors
/// Fails if no image or more than one image matches.
pub fn select(records: &Records, text: &str) -> Result<Selected, SelectError> {
    let missing = || SelectError::Missing { text: text.chars().take(300).collect() };
    let by_digest = |digest: &Digest| {
        let direct = records.images.contains_key(digest).then_some(digest);
        direct.or_else(|| records.indexes.get(digest)).cloned()
    };
    if let Ok(digest) = Digest::from_str(text).or_else(|_| Digest::from_hex(text)) {
        let manifest = by_digest(&digest).map(Ok).unwrap_or_else(|| one_of(records, text, |record| record == &digest));
        return manifest.map(|manifest| Selected { manifest, name: None });
    }
    let hex = text.strip_prefix("sha256:").unwrap_or(text);
    let is_prefix =
        !hex.is_empty() && hex.len() < 64 && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let reference = match text.parse::<Reference>() {
        Ok(reference) => reference,
        Err(_) if is_prefix => return by_prefix(records, text, hex),
        Err(source) => return Err(SelectError::BadName { text: text.chars().take(300).collect(), source }),
    };
    if let Some(digest) = reference.digest() {
        // The digest selects the image, but the repository must match one of the image's names.
        let manifest = by_digest(digest).ok_or_else(missing)?;
        let name = format!("{}@{digest}", reference.name());
        return match records.names.get(&name) {
            Some(target) if *target == manifest => Ok(Selected { manifest, name: Some(name) }),
            _ => Err(missing()),
        };
    }
    if let Some(name) = reference.tagged_name()
        && let Some(manifest) = records.names.get(&name)
    {
        return Ok(Selected { manifest: manifest.clone(), name: Some(name) });
    }
    if is_prefix { by_prefix(records, text, hex) } else { Err(missing()) }
}

fn by_prefix(records: &Records, text: &str, hex: &str) -> Result<Selected, SelectError> {
    let manifest = one_of(records, text, |digest| digest.hex().starts_with(hex))?;
    Ok(Selected { manifest, name: None })
}

/// The single image whose configuration or manifest digest matches.
fn one_of(records: &Records, text: &str, is_meant: impl Fn(&Digest) -> bool) -> Result<Digest, SelectError> {
    let text = text.chars().take(300).collect();
    let found: Vec<_> =
        records.images.values().filter(|record| is_meant(&record.config) || is_meant(&record.manifest)).collect();
    match found.as_slice() {
        [] => Err(SelectError::Missing { text }),
        [record] => Ok(record.manifest.clone()),
        // The same image was both loaded from a file and pulled. Prefer the record that has a name.
        [first, rest @ ..] if rest.iter().all(|record| record.config == first.config) => {
            let has_name = |record: &&&Record| records.names_of(&record.manifest).next().is_some();
            Ok(found.iter().find(has_name).unwrap_or(first).manifest.clone())
        }
        several => Err(SelectError::Ambiguous {
            text,
            candidates: several.iter().take(SHOWN).map(|record| record.manifest.to_string()).collect(),
        }),
    }
}

/// The effects of a removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    /// Names to remove.
    pub names: Vec<String>,
    /// The image to delete. `None` if it still has other names.
    pub image: Option<Digest>,
}

/// Removing by tag only untags the image if it has other tags. Removing the last tag, or by digest or id, deletes the
/// image and all its names.
#[must_use]
pub fn plan_removal(records: &Records, selected: &Selected) -> Removal {
    let names: Vec<String> = records.names_of(&selected.manifest).map(str::to_owned).collect();
    if let Some(name) = &selected.name
        && is_tag(name)
        && names.iter().any(|other| other != name && is_tag(other))
    {
        return Removal { names: vec![name.clone()], image: None };
    }
    Removal { names, image: Some(selected.manifest.clone()) }
}

/// Whether a recorded name ends with a tag rather than a digest.
#[must_use]
pub fn is_tag(name: &str) -> bool {
    !name.contains('@')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::records::{Origin, Record};
    use super::*;

    fn records() -> Records {
        let mut records = Records::default();
        for (number, name) in
            [(1u8, "docker.io/library/a:1"), (2, "localhost:5000/b:latest"), (3, "docker.io/library/cafe:latest")]
        {
            let record = Record {
                manifest: Digest::of(&[number]),
                config: Digest::of(&[number, number]),
                layers: vec![],
                diff_ids: vec![],
                origin: Origin::Loaded,
            };
            records.names.insert(name.into(), record.manifest.clone());
            records.images.insert(record.manifest.clone(), record);
        }
        let index = Digest::of(b"index");
        records.indexes.insert(index.clone(), Digest::of(&[1]));
        records.names.insert(format!("docker.io/library/a@{index}"), Digest::of(&[1]));
        records
    }

    #[test]
    fn an_image_is_found_by_each_of_its_names() {
        let records = records();
        let (manifest, config, index) = (Digest::of(&[1]), Digest::of(&[1, 1]), Digest::of(b"index"));
        let pinned = format!("a:1@{index}");
        for text in [
            "a:1",
            "docker.io/a:1",
            manifest.as_str(),
            manifest.hex(),
            config.as_str(),
            config.hex(),
            &config.hex()[..12],
            &config.as_str()[..15],
            index.as_str(),
            pinned.as_str(),
        ] {
            assert_eq!(select(&records, text).map(|selected| selected.manifest), Ok(manifest.clone()), "{text}");
        }
        assert_eq!(select(&records, "cafe").unwrap().manifest, Digest::of(&[3]), "a name goes before an identifier");
    }

    #[test]
    fn missing_invalid_and_ambiguous_names_are_reported() {
        let records = records();
        assert!(matches!(select(&records, "a"), Err(SelectError::Missing { .. })));
        assert!(matches!(select(&records, &format!("b@{}", Digest::of(b"index"))), Err(SelectError::Missing { .. })));
        assert!(matches!(select(&records, "A B"), Err(SelectError::BadName { .. })));
        // With 17 ids and 16 hex digits, at least two share their first digit.
        let mut many = records.clone();
        for number in 10..27 {
            let record = Record { manifest: Digest::of(&[number]), ..records.images[&Digest::of(&[1])].clone() };
            many.images.insert(record.manifest.clone(), Record { config: Digest::of(&[number, 0]), ..record });
        }
        let several = (0..16).filter_map(|digit| match by_prefix(&many, "x", &format!("{digit:x}")) {
            Err(SelectError::Ambiguous { candidates, .. }) => Some(candidates.len()),
            _ => None,
        });
        assert!(several.max().is_some_and(|count| count >= 2));
    }

    #[test]
    fn image_stored_twice_is_not_ambiguous() {
        let mut records = records();
        let named = Digest::of(&[1]);
        let mut duplicate = records.images[&named].clone();
        duplicate.manifest = Digest::of(b"twin");
        records.images.insert(duplicate.manifest.clone(), duplicate);
        assert_eq!(select(&records, &Digest::of(&[1, 1]).hex()[..12]).unwrap().manifest, named);
        assert_eq!(select(&records, Digest::of(&[1, 1]).as_str()).unwrap().manifest, named);
    }

    #[test]
    fn only_removing_the_last_tag_deletes_the_image() {
        let mut records = records();
        let manifest = Digest::of(&[1]);
        let last = plan_removal(&records, &select(&records, "a:1").unwrap());
        assert_eq!(last.image, Some(manifest.clone()));
        assert_eq!(last.names.len(), 2, "the name by digest goes too");
        records.names.insert("docker.io/library/a:2".into(), manifest.clone());
        let one_of_two = plan_removal(&records, &select(&records, "a:1").unwrap());
        assert_eq!(one_of_two, Removal { names: vec!["docker.io/library/a:1".into()], image: None });
        let by_digest = plan_removal(&records, &select(&records, manifest.as_str()).unwrap());
        assert_eq!((by_digest.names.len(), by_digest.image), (3, Some(manifest)));
    }

    proptest! {
        #[test]
        fn no_input_panics(text in "\\PC{0,80}") {
            let _ = select(&records(), &text);
        }
    }
}
