//! Compares mounted EROFS images with directories unpacked from the same archives.

use std::collections::{BTreeMap, HashMap};
use std::ffi::CString;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use tar::EntryType;

use super::mount::{mount_image, unmount};
use super::{ImageChecksum, is_whole, unpack};
use crate::tar_reader::TarReader;
use crate::unpack::tests::{Archive, hostile_path, refused_archives};
use crate::unpack::{UnpackError, UnpackLimits, Unpacked};

/// Default timestamp for entries that an archive does not describe. No test archive uses it.
const NOW: (i64, u32) = (4_000_000_000, 0);

/// An image in its own temporary directory, mounted until dropped.
struct Mounted {
    directory: tempfile::TempDir,
    note: ImageChecksum,
}

impl Mounted {
    fn new(archive: &[u8]) -> Result<(Self, Unpacked), UnpackError> {
        let directory = tempfile::tempdir().unwrap();
        let file = File::create_new(directory.path().join("image")).unwrap();
        let (unpacked, note) =
            unpack(&mut TarReader::new(archive), file, *b"0123456789abcdef", NOW, UnpackLimits::default())?;
        let mounted = Self { directory, note };
        fs::create_dir(mounted.root()).unwrap();
        mount_image(&mounted.image(), &mounted.root(), None).unwrap();
        Ok((mounted, unpacked))
    }

    fn root(&self) -> PathBuf {
        self.directory.path().join("root")
    }

    fn image(&self) -> PathBuf {
        self.directory.path().join("image")
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        unmount(&self.root()).unwrap();
    }
}

fn attributes(path: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let path = CString::new(path.as_os_str().as_bytes()).unwrap();
    let mut names = vec![0u8; 65536];
    let mut value = vec![0u8; 65536];
    // SAFETY: the path is NUL-terminated and the length matches the buffer.
    let length = unsafe { libc::llistxattr(path.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
    let length = usize::try_from(length).unwrap();
    let mut found = BTreeMap::new();
    for name in names[..length].split(|&byte| byte == 0).filter(|name| !name.is_empty()) {
        let text = CString::new(name).unwrap();
        // SAFETY: as above.
        let length = unsafe { libc::lgetxattr(path.as_ptr(), text.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
        found.insert(name.to_vec(), value[..usize::try_from(length).unwrap()].to_vec());
    }
    found
}

/// Describes a directory and everything under it, including all metadata visible to programs.
fn seen(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut first_names = HashMap::new();
    let mut left = vec![root.to_owned()];
    while let Some(path) = left.pop() {
        let about = path.symlink_metadata().unwrap();
        let kind = about.file_type();
        let content = if kind.is_dir() {
            let mut names: Vec<_> = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()).collect();
            names.sort();
            left.extend(names.into_iter().rev());
            String::new()
        } else if kind.is_symlink() {
            format!("{} -> {:?}", about.len(), path.read_link().unwrap())
        } else if kind.is_file() {
            let content = fs::read(&path).unwrap();
            format!("{} {:08x}", content.len(), crc32fast::hash(&content))
        } else {
            format!("{:x}", about.rdev())
        };
        let name = path.strip_prefix(root).unwrap().to_owned();
        let first: &mut PathBuf = first_names.entry(about.ino()).or_insert_with(|| name.clone());
        // Entries that the archive does not describe get the time of unpacking.
        let time = if about.mtime() > 1_750_000_000 {
            "now".to_owned()
        } else {
            format!("{}.{}", about.mtime(), about.mtime_nsec())
        };
        let text = format!(
            "{:o} {}:{} {time} {} {content} {:?} {:?}",
            about.mode(),
            about.uid(),
            about.gid(),
            about.nlink(),
            first,
            attributes(&path)
        );
        found.insert(name, text);
    }
    found
}

/// Unpacks an archive both ways and checks that the results, including errors, match.
fn compare(archive: &Archive) -> Result<(), TestCaseError> {
    let (_temporary, root, expected) = archive.unpack();
    match (expected, Mounted::new(&archive.0)) {
        (Ok(expected), Ok((mounted, unpacked))) => {
            prop_assert_eq!(expected, unpacked);
            prop_assert_eq!(seen(&root), seen(&mounted.root()));
            prop_assert!(is_whole(&File::open(mounted.image()).unwrap(), mounted.note).unwrap());
            check(&mounted.image());
        }
        (Err(expected), Err(rejected)) => {
            prop_assert_eq!(stack_faults::full_text(&expected), stack_faults::full_text(&rejected));
        }
        (Ok(_), Err(rejected)) => {
            prop_assert!(false, "only the image was refused: {}", stack_faults::full_text(&rejected))
        }
        (Err(rejected), Ok(_)) => {
            prop_assert!(false, "only the directory was refused: {}", stack_faults::full_text(&rejected));
        }
    }
    Ok(())
}

/// Validates the image with erofs-utils.
fn check(image: &Path) {
    let output = stack_testenv::command("fsck.erofs").arg(image).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn access_list(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut value = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        value.extend([&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    value
}

#[test]
fn image_matches_the_unpacked_directory() {
    let capability = [1u8, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let none = u32::MAX;
    let list = access_list(&[(1, 7, none), (2, 6, 1000), (4, 5, none), (16, 5, none), (32, 0, none)]);
    let mut described = Archive::default();
    described.push(
        EntryType::Directory,
        "./",
        "",
        0o750,
        b"",
        &[("mtime", b"77.000000001"), ("SCHILY.xattr.user.root", b"")],
    );
    described.push(EntryType::Directory, "d/", "", 0o2775, b"", &[("mtime", b"1000.5")]);
    let pax: [(&str, &[u8]); 8] = [
        ("mtime", b"1700000000.123456789"),
        ("uid", b"4000000000"),
        ("SCHILY.xattr.user.note", b"line\nline"),
        ("SCHILY.xattr.user.long", &[7; 3000]),
        ("SCHILY.xattr.trusted.x", b"y"),
        ("SCHILY.xattr.security.capability", &capability),
        ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
        ("SCHILY.xattr.system.posix_acl_access", &list),
    ];
    described.push(EntryType::Regular, "d/program", "", 0o6755, &[1; 5000], &pax);
    described.push(EntryType::Regular, "d/old", "", 0, b"", &[("mtime", b"-5.25")]);
    described.push(EntryType::Symlink, "d/link", "program", 0o777, b"", &pax[..6]);
    let implied = Archive(described.0.clone()).file("d/made/file", b"1").file("d/.wh.gone", b"");

    let mut twice = Archive::default();
    for time in [b"1000", b"2000"] {
        twice.push(EntryType::Directory, "d/", "", 0o755, b"", &[("mtime", time)]);
    }

    let mut many = Archive::default();
    for number in 0..3000 {
        many = many.file(&format!("many/{number:0>0$}", 1 + number % 250), number.to_string().as_bytes());
    }
    let sizes = [0, 1, 4095, 4096, 4097, 1 << 20, (1 << 20) + 1, 3_000_000];
    let files = sizes.iter().fold(Archive::default(), |archive, size| {
        archive.file(&format!("f{size}"), &(0..*size).map(|at| (at % 251) as u8).collect::<Vec<_>>())
    });
    let links = (0..4096).step_by(117).chain([4000, 4031, 4032, 4033, 4095]).filter(|length| *length > 0);
    let links =
        links.fold(Archive::default(), |archive, length| archive.symlink(&format!("l{length}"), &"x".repeat(length)));

    for (name, archive) in [
        ("nothing", Archive::default()),
        ("descriptions", described),
        ("implied directories", implied),
        ("a directory that is described twice", twice),
        ("a large directory", many),
        ("sizes of files", files),
        ("lengths of links", links),
        (
            "nodes",
            Archive::default()
                .add(EntryType::Char, "c", "", b"")
                .add(EntryType::Block, "b", "", b"")
                .add(EntryType::Fifo, "p", "", b"")
                .hard_link("x/c", "c")
                .hard_link("x/p", "/p"),
        ),
        (
            "whiteouts",
            Archive::default()
                .file("a/.wh.gone", b"")
                .file("opaque/.wh..wh..opq", b"")
                .file(".wh..wh..opq", b"")
                .file("own", b"own")
                .file(".wh.own", b"")
                .directory("own_directory")
                .file(".wh.own_directory", b"")
                .file(".wh.later", b"")
                .directory("later")
                .file(".wh..wh.plnk", b"")
                .file(".wh.replaced", b"")
                .file("replaced", b"replaced"),
        ),
        (
            "replacements",
            Archive::default()
                .directory("x")
                .file("x/deep/file", b"1")
                .hard_link("kept", "x/deep/file")
                .file("x", b"now a file")
                .file("y", b"1")
                .directory("y")
                .file("y/inside", b"2")
                .symlink("z", "y")
                .file("z", b"2")
                .file("twin", b"same")
                .hard_link("twin", "twin")
                .directory("!before-the-dot")
                .directory("y"),
        ),
        (
            "names through links",
            Archive::default()
                .symlink("run", "/var/run")
                .file("run/a", b"1")
                .symlink("up", "../../../../outside")
                .file("up/b", b"2")
                .directory("d/e")
                .symlink("d/e/relative", "../f")
                .file("d/e/relative/c", b"3")
                .file("/d/../d/e/./x", b"4"),
        ),
    ] {
        if let Err(error) = compare(&archive) {
            panic!("{name}: {error}");
        }
    }
}

#[test]
fn sparse_files_keep_their_holes() {
    for (size, map) in [
        ("10000000", "5000000,3"),
        ("5000", "0,3"),
        ("4096", "4093,3"),
        ("9000", "1,1,4097,1,8999,1"),
        ("70000", "0,1,69000,1,69002,1"),
        ("123456789", "0,1,4095,1,100000000,1"),
        ("8193", ""),
    ] {
        let data = map.split(',').skip(1).step_by(2).map(|length| length.parse::<usize>().unwrap()).sum::<usize>();
        let mut archive = Archive::default();
        let pax: [(&str, &[u8]); 2] = [("GNU.sparse.size", size.as_bytes()), ("GNU.sparse.map", map.as_bytes())];
        let pax = if map.is_empty() { [("GNU.sparse.size", size.as_bytes()), ("GNU.sparse.map", b"0,0")] } else { pax };
        archive.push(EntryType::Regular, "sparse", "", 0o644, &b"abcdefgh"[..data], &pax);
        let archive = archive.file("after", b"next");
        if let Err(error) = compare(&archive) {
            panic!("{size} bytes with {map}: {error}");
        }
        let (mounted, _) = Mounted::new(&archive.0).unwrap();
        assert!(mounted.note.length < 200_000, "{size} bytes with {map} take {}", mounted.note.length);
    }
}

#[test]
fn image_and_directory_reject_the_same_archives() {
    for (archive, reported) in refused_archives() {
        if let Err(error) = compare(&archive) {
            panic!("{reported}: {error}");
        }
    }
}

#[test]
fn changed_byte_is_detected() {
    use std::os::unix::fs::FileExt as _;
    let archive = Archive::default().file("a", &[1; 10_000]).directory("d");
    let (mounted, _) = Mounted::new(&archive.0).unwrap();
    let copy = mounted.directory.path().join("copy");
    for at in [0, 1024, 4096, 9000, mounted.note.length - 1] {
        fs::copy(mounted.image(), &copy).unwrap();
        let file = File::options().read(true).write(true).open(&copy).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1], at).unwrap();
        assert!(!is_whole(&file, mounted.note).unwrap(), "at {at}");
    }
    File::options().write(true).open(&copy).unwrap().set_len(mounted.note.length - 1).unwrap();
    assert!(!is_whole(&File::open(&copy).unwrap(), mounted.note).unwrap());
}

#[test]
fn root_has_an_inode_number_at_any_size() {
    // Sizes around the point where the entries no longer fit inline after the inode.
    for count in [0, 245, 246, 247, 250, 251] {
        let archive = (0..count).fold(Archive::default(), |archive, name| archive.file(&format!("{name:04}"), b""));
        let (mounted, _) = Mounted::new(&archive.0).unwrap();
        assert_ne!(fs::metadata(mounted.root()).unwrap().ino(), 0);
        assert_eq!(fs::read_dir(mounted.root()).unwrap().count(), count);
    }
}

#[test]
fn files_can_be_opened_for_direct_io() {
    use std::os::unix::fs::OpenOptionsExt as _;
    let (mounted, _) = Mounted::new(&Archive::default().file("f", &[1; 8192]).0).unwrap();
    let opened = File::options().read(true).custom_flags(libc::O_DIRECT).open(mounted.root().join("f"));
    assert!(opened.is_ok() || !Path::new("/dev/loop-control").exists(), "{opened:?}");
}

#[test]
fn symlink_replacing_a_directory_does_not_affect_others() {
    let archive = Archive::default().directory("d").directory("d/a").symlink("d", "../..").file("a/f", b"");
    compare(&archive).unwrap();
}

#[test]
fn mtime_of_a_directory_does_not_depend_on_how_it_is_named() {
    let replaced_by_another_name = Archive::default().directory("c").file("d/f", b"").symlink("../c", "d");
    compare(&replaced_by_another_name).unwrap();
    let named_through_a_replaced_link = Archive::default().symlink("l", "d").directory("l/e").file("l", b"");
    compare(&named_through_a_replaced_link).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    fn any_archive_unpacks_the_same_both_ways(
        entries in prop::collection::vec((0u8..8, hostile_path(), hostile_path(), 0u16..8192), 1..16)
    ) {
        let mut archive = Archive::default();
        for (kind, path, link, size) in &entries {
            archive = match kind {
                0 | 1 => archive.file(path, &vec![b'x'; usize::from(*size)]),
                2 => archive.directory(path),
                3 => archive.symlink(path, link),
                4 => archive.hard_link(path, link),
                5 => archive.symlink(path, &format!("../{link}")),
                6 => archive.add(EntryType::Char, path, "", b""),
                _ => archive.add(EntryType::Fifo, path, "", b""),
            };
        }
        compare(&archive)?;
    }

    #[test]
    fn corrupt_archive_is_rejected_or_unpacked(
        changes in prop::collection::vec((0usize..20_000, any::<u8>()), 1..6), cut in 0usize..20_000
    ) {
        let mut archive = Archive::default()
            .directory("d").file("d/f", &[5; 3000]).symlink("d/l", "f").hard_link("h", "d/f").file(".wh.x", b"");
        for (at, byte) in changes {
            let length = archive.0.len();
            archive.0[at % length] = byte;
        }
        archive.0.truncate(cut.max(512));
        compare(&archive)?;
    }
}
