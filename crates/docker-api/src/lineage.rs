//! Pure. Infers image ancestry, which is not recorded, from the fact that an image's layers and history start with
//! those of its ancestors.

use stack_images::{Image, Origin};

fn history_length(image: &Image) -> usize {
    image.config.history().iter().flatten().count()
}

/// Whether `image` is `ancestor` or derived from it.
pub fn descends_from(image: &Image, ancestor: &Image) -> bool {
    let [steps, earlier] = [image, ancestor].map(|image| image.config.history().as_deref().unwrap_or_default());
    image.id == ancestor.id
        || (!ancestor.layers.is_empty()
            && steps.len() > earlier.len()
            && image.config.rootfs().diff_ids().starts_with(ancestor.config.rootfs().diff_ids())
            && steps.starts_with(earlier))
}

/// For an image that was committed or built on this host, returns its nearest ancestor.
pub fn parent<'a>(image: &Image, all: &'a [Image]) -> Option<&'a Image> {
    if image.origin != Origin::Committed {
        return None;
    }
    all.iter()
        .filter(|other| other.id != image.id && descends_from(image, other))
        .max_by_key(|other| history_length(other))
}
