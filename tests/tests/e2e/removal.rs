//! `stack dev down` leaves nothing behind.

use std::collections::BTreeSet;

use crate::{cluster, failover_cluster, web};

/// Possible leftovers on the machine, as comparable strings. Those of other clusters are ignored.
fn traces(name: &str, directory: &str) -> BTreeSet<String> {
    let mut traces = BTreeSet::new();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("mounts");
    traces.extend(mounts.lines().filter(|line| line.contains(directory)).map(|line| format!("mount {line}")));
    for entry in std::fs::read_dir("/proc").expect("processes").filter_map(Result::ok) {
        let path = entry.path();
        let Ok(cgroup) = std::fs::read_to_string(path.join("cgroup")) else { continue };
        // Skip processes that have exited.
        let Ok(state) = std::fs::read_to_string(path.join("stat")) else { continue };
        // Zombies are no longer running.
        let ended = state.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['Z', 'X']));
        if cgroup.contains(&format!("/stack-dev/{name}/")) && !ended {
            let command = std::fs::read_to_string(path.join("cmdline")).unwrap_or_default();
            traces.insert(format!("process {} {command}", path.display()));
        }
    }
    let mut folders = vec![std::path::PathBuf::from("/sys/fs/cgroup")];
    while let Some(folder) = folders.pop() {
        if folder.ends_with(format!("stack-dev/{name}")) {
            traces.insert(format!("cgroup {}", folder.display()));
            continue;
        }
        let entries = std::fs::read_dir(&folder).into_iter().flatten().filter_map(Result::ok);
        folders.extend(entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|e| e.path()));
    }
    traces
}

fn lines_of(program: &str, arguments: &[&str]) -> BTreeSet<String> {
    let output = stack_testenv::command(program).args(arguments).output().expect("it runs");
    String::from_utf8_lossy(&output.stdout).lines().map(|line| format!("{program}: {line}")).collect()
}

/// This cluster's interfaces in the machine's network namespace, where unrelated ones may appear and disappear.
fn links(record: &serde_json::Value) -> BTreeSet<String> {
    let hosts = record["hosts"].as_array().expect("hosts").iter().map(|host| &host["link"]);
    let names = hosts.chain([&record["bridge"]]).map(|name| name.as_str().expect("a name").to_owned());
    names.filter(|name| nix::net::if_::if_nametoindex(name.as_str()).is_ok()).collect()
}

#[test]
fn nothing_is_left_of_a_cluster() {
    let tables_before = lines_of("nft", &["list", "tables"]);
    let cluster = failover_cluster(3, 3, &[]);
    let file = cluster.file("shop.yml", &web(3, "one"));
    cluster.stack_ok(&["deploy", &file]);
    cluster.dev(&["kill", "node3"]);
    cluster.dev(&["pause", "node2"]);
    let (name, directory) = (cluster.name().to_owned(), cluster.scratch().display().to_string());
    assert!(!traces(&name, &directory).is_empty(), "the test sees what a cluster makes");
    let record = std::fs::read(cluster.scratch().join("dev/cluster.json")).expect("the cluster's record");
    let record = serde_json::from_slice(&record).expect("JSON");
    assert!(links(&record).len() >= 3, "the bridge and the hosts that were not killed");
    cluster.dev(&["down"]);
    assert_eq!(traces(&name, &directory), BTreeSet::new());
    assert_eq!(links(&record), BTreeSet::new());
    assert_eq!(lines_of("nft", &["list", "tables"]), tables_before);
    assert!(!std::path::Path::new(&directory).join("dev").exists());
    // Running it again is not an error.
    cluster.down();
}

#[test]
fn each_host_has_the_cpu_weight_of_a_process() {
    let cluster = cluster(2, 1, &[]);
    let weight = |cgroup: &str| {
        let read = |path: String| std::fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
        let v1 = read(format!("/sys/fs/cgroup/cpu/{cgroup}/cpu.shares")).map(|shares| shares / 1024);
        let v2 = || read(format!("/sys/fs/cgroup/{cgroup}/cpu.weight")).map(|weight| weight / 100);
        v1.or_else(v2).unwrap_or_else(|| stack_testenv::skip("this machine has no CPU controller"))
    };
    assert_eq!(weight(&format!("stack-dev/{}", cluster.name())), 2);
    // Other tests' clusters add to the weight.
    assert!(weight("stack-dev") >= 2);
    cluster.down();
}
