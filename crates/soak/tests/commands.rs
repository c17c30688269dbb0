//! Every command of `stack` is generated, or is listed here with the reason why not.
#![expect(clippy::unwrap_used, reason = "part of the tests")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

const SOAK: &str = env!("CARGO_BIN_EXE_stack-soak");

/// A reason, and the commands that it applies to. A name that ends with `*` stands for its subcommands.
const NOT_GENERATED: &[(&str, &str)] = &[
    (
        "it only reads",
        "alert ls, audit, backup ls, backup verify, builder du, cluster ca, cluster info, configs inspect, configs ls, diff, \
         doctor, events, history, image history, image ls, image token certificate, image token ls, image trust ls, \
         ingress ca, ingress import, ingress logs, ingress ls, inspect, job logs, job ls, logs, ls, network inspect, network ls, \
         node inspect, node ls, owner ls, plan, port-forward, ps, registry ls, rollout status, secret inspect, secret ls, \
         services, status, token ls, top, user ls, user whoami, version, volume inspect, volume ls",
    ),
    ("it needs no cluster", "check, completion, config, context *, demo, explain, schema"),
    ("the set-up of each case and its faults use it", "cluster init, dev *, image import"),
    ("it needs ssh, and then runs `cluster init` or `cluster join`", "cluster create, node add"),
    ("it reaches the files of a task as `exec` does", "attach, cp"),
    (
        "it changes only images, and the services have one fixed image",
        "build, builder prune, image load, image pull, image push, image rm, image token create, image token rm, \
         image trust add, image trust rm, registry login, registry logout",
    ),
    (
        "it changes only who may do what, and the operator is an admin",
        "owner rm, owner set, token create, token rm, user add, user grant, user revoke, user rm",
    ),
    ("it changes only notifications", "alert add *, alert rm, alert set, alert silence, alert test, alert unsilence"),
    (
        "it changes only how requests reach services, which the oracle does not check",
        "console *, ingress acme, ingress dns *, ingress maintenance, ingress renew, ingress set, network create, network rm",
    ),
    (
        "the services have no secrets or configs; an update replaces tasks as a deploy does",
        "configs create, configs rm, configs update, secret create, secret rm, secret update",
    ),
];

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The commands without subcommands below `parent`, from `--help`.
fn leaves(stack: &Path, parent: &str) -> Vec<String> {
    let help = output(Command::new(stack).args(parent.split_whitespace()).arg("--help"));
    let sections = help.split("\n\n").filter_map(|section| section.split_once(":\n"));
    let commands = sections.filter(|(heading, _)| heading.to_lowercase().ends_with("commands"));
    let section = commands.flat_map(|(_, lines)| lines.lines());
    // A description that wraps is indented further.
    let names = section.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let children: Vec<&str> = names.filter(|name| !["", "help"].contains(name)).collect();
    if children.is_empty() {
        return vec![parent.to_owned()];
    }
    children.iter().flat_map(|child| leaves(stack, format!("{parent} {child}").trim())).collect()
}

#[test]
fn every_command_is_generated_or_has_a_reason() {
    let programs = std::env::var_os("STACK_PROGRAMS").map_or_else(|| Path::new(SOAK).with_file_name(""), PathBuf::from);
    let stack = programs.join("stack");
    if !stack.exists() {
        stack_testenv::skip("`stack` is not built: run `cargo build -p stack`");
    }
    let commands = leaves(&stack, "");
    let generated = output(Command::new(SOAK).args(["--list-commands", "--count", "1000"]));
    let listed = NOT_GENERATED.iter().flat_map(|(_, names)| names.split(", "));
    let entries: Vec<&str> = generated.lines().chain(listed).collect();
    let covers = |entry: &str, command: &str| {
        entry.strip_suffix('*').map_or(entry == command, |group| command.starts_with(group))
    };

    let count = |command: &str| entries.iter().filter(|entry| covers(entry, command)).count();
    let unclassified: BTreeSet<_> = commands.iter().filter(|command| count(command) != 1).collect();
    assert!(unclassified.is_empty(), "each needs either an `Action` in src/case or a reason here: {unclassified:?}");
    let gone: Vec<_> = entries.iter().filter(|entry| !commands.iter().any(|command| covers(entry, command))).collect();
    assert!(gone.is_empty(), "`stack` has no such commands: {gone:?}");
}
