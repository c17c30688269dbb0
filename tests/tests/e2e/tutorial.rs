//! Runs the commands of `docs/start/tutorial.md`.

use std::os::unix::fs::symlink;
use std::process::Command;

use stack_testenv::namespaced::{programs, text};

/// Gives the cluster a name and a directory of its own, and removes it also after a failure. `make demo` links the example
/// statically and a test build does not, so its images also get the shared libraries.
const PRELUDE: &str = r#"
stack() {
    if [ "$1" = dev ]; then command stack "$@" --name "tut$$" --state-dir "$PWD/cluster"; else command stack "$@"; fi
}
tar() {
    command tar "$@" -h -C / $(ldd target/debug/visits-web | grep -o '/[^ ]*' | cut -c 2-)
}
trap '[ ! -e cluster ] || stack dev down' EXIT
"#;

#[test]
fn the_tutorial_runs() {
    let repository = stack_testenv::repository();
    let page = std::fs::read_to_string(repository.join("docs/start/tutorial.md")).expect("the tutorial");
    let blocks = page.split("```sh\n").skip(1).map(|rest| rest.split_once("```").expect("a closing fence").0);
    // Socket paths are limited in length.
    let directory = tempfile::Builder::new().prefix("stk").tempdir().expect("a temporary directory");
    let root = directory.path();
    std::fs::create_dir(root.join("target")).expect("a directory");
    symlink(programs(), root.join("target/debug")).expect("a link");
    symlink(repository.join("examples"), root.join("examples")).expect("a link");
    let script: String = [PRELUDE].into_iter().chain(blocks).collect();
    let mut command = Command::new("timeout");
    command.args(["500", "bash", "-exo", "pipefail", "-c", &script]).current_dir(root);
    let output = command.env("STACK_CONFIG_DIR", root.join("config")).output().expect("bash runs");
    assert!(output.status.success(), "{}", text(&output));
    assert!(text(&output).contains("welcome"), "the update is not served: {}", text(&output));
}
