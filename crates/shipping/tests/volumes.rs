//! Lists, packs and unpacks real directories, and merges them into a volume.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use stack_model::shipping::{ConflictKind, Entry, SINGLE_FILE};
use stack_shipping::{Mountpoint, Source, SourceError, Unpacked, VolumeFiles};

struct Mount {
    scratch: tempfile::TempDir,
    client: PathBuf,
    data: PathBuf,
    volume: VolumeFiles,
    is_for_data: bool,
    mounted: Option<BTreeSet<String>>,
}

impl Mount {
    fn new() -> Self {
        // Use tmpfs, because each update syncs several times.
        let scratch = tempfile::tempdir_in("/dev/shm").unwrap();
        let (client, data) = (scratch.path().join("client"), scratch.path().join("data"));
        fs::create_dir(&client).unwrap();
        fs::create_dir(&data).unwrap();
        let volume = VolumeFiles::new(data.clone(), scratch.path().join("record"));
        Self { scratch, client, data, volume, is_for_data: false, mounted: None }
    }

    fn try_deploy(&mut self, damage: impl Fn(&Path)) -> std::io::Result<Vec<(String, ConflictKind)>> {
        let source = Source::read(&self.client).unwrap();
        let mut layer = Vec::new();
        source.pack(&mut layer).unwrap();
        let unpacked = tempfile::tempdir_in(&self.scratch).unwrap();
        tar::Archive::new(zstd::Decoder::new(layer.as_slice()).unwrap()).unpack(&unpacked).unwrap();
        damage(unpacked.path());
        let planned = self.volume.conflicts(&source.listing, self.is_for_data)?;
        let own = self.data.metadata().unwrap();
        let files = Unpacked::open(unpacked.path())?;
        let conflicts = self.volume.update(
            &source.digest(),
            &files,
            (own.uid(), own.gid()),
            self.mounted.as_ref(),
            self.is_for_data,
        )?;
        assert_eq!(conflicts, planned, "the plan names exactly the conflicts of the update");
        Ok(conflicts.into_iter().map(|conflict| (conflict.path, conflict.kind)).collect())
    }

    fn deploy(&mut self) -> Vec<(String, ConflictKind)> {
        self.try_deploy(|_| ()).unwrap()
    }

    fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.data.join(path)).ok()
    }

    fn assert_mirrors_the_client(&mut self) {
        assert_eq!(Source::read(&self.data).unwrap().listing, Source::read(&self.client).unwrap().listing);
        assert!(!self.volume.is_written().unwrap());
    }
}

fn remove(path: &Path) {
    let _missing = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
}

/// Writes a file, replacing anything in its way.
fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    path.ancestors().skip(1).filter(|above| above.is_file()).for_each(remove);
    remove(&path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn modes_links_and_empty_directories_are_shipped() {
    let mut mount = Mount::new();
    write(&mount.client, &format!("bin/{} ü.sh", "long".repeat(40)), "1");
    write(&mount.client, "run.sh", "1");
    fs::create_dir(mount.client.join("empty")).unwrap();
    symlink("/etc//passwd", mount.client.join("link")).unwrap();
    chmod(&mount.client, 0o1777);
    for mode in [0o750, 0o600] {
        chmod(&mount.client.join("run.sh"), mode);
        assert_eq!(mount.deploy(), []);
        mount.assert_mirrors_the_client();
    }
}

#[test]
fn mode_set_by_the_container_is_not_data_and_survives_an_update() {
    let mut mount = Mount::new();
    write(&mount.client, "key", "1");
    mount.deploy();
    chmod(&mount.data.join("key"), 0o600);
    assert!(!mount.volume.is_written().unwrap());
    write(&mount.client, "key", "2");
    assert_eq!(mount.deploy(), []);
    assert_eq!(mount.read("key").unwrap(), "2");
    assert_eq!(mount.data.join("key").metadata().unwrap().mode() & 0o777, 0o600);
}

#[test]
fn conflict_is_reported_until_resolved() {
    let mut mount = Mount::new();
    for name in ["both", "client", "container", "deleted"] {
        write(&mount.client, name, "1");
    }
    mount.deploy();
    for name in ["both", "container", "new"] {
        write(&mount.data, name, "x");
    }
    remove(&mount.data.join("deleted"));
    for name in ["both", "client", "new"] {
        write(&mount.client, name, "2");
    }
    for _ in 0..2 {
        assert_eq!(mount.deploy(), [("both".into(), ConflictKind::Modified), ("new".into(), ConflictKind::Created)]);
    }
    let seen = ["both", "client", "container", "deleted", "new"].map(|name| mount.read(name).unwrap_or_default());
    assert_eq!(seen, ["x", "2", "x", "", "x"]);
    remove(&mount.data.join("both"));
    write(&mount.client, "new", "x");
    assert_eq!(mount.deploy(), []);
    assert_eq!(mount.read("both").unwrap(), "2");
}

#[test]
fn client_database_never_mixes_with_the_container_database() {
    let mut mount = Mount::new();
    for name in ["pg/PG_VERSION", "pg/base/1", "pg/base/2", "notes"] {
        write(&mount.client, name, "1");
    }
    mount.deploy();
    mount.assert_mirrors_the_client();
    write(&mount.data, "pg/postmaster.pid", "1");
    for name in ["pg/base/1", "pg/wal/9", "notes"] {
        write(&mount.client, name, "2");
    }
    assert_eq!(mount.deploy(), [("pg".into(), ConflictKind::Database)]);
    remove(&mount.client.join("pg"));
    assert_eq!(mount.deploy(), [("pg".into(), ConflictKind::Database)]);
    let seen = ["pg/base/1", "pg/base/2", "pg/wal/9", "notes"].map(|name| mount.read(name).unwrap_or_default());
    assert_eq!(seen, ["1", "1", "", "2"]);
}

#[test]
fn an_sqlite_database_with_rows_in_its_log_is_neither_replaced_nor_removed() {
    let mut mount = Mount::new();
    write(&mount.client, "db/a.db", "1");
    mount.deploy();
    for name in ["db/0", "db/a.db-wal", "db/z"] {
        write(&mount.data, name, "rows");
    }
    write(&mount.client, "db/a.db", "2");
    assert_eq!(mount.deploy(), [("db/a.db".into(), ConflictKind::Database)]);
    remove(&mount.client.join("db"));
    assert_eq!(mount.deploy(), [("db/a.db".into(), ConflictKind::Database)]);
    assert_eq!(mount.read("db/a.db").unwrap(), "1");
}

#[test]
fn another_checkout_removes_neither_copied_back_nor_migrated_data() {
    let mut mount = Mount::new();
    write(&mount.client, "old/migrated", "1");
    mount.deploy();
    write(&mount.data, "new/photo", "x");
    write(&mount.client, "new/photo", "x");
    assert_eq!(mount.deploy(), []);
    remove(&mount.client.join("new"));
    assert_eq!(mount.deploy(), []);
    remove(&mount.client.join("old"));
    mount.is_for_data = true;
    assert_eq!(mount.deploy(), [(String::new(), ConflictKind::Emptied)]);
    assert_eq!(mount.deploy(), []);
    assert_eq!(files(&mount.data).into_keys().collect::<Vec<_>>(), ["new/photo", "old/migrated"]);
}

#[test]
fn a_rollback_keeps_copied_back_data_until_the_conflict_is_resolved() {
    let mut mount = Mount::new();
    let ship = |mount: &mut Mount, text| {
        write(&mount.client, "db", text);
        (mount.deploy().len(), mount.read("db").unwrap())
    };
    ship(&mut mount, "seed");
    for is_removed in [false, true] {
        write(&mount.data, "db", "some rows");
        assert_eq!(ship(&mut mount, "some rows"), (0, "some rows".into()));
        assert_eq!(ship(&mut mount, "seed"), (1, "some rows".into()));
        if is_removed {
            remove(&mount.data.join("db"));
        } else {
            write(&mount.data, "db", "seed");
        }
        for text in ["second", "third"] {
            assert_eq!(ship(&mut mount, text), (0, text.into()));
        }
    }
}

#[test]
fn entries_that_are_mounted_or_open_for_writing_keep_their_inodes() {
    let (mut mount, names) = (Mount::new(), ["appended", "mounted", "read", "script"]);
    for name in names.iter().chain(&["dropped", "media/up/.gitkeep"]) {
        write(&mount.client, name, if *name == "script" { "#!/bin/sh" } else { "1" });
    }
    mount.deploy();
    mount.mounted = Some(["mounted", "script", "media/up"].map(str::to_owned).into());
    let inodes = |mount: &Mount| names.map(|name| mount.data.join(name).metadata().unwrap().ino());
    let before = inodes(&mount);
    let logs =
        ["appended", "dropped"].map(|name| fs::File::options().append(true).open(mount.data.join(name)).unwrap());
    let _reader = fs::File::open(mount.data.join("read")).unwrap();

    names.iter().for_each(|name| write(&mount.client, name, "2"));
    remove(&mount.client.join("media"));
    assert_eq!(mount.deploy(), []);
    let kept: Vec<bool> = before.into_iter().zip(inodes(&mount)).map(|(old, new)| old == new).collect();
    assert_eq!(kept, [true, true, false, false]);
    assert!(mount.data.join("media/up").is_dir() && !mount.volume.is_written().unwrap());

    remove(&mount.client.join("dropped"));
    mount.deploy();
    logs.iter().for_each(|mut log| log.write_all(b" row").unwrap());
    assert_eq!(["appended", "dropped", "mounted"].map(|name| mount.read(name).unwrap()), ["2 row", "1 row", "2"]);
}

#[test]
fn a_mounted_executable_is_replaced_only_if_it_is_a_program() {
    for (magic, is_program) in [("PK\x03\x04", true), ("\x7fELF", true), ("SQLite", false)] {
        let mut mount = Mount::new();
        mount.mounted = Some(["file".to_owned()].into());
        let [old, new] = [1, 2].map(|version| {
            write(&mount.client, "file", &format!("{magic}{version}"));
            chmod(&mount.client.join("file"), 0o755);
            mount.deploy();
            mount.data.join("file").metadata().unwrap().ino()
        });
        assert_eq!(old != new, is_program, "{magic:?}");
    }
}

#[test]
fn a_mount_changes_between_file_and_directory_only_without_data() {
    let mut mount = Mount::new();
    write(&mount.client, "a", "1");
    mount.deploy();
    write(mount.scratch.path(), "client", "file");
    assert_eq!(mount.deploy(), []);
    assert!(mount.volume.is_single_file() && mount.read("a").is_none());
    write(&mount.data, SINGLE_FILE, "data");
    write(&mount.client, "a", "1");
    assert_eq!(mount.deploy(), [(String::new(), ConflictKind::Type)]);
    assert_eq!(mount.read(SINGLE_FILE).unwrap(), "data");
}

#[test]
fn nothing_is_written_outside_of_the_volume() {
    let mut mount = Mount::new();
    write(&mount.client, "conf/a", "1");
    mount.deploy();
    let outside = mount.scratch.path().join("outside");
    fs::rename(mount.data.join("conf"), &outside).unwrap();
    symlink(&outside, mount.data.join("conf")).unwrap();
    write(&mount.client, "conf/a", "2");
    assert_eq!(mount.deploy(), [("conf".into(), ConflictKind::Modified)]);
    assert_eq!(fs::read_to_string(outside.join("a")).unwrap(), "1");
    let listing = r#"{"": {"directory": {"mode": 493}}, "..": {"directory": {"mode": 511}}}"#;
    let error = mount.try_deploy(|layer| write(layer, "listing.json", listing)).unwrap_err();
    assert!(error.to_string().contains("invalid path"), "{error}");
}

#[test]
fn an_interrupted_update_leaves_no_data_and_no_conflict() {
    let mut mount = Mount::new();
    write(&mount.client, "old", "1");
    mount.deploy();
    remove(&mount.client.join("old"));
    write(&mount.client, "new/a", "2");
    write(&mount.client, "new/b", "2");
    mount.try_deploy(|layer| remove(&layer.join("files/new/b"))).unwrap_err();
    assert!(!mount.volume.is_written().unwrap());
    remove(&mount.client.join("new"));
    write(&mount.client, "old", "1");
    assert_eq!(mount.deploy(), []);
    mount.assert_mirrors_the_client();
}

#[test]
fn mountpoints_are_not_data() {
    let mut mount = Mount::new();
    mount.deploy();
    let point = |path: &str, is_file| Mountpoint { path: path.to_owned(), is_file, owner: None };
    mount.volume.make_mountpoints(&[point("node_modules", false), point("conf/site", true)]).unwrap();
    assert!(mount.data.join("node_modules").is_dir() && !mount.volume.is_written().unwrap());
    write(&mount.client, "conf/site", "1");
    assert_eq!(mount.deploy(), []);
    assert_eq!(mount.read("conf/site").unwrap(), "1");
    write(&mount.data, "node_modules/own", "");
    assert!(mount.volume.is_written().unwrap());
}

#[test]
fn source_has_limits_and_its_digest_ignores_timestamps() {
    let mount = Mount::new();
    write(&mount.client, "sub/.gitkeep", "");
    let first = Source::read(&mount.client).unwrap();
    let file = fs::File::create(mount.client.join("sub/.gitkeep")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(first.is_placeholder() && first.digest() == Source::read(&mount.client).unwrap().digest());
    write(&mount.client, "a", "1");
    let listed = Source::read(&mount.client).unwrap();
    write(&mount.client, "a", "2");
    assert!(!listed.is_placeholder() && matches!(listed.pack(Vec::new()), Err(SourceError::Changed(_))));
    file.set_len(3 << 30).unwrap();
    assert!(matches!(Source::read(&mount.client), Err(SourceError::TooLarge)));
    write(&mount.client, ".wh.a", "");
    assert!(matches!(Source::read(&mount.client), Err(SourceError::Name(_))));
}

fn files(root: &Path) -> BTreeMap<String, String> {
    let listing = Source::read(root).unwrap().listing;
    let paths = listing.into_iter().filter(|(_, entry)| matches!(entry, Entry::File { .. }));
    paths.map(|(path, _)| (path.clone(), fs::read_to_string(root.join(path)).unwrap())).collect()
}

proptest! {
    #[test]
    fn no_deploy_loses_data_or_skips_a_change_silently(
        steps in prop::collection::vec((0..8_u8, "(a|a-b|b)(/[ab]){0,2}"), 1..30),
        container_writes: bool,
    ) {
        let mut mount = Mount::new();
        let (mut shipped, mut written) = (BTreeMap::new(), BTreeMap::new());
        // A client that returns to this content withdraws a change that had a conflict.
        let mut accepted = BTreeMap::new();
        for (number, (action, path)) in steps.iter().enumerate() {
            match action {
                0 | 1 => write(&mount.client, path, &format!("ship {number:02}")),
                2 => remove(&mount.client.join(path)),
                3 if container_writes => {
                    written.insert(path.clone(), format!("data {number:02}"));
                    write(&mount.data, path, &written[path]);
                }
                4 if container_writes => remove(&mount.data.join(path)),
                5 => files(&mount.data).iter().for_each(|(path, text)| write(&mount.client, path, text)),
                _ => {
                    let before = files(&mount.data);
                    let conflicts = mount.deploy();
                    let after = files(&mount.data);
                    written.retain(|path, text| before.get(path) == Some(text));
                    for (path, text) in &written {
                        prop_assert_eq!(after.get(path), Some(text));
                        prop_assert!(mount.volume.is_written().unwrap());
                    }
                    let previous = std::mem::replace(&mut shipped, files(&mount.client));
                    let is_named = |path: &String| conflicts.iter().any(|(at, _)| Path::new(path).starts_with(at));
                    for (path, text) in shipped.iter().filter(|(path, text)| previous.get(*path) != Some(text)) {
                        let is_withdrawn = accepted.get(path) == Some(text);
                        prop_assert!(is_named(path) || is_withdrawn || after.get(path) == Some(text), "{} is stale", path);
                    }
                    accepted.retain(|path, _| is_named(path));
                    accepted.extend(shipped.clone().into_iter().filter(|(path, _)| !is_named(path)));
                    if !container_writes {
                        mount.assert_mirrors_the_client();
                    }
                }
            }
        }
    }
}
