//! Tests `scripts/install-packages` with a fake apt: it must not remove packages or enable services.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

const APT_GET: &str = r#"
place=${0%/*}
case "$*" in
update*) ;;
*--simulate*) cat "$place/plan" ;;
*--download-only*)
    for argument; do
        case $argument in Dir::Cache::Archives=*) dpkg-deb --build "$place/package" "${argument#*=}/tool_1_all.deb" ;; esac
    done ;;
*) echo "$*" >"$place/installed" ;;
esac
"#;

const CONTROL: &str = "Package: tool\nVersion: 1\nArchitecture: all\nMaintainer: none\nDescription: none\n";

fn script(path: &Path, text: &str) {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Requests the package `tool`. Returns the output, and the install arguments if an installation ran.
fn install(plan: &str, postinst: &str) -> (String, Option<String>) {
    if Command::new("dpkg-deb").arg("--version").output().is_err() {
        stack_testenv::skip("this machine has no dpkg");
    }
    let directory = tempfile::tempdir().unwrap();
    let at = |name: &str| directory.path().join(name);
    fs::create_dir_all(at("package/DEBIAN")).unwrap();
    fs::set_permissions(at("package/DEBIAN"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(at("package/DEBIAN/control"), CONTROL).unwrap();
    fs::write(at("plan"), plan).unwrap();
    script(&at("package/DEBIAN/postinst"), postinst);
    script(&at("apt-get"), APT_GET);
    script(&at("dpkg-query"), "exit 1");
    script(&at("sudo"), "shift; exec \"$@\"");
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(stack_testenv::repository().join("scripts/install-packages"));
    let output = command.arg("tool").env("PATH", path).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let installed = fs::read_to_string(at("installed")).ok();
    assert_eq!(output.status.success(), installed.is_some(), "{text}");
    (text, installed)
}

#[test]
fn an_installation_lists_new_and_upgraded_packages() {
    let (output, installed) = install("Inst libc6 [1] (2 Debian)\nInst tool (1 Debian)\n", "ldconfig");
    assert!(output.contains("installing: tool\n") && output.contains("need it: libc6\n"), "{output}");
    assert!(installed.unwrap().contains("--no-remove"));
}

#[test]
fn no_package_is_removed() {
    let (output, installed) = install("Remv docker-ce [28]\nRemv containerd.io [2]\nInst tool (1 Debian)\n", "");
    assert!(output.contains("apt would remove: docker-ce containerd.io"), "{output}");
    assert_eq!(installed, None);
}

#[test]
fn no_service_is_enabled() {
    for postinst in ["deb-systemd-helper enable 'tool.service'", "update-rc.d tool defaults"] {
        let (output, installed) = install("Inst tool (1 Debian)\n", postinst);
        assert!(output.contains("tool may enable a service"), "{output}");
        assert_eq!(installed, None);
    }
}
