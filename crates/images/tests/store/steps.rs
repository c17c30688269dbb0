//! Images of build steps.
#![allow(clippy::unwrap_used, reason = "what fails here fails the test")]

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt as _;

use stack_images::pack::{PackError, Packer};
use stack_images::steps::{NewStep, bare_configuration};
use stack_images::tar_reader::TarReader;
use stack_images::{ImageStore, RegistryConfig};
use stack_oci::Digest;

use crate::support::archive;

/// A step with one more layer, which has one empty file.
fn step(store: &ImageStore, pin: &str, parts: &[Digest], file: &str) -> Digest {
    let entry = TarReader::new(archive(&[(file, b"")]).as_slice()).next_entry().unwrap().unwrap();
    let mut layer =
        |packer: &mut Packer<&mut dyn Write>| Ok(packer.archive().entry(&entry).map_err(PackError::from)?);
    store
        .make_step(&NewStep { pin, description: "", parts, configuration: &bare_configuration }, Some(&mut layer))
        .unwrap()
}

#[test]
fn leased_directories_are_those_of_the_image_and_outlast_its_pin() {
    let root = tempfile::tempdir().unwrap();
    let store = ImageStore::open(root.path(), RegistryConfig::default()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let first = step(&store, "1", &[], "a");
    let second = step(&store, "2", &[first], "b");
    // The same layer as the first.
    let third = step(&store, "3", &[second], "a");
    let (lease, directories) = store.lease_directories(&third).unwrap();
    assert_eq!(directories, store.get(third.as_str()).unwrap().lower_directories());
    let files = || directories.iter().zip(["a", "b"]).filter(|(layer, name)| layer.join(name).exists()).count();
    assert_eq!((directories.len(), files()), (2, 2));

    store.unpin(&["1", "2", "3"].map(str::to_owned)).unwrap();
    runtime.block_on(store.collect()).unwrap();
    assert!(store.lease_directories(&third).is_err());
    assert_eq!(files(), 2);
    drop(lease);
    runtime.block_on(store.collect()).unwrap();
    assert_eq!(files(), 0);
}

#[test]
fn a_layer_links_the_files_that_it_was_packed_from_unless_unpacking_would_change_them() {
    let root = tempfile::tempdir().unwrap();
    let (upper, names) = (root.path().join("upper"), ["plain", "copied_up"]);
    fs::create_dir(&upper).unwrap();
    names.iter().for_each(|name| fs::write(upper.join(name), name).unwrap());
    let copied_up = File::open(upper.join("copied_up")).unwrap();
    // SAFETY: the name is NUL-terminated, and the length is that of the value.
    let set =
        unsafe { libc::fsetxattr(copied_up.as_raw_fd(), c"user.overlay.origin".as_ptr(), c"x".as_ptr().cast(), 1, 0) };
    assert_eq!(set, 0);
    let store = ImageStore::open(&root.path().join("store"), RegistryConfig::default()).unwrap();
    let mut layer =
        |packer: &mut Packer<&mut dyn Write>| Ok(packer.contents(File::open(&upper).unwrap().as_fd(), b"")?);
    let new = NewStep { pin: "1", description: "", parts: &[], configuration: &bare_configuration };
    let (_lease, layers) = store.lease_directories(&store.make_step_of(&new, &mut layer, &upper).unwrap()).unwrap();
    let links = || names.map(|name| fs::metadata(layers[0].join(name)).unwrap().nlink());
    assert_eq!(links(), [2, 1]);
    fs::remove_dir_all(&upper).unwrap();
    assert_eq!(
        (links(), names.map(|name| fs::read_to_string(layers[0].join(name)).unwrap())),
        ([1, 1], names.map(String::from))
    );
}
