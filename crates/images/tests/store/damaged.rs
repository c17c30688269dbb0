//! Corrupt layers in every compression format: unpacking must terminate and leave nothing behind.
#![allow(clippy::unwrap_used, reason = "what fails here fails the test")]

use proptest::prelude::*;
use stack_images::LayerForm;
use stack_images::layer::LayerStore;
use stack_images::unpack::UnpackLimits;
use stack_oci::Digest;

use crate::support::{FORMS, archive, noise};

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]
    #[test]
    fn corrupt_layers_are_rejected(
        form in 0..FORMS.len(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let whole = archive(&[("a/", b""), ("a/b", &noise(1, 3000)), ("c", &[0; 5000])]);
        let digest = Digest::of(&whole);
        let sound = FORMS[form].1(&whole);
        let mut layer = sound.clone();
        for (at, byte) in changes {
            let at = at.index(layer.len());
            layer[at] = byte;
        }
        if let Some(cut) = cut {
            layer.truncate(cut.index(sound.len()));
        }
        let root = tempfile::tempdir().unwrap();
        let store = LayerStore::open(root.path(), UnpackLimits::default(), LayerForm::Directories).unwrap();
        let unpacked = store.unpack(&mut layer.as_slice(), &digest);
        // Some bytes of a compressed stream do not affect the output.
        prop_assert!(unpacked.is_ok() || layer != sound);
        drop(unpacked);
        prop_assert!(store.list().unwrap().is_empty());
    }
}
