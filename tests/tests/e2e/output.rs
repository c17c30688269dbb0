//! What the main commands print without a terminal.

use regex::Regex;

use crate::cluster;

const FILE: &str = r#"name: shop
services:
  db:
    image: busybox:test
    pull_policy: never
    init: true
    command: ["sh", "-c", "echo ready | tee /data/row; exec sleep 100000"]
    volumes: ["rows:/data"]
    environment: {VERSION: "one"}
    deploy: {update_config: {monitor: 100ms}}
volumes: {rows: {}}
"#;

/// What differs between runs.
const FILTERS: [(&str, &str); 6] = [
    // Which intermediate states a client sees depends on timing.
    (r"(?m)^stderr: db +\d(/\d running| left).*\n", ""),
    (r"(?m)^[0-9a-z]{12}\b", "ID"),
    (r"\b\d+(\.\d+)? ?(ms|s|m|min)\b( ?\d+s)?", "TIME"),
    (r"(release|revision|version) \d+", "$1 N"),
    (r"\d+(\.\d+)? ?[KMG]?i?B\b", "SIZE"),
    (r"(\S)  +", "$1  "),
];

#[test]
fn the_life_cycle_of_a_stack_prints_what_is_pinned() {
    let cluster = cluster(1, 1, &[]);
    let _ = (cluster.file("shop.yml", FILE), cluster.file("next.yml", &FILE.replace("one", "two")));
    let mut transcript = String::new();
    for command in [
        "check shop.yml",
        "plan shop.yml",
        "deploy shop.yml",
        "ls",
        "services shop",
        "ps shop",
        "volume ls",
        "plan next.yml",
        "deploy next.yml",
        "rollback shop",
        "scale shop/dp=2",
        "stop shop/db",
        "start shop/db",
        "rm shop",
        "ps shop",
    ] {
        let output = cluster.stack(&command.split(' ').collect::<Vec<_>>());
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        let printed: String = stderr.lines().map(|line| format!("stderr: {line}\n")).collect();
        assert!(!printed.contains("pulling") && !printed.contains("creating the container"), "{printed}");
        transcript += &format!("$ stack {command}\n{stdout}{printed}[{}]\n\n", output.status);
    }
    for (pattern, replacement) in FILTERS {
        transcript = Regex::new(pattern).expect("a pattern").replace_all(&transcript, replacement).into_owned();
    }
    insta::assert_snapshot!("life_cycle", transcript);
    cluster.down();
}
