//! The migration to encrypted state, and the rotation of its key.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use stack_testenv::namespaced::{NamespacedCluster, programs};

use super::{admin, eventually, idle, task_ids, under_load};
use crate::cluster;
use crate::commands::{on_ok, wipe};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
const STEPS: &str = "keyring.announced:1 keyring.file:1 keyring.file:3 keyring.log:1 keyring.converted:1";
const SECRET: &str = "the-secret-of-the-shop";
const VARIABLE: &str = "the-variable-of-the-shop";

/// Adds the file `section` to the configuration, which each boot of a host writes anew. While the file `crash` exists, the daemon is killed at each step before it starts for good.
fn crashing_daemon(directory: &Path) -> PathBuf {
    let (program, place, programs) = (directory.join("stackd"), directory.display(), programs());
    let daemon = format!("{0}/stackd --shim {0}/stack-shim \"$@\"", programs.display());
    let script = format!(
        "#!/bin/sh\nexport CREDENTIALS_DIRECTORY={place}\nfor argument; do case $argument in *.toml) file=$argument;; esac; done\n\
         [ ! -e {place}/section ] || grep -q encryption_at_rest $file || cat {place}/section >> $file\nif [ -e {place}/crash ]; then for step in {STEPS}; do\n  echo \"${{step%:*}} ${{step#*:}}\" > {place}/armed\n  \
         STACK_CRASH_POINTS={place} {daemon}\n  [ $? -gt 128 ] && echo $step >> {place}/crash\ndone; fi\nexec {daemon}\n"
    );
    std::fs::write(&program, script).expect("written");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("executable");
    program
}

/// The files of all state directories that have a secret, a variable or a private key in clear.
fn files_in_clear(cluster: &NamespacedCluster) -> String {
    let encoded = base64::engine::general_purpose::STANDARD.encode(SECRET);
    let mut grep = std::process::Command::new("grep");
    grep.args(["-rlF", "-e", SECRET, "-e", &encoded, "-e", VARIABLE, "-e", "PRIVATE KEY"]);
    let output = grep.args(HOSTS.map(|host| cluster.host_directory(host).join("state"))).output().expect("grep runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn migration_and_rotation_survive_a_kill_at_each_step_and_leave_no_secret_in_clear() {
    let place = tempfile::tempdir().expect("a directory");
    let (program, crash, keys) = (crashing_daemon(place.path()), place.path().join("crash"), place.path().join("keys"));
    let cluster = cluster(3, 3, &["--stackd", program.to_str().expect("UTF-8"), "--set", "node_timeout=120s"]);
    let _ = cluster.file("password", SECRET);
    let more = format!(
        "    scale: 3\n    environment: {{A: {VARIABLE}}}\n    secrets: [password]\nsecrets: {{password: {{file: password}}}}\n"
    );
    admin(&cluster, &format!("deploy {}", cluster.file("shop.yml", &idle("shop", &more))));
    let tasks = task_ids(&cluster, "shop/app", 3);
    assert_ne!(files_in_clear(&cluster), "");

    let (old, new) = ("a".repeat(32), "b".repeat(32));
    let section = place.path().join("section");
    std::fs::write(&section, format!("\n[encryption_at_rest]\nkey_file = \"{}\"\n", keys.display())).expect("written");
    under_load(&cluster, || {
        for lines in [old.clone(), format!("{new}\n{old}")] {
            std::fs::write(&keys, lines).expect("written");
            for host in HOSTS {
                std::fs::write(&crash, "").expect("written");
                cluster.dev(&["restart", host, "--daemon"]);
                assert_eq!(std::fs::read_to_string(&crash).expect("steps").trim().replace('\n', " "), STEPS);
                eventually(&cluster, "ls");
            }
            assert_eq!(files_in_clear(&cluster), "");
        }
    });
    assert_eq!(task_ids(&cluster, "shop/app", 3), tasks);

    // All hosts boot unattended with the new key alone, which they now get as systemd passes a credential.
    std::fs::write(&section, "\n[encryption_at_rest]\ncredential = \"keys\"\n").expect("written");
    std::fs::remove_file(&crash).expect("removed");
    std::fs::write(&keys, new).expect("written");
    for host in HOSTS {
        cluster.dev(&["restart", host]);
    }
    assert_eq!(eventually(&cluster, "exec shop/app cat /run/secrets/password"), SECRET);
    assert_eq!(files_in_clear(&cluster), "");

    // A backup needs only its own passphrase.
    let passphrase = cluster.file("passphrase", "correct horse\n");
    eventually(&cluster, &format!("cluster backup backup.age --images --passphrase-file {passphrase}"));
    for host in ["node2", "node3"] {
        cluster.dev(&["kill", host]);
    }
    std::fs::remove_file(section).expect("removed");
    wipe(&cluster, "node1");
    on_ok(&cluster, "node1", &["cluster", "restore", "backup.age", "--passphrase-file", &passphrase]);
    assert_eq!(eventually(&cluster, "run --node node1 shop/app cat /run/secrets/password"), SECRET);
    assert!(admin(&cluster, "audit --actor local --after 1000000").contains("cluster restore"));
    cluster.down();
}
