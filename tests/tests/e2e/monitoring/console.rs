//! The console in Chromium. The scenarios are in `crates/console/web/tests`.

use std::process::Command;

use stack_testenv::namespaced::{NamespacedCluster, programs, text};

use crate::cluster;

fn run_scenario(cluster: NamespacedCluster, name: &str) {
    let (chromium, node) = (stack_testenv::tool("bin/chromium"), stack_testenv::tool("console/node"));
    let mut command = Command::new(node);
    command.arg(stack_testenv::tool(&format!("console/{name}.mjs"))).current_dir(cluster.scratch());
    command.env("CHROMIUM", chromium).env("STACK", programs().join("stack")).env("HOME", cluster.scratch());
    command.env("STACK_CONFIG_DIR", cluster.scratch().join("config")).env("DEV_NAME", cluster.name());
    let output = command.env("DEV_DIRECTORY", cluster.scratch().join("dev")).output().unwrap();
    assert!(output.status.success(), "{}\n{}", text(&output), cluster.logs());
    cluster.down();
}

#[test]
fn an_operator_finds_a_crash_rolls_back_and_watches_a_host_die() {
    run_scenario(cluster(3, 3, &[]), "operator");
}

#[test]
fn every_screen_is_accessible_and_shows_markup_as_text() {
    run_scenario(cluster(2, 1, &[]), "screens");
}

#[test]
fn a_viewer_signs_in_to_the_published_console_and_can_change_nothing() {
    run_scenario(cluster(1, 1, &[]), "published");
}
