//! A host and backups from release 859bf71. Their keys and tokens were generated for these tests.
//!
//! The host's layers contain BusyBox and are verified by checksum, so the host is shared test data outside the
//! repository.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{
    SETTINGS, assert_cluster_objects, assert_host_objects, column, container_log, fixture, mount_at_default_paths,
    page, stack, stack_command, stack_json, unpack, volume_file, wait_for,
};
use crate::world::World;

const REGISTRY_SETTINGS: &str = "registry_listen = \"0.0.0.0:5000\"\n";
/// A `RUN` step generated this randomly, so it changes if the image is rebuilt.
const BUILD_ID: &str = "9f229cc3-0211-4560-b95c-287503b837ff";
const WEB_TASKS: [&str; 2] = ["9ejq29up6rxvfjgoe3dawmgew", "b8489oystyew8yqybi08nb4vt"];
const LAST_VOLUME_BACKUP: &str = "shop_rows-20261225T070300Z.tar.zst";

/// `clock` is the offset of the host's clock, in `faketime` notation.
pub fn host_opens(clock: Option<&'static str>) {
    let shared = stack_testenv::shared("upgrade/859bf71");
    let world = World::with("format-2", clock, |root| {
        if !fs::read_to_string("/proc/filesystems").unwrap().contains("erofs") {
            stack_testenv::skip("the layers of this host need EROFS, which the kernel has not loaded");
        }
        unpack(&shared.join("host-859bf71.tar.zst"), &root.join("state"));
        copy_project(&shared, &root.join("project"));
        mount_at_default_paths(root);
        format!("{SETTINGS}{REGISTRY_SETTINGS}")
    });
    assert_services_run(&world);
    assert_cluster_state(&world, clock);
    assert_host_objects(&world);
    assert_data(&world);
    assert_plain_containers(&world);
    stack(&world, &["image", "fsck", "--dry-run"]);
    assert!(stack(&world, &["builder", "du"]).contains("cache mount kept"));

    stack(&world, &["deploy", world.path().join("project/app.yml").to_str().unwrap()]);
    let tasks = column(&world, &["ps"], "id");
    assert!(WEB_TASKS.iter().all(|task| tasks.contains(&json!(task))), "the deploy replaced tasks: {tasks:?}");
    wait_for(&world, BUILD_ID, || page(8080, "/build"));
    stack(&world, &["rollback", "shop", "--to", "19"]);
    wait_for(&world, "first", || page(8080, "/edition"));

    wait_for(&world, true, || {
        let backups = fs::read_dir(world.path().join("state/volume-backups")).unwrap();
        let mut names = backups.map(|backup| backup.unwrap().file_name().into_string().unwrap());
        names.any(|name| name.ends_with(".tar.zst") && name.as_str() > LAST_VOLUME_BACKUP)
    });
}

pub fn backups_open() {
    let world = World::with("backups-2", None, |root| {
        mount_at_default_paths(root);
        format!("{SETTINGS}{REGISTRY_SETTINGS}")
    });
    let path = |name: &str| fixture("format-2").join(name).into_os_string().into_string().unwrap();
    wait_for(&world, true, || world.path().join("run/stackd.sock").exists());
    stack(&world, &["cluster", "restore", &path("cluster.age"), "--passphrase-file", &path("passphrase")]);
    assert_cluster_state(&world, None);

    let nodes = stack_json(&world, &["node", "ls"]);
    let leader = nodes.as_array().unwrap().iter().find(|node| node["leader"] == true).unwrap();
    for (volume, backup) in [("manual", "shop_rows.tar"), ("scheduled", LAST_VOLUME_BACKUP)] {
        stack(&world, &["volume", "restore", volume, &path(backup), "--node", leader["id"].as_str().unwrap()]);
        assert_rows(&world, volume);
    }
}

/// File modes are part of the cache keys, and the shared data may be read-only.
fn copy_project(shared: &Path, project: &Path) {
    fs::create_dir_all(project.join("site")).unwrap();
    fs::set_permissions(project.join("site"), Permissions::from_mode(0o755)).unwrap();
    for file in ["app.yml", "site.conf", "token", "site/Dockerfile", "site/page"] {
        fs::copy(shared.join(file), project.join(file)).unwrap();
        fs::set_permissions(project.join(file), Permissions::from_mode(0o644)).unwrap();
    }
}

fn assert_services_run(world: &World) {
    wait_for(world, "open-sesame", || page(8080, "/"));
    wait_for(world, "third", || page(8080, "/edition"));
    wait_for(world, BUILD_ID, || page(8080, "/build"));
    wait_for(world, "made by hand", || page(8081, "/by-hand"));
    wait_for(world, 2, || column(world, &["ps"], "health").iter().filter(|health| **health == "healthy").count());
    wait_for(world, true, || service_line(world, "migrate").contains("completed"));
    assert!(exec(world, &["shop/web", "ls", "/bin/vi"]).contains("No such file"), "a whiteout was lost");
}

/// Asserts the state that the host and the cluster backup have in common.
fn assert_cluster_state(world: &World, clock: Option<&str>) {
    let mut revisions = column(world, &["history", "shop"], "revision");
    revisions.sort_by_key(Value::as_u64);
    assert_eq!(revisions, [19, 29, 53]);
    assert_cluster_objects(world);
    assert_eq!(column(world, &["image", "token", "ls"], "name"), ["ci", "reader"]);
    wait_for(world, json!(["1"]), || registry_tags(world, clock));
    assert_eq!(world.get("/services/solo")["Spec"]["Labels"]["keep"], "me");
    wait_for(world, true, || service_line(world, "idle").contains("stopped"));
}

fn assert_data(world: &World) {
    assert_rows(world, "shop_rows");
    wait_for(world, "first row\n", || exec(world, &["shop/db", "cat", "/data/rows"]));
    for replica in [1, 2] {
        let task = format!("shop/queue.{replica}");
        wait_for(world, format!("part {replica}\npushed\n"), || exec(world, &[&task, "cat", "/data/part", "/pushed"]));
    }
    assert_eq!(fs::read_to_string(volume_file(world, "shop_runs", "runs")).unwrap(), "ran\n", "the job ran again");
}

fn assert_rows(world: &World, volume: &str) {
    let metadata = |file| volume_file(world, volume, file).metadata().unwrap();
    let rows = metadata("rows");
    assert_eq!(fs::read_to_string(volume_file(world, volume, "rows")).unwrap(), "first row\n");
    assert_eq!((rows.uid(), rows.gid(), rows.mode() & 0o7777), (70, 71, 0o640));
    assert_eq!(metadata("link").ino(), rows.ino());
    assert_eq!(metadata("holes").len(), 1024 * 1024);
}

fn assert_plain_containers(world: &World) {
    let (_, archive) = world.ask("GET", "/containers/server/archive?path=/note", None).unwrap();
    let mut archive = tar::Archive::new(&archive[..]);
    let note = archive.entries().unwrap().next().unwrap().unwrap();
    assert_eq!(std::io::read_to_string(note).unwrap(), "upper\n");

    let host = json!({"NetworkMode": "plain-net", "Binds": ["plain-data:/d"]});
    let reader = json!({"Image": "tagged:2", "Cmd": ["cat", "/d/file"], "HostConfig": host});
    world.post("/containers/create?name=reader", &reader).unwrap();
    world.post("/containers/reader/start", &Value::Null).unwrap();
    wait_for(world, true, || container_log(world, "reader").contains("written"));
}

fn service_line(world: &World, service: &str) -> String {
    stack(world, &["services"]).lines().filter(|line| line.contains(service)).collect()
}

/// Returns stdout and stderr combined.
fn exec(world: &World, arguments: &[&str]) -> String {
    let output = stack_command(world, &["exec"]).args(arguments).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// The tags of `team/app` as the token `ci` sees them, or the output of curl.
fn registry_tags(world: &World, clock: Option<&str>) -> Value {
    let authority = world.path().join("authority.pem");
    fs::write(&authority, stack(world, &["image", "token", "certificate"])).unwrap();
    let token = fs::read_to_string(fixture("format-2/registry-token")).unwrap();
    // A renewed certificate is valid only by the daemon's clock.
    let mut curl = Command::new("curl");
    curl.env("LD_PRELOAD", stack_testenv::libfaketime()).env("FAKETIME", clock.unwrap_or("+0"));
    curl.env("DONT_FAKE_MONOTONIC", "1").args(["-sS", "--max-time", "5", "--noproxy", "*"]);
    curl.arg("--cacert").arg(authority).args(["--user", &format!("ci:{}", token.trim())]);
    let output = curl.arg("https://localhost:5000/v2/team/app/tags/list").output().unwrap();
    let tags = serde_json::from_slice::<Value>(&output.stdout).ok().and_then(|list| list.get("tags").cloned());
    tags.unwrap_or_else(|| format!("{output:?}").into())
}
