use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use super::*;

fn volumes(place: &Path) -> Volumes {
    Volumes::open(&place.join("volumes")).unwrap()
}

fn archive(volumes: &Volumes, name: &str) -> Vec<u8> {
    write_archive(&volumes.data(name).unwrap(), &volumes.inspect(name).unwrap().id(), Vec::new(), Reading::Still)
        .unwrap()
}

fn restore(volumes: &Volumes, name: &str, archive: &[u8]) -> Result<(), VolumeDataError> {
    let arrival = volumes.receive(name, archive, None)?;
    volumes.replace(name, arrival, &BTreeMap::new(), 7, Origin::Backup { keep: false, image_size: None }).map(drop)
}

/// A volume with all file types and attributes that do not need root.
fn filled(volumes: &Volumes, name: &str) -> std::path::PathBuf {
    let data = volumes.ensure(name, &BTreeMap::new(), None).unwrap();
    fs::create_dir(data.join("deep")).unwrap();
    fs::write(data.join("deep/file"), "words").unwrap();
    fs::set_permissions(data.join("deep/file"), fs::Permissions::from_mode(0o640)).unwrap();
    fs::hard_link(data.join("deep/file"), data.join("other")).unwrap();
    std::os::unix::fs::symlink("/etc/passwd", data.join("link")).unwrap();
    fs::write(data.join(".wh.name"), "no whiteout").unwrap();
    let mut sparse = fs::File::create(data.join("sparse")).unwrap();
    sparse.set_len(64 << 20).unwrap();
    sparse.write_all(b"start").unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o2750)).unwrap();
    data
}

#[test]
fn a_volume_is_restored_as_it_was() {
    let place = tempfile::tempdir().unwrap();
    let volumes = volumes(place.path());
    let data = filled(&volumes, "rows");
    let before = fs::metadata(data.join("deep/file")).unwrap();
    let archive = archive(&volumes, "rows");
    assert!(archive.len() < 1 << 20, "holes take no space: {}", archive.len());
    fs::remove_dir_all(data.join("deep")).unwrap();
    fs::write(data.join("later"), "").unwrap();
    restore(&volumes, "rows", &archive).unwrap();
    let after = fs::metadata(data.join("deep/file")).unwrap();
    assert_eq!((after.mode(), after.mtime_nsec(), after.nlink()), (before.mode(), before.mtime_nsec(), 2));
    assert_eq!(fs::read(data.join(".wh.name")).unwrap(), b"no whiteout");
    assert_eq!(fs::read_link(data.join("link")).unwrap(), Path::new("/etc/passwd"));
    let sparse = fs::metadata(data.join("sparse")).unwrap();
    assert_eq!(sparse.len(), 64 << 20);
    assert!(sparse.blocks() * 512 < 1 << 20 && !data.join("later").exists());
    assert_eq!(fs::metadata(&data).unwrap().mode() & 0o7777, 0o2750);
    assert_eq!(volumes.inspect("rows").unwrap().generation, 7);
    let others = fs::read_dir(place.path().join("volumes")).unwrap().count();
    assert_eq!(others, 1, "nothing is left beside the volume");
}

#[test]
fn a_damaged_archive_changes_nothing() {
    let place = tempfile::tempdir().unwrap();
    let volumes = volumes(place.path());
    let data = filled(&volumes, "rows");
    let whole = archive(&volumes, "rows");
    fs::write(data.join("state"), "newer").unwrap();
    let mut flipped = whole.clone();
    let at = whole.windows(5).position(|window| window == b"words").unwrap();
    flipped[at] ^= 1;
    assert!(matches!(restore(&volumes, "rows", &flipped), Err(VolumeDataError::Damaged)));
    // Truncated within an entry, and between the last entry and the end marker.
    assert!(matches!(restore(&volumes, "rows", &whole[..whole.len() / 2 + 7]), Err(VolumeDataError::Archive(_))));
    assert!(matches!(restore(&volumes, "rows", &whole[..whole.len() - 2048]), Err(VolumeDataError::CutOff)));
    assert!(matches!(restore(&volumes, "rows", b""), Err(VolumeDataError::CutOff)));
    let text = restore(&volumes, "rows", &[b'x'; 4096]).unwrap_err();
    assert!(matches!(text, VolumeDataError::Archive(_)), "{text:?}");
    assert_eq!(fs::read(data.join("state")).unwrap(), b"newer");
    assert_eq!(fs::read_dir(place.path().join("volumes")).unwrap().count(), 1);
}

#[test]
fn zeros_do_not_hide_damage() {
    let place = tempfile::tempdir().unwrap();
    let volumes = volumes(place.path());
    let data = filled(&volumes, "rows");
    let whole = archive(&volumes, "rows");
    fs::write(data.join("state"), "newer").unwrap();
    let padded = |bytes: &[u8], zeros: usize| [bytes, &vec![0; zeros]].concat();
    // A download into a preallocated file may stop anywhere before the seal.
    for cut in (0..whole.len() - 2048).step_by(512) {
        assert!(restore(&volumes, "rows", &padded(&whole[..cut], whole.len() - cut)).is_err(), "{cut}");
    }
    let mut flipped = padded(&whole, 10_240);
    flipped[whole.windows(5).position(|window| window == b"words").unwrap()] ^= 1;
    assert!(matches!(restore(&volumes, "rows", &flipped), Err(VolumeDataError::Damaged)));
    // Without either comment, it is a foreign archive.
    let foreign = &whole[1024..whole.len() - 2048];
    assert!(matches!(restore(&volumes, "rows", &padded(foreign, 2 << 20)), Err(VolumeDataError::CutOff)));
    // The superblock of ext4 begins at byte 1024.
    let disk_image = [&[0; 1024][..], b"superblock"].concat();
    assert!(matches!(restore(&volumes, "rows", &disk_image), Err(VolumeDataError::TrailingData)));
    assert!(matches!(restore(&volumes, "rows", &[0; 10_240]), Err(VolumeDataError::Empty)));
    assert_eq!(fs::read(data.join("state")).unwrap(), b"newer");

    restore(&volumes, "rows", &padded(foreign, 10_240)).unwrap();
    restore(&volumes, "rows", &padded(&whole, 2 << 20)).unwrap();
}

#[test]
fn a_move_keeps_the_id_and_a_restore_does_not_copy_it() {
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (source, target) = (volumes(first.path()), volumes(second.path()));
    let id = |volumes: &Volumes, name: &str| volumes.inspect(name).unwrap().id();
    filled(&source, "rows");
    filled(&source, "earlier");
    let earlier = Volume { id: None, ..source.inspect("earlier").unwrap() };
    fs::write(first.path().join("volumes/earlier").join(RECORD), serde_json::to_vec(&earlier).unwrap()).unwrap();
    for name in ["rows", "earlier"] {
        let (before, archive) = (id(&source, name), archive(&source, name));
        let arrival = target.receive(name, archive.as_slice(), None).unwrap();
        target.replace(name, arrival, &BTreeMap::new(), 7, Origin::Move).unwrap();
        restore(&source, name, &archive).unwrap();
        restore(&target, "copy", &archive).unwrap();
        assert_eq!((id(&source, name), id(&target, name)), (before.clone(), before.clone()));
        assert_ne!(id(&target, "copy"), before);
    }
}

#[test]
fn attributes_are_restored_and_none_is_inherited() {
    let place = tempfile::tempdir().unwrap();
    let volumes = volumes(place.path());
    let data = filled(&volumes, "rows");
    fs::create_dir(data.join("deep/older")).unwrap();
    let python = |code: &str| {
        let code = format!("import os, struct; {code}");
        let output = Command::new("python3").args(["-c", &code]).current_dir(&data).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    // A default ACL that lets user 1234 read new files in the directory.
    python(
        "entries = [(1, 7, -1), (2, 5, 1234), (4, 5, -1), (16, 5, -1), (32, 0, -1)]; \
         os.setxattr('deep', 'system.posix_acl_default', b'\\2\\0\\0\\0' + b''.join(struct.pack('<HHi', *e) for e in entries)); \
         open('deep/newer', 'w'); os.setxattr('deep/file', 'user.a=b%3D', b'c')",
    );
    let list = "print([(p, os.stat(p).st_mode, [(n, os.getxattr(p, n)) for n in sorted(os.listxattr(p))]) \
                for p in ['deep', 'deep/file', 'deep/older', 'deep/newer']])";
    let before = python(list);
    restore(&volumes, "rows", &archive(&volumes, "rows")).unwrap();
    assert_eq!(python(list), before);
}

#[test]
fn archive_paths_cannot_escape_the_volume() {
    let place = tempfile::tempdir().unwrap();
    let volumes = volumes(place.path());
    fs::write(place.path().join("outside"), "mine").unwrap();
    let mut writer = stack_images::tar_writer::TarWriter::new(Vec::new());
    let entry = stack_images::tar_reader::Entry {
        path: b"../../../outside".to_vec(),
        kind: stack_images::tar_reader::Kind::File,
        link: Vec::new(),
        mode: 0o644,
        user: 0,
        group: 0,
        modified: (0, 0),
        device: (0, 0),
        size: 0,
        segments: None,
        attributes: BTreeMap::new(),
    };
    writer.entry(&entry).unwrap();
    let rejected = restore(&volumes, "rows", &writer.finish().unwrap()).unwrap_err();
    assert!(matches!(rejected, VolumeDataError::Unpack(_)), "{rejected:?}");
    assert_eq!(fs::read(place.path().join("outside")).unwrap(), b"mine");
    assert!(volumes.list().is_empty());
}

/// GNU tar reads and writes the same archives.
#[test]
fn backups_are_compatible_with_gnu_tar() {
    let place = tempfile::tempdir().unwrap();
    let volumes = volumes(place.path());
    let data = filled(&volumes, "rows");
    let file = place.path().join("rows.tar");
    fs::write(&file, archive(&volumes, "rows")).unwrap();
    let unpacked = place.path().join("unpacked");
    fs::create_dir(&unpacked).unwrap();
    let tar = |arguments: &[&str], directory: &Path| {
        let output = Command::new("tar").args(arguments).arg(&file).arg("-C").arg(directory).arg(".").output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    tar(&["--xattrs", "-xpf"], &unpacked);
    let same = Command::new("diff").arg("-r").arg("--no-dereference").args([&data, &unpacked]).output().unwrap();
    assert!(same.status.success(), "{}", String::from_utf8_lossy(&same.stdout));
    let sparse = fs::metadata(unpacked.join("sparse")).unwrap();
    assert!(sparse.len() == 64 << 20 && sparse.blocks() * 512 < 1 << 20);
    assert_eq!(fs::metadata(unpacked.join("other")).unwrap().nlink(), 2);
    for format in ["--format=gnu", "--format=posix"] {
        fs::remove_file(&file).unwrap();
        tar(&["--sparse", format, "-cf"], &unpacked);
        restore(&volumes, "copy", &fs::read(&file).unwrap()).unwrap();
        let copy = volumes.data("copy").unwrap();
        let same = Command::new("diff").arg("-r").arg("--no-dereference").args([&data, &copy]).output().unwrap();
        assert!(same.status.success(), "{format}: {}", String::from_utf8_lossy(&same.stdout));
        assert_eq!(fs::metadata(&copy).unwrap().mode() & 0o7777, 0o2750);
    }
}

#[test]
fn the_longest_path_that_is_backed_up_is_restored() {
    let place = tempfile::tempdir().unwrap();
    let volumes = volumes(place.path());
    let data = filled(&volumes, "rows");
    let parent = format!("{}/", "d".repeat(199)).repeat(20);
    let create = |length: usize| {
        let path = parent.clone() + &"e".repeat(length - parent.len());
        assert!(Command::new("mkdir").current_dir(&data).args(["-p", &path]).status().unwrap().success());
    };
    create(4095);
    let longest = archive(&volumes, "rows");
    verify(longest.as_slice()).unwrap();
    restore(&volumes, "rows", &longest).unwrap();

    create(4096);
    assert!(matches!(write_archive(&data, "id", Vec::new(), Reading::Still), Err(PackError::Long { .. })));
    let foreign = Command::new("tar").current_dir(&data).args(["-cf", "-", &parent[..200]]).output().unwrap().stdout;
    assert!(matches!(verify(foreign.as_slice()), Err(VolumeDataError::Pack(PackError::Long { .. }))));
}
