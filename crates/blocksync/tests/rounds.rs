//! A copy must equal its source after each round, for any kind of change.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use proptest::prelude::*;
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, XattrFlags};
use stack_blocksync::{Applier, BLOCK_BYTES, Destination, Encoder, Index, Scanner, Spool, SyncError, Writers};

fn user_attributes(name: &[u8]) -> bool {
    name.starts_with(b"user.")
}

struct Pair {
    directory: tempfile::TempDir,
    index: Index,
}

impl Pair {
    fn new() -> Self {
        Self::below(&std::env::temp_dir())
    }

    fn below(parent: &Path) -> Self {
        let pair = Self { directory: tempfile::tempdir_in(parent).unwrap(), index: Index::default() };
        fs::create_dir(pair.source()).unwrap();
        pair.destination().recover().unwrap();
        pair
    }

    fn source(&self) -> PathBuf {
        self.directory.path().join("source")
    }

    fn destination(&self) -> Destination {
        Destination::new(self.directory.path().join("destination"), user_attributes)
    }

    /// The stream of a round. `between` runs after the pre-copy.
    fn round(&mut self, between: impl FnOnce(&Path)) -> Vec<u8> {
        let (root, mut encoder) = (File::open(self.source()).unwrap(), Encoder::new(Vec::new()));
        let scanner = Scanner {
            root: root.as_fd(),
            trusted_depth: 0,
            includes: &|_| true,
            attributes: user_attributes,
            is_cancelled: &|| false,
        };
        scanner.pass(&mut self.index, Writers::Running, false, &mut encoder).unwrap();
        between(&self.source());
        let mut spool = Spool::new(self.directory.path()).unwrap();
        scanner.pass(&mut self.index, Writers::Stopped, true, &mut spool).unwrap();
        spool.send(&mut self.index, &mut encoder).unwrap();
        encoder.into_inner()
    }

    fn sync(&mut self, between: impl FnOnce(&Path)) -> u64 {
        let stream = self.round(between);
        self.destination().receive(&mut stream.as_slice(), b"record").unwrap();
        assert_eq!(describe(&self.destination().data()), describe(&self.source()));
        stream.len() as u64
    }

    fn forget_index(&mut self) {
        let mut written = Vec::new();
        self.destination().write_index(&mut written, &|| false).unwrap();
        self.index = Index::read(&mut written.as_slice()).unwrap();
    }
}

/// Everything that a copy must preserve, by path. An inode is identified by its first path.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    fn walk(root: &Path, below: &Path, inodes: &mut HashMap<u64, PathBuf>, found: &mut BTreeMap<PathBuf, String>) {
        let mut names: Vec<_> =
            fs::read_dir(root.join(below)).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        for relative in names.into_iter().map(|name| below.join(name)) {
            let path = root.join(&relative);
            let status = fs::symlink_metadata(&path).unwrap();
            let content = if status.is_file() { fs::read(&path).unwrap() } else { Vec::new() };
            let mut value = [0; 16];
            let attribute =
                rustix::fs::lgetxattr(&path, "user.tag", &mut value[..]).map(|length| value[..length].to_vec());
            let first = inodes.entry(status.ino()).or_insert(relative.clone());
            let facts = (status.mode(), status.mtime(), status.mtime_nsec(), fs::read_link(&path).ok(), attribute.ok());
            found.insert(
                relative.clone(),
                format!("{facts:?} {first:?} {} {}", content.len(), crc32fast::hash(&content)),
            );
            if status.is_dir() {
                walk(root, &relative, inodes, found);
            }
        }
    }
    let mut found = BTreeMap::new();
    walk(root, Path::new(""), &mut HashMap::new(), &mut found);
    found
}

#[derive(Debug, Clone)]
enum Edit {
    Write { offset: u64, length: usize, byte: u8 },
    Truncate(u64),
    Punch(u64, u64),
    Remove,
    Directory,
    Symlink,
    Fifo,
    Link(&'static str),
    Rename(&'static str),
    Mode(u32),
    Attribute(Option<u8>),
}

fn edits() -> impl Strategy<Value = Vec<(&'static str, Edit)>> {
    let path = || proptest::sample::select(&["a", "b", "c", "a/a", "a/b", "c/a", "a/a/a"][..]);
    let position = || prop_oneof![0..5 * BLOCK_BYTES, (0..40_u64).prop_map(|block| block * BLOCK_BYTES)];
    let edit = prop_oneof![
        5 => (position(), 0..30_000_usize, 0..3_u8).prop_map(|(offset, length, byte)| Edit::Write { offset, length, byte }),
        1 => position().prop_map(Edit::Truncate),
        1 => (position(), position()).prop_map(|(offset, length)| Edit::Punch(offset, length)),
        2 => Just(Edit::Remove),
        2 => Just(Edit::Directory),
        1 => Just(Edit::Symlink),
        1 => Just(Edit::Fifo),
        3 => path().prop_map(Edit::Link),
        2 => path().prop_map(Edit::Rename),
        1 => (0..0o100_u32).prop_map(Edit::Mode),
        1 => any::<Option<u8>>().prop_map(Edit::Attribute),
    ];
    proptest::collection::vec((path(), edit), 0..12)
}

/// Edits that do not apply to the current tree fail and are skipped.
fn edit(root: &Path, edits: &[(&str, Edit)]) {
    for (name, edit) in edits {
        let path = root.join(name);
        let is_special = fs::symlink_metadata(&path).is_ok_and(|found| !found.is_file() && !found.is_dir());
        let open = || File::options().write(true).create(true).truncate(false).open(&path);
        let _ = match edit {
            Edit::Write { .. } | Edit::Truncate(_) | Edit::Punch(..) | Edit::Mode(_) if is_special => Ok(()),
            Edit::Write { offset, length, byte } => {
                open().and_then(|file| file.write_all_at(&vec![*byte; *length], *offset))
            }
            Edit::Truncate(length) => open().and_then(|file| file.set_len(*length)),
            Edit::Punch(offset, length) => open().and_then(|file| {
                Ok(rustix::fs::fallocate(
                    file,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    *offset,
                    *length,
                )?)
            }),
            Edit::Remove => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
            Edit::Directory => fs::create_dir_all(&path),
            Edit::Symlink => symlink("nowhere", &path),
            Edit::Fifo => rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).map_err(Into::into),
            Edit::Link(other) => fs::hard_link(root.join(other), &path),
            Edit::Rename(other) => fs::rename(root.join(other), &path),
            Edit::Mode(mode) => fs::set_permissions(&path, fs::Permissions::from_mode(0o700 | mode)),
            Edit::Attribute(Some(value)) => {
                rustix::fs::lsetxattr(&path, "user.tag", &[*value], XattrFlags::empty()).map_err(Into::into)
            }
            Edit::Attribute(None) => rustix::fs::lremovexattr(&path, "user.tag").map_err(Into::into),
        };
    }
}

/// Applies only the start of the first pass.
fn crash_while_applying(destination: &Destination, percent: usize) {
    let journal = destination.data().with_file_name("journal");
    let (first, whole) = (journal.join("0"), fs::read(journal.join("0")).unwrap());
    fs::write(&first, &whole[..(whole.len() - 1) * percent / 100]).unwrap();
    assert!(matches!(destination.recover(), Err(SyncError::Stream(_))));
    fs::write(&first, whole).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn a_copy_equals_its_source_after_each_round(
        rounds in proptest::collection::vec((edits(), edits(), any::<bool>(), 0..=100_usize), 1..4),
    ) {
        // Use tmpfs to avoid the cost of fsync.
        let mut pair = Pair::below(Path::new("/dev/shm"));
        for (before, during, is_index_lost, percent) in rounds {
            edit(&pair.source(), &before);
            if is_index_lost {
                pair.forget_index();
            }
            let (destination, previous) = (pair.destination(), describe(&pair.destination().data()));
            let stream = pair.round(|source| edit(source, &during));
            let cut = &stream[..(stream.len() - 1) * percent / 100];
            prop_assert!(destination.receive(&mut &*cut, b"cut off").is_err());
            prop_assert_eq!(describe(&destination.data()), previous);
            destination.commit(&mut stream.as_slice(), b"whole").unwrap();
            crash_while_applying(&destination, percent);
            prop_assert_eq!(destination.record().unwrap(), Some(b"whole".to_vec()));
            destination.recover().unwrap();
            prop_assert_eq!(describe(&destination.data()), describe(&pair.source()));
        }
    }
}

/// Stamps are only trusted once files are old enough.
fn let_stamps_age() {
    std::thread::sleep(Duration::from_millis(1200));
}

#[test]
fn edits_to_files_with_stamps_are_detected() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut random = || proptest::strategy::ValueTree::current(&edits().new_tree(&mut runner).unwrap());
    let (mut pair, trees) = (Pair::new(), (0..100).map(|number| number.to_string()));
    let mut edit_all = |source: &Path| {
        for tree in trees.clone().map(|tree| source.join(tree)) {
            fs::create_dir_all(&tree).unwrap();
            edit(&tree, &random());
        }
    };
    for _ in 0..3 {
        edit_all(&pair.source());
        let_stamps_age();
        pair.sync(&mut edit_all);
    }
}

#[test]
fn round_sends_only_changed_blocks_even_without_its_index() {
    let mut pair = Pair::new();
    let file = File::create(pair.source().join("table")).unwrap();
    file.write_all_at(&vec![1; 4 << 20], 0).unwrap();
    file.write_all_at(b"end", 64 << 20).unwrap();
    assert!(pair.sync(|_| ()) < (4 << 20) + 3 * BLOCK_BYTES);
    assert!(fs::metadata(pair.destination().data().join("table")).unwrap().blocks() * 512 < 5 << 20, "holes stay");
    for byte in [2, 3] {
        (0..10).for_each(|page| file.write_all_at(&[byte], page * 50 * BLOCK_BYTES).unwrap());
        assert!(pair.sync(|_| file.write_all_at(&[byte], 7 * BLOCK_BYTES).unwrap()) < 12 * BLOCK_BYTES);
        pair.forget_index();
    }
}

#[test]
fn a_copy_whose_journal_no_longer_fits_is_repaired() {
    let mut pair = Pair::new();
    fs::write(pair.source().join("file"), "first").unwrap();
    pair.sync(|_| ());
    fs::remove_file(pair.destination().data().join("file")).unwrap();
    let stream = pair.round(|source| fs::write(source.join("file"), "second").unwrap());
    assert!(pair.destination().receive(&mut stream.as_slice(), b"record").is_err());
    pair.destination().invalidate().unwrap();
    assert_eq!(pair.destination().record().unwrap(), None);
    pair.forget_index();
    pair.sync(|_| ());
}

#[test]
fn second_write_to_a_mapped_page_is_detected() {
    let mut pair = Pair::new();
    let file = File::options().read(true).write(true).create_new(true).open(pair.source().join("mapped")).unwrap();
    file.set_len(4096).unwrap();
    let (protection, descriptor) = (libc::PROT_READ | libc::PROT_WRITE, std::os::fd::AsRawFd::as_raw_fd(&file));
    // SAFETY: creates a new one-page mapping of the file, which lives as long as the process.
    let page = unsafe { libc::mmap(std::ptr::null_mut(), 4096, protection, libc::MAP_SHARED, descriptor, 0) };
    assert_ne!(page, libc::MAP_FAILED);
    // SAFETY: the page is mapped and writable.
    let write = |byte: u8| unsafe { page.cast::<u8>().write_volatile(byte) };
    write(1);
    let_stamps_age();
    pair.sync(|_| write(2));
    let_stamps_age();
    // The pause has left the page dirty.
    write(3);
    pair.sync(|_| ());
    assert_eq!(fs::read(pair.destination().data().join("mapped")).unwrap()[0], 3);
}

#[test]
fn a_local_copy_follows_its_source() {
    let (pair, mut index) = (Pair::new(), Index::default());
    let root = File::open(pair.source()).unwrap();
    let includes = |path: &[Vec<u8>]| path[0] != b"other";
    let scanner = Scanner {
        root: root.as_fd(),
        trusted_depth: 0,
        includes: &includes,
        attributes: user_attributes,
        is_cancelled: &|| false,
    };
    let mut applier = Applier::open(&pair.destination().data(), user_attributes).unwrap();
    fs::write(pair.source().join("other"), "left out").unwrap();
    fs::write(pair.source().join("file"), "a long first text").unwrap();
    scanner.pre_copy(&mut index, &mut applier).unwrap();
    fs::write(pair.source().join("file"), "short").unwrap();
    scanner.pass(&mut index, Writers::Stopped, true, &mut applier).unwrap();
    fs::remove_file(pair.source().join("other")).unwrap();
    assert_eq!(describe(&pair.destination().data()), describe(&pair.source()));
}

#[test]
fn stream_cannot_modify_anything_outside_the_copy() {
    let frames = |messages: &[&[u8]]| -> Vec<u8> {
        let frame = |message: &&[u8]| {
            [&u32::try_from(message.len()).unwrap().to_le_bytes(), *message, &crc32fast::hash(message).to_le_bytes()]
                .concat()
        };
        messages.iter().flat_map(frame).collect()
    };
    let pair = Pair::new();
    fs::write(pair.source().join("x"), "kept").unwrap();
    symlink(pair.source(), pair.destination().data().join("d")).unwrap();
    symlink(pair.source().join("x"), pair.destination().data().join("f")).unwrap();
    let before = describe(&pair.source());
    let hostile: [(&str, &[&[u8]]); 6] = [
        ("enter ..", &[b"\x0a\x02.."]),
        ("remove a path", &[b"\x1a\x03d/x"]),
        ("truncate through a link", &[b"\x22\x03\x0a\x01f"]),
        ("link through a link", &[b"\x42\x09\x0a\x01n\x12\x01d\x12\x01x"]),
        ("leave the root", &[b"\x12\x00"]),
        ("data without a file", &[b"\x2a\x03\x12\x01b"]),
    ];
    for (what, messages) in hostile {
        let stream = frames(&[messages, &[b"\x50\x01"]].concat());
        assert!(pair.destination().receive_in_place(&mut stream.as_slice(), b"").is_err(), "{what}");
    }
    let enter_and_remove = frames(&[b"\x0a\x01d", b"\x1a\x01x"]);
    assert!(pair.destination().receive_in_place(&mut enter_and_remove.as_slice(), b"").is_err());
    assert_eq!((describe(&pair.source()), pair.destination().record().unwrap()), (before, None));
}
