//! The first deploy after a restore takes nothing back to the backup unasked.

use std::fs;

use stack_testenv::namespaced::text;

use crate::cluster;
use crate::commands::{on, on_ok};
use crate::inventory::rebuild;
use crate::storage::{must, project, shell};

#[test]
fn a_tag_and_a_secret_of_the_backup_replace_no_newer_ones() {
    let cluster = cluster(2, 1, &[]);
    let (backup, passphrase) = (cluster.file("cluster.age", ""), cluster.file("passphrase", "correct horse"));
    fs::create_dir(cluster.scratch().join("image")).unwrap();
    let build = |version: &str| {
        let _ = cluster.file("image/Dockerfile", &format!("FROM busybox:test\nENV CODE={version}\n"));
        must(&cluster, &["build", &cluster.file("build.yml", "name: shop\nservices: {code: {build: ./image}}")]);
    };
    let secret = |verb: &str, content: &str| must(&cluster, &["secret", verb, "key", &cluster.file("key", content)]);
    let deploy = |version: &str| {
        let keys = format!("image: shop-code, pull_policy: never, secrets: [key], environment: {{FILE: {version}}}");
        let file = project(&cluster, &[("db", &keys)]);
        fs::write(&file, fs::read_to_string(&file).unwrap() + "secrets: {key: {external: true}}").unwrap();
        let output = cluster.stack(&["deploy", &file, "--stable", "0s"]);
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    };
    build("old");
    secret("create", "old");
    deploy("old").unwrap();
    must(&cluster, &["cluster", "backup", &backup, "--passphrase-file", &passphrase, "--images"]);
    build("new");
    secret("update", "new");
    deploy("new").unwrap();

    rebuild(&cluster, "node1");
    on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    cluster.wait("the reports of all hosts", || {
        let doctor = text(&cluster.stack(&["doctor"]));
        (!doctor.contains("has not reported since the restore")).then_some(()).ok_or(doctor)
    });
    let named = |output: String| ["image shop-code", "secret key"].map(|name| output.contains(name));
    assert_eq!(named(deploy("new").unwrap_err()), [true, true]);
    secret("update", "new");
    assert_eq!(named(deploy("new").unwrap_err()), [true, false]);
    build("new");
    assert_eq!(named(deploy("new").unwrap()), [false, false]);
    assert_eq!(shell(&cluster, "shop/db", "echo $CODE $FILE; cat /run/secrets/key"), "new new new");
    cluster.down();
}

#[test]
fn a_restore_names_a_release_that_may_have_been_aborted_since() {
    let cluster = cluster(2, 1, &[]);
    let (backup, passphrase) = (cluster.file("cluster.age", ""), cluster.file("passphrase", "correct horse"));
    let file = |name: &str, version: u32| {
        let web = format!(
            "image: 'busybox:test', command: [sleep, '999{version}'], stop_grace_period: 0s, x-stack-canary: 1, \
             deploy: {{replicas: 2, placement: {{constraints: [node.hostname == node2]}}}}"
        );
        cluster.file("app.yml", &format!("name: {name}\nservices: {{web: {{{web}}}}}"))
    };
    let canaries = || cluster.tasks("shop/web").iter().filter(|task| task["ready"] == true).count().saturating_sub(2);
    must(&cluster, &["deploy", &file("blog", 1), "--stable", "0s"]);
    must(&cluster, &["deploy", &file("shop", 1), "--stable", "0s"]);
    must(&cluster, &["deploy", &file("shop", 2), "--detach"]);
    cluster.wait("a canary", || (canaries() == 1).then_some(()).ok_or(()));
    must(&cluster, &["cluster", "backup", &backup, "--passphrase-file", &passphrase]);
    must(&cluster, &["rollout", "abort", "shop"]);

    rebuild(&cluster, "node1");
    let output = text(&on(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]));
    assert!(output.contains("`stack rollout abort shop`") && !output.contains("blog"), "{output}");
    cluster.wait("the abort", || {
        let output = on(&cluster, "node1", &["rollout", "abort", "shop"]);
        output.status.success().then_some(()).ok_or(text(&output))
    });
    for task in cluster.wait_ready("shop/web", 2) {
        assert!(crate::sidecars::exec(&cluster, &task, "cat /proc/1/cmdline").unwrap().contains("9991"));
    }
    cluster.down();
}

#[test]
fn a_canary_after_a_restore_does_not_bring_back_the_version_of_the_backup() {
    let cluster = cluster(3, 1, &[]);
    let (backup, passphrase) = (cluster.file("cluster.age", ""), cluster.file("passphrase", "correct horse"));
    let file = |version: u32, canary: &str| {
        let keys = format!("environment: {{VERSION: '{version}'}}, deploy: {{replicas: 3}}{canary}");
        project(&cluster, &[("web", &keys)])
    };
    must(&cluster, &["deploy", &file(1, ""), "--stable", "0s"]);
    must(&cluster, &["cluster", "backup", &backup, "--passphrase-file", &passphrase]);
    must(&cluster, &["deploy", &file(2, ""), "--stable", "0s"]);

    rebuild(&cluster, "node1");
    on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    cluster.wait("the reports of all hosts", || {
        let doctor = text(&cluster.stack(&["doctor"]));
        (!doctor.contains("has not reported since the restore")).then_some(()).ok_or(doctor)
    });
    must(&cluster, &["deploy", &file(3, ", x-stack-canary: 1"), "--detach"]);
    for command in [&["scale", "shop/web=4"][..], &["node", "drain", "node2"]] {
        let output = cluster.stack(command);
        assert!(!output.status.success() && text(&output).contains("lacks its last good version"), "{}", text(&output));
    }
    cluster.wait("a problem", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("shop/web").then_some(()).ok_or(status)
    });
    must(&cluster, &["deploy", &file(2, ", x-stack-canary: 1"), "--stable", "0s"]);
    assert!(!cluster.stack(&["rollback", "shop"]).status.success());
    must(&cluster, &["scale", "shop/web=4"]);
    for task in cluster.wait_ready("shop/web", 4) {
        assert_eq!(crate::sidecars::exec(&cluster, &task, "echo $VERSION").unwrap().trim(), "2");
    }
    cluster.down();
}
