//! Table tests of the whole Dockerfile language. Docker itself must agree with them: set
//! `DOCKER_REFERENCE=unix:///var/run/docker.sock` to check that too.

mod context;
mod rows;

use std::process::{Command, Stdio};
use std::sync::Arc;

use self::rows::Commands::{self, InStage, OnFiles};
use crate::building::project::import_box;
use crate::clients::served::{Served, served};

/// Runs the Docker CLI. Returns whether it succeeded, and its output.
fn docker(served: &Served, host: Option<&str>, arguments: &[&str]) -> (bool, String) {
    let own = format!("unix://{}", served.socket.display());
    let mut command = Command::new(stack_testenv::tool("bin/docker"));
    command.args(["-H", host.unwrap_or(&own)]).args(arguments).env("BUILDKIT_PROGRESS", "plain");
    if host.is_none() {
        command.env("DOCKER_CONFIG", served.root.join("cli"));
    }
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

/// Checks a table against the engine, and against Docker if requested.
fn table(name: &'static str, table: &'static str, commands: Commands, reference: Option<String>) {
    served(name, async move |served| {
        import_box(&served).await;
        let directory = served.root.join("context");
        context::make(&directory);
        let served = Arc::clone(&served);
        let compare = move || {
            let mut wrong = String::new();
            for host in std::iter::once(None).chain(reference.as_deref().map(Some)) {
                let run = |arguments: &[&str]| docker(&served, host, arguments);
                let all = rows::differences(&run, &directory, table, commands);
                // Docker's error messages differ from ours.
                for rows::Difference { line, text, found, .. } in
                    all.into_iter().filter(|one| host.is_none() || !one.is_reason)
                {
                    let who = host.unwrap_or("the engine");
                    wrong.push_str(&format!("--- line {line}, {who}\n{text}found:\n{found}\n"));
                }
            }
            assert!(wrong.is_empty(), "{wrong}");
        };
        stack_spawn::spawn_blocking(compare).await.unwrap();
    });
}

fn reference() -> Option<String> {
    std::env::var("DOCKER_REFERENCE").ok()
}

#[test]
fn variables_and_labels() {
    table("build-variables", include_str!("variables"), InStage, reference());
}

#[test]
fn copied_and_added_files() {
    table("build-copies", include_str!("files"), OnFiles, reference());
}

#[test]
fn commands_and_their_mounts() {
    table("build-commands", include_str!("commands"), OnFiles, reference());
}

#[test]
fn metadata_of_images() {
    table("build-metadata", include_str!("metadata"), InStage, reference());
}

#[test]
fn stages_and_directives() {
    table("build-stages", include_str!("whole"), InStage, reference());
}

/// Cases where Docker 28 deviates from its documentation or needs a newer frontend.
#[test]
fn documented_behaviour_that_docker_lacks() {
    table("build-documented", include_str!("documented"), OnFiles, None);
}
