//! A host from release 53aeeb5.
//!
//! The repository contains no third-party binaries. `format-1/host.tar.xz` therefore omits `bin/busybox` from its only
//! layer, as well as that layer's blob, which only a push or an export would read.

use std::fs;

use super::{
    SETTINGS, assert_cluster_objects, assert_host_objects, column, fixture, mount_at_default_paths, page, stack_json,
    unpack, volume_file, wait_for,
};
use crate::world::World;

const LAYER: &str = "state/images/layers/42efbe28d1ffd5fad7316540a12179b8315f5081467b728291aee2634930218d/root";

/// `clock` is the offset of the host's clock, in `faketime` notation.
pub fn host_opens(clock: Option<&'static str>) {
    let busybox = stack_testenv::busybox();
    let mut world = World::with("format-1", clock, |root| {
        unpack(&fixture("format-1/host.tar.xz"), &root.join("state"));
        fs::copy(busybox, root.join(LAYER).join("bin/busybox")).unwrap();
        mount_at_default_paths(root);
        let (keys, backups) = (root.join("keys"), root.join("backups"));
        fs::write(&keys, "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa\n").unwrap();
        format!(
            "{SETTINGS}backup_schedule = \"@hourly\"\nbackup_recipients = {keys:?}\nbackup_directory = {backups:?}\n"
        )
    });
    wait_for(&world, "open-sesame", || page(8080, "/"));
    wait_for(&world, 3, || column(&world, &["ps"], "ready").iter().filter(|ready| **ready == true).count());
    let deploy = stack_json(&world, &["deploy", fixture("format-1/app.yml").to_str().unwrap()]);
    assert_eq!(deploy["changed"], false, "{deploy}");
    assert_cluster_objects(&world);
    assert_host_objects(&world);
    assert_eq!(fs::read_to_string(volume_file(&world, "shop_rows", "rows")).unwrap(), "first row\n");

    // The backup for the last full hour was missed, and is taken now.
    wait_for(&world, true, || {
        let files = fs::read_dir(world.path().join("backups")).into_iter().flatten();
        let mut names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.any(|name| name.contains("0000Z-") && name.ends_with(".age"))
    });
    // The converted state opens too.
    world.restart();
    wait_for(&world, "open-sesame", || page(8080, "/"));
}
