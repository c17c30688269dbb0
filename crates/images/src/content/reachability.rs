//! Pure. Finds garbage: content that no record or lease refers to.

use std::collections::BTreeSet;

use stack_oci::Digest;

/// The content referenced by one image record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageLinks {
    /// Blobs: the index that the image was selected from, the manifest, the configuration and the compressed layers.
    pub blobs: BTreeSet<Digest>,
    /// Unpacked layers, by the digest of their uncompressed archive.
    pub layers: BTreeSet<Digest>,
}

/// All stored content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredContent {
    pub blobs: BTreeSet<Digest>,
    pub layers: BTreeSet<Digest>,
}

/// Content that can be removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Garbage {
    /// Blobs to remove.
    pub blobs: BTreeSet<Digest>,
    /// Unpacked layers to remove.
    pub layers: BTreeSet<Digest>,
}

/// Returns the stored content that no image or lease references. A lease covers both blobs and layers.
#[must_use]
pub fn garbage(stored: StoredContent, images: &[ImageLinks], leased: &BTreeSet<Digest>) -> Garbage {
    let unneeded = |stored: BTreeSet<Digest>, links: fn(&ImageLinks) -> &BTreeSet<Digest>| {
        stored
            .into_iter()
            .filter(|digest| !leased.contains(digest) && !images.iter().any(|image| links(image).contains(digest)))
            .collect()
    };
    Garbage {
        blobs: unneeded(stored.blobs, |image| &image.blobs),
        layers: unneeded(stored.layers, |image| &image.layers),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn digests() -> impl Strategy<Value = BTreeSet<Digest>> {
        prop::collection::btree_set((0u8..24).prop_map(|number| Digest::of(&[number])), 0..12)
    }

    proptest! {
        #[test]
        fn collects_exactly_the_unreferenced_content(
            blobs in digests(),
            layers in digests(),
            images in prop::collection::vec((digests(), digests()), 0..4),
            leased in digests(),
        ) {
            let images: Vec<_> = images.into_iter().map(|(blobs, layers)| ImageLinks { blobs, layers }).collect();
            let found = garbage(StoredContent { blobs: blobs.clone(), layers: layers.clone() }, &images, &leased);
            for digest in &blobs {
                let needed = leased.contains(digest) || images.iter().any(|image| image.blobs.contains(digest));
                prop_assert_eq!(found.blobs.contains(digest), !needed);
            }
            for digest in &layers {
                let needed = leased.contains(digest) || images.iter().any(|image| image.layers.contains(digest));
                prop_assert_eq!(found.layers.contains(digest), !needed);
            }
            prop_assert!(found.blobs.is_subset(&blobs) && found.layers.is_subset(&layers));
        }
    }
}
